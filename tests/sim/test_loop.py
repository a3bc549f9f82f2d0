"""The virtual-time event loop: compatible with asyncio, and determined only by the simulated world."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from corgi.lab.sim.loop import SimLoop
from corgi.lab.sim.world import World


class Bench:
    """An event loop in a simulated world. ``faults`` collects uncaught exceptions."""

    def __init__(self) -> None:
        self.world = World(1)
        self.faults: list[str] = []
        self.loop = SimLoop(self.world, self.faults.append)

    def begin(self, program: Callable[[], Awaitable[Any]]) -> asyncio.Task[Any]:
        async def run() -> Any:
            return await program()

        with self.loop.running():
            return self.loop.create_task(run())


def test_sleeping_takes_virtual_time_only() -> None:
    bench = Bench()

    async def program() -> float:
        await asyncio.sleep(1_000)
        return bench.loop.time()

    task = bench.begin(program)
    bench.world.run(2_000)
    assert 1_000 <= task.result() < 1_001


def test_asyncio_primitives_work_in_the_virtual_loop() -> None:
    bench = Bench()
    seen: list[str] = []

    async def program() -> None:
        event = asyncio.Event()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.5):
                await event.wait()
        seen.append("timed out")

        async def set_later() -> None:
            await asyncio.sleep(0.1)
            event.set()

        async with asyncio.TaskGroup() as group:
            group.create_task(set_later())
            await event.wait()
            seen.append("woken")
        sleeper = asyncio.ensure_future(asyncio.sleep(50))
        await asyncio.sleep(0)
        sleeper.cancel()
        await asyncio.gather(sleeper, return_exceptions=True)
        assert sleeper.cancelled()
        await asyncio.wait([asyncio.ensure_future(asyncio.sleep(number)) for number in (3, 1, 2)])
        seen.append(f"{bench.loop.time():.1f}")

    bench.begin(program)
    bench.world.run(10)
    assert seen == ["timed out", "woken", "3.6"]
    assert not bench.faults


def test_paused_loop_runs_its_callbacks_after_resuming() -> None:
    bench = Bench()
    seen: list[float] = []
    bench.loop.call_at(1.0, lambda: seen.append(bench.loop.time()))
    bench.loop.stand_still(5.0)
    bench.loop.call_soon(lambda: seen.append(bench.loop.time()))
    bench.world.run(4.9)
    assert seen == []
    bench.world.run(6.0)
    assert len(seen) == 2
    assert min(seen) >= 5.0


def test_task_order_is_deterministic() -> None:
    """asyncio cancels the tasks of a task group in the iteration order of a set."""

    def order() -> list[int]:
        bench = Bench()
        cancelled: list[int] = []

        async def wait(number: int) -> None:
            try:
                await asyncio.sleep(100)
            except asyncio.CancelledError:
                cancelled.append(number)
                raise

        async def program() -> None:
            try:
                async with asyncio.TaskGroup() as group:
                    for number in range(40):
                        group.create_task(wait(number))
                    await asyncio.sleep(1)
                    raise ValueError
            except* ValueError:
                pass  # raised above on purpose

        bench.begin(program)
        bench.world.run(10)
        return cancelled

    first = order()
    padding = [object() for _ in range(1_000)]  # shifts the addresses of later objects
    assert len(first) == 40
    assert all(order() == first for _ in range(3))
    del padding


def test_callback_exception_is_reported() -> None:
    bench = Bench()
    bench.loop.call_soon(lambda: 1 // 0)
    bench.world.run(1)
    assert "ZeroDivisionError" in bench.faults[0]


def test_only_exceptions_that_nothing_awaits_are_unretrieved() -> None:
    bench = Bench()
    seen: list[list[str]] = []

    async def fail(text: str, iterations: int) -> None:
        for _ in range(iterations):
            await asyncio.sleep(0)
        raise ValueError(text)

    async def program() -> None:
        lost = asyncio.ensure_future(fail("lost", 0))
        with pytest.raises(ValueError, match="first"):
            await asyncio.gather(fail("first", 0), *[fail("later", count) for count in range(1, 6)])
        seen.append([str(error) for error in bench.loop.unretrieved()])
        assert lost.done()

    bench.begin(program)
    bench.world.run(1)
    assert seen == [["lost"]]


def test_shutdown_finishes_coroutines_after_the_simulation_ends() -> None:
    bench = Bench()
    ended: list[str] = []

    async def program() -> None:
        try:
            await asyncio.sleep(1_000)
        finally:
            await asyncio.sleep(5)
            ended.append("tidied up")

    task = bench.begin(program)
    bench.world.run(1)
    bench.loop.call_soon(task.cancel)
    assert bench.loop.wind_up(task)
    assert ended == ["tidied up"]
    assert bench.world.now == 1


def test_loop_closes_with_its_simulation() -> None:
    """The SDK does no further work in a closed loop."""
    bench = Bench()
    task = bench.begin(lambda: asyncio.sleep(1.0))
    assert not bench.loop.is_closed()
    assert bench.loop.wind_up(task)
    assert bench.loop.is_closed()
