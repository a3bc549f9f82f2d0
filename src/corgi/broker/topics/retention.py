"""Retention: the leader of a group advances the log start offset of its partitions, by age and by size.

The leader proposes the new start, and every replica trims in the same way when it applies the command. Each node frees
unreferenced data later, on its own. A batch's age is that of its newest record, measured by the time the nodes' clocks
agree on (``broker.time.timekeeper``). A batch with a future timestamp, or with none, is aged by when the log stored
it. The newest batch of a partition is exempt from the size limit, but not from the age limit.

The start stops after the last deleted message. A committed offset may be in a gap that follows it. If that offset fell
out of range, a Kafka consumer would by default skip to the end of the partition. On a topic with queues, the state
moves the start on to the next batch (``starts_in_gaps``).

Only a later value dates the slots after the timeline's last mark. An idle group has none, so its leader proposes one
TICK if a batch is aged by its slot. Compaction and the age limit of queues rely on that too.

Commits, settlements and transactions are kept for traces. If they use up the reserve of a full disk, all but the newest
are deleted, or consumers could not continue.

A partition with nothing to delete is *quiet*. It is not checked again until it changes or its oldest batch expires.

Invariant: this node has one such command in flight per group at most, and a step checks a bounded number of partitions.
"""

from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from typing import NamedTuple, override

from corgi.base.batches.objects import is_object
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import CHECKPOINTS, DELAY, EVENTS, FIRST_USER_TOPIC, GROUPS, TRANSACTIONS, GroupId, Offset, TopicId
from corgi.base.limits import MIB
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.service.boundaries import Boundaries
from corgi.broker.service.changes import revision_of
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.core.state.commands import PARTITIONS_PER_COMMAND, encode_log_start
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.timeline import UNKNOWN, Timeline

PARTITIONS_PER_LOOK = 350  # a check of chunking may share the iteration
SUBMIT_TIMEOUT_S = 5.0
SYSTEM_BYTES = 4 * MIB  # bytes retained per partition of an internal topic (group members, transactions, ...)
HISTORIES = (CHECKPOINTS, GROUPS, TRANSACTIONS)  # the internal topics that grow while consumers work
RETENTION = "retention"  # the name of a partition's scope


class _Quiet(NamedTuple):
    """Nothing of this revision of a partition is due until after ``until_ms``."""

    revision: object
    until_ms: float


class Retention(Service):
    """Applies retention to the groups that this node leads."""

    def __init__(
        self,
        host: ServiceHost,
        deletion_ms: Callable[[], int],
        boundaries: Boundaries,
        hold: Callable[[PaxosGroup, PartitionLog, Offset], Offset] = lambda _group, _log, start: start,
        history_limits: Callable[[], dict[GroupId, int]] = dict,
    ) -> None:
        """``deletion_ms`` returns the agreed time against which message age is measured.

        ``history_limits`` returns the bytes that a partition of HISTORIES may keep, for the groups with full disks.
        """
        self._host = host
        self._deletion_ms = deletion_ms
        self._boundaries = boundaries
        self._hold = hold  # may lower a new log start, until dead letters of the messages before it are stored
        self._history_limits = history_limits
        self._history_bytes: dict[GroupId, int] = {}  # its result in the last round
        self._rounds: dict[GroupId, Iterator[PartitionLog]] = {}  # partitions not yet checked in this round
        self._busy: set[GroupId] = set()
        self._next_at = 0.0
        self._watch = host.changes.watch()
        self._quiet: dict[GroupId, dict[PartitionLog, _Quiet]] = {}
        self._due_ms: dict[GroupId, float] = {}  # when each group needs a round, if it does not change before
        self._round_ms = 0  # the agreed time of the last round

    @override
    def advance(self, now: float) -> None:
        """Check the next partitions, and start a new round when one is due."""
        self._boundaries.advance(now)
        if now >= self._next_at:
            self._next_at = now + self._host.options.retention_interval_s
            self._start_rounds()
        allowance = PARTITIONS_PER_LOOK
        for number in list(self._rounds):
            group = self._host.groups[number]
            if number in self._busy:
                continue
            if not group.replica.leading or group.machine.backups.paused:
                del self._rounds[number]
                continue
            allowance = self._check(group, self._rounds[number], allowance)
            if allowance <= 0:
                return
            del self._rounds[number]

    @override
    def discard(self) -> None:
        self._rounds.clear()
        self._busy.clear()
        self._watch.reset()

    def _start_rounds(self) -> None:
        now_ms = self._deletion_ms()
        history_bytes = self._history_limits()
        has_gone_back = now_ms < self._round_ms  # some timestamps may be in the future now
        if has_gone_back or history_bytes != self._history_bytes:
            self._quiet.clear()
            self._watch.reset()
        self._round_ms = now_ms
        self._history_bytes = history_bytes
        for group in self._watch.take():
            self._due_ms[group.id] = -inf
        for number, due_ms in sorted(self._due_ms.items()):
            if due_ms >= now_ms:
                continue
            group = self._host.groups[number]
            if not group.replica.leading:
                del self._due_ms[number]
                self._quiet.pop(number, None)
            elif number not in self._rounds and number not in self._busy:
                self._start_round(group, now_ms)

    def _start_round(self, group: PaxosGroup, now_ms: int) -> None:
        """Queue the partitions that are not quiet. If there are none, note when the first will be due."""
        known = self._quiet.get(group.id, {})
        quiet = self._quiet[group.id] = {}
        logs = []
        for log in group.machine.partitions.values():
            entry = known.get(log)
            if entry is not None and now_ms <= entry.until_ms and entry.revision == revision_of(log):
                quiet[log] = entry
            else:
                logs.append(log)
        if logs:
            self._rounds[group.id] = iter(logs)
        else:
            self._due_ms[group.id] = min([entry.until_ms for entry in quiet.values()], default=inf)

    def _check(self, group: PaxosGroup, logs: Iterator[PartitionLog], allowance: int) -> int:
        """Propose the log starts that are due among the next ``allowance`` partitions. Return the unused budget."""
        starts: list[tuple[TopicId, int, Offset]] = []
        now_ms, timeline = self._deletion_ms(), group.machine.timeline
        undated = (
            not timeline.dates(group.machine.applied) and (self._host.timekeeper.date_ms() or 0) >= timeline.next_ms
        )
        tick = False
        scopes = self._host.scopes
        quiet = self._quiet.setdefault(group.id, {})
        for log in logs:
            allowance -= 1
            if scopes.failures and scopes.is_set_aside(RETENTION, log):
                continue
            try:
                awaits_date = _awaits_date(log, timeline)
                tick = tick or (undated and (awaits_date or aged_by_slot(log, now_ms)))
                start = self._hold(group, log, self._due(group, log, now_ms))
                if start <= log.start and not awaits_date:
                    quiet[log] = _Quiet(revision_of(log), quiet_until_ms(log, now_ms))
            except Exception as error:  # noqa: BLE001 - passed to the scope
                scopes.work_failed(RETENTION, log, error)
                continue
            if start > log.start:
                starts.append((log.topic, log.partition, start))
            if allowance <= 0 or len(starts) == PARTITIONS_PER_COMMAND:
                allowance = 0
                break
        if starts:
            self._host.count("log_starts", len(starts))
            self._submit(group.id, CommandKind.LOG_START, encode_log_start(starts))
        elif tick:
            self._submit(group.id, CommandKind.TICK, b"")
        return allowance

    def _due(self, group: PaxosGroup, log: PartitionLog, now_ms: int) -> Offset:
        """Return the log start that the partition's settings require. It may be inside a chunk."""
        start = due(log, now_ms, group.machine.timeline, self._host.options.trace_bytes)
        if group.id in self._history_bytes and log.topic in HISTORIES and log.count:
            return max(start, log.excess(self._history_bytes[group.id]))
        if log.mirror is not None:
            return start
        start = self._within_chunk(group, log, start, now_ms)
        if not log.count or start <= max(log.start, log.entry(0).base_offset):  # it would delete nothing
            return log.start
        if log.topic < FIRST_USER_TOPIC or log.settings.queues:
            return start
        if log.settings.mirror:  # a mirror ends gaps with empty batches, which have no age of their own
            start = self._boundaries.after_messages(group, log, start)
        return log.before_gap(start)

    def _within_chunk(self, group: PaxosGroup, log: PartitionLog, start: Offset, now_ms: int) -> Offset:
        i = log.find(start)
        if i == log.count or not log.entry(i).chunk or is_object(log.entry(i).slot):  # an object is deleted whole
            return start
        retention_ms, retention_bytes = retention_of(log)
        if retention_ms != UNLIMITED:
            start = max(start, self._boundaries.since(group, log, now_ms - retention_ms, now_ms))
        if retention_bytes != UNLIMITED and log.bytes > retention_bytes:
            start = max(start, self._boundaries.within(group, log, retention_bytes))
        return start

    def _submit(self, group: GroupId, kind: CommandKind, body: bytes) -> None:
        self._busy.add(group)
        self._host.submit(group, kind, body, partial(self._done, group), timeout_s=SUBMIT_TIMEOUT_S, frees_space=True)

    def _done(self, group: GroupId, _outcome: Outcome) -> None:
        """Ignore the outcome: the next round proposes again if the command failed."""
        self._busy.discard(group)


def aged_by_slot(log: PartitionLog, now_ms: int) -> bool:
    """Return whether a future or missing timestamp makes the age of some batches depend on the timeline."""
    if log.topic < FIRST_USER_TOPIC or not log.count:
        return False
    return log.entry(log.count - 1).max_timestamp > now_ms or log.first_timestamp(0) < 0


def _awaits_date(log: PartitionLog, timeline: Timeline) -> bool:
    """Return whether compaction cannot tell yet since when a partition's last batch has waited."""
    is_table = log.topic >= FIRST_USER_TOPIC and log.count > 1 and log.settings.compacted
    return is_table and not timeline.dates(log.entry(log.count - 1).slot)


def quiet_until_ms(log: PartitionLog, now_ms: int) -> float:
    """Return until when a partition whose start stays where it is needs no check, unless it changes.

    The time is in the past if a deletion may be waiting for something else, or if ages depend on the timeline.
    """
    if log.topic < FIRST_USER_TOPIC or not log.count:
        return inf
    retention_ms, retention_bytes = retention_of(log)
    is_too_large = retention_bytes != UNLIMITED and log.bytes > retention_bytes
    if is_too_large or aged_by_slot(log, now_ms) or log.first_timestamp(0) > now_ms:
        return -inf
    return inf if retention_ms == UNLIMITED else log.first_timestamp(0) + retention_ms


def system_bytes(topic: TopicId, trace_bytes: int = SYSTEM_BYTES) -> int:
    """Return the retention size of a partition of an internal topic.

    `__events` retains nothing, because a retained producer name would keep all messages stored next to it on disk.
    """
    return {CHECKPOINTS: trace_bytes, EVENTS: 0}.get(topic, SYSTEM_BYTES)


def due(log: PartitionLog, now_ms: int, timeline: Timeline = UNKNOWN, trace_bytes: int = SYSTEM_BYTES) -> Offset:
    """Return the log start offset that the partition's settings require at ``now_ms``, or the current one.

    In a chunk, it is the chunk's first offset. ``trace_bytes`` is the retention size of the checkpoints topic.
    """
    if not log.open or not log.count or log.topic == DELAY:
        return log.start
    if log.mirror is not None:  # it follows the start of its source
        return log.start
    if log.topic < FIRST_USER_TOPIC:  # their effect is in the state; batches are kept only for observers
        retention_ms, retention_bytes = UNLIMITED, system_bytes(log.topic, trace_bytes)
    else:
        retention_ms, retention_bytes = retention_of(log)
    start = log.start
    if retention_ms != UNLIMITED:
        i = log.find_since(now_ms - retention_ms, now_ms, timeline)
        start = log.end if i == log.count else log.entry(i).base_offset
    if retention_bytes != UNLIMITED and log.bytes > retention_bytes:
        start = max(start, log.excess(retention_bytes))
    return start


def retention_of(log: PartitionLog) -> tuple[int, int]:
    """Return the age in ms and the size in bytes that this service enforces. Each may be UNLIMITED."""
    return log.settings.retention
