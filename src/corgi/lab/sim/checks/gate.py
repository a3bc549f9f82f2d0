"""The check that a Paxos group applies no command of a service before it has risen to ``levels.SERVED``."""

from corgi.base import levels
from corgi.base.cluster.command import Buffer, CommandKind, iter_commands
from corgi.base.ids import GroupId, Slot
from corgi.lab.sim.checks.findings import Findings, Focus
lazy from corgi.core.state.machine import Machine, Outcome
lazy from corgi.lab.sim.checks.log_starts import Apply

NAME = "served-too-early"
ALLOWED = {CommandKind.EPOCH, CommandKind.BARRIER, CommandKind.FEATURE_LEVEL}


def watched_gate(findings: Findings, judged: dict[GroupId, Slot], machine: Machine, apply: Apply) -> Apply:
    """Return a wrapper of ``apply``, which judges each slot once. ``judged`` has the last one of each Paxos group.

    It is not for memory groups, whose later votes may outlive their first slots.
    """

    def watching(slot: Slot, value: Buffer) -> list[Outcome]:
        is_new = slot > judged.get(machine.group, 0)
        if is_new:
            judged[machine.group] = slot
        if is_new and machine.level < levels.SERVED:
            kinds = {command.kind for command in iter_commands(value)} - ALLOWED
            if findings.tally.fails(NAME, kinds):
                text = f"group {machine.group} applies commands of kinds {sorted(kinds)} at level {machine.level}"
                findings.violate(NAME, text, Focus(group=machine.group, slot=slot))
        return apply(slot, value)

    return watching
