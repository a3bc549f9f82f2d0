"""Focused runs, and the failure of runs whose workload crashes or does nothing."""

import asyncio
from collections import Counter

import pytest

from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.transactions import TransactionalClient
from corgi.lab.sim.faults import KINDS
from corgi.lab.sim.focus import FOCUSES, Scenario
from corgi.lab.sim.run import Options, _focused, run_seed
from effort import CAMPAIGN

pytestmark = pytest.mark.long


@pytest.mark.timeout(900)
@pytest.mark.parametrize("first", range(1, 200, 20) if CAMPAIGN else [1])
@pytest.mark.parametrize("name", FOCUSES)
def test_focus_passes(name: str, first: int) -> None:
    judged: Counter[str] = Counter()
    for seed in range(first, first + (20 if CAMPAIGN else 1)):
        result = run_seed(seed, Options(focus=name))
        assert result.violations == [], f"corgi sim --focus {name} --seed {seed}"
        judged.update(result.tally.judged)
    idle = [check for check in FOCUSES[name].checks if not judged[check]]
    assert not idle if CAMPAIGN else len(idle) < len(FOCUSES[name].checks)


@pytest.mark.parametrize("name", [name for name, focus in FOCUSES.items() if focus.mixes_faults])
def test_focus_draws_every_kind_of_fault(name: str) -> None:
    assert {kind for seed in range(1_000) for kind in _focused(seed, Options(focus=name)).faults or ()} == set(KINDS)


def test_focus_all_takes_each_in_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in FOCUSES:
        monkeypatch.setitem(FOCUSES, name, Brief)
    assert [run_seed(seed, Options(focus="all", nodes=1)).options.focus for seed in (0, 1)] == list(FOCUSES)[:2]


@pytest.mark.parametrize("name", FOCUSES if CAMPAIGN else ["leases", "users"])
@pytest.mark.extended
def test_focus_is_deterministic(name: str) -> None:
    assert len({run_seed(3, Options(focus=name)).trace_hash for _ in range(2)}) == 1


def test_node_may_refuse_tokens_just_after_its_clock_steps_forward() -> None:
    for seed in range(53000114, 53000214):
        result = run_seed(seed, Options(focus="users", faults=("clock-jump",)))
        assert result.violations == []
        if result.tally.excused_cases("access-not-granted") and "fault kill" not in result.coverage:
            return
    pytest.fail("no probe has met a node without a date")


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
