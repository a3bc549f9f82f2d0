"""Mutants of what happens after a majority has lost data: repairs of values, and `corgi cluster recover`."""

from collections.abc import Callable
from typing import Any

from corgi.broker.paxos_groups.values import Values
from corgi.broker.queues.settlement import receipts
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options
from corgi.server.backup import salvage


def accept_any_checksum() -> tuple[object, str, Callable[..., Any]]:
    return Values, "contradicts", lambda *_: False


def assume_completeness() -> tuple[object, str, Callable[..., Any]]:
    merge = salvage.Salvage._merge

    def confident(self: salvage.Salvage, number: Any) -> salvage.SalvagedGroup:
        group = merge(self, number)
        group.complete = True
        return group

    return salvage.Salvage, "_merge", confident


def trust_receipts_without_history() -> tuple[object, str, Callable[..., Any]]:
    return receipts, "lacks_history", lambda *_: False


RECOVERY = Options(focus="recovery", faults=("isolate", "depose"))

DISASTER_MUTANTS: dict[str, Mutant] = {
    "repair-by-likeness": Mutant(
        "a repair accepts only the value with the slot's checksum",
        (accept_any_checksum,),
        ("invented-value", "learned-unchosen"),
        0.8,
        Options(focus="majority-damage", faults=("client-cut",)),
    ),
    "recovery-hides-loss": Mutant(
        "a recovery reports the Paxos groups that may lack acknowledged writes",
        (assume_completeness,),
        ("recovery-lost",),
        0.15,
        RECOVERY,
    ),
    "old-receipt-settles": Mutant(
        "a receipt without a history settles only its own lease",
        (trust_receipts_without_history,),
        ("stale-receipt",),
        0.5,
        RECOVERY,
    ),
}
