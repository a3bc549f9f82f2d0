"""Mutants of the lease layer. Each breaks one rule of ADR 35."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.base.jobs.settlements import Verdict
from corgi.broker.queues import transitions
from corgi.broker.queues.dispatch.timed_leases import TimedLeases
from corgi.broker.queues.settlement.leasing import Grant, Leasing
from corgi.broker.queues.transitions import State
from corgi.client.consume.leases.queue_partition import QueuePartition
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Callable[..., Any]]


def charge_reserved_messages() -> tuple[object, str, object]:
    return charge(State.RESERVED, Verdict.LAPSE)


def drop_settlements_on_a_lapse() -> Patch:
    return QueuePartition, "lapsed", QueuePartition.lost


def keep_the_first_deadline() -> Patch:
    put = TimedLeases.put

    def unchanged(self: TimedLeases, offsets: Any, lease: Any) -> None:
        deadlines = [old.until_ms for old, _ in self.grouped(offsets) if old.until_ms]
        put(self, offsets, replace(lease, until_ms=min(deadlines)) if deadlines else lease)

    return TimedLeases, "put", unchanged


def charge(state: State, verdict: Verdict) -> tuple[object, str, object]:
    """Make one transition cost one attempt more."""
    fate, attempts = transitions.TRANSITIONS[state, verdict]
    return transitions, "TRANSITIONS", transitions.TRANSITIONS | {(state, verdict): (fate, attempts + 1)}


def charge_extensions() -> tuple[object, str, object]:
    return charge(State.TIMED, Verdict.EXTEND)


def store_no_deadlines() -> Patch:
    write = Leasing.write

    def timeless(self: Leasing, work: Any, grant: Grant, *rest: Any) -> None:
        runs = tuple([(first, end, work.elapsed_ms(), attempt) for first, end, _, attempt in grant.runs])
        write(self, work, grant._replace(runs=runs), *rest)

    return Leasing, "write", timeless


LEASES = Options(focus="leases", shrink=False)

LEASE_MUTANTS: dict[str, Mutant] = {
    "reserved-messages-charged": Mutant(
        "only a started message uses up an attempt", (charge_reserved_messages,), ("lease-charged",), 0.5, LEASES
    ),
    "lapse-drops-settlements": Mutant(
        "a task that ends during an outage is acknowledged afterwards",
        (drop_settlements_on_a_lapse,),
        ("lease-repeated",),
        0.2,
        replace(LEASES, faults=("power-all", "client-cut")),
    ),
    "extension-ignored": Mutant(
        "an extension moves the deadline", (keep_the_first_deadline,), ("lease-broken",), 0.2, LEASES
    ),
    "extension-charged": Mutant("an extension costs no attempt", (charge_extensions,), ("lease-charged",), 0.7, LEASES),
    "lease-deadline-not-stored": Mutant(
        "a timed lease outlasts its leader",
        (store_no_deadlines,),
        ("lease-broken",),
        0.4,
        replace(LEASES, faults=("hand-over",)),
    ),
}
