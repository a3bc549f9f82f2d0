"""Nothing is sent twice because a link, a disk or a handler is slow."""

import asyncio
import socket
import struct
from collections import Counter
from math import inf
from types import SimpleNamespace

import pytest

import corgi
from corgi.client.consume.leases.prefetch import Prefetch
from corgi.client.consume.leases.queue_partition import QueuePartition
from corgi.client.core.downlink import Downlink
from corgi.client.transport import tcp_state
from corgi.client.transport.fetching import FetchTarget, fetch
from corgi.client.transport.requests import route_of
from corgi.contrib.jobs.connection import Connection
from corgi.contrib.jobs.results import ResultStore
from corgi.lab.sim.clients.sessions import SimSession
from corgi.mirror.kafka import connection as kafka_connection
from suites.known_issues import expect

pytestmark = pytest.mark.long

THREE_NODES = pytest.mark.virtual_cluster(nodes=3)
ONE_OR_THREE_NODES = pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=THREE_NODES)])
VALUE = bytes(200_000)


async def connected(virtual_cluster, **settings):
    """Return a client that has published to the topic "t"."""
    mq = await corgi.connect(virtual_cluster.servers, publish_timeout="5m")
    await mq.topics.create("t", partitions=1, **settings)
    await mq.publish("t", b"first")
    return mq


def leader_of(mq):
    routing = mq._shell.core.routing
    return routing.leaders[routing.group_of("t", 0)]


def hold_writes(virtual_cluster, seconds):
    for computer in virtual_cluster.nodes.computers.values():
        computer.disk.stuck_until = virtual_cluster.now + seconds


@ONE_OR_THREE_NODES
async def test_batches_cross_a_narrow_link_once(virtual_cluster, nodes):
    mq = await connected(virtual_cluster)
    mq._shell.uplink.bytes_per_s = 30_000
    await asyncio.gather(*[mq.publish("t", VALUE) for _ in range(4)])
    assert mq._shell.uplink.carried < 1.05 * 4 * len(VALUE)


@ONE_OR_THREE_NODES
async def test_batch_is_sent_once_to_slow_disks(virtual_cluster, nodes):
    mq = await connected(virtual_cluster)
    hold_writes(virtual_cluster, 12)
    await mq.publish("t", b"second")
    assert mq._shell.core.producer.sender.counters.resent == 0


@THREE_NODES
async def test_bulk_publisher_leaves_a_paused_leader_promptly(virtual_cluster):
    mq = await connected(virtual_cluster)
    virtual_cluster.nodes.pause(leader_of(mq))
    async with asyncio.timeout(2):
        await mq.publish("t", VALUE)


@THREE_NODES
async def test_bulk_publisher_tries_another_node_before_its_timeout(virtual_cluster, monkeypatch):
    """The path to the leader drops everything, but a proxy still acknowledges it."""
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("t", partitions=1)
    await mq.publish("t", b"first")
    link = mq._shell.core.routing.links[leader_of(mq)]
    request = type(link).request
    monkeypatch.setattr(type(link), "request", lambda self, *arguments: self is link or request(self, *arguments))
    await asyncio.gather(*[mq.publish("t", VALUE) for _ in range(4)])
    assert (await mq.topics.describe("t")).partitions[0].end == 5


async def test_fetch_outlasts_its_timeout_while_the_response_arrives(virtual_cluster):
    mq = await connected(virtual_cluster)
    await mq.publish("t", VALUE)
    route = await route_of(mq._shell, "t")
    mq._shell.downlink.bytes_per_s = 12_000
    piece = await fetch(mq._shell, FetchTarget("t", route.topic, 0, route.groups[0]), 1, committed=True)
    assert [message.value for message in piece.messages] == [VALUE]


@pytest.mark.parametrize(("queues", "request_name"), [(True, "SettleMessages"), (False, "Commit")])
async def test_progress_is_sent_once_to_slow_disks(virtual_cluster, monkeypatch, queues, request_name):
    mq = await connected(virtual_cluster, **{"queues": True, "keyless": True} if queues else {})
    link = mq._shell.core.routing.links[1]
    request, requests, stop = link.request, Counter(), asyncio.Event()

    def counted(message, *arguments):
        requests[type(message).__name__] += 1
        request(message, *arguments)

    async def handle(_):
        hold_writes(virtual_cluster, 35)
        asyncio.get_running_loop().call_later(40, stop.set)

    monkeypatch.setattr(link, "request", counted)
    async with asyncio.timeout(60):
        await mq.run(
            handle, "t", group="app", session_timeout="5m", **{} if queues else {"start": "earliest"}, stop=stop
        )
    assert requests[request_name] == 1


@pytest.mark.parametrize("partitions", [3, 48])
async def test_handler_that_computes_gets_each_job_once(virtual_cluster, monkeypatch, partitions):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("t", partitions=partitions, queues=True, keyless=True)
    await mq.publish_many("t", [corgi.Message(value=b"job", partition=n % partitions) for n in range(1_500)])
    totals, marks, stop = Counter(), {}, asyncio.Event()
    note = Prefetch.delivered

    def delivered(prefetch, partition, count, size):
        totals["deliveries"] += count
        note(prefetch, partition, count, size)

    async def handle(_):
        virtual_cluster.stall(0.010)
        totals["jobs"] += 1
        marks[totals["jobs"]] = totals["deliveries"], virtual_cluster.now
        if totals["jobs"] == 700:
            stop.set()

    monkeypatch.setattr(Prefetch, "delivered", delivered)
    await mq.run(handle, "t", group="app", stop=stop)
    deliveries, seconds = (end - start for start, end in zip(marks[200], marks[700], strict=True))
    assert deliveries <= 1.1 * 500
    assert seconds <= 1.1 * 500 * 0.010


@pytest.mark.parametrize("queues", [True, False])
async def test_worker_on_a_narrow_link_keeps_its_session(virtual_cluster, queues):
    """Its first deliveries take longer than the session, and are lost. The later ones fit the link."""
    mq = await connected(virtual_cluster, **{"queues": True, "keyless": True} if queues else {})
    for _ in range(20):
        await mq.publish_many("t", [corgi.Message(value=bytes(20_000))] * 10)
    link = mq._shell.downlink
    link.bytes_per_s = 200_000
    carried, stop = {}, asyncio.Event()

    async def handle(message):
        carried.setdefault(message.offset, link.carried)
        if len(carried) == 201:
            stop.set()

    async with asyncio.timeout(60):
        await mq.run(handle, "t", group="app", stop=stop, **{} if queues else {"start": "earliest"})
    assert link.carried < 2.5 * 200 * 20_000
    before_last_50 = list(carried.values())[150]  # redeliveries take turns with new messages
    assert link.carried - before_last_50 < 1.2 * 50 * 20_000


async def test_first_deliveries_over_a_narrow_link_do_not_outlast_the_session(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster, queues=True, keyless=True)
    for _ in range(20):
        await mq.publish_many("t", [corgi.Message(value=bytes(20_000))] * 10)
    link, lapses, handled, stop = mq._shell.downlink, [], [], asyncio.Event()
    link.bytes_per_s = 200_000
    lapse = QueuePartition.lapsed
    monkeypatch.setattr(SimSession, "buffered", lambda session: session._buffered + link.queued)
    monkeypatch.setattr(QueuePartition, "lapsed", lambda partition: lapses.append(lapse(partition)))

    async def handle(message):
        handled.append(message.offset)
        if len(handled) == 201:
            stop.set()

    async with asyncio.timeout(60):
        await mq.run(handle, "t", group="app", stop=stop)
    assert not lapses
    assert link.carried < 1.25 * 200 * 20_000


@ONE_OR_THREE_NODES
async def test_narrow_link_does_not_start_spooling(virtual_cluster, nodes):
    mq = await connected(virtual_cluster, availability="available")
    mq._shell.uplink.bytes_per_s = 30_000
    await asyncio.gather(*[mq.publish("t", VALUE) for _ in range(4)])
    assert mq._shell.uplink.carried < 1.05 * 4 * len(VALUE)


@THREE_NODES
async def test_large_batch_is_spooled_promptly_without_a_quorum(virtual_cluster):
    mq = await connected(virtual_cluster, availability="available")
    for node in {1, 2, 3} - {leader_of(mq)}:
        virtual_cluster.nodes.pause(node)
    async with asyncio.timeout(2):
        await mq.publish("t", VALUE)


@pytest.mark.known_issue("slow-leader-delays-publishes")
@THREE_NODES
@pytest.mark.parametrize("settings", [{}, {"availability": "available"}])
async def test_publishes_avoid_a_leader_that_answers_late(virtual_cluster, settings, monkeypatch):
    mq = await connected(virtual_cluster, **settings)
    leader, delay = leader_of(mq), SimSession._delay
    slow_from = virtual_cluster.now + 1.1

    def delay_of(session):
        return 2.0 if session.node == leader and virtual_cluster.now > slow_from else delay(session)

    async def wait_of_publish(number):
        await asyncio.sleep(number / 5)
        began = virtual_cluster.now
        await mq.publish("t", b"", key="k")
        return virtual_cluster.now - began

    monkeypatch.setattr(SimSession, "_delay", delay_of)
    waits = await asyncio.gather(*map(wait_of_publish, range(75)))
    expect([wait_s for wait_s in waits if wait_s > 2], [])


@ONE_OR_THREE_NODES
@pytest.mark.parametrize("options", [{"delay": "1h"}, {"dedup_id": "once"}])
async def test_single_publish_is_sent_once_to_slow_disks(virtual_cluster, nodes, options):
    mq = await connected(virtual_cluster)
    hold_writes(virtual_cluster, 12)
    await mq.publish("t", VALUE, **options)
    assert mq._shell.uplink.carried < 1.5 * len(VALUE)


async def test_poll_outlasts_its_timeout_while_the_response_arrives(virtual_cluster):
    mq = await connected(virtual_cluster, queues=True, keyless=True)
    await mq.publish("t", VALUE)
    mq._shell.downlink.bytes_per_s = 12_000
    leased = await mq.leases.receive("t", group="app", limit=2, lease="5m")
    assert [one.attempt for one in leased] == [1, 1]


async def test_adapters_back_off_after_timeouts_but_not_during_an_outage(virtual_cluster):
    async def attempts_in_a_minute(code):
        attempts = []

        async def fail(_):
            attempts.append(code)
            raise corgi.CorgiError(code)

        await asyncio.wait([task := asyncio.create_task(connection.persist(fail, "fail"))], timeout=60)
        task.cancel()
        return len(attempts)

    connection = Connection(virtual_cluster.servers, {})
    assert await attempts_in_a_minute("timeout") < 10
    assert await attempts_in_a_minute("unreachable") > 50
    await connection.close()


async def test_result_of_a_task_is_sent_once_to_slow_disks(virtual_cluster):
    connection, results = Connection(virtual_cluster.servers, {"publish_timeout": "5s"}), ResultStore("results", None)
    first = await connection.persist(lambda mq: results.put(mq, "first", b"value"), "store a result")
    hold_writes(virtual_cluster, 12)
    assert await connection.persist(lambda mq: results.put(mq, "first", b"value"), "store a result") == first + 1
    await connection.close()


def test_downlink_is_measured_only_while_the_client_waits_for_it():
    downlink = Downlink()
    for _ in range(10):
        downlink.continued(1_000, 5.0, 0)
    assert downlink.ahead_bytes(0) == inf
    for _ in range(4):
        downlink.continued(10_000, 0.25, 100)
    assert [downlink.ahead_bytes(now) for now in (100, 130)] == [40_000, 80_000]


async def test_kafka_response_may_take_long_while_it_arrives(virtual_cluster):
    reader = asyncio.StreamReader()
    for second in (20, 40, 60):
        asyncio.get_running_loop().call_later(second, reader.feed_data, b"ab")
    async with asyncio.timeout(kafka_connection.REQUEST_S) as timeout:
        assert await kafka_connection._read_while_it_arrives(reader, 5, timeout) == b"ababa"
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as timeout:
            await kafka_connection._read_while_it_arrives(reader, 2, timeout)


@pytest.mark.parametrize(
    ("probes", "unacknowledged", "silent_ms", "expected"),
    [(0, 5, 3_000, True), (2, 0, 3_000, True), (0, 5, 100, False), (1, 0, 30_000, False)],
)
def test_missing_acknowledgements_reveal_a_cut_link(probes, unacknowledged, silent_ms, expected):
    info = struct.pack("=8B13I", 1, 0, 0, probes, *[0] * 8, unacknowledged, *[0] * 7, silent_ms)
    assert tcp_state.is_cut_off(SimpleNamespace(getsockopt=lambda *_: info)) == expected


def test_open_socket_is_not_cut_off():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as plug:
        assert not tcp_state.is_cut_off(plug)
    assert not tcp_state.is_cut_off(plug)
