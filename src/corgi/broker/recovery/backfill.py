"""Background fetching, through ``repair``, of the values that a group's state refers to but this node lacks.

A member fetches as fast as it can write. A group that is moving here is limited to ``move_bytes_per_s``. Each value is
charged more than its length, because a thousand small values are few bytes but much work for both nodes.
Nothing is fetched while the disk is full: the last segment is needed to learn the log starts that free space.

Invariant: a group counts as lacking while any of its missing values has not been requested.
"""

import math
from collections.abc import Iterator, Sequence

from corgi.base.ids import GroupId, Slot
from corgi.base.limits import MOVED_VALUE_BYTES, UNWRITTEN_BYTES_MAX
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.paxos_groups.values import Values
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.snapshots import Snapshotter

VALUES_MAX = 1024  # being fetched at once
STEP_S = 0.020  # minimum interval between the steps of a move
BURST_S = 0.050  # unused bandwidth accumulates for at most this long


class Backfill:
    """``unasked``: groups with missing values that are not requested yet. ``due``: the next step of a move."""

    def __init__(
        self,
        ctx: NodeContext,
        disk_space: DiskSpace,
        values: Values,
        snapshots: Snapshotter,
        repairs: Repairs,
        local_groups: LocalGroups,
    ) -> None:
        self._ctx = ctx
        self._disk_space = disk_space
        self._values = values
        self._snapshots = snapshots
        self._repairs = repairs
        self._local_groups = local_groups
        self.unasked: set[GroupId] = set()
        self.due = math.inf
        self._searches: dict[GroupId, Iterator[Slot]] = {}
        self._credit_bytes = 0.0  # bytes that moving groups may request now
        self._credit_at = ctx.clock.now()

    def counted(self) -> None:
        """Note the groups with missing values, now that all live values are counted."""
        if self._snapshots.possible:
            self.unasked |= {group.id for group in self._ctx.groups if group.slots.missing}

    def forget(self, group: GroupId) -> None:
        """Stop searching the group for missing values."""
        self.unasked.discard(group)
        self._searches.pop(group, None)

    def lacking(self) -> Sequence[GroupId]:
        """Return the groups for which this node may lack values that other nodes have."""
        ctx = self._ctx
        if self._snapshots.possible and self._values.counting:
            return [group.id for group in ctx.groups]
        unfit = self._local_groups.unfit() if ctx.spread else ()
        if not self.unasked and not self._repairs.wanted:
            return unfit
        return sorted(self.unasked.union(self._repairs.recoverable_groups, unfit))

    def lacks(self, group: Group) -> bool:
        """Return whether ``lacking`` includes this group, without checking the others."""
        if self._snapshots.possible and self._values.counting:
            return True
        if self._ctx.spread and self._local_groups.is_unfit(group):
            return True
        if not self.unasked and not self._repairs.wanted:
            return False
        return group.id in self.unasked or group.id in self._repairs.recoverable_groups

    def advance(self, now: float) -> None:
        """Request the next values. Called periodically, and at ``due``."""
        per_s = self._ctx.options.move_bytes_per_s
        self._credit_bytes = min(self._credit_bytes + (now - self._credit_at) * per_s, per_s * BURST_S)
        self._credit_at, self.due = now, math.inf
        searched = self.unasked | self._searches.keys()
        for group in [group for group in self._local_groups.here if group.slots.missing or group.id in searched]:
            if not group.slots.missing or self._ask(group):
                self.forget(group.id)
                continue
            self.unasked.add(group.id)
            if not group.is_serving:
                self.due = now + max(STEP_S, -self._credit_bytes / per_s)

    def _ask(self, group: Group) -> bool:
        """Request some missing values. Return whether all of them are now requested."""
        ctx, values = self._ctx, self._values
        if values.unwritten_bytes > UNWRITTEN_BYTES_MAX or self._disk_space.full:
            return False
        for _ in range(VALUES_MAX - self._repairs.recoverable):
            if self._credit_bytes <= 0 and not group.is_serving:
                break
            slot = self._next(group)
            if slot is None:
                return True
            if not group.is_serving:
                self._credit_bytes -= group.slots.length(slot) + MOVED_VALUE_BYTES
                ctx.count("moved_bytes", group.slots.length(slot))
            values.absent(group.id, slot)
        return False

    def _next(self, group: Group) -> Slot | None:
        """Return the next slot to request. The search resumes where it stopped, then restarts once."""
        values = self._values
        for search in (self._searches.pop(group.id, iter(())), group.slots.without_position()):
            for slot in search:
                if slot not in values.faulty[group.id] and not values.is_being_written(group.id, slot):
                    self._searches[group.id] = search
                    return slot
        return None
