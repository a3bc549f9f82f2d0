"""Client-side check of topic names.

It rejects only names that cannot be encoded in a frame, since one of those would fail the other requests batched with
it. The cluster enforces the full naming rules.
"""

from __future__ import annotations

from corgi.base.errors import CorgiError
from corgi.base.limits import TOPIC_NAME_MAX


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
