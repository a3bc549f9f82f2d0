"""Blocking calls into an event loop's thread: when a caller gives up, and what then becomes of the call."""

import asyncio
import itertools
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest

from corgi import CorgiError
from corgi.client.blocking import calls, limits
from corgi.client.blocking.calls import Call, CallAbandonedError, Calls, ThreadWaiter
from corgi.client.blocking.limits import Limit
from corgi.client.blocking.loop_thread import LoopThread
from waiting import PATIENCE_S

BRIEF_S = 0.002


@pytest.fixture
def thread(monkeypatch: pytest.MonkeyPatch) -> Iterator[LoopThread]:
    monkeypatch.setattr(calls, "CHECK_S", BRIEF_S)
    monkeypatch.setattr(calls, "GRACE_S", 3 * BRIEF_S)
    with closing(LoopThread()) as started:
        yield started


@contextmanager
def stuck(thread: LoopThread) -> Iterator[None]:
    resume = threading.Event()
    thread.loop.call_soon_threadsafe(resume.wait, PATIENCE_S)
    try:
        yield
    finally:
        resume.set()


@pytest.mark.parametrize("cleans_up", [False, True])
def test_abandoned_call_runs_later_only_to_clean_up(thread: LoopThread, cleans_up: bool) -> None:
    runs: list[int] = []
    with stuck(thread), pytest.raises(CallAbandonedError, match=r"may have been stored.*\[timeout\]"):
        thread.call_sync(lambda: runs.append(1), Limit(cleans_up=cleans_up))
    assert thread.call_sync(lambda: len(runs)) == cleans_up


def test_abandoned_call_is_cancelled(thread: LoopThread) -> None:
    started, cancelled = threading.Event(), threading.Event()

    async def wait() -> None:
        started.set()
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    with pytest.raises(CallAbandonedError):
        thread.call(wait, limits.answered_within(0, lambda: started.wait(PATIENCE_S)))
    assert cancelled.wait(PATIENCE_S)


def test_callers_own_code_does_not_count(thread: LoopThread) -> None:
    started, resume, checks = threading.Event(), threading.Event(), itertools.count()

    def compute() -> None:
        started.set()
        resume.wait(PATIENCE_S)

    def no_progress() -> None:
        started.wait(PATIENCE_S)
        if next(checks) == 10:
            resume.set()
            thread.call_sync(bool)  # `compute` has returned

    thread.call_sync(compute, limits.evaluating(iter([]), Limit(progress=no_progress)))
    assert not limits.evaluating([], limits.PUBLISHES).runs_callers_code


class Script:
    """A waiter in virtual time, whose call finishes after ``waits`` waits. Each lasts ``late_s`` too long."""

    def __init__(self, waits: int, late_s: float = 0) -> None:
        self.now_s = 0.0
        self._waits = waits
        self._late_s = late_s

    def wait(self, timeout_s: float) -> bool:
        self.now_s += timeout_s + self._late_s
        self._waits -= 1
        return self._waits == 0


@pytest.mark.parametrize(
    ("script", "limit", "is_responsive", "is_in_time"),
    [
        pytest.param(Script(1000), Limit(total=1), True, True, id="the loop enforces the timeouts"),
        pytest.param(Script(1000), Limit(total=1), False, False, id="the loop is stuck"),
        pytest.param(Script(1000), Limit(progress=itertools.count().__next__), False, True, id="answers arrive"),
        pytest.param(Script(1000), limits.answered_within(1), True, False, id="the cluster is silent"),
        pytest.param(Script(5, late_s=3600), Limit(stall=10), False, True, id="the process was frozen"),
    ],
)
def test_only_a_stall_ends_a_call(
    monkeypatch: pytest.MonkeyPatch, script: Script, limit: Limit, is_responsive: bool, is_in_time: bool
) -> None:
    monkeypatch.setattr(calls, "time", SimpleNamespace(monotonic=lambda: script.now_s))
    loop = SimpleNamespace(call_soon_threadsafe=lambda answer: is_responsive and answer())
    assert Calls(loop, ThreadWaiter, "closed")._wait(Call(script), limit) == is_in_time  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("steps_s", "stuck_at_s", "ends_at_s"),
    [
        pytest.param([0], 9, 10, id="during its request"),
        pytest.param([0], 9.9, 10, id="at the end of its request"),
        pytest.param([0, 6], 9, 16, id="during its second request"),
        pytest.param([0], 19, 29, id="during a wait that has no timeout"),
    ],
)
def test_thread_that_sticks_late_does_not_restart_the_limit(
    monkeypatch: pytest.MonkeyPatch, steps_s: list[float], stuck_at_s: float, ends_at_s: float
) -> None:
    script = Script(1000, late_s=1e-6)
    requests = {start_s: object() for start_s in steps_s}

    def coroutine() -> SimpleNamespace:
        request = requests[max(start_s for start_s in steps_s if start_s <= script.now_s)]
        return SimpleNamespace(cr_await=SimpleNamespace(cr_await=request))

    monkeypatch.setattr(calls, "time", SimpleNamespace(monotonic=lambda: script.now_s))
    loop = SimpleNamespace(call_soon_threadsafe=lambda answer: script.now_s < stuck_at_s and answer())
    call: Call[None] = Call(script)  # type: ignore[arg-type]
    call.task = SimpleNamespace(get_coro=coroutine)  # type: ignore[assignment]
    assert not Calls(loop, ThreadWaiter, "closed")._wait(call, Limit(stall=10))  # type: ignore[arg-type]
    assert ends_at_s <= script.now_s <= ends_at_s + 1


def test_each_wait_of_a_call_is_a_step(thread: LoopThread) -> None:
    async def steps() -> list[object]:
        async def wait_twice() -> None:
            await first
            await asyncio.Event().wait()

        first = thread.loop.create_future()
        call: Call[None] = Call(ThreadWaiter())
        call.task = asyncio.create_task(wait_twice())
        seen = []
        for turn in range(3):
            if turn == 2:
                first.set_result(None)
            await asyncio.sleep(0)
            seen.append(call.step)
        return seen

    before, unchanged, after = thread.call(steps, limits.UNLIMITED)
    assert before is unchanged is not after


def test_signal_handler_may_interrupt_a_call_with_another(thread: LoopThread, monkeypatch: pytest.MonkeyPatch) -> None:
    results: list[str] = []
    post = thread.calls._post

    def interrupted_post(*arguments: object) -> bool:
        monkeypatch.setattr(thread.calls, "_post", post)
        signal.raise_signal(signal.SIGUSR1)
        return post(*arguments)  # type: ignore[arg-type]

    monkeypatch.setattr(thread.calls, "_post", interrupted_post)
    previous = signal.signal(signal.SIGUSR1, lambda *_: results.append(thread.call_sync(lambda: "inner")))
    try:
        results.append(thread.call_sync(lambda: "outer"))
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert results == ["inner", "outer"]


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_calls_end_with_a_thread_that_dies(thread: LoopThread) -> None:
    async def end_thread() -> None:
        thread.loop.call_soon(sys.exit)
        await asyncio.Event().wait()

    for _ in range(2):
        with pytest.raises(CorgiError, match=r"\[closed\]"):
            thread.call(end_thread, limits.UNLIMITED)
