"""Clients that are opened after the node at the configured address has left the cluster."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from address_support import temporary_address
from celery import Celery
from msgspec.structs import replace

import corgi
from corgi._internal import LeaseTerms
from corgi.client.corgi import connect_with_memory
from corgi.client.transport import known_nodes
from corgi.client.transport.renewal_claims import claim_renewal
from corgi.contrib.celery.worker import discover_nodes
from corgi.contrib.jobs.connection import Connection
from corgi.gateway.callers import ANONYMOUS
from corgi.gateway.options import GatewayOptions
from corgi.gateway.pool import IDLE_S, ClientPool
from corgi.testing.embedded import Broker
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr(known_nodes, "_table", {})


async def test_blocked_worker_keeps_its_job(servers, name):
    async with temporary_address(servers) as address:
        mq = await corgi.connect(address)
    async with mq:
        await mq.topics.create(name, partitions=1, queues=True, exist_ok=True)
        await mq.publish(name, b"job", key="a")
        async with mq.receiver(name, group="g", session_timeout="4s") as receiver:
            [job] = await receiver.receive(timeout=PATIENCE_S)
            with corgi.connect_sync(servers) as other, other.receiver(name, group="g") as competitor:  # blocks the loop
                assert competitor.receive(timeout=7) == []
            await job.ack()


async def test_gateway_opens_clients_at_the_discovered_nodes(servers, name):
    now = asyncio.get_running_loop().time()
    async with temporary_address(servers) as address:
        pool = ClientPool(GatewayOptions(address, port=0))
        async with pool.lease():
            pool.sweep(now)
    try:
        pool.sweep(now)
        pool.sweep(now + IDLE_S + 1)
        assert len(pool) == 0
        async with pool.lease() as client:
            await client.topics.create(name, partitions=1, queues=True)
            await client.publish(name, b"job", key="a")
        lender, close = await pool.connect_to_queue(ANONYMOUS, name, LeaseTerms("g", b"a", 1, 30, 5))
        assert await lender.ready(PATIENCE_S)
        close()
    finally:
        await pool.close()


async def find_nodes(address):
    """Return the nodes that a new client of an adapter finds."""
    connection = Connection(address, {"connect_timeout": 1})
    try:
        return await connection.persist(lambda mq: mq.topics.nodes(), "list the nodes")
    finally:
        await connection.close()


async def test_adapter_opens_clients_at_the_discovered_nodes(servers):
    async with temporary_address(servers) as address:
        nodes = await find_nodes(address)
    assert await asyncio.wait_for(find_nodes(address), PATIENCE_S) == nodes


@pytest.fixture
def old(tmp_path):
    with ProcessCluster(tmp_path, nodes=1, groups=1) as cluster:
        yield cluster


async def test_adapter_at_the_discovered_nodes_follows_its_address_to_a_new_cluster(servers, name, old):
    async def has_topic(mq):
        return name in [topic.name for topic in await mq.topics.list()]

    async with corgi.connect(servers) as mq:
        await mq.topics.create(name, partitions=1)
    async with temporary_address(old.native) as address:
        await find_nodes(address)
    connection = Connection(address, {"connect_timeout": 1})
    try:
        assert not await connection.persist(has_topic, "list the topics")
        await asyncio.to_thread(old.kill_at_once, 1)
        async with temporary_address(servers, own_port=int(address.rpartition(":")[2])):
            assert await asyncio.wait_for(connection.persist(has_topic, "list the topics"), PATIENCE_S)
    finally:
        await connection.close()


async def test_celery_worker_discovers_nodes_for_its_pool(servers, monkeypatch):
    monkeypatch.setattr("corgi.contrib.celery.settings.CONNECT_TIMEOUT_S", PATIENCE_S)
    async with temporary_address(servers) as address:
        with Celery(broker=f"corgi://{address}", set_as_current=False) as app:
            await asyncio.to_thread(discover_nodes, app)
    assert await asyncio.wait_for(find_nodes(address), PATIENCE_S)


@asynccontextmanager
async def taken_by_another_cluster(address):
    """Yield the administrator of a cluster that now answers at the address."""
    async with (
        Broker(groups=1, admin_password="secret") as stranger,
        temporary_address(stranger.servers, own_port=int(address.rpartition(":")[2])),
        corgi.connect(stranger.servers, user="admin", password="secret") as admin,
    ):
        yield admin


async def cluster_of_a_new_client(address):
    async with await connect_with_memory(corgi.connect(address, connect_timeout=PATIENCE_S)) as mq:
        return mq.cluster


@pytest.mark.parametrize("was_a_node", [False, True])
async def test_new_clients_follow_a_repointed_address_while_the_old_cluster_runs(
    servers, name, was_a_node, monkeypatch
):
    monkeypatch.setattr(known_nodes, "HEAD_START_S", PATIENCE_S)
    async with temporary_address(servers) as address:
        await cluster_of_a_new_client(address)
    if was_a_node:
        [known] = known_nodes.export()
        known_nodes.restore([replace(known, was_listed=True)])
    before = known_nodes.export()
    async with (
        Broker(groups=1) as standby,
        temporary_address(standby.servers, own_port=int(address.rpartition(":")[2])),
        corgi.connect(standby.servers) as mq,
    ):
        assert await cluster_of_a_new_client(address) == mq.cluster
        known_nodes.restore(before)
        await mq.topics.create(name, partitions=1, queues=True)
        pool = ClientPool(GatewayOptions(address, port=0))
        _, close = await pool.connect_to_queue(ANONYMOUS, name, LeaseTerms("g", b"a", 1, 30, 5))
        close()
        await pool.close()


async def test_running_client_sends_no_credentials_to_another_cluster():
    async with Broker(groups=1, admin_password="ours") as ours:
        async with temporary_address(ours.servers) as address:
            mq = await corgi.connect(address, user="admin", password="ours")
        async with mq, taken_by_another_cluster(address) as admin:
            await ours.stop()

            async def has_noticed():
                return mq.connection_error and mq.connection_error.code == "wrong-cluster"

            await eventually(has_noticed)
            assert not mq.closed
            assert await admin.users.denials() == []


async def test_gateway_with_only_queue_streams_follows_its_cluster(servers, name):
    async with corgi.connect(servers) as mq:
        await mq.topics.create(name, partitions=1, queues=True)
    terms = LeaseTerms("g", b"a", 1, 30, 5)
    async with temporary_address(servers) as address:
        pool = ClientPool(GatewayOptions(address, port=0))
        _, close = await pool.connect_to_queue(ANONYMOUS, name, terms)
        close()
    async with taken_by_another_cluster(address):
        _, close = await pool.connect_to_queue(ANONYMOUS, name, terms)
        close()
    await pool.close()


async def test_renewal_is_claimed_at_the_discovered_nodes(servers):
    async with temporary_address(servers) as address, await connect_with_memory(corgi.connect(address)) as mq:
        endpoint = mq.endpoint
    with pytest.raises(corgi.CorgiError) as refused:
        await claim_renewal(endpoint, "token", b"session", b"gateway", 1)
    assert refused.value.code == "authentication-failed"
