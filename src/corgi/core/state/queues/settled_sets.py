"""The settled sets of one Paxos group, and the rules by which a record creates, changes or deletes one.

The rules depend on the feature level, and give the same result on every replica. ``settled`` has the set itself.
"""

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import takewhile
from typing import NamedTuple, Protocol

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.declarations import after_change, after_takeover, inherited
from corgi.base.jobs.queue_controls import NO_CONTROLS, Controls, changed_controls, with_own_limits
from corgi.base.jobs.settlements import Cause
from corgi.base.levels import Level
from corgi.base.support.offset_ranges import Range, contains, ranges_of
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.ending_ranges import NO_ENDINGS, EndingRanges
from corgi.core.state.queues.retry_table import NO_RETRIES, RetryTable, RunFields, Try, is_member
from corgi.core.state.queues.settled import NOTHING, Settled, settle, with_examination, with_ranges
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, as_applied, lease_runs, leases_by_offset

SETS_MAX = 50_000  # consumer groups of one partition
LEVEL_8_SETS_MAX = 10_000
# Makes the partition's leader time the sessions of a set. It is refused, since no group was reset so often.
SESSION_PROBE = Settlement(resets=2**62)
_BROKER_CAUSES = (Cause.LIMITS, Cause.RETENTION, Cause.EXPIRY, Cause.NOTHING_TO_DELIVER)


class Overtaken(NamedTuple):
    """The log start moved from ``first`` to ``end``, past messages that were unsettled in ``settled``."""

    key: SettledKey
    settled: Settled
    first: Offset
    end: Offset


class Unrecorded(NamedTuple):
    """Jobs that have ended without a settlement: by a transaction, or else by their deletion."""

    key: SettledKey
    offsets: Range
    is_acknowledged: bool


class Changes:
    """What happened to the sets since the queue services last looked. Local to this process, not replicated."""

    __slots__ = (
        "occupied", "overtaken", "redeclared", "refiltered", "reopened", "reset", "restarted", "sets", "unlocked",
        "unrecorded",
    )  # fmt: skip

    def __init__(self) -> None:
        self.sets: dict[SettledKey, None] = {}
        self.reset: dict[SettledKey, None] = {}  # reset or deleted
        self.restarted: dict[tuple[TopicId, int], None] = {}  # partitions that were frozen, or deliver jobs again
        self.occupied: dict[SettledKey, None] = {}  # the leader must time their sessions or leases
        self.reopened: deque[tuple[SettledKey, tuple[int, ...]]] = deque(maxlen=SETS_MAX)
        self.unlocked: deque[tuple[SettledKey, Settlement]] = deque(maxlen=SETS_MAX)  # settled with ``if_locked``
        self.overtaken: deque[Overtaken] = deque(maxlen=SETS_MAX)
        self.unrecorded: deque[Unrecorded] = deque(maxlen=SETS_MAX)
        self.redeclared: dict[SettledKey, Controls] = {}  # the controls before a takeover changed their limits
        self.refiltered: dict[tuple[TopicId, int], list[str]] = {}

    def forget(self, key: SettledKey) -> None:
        """Drop the changes that would end a set's leases, because a dispatcher starts from the state after them."""
        self.reset.pop(key, None)
        if self.unlocked:
            self.unlocked = deque([one for one in self.unlocked if one[0] != key], maxlen=SETS_MAX)

    def refilter(self, log: PartitionLog, groups: Iterable[str] = ()) -> None:
        """Note that a partition may have messages to examine, and the consumer groups that gained or lost a filter."""
        self.refiltered.setdefault((log.topic, log.partition), []).extend(groups)


def sets_max(level: Level) -> int:
    """Return how many consumer groups may have a settled set in one partition."""
    return SETS_MAX if level >= levels.MANY_GROUPS else LEVEL_8_SETS_MAX


def is_standby(log: PartitionLog, level: Level) -> bool:
    """Return whether a mirror copies settled sets into the partition, from another cluster."""
    return log.mirror is not None and level >= levels.STANDBY_JOBS and log.settings.follows_jobs


def check_no_join(value: bytes | None, level: Level) -> None:
    """Raise CorgiError "unsettled" if a record adds a worker, for a consumer group that is being deleted."""
    if value is not None and level >= levels.DELETION_FENCES and as_applied(value, level).joined:
        raise CorgiError("unsettled", "the consumer group is being deleted")


def can_reopen(settled: Settled, offset: int, log: PartitionLog) -> bool:
    """Return whether the message is certain to be stored: retention and cleanup delete settled messages."""
    return log.start <= offset < log.end and (offset >= log.cleaned.to or not settled.has(offset))


class OpenTransactions(Protocol):
    """What a settlement must respect of a Paxos group's transactions (``core/state/atomic/queue_transactions``)."""

    def corrected(self, settled: Settled, log: PartitionLog) -> Settled: ...

    def check_not_staged(self, key: SettledKey, ranges: Sequence[Range]) -> None: ...


class SettledSets:
    """All settled sets of one Paxos group. ``endings`` says why the jobs of each ``results_group`` have ended."""

    __slots__ = ("by_partition", "changed", "endings")

    def __init__(self) -> None:
        self.by_partition: dict[tuple[TopicId, int], dict[str, Settled]] = {}
        self.endings: dict[tuple[TopicId, int], EndingRanges] = {}
        self.changed = Changes()

    def find(self, key: SettledKey) -> Settled | None:
        found = self.by_partition.get((key.topic, key.partition))
        return None if found is None else found.get(key.group)

    def endings_of(self, log: PartitionLog) -> EndingRanges:
        return self.endings.get((log.topic, log.partition), NO_ENDINGS)

    def put_endings(self, log: PartitionLog, endings: EndingRanges) -> None:
        if endings is NO_ENDINGS:
            self.endings.pop((log.topic, log.partition), None)
        else:
            self.endings[log.topic, log.partition] = endings

    def own_groups(self, log: PartitionLog) -> Collection[str]:
        """Return the consumer groups whose progress in a mirrored partition was made in this cluster."""
        if log.mirror is None:
            return ()
        if log.mirror.jobs.round:
            return log.mirror.own
        return self.by_partition.get((log.topic, log.partition), ())  # no mirror has written any

    def put(self, key: SettledKey, settled: Settled | None) -> None:
        """Replace the set, or delete it."""
        partition = key.topic, key.partition
        found = self.by_partition.setdefault(partition, {})
        if settled is not None:
            found[key.group] = settled
        else:
            found.pop(key.group, None)
            if not found:
                del self.by_partition[partition]
        self.changed.sets[key] = None

    def close(self, partitions: Collection[tuple[TopicId, int]]) -> None:
        """Delete the sets of deleted partitions."""
        for topic, partition in partitions:
            self.endings.pop((topic, partition), None)
            for group in self.by_partition.pop((topic, partition), ()):
                self.changed.sets[SettledKey(group, topic, partition)] = None

    def trimmed(self, log: PartitionLog, first: Offset) -> None:
        """Note the groups that the log start overtook when it moved up from ``first``."""
        for group, settled in self.by_partition.get((log.topic, log.partition), NOTHING).items():
            if settled.next_open(first) < log.start:
                key = SettledKey(group, log.topic, log.partition)
                self.changed.overtaken.append(Overtaken(key, settled, first, log.start))
        if log.settings.results_group and log.mirror is None and first < log.start:
            key = SettledKey(log.settings.results_group, log.topic, log.partition)
            if self.find(key) is None:
                self.changed.unrecorded.append(Unrecorded(key, (first, log.start), is_acknowledged=False))

    def items(self) -> Iterator[tuple[SettledKey, Settled]]:
        return _items(self.by_partition)

    def captured(self) -> Iterator[tuple[SettledKey, Settled]]:
        """Like ``items``, but unaffected by later changes. Only the dictionaries are copied now, which is fast."""
        return _items({place: sets.copy() for place, sets in self.by_partition.items()})

    def groups(self) -> set[str]:
        """Return the consumer groups that have a set here."""
        return {group for sets in self.by_partition.values() for group in sets}

    def of_group(self, group: str) -> Iterator[tuple[SettledKey, Settled]]:
        for (topic, partition), sets in self.by_partition.items():
            if group in sets:
                yield SettledKey(group, topic, partition), sets[group]

    def stage(
        self,
        key: SettledKey,
        value: bytes | None,
        log: PartitionLog | None,
        level: Level = levels.NEWEST,
        elapsed_ms: int = 0,
        transactions: OpenTransactions | None = None,
    ) -> Settled | None:
        """Return the set that results from a record. Raises CorgiError, identically on every replica."""
        present = self.find(key)
        if value is None:
            self._stage_deletion(key, present)
            return None
        settlement = as_applied(value, level)
        if log is None:
            raise CorgiError("partition-not-open")
        if log.settings.compacted:
            raise CorgiError("invalid-argument", "messages of compacted topics cannot be settled individually")
        if settlement.examination is not None and level >= levels.FILTERS:
            if present is None:
                present = self._create(key, settlement, log, level, elapsed_ms)._replace(unstarted=True)
                present = present if transactions is None else transactions.corrected(present, log)
            if settlement.resets not in (-1, present.resets):  # its bitmap omits messages that the reset has reopened
                raise CorgiError("checkpoint-moved", "the consumer group was reset while its messages were examined")
            return with_examination(present, settlement.examination, log)
        if transactions is None:
            return self._stage_settlement(key, present, settlement, log, level, elapsed_ms)
        if settlement.once:
            transactions.check_not_staged(key, settlement.done)
        after = self._stage_settlement(key, present, settlement, log, level, elapsed_ms)
        is_redrawn = present is None or present.unstarted or settlement.reset >= 0 or settlement.reopened
        return transactions.corrected(after, log) if is_redrawn else after

    def _stage_settlement(
        self,
        key: SettledKey,
        present: Settled | None,
        settlement: Settlement,
        log: PartitionLog,
        level: Level,
        elapsed_ms: int,
    ) -> Settled:
        if settlement.resets == SESSION_PROBE.resets:
            self.changed.occupied[key] = None
        raises_floor = present is not None or level >= levels.LARGE_RETRY_TABLES  # level 2 leaves that of a new set
        if present is None:
            present = self._create(key, settlement, log, level, elapsed_ms)
        if present.unstarted and _starts_group(key, settlement, log):
            present = with_ranges(present, (), floor=min(settlement.start, log.end))._replace(unstarted=False)
        if settlement.partitions and level >= levels.SHARE_STARTS:
            present = present._replace(partitions=settlement.partitions)
        locks = (
            _deleted_locks(present.tries, settlement, log.start, elapsed_ms) if level >= levels.FENCED_WRITES else []
        )
        if level >= levels.LARGE_RETRY_TABLES:
            present = self._prepare(key, present, settlement, log, level)
        if raises_floor and present.floor < log.start:  # deleted messages count as settled
            present = with_ranges(present, (), floor=log.start)
        if level >= levels.FENCED_WRITES:
            present = self._guard(key, present, settlement, log.end)
        after = settle(present, settlement, log.end, level)
        if present.tries and level >= levels.STEERED_JOBS:
            after = after._replace(tries=_with_cancelled_leases(present.tries, after, settlement, elapsed_ms))
        if (present.cancelled or settlement.cancelled) and level >= levels.SETTLEMENT_FIELDS:
            after = _with_cancelled_sessions(after, settlement)
        if settlement.lease_flags:
            self.changed.occupied[key] = None
        if settlement.reopened:
            self.changed.reopened.append((key, settlement.reopened))
        return after._replace(tries=after.tries.updated(locks)) if locks else after

    def is_full(self, key: SettledKey, level: Level) -> bool:
        """Return whether the partition of ``key`` has no space for another settled set."""
        return len(self.by_partition.get((key.topic, key.partition), ())) >= sets_max(level)

    def _create(
        self, key: SettledKey, settlement: Settlement, log: PartitionLog, level: Level, elapsed_ms: int
    ) -> Settled:
        if self.is_full(key, level):
            raise CorgiError("overloaded", f"a partition can have at most {sets_max(level)} consumer groups")
        if log.filters:
            self.changed.refilter(log)
        is_unstarted = settlement.cause in _BROKER_CAUSES and key.group in log.settings.protected_groups
        return _new_set(settlement, log, level, elapsed_ms)._replace(unstarted=is_unstarted)

    def _stage_deletion(self, key: SettledKey, present: Settled | None) -> None:
        if present is not None and present.workers:
            self.changed.occupied[key] = None
            raise CorgiError("group-not-empty", f"consumer group {key.group!r} still has workers")
        self.changed.reset[key] = None

    def _prepare(
        self, key: SettledKey, present: Settled, settlement: Settlement, log: PartitionLog, level: Level
    ) -> Settled:
        """Apply the rules that level 3 added: controls, resets, and forgetting deleted messages."""
        if (settlement.origin is not None or settlement.takeover is not None) and level >= levels.DECLARATIONS:
            present = self._declare(key, present, settlement)
        if settlement.controls is not None:
            present = _with_controls(present, changed_controls(present.controls, settlement.controls))
        if settlement.own_limits is not None and level >= levels.KEY_LIMITS:
            present = _with_controls(present, with_own_limits(present.controls, settlement.own_limits))
        for offset in settlement.reopened:
            if not can_reopen(present, offset, log):
                raise CorgiError("offset-out-of-range", f"message {offset} is not stored, so it cannot be retried")
        if settlement.reset >= 0:
            self.changed.reset[key] = None
            if log.filters:
                self.changed.refilter(log)
            floor = Offset(min(settlement.reset, log.end))
            return present._replace(floor=floor, pieces=NOTHING, tries=NO_RETRIES, examined=0)
        if present.tries:
            return present._replace(tries=present.tries.without([(0, log.start)]))
        return present

    def _declare(self, key: SettledKey, present: Settled, settlement: Settlement) -> Settled:
        """Apply the rules that level 11 added: limits have an origin, and a takeover replaces those of the app."""
        before, stored = present.controls, self.find(key)
        declared = present.declared or inherited(before, is_started=stored is not None and not stored.unstarted)
        if settlement.controls is not None and settlement.origin is not None:
            declared = after_change(declared, before, settlement.controls, settlement.origin)
        if settlement.takeover is not None:
            declared, change = after_takeover(declared, before, settlement.takeover)
            if any(value != getattr(before, name) for name, value in change.limits.items()):
                present = _with_controls(present, changed_controls(before, change))
                self.changed.redeclared[key] = before
        return present._replace(declared=declared)

    def _guard(self, key: SettledKey, present: Settled, settlement: Settlement, end: Offset) -> Settled:
        """Apply the rules that level 4 added: a settlement may depend on a lock, and must not cross a reset."""
        if settlement.resets not in (-1, present.resets):
            raise CorgiError("consumer-fenced", "the consumer group was reset after the message was delivered")
        if settlement.if_locked:
            _check_locked(present, settlement, end)
            self.changed.unlocked.append((key, settlement))
        return present._replace(resets=present.resets + 1) if settlement.reset >= 0 else present

    def set_time_back(self, log_time_ms: int, by_ms: int, level: Level) -> None:
        """Move the deadlines that are nearer to the wrong log time than to the right one. Old levels end them all."""
        for key, settled in list(self.items()):
            if level >= levels.MOVED_DEADLINES:
                tries = settled.tries.moved(log_time_ms + by_ms // 2, lambda ms: max(ms - by_ms, log_time_ms))
            else:
                tries = settled.tries.moved(log_time_ms, lambda _: log_time_ms)
            if tries is not settled.tries:
                self.put(key, settled._replace(tries=tries))


def _items(by_partition: dict[tuple[TopicId, int], dict[str, Settled]]) -> Iterator[tuple[SettledKey, Settled]]:
    for (topic, partition), sets in by_partition.items():
        for group, settled in sets.items():
            yield SettledKey(group, topic, partition), settled


def _with_controls(settled: Settled, controls: Controls) -> Settled:
    is_unset = controls == Controls(partitions=controls.partitions)
    return settled._replace(controls=NO_CONTROLS if is_unset else controls)


def _starts_group(key: SettledKey, settlement: Settlement, log: PartitionLog) -> bool:
    """Return whether a record ends the state ``unstarted``. The leader's dead letters have no cause of their own."""
    if settlement.cause in _BROKER_CAUSES:
        return False
    has_letters = settlement.once and settlement.why
    return not (has_letters and key.group in log.settings.protected_groups)


def _new_set(settlement: Settlement, log: PartitionLog, level: Level, elapsed_ms: int) -> Settled:
    floor = Offset(log.start if settlement.start < 0 else min(settlement.start, log.end))
    return Settled(floor, created_ms=elapsed_ms if level >= levels.LETTER_DEDUP_IDS else 0)


def _deleted_locks(tries: RetryTable, settlement: Settlement, start: Offset, elapsed_ms: int) -> list[tuple[int, Try]]:
    """Return the share locks on deleted messages that outlast a settlement. A new leader has to wait for them."""
    if settlement.reset >= 0 or next(iter(tries), start) >= start:
        return []
    done = () if settlement.cause == Cause.RETENTION else settlement.done
    released = {at for at, _, _ in settlement.tries}
    renewed = {at: until for at, until, _ in leases_by_offset(lease_runs(settlement))}
    return [
        (at, lock._replace(not_before_ms=renewed.get(at, lock.not_before_ms)))
        for at, lock in takewhile(lambda entry: entry[0] < start, tries.locks(elapsed_ms))
        if is_member(lock.holder) and at not in released and not contains(done, at)
    ]


def _with_cancelled_leases(before: RetryTable, after: Settled, settlement: Settlement, elapsed_ms: int) -> RetryTable:
    """Return the new retry table, in which a cancelled message keeps its timed lease, so that its key stays blocked.

    That lease is renewed like any other, and any later settlement or retry of the message ends it. One that merely
    expires is dropped below the floor.
    """
    table = after.tries
    if settlement.cause == Cause.CANCELLATION or settlement.keeps_leases:
        runs = [run for first, end in settlement.done for run in before.runs_in(first, end)]
        return table.with_runs([run for run in runs if run.tried.holder and run.tried.not_before_ms > elapsed_ms])
    if settlement.leased and (renewed := _renewed_after_cancellation(after, settlement)):
        table = table.with_runs(renewed)
    ended = [at for at, _, _ in settlement.tries if after.has(at)]
    if table.start < after.floor:
        below = table.runs_in(0, after.floor)
        ended += [at for first, end, lease in below if lease.not_before_ms <= elapsed_ms for at in range(first, end)]
    return table.without(ranges_of(ended)) if ended else table


def _with_cancelled_sessions(settled: Settled, settlement: Settlement) -> Settled:
    """Return the set with its cancelled session leases brought up to date. A job that may run again has none."""
    if settlement.reset >= 0 or not settled.workers:
        return settled._replace(cancelled=NOTHING)
    if not (settlement.cancelled or settlement.cancelled_over or settlement.reopened):
        return settled
    cancelled = dict(settled.cancelled)
    for offset in (*settlement.cancelled_over, *settlement.reopened):
        cancelled.pop(offset, None)
    cancelled.update(settlement.cancelled)
    return settled._replace(cancelled=cancelled or NOTHING)


def _renewed_after_cancellation(after: Settled, settlement: Settlement) -> list[RunFields]:
    """Return the leases in a settlement whose messages are settled, but still in the retry table."""
    open_from = after.open_from()
    flags = dict(settlement.lease_flags)
    renewed: list[RunFields] = []
    for first, end, until_ms, attempt in settlement.leased:
        if first < open_from:
            lease = Try(until_ms, attempt, settlement.holder, flags=flags.get(first, 0))
            stale = [run for run in after.tries.runs_in(first, end) if run.tried != lease]
            renewed += [(start, stop, lease) for start, stop, _ in stale if after.has(start)]
    return renewed


def _check_locked(settled: Settled, settlement: Settlement, end: Offset) -> None:
    for first, stop in settlement.done:
        if stop > end:
            raise CorgiError("offset-out-of-range", f"cannot settle up to offset {stop}: the partition ends at {end}")
        for offset in settled.open_in(first, stop):
            if (lock := settled.tries.get(offset)) is None or lock.holder != settlement.holder:
                raise CorgiError("not-delivered", f"message {offset} is no longer locked for this consumer")
