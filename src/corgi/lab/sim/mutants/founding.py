"""Mutants that let empty disks pass for a new cluster, or a new cluster serve too early."""

from collections.abc import Callable

from corgi.broker.replication.gate import Gate
from corgi.core.paxos.founding import Founding
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options


def found_with_majority() -> tuple[object, str, property]:
    return Founding, "_quorum", property(lambda self: self._majority)


def ignore_histories() -> tuple[object, str, property]:
    return Founding, "has_quorum", property(lambda self: 1 + len(self._candidates) >= self._quorum)


def join_as_founder() -> tuple[object, str, Callable[..., bool]]:
    return Founding, "_belongs_to", lambda *_: True


def open_gate() -> tuple[object, str, Callable[..., bool]]:
    return Gate, "holds", lambda *_: False


EMPTY_DISKS = Options(focus="empty-disks")

FOUNDING_MUTANTS: dict[str, Mutant] = {
    "gate-open": Mutant("commands wait until their Paxos group has risen", (open_gate,), ("served-too-early",), 0.5),
    "majority-founds": Mutant(
        "only all members together found a cluster",
        (found_with_majority, ignore_histories),
        ("founded-twice",),
        0.3,
        EMPTY_DISKS,
    ),
    "new-disk-as-founder": Mutant(
        "a disk that the incarnation does not list rejoins", (join_as_founder,), ("founded-twice",), 0.4, EMPTY_DISKS
    ),
}
