"""What two-phase transactions change in the settled sets of topics with queues (ADR 62).

An offset is **void** if it holds no job: it is a marker, a record of an aborted transaction, or was never copied to a
standby. A void offset is settled for every consumer group, in the command that makes it void. Counts, limits, cleanup,
dispatch and a standby read the settled sets, so none of them needs a rule for aborted jobs. The void offsets are also
kept by themselves, for the consumer groups that start or are reset later.

The jobs of an open transaction are **undecided**. They are in no set, and dispatch stops at the first of them.

A transaction can also acknowledge a job. It **stages** the acknowledgement when it opens, which keeps other
transactions and other results from acknowledging that job, so the commit cannot fail and results are stored once.

Invariant: each settled set that this cluster writes contains the void offsets of its partition.
"""

from array import array
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.support.offset_ranges import Range, contains, difference
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled, settle, united, with_ranges, without_ranges
from corgi.core.state.queues.settled_sets import SettledSets, Unrecorded
from corgi.core.state.queues.settlement_records import SettledKey, Settlement

Partition = tuple[TopicId, int]


class StagedAcknowledgement(NamedTuple):
    """A job that a transaction settles if it commits. ``resets`` and ``created_ms`` identify the set's history."""

    key: SettledKey
    offset: Offset
    resets: int
    created_ms: int


class QueueTransactions:
    """The void offsets, undecided jobs and staged acknowledgements of one Paxos group.

    Attributes:
        void: The void offsets of each partition. Its floor is also above deleted offsets.
        undecided: By partition and producer ID, the first offset and the end of each run of undecided jobs.
        staged: The staged acknowledgements, by producer ID.
    """

    __slots__ = ("_stagers", "staged", "undecided", "void")

    def __init__(self) -> None:
        self.void: dict[Partition, Settled] = {}
        self.undecided: dict[Partition, dict[int, array[int]]] = {}
        self.staged: dict[int, tuple[StagedAcknowledgement, ...]] = {}
        self._stagers: dict[SettledKey, dict[int, int]] = {}  # the producer ID for each staged offset

    # -- reading ------------------------------------------------------------------------------------------------------

    def initial_set(self, log: PartitionLog) -> Settled:
        """Return the settled set of a consumer group that has not used the partition yet."""
        void = self.void.get((log.topic, log.partition))
        return Settled(log.start) if void is None else with_ranges(void, (), floor=log.start)

    def undecided_ranges(self, log: PartitionLog) -> list[Range]:
        """Return the offsets of the jobs in open transactions, in order."""
        by_producer = self.undecided.get((log.topic, log.partition), {})
        return sorted([run for bounds in by_producer.values() for run in _runs(bounds)])

    def with_undecided(self, settled: Settled, log: PartitionLog) -> Settled:
        """Return a set that also has the undecided jobs, so that all other offsets are jobs to count or list."""
        if (log.topic, log.partition) not in self.undecided:
            return settled
        return with_ranges(settled, self.undecided_ranges(log))

    def corrected(self, settled: Settled, log: PartitionLog) -> Settled:
        """Return a new or reset set with the void offsets, and without undecided jobs, which are published later."""
        if (void := self.void.get((log.topic, log.partition))) is not None:
            settled = united(settled, void)
        if undecided := difference(self.undecided_ranges(log), [(0, log.start)]):
            settled = without_ranges(settled, undecided)
        return settled

    def acknowledged_partitions(self) -> set[Partition]:
        """Return the partitions whose settled sets an open transaction may still change."""
        return {(key.topic, key.partition) for key in self._stagers}

    # -- messages -----------------------------------------------------------------------------------------------------

    def appended(self, log: PartitionLog, producer_id: int, count: int) -> None:
        """Record that a transactional batch of ``count`` jobs is about to be appended."""
        bounds = self.undecided.setdefault((log.topic, log.partition), {}).setdefault(producer_id, array("q"))
        if bounds and bounds[-1] == log.end:
            bounds[-1] += count
        else:
            bounds.extend((log.end, log.end + count))

    def decided(self, sets: SettledSets, log: PartitionLog, producer_id: int, marker: Offset, *, commit: bool) -> None:
        """Make a transaction's marker void, and its jobs too unless it has committed."""
        partition = log.topic, log.partition
        by_producer = self.undecided.get(partition, {})
        bounds = by_producer.pop(producer_id, ())
        if not by_producer:
            self.undecided.pop(partition, None)
        aborted = [] if commit else _runs(bounds)
        self.make_void(sets, log, [*aborted, (marker, marker + 1)], sets.by_partition.get(partition, ()))

    def make_void(self, sets: SettledSets, log: PartitionLog, ranges: Sequence[Range], groups: Iterable[str]) -> None:
        """Settle these offsets for ``groups``, and for every consumer group that starts or is reset later."""
        partition = log.topic, log.partition
        self.void[partition] = with_ranges(self.void.get(partition, Settled()), ranges, floor=log.start)
        for group in list(groups):
            key = SettledKey(group, *partition)
            if (settled := sets.find(key)) is not None:
                sets.put(key, with_ranges(settled, ranges))

    # -- acknowledgements ---------------------------------------------------------------------------------------------

    def is_staged_by(self, producer_id: int, key: SettledKey, offset: int) -> bool:
        return self._stagers.get(key, {}).get(offset) == producer_id

    def check_not_staged(self, key: SettledKey, ranges: Sequence[Range]) -> None:
        """Raise CorgiError "transaction-in-progress" if an open transaction acknowledges one of these offsets."""
        for offset in self._stagers.get(key, ()):
            if contains(ranges, offset):
                raise CorgiError("transaction-in-progress", f"an open transaction acknowledges message {offset}")

    def stage(self, producer_id: int, acknowledgements: Sequence[StagedAcknowledgement]) -> None:
        if acknowledgements:
            self.staged[producer_id] = (*self.staged.get(producer_id, ()), *acknowledgements)
        for one in acknowledgements:
            self._stagers.setdefault(one.key, {})[one.offset] = producer_id

    def end(self, sets: SettledSets, producer_id: int, *, commit: bool) -> list[tuple[SettledKey, Offset]]:
        """Apply or drop a transaction's acknowledgements, and return the jobs that they have ended.

        A reset since their staging counts as the later event.
        """
        ended = []
        for key, offset, resets, created_ms in self.staged.pop(producer_id, ()):
            del self._stagers[key][offset]
            if not self._stagers[key]:
                del self._stagers[key]
            settled = sets.find(key)
            if commit and settled is not None and (settled.resets, settled.created_ms) == (resets, created_ms):
                if not settled.has(offset):
                    ended.append((key, offset))
                sets.put(key, settle(settled, Settlement(((offset, offset + 1),)), Offset(offset + 1)))
                sets.changed.unrecorded.append(Unrecorded(key, (offset, offset + 1), is_acknowledged=True))
        return ended

    def close(self, partitions: Collection[Partition]) -> None:
        """Forget deleted partitions. Their staged acknowledgements end with their transactions."""
        for partition in partitions:
            self.void.pop(partition, None)
            self.undecided.pop(partition, None)


def _runs(bounds: Sequence[int]) -> Iterator[Range]:
    return zip(bounds[::2], bounds[1::2], strict=True)
