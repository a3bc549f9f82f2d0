"""Client-side check of topic names.

It rejects only names that cannot be encoded in a frame, since one of those would fail the other requests batched with
it. The cluster enforces the full naming rules.
"""

from corgi.base.errors import CorgiError
from corgi.base.limits import TOPIC_NAME_MAX

WILDCARD = "*"  # no topic's name has it


def name_error(name: object) -> CorgiError | None:
    """Return the reason why ``name`` cannot be a topic name, or None."""
    if not isinstance(name, str):
        return CorgiError("invalid-topic-name", f"a topic name must be a str, not {type(name).__name__}")
    if not 1 <= len(name) <= TOPIC_NAME_MAX:
        return CorgiError(
            "invalid-topic-name", f"a topic name must have 1 to {TOPIC_NAME_MAX} characters, not {len(name)}"
        )
    try:
        name.encode()
    except UnicodeEncodeError:
        return CorgiError("invalid-topic-name", f"the topic name {name!r} cannot be encoded as UTF-8")
    return None


def with_pattern_hint(error: CorgiError, name: str) -> CorgiError:
    """Return the error, with a hint about patterns if the unknown topic is one, since it cannot be created."""
    if error.code != "unknown-topic" or WILDCARD not in name:
        return error
    hint = "only mq.run and mq.run_batches accept a pattern; give this call the name of one topic"
    return CorgiError(error.code, error.message, hint=hint)
