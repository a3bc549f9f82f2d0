"""Values that a group's state names and that are not on this node are fetched in the background, by ``repair``.

A member fetches as fast as it can write. A group that is moving here is held to the bandwidth, in which each value
counts for more than its length: a thousand small ones are few bytes, and much work for both nodes.

Invariant: a group counts as lacking for as long as a value of it is missing that nobody was asked for.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

from corgi.base.ids import GroupId, Slot
from corgi.base.limits import MOVED_VALUE_BYTES, UNWRITTEN_BYTES_MAX
from corgi.broker.context import NodeContext
from corgi.broker.membership.local_groups import LocalGroups
from corgi.broker.replication.group import Group
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.storage.repair import Repairs
from corgi.broker.storage.snapshots import Snapshotter
from corgi.broker.storage.values import Values

VALUES_MAX = 1024  # on their way from peers
STEP_S = 0.020  # between two steps of a move, at least
BURST_S = 0.050  # of the bandwidth, what may be made up for at once


class Backfill:
    """``unasked``: groups in which values are missing that nobody was asked for yet. ``due``: when a move goes on."""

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
        self._credit_bytes = 0.0  # that may be asked for now, of groups that move here
        self._credit_at = ctx.clock.now()

    def counted(self) -> None:
        """It is known which values live, and so which of them are missing."""
        if self._snapshots.possible:
            self.unasked |= {group.id for group in self._ctx.groups if group.slots.missing}

    def forget(self, group: GroupId) -> None:
        """Nothing more is to be asked for in this group."""
        self.unasked.discard(group)
        self._searches.pop(group, None)

    def lacking(self) -> Sequence[GroupId]:
        """Groups of which this node does not hold all values that others may hold."""
        ctx = self._ctx
        if self._snapshots.possible and self._values.counting:
            return [group.id for group in ctx.groups]
        unfit = self._local_groups.unfit() if ctx.spread else ()
        if not self.unasked and not self._repairs.wanted:
            return unfit
        return sorted(self.unasked.union(self._repairs.recoverable_groups, unfit))

    def advance(self, now: float) -> None:
        """Ask for the next values: from time to time, and when it is ``due``."""
        per_s = self._ctx.options.move_bytes_per_s
        self._credit_bytes = min(self._credit_bytes + (now - self._credit_at) * per_s, per_s * BURST_S)
        self._credit_at, self.due = now, math.inf
        for group in self._local_groups.here:
            if not group.slots.missing or self._ask(group):
                self.forget(group.id)
                continue
            self.unasked.add(group.id)
            if not group.held:
                self.due = now + max(STEP_S, -self._credit_bytes / per_s)

    def _ask(self, group: Group) -> bool:
        """Have some of the missing values fetched; True if that is all of them."""
        ctx, values = self._ctx, self._values
        if values.unwritten_bytes > UNWRITTEN_BYTES_MAX or not self._disk_space.for_copies():
            return False
        for _ in range(VALUES_MAX - self._repairs.recoverable):
            if self._credit_bytes <= 0 and not group.held:
                break
            slot = self._next(group)
            if slot is None:
                return True
            if not group.held:
                self._credit_bytes -= group.slots.length(slot) + MOVED_VALUE_BYTES
                ctx.count("moved_bytes", group.slots.length(slot))
            values.absent(group.id, slot)
        return False

    def _next(self, group: Group) -> Slot | None:
        """A slot to ask for: the search goes on where it was, and then once more from the beginning."""
        values = self._values
        for search in (self._searches.pop(group.id, iter(())), group.slots.without_position()):
            for slot in search:
                if slot not in values.faulty[group.id] and not values.on_its_way(group.id, slot):
                    self._searches[group.id] = search
                    return slot
        return None
