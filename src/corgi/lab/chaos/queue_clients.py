"""The clients of the queue topic: a producer of immediate and delayed messages, workers, and single-queue readers.

Delayed messages, including cancelled ones, are recorded as ordinary sends. Workers and readers are recorded like
members of any consumer group.
"""

import asyncio
import time
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, override

from msgspec import structs

from corgi.base.errors import CorgiError
from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.base.topics import partitioners
from corgi.base.topics.partitioners import partition_of
from corgi.client.corgi import Corgi, connect
from corgi.client.publish.timers import Timer
from corgi.client.tasks import start_task
from corgi.lab.chaos.recorder import Recorder
from corgi.lab.chaos.work import REQUEST_TIMEOUT_S, Client, Job
from corgi.lab.chaos.workers import SESSION, ExactlyOnce, Worker
from corgi.lab.history.lines import SendLine, UnfinishedLine
from corgi.lab.history.model import FAILED, OK, OPEN, UNKNOWN

TOPIC = "chaos-queues"
MADE = "chaos-made"  # colocated with TOPIC
RATE = 20.0  # messages per second, independent of the other producers
QUEUES = 40  # a few of them get most messages
READ = 4  # queues that single-queue readers compete for
LATER = 0.2  # share of delayed messages
LATER_S = 6.0  # the longest delay
CANCELLED = 0.4  # share of the delayed messages
CLOSE_S = 0.05  # a cancellation is sent within this time of the due time
SOON_S = 1.0  # a timer due later than this at the end is cancelled
ATTEMPTS = 50  # high enough that no message is dead-lettered
POLL_S = 0.1


class QueueProducer(Client):
    """Publishes to random queues until ``stop`` is set, then waits until no timer is pending."""

    def __init__(self, job: Job, recorder: Recorder, stop: asyncio.Event) -> None:
        super().__init__(job, recorder, stop)
        self._tasks: set[asyncio.Task[None]] = set()
        self._timers: dict[str, SendLine] = {}  # sends of the timers that are stored and not cancelled

    @override
    async def run(self) -> None:
        job = self._job
        async with connect(job.servers, request_timeout=REQUEST_TIMEOUT_S) as mq:
            number = 0
            while not self._stop.is_set():
                number += 1
                task = start_task(self._send(mq, f"{job.name}.{number}"))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
                await asyncio.sleep(self._chance.random() * 2 / RATE)
            if self._tasks:
                await asyncio.wait(self._tasks, timeout=job.patience_s)
            await self._wait_for_timers(mq)
            for send in self._timers.values():
                self._recorder.ended(send)

    async def _send(self, mq: Corgi, name: str) -> None:
        job, chance = self._job, self._chance
        key = f"q{int(QUEUES * chance.random() ** 2)}"
        partition = partition_of(key.encode(), job.partitions, partitioners.DEFAULT)
        later_s = chance.random() ** 2 * LATER_S if chance.random() < LATER else 0.0
        now = time.monotonic()
        send = SendLine(job.name, job.topic, partition, (name,), now, OPEN, key=key)
        if later_s:
            send = structs.replace(send, not_before=now + later_s)
        self._recorder.began(send)
        try:
            if later_s:
                await self._send_later(mq, send, later_s)
                return
            receipt = await mq.publish(job.topic, name.encode(), key=key)
        except CorgiError:
            self._recorder.ended(structs.replace(send, status=UNKNOWN, ended=time.monotonic()))
        else:
            self._recorder.ended(structs.replace(send, status=OK, ended=time.monotonic(), offset=receipt.offset))

    async def _send_later(self, mq: Corgi, send: SendLine, later_s: float) -> None:
        """Publish a delayed message. Raises CorgiError if the outcome is unknown."""
        value, key = send.values[0].encode(), send.key
        if self._chance.random() < 0.5:
            timer = await mq.publish(send.topic, value, key=key, delay=later_s)
        else:
            due = datetime.now(UTC) + timedelta(seconds=later_s)
            timer = await mq.publish(send.topic, value, key=key, deliver_at=due)
        self._timers[timer.id] = structs.replace(send, status=OK, ended=time.monotonic())
        if self._chance.random() < CANCELLED:
            close_s = (self._chance.random() - 0.5) * 2 * CLOSE_S
            await asyncio.sleep(max(0.0, send.not_before - time.monotonic() + close_s))
            await self._cancel(timer)

    async def _cancel(self, timer: Timer) -> None:
        """Cancel a timer, retrying until the outcome is known. A timer that is not in ``_timers`` is already in
        doubt."""
        deadline = time.monotonic() + self._job.patience_s
        status: Literal["failed", "unknown"] = UNKNOWN
        while status == UNKNOWN and time.monotonic() < deadline:
            try:
                await timer.cancel()
                status = FAILED
            except CorgiError as error:
                if error.code == "timer-over":
                    return
                await asyncio.sleep(POLL_S)
        if timer.id in self._timers:
            send = self._timers[timer.id]
            self._timers[timer.id] = structs.replace(send, status=status, ended=time.monotonic())

    def _check_due(self, timer: Timer) -> None:
        """Report a timer that is due later than the skew of agreeing clocks explains."""
        send = self._timers.get(timer.id)
        if send is None or len(self._job.servers.split(",")) < 3:
            return
        latest = send.not_before + (send.ended - send.invoked) + CLOCK_SKEW_MS_MAX / 1000
        if (late_s := timer.due / 1000 - time.time() + time.monotonic() - latest) > 0:
            self._recorder.write(UnfinishedLine(f"the timer of {send.values[0]} is due {late_s:.0f} s too late"))

    async def _wait_for_timers(self, mq: Corgi) -> None:
        """Wait until all timers have fired. Cancel distant ones, and report those that a minority of clocks has set."""
        deadline = time.monotonic() + self._job.patience_s
        problem = "no response"
        while time.monotonic() < deadline:
            try:
                coming = await mq.timers.list(self._job.topic, limit=1_000)
            except CorgiError as error:
                problem = str(error)
            else:
                if not coming.total:
                    return
                problem = f"{coming.total} are pending"
                late = [timer for timer in coming.next if timer.due / 1000 > time.time() + SOON_S]
                for timer in late:
                    self._check_due(timer)
                    await self._cancel(timer)
            await asyncio.sleep(POLL_S)
        self._recorder.write(UnfinishedLine(f"{self._job.name} still waits for delayed messages: {problem}"))


class _QueueWork(Worker):
    """A worker that records a redelivered earlier message under a new process name."""

    attempts = ATTEMPTS

    @override
    def _life(self, message: Any) -> str:
        last, life = self._lives.get(message.key, (-1, 1))
        if message.offset < last:
            life += 1
        self._lives[message.key] = message.offset, life
        return f"{self._job.name}/{life}"


class QueueWorker(_QueueWork):
    """Handles messages of all queues."""

    group = "inbox"


class QueueWorkerOnce(ExactlyOnce, _QueueWork):
    """Produces one result for each message, stored atomically with its acknowledgement."""

    group = "ledger"
    made = MADE


GROUPS = {worker.group: worker.semantics for worker in (QueueWorker, QueueWorkerOnce)}


class QueueReader(_QueueWork):
    """Reads one queue for a while and then another, taking each over from its current consumer."""

    group = "inbox"

    @override
    async def run(self) -> None:
        async with connect(self._job.servers, request_timeout=REQUEST_TIMEOUT_S) as mq:
            while not self._stop.is_set():
                try:
                    async with asyncio.timeout(0.2 + 2 * self._chance.random()):
                        await self._read(mq, f"q{self._chance.randrange(READ)}")
                except TimeoutError:
                    pass
                except CorgiError as error:
                    if error.code not in ("consumer-fenced", "not-delivered"):  # another reader has taken over
                        self._recorder.write(UnfinishedLine(f"{self._job.name}: its queue ended: {error}"))
                await asyncio.sleep(self._chance.random())

    async def _read(self, mq: Corgi, key: str) -> None:
        topic = self._job.topic
        async with mq.queue(topic, key, group=self.group, attempts=ATTEMPTS, session_timeout=SESSION) as queue:
            async for message in queue:
                async with message:
                    await self._work(message)
