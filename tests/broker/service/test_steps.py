"""Long-running work is split into steps, with a bound on the total number of steps per event loop iteration."""

from collections.abc import Callable, Iterator

from corgi.broker.service.scopes import Scopes
from corgi.broker.service.steps import STEP, STEPS_PER_TURN, Steps, in_steps


class Loop:
    """A stub event loop that collects the calls deferred to the end of an iteration."""

    def __init__(self) -> None:
        self.calls: list[Callable[[], None]] = []
        self.steps = Steps(self.calls.append, Scopes(self))
        self.done: list[str] = []

    def work(self, name: str, steps: int) -> Iterator[None]:
        for _ in range(steps - 1):
            self.done.append(name)
            yield
        self.done.append(name)

    def turn(self) -> int:
        """End an iteration and return the number of steps that it ran."""
        before = len(self.done)
        calls, self.calls[:] = self.calls[:], []
        for call in calls:
            call()
        return len(self.done) - before


def test_short_work_finishes_at_once() -> None:
    loop = Loop()
    loop.steps.run(loop.work("a", 3))
    assert loop.done == ["a"] * 3


def test_steps_per_iteration_are_bounded() -> None:
    loop = Loop()
    for name in "abc":
        loop.steps.run(loop.work(name, 20))
    assert len(loop.done) <= STEPS_PER_TURN
    counts = []
    while loop.calls:
        counts.append(loop.turn())
    assert max(counts) == STEPS_PER_TURN
    assert sorted(loop.done) == ["a"] * 20 + ["b"] * 20 + ["c"] * 20


def test_short_work_does_not_wait_for_long_work() -> None:
    loop = Loop()
    loop.steps.run(loop.work("long", 1000))
    loop.turn()
    loop.steps.run(loop.work("short", 1))
    assert loop.done[-1] == "short"


def test_jobs_are_interleaved() -> None:
    loop = Loop()
    loop.steps.run(loop.work("a", 100))
    loop.steps.run(loop.work("b", 100))
    loop.turn()
    assert sorted(loop.done[-STEPS_PER_TURN:]) == sorted("ab" * (STEPS_PER_TURN // 2))


def test_large_step_costs_more_budget() -> None:
    done: list[int] = []

    def small(thing: int) -> None:
        done.append(thing)

    assert len(list(in_steps(range(10 * STEP), small))) == 10
    assert done == list(range(10 * STEP))
    assert len(list(in_steps(range(10), lambda _: STEP))) == 10
