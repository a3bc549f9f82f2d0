"""Mutants that mistake overload for failure."""

from __future__ import annotations

from typing import Any

from corgi.broker.peers import failure_detector, stalls
from corgi.sim.mutants.mutant import Mutant
from corgi.sim.run import Options


def ignore_stalls() -> tuple[object, str, Any]:
    return stalls, "MARGIN_FACTOR", 1e-9


def ignore_delays() -> tuple[object, str, Any]:
    return failure_detector, "_clock_ms", lambda _view, message, now: message.wall_ms - int(now * 1000)


STARVED = Options(focus="starved")

OVERLOAD_MUTANTS: dict[str, Mutant] = {
    "stalls-ignored": Mutant(
        "repeated stalls make a node more patient", (ignore_stalls,), ("starved-takeovers",), 0.2, STARVED
    ),
    "delay-blames-clock": Mutant(
        "a delayed heartbeat does not make a clock seem wrong", (ignore_delays,), ("starved-clock",), 0.3, STARVED
    ),
}
