"""Mutants that survive an exception without discarding what it has left half changed."""

from collections.abc import Callable

from corgi.broker.queues.led_partitions import LedPartitions
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options


def keep_failed_partition() -> tuple[object, str, Callable[..., None]]:
    return LedPartitions, "_failed", lambda *_: None


SCOPE_MUTANTS: dict[str, Mutant] = {
    "failed-state-kept": Mutant(
        "a partition's dispatchers are discarded after an exception",
        (keep_failed_partition,),
        ("stuck",),
        0.3,
        Options(focus="exceptions"),
    ),
}
