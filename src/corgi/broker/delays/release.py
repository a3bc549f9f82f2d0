"""The service that publishes due timers, for the Paxos groups that this node leads.

Timers fire in the order of their due times, and those with equal times in the order in which they were stored. One
command publishes the messages and ends their timers. A new leader or a repeated command cannot publish anything twice:
the second command finds a timer ended, and is refused as a whole. A cancellation has the same effect, so after a
refusal the next timer is tried alone.

The timers of a mirrored topic are left out until its promotion, and those of a topic for as long as it is frozen.

A message is published even if the topic's size limit was lowered after it was accepted. If the replicas refuse it
for another reason, all timers of its topic wait, which keeps their order, and it is tried again every few seconds.

Invariant: one command per Paxos group is in flight, so a retry cannot be overtaken by later timers.
"""

from functools import partial
from typing import override

from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import BY_NUMBER, DISK_FULL, TOPIC_FROZEN, UNSETTLED, CorgiError
from corgi.base.ids import DELAY, GroupId, TopicId
from corgi.base.jobs.origin_headers import is_named
from corgi.base.limits import MIB
from corgi.base.wake import Wake
from corgi.broker.delays.batches import Batches
from corgi.broker.delays.schedule import Schedule
from corgi.broker.delays.scheduler import Scheduler
from corgi.broker.delays.splitting import Splitter
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.scopes import Kind, Scope, Subject
from corgi.broker.service.service import Service
from corgi.broker.service.timer_messages import TimerMessages
from corgi.core.delivery.values import Values
from corgi.core.state.commands import guard_producer_at, guard_timers_at
from corgi.core.state.delays.timer_keys import public_id
from corgi.core.state.delays.timer_table import Timer, due_ms_of, firing_key, id_of
from corgi.core.state.delays.timers import encode_ended
from corgi.core.state.outcomes import Outcome

WHOLE = [guard_producer_at(0, 0)]  # a guard that always holds, and makes a command atomic
TIMERS_PER_COMMAND = 400
COMMAND_BYTES = MIB // 2
VISITS_PER_TURN = 2_000  # keys taken from the schedule, including those of cancelled timers
DECODED_BYTES_PER_TURN = 4 * MIB  # of batches in `__delay`
READ_AHEAD_TIMERS = 64
SUBMIT_TIMEOUT_S = 5.0
RETRY_S = 0.25
DISK_FULL_RETRY_S = 2.0
REFUSED_RETRY_S = 5.0
TAKEOVER_DELAY_S = 0.05  # a new leader first serves the writes that waited for it
CLOCK_CHECK_S = 60.0  # the longest sleep, in case the date steps forward


class _Term:
    """The release state of a Paxos group while this node leads it."""

    __slots__ = ("busy", "not_before", "reading", "refused", "refused_until", "schedule", "single")

    def __init__(self, not_before: float) -> None:
        self.schedule = Schedule()
        self.busy = False  # a command is in flight; timers that become due meanwhile share the next one
        self.not_before = not_before
        self.reading = False  # waiting for a value from the disk
        self.refused: set[TopicId] = set()  # topics that do not accept their next message
        self.refused_until = 0.0
        self.single = False  # the last command was refused, so the next one has one timer


class Release(Service):
    """Publishes due timers, and drives the scheduler of recurring messages."""

    def __init__(self, host: ServiceHost, values: Values, scheduler: Scheduler, splitter: Splitter) -> None:
        self._splitter = splitter
        self._scheduler = scheduler
        self._host = host
        self._values = values
        self._terms: dict[GroupId, _Term] = {}
        self._paused: set[GroupId] = set()  # restored groups whose timers wait for an operator to resume them
        self._set_aside: set[TopicId] = set()  # all timers of such a topic wait, which keeps their order
        self._released = self._late_ms = 0

    @override
    def attach(self, wake: Wake) -> None:
        self.wake = self._scheduler.wake = wake

    # -- events -------------------------------------------------------------------------------------------------------

    @override
    def applied(self, group: PaxosGroup) -> None:
        if group.machine.schedules.changed:
            self._scheduler.changed(group)
        if group.id in self._paused and not group.machine.backups.paused:
            self._paused.remove(group.id)
            self.wake()
            self.leader_changed(group)
        timers = group.machine.timers
        if not timers.added and not timers.renewed:
            return
        self.wake()
        added, timers.added = timers.added, []
        renewed, timers.renewed = timers.renewed, False
        if timers.unsplit:
            timers.unsplit = False
            self._splitter.plan(group)
        term = self._terms.get(group.id)
        if term is None:
            self.leader_changed(group)
        elif renewed:
            term.schedule = Schedule()
        else:
            term.schedule.add(added)

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        self._terms.pop(group.id, None)
        if group.machine.backups.paused:
            self._paused.add(group.id)
        elif group.replica.leading and group.machine.timers.by_id:
            self._terms[group.id] = _Term(self._host.clock.now() + TAKEOVER_DELAY_S)
            self._splitter.plan(group)

    @override
    def discard(self) -> None:
        self._terms.clear()

    def value_ready(self) -> None:
        """Continue after a value was read from the disk."""
        for term in self._terms.values():
            if term.reading:
                term.reading, term.not_before = False, 0.0
                self.wake()

    # -- time ---------------------------------------------------------------------------------------------------------

    @override
    def next_deadline(self) -> float | None:
        if not self._terms and not self._scheduler.heap:
            return None
        now, now_ms = self._host.clock.now(), self._host.timekeeper.confirmed_ms()
        times: list[float] = []
        if (due_ms := self._scheduler.due_ms()) is not None:
            times.append(now + min(max(due_ms - now_ms, 0) / 1000, CLOCK_CHECK_S))
        for term in self._terms.values():
            if term.schedule.exhausted:
                return now
            if term.refused:
                times.append(term.refused_until)
            if not term.busy and (key := term.schedule.first()) is not None:
                wait_s = min(max(due_ms_of(key) - now_ms, 0) / 1000, CLOCK_CHECK_S)
                times.append(max(term.not_before, now + wait_s))
        return min(times, default=None)

    @override
    def advance(self, now: float) -> None:
        if self._scheduler.heap:
            self._scheduler.fire_due(self._host.timekeeper.confirmed_ms())
        if not self._terms:
            return
        now_ms = self._host.timekeeper.confirmed_ms()
        for number, term in list(self._terms.items()):
            group = self._host.groups[number]
            if not group.replica.leading:
                del self._terms[number]
                continue
            if term.refused and now >= term.refused_until:
                term.refused.clear()
                term.schedule = Schedule()
            if term.schedule.exhausted:
                timers = group.machine.timers.by_id.freeze()
                topics = {topic for topic in timers.counts if not group.machine.is_dormant(topic)} - term.refused
                self._host.steps.run(term.schedule.fill(timers, topics))
            if now >= term.not_before and not term.busy:
                self._release(group, term, now, now_ms)

    def _release(self, group: PaxosGroup, term: _Term, now: float, now_ms: int) -> None:
        """Propose one command with due timers, if there are any."""
        timers, schedule = group.machine.timers.by_id, term.schedule
        batches, messages = Batches(now_ms), TimerMessages(group, self._values, self)
        keys: dict[bytes, bytes] = {}  # by id
        for _ in range(VISITS_PER_TURN):
            key = schedule.first()
            if key is None or due_ms_of(key) > now_ms:
                break
            id_ = id_of(key)
            timer = timers.get(id_)
            if timer is None or id_ in keys or firing_key(id_, timer) != key:  # ended, a duplicate, or a reused id
                schedule.pop()
                continue
            log = group.machine.partitions.get((timer.topic, timer.partition))  # None if the topic was deleted
            if timer.topic in self._set_aside or timer.topic in term.refused or (log is not None and log.frozen):
                schedule.pop()
                continue
            try:
                batch = self._message(group, id_, timer, messages)
                if batch and log is not None and log.open:
                    batches.add(timer.topic, timer.partition, batch, log.batch_bytes_max)
            except Exception as error:  # noqa: BLE001 - passed to the scope
                schedule.add(keys.values())
                self._fail_topic(timer.topic, error)
                return
            if batch is None:
                term.reading, term.not_before = True, now + RETRY_S
                messages.read_ahead(map(id_of, schedule.upcoming(READ_AHEAD_TIMERS)))
                break
            schedule.pop()
            keys[id_] = key
            self._late_ms = max(self._late_ms, now_ms - timer.due_ms)
            full = batches.size >= COMMAND_BYTES or messages.decoded_bytes >= DECODED_BYTES_PER_TURN
            if full or len(keys) >= (1 if term.single else TIMERS_PER_COMMAND):
                break
        if keys:
            self._submit(group, term, keys, batches, now_ms)

    def _fail_topic(self, topic: TopicId, error: Exception) -> None:
        self._set_aside.add(topic)
        subject = Subject(Kind.TOPIC, "delayed messages", topic=topic)
        Scope(self._host.scopes, subject, restart=partial(self._restart_topic, topic)).fail(error)

    def _restart_topic(self, topic: TopicId) -> None:
        self._set_aside.discard(topic)
        for term in self._terms.values():
            term.schedule = Schedule()
        self.wake()

    def _message(self, group: PaxosGroup, id_: bytes, timer: Timer, messages: TimerMessages) -> Buffer | None:
        """Return the batch to publish: empty if it is lost, None while it is being read."""
        batch = messages.read(id_, timer)
        if not isinstance(batch, CorgiError):
            return batch
        if batch.code != "record-lost":
            return None
        self._report_lost(group, batch.message)
        return b""

    def _report_lost(self, group: PaxosGroup, reason: str) -> None:
        self._host.note("timer-lost", group.id, reason)
        self._host.count("timers_lost")

    def _hold_back(self, group: PaxosGroup, term: _Term, id_: bytes, *, error: int) -> None:
        """Let the timers of a topic wait, because it has refused the message of this one."""
        timer = group.machine.timers.by_id.get(id_) if group.is_serving else None
        if timer is None:
            return
        term.refused.add(timer.topic)
        term.refused_until = self._host.clock.now() + REFUSED_RETRY_S
        topic = self._host.meta.topics.by_id.get(timer.topic)
        name = timer.topic if topic is None else topic.name
        text = f"the delayed messages of {name} wait, because it refuses one of them ({BY_NUMBER[error].code})"
        remedy = f"raise its max_batch_bytes, or cancel the timer {name}/{timer.partition}/{public_id(id_).hex()}"
        self._host.note("timer-refused", group.id, f"{text}: {remedy}")

    def _submit(self, group: PaxosGroup, term: _Term, keys: dict[bytes, bytes], batches: Batches, now_ms: int) -> None:
        def decided(outcome: Outcome) -> None:
            term.busy = False
            term.single = bool(outcome.error) and (outcome.error == UNSETTLED or not BY_NUMBER[outcome.error].retryable)
            if not outcome.error:
                self._released += batches.count
                return
            if not term.single:
                pause_s = DISK_FULL_RETRY_S if outcome.error == DISK_FULL else RETRY_S
                term.not_before = self._host.clock.now() + pause_s
            elif len(keys) == 1 and outcome.error not in (UNSETTLED, TOPIC_FROZEN):  # the topic's settings have changed
                self._hold_back(group, term, *keys, error=outcome.error)
            term.schedule.add(keys.values())

        term.busy = True
        ended = encode_ended(keys, now_ms, cancelled=False)
        timers = group.machine.timers.by_id
        named = [(id_, timer.offset) for id_ in keys if is_named(id_) and (timer := timers.get(id_))]
        body = encode_data(
            [*batches.take(), (DELAY, int(group.id), ended)], [guard_timers_at(named)] if named else WHOLE
        )
        self._host.submit(group.id, CommandKind.DATA, body, decided, timeout_s=SUBMIT_TIMEOUT_S)

    @override
    def sums(self) -> dict[str, float]:
        return {"timers_released": float(self._released)}

    @override
    def gauges(self) -> dict[str, float]:
        pending = sum(len(group.machine.timers.by_id) for group in self._host.groups if group.is_serving)
        return {"timers": float(pending), "timers_late_max_ms": float(self._late_ms)}
