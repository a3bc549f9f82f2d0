"""The clients of a chaos run: scheduled producers, consumers and topic administrators.

Each client works until ``stop`` is set and then finishes its pending operations. Clients use only the public SDK and
record their observations, which the history checks interpret.
"""

import asyncio
import time
from collections.abc import Awaitable
from typing import Literal, override

from msgspec import structs

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi, connect
from corgi.client.publish.receipts import PendingReceipt
from corgi.client.tasks import start_task
from corgi.lab.chaos.queue_clients import QueueProducer, QueueReader, QueueWorker, QueueWorkerOnce
from corgi.lab.chaos.recorder import Recorder
from corgi.lab.chaos.work import REQUEST_TIMEOUT_S, Client, Job, name_of
from corgi.lab.chaos.workers import AtLeastOnce, AtMostOnce, ExactlyOnce, ExactlyOnceAcross
from corgi.lab.history.lines import CallLine, EndLine, ReadLine, SendLine, UnfinishedLine
from corgi.lab.history.model import FAILED, OK, OPEN, REFUSED, UNKNOWN

PUBLISH_TIMEOUT_S = 20.0
TICK_S = 0.001
KEYS = 16
NEAR = 0.8  # probability that a random reader starts within the last NEAR_RECORDS records of a partition
NEAR_RECORDS = 500
VISIT_RECORDS = 1_000  # per subscription; without a limit, random readers would dominate a long history
EXISTS = "exists"  # the state of a topic's register
type CallStatus = Literal["ok", "refused", "failed", "unknown"]
MAYBE_STORED = "may be stored"  # the phrase by which an error reports that an attempt was sent


class Producer(Client):
    """Publishes to each partition in turn on a fixed schedule. A slow publish does not delay the following ones."""

    ORDERED = True

    def __init__(self, job: Job, recorder: Recorder, stop: asyncio.Event) -> None:
        super().__init__(job, recorder, stop)
        self._sequences = [0] * job.partitions
        self._fill = self._chance.randbytes(job.size).hex()[: job.size]
        self._tasks: set[asyncio.Task[None]] = set()

    @override
    async def run(self) -> None:
        job = self._job
        async with connect(job.servers, publish_timeout=min(PUBLISH_TIMEOUT_S, job.patience_s)) as mq:
            start = time.monotonic()
            number = 0
            while not self._stop.is_set():
                due = start + number / (job.rate * job.partitions)
                if due > time.monotonic():
                    await asyncio.sleep(max(due - time.monotonic(), TICK_S))
                self._publish(mq, number % job.partitions, due)
                number += 1
            if self._tasks:
                await asyncio.wait(self._tasks, timeout=job.patience_s)

    def _publish(self, mq: Corgi, partition: int, due: float) -> None:
        sequence = self._sequences[partition]
        self._sequences[partition] += 1
        job = self._job
        name = f"{job.name}.{partition}.{sequence}"
        key = f"k{sequence % KEYS}"
        invoked = time.monotonic()
        send = SendLine(
            job.name, job.topic, partition, (name,), invoked, OPEN, -1.0, sequence, self.ORDERED, -1, due, key
        )  # fmt: skip
        self._recorder.began(send)
        value = f"{name} {self._fill}"[: max(job.size, len(name))].encode()
        try:
            pending = mq.publish_nowait(job.topic, value, key=key, partition=partition)
        except CorgiError:  # rejected by the client, so never sent
            self._recorder.ended(_ended(send, FAILED))
            return
        task = start_task(self._outcome(pending, send))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _outcome(self, pending: PendingReceipt, send: SendLine) -> None:
        try:
            receipt = await pending
        except CorgiError as error:
            maybe = error.code == "outcome-unknown" or MAYBE_STORED in error.message
            self._recorder.ended(_ended(send, UNKNOWN if maybe else FAILED))
        else:
            self._recorder.ended(_ended(send, OK, receipt.offset))


class SpoolingProducer(Producer):
    """Publishes to an available topic. Messages that go through different nodes may be reordered."""

    ORDERED = False


class Consumer(Client):
    """Reads the topic from the earliest offset throughout the run, and finally up to its end."""

    def __init__(self, job: Job, recorder: Recorder, stop: asyncio.Event) -> None:
        super().__init__(job, recorder, stop)
        self._positions = dict.fromkeys(range(job.partitions), 0)

    @override
    async def run(self) -> None:
        job = self._job
        async with connect(job.servers, request_timeout=REQUEST_TIMEOUT_S) as mq:
            reading = start_task(self._read(mq))
            await asyncio.wait((start_task(self._stop.wait()), reading), return_when=asyncio.FIRST_COMPLETED)
            try:
                async with asyncio.timeout(job.patience_s):
                    ends = await _ends(mq, job.topic)
                    while any(self._positions[partition] < end for partition, end in ends.items()):
                        if reading.done():
                            break
                        await asyncio.sleep(0.05)
            except TimeoutError:
                self._recorder.write(UnfinishedLine(f"{job.name} did not reach the end: it is at {self._positions}"))
            reading.cancel()
            await asyncio.wait((reading,))
            if not reading.cancelled() and (error := reading.exception()) is not None:
                self._recorder.write(UnfinishedLine(f"{job.name}: its subscription ended: {error}"))

    async def _read(self, mq: Corgi) -> None:
        job = self._job
        async with mq.subscribe(job.topic, start="earliest") as subscription:
            async for batch in subscription.batches():
                partition = batch[0].partition
                records = tuple([(message.offset, name_of(message.value)) for message in batch])
                self._recorder.write(
                    ReadLine(job.name, job.topic, partition, self._positions[partition], records, time.monotonic())
                )
                self._positions[partition] = records[-1][0] + 1


class RandomReader(Client):
    """Repeatedly subscribes to a random partition at a random offset and reads a few records."""

    @override
    async def run(self) -> None:
        job = self._job
        visit = 0
        async with connect(job.servers, request_timeout=REQUEST_TIMEOUT_S) as mq:
            while not self._stop.is_set():
                partition = self._chance.randrange(job.partitions)
                ends = await self._ask_ends(mq)
                if ends is None:
                    await asyncio.sleep(0.05)
                    continue
                end = ends[partition]
                near = self._chance.random() < NEAR
                position = self._chance.randint(max(0, end - NEAR_RECORDS) if near else 0, end)
                visit += 1
                await self._visit(mq, f"{job.name}.{visit}", partition, position)

    async def _ask_ends(self, mq: Corgi) -> dict[int, int] | None:
        """Request the confirmed end offsets and record the response."""
        invoked = time.monotonic()
        try:
            ends = await mq.topics.offsets(self._job.topic)
        except CorgiError:
            return None
        for partition, end in ends.items():
            self._recorder.write(
                EndLine(self._job.name, self._job.topic, partition, invoked, time.monotonic(), end)
            )  # fmt: skip
        return ends

    async def _visit(self, mq: Corgi, name: str, partition: int, position: int) -> None:
        topic = self._job.topic
        taken = 0
        try:
            async with asyncio.timeout(0.2 + self._chance.random()):
                async with mq.subscribe(topic, start={partition: position}, partitions=[partition]) as subscription:
                    async for batch in subscription.batches():
                        records = tuple([(message.offset, name_of(message.value)) for message in batch])
                        self._recorder.write(ReadLine(name, topic, partition, position, records, time.monotonic()))
                        position = records[-1][0] + 1
                        taken += len(records)
                        if taken >= VISIT_RECORDS:
                            break
        except TimeoutError:
            return
        except CorgiError as error:
            self._recorder.write(UnfinishedLine(f"{name}: its subscription ended: {error}"))


class Administrator(Client):
    """Repeatedly creates and deletes one topic, while a second connection checks whether it exists."""

    @override
    async def run(self) -> None:
        servers = self._job.servers
        async with (
            connect(servers, request_timeout=REQUEST_TIMEOUT_S) as mq,
            connect(servers, request_timeout=REQUEST_TIMEOUT_S) as other,
            asyncio.TaskGroup() as tasks,
        ):
            tasks.create_task(self._change(mq))
            tasks.create_task(self._observe(other))

    async def _change(self, mq: Corgi) -> None:
        name = self._job.topic
        while not self._stop.is_set():
            making = mq.topics.create(name, timeout=REQUEST_TIMEOUT_S)
            await self._swap(None, EXISTS, making, refused="topic-exists")
            await asyncio.sleep(self._chance.random() * 0.3)
            deleting = mq.topics.delete(name, timeout=REQUEST_TIMEOUT_S)
            await self._swap(EXISTS, None, deleting, refused="unknown-topic")
            await asyncio.sleep(self._chance.random() * 0.3)

    async def _observe(self, mq: Corgi) -> None:
        name = f"{self._job.name}.reader"
        while not self._stop.is_set():
            invoked = time.monotonic()
            seen: str | None = None
            status: CallStatus = OK
            try:
                await mq.topics.describe(self._job.topic)
                seen = EXISTS
            except CorgiError as error:
                status = OK if error.code == "unknown-topic" else FAILED
            self._recorder.write(CallLine(name, self._register, "read", status, invoked, time.monotonic(), seen))
            await asyncio.sleep(0.02 + self._chance.random() * 0.1)

    @property
    def _register(self) -> str:
        return f"topic {self._job.topic}"

    async def _swap(self, old: str | None, new: str | None, work: Awaitable[object], refused: str) -> None:
        invoked = time.monotonic()
        status: CallStatus = OK
        try:
            await work
        except CorgiError as error:
            status = REFUSED if error.code == refused else UNKNOWN
        ended = time.monotonic()
        self._recorder.write(CallLine(self._job.name, self._register, "swap", status, invoked, ended, old, new))


async def _ends(mq: Corgi, topic: str) -> dict[int, int]:
    """Return the end offsets of all partitions, retrying until the cluster responds."""
    while True:
        try:
            return await mq.topics.offsets(topic)
        except CorgiError:
            await asyncio.sleep(0.1)


def _ended(send: SendLine, status: Literal["ok", "failed", "unknown"], offset: int = -1) -> SendLine:
    return structs.replace(send, status=status, ended=time.monotonic(), offset=offset)


ROLES: dict[str, type[Client]] = {
    "producer": Producer,
    "spooling-producer": SpoolingProducer,
    "consumer": Consumer,
    "random-reader": RandomReader,
    "administrator": Administrator,
    "work": AtLeastOnce,
    "once": ExactlyOnce,
    "far": ExactlyOnceAcross,
    "most": AtMostOnce,
    "queue-producer": QueueProducer,
    "inbox": QueueWorker,
    "ledger": QueueWorkerOnce,
    "queue-reader": QueueReader,
}
