"""Writing a state machine to a snapshot and restoring it."""

from state_values import GROUPS

from corgi.base.ids import GroupId
from corgi.core.state.machine import Machine
from corgi.core.state.snapshots.snapshot_restore import Restorer


def joined(sections: list[tuple[int, list[bytes]]]) -> list[tuple[int, bytes]]:
    return [(kind, b"".join(chunks)) for kind, chunks in sections]


def restore(sections: list[tuple[int, bytes]], group: int = 0, into: Machine | None = None) -> Machine:
    restorer = Restorer(GroupId(group), GROUPS)
    for kind, body in sections:
        restorer.take(kind, body)
    restorer.finish()
    machine = into or Machine(GroupId(group), GROUPS)
    restorer.adopt_into(machine)
    return machine
