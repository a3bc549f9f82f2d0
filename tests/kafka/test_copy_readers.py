"""Stock clients read a mirror's copy of a transactional topic, in which batches without records end the gaps."""

import asyncio
from contextlib import AsyncExitStack
from types import SimpleNamespace

import foreign
import pytest
from aiokafka import AIOKafkaProducer
from steady_clients import CLIENTS, IN_PYTHON, Steady
from tests.mirror.mirror_fixture import two_clusters

pytestmark = pytest.mark.long

OTHERS = [client for client in CLIENTS if client not in IN_PYTHON]


@pytest.mark.parametrize("clients", [foreign.together(*IN_PYTHON), foreign.together(*OTHERS)])
async def test_clients_read_a_copy_while_it_grows(clients):
    async with two_clusters(native=True) as world, AsyncExitStack() as stack:
        await world.source.topics.create("t", partitions=1)
        servers = world.source_broker.kafka_servers
        async with AIOKafkaProducer(bootstrap_servers=servers, transactional_id="t") as producer:

            async def transact(value, *, commit=True):
                await producer.begin_transaction()
                await producer.send_and_wait("t", value)
                await (producer.commit_transaction() if commit else producer.abort_transaction())
                await world.copy("t")

            await transact(b"0")
            await transact(b"666", commit=False)
            await transact(b"1")
            copy = SimpleNamespace(kafka=world.target_broker.kafka_servers)
            readers = [Steady(client, "read", copy, "t") for client in clients]
            for reader in readers:
                stack.callback(reader.stop)
            for reader in readers:
                await asyncio.to_thread(reader.run_until, 0.0)
            for value in (b"2", b"3", b"end"):
                await transact(value)
        for client, reader in zip(clients, readers, strict=True):
            await asyncio.to_thread(reader.end)
            assert [(number, offset) for number, offset, _ in reader.seen] == [(0, 0), (1, 4), (2, 6), (3, 8)], client
