"""The check for values that a table's tombstone hides in other partitions, and that would return without it.

Every partition is asked, because a producer or an exactly-once handler may have chosen any.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial

import msgspec

from corgi.base.ids import Offset, TopicId
from corgi.broker.key_index.runs import UnreadableRun
from corgi.broker.key_index.service import KeyIndexes
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.host import PaxosGroup
from corgi.broker.service.queries import Queries, QueryResults
from corgi.core.state.metadata.topics import Topic

TIMEOUT_S = 10.0
UNKNOWN = -1  # in place of a key's position: a partition cannot tell yet


class ShadowQuery(msgspec.Struct, frozen=True, array_like=True):
    """Which of these keys the Paxos group's partitions of a table hold, apart from the partition ``own``."""

    topic: TopicId
    own: int
    counts: tuple[int, int]  # Until level 12: older nodes ask only the partitions of a key at these partition counts
    keys: Sequence[bytes]


def shadow_query(indexes: Callable[[], KeyIndexes]) -> QueryKind[ShadowQuery, int]:
    """Return the query, whose rows are positions in its keys."""
    return QueryKind(70, ShadowQuery, int, partial(_held_keys, indexes))


def find_shadowed(
    queries: Queries,
    kind: QueryKind[ShadowQuery, int],
    topic: Topic,
    partition: int,
    keys: Sequence[bytes],
    done: Callable[[set[bytes] | None], None],
) -> None:
    """Call ``done`` with those of a partition's keys that another holds too, or with None if that is not known yet."""

    def answered(results: QueryResults[int]) -> None:
        positions = set(results.all())
        done(None if results.errors or UNKNOWN in positions else {keys[position] for position in positions})

    counts = (1 if topic.was_altered else topic.partitions, topic.partitions)
    query = ShadowQuery(topic.topic, partition, counts, keys)
    queries.ask(None, kind, dict.fromkeys(topic.partition_groups(), query), TIMEOUT_S, answered)


def _held_keys(indexes: Callable[[], KeyIndexes], group: PaxosGroup, query: ShadowQuery) -> Iterator[int | None]:
    others = sorted([number for number in group.machine.open_partitions.get(query.topic, ()) if number != query.own])
    ends: dict[int, Offset] = {}  # later messages are newer than the tombstones
    for position, key in enumerate(query.keys):
        for partition in others:
            log = group.machine.partitions.get((query.topic, partition))
            if log is None:
                continue
            index = indexes().for_lookup(group.id, log)
            if partition not in ends:
                ends[partition] = log.end
                indexes().catch_up(log)
            if index is None or index.awaits(0, ends[partition]):
                yield UNKNOWN
                continue
            try:
                is_held = index.find(index.hash_of(key), log.start, ends[partition], 1)[0] or index.has_unreadable()
            except UnreadableRun as error:
                indexes().failed(index, error)
                yield UNKNOWN
            else:
                yield position if is_held else None
        yield None
