"""The views of the internal topics: the tables that a batch in `__meta`, `__checkpoints` or the like changes.

Each function applies one batch before it is appended, and returns the step that undoes it.

Invariant: a function that raises CorgiError has changed nothing, and its batch is rejected.
"""

from corgi.base import levels
from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import CHECKPOINTS, DELAY, EVENTS, GROUPS, META, TRANSACTIONS, Offset, TopicId
from corgi.core.state.consumers.consumer_groups import set_times
from corgi.core.state.consumers.cursors import NO_RESET, SETTLEMENT, read_checkpoint
from corgi.core.state.consumers.group_uses import check_first_worker
from corgi.core.state.group_state import GroupState, Undo, View
from corgi.core.state.metadata.nodes import has_node_records
from corgi.core.state.mirroring.freeze import check_not_frozen
from corgi.core.state.queues import job_endings
from corgi.core.state.queues.settled_sets import check_no_join, is_standby
from corgi.core.state.queues.settlement_records import SettledKey, as_applied
from corgi.core.state.queues.trace_notes import TRACE_NOTE


def _change_topics(state: GroupState, batch: Buffer, base_offset: Offset) -> Undo:
    topics = state.topics
    if topics is None:
        raise CorgiError("partition-not-open")
    end_before = topics.end
    if state.level >= levels.REPLICA_SETS and has_node_records(batch):
        nodes = state.nodes.commit(state.nodes.stage(batch))
        topics.end = Offset(base_offset + parse_header(batch).record_count)
        return lambda: (state.nodes.commit(nodes), topics.commit({}, end_before))
    changes, end = topics.stage(batch, base_offset, state.level)
    before = topics.commit(changes, end)
    names_before = topics.deleted_names
    if state.level >= levels.REUSED_NAMES:
        topics.remember_deleted(before)

    def undo() -> None:
        topics.commit(before, end_before)
        topics.deleted_names = names_before

    return undo


def _move_cursor(state: GroupState, batch: Buffer, _base_offset: Offset) -> Undo:
    record_key, value = read_checkpoint(batch)
    if record_key.kind == SETTLEMENT and state.level >= levels.QUEUES:
        return _settle(state, SettledKey(record_key.group, TopicId(record_key.topic), record_key.partition), value)
    if record_key.kind == TRACE_NOTE and state.level >= levels.TRACE_NOTES:
        return lambda: None
    log = state.partitions.get((record_key.topic, record_key.partition))  # type: ignore[arg-type]  # TopicId() is a call
    if log is not None and log.frozen:
        raise CorgiError("topic-frozen")
    cursors = state.cursors
    key, cursor = cursors.stage(record_key, value, state.partitions, state.log_time_ms, state.level)
    if cursor is not None and state.consumer_groups.deletion_fences:
        state.consumer_groups.check_may_commit(key.group, state.level)
    before, committed_before_ms = cursors.find(key), cursors.committed_ms.get(key.group)
    reset_number = cursors.reset_numbers.get(key, NO_RESET) if cursor is None else NO_RESET
    pages = cursors.pages.get(key) if cursors.pages else None
    cursors.put(key, cursor)
    dropped = state.transactions.drop_pending(key, cursors) if cursor is None else None
    if cursor is not None and state.level >= levels.IDLE_GROUPS:
        cursors.committed_ms[key.group] = state.elapsed_ms
    mirror = None if log is None else log.mirror
    if cursor is None and log is not None and mirror is not None and state.level >= levels.MANY_GROUPS:
        state.touch(log)
        log.mirror = mirror.without_copied(key.group, key.slice)

    def undo() -> None:
        cursors.put(key, before)
        cursors.set_pages(key, pages)
        cursors.number_reset(key, reset_number)
        if dropped:
            state.transactions.restore_pending(key, dropped, cursors)
        if log is not None:
            log.mirror = mirror
        set_times(cursors.committed_ms, {key.group: committed_before_ms})

    return undo


def _settle(state: GroupState, key: SettledKey, value: bytes | None) -> Undo:
    settled, log = state.settled, state.partitions.get((key.topic, key.partition))
    if log is not None and state.level < levels.STANDBY_OWN_GROUPS and is_standby(log, state.level):
        raise CorgiError("topic-mirrored")
    if log is not None and log.frozen:
        raise CorgiError("topic-frozen")
    if state.consumer_groups.deletion_fences and state.consumer_groups.is_fenced(key.group):
        check_no_join(value, state.level)
    after = settled.stage(key, value, log, state.level, state.elapsed_ms, state.queue_transactions)
    before = settled.find(key)
    if (before is None or before.unstarted) and after and after.workers and state.level >= levels.SEPARATE_CONSUMERS:
        check_first_worker(state.cursors, key)
    settled.put(key, after)
    if log is None or (log.mirror is None and key.group != log.settings.results_group):
        return lambda: settled.put(key, before)
    mirror, endings = log.mirror, settled.endings_of(log)
    if mirror is not None and state.level >= levels.STANDBY_OWN_GROUPS:
        state.touch(log)
        log.mirror = mirror.without_own(key.group) if after is None else mirror.with_own(key.group)
    if state.records_endings(log, key.group):
        earlier = before or state.queue_transactions.initial_set(log)._replace(unstarted=True)
        settlement = None if value is None else as_applied(value, state.level)
        settled.put_endings(log, job_endings.after_settlement(endings, log, earlier, after, settlement))

    def undo() -> None:
        settled.put(key, before)
        settled.put_endings(log, endings)
        log.mirror = mirror

    return undo


def _change_transactions(state: GroupState, batch: Buffer, base_offset: Offset) -> Undo:
    records = state.transaction_records
    before = records.commit(records.stage(batch, base_offset, state.elapsed_ms, state.level))
    return lambda: records.commit(before)


def _change_timers(state: GroupState, batch: Buffer, base_offset: Offset) -> Undo:
    timers = state.timers
    if state.level < levels.DELAYS:
        return lambda: None
    horizon_ms = state.advance_retry_horizon()
    changes = timers.stage(batch, base_offset, state.elapsed_ms, state.level, horizon_ms)
    for topic, partition in timers.destinations(changes):
        check_not_frozen(state.partitions, topic, partition)
    before = timers.commit(changes, len(batch))
    state.work += len(before) - 1
    return lambda: timers.roll_back(before)


def _name_producers(state: GroupState, batch: Buffer, _base_offset: Offset) -> Undo:
    if state.is_recording:
        raise CorgiError("invalid-argument", "names of producers are no part of a transaction")
    if state.level >= levels.PRODUCER_NAMES:
        state.producer_names.take(batch)
    return lambda: None


def _change_group(state: GroupState, batch: Buffer, base_offset: Offset) -> Undo:
    groups = state.consumer_groups
    changes = groups.stage(batch, base_offset, state.level)
    before = groups.commit(changes)
    if state.level < levels.IDLE_GROUPS:
        return lambda: groups.commit(before)
    times_ms = {name: None if record is None else state.elapsed_ms for name, record in changes.items()}
    times_before_ms = set_times(groups.written_ms, times_ms)
    return lambda: (groups.commit(before), set_times(groups.written_ms, times_before_ms))


VIEWS: dict[TopicId, View] = {
    META: _change_topics,
    CHECKPOINTS: _move_cursor,
    GROUPS: _change_group,
    TRANSACTIONS: _change_transactions,
    DELAY: _change_timers,
    EVENTS: _name_producers,
}
