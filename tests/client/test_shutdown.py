"""Graceful and abrupt shutdown of a client: pending messages are stored or reported as lost, and no call hangs."""

import asyncio
import gc
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

import corgi
from corgi import CorgiError
from corgi.client.transport import shell
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

LOOPS = pytest.mark.parametrize("factory", [asyncio.new_event_loop, uvloop.new_event_loop])


def stored(servers: str, topic: str) -> int:
    with corgi.connect_sync(servers) as mq:
        return sum(mq.topics.offsets(topic).values())


@pytest.fixture
def topic(servers: str, name: str) -> str:
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name)
    return name


# In-flight messages


async def test_close_waits_for_pending_publishes(servers: str, topic: str) -> None:
    mq = await corgi.connect(servers)
    pending = [mq.publish_nowait(topic, b"x") for _ in range(1_000)]
    await mq.close()
    assert [receipt.result().offset for receipt in pending] == list(range(1_000))


def test_synchronous_close_waits_for_pending_publishes(servers: str, topic: str) -> None:
    mq = corgi.connect_sync(servers)
    pending = [mq.publish_nowait(topic, b"x") for _ in range(100)]
    mq.close()
    assert [receipt.result().offset for receipt in pending] == list(range(100))


@LOOPS
def test_unclosed_client_ends_with_its_event_loop(
    servers: str, topic: str, factory: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    async def main() -> None:
        mq = await corgi.connect(servers)
        for _ in range(1_000):
            mq.publish_nowait(topic, b"x")

    with asyncio.Runner(loop_factory=factory) as runner:
        runner.run(main())
    assert stored(servers, topic) == 1_000


def test_unclosed_synchronous_client_ends_with_its_program(servers: str, topic: str) -> None:
    program = f"""
import corgi
mq = corgi.connect_sync({servers!r})
for _ in range(1_000):
    mq.publish_nowait({topic!r}, b"x")
"""
    ran = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert (ran.returncode, ran.stderr) == (0, "")
    assert stored(servers, topic) == 1_000


async def test_unawaited_failure_is_logged(servers: str, caplog: pytest.LogCaptureFixture) -> None:
    mq = await corgi.connect(servers)
    for _ in range(3):
        mq.publish_nowait("misspelt", b"x")
    asked = mq.publish_nowait("misspelt-too", b"x")
    with pytest.raises(CorgiError, match="unknown-topic"):
        await asked
    with pytest.raises(CorgiError, match="3 messages of publish_nowait failed"):
        await mq.close()
    [told] = caplog.messages
    assert told.startswith("3 published to 'misspelt' failed, and no receipt was awaited: the topic 'misspelt'")
    assert "unknown-topic" in told


# Waiting calls


async def test_close_fails_pending_calls(mq: corgi.Corgi) -> None:
    topic = (await mq.topics.create("empty")).name

    async def handle(message: Any) -> None:
        raise AssertionError("nothing is there")

    async def iterate(messages: Any) -> None:
        async for _ in messages:
            raise AssertionError("nothing is there")

    async def in_batches(messages: Any) -> None:
        async for _ in messages.batches():
            raise AssertionError("nothing is there")

    joined = mq.subscribe(topic, group="joined")
    await joined.ready()
    waits = [
        asyncio.ensure_future(wait)
        for wait in (
            iterate(mq.subscribe(topic)),
            in_batches(mq.subscribe(topic)),
            iterate(joined),
            in_batches(mq.subscribe(topic, group="batches")),
            mq.run(handle, topic, group="handled"),
            mq.topic(topic, dict).run(handle, group="typed"),
        )
    ]
    await mq.topics.offsets(topic)  # all calls have started
    async with asyncio.timeout(1):
        await mq.close()
        ends = await asyncio.gather(*waits, return_exceptions=True)
    assert [getattr(end, "code", end) for end in ends] == ["closed"] * len(waits)


def test_close_from_another_thread_fails_a_waiting_call(servers: str, topic: str) -> None:
    mq = corgi.connect_sync(servers)
    messages = mq.subscribe(topic)
    messages.ready()
    told: list[str] = []

    def read() -> None:
        try:
            next(messages)
        except CorgiError as error:
            told.append(error.code)

    reader = threading.Thread(target=read)
    reader.start()
    mq.close()
    reader.join(PATIENCE_S)
    assert told == ["closed"]


async def test_close_stores_pending_acknowledgements(servers: str, topic: str) -> None:
    async with corgi.connect(servers) as mq:
        await mq.publish_many(topic, [b"x"] * 10)
        message = await anext(mq.subscribe(topic, group=topic, start="earliest", commit_interval="1h"))
        message.ack()
    async with corgi.connect(servers) as mq:
        [unit] = (await mq.groups.describe(topic)).units
        assert unit.checkpoint == 1


# Event loops


def ended_hard(work: Coroutine[Any, Any, None]) -> None:
    """Run ``work`` in an event loop that is then closed without a final iteration."""
    loop = asyncio.new_event_loop()
    loop.run_until_complete(work)
    loop.close()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # connections are left open
@pytest.mark.parametrize("run", [asyncio.run, ended_hard])
def test_use_after_the_event_loop_ended_raises(
    servers: str, topic: str, run: Callable[[Coroutine[Any, Any, None]], None]
) -> None:
    clients: list[corgi.Corgi] = []

    async def connect() -> None:
        clients.append(await corgi.connect(servers))

    async def use() -> None:
        [mq] = clients
        calls: tuple[Callable[[], Any], ...] = (
            lambda: mq.publish(topic, b"x"),
            lambda: mq.publish_many(topic, [b"x"]),
            mq.topics.list,
            lambda: anext(mq.subscribe(topic)),
            lambda: anext(mq.subscribe(topic, group=topic)),
            lambda: anext(mq.replay(topic)),
        )
        for call in calls:
            with pytest.raises(CorgiError, match="event loop") as caught:
                async with asyncio.timeout(PATIENCE_S):
                    await call()
            assert (caught.value.code, "asyncio.run" in caught.value.hint) == ("closed", True)

    run(connect())
    asyncio.run(use())
    clients.clear()
    gc.collect()


def test_use_from_another_event_loop_raises(servers: str, topic: str) -> None:
    async def use(mq: corgi.Corgi) -> None:
        calls = (mq.publish(topic, b"x"), mq.publish_many(topic, [b"x"]), mq.topics.list(), anext(mq.subscribe(topic)))
        for call in calls:
            with pytest.raises(CorgiError, match="another event loop") as caught:
                await call
            assert caught.value.code == "invalid-argument"

    async def connect() -> corgi.Corgi:
        return await corgi.connect(servers)

    with asyncio.Runner() as runner:
        mq = runner.run(connect())
        asyncio.run(use(mq))
        runner.run(mq.publish(topic, b"x"))  # the client still works in its own loop


# An unavailable cluster


async def test_consumers_wait_through_an_outage_and_log_it(virtual_cluster, mq, name, caplog) -> None:
    await mq.topics.create(name)
    virtual_cluster.nodes.kill(1)
    waiting = asyncio.ensure_future(anext(mq.subscribe(name, start="earliest")))
    await asyncio.sleep(shell.UNREACHABLE_WARNING_S)
    assert caplog.messages == []
    await asyncio.sleep(2)
    [warning] = caplog.messages
    assert warning.startswith(f"no node can be reached: {mq.servers}")
    await asyncio.sleep(600)
    virtual_cluster.nodes.start(1)
    await mq.publish(name, b"after")
    assert (await waiting).value == b"after"
    await eventually(lambda: caplog.messages == [warning, "a node is reachable again"])


@pytest.mark.parametrize("code", ["tls-failed", "tls-required", "wrong-cluster"])
async def test_outage_that_ends_in_a_refusal_names_it(virtual_cluster, mq, name, caplog, monkeypatch, code) -> None:
    """After a restore, the nodes run again, but with another CA and cluster id."""
    await mq.topics.create(name)
    await mq.publish(name, b"before")
    virtual_cluster.nodes.kill(1)
    await asyncio.sleep(shell.UNREACHABLE_WARNING_S + 2)
    core, refusal = mq._shell.core, CorgiError(code, "the cause")
    if code == "wrong-cluster":
        monkeypatch.setattr(core._peers, "_refusal", lambda hello, address: refusal)
        virtual_cluster.nodes.start(1)
    else:
        monkeypatch.setattr(mq._shell, "_dial_failed", lambda address, _: core.dial_failed(address, refusal))
    for call in (mq.publish(name, b"after"), mq.topics.list()):
        with pytest.raises(CorgiError, match="the cause") as caught:
            await call
        assert (caught.value.code, caught.value.hint) == ("unreachable", refusal.hint)
    assert caplog.messages[1:] == ["the cause; consumers are waiting to reconnect"]


@pytest.mark.parametrize("item", [b"x" * 1_000, (b"k", b"x" * 1_000), corgi.Message(value=b"x" * 1_000)])
async def test_bulk_load_times_out_in_an_outage(virtual_cluster, name: str, item: Any) -> None:
    mq = await corgi.connect(virtual_cluster.servers, publish_timeout="30s", buffer_bytes=300_000)
    await mq.topics.create(name)
    await mq.publish(name, b"x")
    virtual_cluster.nodes.kill(1)
    await asyncio.sleep(1)
    began = virtual_cluster.now
    outcomes = await mq.publish_many(name, [item] * 20_000, return_errors=True)
    assert 30 <= virtual_cluster.now - began < 61, "the timeout does not start again for each full buffer"
    assert len(outcomes) == 20_000
    assert {error.code for error in outcomes.errors.values()} == {"unreachable", "overloaded"}
    assert len(outcomes.errors) == 20_000
