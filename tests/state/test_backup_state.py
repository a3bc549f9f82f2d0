"""Backup state: the barriers of a cut, and overlapping captures."""

import pytest

from corgi.base import levels
from corgi.base.cluster.command import CommandKind, encode_append, encode_command, encode_value
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, NodeId, Slot, make_origin
from corgi.base.records import encode_batch
from corgi.core.state.backups import CUTS_MAX, NO_BACKUPS, Barrier, encode_barrier
from corgi.core.state.commands import encode_partition_open
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.machine import Machine
from corgi.core.state.snapshots.snapshot import Capture
from corgi.core.state.snapshots.snapshot_restore import Restorer

FIRST, SECOND = (CommandKind.CUT, encode_barrier(7, second=False)), (CommandKind.CUT, encode_barrier(7, second=True))
OPEN = (CommandKind.PARTITION_OPEN, encode_partition_open(FIRST_USER_TOPIC, [0], 1, {}))
APPEND = (CommandKind.DATA, encode_append(FIRST_USER_TOPIC, 0, encode_batch([(None, b"x", (), 1)])))


def applied(machine: Machine, *commands: tuple[CommandKind, bytes]) -> Machine:
    for kind, body in commands:
        slot = Slot(machine.applied + 1)
        machine.apply(slot, encode_value(1, [encode_command(kind, make_origin(NodeId(1), 1), slot, slot, body)]))
    return machine


def new_machine() -> Machine:
    machine = Machine(GroupId(1), 2)
    machine.level = levels.BACKUPS
    return machine


@pytest.mark.parametrize(
    ("commands", "sealed"), [((FIRST, SECOND), 7), ((FIRST, OPEN, SECOND), 0), ((SECOND,), 0), ((SECOND, FIRST), 0)]
)
def test_only_adjacent_barriers_seal_a_cut(commands: tuple[tuple[CommandKind, bytes], ...], sealed: int) -> None:
    assert applied(new_machine(), *commands).backups.sealed == sealed


def test_barriers_have_no_effect_below_their_feature_level() -> None:
    assert applied(Machine(GroupId(1), 2), FIRST, SECOND).backups == NO_BACKUPS


def test_the_oldest_cuts_are_forgotten() -> None:
    state = NO_BACKUPS
    for cut in range(1, CUTS_MAX + 2):
        state = state.after(Barrier(cut, second=False), Slot(cut))
    assert state.cuts == tuple(range(2, CUTS_MAX + 2))


def test_overlapping_captures_each_keep_their_own_instant() -> None:
    machine, captures = applied(new_machine(), OPEN, FIRST), []
    for notified in (True, False, True):
        applied(machine, APPEND)
        if notified:
            machine.take_appended()
        captures.append((Capture(machine), fingerprint(machine)))
    for capture, expected in captures:
        applied(machine, APPEND).take_appended()
        restorer, copy = Restorer(GroupId(1), 2), Machine(GroupId(1), 2)
        for kind, chunks in capture.sections():
            restorer.take(kind, b"".join(chunks))
        capture.end()
        restorer.finish()
        restorer.adopt_into(copy)
        assert fingerprint(copy) == expected
    assert machine.before_change is None
