"""Mutants that make a backup inconsistent or incomplete."""

from collections.abc import Callable
from dataclasses import replace

from corgi.base.ids import NodeId
from corgi.broker.backup.coordinator import CutCoordinator
from corgi.broker.paxos_groups.values import Values
from corgi.core.paxos.node_messages import CutReply, CutRequest, CutStep
from corgi.lab.sim.mutants.mutant import PLAIN, Mutant


def end_each_group_alone() -> tuple[object, str, Callable[..., None]]:
    original = CutCoordinator.on_reply

    def on_reply(self: CutCoordinator, sender: NodeId, message: CutReply) -> None:
        for request in self.requests:
            request.step = CutStep.END
        if message.step == CutStep.BEGIN and message.slot:
            self._send(sender, CutRequest(message.cut, CutStep.END, (message.group,), 1))
        else:
            original(self, sender, message)

    return CutCoordinator, "on_reply", on_reply


def pin_nothing() -> tuple[object, str, Callable[..., None]]:
    return Values, "pin", lambda *_: None


BACKUPS = replace(PLAIN, backups=True, short=True, nodes=3, faults=("kill",))

BACKUP_MUTANTS: dict[str, Mutant] = {
    "cut-group-by-group": Mutant(
        "no second barrier is proposed before all first barriers are applied",
        (end_each_group_alone,),
        ("backup-inconsistent",),
        0.5,
        replace(BACKUPS, rough=True),
    ),
    "cut-without-pins": Mutant(
        "the values of a cut stay live until it is released", (pin_nothing,), ("backup-incomplete",), 0.5, BACKUPS
    ),
}
