"""The rules for the names of topics."""

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import RESERVED_NAMES
from corgi.base.levels import Level
from corgi.base.limits import TOPIC_NAME_MAX

_NAME_CHARACTERS = frozenset("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-")


def check_topic_name(name: str, level: Level = levels.NEWEST) -> None:
    """Raise CorgiError "invalid-topic-name" unless a new topic may have this name."""
    if not name or len(name) > TOPIC_NAME_MAX:
        raise CorgiError(
            "invalid-topic-name", f"a topic name must have 1 to {TOPIC_NAME_MAX} characters, not {len(name)}"
        )
    strange = [character for character in name if character not in _NAME_CHARACTERS]
    if strange:
        raise CorgiError("invalid-topic-name", f"a topic name cannot contain {strange[0]!r}")
    if name in RESERVED_NAMES:
        raise CorgiError("invalid-topic-name", f"{name!r} is reserved for a system topic")
    if level == levels.FIRST and name.startswith("__"):
        hint = "see: corgi cluster level"
        raise CorgiError("invalid-topic-name", "topic names that start with '__' need feature level 2", hint=hint)
    if name in {".", ".."}:
        raise CorgiError("invalid-topic-name", f"{name!r} is not a valid topic name")
