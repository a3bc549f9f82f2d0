"""The order of a key's messages in a table that holds them outside the key's partition, or in several partitions.

Offsets order the messages of one partition, and timestamps those of different ones. Where neither decides, these
functions raise "ambiguous-key" instead of guessing.
"""

from collections.abc import Sequence
from heapq import merge
from operator import attrgetter

from corgi.base.errors import CorgiError
from corgi.client.messages import Message
from corgi.wire.lookup_messages import KeyPlace

_PAGING_HINT = "read the key without after, or copy the table: see docs/guides/topics.md"


def newest_place(places: Sequence[KeyPlace], after: int, tombstones_since_ms: int) -> KeyPlace | None:
    """Return the place of the key's newest value, unless it is deleted or the caller has seen it.

    Args:
        places: The last message of the key in each partition that has one.
        after: The offset of the message that the caller has seen, in any of those partitions, or -1.
        tombstones_since_ms: The other partitions may have dropped tombstones from before this time.
    """
    if not places:
        return None
    newest = max(places, key=lambda place: place.last.timestamp)
    last = newest.last
    others = [place for place in places if place is not newest]
    for other in others:
        is_unordered = other.last.timestamp < 0 or other.last.timestamp == last.timestamp
        if is_unordered and other.last.value != last.value:
            where = f"partitions {newest.partition} and {other.partition}"
            raise CorgiError("ambiguous-key", f"{where} hold the key, and their timestamps do not show which is newer")
    if last.value is None:
        return None
    if newest.is_left_behind and last.timestamp <= tombstones_since_ms >= 0:
        text = f"the key's last value is in partition {newest.partition}, from before the table gained partitions"
        raise CorgiError("ambiguous-key", f"{text}, and compaction may have dropped a later tombstone from another")
    has_moved = any(other.last.offset == after for other in others)
    if has_moved and last.offset == after:
        raise _ambiguous_offset(after)
    if has_moved or last.offset > after:
        return newest
    if last.offset != after and any(other.last.offset > after for other in others):  # it may be either's
        raise _ambiguous_offset(after)
    return None


def merged_history(histories: Sequence[Sequence[Message[bytes]]], after: int) -> list[Message[bytes]]:
    """Merge the whole histories of several partitions, and return what follows the message at the offset ``after``."""
    messages = list(merge(*histories, key=attrgetter("timestamp")))
    if after < 0:
        return messages
    positions = [position for position, message in enumerate(messages) if message.offset == after]
    if len(positions) != 1:
        raise _ambiguous_offset(after)
    return messages[positions[0] + 1 :]


def _ambiguous_offset(after: int) -> CorgiError:
    text = f"several partitions hold the key, and after={after} does not identify one of its messages"
    return CorgiError("ambiguous-key", text, hint=_PAGING_HINT)
