"""The consumer groups that are idle, or keep finished jobs or tombstones on disk, for a node's status.

Nothing deletes such a group automatically, because its workers may return for their backlog.
"""

from collections.abc import Callable, Iterator, Sequence
from itertools import islice

from corgi.base.ids import GroupId, Offset
from corgi.base.limits import IDLE_WORKERS_MS
from corgi.broker.paxos_groups.group import Group
from corgi.broker.topics.compaction_plan import groups_before
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.catalog import Catalog
from corgi.core.state.partitions.compaction import horizon_due
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled
from corgi.wire.messages import LaggingGroup

BEHIND_MS = 3_600_000  # a group with attached workers holds space only with jobs that are this old
LISTED_MAX = 100


def lagging_groups(
    groups: Sequence[Group], meta: Catalog, now_ms: int, elapsed_ms: Callable[[GroupId], int]
) -> tuple[LaggingGroup, ...]:
    """Return such groups in the partitions that this node leads. Those of a standby work in another cluster."""

    def found() -> Iterator[LaggingGroup]:
        for machine in [group.machine for group in groups if group.replica.leading]:
            for place, sets in machine.settled.by_partition.items():
                log, topic = machine.partitions.get(place), meta.topics.by_id.get(place[0])
                if log is not None and topic is not None and log.count and log.settings.queues and not log.dormant:
                    yield from _in_partition(machine, log, topic.name, sets, now_ms)
            yield from _before_tombstones(machine, meta, elapsed_ms(machine.group))

    return tuple(islice(found(), LISTED_MAX))


def _before_tombstones(machine: Machine, meta: Catalog, elapsed_ms: int) -> Iterator[LaggingGroup]:
    for place in sorted(machine.cursors.by_partition.keys() | machine.settled.by_partition.keys()):
        log, topic = machine.partitions.get(place), meta.topics.by_id.get(place[0])
        if log is not None and topic is not None and log.cleaned.horizon and log.settings.compacted and not log.dormant:
            horizon = horizon_due(log, elapsed_ms, machine.level)
            for name, offset in groups_before(machine, log, horizon).items():
                yield LaggingGroup(topic.name, name, log.end - offset, horizon - offset, keeps_tombstones=True)


def _in_partition(
    machine: Machine, log: PartitionLog, topic: str, sets: dict[str, Settled], now_ms: int
) -> Iterator[LaggingGroup]:
    def offset_of(i: int) -> Offset:
        return log.entry(i).base_offset if i < log.count else log.end

    lag_ms = log.settings.min_compaction_lag_ms
    idle_end = offset_of(log.find_slot(machine.timeline.since(now_ms - IDLE_WORKERS_MS)))  # by the time of storage
    deciding = sets.get(log.settings.results_group) if log.settings.awaits_all_workers else None
    for name, settled in sets.items():
        if settled.unstarted or settled.floor >= (idle_end if deciding is None else log.end):
            continue
        is_absent = not settled.workers and not any(settled.tries.leases(machine.elapsed_ms))
        held = 0
        if deciding is not None and settled is not deciding:
            age_ms = lag_ms if is_absent else max(lag_ms, BEHIND_MS)
            end = offset_of(log.find_since(now_ms - age_ms + 1, now_ms, machine.timeline))
            held = max(settled.count_open(log.start, end) - deciding.count_open(log.start, end), 0)
        is_idle = is_absent and max(settled.open_from(), log.start) < idle_end
        if held or (is_idle and not machine.cursors.in_partition(name, log.topic, log.partition)):
            yield LaggingGroup(topic, name, settled.count_open(log.start, log.end), held)
