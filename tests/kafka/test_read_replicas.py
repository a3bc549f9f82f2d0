"""Consumers with a rack (KIP-392), on three nodes in virtual time. Node 1 leads, and node N has the label host-N."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from fetch_world import Consumer, Position, partitions_of
from kafka_world import LISTENER, KafkaClient

import corgi
from corgi.base.ids import NodeId
from corgi.broker.kafka.context import CUT_OFF_S, TURN_S, KafkaContext, KafkaOptions
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.read_replicas import LAG_MAX_S, REDIRECT_APART_S, ROUTE_VALID_S
from corgi.broker.kafka.table import APIS
from corgi.lab.sim.limping import Limp

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3, groups=1)]

LARGE = bytes(3000)
NO_LEADER = (Code.OFFSET_NOT_AVAILABLE, -1)
TO_LEADER = (Code.NONE, 1)


class Reader:
    """A connection to one node that reads the only partition."""

    def __init__(self, cluster, number: int, rack: str = "host-2") -> None:
        self.node = cluster.nodes.process_of(NodeId(number)).node
        addresses = {member: ("127.0.0.1", 9090 + member) for member in cluster.nodes.members}
        context = KafkaContext(self.node, KafkaOptions({LISTENER: addresses}), APIS)
        self.consumer = Consumer(KafkaClient(SimpleNamespace(context=context)), sessions=False)
        self.rack = rack

    async def fetch(self, offset: int, **fields: Any) -> Any:
        self.consumer.send({(self.consumer.key("orders"), 0): Position(offset)}, rack_id=self.rack, **fields)
        for _ in range(80):
            await asyncio.sleep(ROUTE_VALID_S)
            if (response := self.consumer.receive()) is not None:
                (partition,) = partitions_of(response).values()
                return partition
        raise AssertionError("the fetch was not answered")


async def connect(cluster) -> corgi.Corgi:
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create("orders", partitions=1)
    await mq.publish("orders", b"first")
    await asyncio.sleep(1)
    return mq


def limp(cluster, kind: str) -> None:
    Limp(cluster.nodes, NodeId(2), kind, cluster.world.stream("limp"), until=cluster.now + 600).begin()


async def test_consumer_is_sent_to_the_replica_in_its_rack(virtual_cluster) -> None:
    await connect(virtual_cluster)
    sent = await Reader(virtual_cluster, 1).fetch(0, wait_ms=60_000)
    assert (sent.error_code, sent.preferred_read_replica, sent.records, sent.high_watermark) == (0, 2, b"", 1)
    for number, rack in ((2, "host-2"), (1, "host-1"), (1, "elsewhere"), (1, ""), (3, "host-2")):
        served = await Reader(virtual_cluster, number, rack).fetch(0)
        assert served.preferred_read_replica == -1
        assert b"first" in served.records


async def test_consumer_is_sent_to_a_follower_under_load(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)

    async def publish() -> None:
        for _ in range(160):
            await mq.publish("orders", b"x")
            await asyncio.sleep(0.02)

    publishing = asyncio.ensure_future(publish())
    await asyncio.sleep(LAG_MAX_S + 0.1)
    reader = Reader(virtual_cluster, 1)
    assert 2 in [(await reader.fetch(0)).preferred_read_replica for _ in range(3)]
    await publishing


async def test_consumer_that_fetches_rarely_is_sent_to_a_follower_under_load(virtual_cluster) -> None:
    await connect(virtual_cluster)
    reader = Reader(virtual_cluster, 1)
    route = reader.consumer.client.world.context.read_replicas.route
    mq = await corgi.connect(virtual_cluster.servers)
    routes = []
    for _ in range(2):
        await asyncio.sleep(5 * LAG_MAX_S)
        await mq.publish("orders", b"x")  # the follower's last heartbeat is older than this
        routes.append(route(0, "host-2", (1, 2, 3)))
    assert routes[-1] == 2


async def test_returning_consumer_stays_with_the_leader_for_a_while(virtual_cluster) -> None:
    await connect(virtual_cluster)
    reader = Reader(virtual_cluster, 1)
    assert [(await reader.fetch(1)).preferred_read_replica for _ in range(3)] == [2, -1, -1]
    await asyncio.sleep(REDIRECT_APART_S)
    assert (await reader.fetch(1)).preferred_read_replica == 2


async def test_waiting_consumer_moves_once_its_follower_is_back(virtual_cluster) -> None:
    await connect(virtual_cluster)
    virtual_cluster.cut_off(2)
    await asyncio.sleep(2)
    reader = Reader(virtual_cluster, 1)
    assert [(await reader.fetch(1)).preferred_read_replica for _ in range(2)] == [-1, -1]
    virtual_cluster.heal()
    await asyncio.sleep(10)
    assert (await reader.fetch(1)).preferred_read_replica == 2


@pytest.mark.parametrize(
    ("fault", "answer"),
    [("cut-off", TO_LEADER), ("stalled-data", NO_LEADER), ("hung-disk", TO_LEADER), ("crawling-disk", TO_LEADER)],
)
async def test_consumer_leaves_an_unwell_follower(virtual_cluster, fault: str, answer: tuple[int, int]) -> None:
    mq = await connect(virtual_cluster)
    reader = Reader(virtual_cluster, 2)
    assert (await reader.fetch(1)).error_code == Code.NONE
    if fault == "cut-off":
        virtual_cluster.cut_off(2)
    else:
        limp(virtual_cluster, fault)
    offset = 1
    for _ in range(40):
        await mq.publish("orders", LARGE)
        found = await reader.fetch(offset, isolation_level=1)
        if found.error_code or found.preferred_read_replica >= 0:
            break
        offset = found.last_stable_offset
    assert (found.error_code, found.preferred_read_replica) == answer
    await asyncio.sleep(1)
    served = await Reader(virtual_cluster, 1).fetch(offset)
    assert served.preferred_read_replica == -1
    assert served.records


async def test_cut_off_follower_still_serves_what_it_has(virtual_cluster) -> None:
    await connect(virtual_cluster)
    virtual_cluster.cut_off(2)
    await asyncio.sleep(2)
    reader = Reader(virtual_cluster, 2)
    assert b"first" in (await reader.fetch(0)).records
    replicas = [(await reader.fetch(1)).preferred_read_replica for _ in range(2)]
    assert replicas == [1, -1], "a client that stays must not spin"


@pytest.mark.parametrize("number", [1, 3])
async def test_cut_off_node_sends_consumers_to_the_majority(virtual_cluster, number: int) -> None:
    await connect(virtual_cluster)
    reader = Reader(virtual_cluster, number, rack="")
    context = reader.consumer.client.world.context
    assert (await reader.fetch(1)).error_code == Code.NONE
    virtual_cluster.cut_off(number)
    await asyncio.sleep(2)
    for _ in range(4):
        assert context.lead(0, context.alive()).leader in {1, 2} - {number}
        refused = await reader.fetch(1)
        assert refused.error_code == Code.NOT_LEADER_OR_FOLLOWER
        assert refused.current_leader.leader_id in {1, 2} - {number}
        await asyncio.sleep(TURN_S)
    virtual_cluster.heal()
    await asyncio.sleep(10)
    assert (await Reader(virtual_cluster, number, rack="").fetch(1)).error_code == Code.NONE


@pytest.mark.virtual_cluster(nodes=5, groups=1)
async def test_cut_off_leader_does_not_name_a_node_that_died_earlier(virtual_cluster) -> None:
    await connect(virtual_cluster)
    context = Reader(virtual_cluster, 1, rack="").consumer.client.world.context
    leader, dead, *majority = context.order(0)
    assert (leader, len(majority)) == (1, 3)
    virtual_cluster.nodes.kill(dead)
    await asyncio.sleep(5)
    virtual_cluster.cut_off(leader)
    await asyncio.sleep(2)
    assert context.lead(0, context.alive()).leader in majority


async def test_last_node_eventually_names_each_replica_in_turn(virtual_cluster) -> None:
    await connect(virtual_cluster)
    reader = Reader(virtual_cluster, 3, rack="")
    context = reader.consumer.client.world.context
    for number in (1, 2):
        virtual_cluster.nodes.kill(NodeId(number))
    await asyncio.sleep(CUT_OFF_S)
    named = set()
    for _ in range(3):
        await asyncio.sleep(TURN_S)
        named.add(context.lead(0, context.alive()).leader)
    assert named == {1, 2, 3}
    assert b"first" in (await reader.fetch(0)).records


@pytest.mark.parametrize("heals", [False, True])
async def test_offset_ahead_of_a_follower_is_not_out_of_range(virtual_cluster, heals: bool) -> None:
    mq = await connect(virtual_cluster)
    virtual_cluster.cut_off(2)
    for value in (b"second", b"third"):
        await mq.publish("orders", value)
    fetching = asyncio.ensure_future(Reader(virtual_cluster, 2, "").fetch(2, wait_ms=5000, isolation_level=1))
    await asyncio.sleep(0.01)
    if heals:
        virtual_cluster.heal()
    found = await fetching
    assert found.error_code == (Code.NONE if heals else Code.NOT_LEADER_OR_FOLLOWER)
    assert (b"third" in found.records) == heals
