"""Mutants that make ``cleanup="settled"`` delete messages too early."""

from collections.abc import Callable
from dataclasses import replace

from corgi.core.state.partitions import reclaim
from corgi.core.state.partitions.index import PartitionLog
from corgi.lab.sim.clients.queue_features import SETTLED, SHARES
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant


def wait_for_the_first_group_only() -> tuple[object, str, Callable[..., tuple[str, ...]]]:
    def first(log: PartitionLog) -> tuple[str, ...]:
        return log.settings.settling_groups[:1]

    return reclaim, "awaited_groups", first


def treat_every_message_as_settled() -> tuple[object, str, Callable[..., int]]:
    def all_set(self: reclaim.SettledByAll, first: int, count: int) -> int:
        return (1 << count) - 1

    return reclaim.SettledByAll, "bits", all_set


CLEANUP = replace(PLAIN, queues=True, queue_features=(SETTLED, SHARES), background=False, short=True, faults=("kill",))

CLEANUP_MUTANTS: dict[str, Mutant] = {
    "cleanup-for-one-group": Mutant(
        "a message is deleted only when every declared consumer group has settled it",
        (wait_for_the_first_group_only,),
        ("deleted-unsettled",),
        rate=0.5,
        options=CLEANUP,
    ),
    "cleanup-drops-stuck": Mutant(
        "rewriting a batch keeps its unsettled messages",
        (treat_every_message_as_settled,),
        ("deleted-unsettled",),
        rate=0.5,
        options=CLEANUP,
    ),
}
