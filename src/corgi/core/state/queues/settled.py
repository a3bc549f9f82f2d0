"""Settled sets: the messages of a partition that each consumer group has finished with.

Any queue may stall while the others continue, so a group's progress is a set of offsets and not one position: all
offsets below ``floor``, plus one bit per offset above it, in pieces of 65,536. Each set also holds the group's retry
table, its controls, the workers that may have messages in flight, and which of their leases are cancelled.

``settled_sets`` decides which records may change a set. Sets and their pieces are replaced, never changed,
because snapshots and rolled-back commands keep the old ones.

Invariant: a settled offset stays settled unless it is reopened or the group is reset. The floor is the first unsettled
offset.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from operator import itemgetter, sub
from typing import Any, NamedTuple

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.declarations import Declared
from corgi.base.jobs.queue_controls import NO_CONTROLS, Controls
from corgi.base.jobs.settlements import Cause, Verdict
from corgi.base.levels import Level
from corgi.base.support.offset_ranges import Range, difference, ranges_of, union
from corgi.core.state.consumers.cursors import NO_RESET
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.retry_table import NO_RETRIES, RetryTable, RunFields, Try, is_member
from corgi.core.state.queues.session_table import updated_sessions
from corgi.core.state.queues.settlement_records import NO_WAIT, Examination, Leased, Settlement, lease_runs

__all__ = ["Settled", "Try", "ranges_of"]

PIECE_BITS = 16
PIECE = 1 << PIECE_BITS
FULL = (1 << PIECE) - 1  # shared by all pieces that are completely settled
_IN_PIECE = PIECE - 1
SHORT = 64  # ranges up to this length are added bit by bit,
FEW_RANGES = 4  # unless a settlement has at most this many
SPARSE = 4  # if fewer than one offset in this many is unsettled, searching is faster than testing each
NEIGHBOUR_GAP = 64  # offsets that are further apart on average are tested one by one
TRIES_MAX = 2_000_000  # entries in the retry table of one group in one partition
LOCKS_FACTOR = 2  # locks may fill it to this multiple of its capacity
WORKERS_MAX = 50_000  # client sessions of one group in one partition
LEVEL_2_TRIES_MAX = 10_000
LEVEL_2_WORKERS_MAX = 1_000
UNNAMED_POSTPONEMENT = 1  # for clients of release 0.5.0, which send no ID
RANGES_MAX = 10_000  # in one settlement
NOTHING: Mapping[Any, Any] = frozendict()


class Settled(NamedTuple):
    """The progress of a consumer group in one partition.

    ``workers`` maps each session that may have messages in flight to its session timeout in ms. ``resets`` counts
    the resets from feature level 4 on. ``cancelled`` maps each job that was cancelled under a session lease to the
    holder number of its worker (level 6). An entry can outlast its lease, until the next cancellation.
    ``created_ms`` is the elapsed time of its first record, which tells it from the set of a deleted group with the same
    name. It is 0 for a set from before level 6, and for a standby's copy.

    The group's filter has been applied to the messages before ``examined`` (level 7). A set is ``unstarted`` if a
    filter or the topic's ``protected_groups`` have created it, and nobody has used it since. Its first consumer still
    decides where it starts.
    """

    floor: Offset = Offset(0)
    pieces: Mapping[int, int] = NOTHING
    tries: RetryTable = NO_RETRIES
    workers: Mapping[str, int] = NOTHING
    controls: Controls = NO_CONTROLS
    resets: int = 0
    cancelled: Mapping[int, int] = NOTHING
    created_ms: int = 0
    examined: int = 0
    unstarted: bool = False
    partitions: int = 0  # the topic's partition count when a share group started here (level 8), or 0
    reset_number: int = NO_RESET  # of its last reset (``reset_steps``, level 9)
    declared: Declared | None = None  # from its first takeover or change of controls at level 11

    def has(self, offset: int) -> bool:
        """Return whether this offset is settled."""
        if offset < self.floor:
            return True
        bits = self.pieces.get(offset >> PIECE_BITS, 0)
        return bits is FULL or bool(bits >> (offset & _IN_PIECE) & 1)

    def has_any(self, offsets: Collection[int]) -> bool:
        """Return whether one of these offsets is settled. For many neighbours, this is much cheaper than ``has``."""
        first, last = min(offsets), max(offsets)
        if first < self.floor or not self.pieces:
            return first < self.floor
        number = first >> PIECE_BITS
        if last >> PIECE_BITS > number + 1 or last - first > len(offsets) * NEIGHBOUR_GAP:
            return any(map(self.has, offsets))
        bits = self.pieces.get(number, 0) | self.pieces.get(number + 1, 0) << PIECE
        bits = bits >> (first & _IN_PIECE) & (2 << last - first) - 1
        return bool(bits) and "1" in map(f"{bits:0{last - first + 1}b}".__getitem__, map(sub, repeat(last), offsets))

    def bits(self, first: int, count: int) -> int:
        """Return a bit for each settled one of ``count`` offsets. Bit 0 stands for ``first``."""
        bits = (1 << min(max(self.floor - first, 0), count)) - 1
        for number in range(first >> PIECE_BITS, (first + count - 1 >> PIECE_BITS) + 1):
            part = _cut(self.pieces.get(number, 0), number, first, first + count)
            bits |= part << max((number << PIECE_BITS) - first, 0)
        return bits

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
                if (stop - first - bits.bit_count()) * SPARSE < stop - first:
                    yield from _clear_bits(bits, first, stop)
                elif bits:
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


def workers_max(level: Level) -> int:
    """Return how many client sessions a settled set can have at this feature level."""
    return WORKERS_MAX if level >= levels.LARGE_RETRY_TABLES else LEVEL_2_WORKERS_MAX


def tries_max(level: Level) -> int:
    """Return the capacity of a retry table at this feature level."""
    return TRIES_MAX if level >= levels.LARGE_RETRY_TABLES else LEVEL_2_TRIES_MAX


def with_examination(settled: Settled, examination: Examination, log: PartitionLog) -> Settled:
    """Return the set with the messages that a filter leaves out. Raises CorgiError if the examination is outdated."""
    first, end, bits = examination.first, examination.end, examination.bits
    if not first + bits.bit_length() <= end <= log.end:
        raise CorgiError("invalid-argument", f"the offsets {first} to {end} cannot be examined")
    if examination.version != log.version or settled.next_open(max(settled.examined, log.start)) < first:
        raise CorgiError("checkpoint-moved", "the filter was changed or the consumer group was reset")
    if any(bits >> start - first & (1 << stop - start) - 1 for start, stop, _ in settled.tries.runs_in(first, end)):
        raise CorgiError("checkpoint-moved", "a message was delivered while it was examined")
    pieces = dict(settled.pieces)
    number = first >> PIECE_BITS
    bits <<= first & _IN_PIECE
    while bits:
        if whole := pieces.get(number, 0) | bits & FULL:
            pieces[number] = FULL if whole == FULL else whole
        number += 1
        bits >>= PIECE
    floor = _advance_floor(settled.floor, pieces)
    return settled._replace(floor=floor, pieces=pieces or NOTHING, examined=max(settled.examined, end))


def settle(settled: Settled, settlement: Settlement, end: Offset, level: Level = levels.NEWEST) -> Settled:
    """Return the set after a settlement. Raises CorgiError if the settlement is invalid."""
    deadlines = len(settlement.tries) + len(settlement.given) + len(settlement.leased)
    if max(len(settlement.done), deadlines, len(settlement.reopened)) > RANGES_MAX:
        raise CorgiError("invalid-argument", f"a settlement can have at most {RANGES_MAX} ranges")
    floor, pieces, tries, workers = settled[:4]
    if settlement.done or settlement.reopened:
        changed = dict(pieces)
        _add_done(settled, settlement, changed, end)
        floor = _advance_floor(_reopen(floor, settlement.reopened, changed, end), changed)
        pieces = changed or NOTHING
    if deadlines or (tries and settlement.done):
        tries = _retries_after(Settled(floor, pieces, tries), settlement, end, level)
    if settlement.joined or settlement.left:
        present = updated_sessions(workers, settlement.left, settlement.joined)
        limit = workers_max(level)
        if len(present) > limit:
            raise CorgiError("overloaded", f"at most {limit} clients of a group can consume one partition")
        workers = present or NOTHING
    return Settled(floor, pieces, tries, workers, *settled[4:])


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
    """Return a piece as snapshots store it. One with all bits set is empty, so one without any needs a byte."""
    return b"" if bits is FULL else bits.to_bytes(max((bits.bit_length() + 7) // 8, 1), "little")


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


def _add_done(settled: Settled, settlement: Settlement, pieces: dict[int, int], end: Offset) -> None:
    last = 0
    bits: dict[int, bytearray] = {}  # short ranges are collected per piece, because there may be thousands
    short: list[int] = []
    floor, once, has_few = settled.floor, settlement.once, len(settlement.done) <= FEW_RANGES
    for first, stop in settlement.done:
        if not last <= first < stop:
            raise CorgiError("invalid-argument", "the ranges of a settlement must be sorted and must not overlap")
        if stop > end:
            raise CorgiError("offset-out-of-range", f"cannot settle up to offset {stop}: the partition ends at {end}")
        if once and _any_settled(settled, first, stop):
            raise CorgiError("checkpoint-moved", f"some messages from {first} to {stop} are already settled")
        last = stop
        if has_few or stop - first > SHORT:
            _add(pieces, max(first, floor), stop)
        else:
            short += range(first, stop)
    for offset in short[bisect_left(short, floor) :]:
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
    is_wake_up = settlement.cause == Cause.WAKE_UP and level >= levels.SLEEPING_BATCHES
    if (settlement.verdicts or table.postponed) and level >= levels.SETTLEMENT_FIELDS and not is_wake_up:
        runs = _with_postponements(runs, table, settlement)
    runs += _open_runs(settled, lease_runs(settlement), holder, end, dict(settlement.lease_flags))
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


def _open_runs(
    settled: Settled, entries: Sequence[Leased], holder: int, end: Offset, flags: Mapping[int, int] = NOTHING
) -> list[RunFields]:
    """Return the parts of these entries that are unsettled and before ``end``."""
    runs: list[RunFields] = []
    open_from = settled.open_from() if entries else 0
    for first, stop, when, attempts in entries:
        tried = Try(when, attempts, holder, flags=flags.get(first, 0))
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


def _clear_bits(bits: int, first: int, end: int) -> Iterator[int]:
    """Yield the offsets from ``first`` to before ``end`` whose bits are clear. Bit 0 stands for ``first``."""
    digits = f"{bits:0{end - first}b}"
    at = len(digits)
    while (at := digits.rfind("0", 0, at)) >= 0:
        yield end - 1 - at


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
