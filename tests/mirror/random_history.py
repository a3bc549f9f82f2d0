"""A differential test of promotions, for any source that Kafka's clients can use.

A seeded history runs against the source while a mirror comes and goes. After the promotion and the background work,
each consumer group must get the same messages from both clusters, unless the promotion has named it.
"""

import asyncio
import random
import re
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AsyncExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition, admin
from mirror_fixture import Copying, false_on_error

import corgi
from corgi.mirror.opening import open_source
from corgi.mirror.source import Position
from corgi.testing.embedded import Broker
from effort import CAMPAIGN
from waiting import PATIENCE_S, eventually, eventually_sync

DAY_MS = 86_400_000
STEPS = 24
PARTITIONS = 2
Place = tuple[str, int]


def seeds() -> range:
    return range(20 if CAMPAIGN else 3)


async def finish_retention(broker: Broker) -> None:
    """Wait until retention has checked every partition, which two deletions in a row prove."""
    node = broker._driver.node
    node.options = replace(node.options, retention_interval_s=0.02)
    async with corgi.connect(broker.servers) as mq:
        await mq.topics.create("sentinel", partitions=1, retention_ms=1)
        for end in (1, 2):
            await mq.publish("sentinel", "v", timestamp=1)

            async def deleted(end: int = end) -> bool:
                return await mq.topics.offsets("sentinel", "earliest") == {0: end}

            await eventually(deleted)
        await mq.topics.delete("sentinel")


class History:
    """Random operations on a cluster. Every method blocks."""

    def __init__(self, seed: int, servers: str) -> None:
        self.chance = random.Random(seed)
        self.prefix = f"h{seed}."
        self.topics = [self.prefix + name for name in ("a", "b", "untimed", "doomed")]
        self.groups = [self.prefix + name for name in ("g1", "g2", "g3")]
        self.log: list[object] = []
        self._servers = servers
        options: dict[str, Any] = {"bootstrap.servers": servers, "log_level": 0, "retry.backoff.ms": 10}
        self._admin = admin.AdminClient(options)
        self._plain = Producer(options | {"linger.ms": 0, "enable.idempotence": True})
        self._transactional = Producer(options | {"linger.ms": 0, "transactional.id": self.prefix})
        self._ends = dict.fromkeys(self.places(), 0)  # after the last message
        self._edges = {place: [0] for place in self.places()}  # the offsets at which consumers usually stop
        self._committed: set[str] = set()

    def places(self) -> list[Place]:
        return [(topic, p) for topic in self.topics for p in range(PARTITIONS)]

    def begin(self) -> None:
        retentions = {name: str(self.chance.choice((1, 7)) * DAY_MS) for name in self.topics}
        new = [admin.NewTopic(name, PARTITIONS, config={"retention.ms": ms}) for name, ms in retentions.items()]
        _results(self._admin.create_topics(new))
        self._transactional.init_transactions(PATIENCE_S)
        self.log.append(retentions)

    def step(self, *, writes: bool) -> None:
        operations: list[Callable[[], object]] = [self._commit, self._commit, self._trim, self._alter, self._forget]
        if writes:
            operations += [self._write, *[self._transact] * 4, self._commit]
        operation = self.chance.choice(operations)
        self.log.append((operation.__name__, operation()))

    def delete_topic(self) -> str:
        _results(self._admin.delete_topics([name := self.topics.pop()]))
        return name

    def received(self, servers: str, group: str) -> dict[Place, list[tuple[int, bytes]]]:
        """Consume as the group, with Kafka's default of skipping to the end if there is no valid offset."""
        consumer = Consumer(
            {
                "bootstrap.servers": servers, "group.id": group, "enable.auto.commit": False, "log_level": 0,
                "enable.partition.eof": True, "fetch.wait.max.ms": 10, "fetch.error.backoff.ms": 10,
            }
        )  # fmt: skip
        found: dict[Place, list[tuple[int, bytes]]] = {place: [] for place in self.places()}
        unfinished = set(found)
        try:
            consumer.assign([TopicPartition(*place) for place in found])
            while unfinished:
                message: Any = consumer.poll(PATIENCE_S)
                place = message.topic(), message.partition()
                if message.error():
                    assert message.error().code() == KafkaError._PARTITION_EOF
                    unfinished.discard(place)
                else:
                    found[place].append((message.offset(), message.value()))
        finally:
            consumer.close()
        return found

    def _send(self, producer: Producer) -> object:
        sent: list[Any] = []
        for topic, partition in self.chance.sample(self.places(), 4):
            old = int(time.time() * 1000) - 2 * DAY_MS
            timestamp = (
                -1 if topic.endswith("untimed") else self.chance.choice((0, 0, old, old, -1))
            )  # 0 is the present
            for _ in range(self.chance.randint(1, 3)):
                value = self.chance.randbytes(8)
                producer.produce(topic, value, None, partition, lambda *one: sent.append(one), timestamp=timestamp)
        assert producer.flush(PATIENCE_S) == 0
        assert not any(error for error, _ in sent)
        ends = {(one.topic(), one.partition()): (one.offset() + 1, one.timestamp()[1]) for _, one in sent}
        for place, (end, _) in ends.items():
            self._ends[place] = end
            self._edges[place].append(end)
        return ends

    def _write(self) -> object:
        return self._send(self._plain)

    def _transact(self) -> object:
        producer, commits = self._transactional, self.chance.random() < 0.5
        producer.begin_transaction()
        ends = self._send(producer)
        (producer.commit_transaction if commits else producer.abort_transaction)(PATIENCE_S)
        return commits, ends

    def _offset(self, place: Place) -> int:
        anywhere = self.chance.randint(0, self._ends[place])
        return self.chance.choice((anywhere, self.chance.choice(self._edges[place])))

    def _commit(self) -> object:
        group, places = self.chance.choice(self.groups), self.chance.sample(self.places(), 5)
        offsets = {place: self._offset(place) for place in places}
        options = {"bootstrap.servers": self._servers, "group.id": group, "log_level": 0, "retry.backoff.ms": 10}
        with closing(Consumer(options)) as consumer:
            eventually_sync(partial(_try_commit, consumer, offsets))
        self._committed.add(group)
        return group, offsets

    def _forget(self) -> object:
        group = self.chance.choice(self.groups)
        if group not in self._committed or self.chance.random() < 0.5:
            return None
        _results(self._admin.delete_consumer_groups([group]))
        self._committed.remove(group)
        return group

    def _trim(self) -> object:
        place = self.chance.choice(self.places())
        offset = self._offset(place)
        if offset:
            _results(self._admin.delete_records([TopicPartition(*place, offset)]))
        return place, offset

    def _alter(self) -> object:
        topic, value = self.chance.choice(self.topics), str(self.chance.choice((DAY_MS, 7 * DAY_MS, -1)))
        entry = admin.ConfigEntry("retention.ms", value, incremental_operation=admin.AlterConfigOpType.SET)
        _results(
            self._admin.incremental_alter_configs([admin.ConfigResource("topic", topic, incremental_configs=[entry])])
        )
        return topic, value


def _results(futures: dict[Any, Future[Any]]) -> list[Any]:
    return [future.result(PATIENCE_S) for future in futures.values()]


def _try_commit(consumer: Consumer, offsets: dict[Place, int]) -> bool:
    """Kafka refuses commits until it has created its topic for them."""
    wanted = [TopicPartition(*place, offset) for place, offset in offsets.items()]
    try:
        return not any(one.error for one in consumer.commit(offsets=wanted, asynchronous=False))
    except KafkaException:
        return False


async def compare_after_promotion(
    seed: int, servers: str, copying: Copying, target: Broker, source: Broker | None = None
) -> None:
    """Run a history on the Kafka listeners ``servers``, promote its copy, and compare what the consumer groups get."""
    history = History(seed, servers)
    pattern = re.escape(history.prefix) + ".*"
    await asyncio.to_thread(history.begin)
    for mirrored in (history.chance.random() < 0.5, True, history.chance.random() < 0.5):
        async with AsyncExitStack() as stack:
            if mirrored:
                await stack.enter_async_context(copying.mirror(pattern, pattern))
            for _ in range(STEPS // 3):
                await asyncio.to_thread(history.step, writes=True)
    async with copying.mirror(pattern, pattern):
        await eventually(partial(false_on_error, partial(_is_copied, copying, history.topics)))
    for _ in range(4):  # only the promotion can notice these
        await asyncio.to_thread(history.step, writes=False)
    deleted = await asyncio.to_thread(history.delete_topic)
    await eventually(partial(_is_gone, copying, deleted))
    if source is not None:
        await finish_retention(source)
    with pytest.raises(corgi.CorgiError, match=f"{deleted}: the source has no such topic"):
        await copying.promote(pattern)
    await copying.target.topics.delete(deleted)
    try:
        done = await copying.promote(pattern)
    except corgi.CorgiError:
        done = await copying.promote(pattern, force=True)
        assert done.problems
        assert all("has not read messages" in text for text in done.problems), done
    await finish_retention(target)
    findings = done.problems + done.warnings
    for group in history.groups:
        expected, found = await asyncio.gather(
            *(asyncio.to_thread(history.received, one, group) for one in (servers, target.kafka_servers))
        )
        for topic, p in history.places():
            names = (f"{topic} that", f"{topic}/{p}", " more;")
            if not any(group in text and name in text for text in findings for name in names):
                assert found[topic, p] == expected[topic, p], (group, topic, p, findings, history.log)


async def _is_gone(copying: Copying, name: str) -> bool:
    """Return whether the broker that the promotion asks knows of the deletion, and so of all earlier changes."""
    async with open_source(copying.address, copying.login) as source:
        return name not in await source.topics()


async def _is_copied(copying: Copying, names: list[str]) -> bool:
    async with open_source(copying.address, copying.login) as source:
        topics = await source.topics()
        bounds = await source.bounds([Position(topics[name], p, 0) for name in names for p in range(PARTITIONS)])
    ends = {name: await copying.target.topics.offsets(name) for name in names}
    return all(ends[name][p] == one.end for (name, p), one in bounds.items())
