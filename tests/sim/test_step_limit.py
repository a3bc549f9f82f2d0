"""An event that never ends fails its run, and long ones that end do not."""

import sys
import time
from itertools import count

import pytest

from corgi.lab.sim import step_limit
from corgi.lab.sim.focus import FOCUSES, Scenario
from corgi.lab.sim.run import Options, run_seed
from corgi.lab.sim.step_limit import limiting_steps
from corgi.lab.sim.world import World


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(step_limit, "TICK_S", 0.01)
    monkeypatch.setattr(step_limit, "LINES_MAX", 100_000)


def spin_whatever_happens():
    for _ in count():
        try:
            len("work")
        except Exception:  # noqa: BLE001
            continue


def use_cpu(seconds, numbers):
    """Use this much CPU time, with one line for each sum of that many numbers."""
    until_s = time.process_time() + seconds
    while time.process_time() < until_s:
        sum(range(numbers))


def test_endless_step_fails_its_seed_with_its_stack(monkeypatch):
    class Spinning(Scenario):
        def start(self):
            self.world.after(0.01, spin_whatever_happens)

    monkeypatch.setitem(FOCUSES, "test", Spinning)
    tracer = sys.gettrace()
    [violation] = run_seed(1, Options(focus="test", nodes=1)).violations
    assert violation.name == "runaway"
    assert "in spin_whatever_happens" in violation.detail
    assert sys.gettrace() is tracer


def test_slow_step_with_few_lines_passes():
    world, reports = World(1), []
    world.after(1.0, use_cpu, 0.08, 10_000)
    with limiting_steps(world, reports.append):
        world.run(2.0)
    assert (reports, world.events) == ([], 1)


def test_lines_of_later_steps_and_of_checks_do_not_count():
    world, reports = World(1), []
    world.after(1.0, use_cpu, 0.05, 10_000)
    for _ in range(300):
        world.after(1.5, lambda: [None for _ in range(1_000)])
    world.after(1.8, use_cpu, 0.05, 10_000)
    with limiting_steps(world, reports.append):
        world.run(2.0)
        [None for _ in range(300_000)]
    assert reports == []
