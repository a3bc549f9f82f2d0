"""Requests of topics with queues, at the nodes that lead their partitions.

Whoever leads hands out; settlements are records in the log. A worker is told of in the log before it gets anything, so
that the next leader knows who may have messages in hand:

1. The leader dies. Its workers attach to the next one, and tell what they have.
2. Until each of them has, or was silent for as long as it may be, nobody gets anything of that group's.
3. A worker that hears nothing from a leader for as long lets its messages go by itself; and a leader answers signs of
   life only behind a barrier, so one that is none any more cannot keep workers.

Invariant: of each queue at most one worker that is alive has messages of one consumer group.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import partial
from math import inf
from typing import Protocol, cast

from corgi.base.batch import check_batch
from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import BY_NUMBER, CHECKPOINT_MOVED, CONSUMER_FENCED, NOT_LEADER, OK, TIMEOUT, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, TopicId
from corgi.base.limits import COMMAND_BYTES_MAX
from corgi.base.ports import ClientSession
from corgi.broker.queues.counting import count_queues, find_queue
from corgi.broker.queues.keys import name_of
from corgi.broker.queues.leading import BEGIN_S, LOOK_S, NOTE_S, Leading
from corgi.broker.queues.partition import GroupWork, Partition
from corgi.broker.queues.workers import Session, Worker
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Handler, Service, plain
from corgi.broker.service.validation import check_writable
from corgi.state.commands import guard_producer_at
from corgi.state.outcomes import Outcome
from corgi.state.settled import SettledKey, Settlement, encode_settlement, ranges_of
from corgi.wire import queue_messages as q

CLOSED_GRACE_S = 3.0  # a worker whose connection broke may come back on another within this time
WORKERS_MAX = 100_000  # of one connection
GONE = "its consumer is gone"  # why a try has failed
RECENT_SHARE = 1 / 3  # of a session: for so long it is enough that the node was confirmed as the leader


class Attached(Protocol):
    def __call__(self, error: int, text: str, led_before_ms: int = 0, term: int = 0, awaited: bool = False) -> None: ...


class Settling(Protocol):
    """Answers who has settled messages: with the offsets of the results, and their time."""

    def __call__(self, error: int, text: str = "", stored: tuple[Offset, ...] = (), time_ms: int = -1) -> None: ...


class Finding(Protocol):
    """Answers who looks for queues: how many there are, and those found."""

    def __call__(self, error: int, text: str = "", queues: int = 0, found: tuple[q.QueueInfo, ...] = ()) -> None: ...


class Queues(Service):
    """Hands out messages, and takes settlements."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, leading: Leading) -> None:
        self._host = host
        self._router = router
        self._leading = leading
        self._workers: dict[ClientSession, dict[int, Worker]] = {}
        self._heard: dict[ClientSession, float] = {}
        self._lost: dict[Worker, float] = {}  # without a connection, and until when they are waited for
        self._look_at = 0.0
        leading.when_ended.append(self._ended)

    def handlers(self) -> Mapping[type, Handler]:
        return {
            q.Work: plain(self.work),
            q.SettleMessages: cast("Handler", self.settle),
            q.StopWork: plain(self.stop),
            q.StillWorking: plain(self.still_working),
            q.FindQueues: plain(self.find),
        }

    # -- beginning ----------------------------------------------------------------------------------------------------

    def work(self, client: ClientSession, correlation: int, message: q.Work) -> None:
        """Answers WorkReply when the worker may get messages."""
        self._heard[client] = self._host.clock.now()

        def answer(error: int, text: str = "", led_before_ms: int = 0, term: int = 0, awaited: bool = False) -> None:
            if not client.closed:
                client.reply(correlation, q.WorkReply(error, text, led_before_ms, term, awaited))

        def begin(part: Partition) -> None:
            if client.closed:
                return  # nobody would notice that it is gone
            check_queues(part)
            if len(self._workers.get(client, ())) >= WORKERS_MAX:
                raise CorgiError("too-many-subscriptions", f"a connection has at most {WORKERS_MAX} workers")
            self._attach(part, client, message, answer)

        self._leading.at(message.topic, message.partition, begin, answer)

    def _attach(self, part: Partition, client: ClientSession, message: q.Work, answer: Attached) -> None:
        queue = None if message.queue is None else name_of(message.queue)
        session = message.session or message.worker
        said = Session(client, message.number, message.room, message.session_ms, session)
        work = self._leading.group_work(part, message.group)
        worker = self._welcome(work, message, queue, said)
        self._workers.setdefault(client, {})[message.number] = worker
        if queue is not None:
            before = cast("Worker | None", work.dispatch.read(worker))
            if before is not None and before is not worker:
                before.end(CONSUMER_FENCED, "another reader has taken the queue over")

        now = self._host.clock.now()
        led_at = work.confirmed.get(session, -inf)
        recent = now - led_at < message.session_ms / 1000 * RECENT_SHARE

        def ready(error: int = OK, text: str = "") -> None:
            if worker.ended or worker.said is not said:
                answer(NOT_LEADER, "the worker has ended, or was attached again")
                return
            if error:  # it may come back, with what it has in hand
                self._workers.get(client, {}).pop(message.number, None)
                self._lost[worker] = self._host.clock.now() + message.session_ms / 1000
                answer(error, text)
                return
            since = led_at if recent else now
            work.confirmed[session] = max(since, work.confirmed.get(session, since))
            worker.ready, worker.named_at = True, self._host.clock.now()
            answer(OK, "", int((now - since) * 1000), int(part.ballot), session in work.absent)
            self._leading.schedule.wake(worker)
            work.stir()

        def passed(outcome: Outcome) -> None:
            ready(outcome.error, outcome.detail)

        told = self._leading.settled(part, message.group).workers.get(session)
        if told == message.session_ms and session not in work.leaving:
            if recent:
                ready()
            else:  # else one that is no leader any more would keep the worker's messages from others
                self._host.submit(part.group, CommandKind.BARRIER, b"", passed, timeout_s=NOTE_S)
        else:
            work.leaving.discard(session)
            joined = Settlement(joined=((session, message.session_ms),), start=message.start)
            self._leading.note(part, message.group, joined, ready)

    def _welcome(self, work: GroupWork, message: q.Work, queue: int | None, said: Session) -> Worker:
        """The worker, new or come back. Raises CorgiError if it cannot be one, for now or any more."""
        worker = work.workers.get((message.worker, queue))
        if worker is None:
            worker = work.workers[message.worker, queue] = Worker(work, message.worker, queue, said)
            work.sessions[said.name] += 1
            work.dispatch.keep(worker, [offset for offset in message.held if not work.dispatch.settled.has(offset)])
            return worker
        if said.number < worker.said.number:  # it was on its way for long, and tells of what was in hand then
            raise CorgiError("consumer-fenced", "the worker was attached again since")
        if worker.ended:
            if queue is None:
                raise CorgiError("unsettled", "what the worker had is about to be given to others")
            raise CorgiError("consumer-fenced", "another reader has taken the queue over")
        self._lost.pop(worker, None)
        self._workers.get(worker.client, {}).pop(worker.said.number, None)
        worker.come_back(said)
        settled = work.dispatch.settled
        held = [offset for offset in message.held if not settled.has(offset)]
        work.dispatch.give_back(worker, frozenset(held))
        if said.name in work.absent:  # what it told first was on its way for long: it may have got more since
            work.dispatch.keep(worker, held)
        return worker

    # -- settling -----------------------------------------------------------------------------------------------------

    def settle(self, client: ClientSession, correlation: int, message: q.SettleMessages, payload: memoryview) -> None:
        """Answers SettleMessagesReply when it is in the log."""
        self._heard[client] = self._host.clock.now()

        def answer(error: int, text: str = "", stored: tuple[Offset, ...] = (), time_ms: int = -1) -> None:
            if not client.closed:
                client.reply(correlation, q.SettleMessagesReply(error, text or _meaning(error), stored, time_ms))

        def go(part: Partition) -> None:
            check_queues(part)
            self._settle(part, client, message, self._results(part, message, payload), answer)

        self._leading.at(message.topic, message.partition, go, answer)

    def _results(
        self, part: Partition, message: q.SettleMessages, payload: memoryview
    ) -> list[tuple[TopicId, int, memoryview | bytes]]:
        appends: list[tuple[TopicId, int, memoryview | bytes]] = []
        at = 0
        for topic, partition, length in message.results:
            batch = payload[at : at + length]
            at += length
            if check_batch(batch).producer_id >= 0:
                raise CorgiError("invalid-argument", "results name no producer: what they settle tells them apart")
            place = self._router.to_write(topic, partition)
            check_writable(place, batch)
            if place.group != part.group:
                hint = "create the topic of the results with colocate_with=<topic with the queues>"
                raise CorgiError(
                    "invalid-argument", "the results lie in another Paxos group than the message", hint=hint
                )
            appends.append((topic, partition, batch))
        return appends

    def _settle(
        self,
        part: Partition,
        client: ClientSession,
        message: q.SettleMessages,
        appends: list[tuple[TopicId, int, memoryview | bytes]],
        answer: Settling,
    ) -> None:
        now_ms = self._host.wall_ms()
        tries = self._leading.settled(part, message.group).tries
        again = [
            (offset, now_ms + delay_ms, 1 + (tries[offset].attempts if offset in tries else 0))
            for offset, delay_ms in message.again
        ]
        told = Settlement(
            ranges_of(message.done),
            tuple(again),
            message.reopened,
            once=bool(appends),
            by=message.worker,
            why=message.reasons,
        )
        count = len(appends)

        def applied(outcome: Outcome) -> None:
            work = part.works.get(message.group)
            if outcome.error == CHECKPOINT_MOVED and work is not None:  # done before: the worker lets go of it too
                work.dispatch.settled = self._leading.settled(part, message.group)
                work.dispatch.done(filter(work.dispatch.settled.has, message.done), client)
                work.stir()
            if outcome.error:
                answer(outcome.error, outcome.detail)
                return
            if work is not None:
                work.dispatch.settled = self._leading.settled(part, message.group)
                work.dispatch.done(message.done, client)
                for offset, delay_ms in message.again:
                    unsure = work.dispatch.failed(offset, self._leading.steady_ms() + delay_ms)
                    if unsure is not None:
                        cast("Worker", unsure).ask_anew()
                if message.reopened:
                    self._leading.open_again(work, min(message.reopened))
                work.stir()
            part.trim()
            answer(OK, "", tuple([result.base_offset for result in outcome.appends[:count]]), outcome.timestamp_ms)

        batch = encode_settlement(SettledKey(message.group, message.topic, message.partition), told, now_ms)
        everything = [*appends, (CHECKPOINTS, int(part.group), batch)]
        body = encode_data(everything, [guard_producer_at(0, 0)] if appends else ())
        if len(body) > COMMAND_BYTES_MAX:
            raise CorgiError("record-too-large", f"results of {len(body)} bytes, {COMMAND_BYTES_MAX} are the most")
        self._host.submit(part.group, CommandKind.DATA, body, applied, timeout_s=timeout_s(message.timeout_ms))

    # -- ending -------------------------------------------------------------------------------------------------------

    def stop(self, client: ClientSession, correlation: int, message: q.StopWork) -> None:
        self._heard[client] = self._host.clock.now()
        for number in message.numbers:
            worker = self._workers.get(client, {}).pop(number, None)
            if worker is not None:
                worker.at.dispatch.give_back(worker)
                self._forget(worker)
        client.reply(correlation, q.StopWorkReply())

    def still_working(self, client: ClientSession, correlation: int, message: q.StillWorking) -> None:
        """Answered by who still leads."""
        workers = self._workers.get(client, {})
        for number in message.whole:
            if (worker := workers.get(number)) is not None and worker.at.absent.pop(worker.said.name, None) is not None:
                worker.at.stir()
        for number, offset in message.begun:
            if (worker := workers.get(number)) is not None:
                worker.begins(offset)
        ended = tuple([number for number in message.numbers if number not in workers or workers[number].ended])
        left = {workers[number].at.part.group for number in message.numbers if number in workers}
        failed, now = False, self._host.clock.now()
        for number in workers.keys() & message.numbers:
            workers[number].named_at = now

        def passed(outcome: Outcome, group: GroupId) -> None:
            nonlocal failed
            failed = failed or bool(outcome.error)
            left.discard(group)
            if not left and not client.closed and not failed:
                self._heard[client] = self._host.clock.now()
                for number in message.numbers:
                    if (worker := workers.get(number)) is not None:
                        worker.at.confirmed[worker.said.name] = now
                client.reply(correlation, q.StillWorkingReply(ended))

        if not left:
            client.reply(correlation, q.StillWorkingReply(ended))
        for group in sorted(left):
            done = partial(passed, group=group)
            self._host.submit(group, CommandKind.BARRIER, b"", done, timeout_s=BEGIN_S)

    def client_closed(self, client: ClientSession) -> None:
        self._heard.pop(client, None)
        now = self._host.clock.now()
        for worker in self._workers.pop(client, {}).values():
            worker.at.confirmed.pop(worker.said.name, None)
            self._lost[worker] = now + min(worker.said.silent_ms / 1000, CLOSED_GRACE_S)

    def _expire(self, worker: Worker) -> None:
        """It is dead. What it had begun counts as a try, or one message could kill them all; so others get it when that
        is written down. Of orphans it has said which these are; of the others it may be any."""
        work = worker.at
        worker.ended = True
        tries = work.dispatch.settled.tries
        again = [
            (offset, 0, 1 + (tries[offset].attempts if offset in tries else 0))
            for offset in work.dispatch.begun(worker)
            if offset not in tries or not tries[offset].orphaned or offset in worker.begun
        ]
        place = work.part.log.topic, work.part.log.partition

        def noted(error: int = OK, _text: str = "") -> None:
            if error and self._leading.partitions.get(place) is work.part:  # the disk is full, perhaps
                self._lost[worker] = self._host.clock.now() + LOOK_S
                return
            self._host.count("queue_workers_lost")
            work.dispatch.give_back(worker)
            self._forget(worker)

        if again:
            why = tuple([(offset, GONE) for offset, _, _ in again])
            self._leading.note(work.part, work.name, Settlement(tries=tuple(again), why=why), noted)
        else:
            noted()

    def _forget(self, worker: Worker) -> None:
        """It has nothing in hand any more, and gets nothing."""
        work = worker.at
        worker.ended = True
        work.dispatch.leave(worker)
        work.idle.pop(worker, None)
        if work.workers.get((worker.name, worker.queue)) is worker:
            del work.workers[worker.name, worker.queue]
            session = worker.said.name
            work.sessions[session] -= 1
            if not work.sessions[session]:
                del work.sessions[session]
                work.confirmed.pop(session, None)
                if session in work.dispatch.settled.workers:
                    work.leaving.add(session)
                    self._leading.note(work.part, work.name, Settlement(left=(session,)))
        work.stir()

    def _ended(self, part: Partition, error: int, text: str) -> None:
        """This node does not lead the partition any more, or it is gone."""
        for work in part.works.values():
            for worker in work.workers.values():
                worker.end(error, text)
                self._lost.pop(worker, None)
                mine = self._workers.get(worker.client)
                if mine is not None and mine.get(worker.said.number) is worker:
                    del mine[worker.said.number]

    # -- looking ------------------------------------------------------------------------------------------------------

    def find(self, client: ClientSession, correlation: int, message: q.FindQueues) -> None:
        """Answered when all keys are read."""

        def answer(error: int, text: str = "", queues: int = 0, found: tuple[q.QueueInfo, ...] = ()) -> None:
            if not client.closed:
                client.reply(correlation, q.FindQueuesReply(error, text or _meaning(error), queues, found))

        deadline = self._host.clock.now() + timeout_s(message.timeout_ms)

        def go(part: Partition) -> None:
            check_queues(part)
            self._host.steps.run(self._find(part, message, deadline, answer))

        self._leading.at(message.topic, message.partition, go, answer)

    def _find(self, part: Partition, message: q.FindQueues, deadline: float, answer: Finding) -> Iterator[None]:
        work = self._leading.group_work(part, message.group)
        while not part.whole:
            self._leading.schedule.wake(part)
            if self._host.clock.now() >= deadline or part.log.open is False:
                answer(TIMEOUT)
                return
            yield
        if message.queue is not None:
            answer(OK, "", 1, find_queue(work, name_of(message.queue), message.most))
            return
        found = yield from count_queues(work, message.most)
        answer(OK, "", *found)

    # -- facts and time -----------------------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        """Workers that are dead, or forgotten by a client that goes on with others."""
        if now < self._look_at or not (self._workers or self._lost):
            return
        self._look_at = now + LOOK_S
        for client, workers in list(self._workers.items()):
            heard_at = self._heard.get(client, now)
            for number, worker in list(workers.items()):
                since = min(heard_at, worker.named_at) if worker.ready else heard_at
                if (now - since) * 1000 > worker.said.silent_ms:
                    del workers[number]
                    worker.end(CONSUMER_FENCED, "the worker was silent for too long")
                    self._expire(worker)
        for worker in [worker for worker, until in self._lost.items() if now >= until]:
            del self._lost[worker]
            self._expire(worker)

    def next_deadline(self) -> float | None:
        return self._look_at if self._workers or self._lost else None

    def gauges(self) -> dict[str, float]:
        return {"queue_workers": float(sum(map(len, self._workers.values())))}


def check_queues(part: Partition) -> None:
    """Raises CorgiError "invalid-argument"."""
    if not part.queues:
        raise CorgiError(
            "invalid-argument", "the topic has no queues", hint="create it with queues=True; --config queues=true"
        )


def _meaning(error: int) -> str:
    return BY_NUMBER[error].meaning if error else ""
