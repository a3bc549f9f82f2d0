"""The COPIED_JOBS command: the job state that mirrored partitions have in their primary cluster (ADR 45).

The body is the length of a msgpack list of ``JobEntry`` (u32), that list, and a batch for `__delay` for each entry that
has timers. Entries succeed or fail independently. One that fails may have been applied in part. That is safe, because
each item is true by itself, and its mirror then copies the partition's whole job state again.

Invariants: of two mirrors, only the one that wrote last can continue. After its promotion, a partition accepts no
entry. From feature level 6, no item changes a consumer group that has progress of its own in this cluster.
"""

import struct
from collections.abc import Sequence
from itertools import pairwise

import msgspec

from corgi.base import errors, levels
from corgi.base.auth.directory import Owner
from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import DELAY, Offset, TopicId
from corgi.base.jobs.declarations import Origin
from corgi.base.mirroring import job_state
from corgi.base.mirroring.job_state import (
    CopiedSchedule,
    DedupRows,
    GroupControls,
    Item,
    JobEntry,
    Progress,
    Reclaimed,
    Retries,
)
from corgi.base.records import read_batch
from corgi.base.support.decoding import decode_or_none
from corgi.core.state.delays import timers
from corgi.core.state.delays.schedules import Phase, Schedule
from corgi.core.state.delays.timer_keys import is_topic_key, partition_key
from corgi.core.state.delays.timer_table import Timer
from corgi.core.state.group_state import GroupState
from corgi.core.state.mirroring import early_progress
from corgi.core.state.mirroring.mirror_state import EarlyJobs, MirrorState
from corgi.core.state.mirroring.mirrored import follow_start
from corgi.core.state.outcomes import AppendResult
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues import settled as sets
from corgi.core.state.queues import settled_sets, settlement_records
from corgi.core.state.queues.ending_ranges import with_entries
from corgi.core.state.queues.retry_table import Try
from corgi.core.state.queues.settled import Settled
from corgi.core.state.queues.settlement_records import SettledKey

_LENGTH = struct.Struct(">I")
_NOWHERE = Offset(-1)
_NUMBER_MAX = 2**62
_TIMER_VERSIONS = 2  # a copy gets the source's new timers before it may end the old ones


def encode_copied_jobs(entries: Sequence[JobEntry], batches: Sequence[Buffer] = ()) -> bytes:
    table = job_state.encode(entries)
    return b"".join((_LENGTH.pack(len(table)), table, *batches))


def apply_copied_jobs(state: GroupState, value: Buffer, at: int, end: int) -> tuple[int, tuple[AppendResult, ...]]:
    """Apply the command whose body is ``value[at:end]``. Return its error number, and a result for each entry."""
    if state.level < levels.STANDBY_JOBS:
        return errors.BY_CODE["unsupported-version"].number, ()
    if end - at < _LENGTH.size:
        return errors.INVALID_ARGUMENT, ()
    batch_at = at + _LENGTH.size + _LENGTH.unpack_from(value, at)[0]
    if (entries := decode_or_none(job_state.decode_entries, value[at + _LENGTH.size : min(batch_at, end)])) is None:
        return errors.INVALID_ARGUMENT, ()
    if not entries or batch_at + sum(entry.length for entry in entries) != end:
        return errors.INVALID_ARGUMENT, ()
    results = []
    for entry in entries:
        try:
            _apply_entry(state, entry, value, batch_at)
            results.append(AppendResult(errors.OK, _NOWHERE))
        except CorgiError as error:
            results.append(AppendResult(error.kind.number, _NOWHERE))
        batch_at += entry.length
    return (results[0].error if all(result.error for result in results) else errors.OK), tuple(results)


def _apply_entry(state: GroupState, entry: JobEntry, value: Buffer, at: int) -> None:
    log = state.partitions.get((TopicId(entry.topic), entry.partition))
    if log is None:
        raise CorgiError("partition-not-open")
    if log.mirror is None:
        raise CorgiError("mirror-fenced")
    copy = log.mirror.jobs
    if (entry.round + 1, entry.writer) == (copy.round, copy.writer):
        return  # repeated after a lost reply
    if entry.round != copy.round:
        raise CorgiError("mirror-conflict")
    state.touch(log)
    if not copy.round and state.level >= levels.STANDBY_OWN_GROUPS:
        log.mirror = log.mirror._replace(own=tuple(sorted(state.settled.own_groups(log))))
    if entry.length:
        _copy_timers(state, log, value, at, entry.length)
    results = entry.results if state.level >= levels.EARLY_PROGRESS else ""
    if results == "copied" and (early := log.mirror.early_jobs) is not None:
        log.mirror = log.mirror._replace(early_jobs=None)
        follow_start(state, log, early.start)
    for item in entry.items:
        _apply_item(state, log, item, is_early=results == "missing")
        if isinstance(item, Reclaimed):
            copy = copy._replace(reclaimed=item.offset)
    if state.level >= levels.EARLY_PROGRESS:
        log.mirror = log.mirror.with_checked_gaps(entry.checked_end, results, log.end)
    if entry.age_ms >= 0:
        copy = copy._replace(complete_ms=max(1, state.log_time_ms - entry.age_ms))
    log.mirror = log.mirror._replace(jobs=copy._replace(round=copy.round + 1, writer=entry.writer))


def _apply_item(state: GroupState, log: PartitionLog, item: Item, *, is_early: bool) -> None:
    assert log.mirror is not None
    state.work += job_state.weight(item)
    if isinstance(item, Reclaimed):
        log.mirror = _follow_cleanup(state, log, log.mirror, item.start)
    elif job_state.group_of(item) not in log.mirror.own:
        if is_early:
            log.mirror = log.mirror._replace(early_jobs=_before_early_item(state, log, log.mirror.early_jobs, item))
        _copy_item(state, log, item)


def _follow_cleanup(state: GroupState, log: PartitionLog, mirror: MirrorState, start: int) -> MirrorState:
    """Move the log start like the source's, or postpone that while settlements may be taken back."""
    if mirror.early_jobs is not None:
        return mirror._replace(early_jobs=mirror.early_jobs._replace(start=start))
    follow_start(state, log, start)
    return mirror


def _before_early_item(state: GroupState, log: PartitionLog, early: EarlyJobs | None, item: Item) -> EarlyJobs | None:
    """Return what the partition must remember to take back an item whose results are missing."""
    if isinstance(item, GroupControls) and item.controls is None:
        return early_progress.without_set(early, item.group)
    if not isinstance(item, Progress):
        return early
    before = state.settled.find(SettledKey(item.group, log.topic, log.partition)) or Settled()
    after = copied_set(before, item, log.end, state.elapsed_ms)
    if after is None or after == before:
        return early
    return early_progress.with_settlement(early, item.group, before, after, state.log_time_ms)


def _copy_item(state: GroupState, log: PartitionLog, item: Item) -> None:
    if isinstance(item, Retries) and state.level < levels.SETTLEMENT_FIELDS:
        item = msgspec.structs.replace(item, postponements=())  # as the nodes of earlier releases do
    if isinstance(item, Retries) and state.level < levels.LEASE_FLAGS:
        item = msgspec.structs.replace(item, lease_flags=())
    if isinstance(item, Progress) and state.level < levels.RECORDED_ENDINGS:
        item = msgspec.structs.replace(item, unstarted=None, endings=())
    if isinstance(item, GroupControls) and state.level < levels.DECLARATIONS:
        item = msgspec.structs.replace(item, declared=None)
    if isinstance(item, GroupControls) and item.controls is not None and state.level < levels.KEY_LIMITS:
        item = msgspec.structs.replace(item, controls=msgspec.structs.replace(item.controls, key_limits=()))
    if isinstance(item, Progress) and item.endings:
        _copy_endings(state, log, item)
    if isinstance(item, Progress | Retries | GroupControls):
        key = SettledKey(item.group, log.topic, log.partition)
        present = state.settled.find(key)
        groups = state.settled.by_partition.get((log.topic, log.partition), ())
        if present is None and len(groups) >= settled_sets.sets_max(state.level):
            raise CorgiError("overloaded")
        state.settled.put(key, copied_set(present or Settled(), item, log.end, state.elapsed_ms))
        if isinstance(item, Retries) and item.lease_flags:
            state.settled.changed.occupied[key] = None
    elif isinstance(item, CopiedSchedule):
        _copy_schedule(state, log, item)
    elif isinstance(item, DedupRows):
        until_ms = state.dedup_ids.copy(log.topic, log.partition, item.rows, state.elapsed_ms, state.level)
        state.dedup_until_ms = max(state.dedup_until_ms, until_ms)
    else:
        raise CorgiError("invalid-argument")  # timers are in the entry's batch


def _copy_endings(state: GroupState, log: PartitionLog, item: Progress) -> None:
    bounds = [*[first for first, *_ in item.endings], item.endings_end]
    if any(first >= end for first, end in pairwise(bounds)):
        raise CorgiError("invalid-argument")
    if any(reason and end > log.end for (_, reason, _, _), end in zip(item.endings, bounds[1:], strict=True)):
        raise CorgiError("offset-out-of-range")
    if item.group == log.settings.results_group:
        state.settled.put_endings(log, with_entries(state.settled.endings_of(log), item.endings, item.endings_end))


def copied_set(settled: Settled, item: Progress | Retries | GroupControls, end: int, elapsed_ms: int) -> Settled | None:
    """Return a set with the item, in a partition that ends at ``end``. Raises CorgiError."""
    if isinstance(item, GroupControls):
        return None if item.controls is None else settled._replace(controls=item.controls, declared=item.declared)
    if isinstance(item, Progress):
        bits = None if item.bits is None else int.from_bytes(item.bits, "little")
        if bits != 0 and (item.end if bits is None else item.first + bits.bit_length()) > end:
            raise CorgiError("offset-out-of-range")
        if item.examined >= 0:
            settled = settled._replace(examined=min(item.examined, end))
        if item.unstarted is not None:
            settled = settled._replace(unstarted=item.unstarted)
        return sets.assigned(settled, item.first, item.end, bits)
    if len(item.rows) % job_state.RETRY.size:
        raise CorgiError("invalid-argument")
    postponements = dict(item.postponements)
    lease_flags = dict(item.lease_flags)
    entries = []
    for offset, wait_ms, attempts, holder in job_state.RETRY.iter_unpack(item.rows):
        if offset >= end:
            raise CorgiError("offset-out-of-range")
        not_before_ms = 0 if wait_ms < 0 else max(settlement_records.NO_WAIT, elapsed_ms + wait_ms)
        valid_holder = holder if holder < 2 * _NUMBER_MAX else 0
        flags = lease_flags.get(offset, 0) if valid_holder else 0
        entries.append((offset, Try(not_before_ms, attempts, valid_holder, postponements.get(offset, 0), flags)))
    table = settled.tries.without(item.cleared).updated(entries)
    if len(table) > sets.LOCKS_FACTOR * sets.TRIES_MAX:
        raise CorgiError("overloaded")
    return settled._replace(tries=table)


def _copy_schedule(state: GroupState, log: PartitionLog, item: CopiedSchedule) -> None:
    if not item.batch:
        state.schedules.discard(log.topic, log.partition, item.name)
        return
    owner = Owner(item.owner, item.owner_version, item.subject) if item.owner else None
    phase = Phase.PENDING if item.is_moving else Phase.ACTIVE  # not stopped, since its successor may never arrive
    origin = item.origin if state.level >= levels.DECLARATIONS else Origin.UNKNOWN
    schedule = Schedule(
        log.topic, item.name, log.partition, item.cron, item.zone, item.missed, item.batch, item.next_ms, item.last_ms,
        state.applied, owner, item.generation, phase, origin,
    )  # fmt: skip
    state.schedules.copy(schedule)


def _copy_timers(state: GroupState, log: PartitionLog, value: Buffer, at: int, length: int) -> None:
    """Append a batch to `__delay`. Unlike a client's, it may replace a timer, or end one that is not pending."""
    delayed, pending = state.partitions[DELAY, int(state.group)], state.timers.by_id
    batch = value[at : at + length]
    changes: list[tuple[bytes, Timer | None]] = []
    for offset, record in enumerate(read_batch(batch), delayed.end):
        id_ = record.key or b""
        timer = None if record.value is None else timers.timer_of(record.value, Offset(offset))
        replaced = pending.get(id_)
        if replaced is not None and _is_abandoned(state, replaced):
            replaced = None
        places = {(one.topic, one.partition) for one in (timer, replaced) if one is not None}
        if not timers.is_valid_key(id_) or not places <= {(log.topic, log.partition)}:
            raise CorgiError("invalid-argument")
        changes.append((id_, timer))
    if not changes:
        raise CorgiError("invalid-argument")
    if state.level >= levels.PARTITION_TIMER_NAMES:
        _check_keys(changes, log.partition)
    versions = _TIMER_VERSIONS if state.level >= levels.EARLY_PROGRESS else 1
    added = sum(timer is not None and id_ not in pending for id_, timer in changes)
    if len(pending) + added > versions * timers.TIMERS_MAX:
        raise CorgiError("overloaded")
    if state.level >= levels.HANDOVERS:
        _check_not_ended(state, [id_ for id_, timer in changes if timer is not None])
    state.moved(delayed)
    delayed.append(state.applied, at, length, len(changes), parse_header(batch).max_timestamp, state.epoch)
    state.stored += 1
    state.work += len(changes)
    for id_, timer in changes:
        state.timers.copy(id_, timer)


def _check_keys(changes: Sequence[tuple[bytes, Timer | None]], partition: int) -> None:
    """Raise CorgiError "unsettled" for a batch that was encoded before feature level 7 and has named timers.

    A later batch has a topic's key only to end that timer, beside the change of the partition's key.
    """
    keys = {key for key, _ in changes}
    for key, timer in changes:
        if is_topic_key(key) and (timer is not None or partition_key(key, partition) not in keys):
            raise CorgiError("unsettled")


def _check_not_ended(state: GroupState, ids: Sequence[bytes]) -> None:
    """Raise CorgiError "unsettled" while a former primary remembers ending a timer that its successor still has."""
    history = state.timers.history
    history.expire(state.elapsed_ms - levels.remembered_ms(state.level))
    if any(id_ in history for id_ in ids):
        raise CorgiError("unsettled")


def _is_abandoned(state: GroupState, timer: Timer) -> bool:
    """Return whether a timer's topic was deleted. A former primary has such timers, with the IDs of those to copy."""
    return state.level >= levels.HANDOVERS and (timer.topic, timer.partition) not in state.partitions
