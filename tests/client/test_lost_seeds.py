"""Clients that are opened after the node at the configured address has left the cluster."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

import corgi
from corgi._internal import LeaseTerms
from corgi.gateway.callers import ANONYMOUS
from corgi.gateway.options import GatewayOptions
from corgi.gateway.pool import IDLE_S, ClientPool
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


@asynccontextmanager
async def temporary_address(servers):
    """Yield an address that reaches the cluster until the block ends."""
    host, _, port = servers.split(",")[0].rpartition(":")
    writers = []

    async def copy(reader, writer):
        writers.append(writer)
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
        writer.close()

    async def forward(reader, writer):
        node_reader, node_writer = await asyncio.open_connection(host, port)
        await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))

    server = await asyncio.start_server(forward, "127.0.0.1", 0)
    try:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    finally:
        server.close()
        for writer in writers:
            writer.close()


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
