"""Kafka's quota requests change and show the quotas of the user directory."""

import asyncio
import math
import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
from aiokafka.conn import ScramAuthenticator

import corgi
from corgi.broker.kafka.apis import alter_client_quotas as alter
from corgi.broker.kafka.apis import describe_client_quotas as describe
from corgi.broker.kafka.codec import Reader, read_body, write_body
from corgi.broker.kafka.errors import Code
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


Call = Callable[[Any, Any], Awaitable[Any]]
BOB = (describe.Entity("user", "bob"),)


@pytest.fixture
async def cluster() -> AsyncIterator[tuple[corgi.Corgi, Call]]:
    """An administrator's SDK client, and a function that sends a Kafka request of version 0 as that user."""
    async with (
        asyncio.timeout(PATIENCE_S),
        Broker(groups=1, kafka=True, admin_password="secret") as broker,
        corgi.connect(broker.servers, user="admin", password="secret") as mq,
    ):
        await mq.users.add("bob")
        host, _, port = broker.kafka_servers.partition(":")
        reader, writer = await asyncio.open_connection(host, int(port))

        async def exchange(data: bytes) -> bytes:
            writer.write(len(data).to_bytes(4) + data)
            return await reader.readexactly(int.from_bytes(await reader.readexactly(4)))

        async def call(module: Any, request: Any) -> Any:
            out = bytearray(struct.pack(">hhih", module.API.key, 0, 1, -1))
            write_body(request, 0, out, flexible=False)
            return read_body(module.Response, 0, Reader(memoryview(await exchange(bytes(out))), 4), flexible=False)

        await exchange(struct.pack(">hhihh13s", 17, 0, 1, -1, 13, b"SCRAM-SHA-256"))
        login = ScramAuthenticator(
            sasl_plain_username="admin",
            sasl_plain_password="secret",
            sasl_mechanism="SCRAM-SHA-256",
            loop=asyncio.get_running_loop(),
        )
        login.process_server_first_message((await exchange(login.first_message().encode())).decode())
        await exchange(login.final_message().encode())
        yield mq, call
        writer.close()
        await writer.wait_closed()


async def change(call: Call, *changes: alter.Change, entity: Any = BOB, validate_only: bool = False) -> int:
    [result] = (await call(alter, alter.Request((alter.Entry(entity, changes),), validate_only))).results
    return result.error


def rate(value: float, key: str = "producer_byte_rate") -> alter.Change:
    return alter.Change(key, value, False)


async def test_a_quota_is_set_shown_and_removed(cluster: tuple[corgi.Corgi, Call]) -> None:
    mq, call = cluster

    async def shown(*components: describe.Component) -> dict[str, list[float]]:
        entries = (await call(describe, describe.Request(components, False))).entries
        return {one.entity[0].name: [value.value for value in one.values] for one in entries}

    assert await change(call, rate(50_000), validate_only=True) == Code.NONE
    assert await shown() == {}
    assert await change(call, rate(50_000)) == Code.NONE
    assert (await mq.users.describe("bob")).bytes_per_s == 50_000
    for match in ((0, "bob"), (2, None)):
        assert await shown(describe.Component("user", *match)) == {"bob": [50_000, 50_000]}
    for other in (("user", 0, "admin"), ("user", 1, None), ("client-id", 2, None)):
        assert await shown(describe.Component(*other)) == {}
    assert await change(call, alter.Change("consumer_byte_rate", 0, True)) == Code.NONE
    assert (await mq.users.describe("bob")).bytes_per_s is None


async def test_quotas_that_corgi_does_not_have_are_refused(cluster: tuple[corgi.Corgi, Call]) -> None:
    mq, call = cluster
    for value in (math.nan, math.inf, -1, 0):
        assert await change(call, rate(value)) == Code.INVALID_REQUEST
    assert await change(call, rate(5_000, "request_percentage")) == Code.INVALID_REQUEST
    assert await change(call, rate(5_000), rate(6_000, "consumer_byte_rate")) == Code.INVALID_REQUEST
    for entity in (("user", None), ("client-id", "bob")):
        assert await change(call, rate(5_000), entity=(describe.Entity(*entity),)) == Code.INVALID_REQUEST
    assert await change(call, rate(5_000), entity=(describe.Entity("user", "nobody"),)) == Code.RESOURCE_NOT_FOUND
    assert (await mq.users.describe("bob")).bytes_per_s is None
