"""Share groups of three clients at once, on a topic with queues, while consumers and a node are killed."""

import asyncio
import subprocess
import threading
from collections import Counter, defaultdict
from typing import Any, NamedTuple

import pytest
from confluent_kafka import Producer, ShareConsumer
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic
from foreign import command, environment, together

from corgi import connect_sync
from corgi.client.corgi import connect
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually, eventually_sync

pytestmark = pytest.mark.long

KEYS = 100
MESSAGES = 2_000
POLL_S = 0.05


class Line(NamedTuple):
    at: float
    word: str
    who: str
    place: tuple[int, int]
    key: str = ""
    value: int = -1


class Sharer:
    """A share group member and its output. The ``said`` condition is notified for each new line."""

    def __init__(self, client: str, servers: str, topic: str, number: int, said: threading.Condition) -> None:
        self.name = f"{client} {number}"
        self.lines: list[Line] = []
        self._said = said
        self.process = subprocess.Popen(
            [*command(client), "share", servers, topic, "app"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, env=environment(),
        )  # fmt: skip
        self._listening = threading.Thread(target=self._listen, daemon=True)
        self._listening.start()

    def _listen(self) -> None:
        assert self.process.stdout is not None
        for text in self.process.stdout:
            word, at, *rest = text.split()
            if text.endswith("\n") and word in ("took", "accept", "release", "reject"):
                more = (rest[2], int(rest[3])) if word == "took" else ("", -1)
                with self._said:
                    self.lines.append(Line(float(at), word, self.name, (int(rest[0]), int(rest[1])), *more))
                    self._said.notify()

    def end(self) -> None:
        self.process.kill()
        self.process.wait()
        self._listening.join()
        for pipe in (self.process.stdin, self.process.stdout):
            assert pipe is not None
            pipe.close()


@pytest.mark.parametrize("clients", [together("java", "franz-go", "librdkafka")])
def test_members_of_all_clients_take_each_message_once_in_the_order_of_its_key(
    cluster: ProcessCluster, topic: str, clients: tuple[str, ...]
) -> None:
    """Some messages are released once, and some rejected. One member of each client is killed, and a node."""
    asyncio.run(_publish(cluster, topic, range(MESSAGES // 2)))
    _configure(cluster.kafka, "app", {"share.record.lock.duration.ms": "5000"})  # killed members hold their locks
    said = threading.Condition()
    sharers = [Sharer(client, cluster.kafka, topic, i, said) for client in clients for i in range(2)]
    try:
        _wait(said, sharers, MESSAGES // 8)
        for sharer in sharers[::2]:
            sharer.process.kill()
        cluster.kill(2)
        asyncio.run(_publish(cluster, topic, range(MESSAGES // 2, MESSAGES)))
        cluster.start_nodes([cluster.node(2)])
        _wait(said, sharers, MESSAGES)
        _until_settled(cluster, topic)
    finally:
        for sharer in sharers:
            sharer.end()
    asyncio.run(_rejected(cluster, topic))
    _check_order(sharers)


@pytest.mark.integration("kafka-java", "kafka-go")
def test_a_rolling_restart_stalls_no_key(cluster: ProcessCluster, topic: str) -> None:
    """Workers and share consumers are busy. A stalled key would wait five minutes for its lock or session."""
    asyncio.run(_publish(cluster, topic, range(KEYS)))
    _configure(cluster.kafka, "app", {"share.record.lock.duration.ms": "300000"})  # another test shortens it
    said = threading.Condition()
    sharers = [Sharer(client, cluster.kafka, topic, 0, said) for client in ("java", "franz-go", "librdkafka")]
    try:
        _wait(said, sharers, KEYS)
        published, handled = asyncio.run(_restart_under_load(cluster, topic))
        _wait(said, sharers, KEYS + len(published))
    finally:
        for sharer in sharers:
            sharer.end()
    _check_order(sharers)
    assert [value for value, count in Counter(handled).items() if count > 1] == []


async def _restart_under_load(cluster: ProcessCluster, topic: str) -> tuple[list[int], list[int]]:
    """Return the published values, and those that the workers handled."""
    published: list[int] = []
    handled: list[int] = []

    async def handle(message: Any) -> None:
        await asyncio.sleep(POLL_S)
        handled.append(int(message.value))

    def restart() -> None:
        for node in cluster.nodes:
            assert node.process is not None
            node.process.terminate()
            assert node.process.wait(PATIENCE_S) == 0
            cluster.ended()
            cluster.start_nodes([node])

    async with asyncio.timeout(2 * PATIENCE_S), connect(cluster.native) as mq, connect(cluster.native) as other:
        stop = asyncio.Event()
        options = {"group": "native", "concurrency": KEYS, "session_timeout": "5m", "stop": stop}
        workers = asyncio.gather(*[client.run(handle, topic, **options) for client in (mq, other)])
        restarting = asyncio.create_task(asyncio.to_thread(restart))
        while not restarting.done():
            values = range(KEYS + len(published), KEYS + len(published) + 10)
            (await mq.publish_many(topic, [(f"k{value % KEYS}", b"%d" % value) for value in values])).raise_first()
            published += values
            await asyncio.sleep(POLL_S)
        await restarting
        await eventually(lambda: len(set(handled)) >= KEYS + len(published))
        stop.set()
        await workers
    return published, handled


def test_read_committed_waits_for_open_transactions_and_skips_aborted_ones(cluster: ProcessCluster, topic: str) -> None:
    servers = {"bootstrap.servers": cluster.kafka}
    admin = AdminClient(servers)
    admin.create_topics([NewTopic(topic, 1)])[topic].result(PATIENCE_S)
    consumers = {}
    for level in ("read_committed", "read_uncommitted"):
        group = f"{topic}-{level}"
        _configure(cluster.kafka, group, {"share.isolation.level": level, "share.auto.offset.reset": "earliest"})
        consumers[level] = ShareConsumer({**servers, "group.id": group})
        consumers[level].subscribe([topic])
    producer = Producer({**servers, "transactional.id": topic})
    producer.init_transactions(PATIENCE_S)

    def send(*values: bytes) -> None:
        producer.begin_transaction()
        for value in values:
            producer.produce(topic, value)
        assert producer.flush(PATIENCE_S) == 0

    def read(level: str, last: bytes) -> list[bytes]:
        values: list[bytes] = []

        def has_last() -> bool:
            values.extend(message.value() for message in consumers[level].poll(POLL_S))
            return last in values

        eventually_sync(has_last)
        consumers[level].commit_sync(PATIENCE_S)
        return values

    with consumers["read_committed"], consumers["read_uncommitted"]:
        send(b"first")
        producer.commit_transaction(PATIENCE_S)
        send(*[b"aborted"] * 1_200, b"open")
        assert len(read("read_uncommitted", b"open")) == 1_202
        assert read("read_committed", b"first") == [b"first"]
        producer.abort_transaction(PATIENCE_S)
        send(b"last")
        producer.commit_transaction(PATIENCE_S)
        assert read("read_committed", b"last") == [b"last"]
        send(b"aborted at the end")
        producer.abort_transaction(PATIENCE_S)
        asyncio.run(_until_no_lag(cluster, f"{topic}-read_committed", consumers["read_committed"]))


async def _until_no_lag(cluster: ProcessCluster, group: str, consumer: ShareConsumer) -> None:
    """Aborted messages and transaction markers are settled too, although no member receives them."""
    async with asyncio.timeout(PATIENCE_S), connect(cluster.native) as mq:
        while (await mq.groups.describe(group)).lag:
            assert not list(consumer.poll(POLL_S))


def _configure(servers: str, name: str, settings: dict[str, str]) -> None:
    group = ConfigResource(ConfigResource.Type.GROUP, name)
    for key, value in settings.items():
        group.add_incremental_config(ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET))
    admin = AdminClient({"bootstrap.servers": servers})
    for done in admin.incremental_alter_configs([group]).values():
        done.result(PATIENCE_S)


async def _publish(cluster: ProcessCluster, topic: str, values: range) -> None:
    async with connect(cluster.native) as mq:
        await mq.topics.create(topic, partitions=3, queues=True, exist_ok=True)
        (await mq.publish_many(topic, [(f"k{value % KEYS}", b"%d" % value) for value in values])).raise_first()


def _until_settled(cluster: ProcessCluster, topic: str) -> None:
    """Wait until all messages are settled. A member prints an acknowledgement before its next fetch sends it."""
    with connect_sync(cluster.native) as mq:
        eventually_sync(lambda: mq.queues.list(topic, group="app").total == 0)


async def _rejected(cluster: ProcessCluster, topic: str) -> None:
    """Check that the dead-letter topic holds exactly the rejected messages."""
    async with connect(cluster.native) as mq:
        dead = [int(message.value) async for message in mq.replay(f"{topic}.dead.app", end="latest")]
        assert sorted(dead) == list(range(13, MESSAGES, 50))


def _wait(said: threading.Condition, sharers: list[Sharer], count: int) -> None:
    """Wait until ``count`` messages have been accepted or rejected."""

    def done() -> int:
        lines = [line for sharer in sharers for line in sharer.lines]
        return len({line.place for line in lines if line.word in ("accept", "reject")})

    with said:
        assert said.wait_for(lambda: done() >= count, PATIENCE_S), f"{done()} of {count} were answered for"


def _check_order(sharers: list[Sharer]) -> None:
    """Check that each message is delivered only after the previous one with the same key was settled."""
    lines = sorted(line for sharer in sharers for line in sharer.lines)
    key_of = {line.place: line.key for line in lines if line.word == "took"}
    last: dict[str, int] = defaultdict(lambda: -1)
    for line in lines:
        key = key_of[line.place]
        if line.word == "took":
            assert line.place[1] >= last[key], f"{line} comes when {last[key]} of its key is done"
        elif line.word in ("accept", "reject"):
            last[key] = line.place[1]
