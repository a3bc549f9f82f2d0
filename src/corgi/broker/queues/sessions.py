"""Workers of queue topics, at the leader of their partition: attaching, heartbeats and expiry.

A worker's session is written to the log before it receives anything, so that the next leader knows who may have
messages in flight:

1. The leader dies. Its workers attach to the next leader and report their messages in flight.
2. The group receives nothing until every session has done so or has timed out.
3. A worker that hears from no leader for a session timeout releases its messages. A leader's answer to a heartbeat
   counts from a barrier, so a deposed leader cannot keep workers alive.

Invariant: for each queue and consumer group, at most one live worker has messages in flight.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from math import ceil, inf
from typing import Any, Protocol, cast, override

from corgi.base.errors import CONSUMER_FENCED, NOT_LEADER, OK, CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.settlements import NO_ATTEMPTS_LEFT, Verdict
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import logged_in
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.names import KEYLESS
from corgi.broker.queues.cancellation_marks import is_marked
from corgi.broker.queues.heartbeat_barriers import HeartbeatBarriers, Tenure
from corgi.broker.queues.led_partitions import BEGIN_S, CHECK_S, REQUEST_WEIGHT, LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.rules import may_work
from corgi.broker.queues.settlement.leasing import PATIENCE_S, Leasing
from corgi.broker.queues.transitions import State, transition
from corgi.broker.queues.workers import Attachment, Worker
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.steps import STEP, in_steps
from corgi.core.state.consumers.group_uses import check_first_worker, has_workers_state
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.settlement_records import SettledKey, Settlement
from corgi.wire import queue_messages as q

CLOSED_GRACE_S = 3.0  # a worker whose connection broke may attach on another one within this time
WORKERS_MAX = 100_000  # of one connection
GONE = "its consumer is gone"  # the recorded reason of an attempt whose worker died
RECENT_SHARE = 1 / 3  # for this fraction of a session timeout, a confirmation of leadership need not be repeated
PATIENT_SESSION_MS = 3_000  # with such a session timeout, the answer to a heartbeat may wait for a tick
DATED_SHARE = 0.1  # of the session timeout: the oldest barrier that answers a dated heartbeat
EXPIRIES_AT_ONCE = 250
SOON_S = 1.0  # between scans of all clients for sessions that may time out
RECONFIRM_S = 0.5  # after this, a worker that reports a settled message is asked whether it still has it


class Attached(Protocol):
    def __call__(self, error: int, text: str, *details: Any) -> None:
        """Reply with these fields of a WorkReply."""


class WorkerSessions(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions, revocations: Revocations, leasing: Leasing) -> None:
        self.when_changed: list[Callable[[Worker], None]] = []  # a worker has been attached or removed
        self._host = host
        self._led = led
        self._revocations = revocations
        self._leasing = leasing
        self._workers: dict[ClientSession, dict[int, Worker]] = {}
        self._heard: dict[ClientSession, float] = {}
        self._expiry_check_at: dict[ClientSession, float] = {}  # none of the client's workers times out before then
        self._checks_soon: dict[ClientSession, None] = {}  # includes each client whose check is before ``_soon_until``
        self._soon_until = -inf
        self._lost: dict[Worker, float] = {}  # workers without a connection, and until when they are waited for
        self._reconfirm_at: dict[Worker, float] = {}
        self._heartbeat_barriers = HeartbeatBarriers(host)
        led.when_ticked.append(self._tick)
        led.when_ended.append(self._ended)
        led.when_reset.append(self._reset)

    # -- attaching ----------------------------------------------------------------------------------------------------

    @handles(q.Work, permission=may_work, messaging=True)
    def work(self, client: ClientSession, correlation: int, message: q.Work) -> None:
        """Attach a worker, and reply once it may receive messages."""
        self.heard(client)

        def answer(error: int, text: str, *details: Any) -> None:
            if not client.closed:
                client.reply(correlation, q.WorkReply(error, text, *details))

        def begin(part: Partition) -> None:
            if client.closed:
                return  # its disconnect has been handled already, so the worker would never expire
            if len(self._workers.get(client, ())) >= WORKERS_MAX:
                raise CorgiError("too-many-subscriptions", f"a connection can have at most {WORKERS_MAX} workers")
            self._attach(part, client, message, answer)

        self._led.with_partition(message.topic, message.partition, begin, answer)

    def heard(self, client: ClientSession) -> None:
        self._heard[client] = self._host.clock.now()

    def _attach(self, part: Partition, client: ClientSession, message: q.Work, answer: Attached) -> None:
        index = index_of(part)
        machine, key = (
            self._host.groups[part.group].machine,
            SettledKey(message.group, message.topic, message.partition),
        )
        if not has_workers_state(machine.settled, key):  # the state checks this again, in case a subscriber joins now
            check_first_worker(machine.cursors, key)
        if message.queue is not None and index.priorities > 1:
            text = "a single queue cannot be read in a topic with priorities"
            raise CorgiError("invalid-argument", text, hint="use mq.run or mq.receiver, which take from all queues")
        queue = None if message.queue is None else index.hash_of(message.queue)
        session = message.session or message.worker
        delegated = message.held if message.delegated else ()
        attachment = Attachment(
            client, message.number, message.room, message.session_ms, session, delegated,
            message.sleeps, message.delegated, message.attempts_max,
            message.host, message.release, message.declaration, message.resets if message.held else -1,
        )  # fmt: skip
        work = self._led.consumers_of(part, message.group)
        worker = self._welcome(work, message, queue, attachment)
        worker.note_continuing(message.continuing)
        if message.named:
            names = {
                at: KEYLESS if one is None else index.name_of(one, priority) for at, one, priority in message.named
            }
            work.dispatch.handover.named(worker, names)
            self._host.count("queue_keys_reported", len(names))
        self._workers.setdefault(client, {})[message.number] = worker
        now = self._host.clock.now()
        self._expiry_check_at[client] = min(self._expiry_check_at.get(client, inf), now + message.session_ms / 1000)
        self._checks_soon[client] = None
        if message.held:
            self._reconfirm_at[worker] = now + RECONFIRM_S
        if queue is not None:
            before = cast("Worker | None", work.dispatch.delivery.add_reader(worker))
            part.add_reader(queue, work)
            if before is not None and before is not worker:
                before.end(CONSUMER_FENCED, "another reader has taken over the queue")

        def ready(error: int, text: str, led_at: float) -> None:
            if worker.ended or worker.attachment is not attachment:
                answer(NOT_LEADER, "the worker has ended or was attached again")
                return
            if error:  # it may attach again with its messages in flight
                self._workers.get(client, {}).pop(message.number, None)
                self._lost[worker] = self._host.clock.now() + message.session_ms / 1000
                answer(error, text)
                return
            work.confirmed[session] = max(led_at, work.confirmed.get(session, led_at))
            worker.ready, worker.named_at = True, self._host.clock.now()
            resets = self._led.settled(part, work.name).resets
            if attachment.held_resets < 0:
                worker.attachment = attachment._replace(held_resets=resets)
            led_before_ms, awaited = int((now - led_at) * 1000), session in work.absent
            answer(OK, "", led_before_ms, int(part.ballot), awaited, resets, message.sleeps, worker.to_cancel())
            self._led.schedule.wake(worker)
            work.wake_consumers()
            for changed in self.when_changed:
                changed(worker)

        self._confirm(worker, attachment, message.start, ready)

    def _confirm(
        self, worker: Worker, attachment: Attachment, start: int, ready: Callable[[int, str, float], None]
    ) -> None:
        """Call ``ready`` once the session is in the log, with a time at which this node was certainly the leader.

        Without that proof a deposed leader could keep a worker's messages from others. The workers of a session share
        one command.
        """
        work, session, now = worker.at, attachment.session, self._host.clock.now()
        in_log = self._led.settled(work.part, work.name).workers.get(session) == attachment.timeout_ms
        in_log = in_log and session not in work.leaving
        led_at = work.confirmed.get(session, -inf)
        if in_log and now - led_at < attachment.timeout_ms / 1000 * RECENT_SHARE:
            ready(OK, "", led_at)
            return
        waiting = work.confirming.get(session)
        if waiting is not None:  # decide again when the command in progress has finished

            def again(error: int, text: str, _led_at: float) -> None:
                if error or worker.ended or worker.attachment is not attachment:
                    ready(error, text, now)
                else:
                    self._confirm(worker, attachment, start, lambda error, text, at: ready(error, text, min(at, now)))

            waiting.append(again)
            return
        waiting = work.confirming[session] = [ready]

        def confirmed(error: int, text: str) -> None:
            del work.confirming[session]
            self._leave_if_empty(work, session)
            if len(waiting) == 1:
                ready(error, text, now)
            else:
                self._host.steps.run(in_steps(waiting, partial(_resume, error, text, now)))

        if in_log:
            group, ballot = work.part.group, work.part.ballot
            self._host.barrier(group, lambda one: confirmed(one.error, one.detail), timeout_s=BEGIN_S, fence=ballot)
        else:
            work.leaving.discard(session)
            joined = Settlement(joined=((session, attachment.timeout_ms),), start=start)
            self._led.write_settlement(work.part, work.name, joined, confirmed)

    def _welcome(self, work: GroupConsumers, message: q.Work, queue: int | None, attachment: Attachment) -> Worker:
        """Return the worker, new or attached again. Raises CorgiError if it cannot be attached."""
        worker = cast("Worker | None", work.workers.get((message.worker, queue)))
        if worker is None:
            worker = work.workers[message.worker, queue] = Worker(work, message.worker, queue, attachment)
            work.sessions[attachment.session] += 1
            if queue is None:
                work.resume_scan()
                work.pooled += 1
            worker.inherited.update(message.held)
            work.dispatch.handover.keep(worker, message.held, message.held_unordered)
            if message.held and not message.withdrawn:
                self._revocations.inherited(worker)
            return worker
        if attachment.number < worker.attachment.number:  # a delayed request, whose ``held`` is out of date
            raise CorgiError("consumer-fenced", "the worker has been attached again since")
        if worker.ended:
            if queue is None:
                raise CorgiError("unsettled", "the worker's messages are about to be given to others")
            raise CorgiError("consumer-fenced", "another reader has taken over the queue")
        self._lost.pop(worker, None)
        self._workers.get(worker.client, {}).pop(worker.attachment.number, None)
        worker.reattach(attachment)
        spent = worker.spent(message.spent, withdrawn=message.withdrawn)
        held = frozenset(message.held)
        returns_some = not held.issuperset(worker.out)
        work.dispatch.returns.give_back(worker, held, locked=False, spent=spent)
        if returns_some:  # the isolation of a suspect may have kept them from starting there
            work.wake_idle_before(worker)
        if attachment.session in work.absent:  # its first request may have been delayed, and it has more by now
            work.dispatch.handover.keep(worker, message.held, message.held_unordered)
        self._revocations.attached(worker, withdrawn=message.withdrawn)
        return worker

    # -- heartbeats and leaving ---------------------------------------------------------------------------------------

    @handles(q.StopWork, permission=logged_in, messaging=True)
    def stop(self, client: ClientSession, correlation: int, message: q.StopWork) -> None:
        self.heard(client)
        for number in message.numbers:
            if (worker := self._workers.get(client, {}).pop(number, None)) is not None:
                self._remove(worker, message.spent)
        client.reply(correlation, q.StopWorkReply())

    @handles(q.StillWorking, permission=logged_in, messaging=True)
    def still_working(self, client: ClientSession, correlation: int, message: q.StillWorking) -> None:
        """Answer a heartbeat once barriers have shown that this node leads, or has led very recently."""
        workers = self._workers.get(client, {})
        _take_reports(workers, message)
        numbers = message.numbers + message.asleep
        ended = tuple([number for number in numbers if number not in workers or workers[number].ended])
        failed, now = False, self._host.clock.now()
        for worker in filter(None, map(workers.get, numbers)):
            worker.named_at = now
        named = list(filter(None, map(workers.get, message.numbers)))
        left = {Tenure(worker.at.part.group, worker.at.part.ballot) for worker in named}
        timeout_ms = min([worker.attachment.timeout_ms for worker in named], default=0)
        if message.dated:
            age_ms = ceil(1000 * min(now - self._heartbeat_barriers.led_at(left, now), timeout_ms))
            if age_ms <= DATED_SHARE * timeout_ms:
                self.heard(client)
                client.reply(correlation, q.StillWorkingReply(ended, age_ms))
                return

        def passed(outcome: Outcome, tenure: Tenure) -> None:
            nonlocal failed
            failed = failed or bool(outcome.error)
            left.discard(tenure)
            if not left and not client.closed and not failed:
                self.heard(client)
                for worker in named:
                    if not worker.ended:
                        worker.at.confirmed[worker.attachment.session] = now
                client.reply(correlation, q.StillWorkingReply(ended))

        if not left:
            client.reply(correlation, q.StillWorkingReply(ended))
        urgent = bool(message.begun or message.whole) or timeout_ms < PATIENT_SESSION_MS
        for tenure in sorted(left):
            self._heartbeat_barriers.confirm(tenure, partial(passed, tenure=tenure), urgent=urgent)

    @override
    def client_closed(self, client: ClientSession) -> None:
        self._heard.pop(client, None)
        self._expiry_check_at.pop(client, None)
        self._checks_soon.pop(client, None)
        now = self._host.clock.now()
        for worker in self._workers.pop(client, {}).values():
            worker.at.confirmed.pop(worker.attachment.session, None)
            self._lost[worker] = now + min(worker.attachment.timeout_ms / 1000, CLOSED_GRACE_S)

    def _expire(self, worker: Worker) -> None:
        """Remove a dead worker.

        A message that it ran in isolation uses an attempt, or one poison message could kill every worker. The others
        become suspects without losing one, and those that it reported as started come closer to isolation. Any may
        have started, even behind one whose acknowledgement was not sent yet. Other workers receive the messages only
        once that is in the log. Messages that a reset has revoked start afresh.
        """
        work = worker.at
        worker.ended = True
        if worker.is_revoked():
            self._host.count("queue_workers_lost")
            self._remove(worker)
            return
        if work.part.retrying and any((work.name, offset) in work.part.retrying for offset in worker.out):
            self._lost[worker] = self._host.clock.now() + CHECK_S  # its own report is being written, with a backoff
            return
        if attempts := worker.last_attempts():
            self._bury(worker, attempts)
            return
        tries = work.dispatch.settled.tries
        started = worker.started.keys() & worker.out.keys()
        running_ms = {offset: work.steady_ms() - worker.started[offset] for offset in started}
        work.crashes.keep(tries)
        alone = worker.running_alone()
        work.dispatch.returns.suspect(worker)
        again = []
        for offset in sorted(worker.out):
            tried, state = tries.get(offset), State.STARTED if offset in alone else State.RESERVED
            if state is State.STARTED or tried is None or not tried.suspect:
                again.append(transition(state, Verdict.LAPSE, tried.attempts if tried else 0).entry(offset))
        free = max(self._led.retry_capacity(work.part) - len(tries), 0)
        omitted = set([entry for entry in again if entry[0] not in tries][free:])
        again = [entry for entry in again if entry not in omitted]

        def noted(error: int = OK, _text: str = "") -> None:
            if error and not work.part.ended:  # the disk may be full, or a reset came first
                self._lost[worker] = self._host.clock.now() + CHECK_S
                return
            self._host.count("queue_workers_lost")
            work.crashes.record(running_ms)
            self._remove(worker)

        if again:
            why = tuple([(offset, GONE) for offset, _, _ in again if offset in alone])
            verdicts = tuple([(offset, Verdict.RELEASE) for offset, _, _ in again if offset not in alone])
            settlement = Settlement(tries=tuple(again), why=why, verdicts=verdicts, resets=work.dispatch.settled.resets)
            self._led.write_settlement(work.part, work.name, settlement, noted)
        else:
            noted()

    def _bury(self, worker: Worker, attempts: Mapping[Offset, int]) -> None:
        """Dead-letter a dead worker's last attempts, and then expire it. If that fails, the next consumer does it."""

        def ended(_error: int, _text: str) -> None:
            worker.attachment = worker.attachment._replace(attempts_max=0)
            if not worker.at.part.ended:
                self._expire(worker)

        reasons = dict.fromkeys(attempts, NO_ATTEMPTS_LEFT)
        self._leasing.bury(worker.at, attempts, reasons, holder=worker.name, then=ended, patience_s=PATIENCE_S)

    def _remove(self, worker: Worker, spent: tuple[int, ...] | None = None) -> None:
        """Give a worker's messages to others, and remove its session from the log if it was the last one in it."""
        work = worker.at
        worker.ended = True
        if work.part.ended:
            return
        work.dispatch.returns.give_back(worker, locked=False, spent=worker.spent(spent))
        if work.dispatch.delivery.leave(worker) and worker.queue is not None:
            work.part.remove_reader(worker.queue, work)
        work.idle.pop(worker, None)
        if work.workers.get((worker.name, worker.queue)) is worker:
            del work.workers[worker.name, worker.queue]
            work.pooled -= worker.queue is None
            session = worker.attachment.session
            work.sessions[session] -= 1
            if not work.sessions[session]:
                del work.sessions[session]
                work.confirmed.pop(session, None)
                self._leave_if_empty(work, session)
        work.wake_consumers()
        for changed in self.when_changed:
            changed(worker)

    def _leave_if_empty(self, work: GroupConsumers, session: str) -> None:
        in_log = session in work.dispatch.settled.workers and session not in work.leaving
        if in_log and session not in work.sessions and session not in work.absent and not work.part.ended:
            work.leaving.add(session)
            self._led.write_settlement(
                work.part, work.name, Settlement(left=(session,)), partial(work.sessions_left, (session,))
            )

    def _ended(self, part: Partition, error: int, text: str) -> None:
        self._heartbeat_barriers.tick()  # the ticks stop with the last partition
        if not self._led.partitions:
            self._reconfirm_at.clear()
        uninformed = []
        for work in part.works.values():
            for worker in cast("Iterable[Worker]", work.workers.values()):
                if not worker.ended:
                    worker.ended = True
                    uninformed.append(worker)
                self._lost.pop(worker, None)
                mine = self._workers.get(worker.client)
                if mine is not None and mine.get(worker.attachment.number) is worker:
                    del mine[worker.attachment.number]

        def notify(worker: Worker) -> int:
            worker.notify_ended(error, text)
            return REQUEST_WEIGHT

        if len(uninformed) * REQUEST_WEIGHT <= STEP:
            list(map(notify, uninformed))
        else:  # each costs a socket write
            self._host.steps.run(in_steps(uninformed, notify))

    @staticmethod
    def _reset(work: GroupConsumers) -> None:
        """Tell the workers of a group that was reset to drop their messages.

        Each keeps its queues until it attaches again, stops or times out, because it may not have heard yet.
        """
        for worker in cast("Iterable[Worker]", work.workers.values()):
            worker.ready = False
            worker.request_reattach(CONSUMER_FENCED, "the consumer group was reset")

    # -- time ---------------------------------------------------------------------------------------------------------

    def _tick(self, now: float) -> None:
        """Expire workers that are dead, or that their client no longer names in its heartbeats."""
        self._heartbeat_barriers.tick()
        if now >= self._soon_until:
            until = self._soon_until = now + SOON_S
            self._checks_soon = {client: None for client, at in self._expiry_check_at.items() if at < until}
        for client in [client for client in self._checks_soon if now >= self._expiry_check_at[client]]:
            self._check_client(client, now)
        for worker in [worker for worker, at in self._reconfirm_at.items() if now >= at]:
            if worker.ended or (
                worker.ready and not worker.at.dispatch.handover.awaits_index
            ):  # else its reports are still open
                del self._reconfirm_at[worker]
                self._report_settlements(worker)
                self._reconfirm(worker)
        for worker in [worker for worker, until in self._lost.items() if now >= until][:EXPIRIES_AT_ONCE]:
            del self._lost[worker]
            self._expire(worker)

    def _report_settlements(self, worker: Worker) -> None:
        """Notify a worker of what others have settled for it. It misses a settlement while it is not attached.

        A cancelled job keeps its queue until its consumer settles it.
        """
        if worker.attachment.delegated and worker.ready and not (worker.ended or worker.client.closed):
            settled = self._led.settled(worker.at.part, worker.at.name)
            occupying = {*worker.out, *worker.at.dispatch.handover.unnamed(worker)}
            cancelled = {offset for offset in occupying if settled.has(offset) and is_marked(worker, offset)}
            cancelled.update(occupying.intersection(worker.cancelled_in(settled)))
            cancelled.update(worker.to_cancel())
            held = [offset for offset in worker.attachment.delegated if offset not in cancelled]
            log = worker.at.part.log
            first = 0 if log.settings.settling_groups else log.start  # what retention has deleted may still be running
            done = tuple([offset for offset in held if offset >= first and settled.has(offset)])
            tries = tuple([(offset, tried.attempts) for offset in held if (tried := settled.tries.get(offset))])
            if done or tries:
                worker.client.push(q.Taken(worker.attachment.number, (), tries, settled=done), ())

    @staticmethod
    def _reconfirm(worker: Worker) -> None:
        """Have a worker attach again if it occupies a queue with a settled message.

        Either the message was purged or deleted while its handler runs, or the worker's own acknowledgement overtook
        its report. In the second case nothing else would release the queue. If the queue is unknown, the worker is
        asked for the message's key.
        """
        dispatch = worker.at.dispatch
        if worker.ready and (dispatch.handover.unnamed(worker) or any(map(dispatch.settled.has, worker.out))):
            worker.request_reattach()

    def _check_client(self, client: ClientSession, now: float) -> None:
        workers, heard_at, soonest = self._workers.get(client, {}), self._heard.get(client, now), inf
        for number, worker in list(workers.items()):
            expires_at = worker.expires_at(heard_at)
            if now > expires_at:
                del workers[number]
                worker.end(CONSUMER_FENCED, "the worker's session timed out", timed_out=True)
                self._lost[worker] = now
            else:  # a delivery may shorten its time
                soonest = min(soonest, expires_at, now + worker.attachment.timeout_ms / 1000)
        self._expiry_check_at[client] = soonest

    @override
    def gauges(self) -> dict[str, float]:
        return {"queue_workers": float(sum(map(len, self._workers.values())))}


def _take_reports(workers: Mapping[int, Worker], message: q.StillWorking) -> None:
    """Record which sessions are attached completely, and which messages have started."""
    for worker in filter(None, map(workers.get, message.whole)):
        if worker.at.absent.pop(worker.attachment.session, None) is not None:
            worker.at.schedule()
    for number, jobs in message.continuing:
        if number in workers:
            workers[number].note_continuing(jobs)
    for number, offset, age_ms in message.ages:
        if number in workers:
            workers[number].note_started((offset,), max(age_ms, 0))
    for number, offsets in (*message.started, *[(number, (offset,)) for number, offset in message.begun]):
        if number in workers:
            workers[number].note_started(offsets)


def _resume(error: int, text: str, led_at: float, call: Callable[[int, str, float], None]) -> int:
    call(error, text, led_at)
    return REQUEST_WEIGHT


def index_of(part: Partition) -> KeyIndex:
    """Return the partition's key index. Raises CorgiError "invalid-argument" if its topic has no queues."""
    if part.index is None:
        hint = "create the topic with the kind tasks, jobs, events or inboxes"
        raise CorgiError("invalid-argument", "the topic has no queues", hint=hint)
    return part.index
