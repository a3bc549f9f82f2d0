"""One deploy of an application that uses most features: ``python -m benchmarks.long_run.traffic NATIVE KAFKA SPEED``.

It runs until SIGTERM, or until its stdin closes. Every key, ID and temporary name is new, as in a real application.
All messages are kept for ``KEPT_MS`` only, so the stored data stops growing early in a run.
"""

import asyncio
import contextlib
import itertools
import logging
import random
import signal
import sys
import uuid
from collections.abc import Awaitable, Callable

from confluent_kafka import Consumer, Producer

import corgi

KEPT_MS = 90_000
VALUE = bytes(200)
TABLE_KEYS = 1_000
RETRIED_SHARE = 0.05
FAILED_SHARE = 0.01

app = corgi.App("shop")


@app.job(key_rate="100/s", attempts=3, backoff="200ms")
async def charge(cents: int) -> int:
    chance = random.random()
    if chance < FAILED_SHARE:
        raise corgi.FinalError("the card is refused")
    if chance < RETRIED_SHARE:
        raise ConnectionError("the bank is unreachable")
    return cents


@app.job()
async def order(cents: int, job: corgi.Context) -> int:
    await job.step("number", new_name)
    await job.call_all("charge", charge, [cents, cents], return_failures=True)
    await job.sleep("pack", "1s")
    with contextlib.suppress(TimeoutError):
        await job.wait_for("approval", bool, timeout="2s")
    return cents


def new_name() -> str:
    return uuid.uuid4().hex


async def create_topics(mq: corgi.Corgi) -> None:
    """Create the topics, with a short retention."""
    await mq.nodes.configure(transactional_id_expiry_ms=KEPT_MS)
    for name in ("stream", "audit", "kafka"):
        await mq.topics.create(name, partitions=3)
    await mq.topics.create("events", kind="events", partitions=3)
    await mq.topics.create("table", kind="table")
    for name in ("shop.charge", "shop.order"):
        await mq.topics.create(name, kind="tasks", results=KEPT_MS / 1000, min_compaction_lag_ms=KEPT_MS)
    await mq.schedules.put("tick", "events", VALUE, cron="* * * * *")
    await shorten_retention(mq)


async def shorten_retention(mq: corgi.Corgi) -> None:
    """Give a retention to each topic that nothing else cleans up, including new dead-letter topics."""
    for topic in await mq.topics.list():
        is_deleted_by_age = topic.config.get("cleanup", "delete") == "delete"
        if is_deleted_by_age and "retention_ms" not in topic.config and not topic.name.startswith("temporary"):
            await mq.topics.alter(topic.name, retention_ms=KEPT_MS)


class Traffic:
    """Each coroutine method is one operation of the application. ``rates`` says how often it runs."""

    def __init__(self, mq: corgi.Corgi, native: str, kafka: str) -> None:
        self.mq = mq
        self.native = native
        self.producer = Producer({"bootstrap.servers": kafka, "enable.idempotence": True, "log_level": 0})
        self.consumer = Consumer({"bootstrap.servers": kafka, "group.id": "kafka-readers", "log_level": 0})
        self.consumer.subscribe(["kafka"])

    def rates(self) -> dict[Callable[[], Awaitable[object]], float]:
        """Return the runs per second of each operation."""
        return {
            self.publish_to_stream: 10,
            self.publish_event: 5,
            self.use_kafka: 5,
            self.update_table: 2,
            self.submit_job: 5,
            self.submit_flow: 2,
            self.submit_batch: 0.1,
            self.delay_message: 2,
            self.publish_once: 2,
            self.commit_transaction: 1,
            self.connect_briefly: 0.5,
            self.use_temporary_topic: 0.05,
            self.monitor: 0.1,
        }

    async def publish_to_stream(self) -> None:
        await self.mq.publish("stream", VALUE, key=new_name())

    async def publish_event(self) -> None:
        await self.mq.publish("events", VALUE, key=new_name())

    async def use_kafka(self) -> None:
        self.producer.produce("kafka", VALUE, key=new_name())
        self.producer.poll(0)
        self.consumer.consume(100, 0)

    async def update_table(self) -> None:
        await self.mq.publish("table", VALUE, key=str(random.randrange(TABLE_KEYS)))

    async def submit_job(self) -> None:
        job = await charge.submit(1, key=new_name(), unique=new_name())
        with contextlib.suppress(corgi.JobFailed):
            await job.result(timeout="30s")

    async def submit_flow(self) -> None:
        job = await order.submit(1, key=new_name(), name=new_name())
        if random.random() < 0.5:
            await job.send("approval", True)

    async def submit_batch(self) -> None:
        await charge.submit_batch(range(10), then=corgi.Message(topic="audit", value=VALUE))

    async def delay_message(self) -> None:
        name = new_name()
        await self.mq.publish("events", VALUE, delay="5s")
        await self.mq.publish("events", VALUE, delay="5s", timer_id=name)
        if random.random() < 0.5:
            await self.mq.timers.cancel(name, topic="events")

    async def publish_once(self) -> None:
        await self.mq.publish("events", VALUE, dedup_id=new_name(), dedup_for=KEPT_MS / 1000)

    async def commit_transaction(self) -> None:
        async with self.mq.atomic() as transaction:
            transaction.publish("stream", VALUE, key=new_name())
            transaction.publish("audit", VALUE, key=new_name())

    async def connect_briefly(self) -> None:
        async with corgi.connect(self.native) as mq:
            await mq.publish("audit", VALUE)

    async def use_temporary_topic(self) -> None:
        for topic in await self.mq.topics.list():
            if topic.name.startswith("temporary"):  # a deploy has interrupted its use
                await self.mq.topics.delete(topic.name)
        name = f"temporary-{new_name()}"
        await self.mq.topics.create(name, kind="events")
        await self.mq.publish(name, VALUE, key="one")
        await self.mq.run(ignore, name, group=name, start="earliest", until_idle=True)
        await self.mq.groups.delete(name, timeout="30s")
        await self.mq.topics.delete(name)

    async def monitor(self) -> None:
        await self.mq.health()
        await self.mq.groups.list()
        await shorten_retention(self.mq)


async def ignore(_: corgi.Delivered[bytes]) -> None:
    pass


async def repeat(operation: Callable[[], Awaitable[object]], rate: float) -> None:
    """Run an operation at most at this rate. Print its name after each success, for the driver to count."""
    loop = asyncio.get_running_loop()
    began = loop.time()
    for count in itertools.count(1):
        try:
            await operation()
        except (corgi.CorgiError, TimeoutError) as error:
            print(operation.__name__, repr(error), file=sys.stderr)
        else:
            print(operation.__name__, flush=True)
        await asyncio.sleep(began + count / rate - loop.time())


async def deploy(native: str, kafka: str, speed: float) -> None:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    loop.add_reader(sys.stdin, stop.set)
    async with corgi.connect(native) as mq, asyncio.TaskGroup() as tasks:
        traffic = Traffic(mq, native, kafka)
        tasks.create_task(app.run(mq, stop=stop))
        tasks.create_task(mq.run(ignore, "stream", group="stream-readers", stop=stop))
        tasks.create_task(mq.run(ignore, "events", group="event-readers", stop=stop))
        repeating = [tasks.create_task(repeat(one, rate * speed)) for one, rate in traffic.rates().items()]
        await stop.wait()
        for task in repeating:
            task.cancel()
    traffic.consumer.close()


if __name__ == "__main__":
    logging.disable(logging.ERROR)  # the worker reports each failed job
    asyncio.run(deploy(sys.argv[1], sys.argv[2], float(sys.argv[3])))
