"""Mutants that let a deposed coordinator change the owner of a unit."""

from collections.abc import Callable

from corgi.core.state.consumers.coordinators import Coordinators
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options


def accept_any_term() -> tuple[object, str, Callable[..., bool]]:
    return Coordinators, "refuses", lambda *_: False


TRANSFER_MUTANTS: dict[str, Mutant] = {
    "late-claim-accepted": Mutant(
        "a Paxos group refuses the transfers of a deposed coordinator",
        (accept_any_term,),
        ("late-claim",),
        0.8,
        Options(focus="coordinators", faults=("depose",)),
    ),
}
