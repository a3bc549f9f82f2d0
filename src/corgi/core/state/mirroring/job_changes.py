"""The differences between two versions of a Paxos group's job state, as items for a standby (ADR 45).

Settled sets, retry tables, timers and deduplication IDs share their unchanged parts between versions. So a version
costs a few references, a comparison skips what is shared, and applying commands needs no record of changes. The
difference from NOTHING is the whole state.

The generators yield None after about a hundred rows of work, so that the caller can pause.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

from corgi.base import levels
from corgi.base.ids import TopicId
from corgi.base.jobs.origin_headers import timer_name
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import (
    ROWS_MAX,
    Change,
    CopiedTimer,
    DedupRows,
    GroupControls,
    Item,
    Progress,
    Reclaimed,
    Retries,
)
from corgi.base.mirroring.mirrors import OFFSET_MAX
from corgi.base.support.offset_ranges import Range
from corgi.core.state.delays.dedup import CapturedIds, DedupIds
from corgi.core.state.delays.schedules import Schedule, ScheduleKey
from corgi.core.state.delays.timer_keys import public_id
from corgi.core.state.delays.timer_table import FrozenTimers, Timer, TimerTable
from corgi.core.state.group_state import GroupState
from corgi.core.state.queues.ending_ranges import EndingRanges
from corgi.core.state.queues.retry_table import Try, is_member
from corgi.core.state.queues.settled import FULL, PIECE, PIECE_BITS, Settled, ranges_of

type Place = tuple[TopicId, int]
_NO_OFFSETS = OFFSET_MAX - 1, OFFSET_MAX, b""  # the range of a ``Progress`` that settles and reopens nothing


class JobVersion(NamedTuple):
    """The job state at one slot. ``sets``, ``reclaimed`` and ``endings`` cover only the partitions that were asked for.

    ``endings`` also names each ``results_group``, if that has a settled set. An item would create one.
    """

    elapsed_ms: int
    sets: Mapping[Place, Mapping[str, Settled]]
    reclaimed: Mapping[Place, Reclaimed]
    timers: FrozenTimers
    schedules: Mapping[ScheduleKey, Schedule]
    ids: CapturedIds
    endings: Mapping[Place, tuple[str, EndingRanges]] = {}
    level: levels.Level = levels.FIRST


class NewTimer(NamedTuple):
    """A timer whose message the caller has to read."""

    id: bytes
    timer: Timer


NOTHING = JobVersion(0, {}, {}, TimerTable().freeze(), {}, DedupIds().freeze())


def capture(state: GroupState, places: Collection[Place]) -> JobVersion:
    """Return the current version of these partitions' job state."""
    by_partition = state.settled.by_partition
    sets = {place: by_partition[place].copy() for place in places if place in by_partition}
    logs = [(place, state.partitions[place]) for place in places]
    reclaimed = {place: Reclaimed(log.cleaned.to, log.start) for place, log in logs if log.settings.settling_groups}
    timers, schedules = state.timers.by_id.freeze(), state.schedules.by_key.copy()
    endings = {
        place: (log.settings.results_group, state.settled.endings[place])
        for place, log in logs
        if place in state.settled.endings and log.settings.results_group in sets.get(place, ())
    }
    ids = state.dedup_ids.freeze()
    return JobVersion(state.elapsed_ms, sets, reclaimed, timers, schedules, ids, endings, state.level)


def changes(
    old: JobVersion, new: JobVersion, places: Collection[Place]
) -> Iterator[Change | NewTimer | Schedule | None]:
    """Yield the changes from ``old`` to ``new`` in these partitions. New timers come in the order of firing."""
    if not places:
        return
    for place in [place for place in places if place in new.sets or place in old.sets or place in new.reclaimed]:
        for item in _partition_changes(old, new, place):
            yield None if item is None else (*place, item)
    yield from _timer_changes(old.timers, new.timers, places)
    yield from _schedule_changes(old.schedules, new.schedules, places)
    yield from _new_ids(old.ids, new, places)


def copied_timer(id_: bytes, due_ms: int = job_state.ENDED, batch: bytes = b"") -> CopiedTimer:
    name = timer_name(public_id(id_))
    return CopiedTimer(id_ if name is None else name, name is not None, due_ms, batch)


# -- settled sets -----------------------------------------------------------------------------------------------------


def _partition_changes(old: JobVersion, new: JobVersion, place: Place) -> Iterator[Item | None]:
    before, after = old.sets.get(place, {}), new.sets.get(place, {})
    for group in sorted(before.keys() - after.keys()):
        yield GroupControls(group, None)
    if place in new.endings:  # first, so that no job is settled without its ending
        group, endings = new.endings[place]
        _, earlier = old.endings.get(place, (group, EndingRanges((), 0)))
        yield from _ending_changes(group, earlier, endings)
    for group, settled in after.items():
        if settled is not before.get(group):
            yield from set_changes(group, before.get(group), settled, new.elapsed_ms)
    if (reclaimed := new.reclaimed.get(place)) != old.reclaimed.get(place):
        yield reclaimed


def _ending_changes(group: str, old: EndingRanges, new: EndingRanges) -> Iterator[Progress]:
    if old is new:
        return
    known = {chunk.firsts[0]: (chunk, old.end_of(index)) for index, chunk in enumerate(old.chunks)}
    for index, chunk in enumerate(new.chunks):
        earlier, end = known.get(chunk.firsts[0], (None, 0))
        if earlier is not chunk or end != new.end_of(index):
            yield Progress(group, *_NO_OFFSETS, endings=tuple(chunk.entries()), endings_end=new.end_of(index))


def set_changes(group: str, old: Settled | None, new: Settled, elapsed_ms: int) -> Iterator[Item | None]:
    """Without ``old``, yield items that turn any set into ``new``."""
    if old is None or (old.controls, old.declared) != (new.controls, new.declared):
        yield GroupControls(group, new.controls, new.declared)
    if old is None:
        yield from _all_retries(group, new, elapsed_ms)
    elif old.tries is not new.tries:
        yield from _retry_changes(group, old, new, elapsed_ms)
    if new.floor > (0 if old is None else old.floor):
        yield Progress(group, 0, new.floor, None)
    if old is None or new.floor < old.floor:
        yield from _all_pieces(group, new)
    elif old.pieces is not new.pieces:
        yield from _piece_changes(group, old, new)
    # This comes last, because it vouches for the settlements before it.
    if old is None or (old.examined, old.unstarted) != (new.examined, new.unstarted):
        yield Progress(group, *_NO_OFFSETS, new.examined, new.unstarted)


def _all_pieces(group: str, settled: Settled) -> Iterator[Progress]:
    position: int = settled.floor
    for number, bits in sorted(settled.pieces.items()):
        base = number << PIECE_BITS
        if base + PIECE <= position:
            continue
        if position < base:
            yield Progress(group, position, base, b"")
        first, position = max(position, base), base + PIECE
        yield Progress(group, first, position, None if bits == FULL else _bitmap(bits >> first - base))
    yield Progress(group, position, OFFSET_MAX, b"")


def _piece_changes(group: str, old: Settled, new: Settled) -> Iterator[Progress]:
    """Yield the span of each piece in which bits differ."""
    for number in sorted(old.pieces.keys() | new.pieces.keys()):
        before, after = old.pieces.get(number, 0), new.pieces.get(number, 0)
        base = number << PIECE_BITS
        skipped = max(0, new.floor - base)
        if before is after or skipped >= PIECE:
            continue
        if differing := (before ^ after) >> skipped:
            low = skipped + (differing & -differing).bit_length() - 1
            high = skipped + differing.bit_length()
            yield Progress(group, base + low, base + high, _bitmap(after >> low & (1 << high - low) - 1))


def _bitmap(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def _all_retries(group: str, settled: Settled, elapsed_ms: int) -> Iterator[Retries]:
    position = 0
    for entries in _parts(settled.tries.entries()):
        first, position = position, entries[-1][0] + 1
        yield _retries(group, ((first, position),), entries, elapsed_ms)
    yield Retries(group, ((position, OFFSET_MAX),), b"")


def _retry_changes(group: str, old: Settled, new: Settled, elapsed_ms: int) -> Iterator[Retries | None]:
    for entries in _parts(old.tries.entries(shared_with=new.tries)):
        gone = [offset for offset, _ in entries if offset not in new.tries]
        yield Retries(group, ranges_of(gone), b"") if gone else None
    for entries in _parts(new.tries.entries(shared_with=old.tries)):
        changed = [(offset, tried) for offset, tried in entries if old.tries.get(offset) != tried]
        yield _retries(group, (), changed, elapsed_ms) if changed else None


def _retries(group: str, cleared: tuple[Range, ...], entries: Iterable[tuple[int, Try]], elapsed_ms: int) -> Retries:
    """A share lock names a node of its cluster, so it becomes a backoff that ends when the lock would."""
    rows = []
    postponements = []
    lease_flags = []
    for offset, tried in entries:
        wait_ms = job_state.SUSPECT if tried.suspect else max(0, tried.not_before_ms - elapsed_ms)
        holder = 0 if is_member(tried.holder) else tried.holder
        rows.append(job_state.RETRY.pack(offset, wait_ms, tried.attempts, holder))
        if tried.postponement:
            postponements.append((offset, tried.postponement))
        if holder and tried.flags:
            lease_flags.append((offset, tried.flags))
    return Retries(group, cleared, b"".join(rows), tuple(postponements), tuple(lease_flags))


def _parts[T](values: Iterator[T]) -> Iterator[list[T]]:
    while part := list(islice(values, ROWS_MAX)):
        yield part


# -- timers, schedules and deduplication IDs --------------------------------------------------------------------------


def _timer_changes(
    old: FrozenTimers, new: FrozenTimers, places: Collection[Place]
) -> Iterator[Change | NewTimer | None]:
    """A named timer that was replaced is first ended, and then started again."""
    topics = {topic for topic, _ in places}
    for present, other in ((old, new), (new, old)):
        if topics.isdisjoint(present.counts):
            continue
        table = yield from present.table.without(other.table)
        for key in present._replace(table=table).in_order(topics):
            if key is None:
                yield None
                continue
            id_, timer = present.decode(key)
            if (timer.topic, timer.partition) in places:
                yield NewTimer(id_, timer) if present is new else (timer.topic, timer.partition, copied_timer(id_))


def _schedule_changes(
    old: Mapping[ScheduleKey, Schedule], new: Mapping[ScheduleKey, Schedule], places: Collection[Place]
) -> Iterator[Change | Schedule]:
    for key, one in [(key, one) for key, one in old.items() if new.get(key) is not one]:
        if (one.topic, one.partition) in places and (key not in new or new[key].partition != one.partition):
            yield one.topic, one.partition, job_state.CopiedSchedule(one.name)
    yield from [one for key, one in new.items() if old.get(key) is not one and (one.topic, one.partition) in places]


def _new_ids(old: CapturedIds, new: JobVersion, places: Collection[Place]) -> Iterator[Change | None]:
    """IDs are never removed from a standby: they expire there too. A freed ID is a change of its entry."""
    table = yield from new.ids.table.without(old.table)
    rows: dict[Place, list[bytes]] = {}
    item = job_state.KeyedDedupRows if new.level >= levels.KEYED_IDS else DedupRows
    for some in _parts(new.ids._replace(table=table).portable(new.elapsed_ms, ended=True)):
        for place, row in filter(None, some):
            if place in places:
                rows.setdefault(place, []).append(row)
                if len(rows[place]) == ROWS_MAX:
                    yield (*place, item(b"".join(rows.pop(place))))
        yield None
    for place, rest in rows.items():
        yield (*place, item(b"".join(rest)))
