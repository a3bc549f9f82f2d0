"""A source, a target and a mirror between them, all in the test's process."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition

import corgi
from corgi.base.ids import Offset
from corgi.client.transport.requests import ask_for, info_of
from corgi.mirror.kafka.connection import Login
from corgi.mirror.opening import open_source
from corgi.mirror.pace import Pace
from corgi.mirror.plan import Selection
from corgi.mirror.promotion import Promotion, Waits, promote_topics
from corgi.mirror.runner import Mirror
from corgi.mirror.target import Target
from corgi.testing.embedded import Broker
from corgi.wire.group_messages import Commit, CommitEntry, CommitReply
from waiting import eventually

FAST = Pace(poll_s=0.05, linger_s=0.02, retry_s=0.02, topics_s=0.05, settings_s=0.0, groups_s=0.05, jobs_s=0.04)
Row = tuple[int, int, int, bytes | None, bytes | None, tuple[Any, ...]]


async def false_on_error(check: Callable[[], Awaitable[object]]) -> object:
    """Run a check of the mirror's progress. It raises while the mirror has not yet created its topic."""
    with suppress(corgi.CorgiError):
        return await check()
    return False


async def rows(mq: corgi.Corgi, topic: str) -> list[Row]:
    """Return everything about the committed messages, through the SDK."""
    found = [(m.partition, m.offset, m.timestamp, m.key, m.value, m.headers) async for m in mq.replay(topic)]
    return sorted(found, key=lambda row: row[:2])


async def kafka_rows(servers: str, topic: str, partitions: int, **options: Any) -> list[Row]:
    """Like ``rows``, with a Kafka client that reads until its position is the end offset."""
    places = [TopicPartition(topic, p) for p in range(partitions)]
    found: list[Row] = []
    async with AIOKafkaConsumer(
        bootstrap_servers=servers, isolation_level="read_committed", auto_offset_reset="earliest",
        fetch_max_wait_ms=20, **options,
    ) as consumer:  # fmt: skip
        consumer.assign(places)
        ends = await consumer.end_offsets(places)
        while any([await consumer.position(place) < ends[place] for place in places]):
            for some in (await consumer.getmany(timeout_ms=20)).values():
                found += [(m.partition, m.offset, m.timestamp, m.key, m.value, tuple(m.headers)) for m in some]
    return sorted(found, key=lambda row: row[:2])


async def transact(servers: str, topic: str, *outcomes: bool) -> None:
    """Write a transaction of two messages to partition 0 for each outcome: True commits and False aborts."""
    async with AIOKafkaProducer(bootstrap_servers=servers, transactional_id=topic, retry_backoff_ms=5) as producer:
        for commit in outcomes:
            await producer.begin_transaction()
            for _ in range(2):
                await producer.send_and_wait(topic, b"committed" if commit else b"aborted", key=b"k", partition=0)
            await (producer.commit_transaction() if commit else producer.abort_transaction())


class Copying:
    """A target cluster, and the mirrors to it from the source at ``address``."""

    def __init__(self, address: str, target: corgi.Corgi) -> None:
        self.address = address
        self.target = target
        self.login = Login()
        self.said: list[str] = []

    @asynccontextmanager
    async def mirror(
        self, topics: str = ".*", groups: str = ".*", *, users: bool = False, deletions: bool = False, **pace: Any
    ) -> AsyncIterator[asyncio.Task[None]]:
        """Run a mirror, and cancel it wherever it is."""
        async with open_source(self.address, self.login) as source, asyncio.TaskGroup() as tasks:
            mirror = Mirror(
                source,
                Target(self.target._shell),
                Selection(topics, groups),
                self.said.append,
                replace(FAST, **pace),
                users=users,
                deletions=deletions,
            )
            task = tasks.create_task(mirror.run())
            yield task
            task.cancel()

    async def promote(
        self, topics: str = ".*", *, meanwhile: Callable[[], Awaitable[object]] | None = None, force: bool = False,
        catch_up_s: float = 0, drain_s: float = 0, freeze: bool | None = None,
        keeps_progress: Callable[[str], bool] = lambda _: False,
    ) -> Promotion:  # fmt: skip
        """``meanwhile`` runs in the check for quiet, so it turns the freeze off."""
        waits = Waits(meanwhile or (lambda: asyncio.sleep(0)), catch_up_s, drain_s)
        return await promote_topics(
            Target(self.target._shell),
            Selection(topics),
            lambda stored: open_source(stored, self.login),
            waits,
            force=force,
            freeze=freeze if meanwhile is None else False,
            keeps_progress=keeps_progress,
            say=self.said.append,
        )

    async def state(self, topic: str) -> corgi.MirroredTopic:
        found = [one for one in await self.target.mirrors() if one.name == topic]
        if not found:
            raise corgi.CorgiError("unknown-topic")
        return found[0]

    async def stopped(self, topic: str) -> str:
        """Wait until the topic is stopped, and return the explanation."""

        async def check() -> bool:
            return (await self.state(topic)).state == "stopped"

        await eventually(partial(false_on_error, check))
        return (await self.state(topic)).problem

    async def heard(self, text: str) -> None:
        async def check() -> bool:
            return any(text in line for line in self.said)

        await eventually(partial(false_on_error, check))

    async def has_offsets(self, group: str, offsets: dict[int, int]) -> None:
        async def check() -> bool:
            return await committed(self.target, group) == offsets

        await eventually(partial(false_on_error, check))


class MirrorFixture(Copying):
    """Two single nodes. The mirror reads the source over the native protocol or over its Kafka listener."""

    def __init__(self, brokers: list[Broker], clients: list[corgi.Corgi], *, native: bool) -> None:
        self.source_broker, self.target_broker = brokers
        self.source = clients[0]
        super().__init__(f"corgi://{brokers[0].servers}" if native else brokers[0].kafka_servers, clients[1])

    async def fill(self, topic: str, count: int, partition: int = 0) -> None:
        """Publish messages to the source, each in its own batch."""
        for number in range(count):
            await self.source.publish(topic, f"value {number}", key=f"key {number}", partition=partition)

    async def commit(self, group: str, offset: int, topic: str = "t") -> None:
        """Commit an offset of partition 0 in the source."""
        info = await info_of(self.source._shell, topic)
        entry = CommitEntry(info.topic, 0, 0, 0, -1, Offset(offset), reset=True)
        reply = await ask_for(self.source._shell, Commit(group, "", 10_000, (entry,)), CommitReply)
        assert reply.entries == (0,)

    async def caught_up(self, topic: str) -> None:
        async def check() -> bool:
            clusters = (self.source, self.target)
            one, other = [[(p.start, p.end) for p in (await mq.topics.describe(topic)).partitions] for mq in clusters]
            return one == other and (await self.state(topic)).state == "following"

        await eventually(partial(false_on_error, check))

    async def copy(self, topic: str) -> None:
        """Run a mirror until the topic has caught up."""
        async with self.mirror(topic):
            await self.caught_up(topic)

    async def assert_same(self, topic: str) -> None:
        assert await rows(self.target, topic) == await rows(self.source, topic)


async def committed(mq: corgi.Corgi, group: str) -> dict[int, int]:
    return {unit.partition: unit.checkpoint for unit in (await mq.groups.describe(group)).units if unit.checkpoint >= 0}


@asynccontextmanager
async def two_clusters(*, native: bool, brokers: list[Broker] | None = None) -> AsyncIterator[MirrorFixture]:
    """Yield a world of new brokers, or of running ones, which are emptied first."""
    async with AsyncExitStack() as stack:
        brokers = brokers or [await stack.enter_async_context(Broker(groups=2, kafka=True)) for _ in range(2)]
        clients = [await stack.enter_async_context(corgi.connect(broker.servers)) for broker in brokers]
        for mq in clients:
            for topic in await mq.topics.list():
                await mq.topics.delete(topic.name)
        yield MirrorFixture(brokers, clients, native=native)
