"""Finding the queues that exceed ``queue_messages_max``, and their oldest messages, in bounded steps."""

from collections.abc import Generator
from itertools import filterfalse

from corgi.base.ids import Offset
from corgi.broker.key_index.census import open_counts, open_offsets
from corgi.broker.key_index.names import is_keyless
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.sessions import index_of

HELD_MAX = 5_000  # messages in flight among the oldest of a queue


def too_long(
    work: GroupConsumers, first: Offset, end: Offset, length_max: int, limit: int
) -> Generator[None, None, list[int]]:
    """Return up to about ``limit`` queues that have more than ``length_max`` unsettled messages."""
    found: dict[int, None] = {}
    last_name = last_count = 0
    for names, counts in open_counts(index_of(work.part), work.dispatch.settled, first, end):
        if len(names):
            counts[0] += last_count if names[0] == last_name else 0
            last_name, last_count = int(names[-1]), int(counts[-1])
            found.update(dict.fromkeys(filterfalse(is_keyless, names[counts > length_max].tolist())))
        if len(found) >= limit:
            break
        yield
    return list(found)


def oldest_surplus(
    work: GroupConsumers, name: int, within: tuple[Offset, Offset], length_max: int, limit: int
) -> Generator[None, None, list[Offset]]:
    """Return the oldest waiting messages of a queue, as far as it exceeds its limit."""
    dispatch = work.dispatch
    oldest: list[int] = []
    length = 0
    for offsets in open_offsets(index_of(work.part), dispatch.settled, name, *within):
        oldest += offsets[: max(limit + HELD_MAX - len(oldest), 0)]
        length += len(offsets)
        yield
    waiting = [
        Offset(offset) for offset in oldest if not (dispatch.in_flight.taker_of(offset) or dispatch.settled.has(offset))
    ]
    surplus = min(length - (len(oldest) - len(waiting)) - length_max, limit)
    return waiting[: max(surplus, 0)]
