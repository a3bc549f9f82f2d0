"""Consumer lag in the partitions that this node leads, for metrics and alerts."""

from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice, product
from typing import NamedTuple

from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.support.offset_ranges import count_from
from corgi.base.topics.part_names import continues_bookkeeping
from corgi.broker.service.host import PaxosGroup
from corgi.broker.service.waiting_jobs import waiting_jobs
from corgi.core.state.atomic.transaction_rules import control_batch
from corgi.core.state.consumers.cursors import CursorKey
from corgi.core.state.partitions.index import PartitionLog

POSITIONS_MAX = 2_000  # pairs of group and partition in one result: 5 ms
MARKERS_MAX = 10  # trailing transaction markers that are not counted as lag
_MARKER_BYTES = len(control_batch(0, 0, 0, commit=True))


class Lag(NamedTuple):
    """A group's lag in a topic, without waiting jobs. ``behind_s`` is the age of its oldest unprocessed message."""

    group: str
    topic: str
    messages: int
    behind_s: float


def lags(
    groups: Iterable[PaxosGroup],
    names: dict[TopicId, str],
    now_ms: int,
    elapsed_ms: Callable[[GroupId], int],
    started: Callable[[TopicId], Collection[str]] = lambda _: (),
) -> list[Lag]:
    """Return the lags, computed from at most ``POSITIONS_MAX`` positions. ``started`` is ``StartedGroups.of``."""
    led = [group for group in groups if group.replica.leading]
    positions = chain(_positions(led, names, elapsed_ms), _added_positions(led, started))
    worst: dict[tuple[str, TopicId, int], tuple[int, int]] = {}  # by partition: message count and oldest timestamp
    for group, log, offset, left in islice(positions, POSITIONS_MAX):
        end = _end(log)
        left = max(min(left, end - offset), 0)
        key = group, log.topic, log.partition
        since = now_ms
        if left > 0:
            since = log.timestamp_near(offset)
        before = worst.get(key, (0, now_ms))
        worst[key] = max(before[0], left), min(before[1], since)
    sums: dict[tuple[str, str], Lag] = {}
    for (group, topic, _), (left, since) in worst.items():
        name = names.get(topic)
        if name is not None:
            found = sums.get((group, name), Lag(group, name, 0, 0.0))
            behind_s = max(found.behind_s, (now_ms - since) / 1000)
            sums[group, name] = Lag(group, name, found.messages + left, behind_s)
    return list(sums.values())


def _positions(
    groups: Iterable[PaxosGroup], names: dict[TopicId, str], elapsed_ms: Callable[[GroupId], int]
) -> Iterator[tuple[str, PartitionLog, Offset, int]]:
    """Yield the consumer group, the partition, the first unprocessed offset, and the number of unprocessed messages."""
    for group in groups:
        machine = group.machine
        for key, cursor in machine.cursors.items():
            log = machine.partitions.get((key.topic, key.partition))
            if key.slice and continues_bookkeeping(key.group, names.get(key.topic, ""), key.slice):
                continue
            if log is not None and cursor.offset >= 0:
                offset = Offset(max(cursor.offset, log.start))
                yield key.group, log, offset, log.end - offset - count_from(cursor.ranges, offset)
        for (name, topic, partition), settled in machine.settled.items():
            log = machine.partitions.get((topic, partition))
            if log is not None:
                visible = machine.visible_set(name, log)
                waiting, offset = waiting_jobs(visible, max(settled.floor, log.start), elapsed_ms(group.id))
                yield name, log, offset, visible.count_open(log.start, log.end) - waiting


def _added_positions(
    groups: Iterable[PaxosGroup], started: Callable[[TopicId], Collection[str]]
) -> Iterator[tuple[str, PartitionLog, Offset, int]]:
    """Like ``_positions``, for partitions that were added after a consumer group had stopped."""
    for group in groups:
        machine = group.machine
        for topic, partitions in machine.open_partitions.items():
            for name, partition in product(started(topic), partitions):
                log = machine.partitions[topic, partition]
                if partition and machine.cursors.find(CursorKey(name, topic, partition, 0)) is None:
                    yield name, log, log.start, log.end - log.start


def _end(log: PartitionLog) -> Offset:
    """Return the end of the log without its trailing transaction markers, which no consumer receives."""
    end = log.end
    if log.transactions is not None:
        for i in range(log.count - 1, max(log.count - 1 - MARKERS_MAX, -1), -1):
            entry = log.entry(i)
            if entry.chunk or entry.records != 1 or entry.length != _MARKER_BYTES:
                break
            end = entry.base_offset
    return end
