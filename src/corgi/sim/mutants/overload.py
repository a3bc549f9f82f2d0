"""Mutants that mistake overload for failure."""

from __future__ import annotations

from typing import Any

from corgi.broker.peers import stalls
from corgi.broker.time.timekeeper import Timekeeper
from corgi.sim.mutants.mutant import Mutant
from corgi.sim.run import Options


def ignore_stalls() -> tuple[object, str, Any]:
    return stalls, "MARGIN_FACTOR", 1e-9


def ignore_delays() -> tuple[object, str, Any]:
    heard = Timekeeper.heard

    def just_read(self: Timekeeper, peer: Any, message: Any, _read_after: float, valid_s: float) -> None:
        heard(self, peer, message, self._ctx.clock.now(), valid_s)

    return Timekeeper, "heard", just_read


STARVED = Options(focus="starved")

OVERLOAD_MUTANTS: dict[str, Mutant] = {
    "stalls-ignored": Mutant(
        "repeated stalls make a node more patient", (ignore_stalls,), ("starved-takeovers",), 0.2, STARVED
    ),
    "delay-blames-clock": Mutant(
        "a delayed heartbeat does not make a clock seem wrong", (ignore_delays,), ("starved-clock",), 0.3, STARVED
    ),
}
