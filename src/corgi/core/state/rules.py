"""The apply function ("rule") of each command kind, except plain DATA appends.

A rule returns (error number, detail). A kind without a rule is rejected. A later release enables new rules through a
record in the log, never just by being installed. Details are fixed strings of ours, not library error texts, so they
are identical on every replica.
"""

from collections.abc import Callable
from functools import partial

from corgi.base import errors, levels
from corgi.base.cluster.command import Buffer, CommandKind, Data, Item, decode_data, writer_of
from corgi.base.errors import CorgiError
from corgi.base.ids import DELAY, FIRST_USER_TOPIC, LeaderEpoch, Offset, TopicId
from corgi.base.levels import Level
from corgi.base.limits import APPLY_PER_TURN, PARTITIONS_MAX
from corgi.base.mirroring import mirrors
from corgi.base.mirroring.handover import DRAINING
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.core.state.atomic.transaction_rules import apply_open
from corgi.core.state.backups import decode_barrier
from corgi.core.state.commands import (
    GuardKind,
    decode_coordinator_term,
    decode_cursor_guard,
    decode_epoch,
    decode_feature_level,
    decode_group_guard,
    decode_leader_guard,
    decode_log_start,
    decode_log_time,
    decode_owner,
    decode_partition_close,
    decode_partition_open,
    decode_producer_guard,
    decode_producers_expired,
    decode_record_guard,
    decode_timers_guard,
    decode_topic_guard,
)
from corgi.core.state.consumers.cursors import CursorKey
from corgi.core.state.consumers.group_uses import check_subscriber
from corgi.core.state.consumers.page_rule import apply_cursor_page
from corgi.core.state.consumers.reset_steps import promised_partition
from corgi.core.state.data_records import DataRecordKind, stage_records
from corgi.core.state.delays.dedup import SWEEP
from corgi.core.state.group_state import GroupState
from corgi.core.state.legacy_log_time import set_time_back
from corgi.core.state.mirroring import early_progress
from corgi.core.state.outcomes import AppendResult
from corgi.core.state.partitions.compaction import note_unchecked, restart_incomplete
from corgi.core.state.partitions.index import MirrorState, PartitionLog
from corgi.core.state.partitions.reclaim import apply_trim_settled
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.core.state.queues.unique_names import follow_fired, has_ended

UNSUPPORTED = errors.BY_CODE["unsupported-version"].number
MALFORMED = errors.INVALID_ARGUMENT

Verdict = tuple[int, str]
_DEPOSED_COORDINATOR = (errors.NOT_LEADER, "another coordinator has taken over")
_DONE: Verdict = (errors.OK, "")
_ITEM_VERSION = 1
VISITS_PER_WORK = 16  # scanning this many partitions costs as much as changing one


def apply_rule(state: GroupState, kind: int, body: Buffer) -> Verdict:
    """Apply a command that is not DATA."""
    rule = _RULES.get(kind)
    return _unsupported(kind) if rule is None else rule(state, body)


def _unsupported(kind: int) -> Verdict:
    return UNSUPPORTED, f"commands of kind {int(kind)} have no rule yet"


def apply_atomic(state: GroupState, value: Buffer, body_at: int, end: int) -> tuple[Verdict, tuple[AppendResult, ...]]:
    """Apply a DATA command atomically: check the guards, then append every batch, and roll back if one is rejected."""
    try:
        data = decode_data(memoryview(value)[body_at:end], body_at)
    except CorgiError as error:
        return (MALFORMED, error.message), ()
    try:
        commit = stage_records(state, data.records, len(data.appends)) if data.records else None
    except CorgiError as error:
        return (error.kind.number, error.message), ()
    is_reset = commit is not None and data.records[0].kind == DataRecordKind.RESET_STEP
    if is_reset and (log := promised_partition(state, data.records[0].body)) is not None:
        return _apply_thawed(state, log, value, body_at, end)
    verdict = _check_guards(state, data)
    if verdict is None:
        return _already_committed(state, value, data)
    if verdict[0]:
        return verdict, ()
    results: list[AppendResult] = []
    accepted = _was_accepted(state, data)
    state.recording()
    for append in data.appends:
        if not results and state.is_placeholder(value, append.at, append.length):
            result, stored = state.apply_placeholder(value, *append)
            if stored:
                state.keep()
                return _DONE, (result,) * len(data.appends)
        else:
            result = state.append(value, *append, accepted)
        if result.error:
            state.roll_back()
            return (result.error, ""), (AppendResult(result.error, Offset(-1)),) * len(data.appends)
        results.append(result)
    state.keep()
    if commit is not None:
        commit(results)
    elif accepted:
        follow_fired(state, value, data.appends, results)
    return _DONE, tuple(results)


def _apply_thawed(
    state: GroupState, log: PartitionLog, value: Buffer, body_at: int, end: int
) -> tuple[Verdict, tuple[AppendResult, ...]]:
    """Apply a DATA command as if a partition were not frozen."""
    log.frozen = False
    try:
        return apply_atomic(state, value, body_at, end)
    finally:
        log.frozen = True


def _was_accepted(state: GroupState, data: Data) -> bool:
    """Return whether a command publishes the messages of timers or of a schedule, which were checked when stored."""
    if state.level < levels.ACCEPTED_SIZES or not data.appends:
        return False
    if data.records:
        return data.records[0].kind == DataRecordKind.SCHEDULE_FIRED
    return data.appends[-1].topic == DELAY


def _already_committed(state: GroupState, value: Buffer, data: Data) -> tuple[Verdict, tuple[AppendResult, ...]]:
    """Handle a command whose cursor is already at the target offset.

    The producer sequences of its result batches show whether this command moved the cursor. Without group membership,
    another consumer may have moved it to the same offset with its own results.
    """
    results = []
    for append in data.appends:
        offset = state.stored_at(value, append.topic, append.partition, append.at, append.length)
        if offset is None:
            return (errors.CHECKPOINT_MOVED, "somebody else has moved the checkpoint just as far"), ()
        results.append(AppendResult(errors.OK, offset))
    return _DONE, tuple(results)


def _check_guards(state: GroupState, data: Data) -> Verdict | None:
    """Return the first failed guard's verdict, success, or None if a guard shows that the command was already
    applied.
    """
    for guard in data.guards:
        verdict = _check_guard(state, guard)
        if verdict is None or verdict[0]:
            return verdict
    return _DONE


def _check_guard(state: GroupState, guard: Item) -> Verdict | None:
    check = _GUARDS.get(guard.kind)
    if check is None or guard.version != _ITEM_VERSION:
        return UNSUPPORTED, f"guards of kind {guard.kind} version {guard.version} have no rule yet"
    return check(state, guard)


def _check_group(state: GroupState, guard: Item) -> Verdict:
    wanted = decode_group_guard(guard.body)
    if wanted is None:
        return MALFORMED, "a guard on a consumer group is malformed"
    if state.consumer_groups.version(wanted.name) != wanted.version:
        return errors.UNSETTLED, f"the consumer group {wanted.name!r} has changed meanwhile"
    return _DONE


def _check_cursor(state: GroupState, guard: Item) -> Verdict | None:
    wanted = decode_cursor_guard(guard.body)
    if wanted is None:
        return MALFORMED, "a guard on a cursor is malformed"
    try:
        return _DONE if state.cursors.judge(wanted) else None
    except CorgiError as error:
        return error.kind.number, error.message


def _check_record(state: GroupState, guard: Item) -> Verdict:
    wanted = decode_record_guard(guard.body)
    if wanted is None:
        return MALFORMED, "a guard on a transaction is malformed"
    if state.transaction_records.version(wanted.key) != wanted.version:
        return errors.UNSETTLED, "the transaction has changed meanwhile"
    return _DONE


def _check_producer(state: GroupState, guard: Item) -> Verdict:
    wanted = decode_producer_guard(guard.body)
    if wanted is None:
        return MALFORMED, "a guard on a producer is malformed"
    fence = state.transactions.fences.get(wanted.producer_id)
    if fence is not None and wanted.epoch < fence.epoch:
        return errors.TRANSACTION_FENCED, "a newer producer of this name has taken over"
    return _DONE


def _check_timers(state: GroupState, guard: Item) -> Verdict:
    wanted = decode_timers_guard(guard.body) if state.level >= levels.DATA_RECORDS else None
    if wanted is None:
        return MALFORMED, "a guard on timers is malformed"
    for id_, offset in wanted:
        timer = state.timers.by_id.get(id_)
        if timer is None or timer.offset != offset:
            return errors.UNSETTLED, "a timer has ended, or its name was used again"
    return _DONE


def _check_leader(state: GroupState, guard: Item) -> Verdict:
    ballot = decode_leader_guard(guard.body) if state.level >= levels.LEADER_GUARDS else None
    if ballot is None:
        return MALFORMED, "a guard on the leader is malformed"
    if state.leader_ballot > ballot:
        return errors.NOT_LEADER, "another leader has taken over"
    return _DONE


def _check_topic(state: GroupState, guard: Item) -> Verdict:
    wanted = decode_topic_guard(guard.body)
    if wanted is None or state.topics is None:
        return MALFORMED, "a guard on a topic is malformed or in the wrong group"
    present = state.topics.get(wanted.name)
    if guard.kind == GuardKind.TOPIC_ABSENT:
        if present is not None:
            return errors.TOPIC_EXISTS, f"there is a topic {wanted.name!r} already"
        return _DONE
    if present is None:
        return errors.UNKNOWN_TOPIC, f"the topic {wanted.name!r} is gone"
    if present.topic != wanted.topic or present.version != wanted.version:  # recreated, or modified
        return errors.UNSETTLED, f"the topic {wanted.name!r} has changed meanwhile"
    return _DONE


_GUARDS: dict[int, Callable[[GroupState, Item], Verdict | None]] = {
    int(GuardKind.TOPIC_ABSENT): _check_topic,
    int(GuardKind.TOPIC_AT): _check_topic,
    int(GuardKind.GROUP_AT): _check_group,
    int(GuardKind.CURSOR_AT): _check_cursor,
    int(GuardKind.RECORD_AT): _check_record,
    int(GuardKind.PRODUCER_AT): _check_producer,
    int(GuardKind.TIMERS_AT): _check_timers,
    int(GuardKind.LEADER_AT): _check_leader,
}


def _epoch(state: GroupState, body: Buffer) -> Verdict:
    epoch = decode_epoch(body)
    if epoch is None:
        return MALFORMED, "an epoch record does not decode"
    state.epoch = LeaderEpoch(state.epoch + 1)
    state.leader_node = epoch.node
    state.leader_ballot = epoch.ballot
    state.timed_writer = writer_of(epoch.ballot)
    return _DONE


def _feature_level(state: GroupState, body: Buffer) -> Verdict:
    """Raise the group's feature level; it never decreases. The node stops if it sees a level it does not support."""
    wanted = decode_feature_level(body)
    if wanted is None:
        return MALFORMED, "a feature level does not decode"
    if state.level < levels.COMPACTED_TRANSACTIONS <= wanted.level:
        restart_incomplete(state)
    if state.level < levels.SPLIT_TIMERS <= wanted.level:
        state.timers.ask_for_split()
    if state.level < levels.CHECKED_TOMBSTONES <= wanted.level:
        note_unchecked(state)
    level_before = state.level
    state.level = max(state.level, Level(wanted.level))
    if level_before < levels.IDLE_GROUPS:
        state.restart_idle_times()
    if level_before < levels.RECORDED_ENDINGS <= state.level:
        state.begin_recording_endings()
    return _DONE


def _nothing(_state: GroupState, _body: Buffer) -> Verdict:
    """Do nothing. BARRIER exists only to be waited for."""
    return _DONE


def _tick(state: GroupState, body: Buffer) -> Verdict:
    """Sweep the deduplication IDs if the body asks for that. The enclosing value records the time."""
    if state.level >= levels.SWEEPING_TICKS and body == SWEEP:
        state.dedup_ids.sweep(state.elapsed_ms, state.level, partial(has_ended, state))
        state.work += APPLY_PER_TURN  # up to 40 ms, and the ticks of all groups are chosen together
    return _DONE


def _open(state: GroupState, body: Buffer) -> Verdict:
    wanted = decode_partition_open(body)
    if wanted is None or not _are_user_partitions(wanted.topic, wanted.partitions):
        return MALFORMED, "a partition-open does not decode"
    topic = TopicId(wanted.topic)
    present = [state.partitions.get((topic, partition)) for partition in wanted.partitions]
    if wanted.version < state.closed_version and None in present:
        # The race: (1) a leader sees a new topic and submits PARTITION_OPEN, which is delayed; (2) the topic is
        # deleted, and the next leader finds nothing to close; (3) the open arrives. Its sender may not have known about
        # a close that was applied here, so it must check again.
        return errors.UNSETTLED, "the opening is older than a closing"
    state.work += len(present)
    was_dormant = any(log is not None and log.dormant for log in present)
    settings = ParsedSettings.of(wanted.config)
    if was_dormant and not (settings.is_following or settings.is_frozen):
        state.timers.ask_for_split()
        state.schedules.resumed(topic)
    for partition, log in zip(wanted.partitions, present, strict=True):
        if log is None:
            log = state.partitions[topic, partition] = PartitionLog(topic, partition)
            state.open_partitions.setdefault(topic, []).append(partition)
        elif log.version >= wanted.version:
            continue
        else:
            state.touch(log)
        log.version = wanted.version
        _configure(state, log, wanted.config)
        log.batch_bytes_max = settings.max_batch_bytes
    state.opened(topic)
    return _DONE


def _configure(state: GroupState, log: PartitionLog, config: dict[str, str]) -> None:
    """Give a partition its topic's settings, which may promote it, freeze it or undo that."""
    freeze_before = log.settings.freeze
    was_frozen, was_dormant = log.frozen, log.dormant
    filters_before = log.filters
    log.configure(config)
    if filters_before or log.filters:
        state.settled.changed.refilter(log, sorted(filters_before.keys() ^ log.filters.keys()))
    freeze = log.settings.freeze
    if freeze != freeze_before and (was_frozen or freeze != DRAINING):
        state.settled.changed.restarted[log.topic, log.partition] = None
    if log.settings.is_following:
        log.mirror = log.mirror or MirrorState({})
    elif log.mirror is not None:
        if mirrors.KEPT_PROGRESS not in config:
            early_progress.rewind(state, log, log.mirror)
        log.mirror = None
        if state.level >= levels.HANDOVERS:
            log.promoted_at = log.end
    if was_dormant and not log.dormant:
        state.restart_idle_times()


def _close(state: GroupState, body: Buffer) -> Verdict:
    wanted = decode_partition_close(body)
    if wanted is None or not _are_user_partitions(wanted.topic, wanted.partitions):
        return MALFORMED, "a partition-close does not decode"
    topic = TopicId(wanted.topic)
    keys = [(topic, partition) for partition in wanted.partitions]
    present = [state.partitions[key] for key in keys if key in state.partitions]
    if any(log.version > wanted.version for log in present):
        return errors.UNSETTLED, "the closing is older than the opening"
    state.closed_version = max(state.closed_version, wanted.version)
    state.work += len(present)
    for log in present:
        state.timers.renewed |= log.dormant  # its timers can now end
        state.moved(log)
        del state.partitions[topic, log.partition]
        state.dropped.extend(log.close())
    gone = {(topic, log.partition) for log in present}
    state.cursors.close(gone)
    state.settled.close(gone)
    state.schedules.close(gone)
    state.transactions.close(gone)
    state.queue_transactions.close(gone)
    left = [partition for partition in state.open_partitions.pop(topic, ()) if (topic, partition) not in gone]
    if left:
        state.open_partitions[topic] = left
    state.opened(topic)
    return _DONE


def _are_user_partitions(topic: int, partitions: list[int]) -> bool:
    if topic < FIRST_USER_TOPIC or len(set(partitions)) != len(partitions):
        return False
    return all(partition < PARTITIONS_MAX for partition in partitions)


def _producers_expired(state: GroupState, body: Buffer) -> Verdict:
    expired = decode_producers_expired(body)
    if expired is None:
        return MALFORMED, "a mark of expired producers does not decode"
    below = state.producers_expired_below = max(state.producers_expired_below, expired.below)
    state.work += len(state.partitions) // VISITS_PER_WORK
    for log in state.partitions.values():
        silent = [
            producer_id
            for producer_id, producer in log.producers.items()
            if producer_id < below and producer.log_time_ms < expired.idle_since_ms
        ]
        if silent:
            state.work += len(silent)
            state.touch(log)
            for producer_id in silent:
                del log.producers[producer_id]
            if len(silent) > len(log.producers):
                log.producers = dict(log.producers)  # copy to free memory: a dict never shrinks
    unfenced_since_ms = expired.idle_since_ms if expired.unfenced_since_ms is None else expired.unfenced_since_ms
    state.transactions.expire(below, unfenced_since_ms)
    return _DONE


def _log_start(state: GroupState, body: Buffer) -> Verdict:
    """Advance the log start offset of each listed partition, and drop the batches entirely below it.

    An offset at or below the current start changes nothing, and one beyond the end empties the partition. Partitions
    that are not in this group are skipped.
    """
    wanted = decode_log_start(body)
    if wanted is None:
        return MALFORMED, "a log start does not decode"
    state.work += len(wanted.starts)
    for topic, partition, offset in wanted.starts:
        log = state.partitions.get((TopicId(topic), partition))
        if log is not None and offset > log.start:
            state.moved(log)
            first = log.start
            state.dropped.extend(log.trim(Offset(offset)))
            if starts_in_gaps(log, state.level):
                log.start = min(log.start, Offset(offset))
            state.trimmed(log, first)
    return _DONE


def starts_in_gaps(log: PartitionLog, level: levels.Level) -> bool:
    """Return whether a log start in a gap of the offsets stays there. Otherwise it moves on to the next batch."""
    return level >= levels.EXACT_STARTS and log.topic >= FIRST_USER_TOPIC and not log.settings.queues


def _log_time(state: GroupState, body: Buffer) -> Verdict:
    """Set log time back, if it is still as far ahead as the leader observed. A late duplicate changes nothing."""
    if state.level < levels.LOG_TIME:
        return _unsupported(CommandKind.LOG_TIME)
    wanted = decode_log_time(body)
    if wanted is None:
        return MALFORMED, "a log time does not decode"
    if state.level < levels.ELAPSED_TIME and state.log_time_ms >= wanted.ahead_ms > wanted.back_ms:
        set_time_back(state, wanted.back_ms)
    return _DONE


def _owner(state: GroupState, body: Buffer) -> Verdict:
    wanted = decode_owner(body)
    if wanted is None:
        return MALFORMED, "an owner does not decode"
    key = CursorKey(wanted.group, TopicId(wanted.topic), wanted.partition, wanted.slice)
    if (key.topic, key.partition) not in state.partitions:
        return errors.PARTITION_NOT_OPEN, ""
    coordinators = state.cursors.coordinators
    if coordinators.refuses(wanted.group, wanted.term):
        return _DEPOSED_COORDINATOR
    try:
        if (
            wanted.member
            and state.level >= levels.SEPARATE_CONSUMERS
            and state.partitions[key.topic, key.partition].settings.queues
        ):
            check_subscriber(state.settled, state.cursors, SettledKey(key.group, key.topic, key.partition))
        state.cursors.own(key, wanted.owner_epoch, wanted.member, state.level, beside_pending=wanted.beside_pending)
    except CorgiError as error:
        return error.kind.number, error.message
    if wanted.term is not None and state.level >= levels.FENCED_TRANSFERS:
        coordinators.record([wanted.term])
    return _DONE


def _coordinator(state: GroupState, body: Buffer) -> Verdict:
    if state.level < levels.FENCED_TRANSFERS:
        return _unsupported(CommandKind.COORDINATOR)
    term = decode_coordinator_term(body)
    if term is None:
        return MALFORMED, "a coordinator's term does not decode"
    if state.cursors.coordinators.is_deposed(term):
        return _DEPOSED_COORDINATOR
    state.cursors.coordinators.record([term])
    return _DONE


def _reconfigure(state: GroupState, _: Buffer) -> Verdict:
    """Report the outcome only. The change is applied for the whole value (``base.cluster.replica_sets``)."""
    if state.level < levels.REPLICA_SETS:
        return _unsupported(CommandKind.RECONFIGURE)
    if state.replica_set.slot != state.applied:
        return errors.UNSETTLED, "the replica set has changed meanwhile"
    return _DONE


def _cut(state: GroupState, body: Buffer) -> Verdict:
    if state.level < levels.BACKUPS:
        return _unsupported(CommandKind.CUT)
    barrier = decode_barrier(body)
    if barrier is None:
        return MALFORMED, "a barrier of a cut does not decode"
    state.backups = state.backups.after(barrier, state.applied)
    return _DONE


def _resume(state: GroupState, _: Buffer) -> Verdict:
    if state.level < levels.BACKUPS:
        return _unsupported(CommandKind.RESUME)
    state.backups = state.backups._replace(paused=False)
    return _DONE


_RULES: dict[int, Callable[[GroupState, Buffer], Verdict]] = {
    CommandKind.EPOCH: _epoch,
    CommandKind.TICK: _tick,
    CommandKind.PARTITION_OPEN: _open,
    CommandKind.PARTITION_CLOSE: _close,
    CommandKind.PRODUCERS_EXPIRED: _producers_expired,
    CommandKind.OWNER: _owner,
    CommandKind.CURSOR_PAGE: apply_cursor_page,
    CommandKind.COORDINATOR: _coordinator,
    CommandKind.FEATURE_LEVEL: _feature_level,
    CommandKind.TRANSACTION_OPEN: apply_open,
    CommandKind.LOG_START: _log_start,
    CommandKind.TRIM_SETTLED: apply_trim_settled,
    CommandKind.LOG_TIME: _log_time,
    CommandKind.BARRIER: _nothing,
    CommandKind.CUT: _cut,
    CommandKind.RESUME: _resume,
    CommandKind.RECONFIGURE: _reconfigure,
}
