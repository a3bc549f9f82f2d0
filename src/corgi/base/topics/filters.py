"""Consumer groups' filters on headers: their syntax, their stored form, and matching (ADR 67).

A filter is a label of its topic, so backups and mirrors of any release copy it like every other setting.

Invariant: a stored filter that cannot be read matches every message, so that none is lost.
"""

import reprlib
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import NamedTuple

import msgspec

from corgi.base.errors import CorgiError

FILTER_LABEL = "label.corgi_filter."  # followed by the consumer group's name
FILTER_BYTES_MAX = 1_024  # of the stored JSON; released mirrors copy no longer setting
FILTERS_MAX = 32  # of one topic; a mirror creates a copy with one request, which has at most 64 settings
_PARSED_MAX = 1_024  # cached results
_EXAMPLE = 'for example {"type": ["order.paid", "refund.*"], "price": [{"exact": "5*"}]}'

type FilterValue = str | Mapping[str, str]
type FilterRules = Mapping[str, FilterValue | Sequence[FilterValue]]
type StoredRules = dict[str, list[str | dict[str, str]]]
type Header = tuple[str, bytes | None]

_decode_rules = msgspec.json.Decoder(StoredRules).decode


class Condition(NamedTuple):
    """The values that one header may have."""

    header: str
    exact: frozenset[bytes]
    prefixes: tuple[bytes, ...]


class Filter(NamedTuple):
    """A parsed filter. ``text`` is its stored form."""

    text: str
    conditions: tuple[Condition, ...]

    @property
    def rules(self) -> StoredRules:
        """The filter as users write it, with a list for each header."""
        return _decode_rules(self.text)

    def matches(self, headers: Sequence[Header]) -> bool:
        """Return whether each condition is met. Of several headers with one name, any may meet it."""
        for header, exact, prefixes in self.conditions:
            for name, value in headers:
                if name == header and value is not None and (value in exact or value.startswith(prefixes)):
                    break
            else:
                return False
        return True


NO_FILTERS: Mapping[str, Filter] = frozendict()


def filter_of(rules: object) -> Filter:
    """Check and parse a filter as users write it. Raises CorgiError "invalid-argument"."""
    if not isinstance(rules, Mapping):
        raise _malformed(f"a filter must map header names to values, not {reprlib.repr(rules)}")
    if not rules:
        raise CorgiError("invalid-argument", "a filter must name a header", hint="to get all messages, remove it")
    _check_size(len(rules))
    stored: StoredRules = {}
    conditions = []
    for header, values in rules.items():
        if not isinstance(header, str) or not header:
            raise _malformed(f"a header name in a filter must be non-empty text, not {reprlib.repr(header)}")
        _encoded(header)
        patterns = _patterns(header, values)
        stored[header] = [_written(text, is_prefix=is_prefix) for text, is_prefix in patterns]
        exact = frozenset([_encoded(text) for text, is_prefix in patterns if not is_prefix])
        prefixes = tuple([_encoded(text) for text, is_prefix in patterns if is_prefix])
        conditions.append(Condition(header, exact, prefixes))
    data = msgspec.json.encode(stored)
    _check_size(len(data))
    return Filter(data.decode(), tuple(conditions))


def parse_filter(text: str) -> Filter:
    """Like ``filter_of``, for JSON text."""
    try:
        rules = msgspec.json.decode(text)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise _malformed(f"a filter must be a JSON object: {error}") from None
    return filter_of(rules)


@lru_cache(maxsize=_PARSED_MAX)
def stored_filter(text: str) -> Filter | None:
    """Return the filter that a label holds, or None if it cannot be read."""
    try:
        return parse_filter(text)
    except CorgiError:
        return None


def filter_labels(config: Mapping[str, str | None]) -> dict[str, str | None]:
    """Return the labels of filters among a topic's settings, or among changes of them, by consumer group."""
    return {key.removeprefix(FILTER_LABEL): text for key, text in config.items() if key.startswith(FILTER_LABEL)}


def filters_in(config: Mapping[str, str]) -> Mapping[str, Filter]:
    """Return the filters in a topic's settings, by consumer group."""
    found = {group: one for group, text in filter_labels(config).items() if text and (one := stored_filter(text))}
    return found or NO_FILTERS


def _patterns(header: str, values: object) -> list[tuple[str, bool]]:
    """Return each of a header's values, and whether it is a prefix."""
    if isinstance(values, str | Mapping):
        values = [values]
    if not isinstance(values, list | tuple) or not values:
        raise _malformed(f"the header {header[:40]!r} needs a list of one or more values, not {reprlib.repr(values)}")
    _check_size(len(values))
    return [_pattern(header, value) for value in values]


def _pattern(header: str, value: object) -> tuple[str, bool]:
    if isinstance(value, str):
        if "*" in value[:-1]:
            text = f"{value[:40]!r} has a * before its end, and a filter knows only exact values and prefixes"
            raise CorgiError("invalid-argument", text, hint='for a literal *, write {"exact": ...} or {"prefix": ...}')
        return value.removesuffix("*"), value.endswith("*")
    if isinstance(value, Mapping) and len(value) == 1:
        [(kind, literal)] = value.items()
        if kind in ("exact", "prefix") and isinstance(literal, str):
            return literal, kind == "prefix"
    forms = 'text, {"exact": text} or {"prefix": text}'
    raise _malformed(f"a value of the header {header[:40]!r} must be {forms}, not {reprlib.repr(value)}")


def _written(text: str, *, is_prefix: bool) -> str | dict[str, str]:
    if "*" in text:
        return {"prefix" if is_prefix else "exact": text}
    return f"{text}*" if is_prefix else text


def _encoded(text: str) -> bytes:
    _check_size(len(text))
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise _malformed(f"{text[:40]!r} cannot be encoded as UTF-8") from None


def _check_size(bytes_min: int) -> None:
    if bytes_min > FILTER_BYTES_MAX:
        text = f"the filter has at least {bytes_min} bytes as JSON; the limit is {FILTER_BYTES_MAX}"
        raise CorgiError("invalid-argument", text, hint="use prefixes, or publish a header that names the category")


def _malformed(text: str) -> CorgiError:
    return CorgiError("invalid-argument", text, hint=_EXAMPLE)
