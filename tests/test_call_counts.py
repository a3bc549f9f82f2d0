"""Python function calls per message on the hot paths. Unlike timings, the counts do not depend on machine load.

A higher count is a performance regression. Raise a bound only for a change that is worth the cost, and lower it after
an optimization.
"""

import asyncio
import gc
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from benchmarks.client_encode import connected

import corgi
from corgi.base import levels
from corgi.base.ids import NodeId, Offset
from corgi.base.jobs.origin_headers import DEDUP_ID
from corgi.base.jobs.settlements import Cause
from corgi.base.records import encode_batch
from corgi.broker.node.node import Node
from corgi.client.consume.subscription import messages_of
from corgi.client.core.subscriber import Delivery
from corgi.core.paxos.node_messages import Heartbeat
from corgi.wire import messages as m
from corgi.wire import queue_messages as q
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.delay_messages import PublishLater
from corgi.wire.transaction_messages import Atomic
from memory_cluster import Cluster
from one_node import a_batch

pytestmark = pytest.mark.long


MANY = 200
LINKS = 6  # between three nodes, in both directions
REST_S = 7.0  # until a cluster has finished the work that follows its last write
SOURCE = str(Path(corgi.__file__).parent)


class Work:
    """A counter of calls to Corgi's own functions."""

    def __init__(self) -> None:
        self.calls = 0

    @contextmanager
    def counted(self) -> Iterator[None]:
        def called(frame: FrameType, event: str, _: Any) -> None:
            if event == "call" and frame.f_code.co_filename.startswith(SOURCE):
                self.calls += 1

        before = sys.getprofile()
        gc.disable()  # a collection would close the coroutines of earlier tests, which counts as calls
        sys.setprofile(called)
        try:
            yield
        finally:
            sys.setprofile(before)
            gc.enable()


class Session:
    """A client that records its replies and counts pushed batches."""

    closed = False

    def __init__(self) -> None:
        self.told: list[Any] = []
        self.pushed = 0

    def reply(self, correlation: int, response: Any, payload: Sequence[Any] = ()) -> None:
        self.told.append(response)

    def push(self, message: Any, payload: Sequence[Any]) -> None:
        self.pushed += len(message.lengths)

    def buffered(self) -> int:
        return 0


class DrivenCluster(Cluster):
    """A cluster whose nodes are asked for their deadline after each flush, as in a server."""

    def start(self, member: NodeId, **options: Any) -> Node:
        node = super().start(member, **options)
        flush = node.flush

        def flush_and_arm() -> None:
            flush()
            node.next_deadline()

        node.flush = flush_and_arm  # type: ignore[method-assign]
        return node


def three_nodes(groups: int = 1, partitions: int = 1, **config: str) -> tuple[Cluster, Any, int, Any]:
    """Return an idle cluster, the leader of a new topic's first partition, that topic, and a client."""
    cluster = DrivenCluster(groups=groups, rise_after_s=0.0)
    run_timers(cluster, 3.0)
    node, session = cluster.nodes[cluster.leader()], Session()
    node.client_request(session, 1, m.CreateTopic("t", partitions, config), memoryview(b""))  # type: ignore[arg-type]
    cluster.run(0.2)
    assert node.meta.level == levels.NEWEST
    topic = session.told.pop().topic.topic
    return cluster, cluster.nodes[cluster.leader(node.group_of(topic, 0))], topic, session


def run_timers(cluster: Cluster, seconds: float) -> None:
    """Let time pass. Unlike ``Cluster.run``, this wakes a node only at its deadlines."""
    clock = cluster.clock
    end = clock.time + seconds
    cluster.settle()
    while clock.time < end:
        deadlines = {node: node.next_deadline() or end for node in cluster.nodes.values()}
        clock.time = max(clock.time + 0.001, min(end, *deadlines.values()))
        for node, deadline in deadlines.items():
            if deadline <= clock.time:
                node.advance()
                node.flush()
                cluster.settle()


def test_calls_per_small_request() -> None:
    """Count the calls for one message, from its arrival at the leader to the reply, including the followers' votes."""
    cluster, node, topic, session = three_nodes()
    batch = a_batch(b"x" * 100)
    work = Work()
    with work.counted():
        for number in range(MANY):
            request = m.Produce(2, 1000, ((topic, 0, len(batch)),))  # type: ignore[arg-type]
            node.client_request(session, number, request, memoryview(batch))
            node.flush()
            cluster.settle()
    assert [reply.results[0][0] for reply in session.told] == [0] * MANY
    assert work.calls / MANY < 360


def test_calls_per_batched_request() -> None:
    """Count the calls per request when many arrive in one event loop iteration, as with many publishing clients."""
    cluster, node, topic, session = three_nodes()
    batch = a_batch(b"x" * 100)
    work = Work()
    with work.counted():
        for _ in range(10):
            for number in range(MANY):
                request = m.Produce(2, 1000, ((topic, 0, len(batch)),))  # type: ignore[arg-type]
                node.client_request(session, number, request, memoryview(batch))
            node.flush()
            cluster.settle()
    assert len(session.told) == 10 * MANY
    assert work.calls / MANY / 10 < 32.5


@pytest.mark.parametrize(("kind", "calls_max"), [("delayed", 81), ("deduplicated", 99), ("atomic", 56)])
def test_calls_per_batched_request_of_other_publishes(kind: str, calls_max: int) -> None:
    cluster, node, topic, session = three_nodes(delays="true")
    tokens = [b"a%011d" % number for number in range(MANY)]
    batches = [
        encode_batch([(b"key", b"x" * 100, [(DEDUP_ID, token)], 0)]) if kind == "deduplicated" else a_batch(b"x" * 100)
        for token in tokens
    ]
    work = Work()
    with work.counted():
        for number, (token, batch) in enumerate(zip(tokens, batches, strict=True)):
            requests = {
                "delayed": PublishLater(token, topic, 0, len(batch), delay_ms=100_000),
                "deduplicated": PublishOnce(token, topic, 0, len(batch), dedup_id=token, window_ms=1_000),
                "atomic": Atomic(1_000, ((topic, 0, len(batch)),)),
            }
            node.client_request(session, number, requests[kind], memoryview(batch))
        node.flush()
        cluster.settle()
    assert [reply.error for reply in session.told] == [0] * MANY
    assert work.calls / MANY < calls_max


def test_calls_per_delivered_message() -> None:
    cluster, node, topic, session = three_nodes()
    node.client_request(session, 1, m.Subscribe(1, topic, 0, Offset(0), 2**30), memoryview(b""))  # type: ignore[arg-type]
    cluster.run(0.1)
    batch = a_batch(b"x" * 100)
    alone, both = Work(), Work()

    def publish(work: Work) -> None:
        with work.counted():
            for number in range(MANY):
                request = m.Produce(2, 1000, ((topic, 0, len(batch)),))  # type: ignore[arg-type]
                node.client_request(session, number, request, memoryview(batch))
                node.flush()
                cluster.settle()

    publish(both)
    assert session.pushed == MANY
    node.client_request(session, 1, m.Unsubscribe(1), memoryview(b""))
    cluster.run(0.1)
    publish(alone)
    assert (both.calls - alone.calls) / MANY < 33


def test_calls_per_job() -> None:
    """Count the calls for one job of a trickle: its publish, its delivery, and its acknowledgement."""
    cluster, node, topic, session = three_nodes(queues="true")
    work_request = q.Work(1, topic, 0, "app", "worker", 100, session_ms=3_600_000, unordered=True)  # type: ignore[arg-type]
    node.client_request(session, 1, work_request, memoryview(b""))
    cluster.run(0.1)
    session.told.clear()
    first_slot = node.groups[0].machine.applied
    batches = [encode_batch([(b"%d" % number, b"x" * 100, (), cluster.clock.wall_ms())]) for number in range(MANY)]
    work = Work()
    with work.counted():
        for number, batch in enumerate(batches):
            node.client_request(session, 1, m.Produce(2, 1000, ((topic, 0, len(batch)),)), memoryview(batch))  # type: ignore[arg-type]
            node.flush()
            cluster.settle()
            done = q.SettleMessages(topic, 0, "app", (Offset(number),), patient=True, cause=Cause.CONSUMER)  # type: ignore[arg-type]
            node.client_request(session, 2, done, memoryview(b""))
            node.flush()
    assert session.pushed == MANY
    assert node.groups[0].machine.applied - first_slot == MANY, "each acknowledgement shares the next job's round"
    assert work.calls / MANY < 920


def idle_calls(cluster: Cluster, seconds: float) -> float:
    """Return the calls per second of a cluster without clients, once it has come to rest."""
    run_timers(cluster, REST_S)
    work = Work()
    with work.counted():
        run_timers(cluster, seconds)
    return work.calls / seconds


def test_calls_per_idle_second() -> None:
    """Count the calls of three idle nodes: heartbeats and routine checks."""
    assert idle_calls(three_nodes()[0], 2.0) < 3_750


def test_idle_queues_cost_next_to_nothing() -> None:
    cluster, _, _, session = three_nodes(partitions=300, queues="true")
    before = idle_calls(three_nodes()[0], 2.0)
    node = cluster.nodes[cluster.leader()]
    topic = node.meta.topics.by_name["t"].topic
    for partition in range(300):
        node.services.led_partitions.with_partition(topic, partition, session.told.append, lambda *_: None)
    assert idle_calls(cluster, 2.0) - before < 4 * 300, "about one call a second for each replica of a partition"
    assert len(node.services.led_partitions.partitions) == 300


def test_idle_groups_cost_next_to_nothing() -> None:
    few, many = (idle_calls(three_nodes(groups)[0], 2.0) for groups in (8, 256))
    assert many / few < 1.25


def test_quiet_partitions_cost_next_to_nothing() -> None:
    """One partition gets a message every second, while the others of its Paxos group have one old message each."""

    def calls(partitions: int) -> int:
        cluster, node, topic, session = three_nodes(partitions=partitions)
        batch = encode_batch([(None, b"x", (), cluster.clock.wall_ms())])

        def publish(partition: int) -> None:
            request = m.Produce(2, 1000, ((topic, partition, len(batch)),))  # type: ignore[arg-type]
            node.client_request(session, 1, request, memoryview(batch))
            node.flush()

        for partition in range(partitions):
            publish(partition)
        run_timers(cluster, 3.0)
        work = Work()
        with work.counted():
            for _ in range(3):
                publish(0)
                run_timers(cluster, 1.0)
        assert [reply.results[0][0] for reply in session.told] == [0] * (partitions + 3)
        return work.calls

    assert calls(200) / calls(1) < 1.05


def heartbeat_calls(*, is_busy: bool) -> float:
    """Return the calls of the timers of three nodes with eight Paxos groups, per heartbeat of each node."""
    cluster, node, topic, session = three_nodes(groups=8)
    run_timers(cluster, REST_S)
    batch = a_batch(b"x" * 100)
    cluster.log.clear()
    work = Work()
    for _ in range(100):
        if is_busy:
            node.client_request(session, 1, m.Produce(2, 1000, ((topic, 0, len(batch)),)), memoryview(batch))  # type: ignore[arg-type]
            node.flush()
            cluster.settle()
        with work.counted():
            run_timers(cluster, 0.02)
    heartbeats = sum(isinstance(message, Heartbeat) for *_, message in cluster.log)
    return work.calls / (heartbeats / LINKS)


def test_calls_per_idle_heartbeat_round() -> None:
    assert heartbeat_calls(is_busy=False) < 865


def test_calls_per_busy_heartbeat_round() -> None:
    assert heartbeat_calls(is_busy=True) < 895


def test_calls_per_deadline() -> None:
    """Count the calls with which a node finds its next deadline, which it does after every flush."""
    _, node, *_ = three_nodes(groups=8)
    work = Work()
    with work.counted():
        node.next_deadline()
    assert work.calls <= 2


def of_the_client(publish: Callable[[Any, list[bytes]], Any]) -> float:
    """Return the number of client-side calls per published message."""
    values = [b"x" * 100] * MANY * 10
    work = Work()

    async def run() -> None:
        publisher = await connected()
        await publish(publisher, values)
        with work.counted():
            await publish(publisher, values)

    asyncio.run(run())
    return work.calls / len(values)


def test_calls_per_published_message() -> None:
    async def many(publisher: Any, values: list[bytes]) -> None:
        await publisher.publish_many("t", values)

    async def nowait(publisher: Any, values: list[bytes]) -> None:
        for value in values:
            publisher.publish_nowait("t", value)
        await publisher.flush()

    async def awaited(publisher: Any, values: list[bytes]) -> None:
        async def one(part: list[bytes]) -> None:
            for value in part:
                await publisher.publish("t", value)

        await asyncio.gather(*[one(values[at::50]) for at in range(50)])

    found = {work.__name__: of_the_client(work) for work in (many, nowait, awaited)}
    assert found["many"] < 1.1, found
    assert found["nowait"] < 3.2, found
    assert found["awaited"] < 12, found


async def test_calls_per_submitted_job(virtual_cluster) -> None:
    """Count the calls until each of 50 callers waits for its answer."""
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("t", kind="jobs", results="1h")
        await mq.submit("t", b"")
        calls = [mq.submit("t", b"") for _ in range(50)]
        work = Work()
        with work.counted():
            for call in calls:
                call.send(None)
        await mq.flush()
        await asyncio.sleep(1)
        with work.counted():
            for call in calls:
                with pytest.raises(StopIteration):
                    call.send(None)
    assert work.calls / len(calls) < 35


def test_calls_per_consumed_message() -> None:
    batch = encode_batch([(None, b"x" * 100, [], 1_700_000_000_000)] * MANY)
    delivery = Delivery(0, memoryview(batch), 0, MANY, MANY)  # type: ignore[arg-type]
    work = Work()
    with work.counted():
        assert len(messages_of("t", delivery)) == MANY
    assert work.calls < 10
