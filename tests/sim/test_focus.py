"""Focused runs, and the failure of runs whose workload crashes or does nothing."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from corgi.sim.clients.machines import Machine
from corgi.sim.clients.transactions import TransactionalClient
from corgi.sim.focus import FOCUSES, Scenario
from corgi.sim.run import Options, run_seed
from effort import CAMPAIGN

pytestmark = pytest.mark.long


@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", range(1, 200, 20) if CAMPAIGN else [1])
@pytest.mark.parametrize("name", FOCUSES)
def test_focus_passes(name: str, first: int) -> None:
    for seed in range(first, first + (20 if CAMPAIGN else 2)):
        assert run_seed(seed, Options(focus=name)).violations == [], f"corgi sim --focus {name} --seed {seed}"


@pytest.mark.parametrize("name", FOCUSES)
@pytest.mark.extended
def test_focus_is_deterministic(name: str) -> None:
    assert len({run_seed(3, Options(focus=name)).trace_hash for _ in range(2)}) == 1


def test_flags_override_a_focus() -> None:
    result = run_seed(1, Options(focus="users", faults=("stall",)))
    assert [name for name in result.coverage if name.startswith("fault ")] == ["fault stall"]
    assert result.options.flags() == " --faults stall --focus users"


class Brief(Scenario):
    faults_s, calm_s = 1.5, 0.0


class Idle(Brief):
    required = ("work",)


class BrokenCallback(Brief):
    def start(self) -> None:
        self.world.after(0.5, Counter[str]().popitem)


class BrokenProgram(Brief):
    def start(self) -> None:
        self.spawn("client", self.program)

    async def program(self, machine: Machine) -> None:
        raise KeyError


class BrokenTask(BrokenProgram):
    async def program(self, machine: Machine) -> None:
        self.task = machine.loop.create_task(super().program(machine))
        await asyncio.sleep(0.1)


class Cancelled(BrokenProgram):
    async def program(self, machine: Machine) -> None:
        raise asyncio.CancelledError


@pytest.mark.parametrize(
    ("scenario", "expected"),
    [
        (Brief, []),
        (Idle, ["idle-workload"]),
        (BrokenCallback, ["workload-failed"]),
        (BrokenProgram, ["client-failed"]),
        (BrokenTask, ["client-failed"]),
        (Cancelled, ["client-failed"]),
    ],
)
def test_broken_workload_fails_its_run(
    scenario: type[Scenario], expected: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(FOCUSES, "test", scenario)
    assert [violation.name for violation in run_seed(1, Options(focus="test", nodes=1)).violations] == expected


def test_general_workload_that_never_starts_fails_its_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TransactionalClient, "begin", lambda _: None)
    (violation,) = run_seed(1, Options(focus="transactions", nodes=1)).violations
    assert (violation.name, violation.detail) == ("idle-workload", "no progress in: transactions")
