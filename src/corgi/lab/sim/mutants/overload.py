"""Mutants that mistake overload for failure, or a half-broken node for a sound one."""

from typing import Any

from corgi.broker.links.transit import Transit
from corgi.broker.peers import data_link, progress, speed, stalls
from corgi.broker.time.timekeeper import Timekeeper
from corgi.core.paxos.followers import Followers
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options


def ignore_stalls() -> tuple[object, str, Any]:
    return stalls, "MARGIN_FACTOR", 1e-9


def ignore_delays() -> tuple[object, str, Any]:
    heard = Timekeeper.heard

    def just_read(self: Timekeeper, peer: Any, message: Any, _read_after: float, valid_s: float) -> None:
        heard(self, peer, message, self._ctx.clock.now(), valid_s)

    return Timekeeper, "heard", just_read


def trust_heartbeats() -> tuple[object, str, Any]:
    return data_link, "STALL_PATIENCE", 1e9


def assume_better_links() -> tuple[object, str, Any]:
    return progress, "_has_proven_majority", lambda *_: True


def compare_with_nobody() -> tuple[object, str, Any]:
    return speed, "SLOW_RATIO", 1e9


def trust_timeouts() -> tuple[object, str, Any]:
    return Transit, "is_answered", lambda *_: True


def propose_everything() -> tuple[object, str, Any]:
    return Followers, "has_room", lambda _: True


def fill_values() -> tuple[object, str, Any]:
    return Followers, "value_bytes", lambda _: 2**30


COLLAPSE = ("overload-copies", "overload-latency", "no-progress")
OVERLOAD = Options(focus="overload")
LIMPING = Options(focus="limping")
STARVED = Options(focus="starved")

OVERLOAD_MUTANTS: dict[str, Mutant] = {
    "stalls-ignored": Mutant(
        "repeated stalls make a node more patient", (ignore_stalls,), ("starved-takeovers",), 0.2, STARVED
    ),
    "delay-blames-clock": Mutant(
        "a delayed heartbeat does not make a clock seem wrong", (ignore_delays,), ("starved-clock",), 0.3, STARVED
    ),
    "heartbeats-prove-health": Mutant(
        "a stalled data link counts as broken",
        (trust_heartbeats,),
        ("no-progress", "limping-gap", "limping-unnamed"),
        0.2,
        LIMPING,
    ),
    "failover-without-proof": Mutant(
        "a link is avoided only if others are better", (assume_better_links,), ("limping-takeover",), 0.03, LIMPING
    ),
    "timeouts-resend": Mutant("nothing is repeated while it is on the way", (trust_timeouts,), COLLAPSE, 0.6, OVERLOAD),
    "unbounded-proposals": Mutant(
        "a large value waits until a majority has room", (propose_everything, fill_values), COLLAPSE, 0.3, OVERLOAD
    ),
    "slow-disk-unnoticed": Mutant(
        "a slow disk is reported", (compare_with_nobody,), ("limping-unnamed",), 0.05, LIMPING
    ),
}
