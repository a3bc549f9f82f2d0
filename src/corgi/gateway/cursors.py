"""Cursors: a reader's position in every partition of a topic, as text for ``Last-Event-ID`` and URLs.

The form is ``TOPIC_ID-OFFSET.OFFSET...-HISTORY``. The topic's id tells a topic from an earlier one with the same name.
The history tells the cluster from others that use the same ids and offsets. Cursors of release 0.4.0 lack it.
"""

import re
from collections.abc import Iterable

from corgi.base.errors import CorgiError

_CURSOR = re.compile(r"(\d{1,10})-(\d{1,18}(?:\.\d{1,18})*)(?:-([0-9a-f]{16}))?", re.ASCII)


def format_cursor(topic_id: int, offsets: Iterable[str], history: str) -> str:
    position = f"{topic_id}-{'.'.join(offsets)}"
    return f"{position}-{history}" if history else position


def parse_cursor(text: str) -> tuple[int, list[int], str]:
    """Return the topic's id, each partition's next offset, and any history. Raises CorgiError "invalid-argument"."""
    found = _CURSOR.fullmatch(text)
    if found is None:
        hint = "give earliest, latest, a time such as 2030-01-31T12:00:00Z, or a cursor from an earlier response"
        raise CorgiError("invalid-argument", f"{text[:100]!r} is not a position in a topic", hint=hint)
    return int(found[1]), [int(offset) for offset in found[2].split(".")], found[3] or ""
