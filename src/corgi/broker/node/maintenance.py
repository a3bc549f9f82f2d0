"""Background work on a node's storage: retention, compaction, snapshots, backfill and the deletion of segments.

Invariant: a segment is deleted only when no startup scan needs it and none of its values is live.
"""

from collections.abc import Sequence
from typing import Protocol

from corgi.base.ids import Position
from corgi.base.ports import LogRecord
from corgi.broker.node.hooks import Hook, run_timers
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.values import Values
from corgi.broker.recovery.backfill import Backfill
from corgi.broker.recovery.snapshot_install import SnapshotInstaller
from corgi.broker.recovery.stopped_groups import StoppedGroups
from corgi.broker.service.scopes import NODE
from corgi.broker.storage.segment_rewriting import SegmentRewriter
from corgi.broker.storage.snapshots import Snapshotter

INTERVAL_S = 0.050
REVIEW_S = 0.5  # between checks of all Paxos groups' storage, while nothing but appends happens
COUNTED_PER_TURN = 4096  # batches whose slot references are counted in one iteration


class Periodic(Protocol):
    """Work that is checked every INTERVAL_S."""

    def advance(self, now: float, /) -> None: ...


class Stepped(Protocol):
    has_steps: bool


class Maintenance:
    """Runs each kind of background work in a fixed order.

    ``clocks`` keep the node's time. ``periodic`` are the timers of services that may make values obsolete. ``step``
    does a slice of that work and returns whether more is left. It is called while ``compaction`` has steps.
    """

    def __init__(
        self,
        ctx: NodeContext,
        values: Values,
        snapshots: Snapshotter,
        backfill: Backfill,
        installs: SnapshotInstaller,
        rewriter: SegmentRewriter,
        stopped_groups: StoppedGroups,
        clocks: Sequence[Periodic],
        periodic: Sequence[Hook],
        step: Hook,
        compaction: Stepped,
    ) -> None:
        self._ctx = ctx
        self._values = values
        self._snapshots = snapshots
        self._backfill = backfill
        self._installs = installs
        self._rewriter = rewriter
        self._stopped_groups = stopped_groups
        self._clocks = clocks
        self.periodic = periodic
        self.step = step
        self._compaction = compaction
        self._check_at = 0.0
        self._review_at = 0.0
        self._activity = (0, 0)
        self._forgotten_to = 0
        self._counted = False  # all values that were live at startup have been counted

    def flush(self) -> bool:
        """Do one iteration's share of the work. Return whether more is left."""
        values = self._values
        more = False
        if values.uncounted or values.replaced:
            self._review_at = 0.0
            more = values.recount(COUNTED_PER_TURN)
        if not self._counted and not self._values.counting:
            self._counted = True
            self._mark_lost_missing()
            self._backfill.counted()
        if self._snapshots.due or self._snapshots.taking is not None:
            self._review_at = 0.0
            self._snapshots.flush()
        step = self.step
        if step.scope.paused or not self._compaction.has_steps:
            return more
        scopes = self._ctx.scopes
        scopes.current = step.owner
        try:
            return bool(step.call()) or more
        except Exception as error:  # noqa: BLE001 - ``Scopes.call_as``, inlined
            step.scope.fail(error)
            return more
        finally:
            scopes.current = NODE

    def advance(self, now: float) -> None:
        """Check whether a log start can move, a segment can be deleted or a snapshot is due."""
        if now < self._check_at:
            return
        self._check_at = now + INTERVAL_S
        for clock in self._clocks:
            clock.advance(now)
        run_timers(self._ctx.scopes, self.periodic, now)
        if self._stopped_groups.causes:
            self._stopped_groups.advance(now)
        if not self._snapshots.possible:
            return
        self._installs.tick(now)
        activity = (self._ctx.wal.segment, self._snapshots.work.steps)
        if activity != self._activity or now >= self._review_at or self._has_work():
            self._activity = activity
            self._review_at = now + REVIEW_S
            self._backfill.advance(now)
            self._free(now)
            self._snapshots.schedule(now)

    def _has_work(self) -> bool:
        return self._snapshots.has_work or self._rewriter.has_work or bool(self._backfill.unasked)

    def _mark_lost_missing(self) -> None:
        """Mark the values in lost segments as missing, even if the startup scan did not need those segments."""
        space = self._values.space
        for lost in space.lost():
            start, end = Position(lost * space.segment_bytes), Position((lost + 1) * space.segment_bytes)
            for group in self._ctx.groups:
                for slot in filter(None, list(group.slots.live_within(start, end))):
                    group.slots.put(slot, Position(-1), group.slots.length(slot))

    def _free(self, now: float) -> None:
        space = self._values.space
        if any(name is None for name in self._snapshots.durable) or self._values.counting:
            return
        needed = min(name.first_segment for name in self._snapshots.durable if name is not None)
        damaged = self._values.damaged_segments()  # a damaged record's header still identifies its value
        free = [
            s
            for s in range(max(1, space.oldest), needed)
            if space.has(s) and not space.values_in(s) and s not in damaged
        ]
        if free:
            for segment in free:
                space.freed(segment)
            self._ctx.count("segments_freed", len(free))
            self._ctx.wal.free(free)
        self._rewriter.advance(now, needed)
        if needed > self._forgotten_to:
            self._forgotten_to = needed
            for name in self._snapshots.durable:
                if name is not None:
                    below = Position(needed * space.segment_bytes)
                    self._ctx.groups[name.group].slots.forget(below, name.slot)
                    self._ctx.changes.recent.add(name.group)

    def stored(self, record: LogRecord) -> None:
        """Record that a moved value is durable at its new position."""
        self._review_at = 0.0
        self._values.stored(record)
        self._snapshots.moved(record.group)
        self._rewriter.stored(record.group, record.slot)
