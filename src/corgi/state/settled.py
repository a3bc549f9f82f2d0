"""Settled sets: the messages of a partition that each consumer group has finished with.

Any queue may stall while the others continue, so a group's progress is a set of offsets and not one position: all
offsets below ``floor``, plus one bit per offset above it, in pieces of 65,536. Each set also holds the group's retry
table, its controls, the workers that may have messages in flight, and which of their leases are cancelled.

Sets and their pieces are replaced, never changed, because snapshots and rolled-back commands keep the old ones.

Invariant: a settled offset stays settled unless it is reopened or the group is reset. The floor is the first unsettled
offset.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import takewhile
from operator import itemgetter
from types import MappingProxyType
from typing import Any, NamedTuple, Protocol

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.levels import Level
from corgi.base.offset_ranges import Range, contains, difference, ranges_of, union
from corgi.base.queue_controls import NO_CONTROLS, Controls, changed_controls
from corgi.base.settlements import Cause, Verdict
from corgi.state.index import PartitionLog
from corgi.state.retry_table import NO_RETRIES, RetryTable, RunFields, Try, is_member
from corgi.state.session_table import updated_sessions
from corgi.state.settlement_records import (
    NO_WAIT,
    Leased,
    SettledKey,
    Settlement,
    as_applied,
    lease_runs,
    leases_by_offset,
)

__all__ = ["Settled", "SettledSets", "Try", "ranges_of"]

PIECE_BITS = 16
PIECE = 1 << PIECE_BITS
FULL = (1 << PIECE) - 1  # shared by all pieces that are completely settled
_IN_PIECE = PIECE - 1
SHORT = 64  # ranges up to this length are added bit by bit,
FEW_RANGES = 4  # unless a settlement has at most this many
TRIES_MAX = 2_000_000  # entries in the retry table of one group in one partition
LOCKS_FACTOR = 2  # locks may fill it to this multiple of its capacity
WORKERS_MAX = 50_000  # client sessions of one group in one partition
LEVEL_2_TRIES_MAX = 10_000
LEVEL_2_WORKERS_MAX = 1_000
SETS_MAX = 10_000  # consumer groups of one partition
UNNAMED_POSTPONEMENT = 1  # for clients of release 0.5.0, which send no ID
RANGES_MAX = 10_000  # in one settlement
NOTHING: Mapping[Any, Any] = MappingProxyType({})


class Settled(NamedTuple):
    """The progress of a consumer group in one partition.

    ``workers`` maps each session that may have messages in flight to its session timeout in ms. ``resets`` counts
    the resets from feature level 4 on. ``cancelled`` maps each job that was cancelled under a session lease to the
    holder number of its worker (level 6). An entry can outlast its lease, until the next cancellation.
    ``created_ms`` is the elapsed time of its first record, which tells it from the set of a deleted group with the same
    name. It is 0 for a set from before level 6, and for a standby's copy.
    """

    floor: Offset = Offset(0)
    pieces: Mapping[int, int] = NOTHING
    tries: RetryTable = NO_RETRIES
    workers: Mapping[str, int] = NOTHING
    controls: Controls = NO_CONTROLS
    resets: int = 0
    cancelled: Mapping[int, int] = NOTHING
    created_ms: int = 0

    def has(self, offset: int) -> bool:
        """Return whether this offset is settled."""
        if offset < self.floor:
            return True
        bits = self.pieces.get(offset >> PIECE_BITS, 0)
        return bits is FULL or bool(bits >> (offset & _IN_PIECE) & 1)

    def open_from(self) -> int:
        """Return the offset from which nothing is settled. Comparing with it is much cheaper than ``has``."""
        number = max(self.pieces, default=-1)
        return self.floor if number < 0 else max(self.floor, (number << PIECE_BITS) + self.pieces[number].bit_length())

    def next_open(self, offset: int) -> Offset:
        """Return the first unsettled offset at or after ``offset``."""
        offset = max(offset, self.floor)
        while bits := self.pieces.get(offset >> PIECE_BITS, 0):
            if bits is FULL:
                offset = (offset | _IN_PIECE) + 1
                continue
            ahead = (bits >> (offset & _IN_PIECE)) + 1
            offset += (ahead & -ahead).bit_length() - 1
            if offset & _IN_PIECE or ahead & 1:
                break
        return Offset(offset)

    def open_ranges(self, first: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the unsettled offsets from ``first`` to before ``end`` as half-open ranges, one per piece at least."""
        while (first := self.next_open(first)) < end:
            ahead = self.pieces.get(first >> PIECE_BITS, 0) >> (first & _IN_PIECE)
            stop = min(first + (ahead & -ahead).bit_length() - 1 if ahead else (first | _IN_PIECE) + 1, end)
            yield first, stop
            first = stop

    def open_in(self, first: int, end: int) -> Iterator[int]:
        """Yield the unsettled offsets from ``first`` to before ``end``, in order."""
        first = max(first, self.floor)
        while first < end:
            stop = min(end, (first >> PIECE_BITS) + 1 << PIECE_BITS)
            bits = self.pieces.get(first >> PIECE_BITS, 0)
            if bits is not FULL:
                bits = bits >> (first & _IN_PIECE) & (1 << stop - first) - 1
                if bits:
                    done = bits.to_bytes((stop - first + 7) // 8, "little")
                    yield from [first + i for i in range(stop - first) if not done[i >> 3] >> (i & 7) & 1]
                else:
                    yield from range(first, stop)
            first = stop

    def count_open(self, start: int, end: int) -> int:
        """Count the unsettled offsets from ``start`` to before ``end``."""
        start = max(start, self.floor)
        if start >= end:
            return 0
        low, high = start >> PIECE_BITS, end - 1 >> PIECE_BITS
        done = 0
        for number, bits in self.pieces.items():
            if low < number < high:
                done += PIECE if bits is FULL else bits.bit_count()
            elif number in (low, high):
                done += _cut(bits, number, start, end).bit_count()
        return end - start - done


class Overtaken(NamedTuple):
    """The log start moved from ``first`` to ``end``, past messages that were unsettled in ``settled``."""

    key: SettledKey
    settled: Settled
    first: Offset
    end: Offset


class Changes:
    """What happened to the sets since the queue services last looked. Local to this process, not replicated."""

    __slots__ = ("occupied", "overtaken", "reopened", "reset", "restarted", "sets", "unlocked")

    def __init__(self) -> None:
        self.sets: dict[SettledKey, None] = {}
        self.reset: dict[SettledKey, None] = {}  # reset or deleted
        self.restarted: dict[tuple[TopicId, int], None] = {}  # partitions that were frozen, or deliver jobs again
        self.occupied: dict[SettledKey, None] = {}  # not deleted, because they have workers
        self.reopened: deque[tuple[SettledKey, tuple[int, ...]]] = deque(maxlen=SETS_MAX)
        self.unlocked: deque[tuple[SettledKey, Settlement]] = deque(maxlen=SETS_MAX)  # settled with ``if_locked``
        self.overtaken: deque[Overtaken] = deque(maxlen=SETS_MAX)


def tries_max(level: Level) -> int:
    """Return the capacity of a retry table at this feature level."""
    return TRIES_MAX if level >= levels.LARGE_RETRY_TABLES else LEVEL_2_TRIES_MAX


def is_standby(log: PartitionLog, level: Level) -> bool:
    """Return whether a mirror copies settled sets into the partition, from another cluster."""
    return log.mirror is not None and level >= levels.STANDBY_JOBS and log.settings.follows_jobs


def can_reopen(settled: Settled, offset: int, log: PartitionLog) -> bool:
    """Return whether the message is certain to be stored: retention and cleanup delete settled messages."""
    return log.start <= offset < log.end and (offset >= log.cleaned.to or not settled.has(offset))


class OpenTransactions(Protocol):
    """What a settlement must respect of a Paxos group's transactions (``state/queue_transactions``)."""

    def corrected(self, settled: Settled, log: PartitionLog) -> Settled: ...

    def check_not_staged(self, key: SettledKey, ranges: Sequence[Range]) -> None: ...


class SettledSets:
    """All settled sets of one Paxos group."""

    __slots__ = ("by_partition", "changed")

    def __init__(self) -> None:
        self.by_partition: dict[tuple[TopicId, int], dict[str, Settled]] = {}
        self.changed = Changes()

    def find(self, key: SettledKey) -> Settled | None:
        found = self.by_partition.get((key.topic, key.partition))
        return None if found is None else found.get(key.group)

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
            for group in self.by_partition.pop((topic, partition), ()):
                self.changed.sets[SettledKey(group, topic, partition)] = None

    def trimmed(self, log: PartitionLog, first: Offset) -> None:
        """Note the groups that the log start overtook when it moved up from ``first``."""
        for group, settled in self.by_partition.get((log.topic, log.partition), NOTHING).items():
            if settled.next_open(first) < log.start:
                key = SettledKey(group, log.topic, log.partition)
                self.changed.overtaken.append(Overtaken(key, settled, first, log.start))

    def items(self) -> Iterator[tuple[SettledKey, Settled]]:
        for (topic, partition), sets in self.by_partition.items():
            for group, settled in sets.items():
                yield SettledKey(group, topic, partition), settled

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
        if transactions is None:
            return self._stage_settlement(key, present, settlement, log, level, elapsed_ms)
        if settlement.once:
            transactions.check_not_staged(key, settlement.done)
        after = self._stage_settlement(key, present, settlement, log, level, elapsed_ms)
        is_redrawn = present is None or settlement.reset >= 0 or settlement.reopened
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
        raises_floor = present is not None or level >= levels.LARGE_RETRY_TABLES  # level 2 leaves that of a new set
        if present is None:
            if len(self.by_partition.get((key.topic, key.partition), ())) >= SETS_MAX:
                raise CorgiError("overloaded", f"a partition can have at most {SETS_MAX} consumer groups")
            present = _new_set(settlement, log, level, elapsed_ms)
        locks = (
            _deleted_locks(present.tries, settlement, log.start, elapsed_ms) if level >= levels.FENCED_WRITES else []
        )
        if level >= levels.LARGE_RETRY_TABLES:
            present = self._prepare(key, present, settlement, log)
        if raises_floor and present.floor < log.start:  # deleted messages count as settled
            pieces = dict(present.pieces)
            present = present._replace(floor=_advance_floor(log.start, pieces), pieces=pieces or NOTHING)
        if level >= levels.FENCED_WRITES:
            present = self._guard(key, present, settlement, log.end)
        after = settle(present, settlement, log.end, level)
        if present.tries and level >= levels.STEERED_JOBS:
            after = after._replace(tries=_with_cancelled_leases(present.tries, after, settlement, elapsed_ms))
        if (present.cancelled or settlement.cancelled) and level >= levels.SETTLEMENT_FIELDS:
            after = _with_cancelled_sessions(after, settlement)
        if settlement.reopened:
            self.changed.reopened.append((key, settlement.reopened))
        return after._replace(tries=after.tries.updated(locks)) if locks else after

    def _stage_deletion(self, key: SettledKey, present: Settled | None) -> None:
        if present is not None and present.workers:
            self.changed.occupied[key] = None
            raise CorgiError("group-not-empty", f"consumer group {key.group!r} still has workers")
        self.changed.reset[key] = None

    def _prepare(self, key: SettledKey, present: Settled, settlement: Settlement, log: PartitionLog) -> Settled:
        """Apply the rules that level 3 added: controls, resets, and forgetting deleted messages."""
        if settlement.controls is not None:
            controls = changed_controls(present.controls, settlement.controls)
            unset = controls == Controls(partitions=controls.partitions)
            present = present._replace(controls=NO_CONTROLS if unset else controls)
        for offset in settlement.reopened:
            if not can_reopen(present, offset, log):
                raise CorgiError("offset-out-of-range", f"message {offset} is not stored, so it cannot be retried")
        if settlement.reset >= 0:
            self.changed.reset[key] = None
            return present._replace(floor=Offset(min(settlement.reset, log.end)), pieces=NOTHING, tries=NO_RETRIES)
        if present.tries:
            return present._replace(tries=present.tries.without([(0, log.start)]))
        return present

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


def _new_set(settlement: Settlement, log: PartitionLog, level: Level, elapsed_ms: int) -> Settled:
    floor = Offset(log.start if settlement.start < 0 else min(settlement.start, log.end))
    if level < levels.LETTER_DEDUP_IDS:
        return Settled(floor)
    return Settled(floor, created_ms=elapsed_ms)


def settle(settled: Settled, settlement: Settlement, end: Offset, level: Level = levels.NEWEST) -> Settled:
    """Return the set after a settlement. Raises CorgiError if the settlement is invalid."""
    deadlines = len(settlement.tries) + len(settlement.given) + len(settlement.leased)
    if max(len(settlement.done), deadlines, len(settlement.reopened)) > RANGES_MAX:
        raise CorgiError("invalid-argument", f"a settlement can have at most {RANGES_MAX} ranges")
    floor, pieces, tries, workers, controls, resets, cancelled, created_ms = settled
    if settlement.done or settlement.reopened:
        changed = dict(pieces)
        _add_done(settled, settlement, changed, end)
        floor = _advance_floor(_reopen(floor, settlement.reopened, changed, end), changed)
        pieces = changed or NOTHING
    if deadlines or (tries and settlement.done):
        tries = _retries_after(Settled(floor, pieces, tries), settlement, end, level)
    if settlement.joined or settlement.left:
        present = updated_sessions(workers, settlement.left, settlement.joined)
        limit = WORKERS_MAX if level >= levels.LARGE_RETRY_TABLES else LEVEL_2_WORKERS_MAX
        if len(present) > limit:
            raise CorgiError("overloaded", f"at most {limit} clients of a group can consume one partition")
        workers = present or NOTHING
    return Settled(floor, pieces, tries, workers, controls, resets, cancelled, created_ms)


def with_ranges(settled: Settled, ranges: Iterable[Range], *, floor: int = 0) -> Settled:
    """Return the set that also has these offsets, and all below ``floor``."""
    floor = Offset(max(settled.floor, floor))
    pieces = dict(settled.pieces)
    for first, end in ranges:
        _add(pieces, max(first, floor), end)
    return settled._replace(floor=_advance_floor(floor, pieces), pieces=pieces or NOTHING)


def without_ranges(settled: Settled, ranges: Sequence[Range]) -> Settled:
    """Return the set that lacks these ascending offsets."""
    floor = Offset(min(settled.floor, ranges[0][0]))
    pieces = dict(settled.pieces)
    _add(pieces, floor, settled.floor)
    removed: dict[int, int] = {}
    for first, end in ranges:
        _add(removed, first, end)
    kept = {number: bits & ~removed[number] if number in removed else bits for number, bits in pieces.items()}
    return settled._replace(floor=floor, pieces={number: bits for number, bits in kept.items() if bits} or NOTHING)


def united(settled: Settled, other: Settled) -> Settled:
    """Return the set that also has the offsets of ``other``."""
    pieces = dict(settled.pieces)
    for number, bits in other.pieces.items():
        both = bits | pieces[number] if number in pieces else bits
        pieces[number] = FULL if both == FULL else both
    floor = _advance_floor(max(settled.floor, other.floor), pieces)
    return settled._replace(floor=floor, pieces=pieces or NOTHING)


def encode_piece(bits: int) -> bytes:
    """Return a piece as snapshots store it. One with all bits set is empty."""
    return b"" if bits is FULL else bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def decode_piece(data: bytes) -> int:
    return int.from_bytes(data, "little") if data else FULL


def assigned(settled: Settled, first: int, end: int, bits: int | None) -> Settled:
    """Return the set in which ``bits`` says which offsets from ``first`` to before ``end`` are settled. None means all.

    Raises CorgiError "invalid-argument" if the range is empty, or settles more than a prefix or a part of one piece.
    """
    last = end - 1 if bits is None else first + max(bits.bit_length() - 1, 0)
    is_prefix = bits is None and not first
    if not first <= last < end or not (is_prefix or first >> PIECE_BITS == last >> PIECE_BITS):
        raise CorgiError("invalid-argument", f"the offsets {first} to {end} cannot be assigned")
    floor, pieces = settled.floor, dict(settled.pieces)
    if is_prefix:
        floor = max(floor, Offset(end))
    elif bits is None:
        _add(pieces, first, end)
    else:
        if first < floor:
            _add(pieces, end, floor)
            floor = Offset(first)
        for number in [number for number in pieces if first >> PIECE_BITS <= number <= end - 1 >> PIECE_BITS]:
            pieces[number] &= ~(_cut(FULL, number, first, end) << max(first - (number << PIECE_BITS), 0))
        number = first >> PIECE_BITS
        pieces[number] = pieces.get(number, 0) | bits << (first & _IN_PIECE)
        pieces = {number: FULL if one == FULL else one for number, one in pieces.items() if one}
    return settled._replace(floor=_advance_floor(floor, pieces), pieces=pieces or NOTHING)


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
    renewed: list[RunFields] = []
    for first, end, until_ms, attempt in settlement.leased:
        if first < open_from:
            lease = Try(until_ms, attempt, settlement.holder)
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


def _add_done(settled: Settled, settlement: Settlement, pieces: dict[int, int], end: Offset) -> None:
    last = 0
    bits: dict[int, bytearray] = {}  # short ranges are collected per piece, because there may be thousands
    for first, stop in settlement.done:
        if not last <= first < stop:
            raise CorgiError("invalid-argument", "the ranges of a settlement must be sorted and must not overlap")
        if stop > end:
            raise CorgiError("offset-out-of-range", f"cannot settle up to offset {stop}: the partition ends at {end}")
        if settlement.once and _any_settled(settled, first, stop):
            raise CorgiError("checkpoint-moved", f"some messages from {first} to {stop} are already settled")
        last = stop
        first = max(first, settled.floor)
        if stop - first > SHORT or len(settlement.done) <= FEW_RANGES:
            _add(pieces, first, stop)
            continue
        for offset in range(first, stop):
            piece = bits.get(offset >> PIECE_BITS)
            if piece is None:
                piece = bits[offset >> PIECE_BITS] = bytearray(PIECE // 8)
            piece[(offset & _IN_PIECE) >> 3] |= 1 << (offset & 7)
    for number, piece in bits.items():
        whole = pieces.get(number, 0) | int.from_bytes(piece, "little")
        pieces[number] = FULL if whole == FULL else whole


def _reopen(floor: Offset, offsets: Sequence[int], pieces: dict[int, int], end: Offset) -> Offset:
    """Remove these offsets from the set, and return the floor, which may have to be lowered."""
    for offset in offsets:
        if offset >= end:
            raise CorgiError("offset-out-of-range", f"cannot reopen offset {offset}: the partition ends at {end}")
        if offset < floor:
            _add(pieces, offset, floor)
            floor = Offset(offset)
        if offset >> PIECE_BITS in pieces:
            pieces[offset >> PIECE_BITS] &= ~(1 << (offset & _IN_PIECE))
    return floor


def _retries_after(settled: Settled, settlement: Settlement, end: Offset, level: Level) -> RetryTable:
    """Return the new retry table.

    From level 3 on, a full table omits new entries and the settlement still applies, unless they have receipts.
    """
    table = settled.tries.without(settlement.done) if settled.tries else settled.tries
    holder = settlement.holder if level >= levels.FENCED_WRITES else 0
    limit = tries_max(level) * (LOCKS_FACTOR if holder else 1)  # so that failing messages do not prevent deliveries
    runs = _open_runs(settled, [(at, at + 1, when, count) for at, when, count in settlement.tries], 0, end)
    if (settlement.verdicts or table.postponed) and level >= levels.SETTLEMENT_FIELDS:
        runs = _with_postponements(runs, table, settlement)
    runs += _open_runs(settled, lease_runs(settlement), holder, end)
    unused = [
        (first, stop)
        for first, stop, tried in runs
        if not (tried.attempts or tried.suspect or tried.postponement or _is_postponed(tried, level))
    ]
    if unused and level >= levels.FENCED_WRITES:
        table, runs = table.without(unused), _runs_without(runs, union(unused, ()))
    if len(table) + sum([stop - first for first, stop, _ in runs]) > limit:
        offsets = dict.fromkeys([at for first, stop, _ in runs for at in range(first, stop)])
        omitted = [at for at in offsets if at not in table][max(limit - len(table), 0) :]
        if omitted and (level < levels.LARGE_RETRY_TABLES or (holder and not is_member(holder))):
            raise CorgiError("overloaded", f"{limit} messages of the partition are already waiting for a retry")
        runs = _runs_without(runs, ranges_of(omitted))
    return table.with_runs(runs) if runs else table


def _with_postponements(runs: Iterable[RunFields], table: RetryTable, settlement: Settlement) -> list[RunFields]:
    """Mark the postponed ones among the runs of single messages. A mark lasts until the next attempt is counted."""
    ids = dict(settlement.postponements)
    verdicts = dict(settlement.verdicts)
    marked: list[RunFields] = []
    for offset, end, tried in runs:
        postponement = 0
        if verdicts.get(offset) == Verdict.POSTPONE:
            postponement = ids.get(offset) or UNNAMED_POSTPONEMENT
        elif (before := table.get(offset)) is not None and before.attempts == tried.attempts:
            postponement = before.postponement
        marked.append((offset, end, tried._replace(postponement=postponement)))
    return marked


def _is_postponed(tried: Try, level: Level) -> bool:
    return level >= levels.STEERED_JOBS and tried.not_before_ms > NO_WAIT and not tried.holder


def _open_runs(settled: Settled, entries: Sequence[Leased], holder: int, end: Offset) -> list[RunFields]:
    """Return the parts of these entries that are unsettled and before ``end``."""
    runs: list[RunFields] = []
    open_from = settled.open_from() if entries else 0
    for first, stop, when, attempts in entries:
        tried = Try(when, attempts, holder)
        if open_from <= first < stop <= end or (first + 1 == stop <= end and not settled.has(first)):
            runs.append((first, stop, tried))
        else:
            runs += [(*part, tried) for part in settled.open_ranges(first, min(stop, end))]
    return runs


def _runs_without(runs: Iterable[RunFields], ranges: Sequence[Range]) -> list[RunFields]:
    kept: list[RunFields] = []
    for first, end, tried in runs:
        overlapping = ranges[bisect_right(ranges, first, key=itemgetter(1)) : bisect_left(ranges, (end,))]
        kept += [(*part, tried) for part in difference([(first, end)], overlapping)]
    return kept


def _any_settled(settled: Settled, first: int, end: int) -> bool:
    if first < settled.floor:
        return True
    numbers = range(first >> PIECE_BITS, (end - 1 >> PIECE_BITS) + 1)
    return any(_cut(settled.pieces.get(number, 0), number, first, end) for number in numbers)


def _cut(bits: int, number: int, first: int, end: int) -> int:
    """Return a piece's bits for the offsets from ``first`` to before ``end``."""
    base = number << PIECE_BITS
    low, high = max(first - base, 0), min(end - base, PIECE)
    return bits >> low & (1 << high - low) - 1 if low < high else 0


def _add(pieces: dict[int, int], first: int, end: int) -> None:
    while first < end:
        number = first >> PIECE_BITS
        stop = min(end, number + 1 << PIECE_BITS)
        if stop - first == PIECE:
            pieces[number] = FULL
        else:
            bits = pieces.get(number, 0) | (1 << stop - first) - 1 << (first & _IN_PIECE)
            pieces[number] = FULL if bits == FULL else bits
        first = stop


def _advance_floor(floor: Offset, pieces: dict[int, int]) -> Offset:
    """Return the first unsettled offset from ``floor`` on, and delete the pieces below it."""
    floor = Settled(floor, pieces).next_open(floor)
    for number in [number for number in pieces if number < floor >> PIECE_BITS]:
        del pieces[number]
    return floor
