"""Connecting and closing with the public SDK, against a real node."""

import asyncio
from collections.abc import Iterable
from datetime import timedelta
from typing import Any

import pytest
import uvloop
from sdk_support import (
    mq_fixture,  # noqa: F401 - a fixture
    read,
)

import corgi
from corgi import CorgiError
from waiting import eventually


async def test_failed_connect_reports_why(virtual_cluster) -> None:
    virtual_cluster.nodes.kill(1)
    began = virtual_cluster.now
    with pytest.raises(CorgiError) as caught:
        await corgi.connect(virtual_cluster.servers, connect_timeout="20s")
    assert virtual_cluster.now - began == pytest.approx(20, abs=0.01)
    assert caught.value.code == "unreachable"
    assert virtual_cluster.servers in str(caught.value)
    assert caught.value.retryable


async def test_refused_connection_is_reported(closed_port: str) -> None:
    shell = corgi.connect(closed_port)._make_shell()
    shell.core.start()
    await eventually(lambda: f"{closed_port}: Connection refused" in str(shell.core.unreachable()))
    await shell.close()


async def test_one_living_seed_is_enough(servers: str, name: str, closed_port: str) -> None:
    async with corgi.connect(f"{closed_port}, corgi://{servers}") as mq:
        await mq.topics.create(name)
        await mq.publish(name, b"x")


async def test_another_cluster_is_refused(virtual_cluster) -> None:
    with pytest.raises(CorgiError) as caught:
        await corgi.connect(virtual_cluster.servers, cluster="ab" * 16, connect_timeout="1h")
    assert caught.value.code == "wrong-cluster"


@pytest.mark.parametrize(
    "wrong", ["", ",", "host:port", "http://host:1", "host:99999999", "user@host:1", "host:1/path", "[::1", []]
)
def test_invalid_address_is_reported(wrong: Any) -> None:
    with pytest.raises(CorgiError) as caught:
        corgi.connect(wrong)
    assert caught.value.code == "invalid-argument"


@pytest.mark.parametrize(
    "options",
    [
        {"compression": "brotli"},
        {"batch_bytes": 0},
        {"batch_bytes": 2**40},
        {"buffer_bytes": 1},
        {"prefetch_bytes": 0},
        {"publish_timeout": "-1s"},
        {"publish_timeout": "1x"},
        {"connect_timeout": timedelta(0)},
    ],
)
def test_invalid_option_is_reported(options: dict[str, Any]) -> None:
    with pytest.raises(CorgiError) as caught:
        corgi.connect("host:1", **options)
    assert caught.value.code == "invalid-argument"


async def test_exit_waits_for_pending_publishes(servers: str, name: str) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create(name)
        pending = [mq.publish_nowait(name, b"x") for _ in range(100)]
    assert [receipt.result().offset for receipt in pending] == list(range(100))


async def test_closed_client_raises(servers: str, name: str) -> None:
    mq = await corgi.connect(servers)
    await mq.topics.create(name)
    subscription = mq.subscribe(name)
    await subscription.ready()
    await mq.close()
    await mq.close()
    for call in (mq.publish(name, b"x"), mq.topics.list(), read(subscription, 1)):
        with pytest.raises(CorgiError) as caught:
            await call
        assert caught.value.code == "closed"


@pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_client_runs_on_asyncio_and_uvloop(servers: str, name: str, factory: Any) -> None:
    async def work() -> Iterable[int]:
        async with corgi.connect(servers) as mq:
            await mq.topics.create(name)
            (await mq.publish_many(name, [b"x" * 1_000] * 1_000)).raise_first()
            return [message.offset for message in await read(mq.subscribe(name, start="earliest"), 1_000)]

    with asyncio.Runner(loop_factory=factory) as runner:
        assert runner.run(work()) == list(range(1_000))
