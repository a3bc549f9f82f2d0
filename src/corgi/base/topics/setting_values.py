"""The kinds of values that a topic setting can have. Each checks text, and converts it.

``check`` is strict, and ``read`` is lenient: stored text may come from another release, with other bounds.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import override

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.topics.topic_names import check_topic_name

UNLIMITED = -1
INT64_MAX = 2**63 - 1
CLEANUP_GROUPS_MAX = 64
_GROUP_NAME_MAX = 249
_INTEGER_DIGITS_MAX = 19
_RATIO_DIGITS_MAX = 6


class Values(ABC):
    """The values of a setting. ``argument_type`` is what the SDK accepts for it, besides None."""

    argument_type = "str"

    @abstractmethod
    def describe(self) -> str:
        """Return the accepted values in words."""

    @abstractmethod
    def accepts(self, text: str) -> bool:
        """Return whether a client may set this text."""

    def check(self, key: str, text: str) -> None:
        """Raise CorgiError "invalid-argument" unless a client may set this text."""
        if not self.accepts(text):
            raise CorgiError("invalid-argument", f"{key} must be {self.describe()}, not {text[:100]!r}")

    def read(self, text: str) -> object | None:
        """Return the value of stored text, or None for the default. It never raises."""
        return text


@dataclass(frozen=True)
class Number(Values):
    """A whole number. With ``unlimited``, UNLIMITED is accepted too, and must be the setting's default."""

    low: int
    high: int = INT64_MAX
    unlimited: bool = False
    argument_type = "int | str"

    @override
    def describe(self) -> str:
        also = f", or {UNLIMITED} for no limit" if self.unlimited else ""
        return f"a whole number from {self.low} to {self.high}{also}"

    @override
    def accepts(self, text: str) -> bool:
        value = integer(text)
        return value is not None and (self.low <= value <= self.high or (self.unlimited and value == UNLIMITED))

    @override
    def read(self, text: str) -> int | None:
        value = integer(text)
        return None if value is None or value < self.low else value


class Ratio(Values):
    argument_type = "float | str"

    @override
    def describe(self) -> str:
        return "a number from 0 to 1, such as 0.25"

    @override
    def accepts(self, text: str) -> bool:
        return self.read(text) is not None

    @override
    def read(self, text: str) -> float | None:
        whole, _, digits = text.partition(".")
        if whole not in ("0", "1") or len(digits) > _RATIO_DIGITS_MAX or (digits and not _are_digits(digits)):
            return None
        value = float(text)
        return value if value <= 1 else None


class OneOf(Values):
    def __init__(self, *words: str) -> None:
        self._words = words

    @override
    def describe(self) -> str:
        return f"{', '.join(self._words[:-1])} or {self._words[-1]}"

    @override
    def accepts(self, text: str) -> bool:
        return text in self._words


class Flag(OneOf):
    argument_type = "bool | str"

    def __init__(self) -> None:
        super().__init__("true", "false")

    @override
    def read(self, text: str) -> bool:
        return text == "true"


class TrueOrUnset(Values):
    @override
    def describe(self) -> str:
        return "true or unset"

    @override
    def accepts(self, text: str) -> bool:
        return text == "true"

    @override
    def read(self, text: str) -> bool:
        return True


@dataclass(frozen=True)
class Text(Values):
    """Any text. Without ``characters_max``, only the protocol limits its length."""

    characters_max: int | None = None

    @override
    def describe(self) -> str:
        return "text" if self.characters_max is None else f"text of at most {self.characters_max} characters"

    @override
    def accepts(self, text: str) -> bool:
        return self.characters_max is None or len(text) <= self.characters_max


class LimitAsText(Text):
    """A limit that earlier releases stored without checking it. Anything but a number from 0 means no limit."""

    @override
    def read(self, text: str) -> int:
        value = integer(text)
        return UNLIMITED if value is None or value < 0 else value


class FlagAsText(Text):
    """A flag that earlier releases stored without checking it."""

    @override
    def read(self, text: str) -> bool:
        return text.lower() == "true"


class TopicName(Text):
    @override
    def describe(self) -> str:
        return "a topic name"

    @override
    def check(self, key: str, text: str) -> None:
        """Raise CorgiError "invalid-topic-name" unless a topic may have this name."""
        check_topic_name(text)


class GroupNames(Values):
    """Names separated by commas, or a JSON array, which can hold any name."""

    argument_type = "Sequence[str] | str"

    @override
    def describe(self) -> str:
        return f"1 to {CLEANUP_GROUPS_MAX} consumer group names, separated by commas or as a JSON array"

    @override
    def accepts(self, text: str) -> bool:
        if len(text) > 8 * CLEANUP_GROUPS_MAX * _GROUP_NAME_MAX:
            return False
        names = self.read(text)
        return 1 <= len(names) <= CLEANUP_GROUPS_MAX and all(1 <= len(name) <= _GROUP_NAME_MAX for name in names)

    @override
    def read(self, text: str) -> tuple[str, ...]:
        if not text.startswith("["):
            return tuple([name.strip() for name in text.split(",")])
        try:
            return msgspec.json.decode(text, type=tuple[str, ...])
        except msgspec.DecodeError, UnicodeError:
            return ()


def integer(text: str) -> int | None:
    """Return the value of a decimal number with an optional minus sign, or None for any other text."""
    digits = text.removeprefix("-")
    if not _are_digits(digits) or len(digits) > _INTEGER_DIGITS_MAX:
        return None
    return int(text)


def _are_digits(text: str) -> bool:
    return text.isascii() and text.isdigit()
