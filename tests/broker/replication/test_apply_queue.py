"""The apply queue: each event loop iteration applies a bounded number of values, in order, and no group starves."""

from types import SimpleNamespace
from typing import Any

import pytest

from corgi.base.cluster.command import CommandKind, encode_command, encode_value
from corgi.base.ids import GroupId, Slot
from corgi.broker.replication import apply_queue as applying
from corgi.broker.replication.apply_queue import ApplyQueue

ROOM = 10


class Host:
    """Two groups in which each value costs 4 units of an iteration's budget of 10."""

    def __init__(self) -> None:
        self.options = SimpleNamespace(apply_per_turn=ROOM)
        parts = {"proposals": SimpleNamespace(pending_bytes=0), "replica": SimpleNamespace(undecided=0)}
        self.groups = [SimpleNamespace(machine=SimpleNamespace(applied=0, work=4), **parts) for _ in "ab"]
        self.done: list[tuple[int, int]] = []
        self.applying = ApplyQueue(self, self, ())  # type: ignore[arg-type]
        self.applying.flush()

    def apply(self, group: int, slot: int, value: Any) -> None:
        machine = self.groups[group].machine
        assert machine.applied + 1 == slot, "slots are applied in order, exactly once"
        machine.applied = slot
        self.done.append((group, slot))

    def chosen(self, group: int, *slots: int) -> None:
        for slot in slots:
            self.applying.chosen(GroupId(group), Slot(slot), b"x" * 100)

    def turn(self) -> list[tuple[int, int]]:
        """End an event loop iteration and return the (group, slot) pairs that it applied."""
        self.done.clear()
        self.applying.flush()
        return self.done[:]


def test_applies_per_iteration_are_bounded() -> None:
    host = Host()
    host.chosen(0, *range(1, 11))
    assert host.done == [(0, 1), (0, 2), (0, 3)], "the third starts while some budget is left"
    assert 0 in host.applying.waiting
    assert host.turn() == [(0, 4), (0, 5), (0, 6)]
    assert host.turn() == [(0, 7), (0, 8), (0, 9)]
    assert host.turn() == [(0, 10)]
    assert not host.applying.waiting
    host.chosen(0, 11)
    assert host.done[-1] == (0, 11), "without a backlog, a value is applied at once"


def test_groups_are_applied_fairly() -> None:
    host = Host()
    host.chosen(0, *range(1, 100))
    host.chosen(1, 1, 2)
    assert host.turn() == [(0, 4), (1, 1), (0, 5)]
    assert host.turn() == [(1, 2), (0, 6), (0, 7)]


def test_apply_queue_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applying, "APPLY_WAITING_BYTES", 500)
    host = Host()
    host.chosen(0, *range(1, 101))
    assert host.done[-1] == (0, 95)


def test_snapshot_may_overtake_queued_values() -> None:
    host = Host()
    host.chosen(0, *range(1, 8))
    host.groups[0].machine.applied = 6
    assert host.turn() == [(0, 7)]
    assert not host.applying.waiting


def test_values_no_longer_chosen_are_not_applied() -> None:
    host = Host()
    host.chosen(0, *range(1, 8))
    host.applying.forget(GroupId(0))
    host.groups[0].machine.applied = 0
    assert host.turn() == []
    host.chosen(0, 1)
    assert host.done == [(0, 1)]


def test_apply_stops_at_an_unreadable_value() -> None:
    host = Host()
    host.chosen(0, 2, 3)
    assert host.done == []
    assert not host.applying.waiting


def test_deferred_values_wait_until_they_are_hurried() -> None:
    host = Host()
    host.applying.deferring = True
    host.chosen(1, 1, 2)
    assert (host.done, host.applying.urgent) == ([], False)
    assert host.turn() == []
    assert host.applying.hurry()
    assert host.turn() == [(1, 1), (1, 2)]
    assert (host.applying.deferred, host.applying.urgent) == (0, False)


def test_a_value_that_is_not_deferred_follows_the_deferred_ones_and_requests_a_flush() -> None:
    host = Host()
    host.applying.deferring = True
    host.chosen(1, 1)
    host.applying.deferring = False
    host.chosen(1, 2)
    assert (host.done, host.applying.urgent) == ([], True)
    assert host.turn() == [(1, 1), (1, 2)]


def test_too_many_deferred_values_request_flushes_until_all_are_applied() -> None:
    host = Host()
    host.applying.deferring = True
    host.chosen(1, *range(1, applying.APPLY_DEFERRED_MAX + 1))
    assert not host.applying.urgent
    host.chosen(1, applying.APPLY_DEFERRED_MAX + 1)
    while host.applying.urgent:
        assert host.turn()
    assert host.groups[1].machine.applied == applying.APPLY_DEFERRED_MAX + 1


def test_a_replica_set_change_is_never_deferred() -> None:
    host = Host()
    host.applying.deferring = True
    change = encode_value(0, [encode_command(CommandKind.RECONFIGURE, 1, 1, 0, b"")])
    host.applying.chosen(GroupId(0), Slot(1), change)
    assert host.done == [(0, 1)]
