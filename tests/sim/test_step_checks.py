"""The checkers have no side effects and use no randomness: a run is identical without them."""

import ast
import inspect
from collections.abc import Callable
from typing import Any

import pytest

from corgi.lab.history import checks, pauses, registers, verdicts
from corgi.lab.sim import report
from corgi.lab.sim.checks import findings, ledger, messages, votes
from corgi.lab.sim.checks.ledger import Ledger
from corgi.lab.sim.checks.messages import MessageChecks
from corgi.lab.sim.checks.votes import Votes
from corgi.lab.sim.run import Options, run_seed

pytestmark = pytest.mark.long

WATCHING = (
    (Ledger, ("synced", "turn_ended", "answered")),
    (Votes, ("heard",)),
    (MessageChecks, ("sent", "beaten", "own_proposal")),
)
OPTIONS = Options(groups=True, transactions=True, nodes=3, faults=("kill", "isolate", "power", "wipe"))


@pytest.mark.campaign
def test_checkers_do_not_change_a_run(monkeypatch: pytest.MonkeyPatch) -> None:
    watched = run_seed(7, OPTIONS)
    for owner, names in WATCHING:
        for name in names:
            monkeypatch.setattr(owner, name, lambda *_: None)
    monkeypatch.setattr("corgi.lab.sim.run.check_and_count", lambda _: [])
    unwatched = run_seed(7, OPTIONS)
    assert watched.ok
    assert unwatched.trace_hash == watched.trace_hash


@pytest.mark.campaign
def test_checker_that_uses_randomness_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    turn_ended: Callable[..., None] = Ledger.turn_ended

    def meddling(self: Ledger, process: Any) -> None:
        process.cluster.network.chance.random()
        turn_ended(self, process)

    watched = run_seed(7, OPTIONS)
    monkeypatch.setattr(Ledger, "turn_ended", meddling)
    assert run_seed(7, OPTIONS).trace_hash != watched.trace_hash


@pytest.mark.parametrize("module", [checks, pauses, registers, verdicts, findings, ledger, messages, votes, report])
def test_no_checker_has_a_random_source(module: object) -> None:
    for node in ast.walk(ast.parse(inspect.getsource(module))):  # type: ignore[arg-type]
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [getattr(node, "module", None) or "", *(alias.name for alias in node.names)]
            assert not {"random", "secrets", "time", "os"} & set(names)
        if isinstance(node, ast.Attribute):
            assert node.attr not in ("stream", "chance", "random", "getrandbits")
