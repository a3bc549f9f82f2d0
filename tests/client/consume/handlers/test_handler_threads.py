"""Handing jobs to threads and their outcomes back: in bulk, and when a blocked event loop learns of a timeout too."""

import asyncio
import itertools
import operator
import sys
import threading
from contextlib import closing

import pytest

from corgi.client.consume.handlers import threads as threads_module
from corgi.client.consume.handlers.threads import HandlerThreads
from waiting import PATIENCE_S, eventually


async def call_on_blocked_loop(handler):
    loop, may_end = asyncio.get_running_loop(), threading.Event()

    def block():
        may_end.set()
        threads._pool.shutdown()

    with closing(HandlerThreads(loop, 1, daemon=False)) as threads:
        loop.call_soon(block)
        async with asyncio.timeout(0) as timeout:
            return await threads.call(timeout, lambda: may_end.wait() and handler())


async def test_finished_thread_keeps_its_result():
    assert await call_on_blocked_loop(lambda: "ok") == "ok"


async def test_finished_thread_keeps_its_exception():
    with pytest.raises(ZeroDivisionError):
        await call_on_blocked_loop(lambda: 1 / 0)


async def test_returned_awaitable_does_not_escape_the_timeout():
    future = asyncio.get_running_loop().create_future()
    with pytest.raises(TimeoutError):
        await call_on_blocked_loop(lambda: future)


@pytest.fixture
def long_switch_interval():
    """Threads then take turns only when one blocks, so that hand-offs can be counted."""
    interval = sys.getswitchinterval()
    sys.setswitchinterval(PATIENCE_S)
    yield
    sys.setswitchinterval(interval)


@pytest.mark.parametrize("daemon", [False, True])
async def test_quick_jobs_share_their_hand_offs(daemon, monkeypatch, long_switch_interval):
    loop, hand_offs = asyncio.get_running_loop(), []
    with closing(HandlerThreads(loop, 100, daemon=daemon)) as threads:
        for owner, name in [(threads._pool, "submit"), (threads, "_collect")]:
            original = getattr(owner, name)
            monkeypatch.setattr(owner, name, lambda *more, original=original: hand_offs.append(original(*more)))
        for _ in range(10):
            results = await asyncio.gather(*[threads.call(None, operator.neg, number) for number in range(100)])
            assert results == [-number for number in range(100)]
    assert len(hand_offs) < 200  # 2,000 if each job had its own


@pytest.mark.parametrize("daemon", [False, True])
async def test_blocking_job_delays_neither_earlier_outcomes_nor_later_jobs(daemon, long_switch_interval):
    may_end = threading.Event()
    with closing(HandlerThreads(asyncio.get_running_loop(), 3, daemon=daemon)) as threads:
        for order in itertools.permutations([int, str, may_end.wait]):
            calls = {work: asyncio.ensure_future(threads.call(None, work)) for work in order}
            try:
                assert await asyncio.wait_for(asyncio.gather(calls[int], calls[str]), PATIENCE_S) == [0, ""]
            finally:
                may_end.set()
            await calls[may_end.wait]
            may_end.clear()


async def test_all_jobs_of_the_concurrency_block_at_once():
    barrier = threading.Barrier(50, timeout=PATIENCE_S)
    with closing(HandlerThreads(asyncio.get_running_loop(), 50, daemon=False)) as threads:
        for _ in range(3):
            assert sorted(await asyncio.gather(*[threads.call(None, barrier.wait) for _ in range(50)])) == list(
                range(50)
            )


async def test_job_that_is_abandoned_while_it_waits_never_starts(monkeypatch):
    started, reliefs = [], []
    with closing(HandlerThreads(asyncio.get_running_loop(), 2, daemon=False)) as threads:
        monkeypatch.setattr(threads._pool, "submit", lambda *call: reliefs.append(call))
        abandoned, kept = (
            asyncio.ensure_future(threads.call(None, started.append, name)) for name in ("abandoned", "kept")
        )
        await asyncio.sleep(0)
        abandoned.cancel()
        monkeypatch.undo()
        threads._pool.submit(*reliefs.pop())
        await kept
        await threads.wait_until_idle(PATIENCE_S)
    assert (started, threads._busy) == (["kept"], 0)


async def test_jobs_continue_after_a_thread_could_not_be_started(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    started = []
    with closing(HandlerThreads(asyncio.get_running_loop(), 2, daemon=False)) as threads:
        monkeypatch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError, match="new thread"):
            await threads.call(None, started.append, "refused")
        monkeypatch.undo()
        await threads.call(None, started.append, "next")
    assert started == ["next"]


async def test_resting_thread_takes_the_next_job_without_its_pool(monkeypatch):
    monkeypatch.setattr(threads_module, "REST_S", PATIENCE_S)
    with closing(HandlerThreads(asyncio.get_running_loop(), 1, daemon=True)) as threads:
        await threads.call(None, str, 0)
        monkeypatch.setattr(threads._pool, "submit", None)
        for number in range(3):
            await eventually(lambda: threads._resting)
            monkeypatch.setattr(threads_module, "REST_S", PATIENCE_S if number < 2 else 0)
            assert await threads.call(None, str, number) == str(number)


async def test_no_job_is_missed_when_a_rest_ends(monkeypatch):
    monkeypatch.setattr(threads_module, "REST_S", 1e-5)
    with closing(HandlerThreads(asyncio.get_running_loop(), 2, daemon=False)) as threads:
        async with asyncio.timeout(PATIENCE_S):
            for number in range(1000):
                assert await asyncio.gather(threads.call(None, str, number), threads.call(None, str, "")) == [
                    str(number),
                    "",
                ]
