"""Mutants that trust a node's own clock."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.broker.time.timekeeper import Timekeeper
from corgi.sim.mutants.mutant import PLAIN, Mutant


def _own_clock(self: Timekeeper) -> int:
    return self._ctx.clock.wall_ms()


def stamp_by_the_own_clock() -> tuple[object, str, Callable[..., Any]]:
    return Timekeeper, "now_ms", _own_clock


def forget_by_the_own_clock() -> tuple[object, str, Callable[..., Any]]:
    return Timekeeper, "settled_ms", _own_clock


YEARS = replace(PLAIN, years=True, nodes=3, short=True, faults=("kill", "isolate"))

TIME_MUTANTS: dict[str, Mutant] = {
    "stamp-by-own-clock": Mutant(
        "no value is stamped far from the median clock", (stamp_by_the_own_clock,), ("log-time-ahead",), options=YEARS
    ),
    "forget-by-own-clock": Mutant(
        "retention measures age by the median clock", (forget_by_the_own_clock,), ("lost-write",), options=YEARS
    ),
}
