"""Applying chosen values that the startup scan had to skip because an earlier value is damaged.

The scan applies values until one is missing. Once that value is fetched from a peer, the rest are read from disk in
order, with some read-ahead. Meanwhile the node votes, learns and serves what it has applied, but does not lead the
group.

Invariant: slots are applied in order, each exactly once.
"""

from functools import partial

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot
from corgi.base.limits import MIB
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.replication.applier import Applier

AHEAD_VALUES = 32
AHEAD_BYTES = 8 * MIB
APPLY_MAX = 64  # values per step, so that the event loop is not blocked
RETRY_S = 0.5


class Replay:
    """The groups whose applied slot is below their chosen prefix, and their pending reads."""

    def __init__(self, ctx: NodeContext, applier: Applier) -> None:
        self._ctx = ctx
        self._applier = applier
        self._behind: dict[GroupId, dict[Slot, Buffer | None]] = {}  # values read ahead; None while the read is pending
        self._retry_at: dict[GroupId, float] = {}

    def start(self) -> None:
        """Start replaying the groups that the scan left behind."""
        for group in self._ctx.groups:
            if group.machine.applied < group.replica.prefix:
                waits = f"slot {group.machine.applied + 1} of {group.replica.prefix}"
                self._ctx.note("apply-waits", group.id, waits)
                self._behind[group.id] = {}
                self._continue(group)

    def behind(self, group: GroupId) -> bool:
        return group in self._behind

    def suspend(self, group: Group) -> None:
        """Keep a stopped group behind until its state is replaced."""
        self._behind[group.id] = {}

    def overtaken(self, group: Group) -> None:
        """Restart the replay after the group's state was replaced. That also ends a stop."""
        group.resume()
        if group.id in self._behind:
            self._behind[group.id] = {}
            self._continue(group)

    def tick(self, now: float) -> None:
        """Retry failed reads."""
        for group_id in list(self._behind):
            if now >= self._retry_at.get(group_id, 0.0):
                self._continue(self._ctx.groups[group_id])

    def _continue(self, group: Group) -> None:
        """Apply the values that have arrived, and read the next ones."""
        ahead = self._behind[group.id]
        machine = group.machine
        for _ in range(APPLY_MAX):
            if group.stopped_at:
                return
            if machine.applied == group.replica.prefix:
                del self._behind[group.id]
                self._retry_at.pop(group.id, None)
                self._ctx.note("apply-caught-up", group.id, f"slot {machine.applied}")
                return
            slot = Slot(machine.applied + 1)
            self._read_ahead(group, ahead)
            value = ahead.get(slot)
            if value is None:
                return
            del ahead[slot]
            self._applier.apply(group.id, slot, value)
        self._ctx.wake_at(self._ctx.clock.now())

    def _read_ahead(self, group: Group, ahead: dict[Slot, Buffer | None]) -> None:
        applied = group.machine.applied
        budget = AHEAD_BYTES
        for number in range(applied + 1, min(group.replica.prefix, applied + AHEAD_VALUES) + 1):
            slot = Slot(number)
            budget -= group.slots.length(slot)
            if budget < 0 and number > applied + 1:
                return
            if slot not in ahead:
                ahead[slot] = None
                value = group.values.read(group.id, slot, partial(self._arrived, group, slot))
                if isinstance(value, CorgiError):
                    self._failed(group, ahead, slot)
                    return
                ahead[slot] = value

    def _arrived(self, group: Group, slot: Slot, found: bytes | CorgiError) -> None:
        ahead = self._behind.get(group.id)
        if ahead is None:
            return  # a snapshot has covered it
        if isinstance(found, CorgiError):
            self._failed(group, ahead, slot)
            return
        ahead[slot] = found
        if slot == group.machine.applied + 1:
            self._continue(group)

    def _failed(self, group: Group, ahead: dict[Slot, Buffer | None], slot: Slot) -> None:
        """Schedule a retry of a failed read."""
        ahead.pop(slot, None)
        self._retry_at[group.id] = self._ctx.clock.now() + RETRY_S
        self._ctx.wake_at(self._retry_at[group.id])
