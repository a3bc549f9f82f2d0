"""Cursors: a reader's position in every partition of a topic, as text for ``Last-Event-ID`` and URLs.

The form is ``TOPIC_ID-OFFSET.OFFSET...``. The topic's id tells a topic from an earlier one with the same name.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from corgi.base.errors import CorgiError

_CURSOR = re.compile(r"(\d{1,10})-(\d{1,18}(?:\.\d{1,18})*)", re.ASCII)


def format_cursor(topic_id: int, offsets: Sequence[int]) -> str:
    return f"{topic_id}-{'.'.join(map(str, offsets))}"


def parse_cursor(text: str) -> tuple[int, list[int]]:
    """Return the topic's id and the next offset of each partition. Raises CorgiError "invalid-argument"."""
    found = _CURSOR.fullmatch(text)
    if found is None:
        hint = "give earliest, latest, a time such as 2030-01-31T12:00:00Z, or a cursor from an earlier response"
        raise CorgiError("invalid-argument", f"{text[:100]!r} is not a position in a topic", hint=hint)
    return int(found[1]), [int(offset) for offset in found[2].split(".")]
