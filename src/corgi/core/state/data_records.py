"""Records of DATA commands: state changes that take effect together with the command's appends, or not at all."""

from collections.abc import Callable, Sequence
from enum import IntEnum
from functools import partial
from typing import Any, cast

import msgspec

from corgi.base import levels
from corgi.base.cluster.command import FORMAT_VERSION, Item
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.declarations import Origin
from corgi.base.levels import Level
from corgi.base.support.decoding import decode_or_none
from corgi.core.state.consumers.reset_steps import ResetStep, stage_step
from corgi.core.state.delays.dedup import (
    BatchEntry,
    DedupEntry,
    Freed,
    KeyedEntry,
    ReservedEntry,
    RetryEntry,
    UniqueEntry,
)
from corgi.core.state.delays.schedules import Deleted, Fired, Phase, Schedule, Transition
from corgi.core.state.group_state import GroupState
from corgi.core.state.mirroring.freeze import check_not_frozen
from corgi.core.state.outcomes import AppendResult
from corgi.core.state.queues.settled import with_ranges
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.core.state.queues.unique_names import has_ended

Record = DedupEntry | Freed | Schedule | Fired | Deleted | Transition | ResetStep
Commit = Callable[[Sequence[AppendResult]], None]


class DataRecordKind(IntEnum):
    """The numbers are stored on disk and never change."""

    DEDUP_ENTRY = 30
    SCHEDULE = 31
    SCHEDULE_FIRED = 32
    SCHEDULE_DELETED = 33
    DEDUP_FREED = 34
    RESERVED_ENTRY = 35
    SCHEDULE_TRANSITION = 36
    RETRY_ENTRY = 37
    BATCH_ENTRY = 38
    RESET_STEP = 39
    UNIQUE_ENTRY = 40
    KEYED_ENTRY = 41


_TYPES: dict[int, type[Record]] = {
    DataRecordKind.DEDUP_ENTRY: DedupEntry,
    DataRecordKind.SCHEDULE: Schedule,
    DataRecordKind.SCHEDULE_FIRED: Fired,
    DataRecordKind.SCHEDULE_DELETED: Deleted,
    DataRecordKind.DEDUP_FREED: Freed,
    DataRecordKind.RESERVED_ENTRY: ReservedEntry,
    DataRecordKind.SCHEDULE_TRANSITION: Transition,
    DataRecordKind.RETRY_ENTRY: RetryEntry,
    DataRecordKind.BATCH_ENTRY: BatchEntry,
    DataRecordKind.RESET_STEP: ResetStep,
    DataRecordKind.UNIQUE_ENTRY: UniqueEntry,
    DataRecordKind.KEYED_ENTRY: KeyedEntry,
}
_LATER_LEVELS: dict[int, Level] = {
    DataRecordKind.DEDUP_FREED: levels.FREED_IDS,
    DataRecordKind.RESERVED_ENTRY: levels.RESERVED_DEDUP_IDS,
    DataRecordKind.SCHEDULE_TRANSITION: levels.SCHEDULE_MOVES,
    DataRecordKind.RETRY_ENTRY: levels.CONTINUED_JOBS,
    DataRecordKind.BATCH_ENTRY: levels.BATCH_IDS,
    DataRecordKind.RESET_STEP: levels.ORDERED_RESETS,
    DataRecordKind.UNIQUE_ENTRY: levels.UNIQUE_JOBS,
    DataRecordKind.KEYED_ENTRY: levels.KEYED_IDS,
}
_OF_ONE_MESSAGE = frozenset((DataRecordKind.DEDUP_ENTRY, DataRecordKind.UNIQUE_ENTRY, DataRecordKind.KEYED_ENTRY))
_KINDS = {form: kind for kind, form in _TYPES.items()}
_DECODERS: dict[int, msgspec.msgpack.Decoder[Any]] = {
    kind: msgspec.msgpack.Decoder(one) for kind, one in _TYPES.items()
}


def data_record(record: Record) -> tuple[int, bytes]:
    """Return a record in the form that ``encode_data`` takes."""
    stored = record.stored_fields() if isinstance(record, Schedule) else record
    return _KINDS[type(record)], msgspec.msgpack.encode(stored)


def request_entry(entry: DedupEntry) -> tuple[int, bytes]:
    """Return the record by which a repeated request of an operator is recognised."""
    return data_record(ReservedEntry(entry.id, entry.token, entry.window_ms))


def stage_records(state: GroupState, items: Sequence[Item], batches: int) -> Commit:
    """Check a command's records, and return the function that applies them. Raises CorgiError on every replica.

    A command has one record. From feature level 11, it may instead have a deduplication entry for each record of its
    only batch, or a reserved entry for each of several requests.
    """
    if len(items) == 1:
        return _stage_record(state, _decoded(state, items[0]))
    kinds = {item.kind for item in items}
    is_gathered = kinds == {DataRecordKind.RESERVED_ENTRY} or (batches == 1 and kinds <= _OF_ONE_MESSAGE)
    if not is_gathered or state.level < levels.GATHERED_ENTRIES:
        raise _no_rule(items[0])
    return _stage_entries(state, cast("list[DedupEntry]", [_decoded(state, item) for item in items]))


def _no_rule(item: Item) -> CorgiError:
    return CorgiError("unsupported-version", f"records of kind {item.kind} have no rule yet")


def _decoded(state: GroupState, item: Item) -> Record:
    needed = _LATER_LEVELS.get(item.kind, levels.DATA_RECORDS)
    if state.level < needed or item.version != FORMAT_VERSION or item.kind not in _TYPES:
        raise _no_rule(item)
    if (record := decode_or_none(_DECODERS[item.kind].decode, item.body)) is None:
        raise CorgiError("invalid-argument", f"a record of kind {item.kind} is malformed")
    # A node that has yet to learn of the level derives no key, so it would miss the entry of an earlier attempt.
    if item.kind == DataRecordKind.DEDUP_ENTRY and record.portable and state.level >= levels.KEYED_IDS:
        raise CorgiError("unsettled", "the feature level has just risen")
    return cast("Record", record)


def _stage_entries(state: GroupState, entries: Sequence[DedupEntry]) -> Commit:
    horizon_ms = _before_check(state, has_name=any(isinstance(entry, UniqueEntry) for entry in entries))
    state.dedup_ids.check_each(entries, state.elapsed_ms, state.level, horizon_ms, partial(has_ended, state))
    return partial(_add_entries, state, entries)


def _before_check(state: GroupState, *, has_name: bool) -> int:
    """Return the retry horizon. Even a refused unique job makes the table count as in use, for its warning."""
    if has_name:
        state.dedup_until_ms = max(state.dedup_until_ms, state.elapsed_ms + levels.remembered_ms(state.level))
    return state.advance_retry_horizon()


def _stage_record(state: GroupState, record: Record) -> Commit:
    if isinstance(record, DedupEntry):
        horizon_ms = _before_check(state, has_name=isinstance(record, UniqueEntry))
        job_has_ended = partial(has_ended, state) if state.level >= levels.UNIQUE_JOBS else None
        state.dedup_ids.check(record, state.elapsed_ms, state.level, horizon_ms, job_has_ended)
        if isinstance(record, BatchEntry):
            state.dedup_ids.check(record.uncommitted(), state.elapsed_ms, state.level, horizon_ms)
        return partial(_add_entry, state, record)
    if isinstance(record, Freed):
        return lambda _: state.dedup_ids.free(record, state.elapsed_ms)
    change = stage_step(state, record) if isinstance(record, ResetStep) else _stage_schedule(state, record)
    return lambda _: change()


def _stage_schedule(state: GroupState, record: Schedule | Fired | Deleted | Transition) -> Callable[[], None]:
    if (old := state.schedules.by_key.get((record.topic, record.name))) is not None:
        check_not_frozen(state.partitions, old.topic, old.partition)
    if isinstance(record, Schedule):
        check_not_frozen(state.partitions, record.topic, record.partition)
        if (record.topic, record.partition) not in state.partitions:
            raise CorgiError("partition-not-open")
        if record.owner is not None and state.level < levels.OWNERS:
            record = msgspec.structs.replace(record, owner=None)  # as the replicas of an older release read it
        if state.level < levels.SCHEDULE_MOVES:
            record = msgspec.structs.replace(record, generation=0, phase=Phase.ACTIVE)
        if state.level < levels.DECLARATIONS:
            record = msgspec.structs.replace(record, origin=Origin.UNKNOWN)
        return state.schedules.stage_put(record, state.applied)
    if isinstance(record, Fired):
        return state.schedules.stage_fired(record)
    if isinstance(record, Transition):
        return state.schedules.stage_transition(record, state.applied)
    return state.schedules.stage_delete(record)


def _add_entry(state: GroupState, entry: DedupEntry, results: Sequence[AppendResult]) -> None:
    if isinstance(entry, BatchEntry):
        _add_at(state, [entry.uncommitted()], entry.offset)
        _add_at(state, [entry], entry.offset)
    else:
        _add_entries(state, [entry], results)
    if isinstance(entry, RetryEntry) and results:
        _settle_copy(state, entry, results[0].base_offset)


def _add_entries(state: GroupState, entries: Sequence[DedupEntry], results: Sequence[AppendResult]) -> None:
    _add_at(state, entries, results[0].base_offset if results else 0)


def _add_at(state: GroupState, entries: Sequence[DedupEntry], first: int) -> None:
    """Add the entries of consecutive messages."""
    ids, elapsed_ms, log_time_ms, level = state.dedup_ids, state.elapsed_ms, state.log_time_ms, state.level
    for offset, entry in enumerate(entries, first):
        ids.add(entry, offset, elapsed_ms, log_time_ms, level)
        if isinstance(entry, UniqueEntry):
            ids.take_name(entry, offset, elapsed_ms)
    if level >= levels.ELAPSED_TIME:
        state.dedup_until_ms = max(state.dedup_until_ms, *[elapsed_ms + entry.window_ms for entry in entries])


def _settle_copy(state: GroupState, entry: RetryEntry, offset: int) -> None:
    """Settle the messages from ``offset`` on, which this command has appended."""
    log = state.partitions.get((TopicId(entry.topic), entry.partition))
    if log is None:
        return
    declared = set(log.settings.settling_groups)
    groups = declared.intersection(entry.settled_for)
    if declared:  # a retry is not meant for undeclared consumer groups either
        groups |= set(state.settled.by_partition.get((log.topic, log.partition), ())) - declared
    for group in sorted(groups):
        key = SettledKey(group, log.topic, log.partition)
        settled = state.settled_set(group, log)
        if state.settled.find(key) is None:
            settled = settled._replace(created_ms=state.elapsed_ms, unstarted=True)
        state.settled.put(key, with_ranges(settled, [(offset, log.end)]))
