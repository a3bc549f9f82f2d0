"""A thread's outcome when a blocked event loop learns of it and of the timeout at once."""

import asyncio
import threading
from contextlib import closing

import pytest

from corgi.client.consume.handlers.threads import HandlerThreads


async def call_on_blocked_loop(handler):
    loop, may_end = asyncio.get_running_loop(), threading.Event()

    def block():
        may_end.set()
        threads._pool.shutdown()

    with closing(HandlerThreads(loop, lambda: may_end.wait() and handler(), 1, daemon=False)) as threads:
        loop.call_soon(block)
        async with asyncio.timeout(0) as timeout:
            return await threads.call(timeout)


async def test_finished_thread_keeps_its_result():
    assert await call_on_blocked_loop(lambda: "ok") == "ok"


async def test_finished_thread_keeps_its_exception():
    with pytest.raises(ZeroDivisionError):
        await call_on_blocked_loop(lambda: 1 / 0)


async def test_returned_awaitable_does_not_escape_the_timeout():
    future = asyncio.get_running_loop().create_future()
    with pytest.raises(TimeoutError):
        await call_on_blocked_loop(lambda: future)
