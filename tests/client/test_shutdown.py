"""Graceful and abrupt shutdown of a client: pending messages are stored or reported as lost, and no call hangs."""

from __future__ import annotations

import asyncio
import gc
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest
import uvloop

import corgi
from corgi import CorgiError
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.transport import shell
from corgi.testing.embedded import Broker

pytestmark = pytest.mark.long

SOON_S = 10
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
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")
    assert stored(servers, topic) == 1_000


async def test_publishes_lost_to_an_exception_are_logged(
    servers: str, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def work() -> None:
        async with corgi.connect(servers) as mq:
            for _ in range(10):
                mq.publish_nowait(topic, b"x")
            raise RuntimeError("of the user")

    with pytest.raises(RuntimeError, match="of the user"):
        await work()
    [told] = caplog.messages
    assert told.startswith(f"10 published to {topic!r} failed, and no receipt was awaited: the client was closed")


async def test_unawaited_failure_is_logged(servers: str, caplog: pytest.LogCaptureFixture) -> None:
    async with corgi.connect(servers) as mq:
        for _ in range(3):
            mq.publish_nowait("misspelt", b"x")
        asked = mq.publish_nowait("misspelt-too", b"x")
        with pytest.raises(CorgiError, match="unknown-topic"):
            await asked
    [told] = caplog.messages
    assert told.startswith("3 published to 'misspelt' failed, and no receipt was awaited: the topic 'misspelt'")
    assert "unknown-topic" in told


# Waiting calls


@pytest.fixture
async def waiting(servers: str, topic: str) -> AsyncIterator[corgi.Corgi]:
    async with corgi.connect(servers) as mq:
        yield mq


async def test_close_fails_pending_calls(waiting: corgi.Corgi, topic: str) -> None:
    mq = waiting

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
    async with asyncio.timeout(SOON_S):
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
    reader.join(SOON_S)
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
                async with asyncio.timeout(SOON_S):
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


@pytest.fixture
async def left(name: str) -> AsyncIterator[corgi.Corgi]:
    """Yield a client whose cluster has stopped."""
    thread = LoopThread()
    broker = Broker()
    try:
        await asyncio.to_thread(thread.call, broker.start)
        async with corgi.connect(broker.servers, publish_timeout="500ms", buffer_bytes=300_000) as mq:
            await mq.topics.create(name)
            await mq.publish(name, b"x", timeout="30s")
            await asyncio.to_thread(thread.call, broker.stop)
            yield mq
    finally:
        await asyncio.to_thread(thread.close)


async def test_consumers_wait_through_an_outage_and_log_it(
    left: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(shell, "UNREACHABLE_WARNING_S", 0.1)
    monkeypatch.setattr(shell.logger, "warning", lambda text, *values: told.set_result(text % values))
    waiting = asyncio.ensure_future(_next(left.subscribe(name)))
    text = await asyncio.wait_for(told, SOON_S)
    assert text.startswith("no node can be reached: 127.0.0.1:")
    assert not waiting.done()
    waiting.cancel()


async def _next(messages: corgi.Subscription[bytes]) -> corgi.Message[bytes]:
    return await anext(messages)


@pytest.mark.parametrize("item", [b"x" * 1_000, (b"k", b"x" * 1_000), corgi.Message(value=b"x" * 1_000)])
async def test_bulk_load_times_out_in_an_outage(left: corgi.Corgi, name: str, item: Any) -> None:
    async with asyncio.timeout(SOON_S):
        outcomes = await left.publish_many(name, [item] * 20_000)
    assert len(outcomes) == 20_000
    assert {error.code for error in outcomes.errors.values()} == {"unreachable", "overloaded"}
    assert len(outcomes.errors) == 20_000
