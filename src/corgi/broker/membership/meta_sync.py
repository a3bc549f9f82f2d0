"""Every node follows `__meta/0`, also one that does not hold its Paxos group, where users' messages lie as well.

The group's leader sends such nodes what changes; who finds that it has missed something asks whoever knows more.
Topics are learned anew after a start. The nodes are written into the log, since a start has to know whom to ask.
Invariant: the outcome of a command in group 0 is told only when the catalog holds what the command did.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Offset, Position, Slot
from corgi.base.ports import LogRecord, RecordKind
from corgi.broker.context import META_GROUP, NodeContext
from corgi.broker.election.failure_detector import FailureDetector
from corgi.broker.membership.roster import Roster
from corgi.broker.replication.applier import Applier
from corgi.paxos.messages import AskMeta, MetaUpdate
from corgi.state.catalog import Update
from corgi.state.nodes import View

OF_NODES = GroupId(0xFFFE)  # in a NODE record: it holds the nodes of `__meta`
ASK_AGAIN_S = 0.1

_encode = msgspec.msgpack.Encoder().encode


class MetaSync:
    """Keeps ``Node.meta`` up to date, and that of others."""

    def __init__(self, ctx: NodeContext, detector: FailureDetector, applier: Applier, roster: Roster) -> None:
        self._ctx = ctx
        self._detector = detector
        self._applier = applier
        self._roster = roster
        self._written = ctx.meta.nodes.view
        self._writing: deque[Callable[[Position], None] | None] = deque()
        self._ask_at = 0.0

    def applied(self) -> None:
        """The state of group 0 has changed here."""
        ctx, before = self._ctx, self._ctx.meta.end
        ctx.meta.follow()
        if ctx.meta.end == before:
            return
        self._changed()
        replica = ctx.groups[META_GROUP].replica
        others = [peer for peer in self._detector.peers if peer not in replica.members.bit]
        if replica.tenure is not None and others:
            self._send(others, before)

    def heard_of(self, peer: NodeId, end: Offset) -> None:
        """The peer knows the partition up to there."""
        ctx, group = self._ctx, self._ctx.groups[META_GROUP]
        if end > ctx.meta.end and not (group.held and group.replica.route()) and ctx.clock.now() >= self._ask_at:
            self._ask_at = ctx.clock.now() + ASK_AGAIN_S
            ctx.network.send(peer, AskMeta(ctx.meta.end))

    def on_ask(self, sender: NodeId, message: AskMeta) -> None:
        if self._ctx.meta.end > message.end:
            self._send([sender], message.end)

    def on_update(self, sender: NodeId, payload: memoryview) -> None:
        """Raises CorgiError "malformed-frame"."""
        try:
            update = msgspec.msgpack.decode(payload, type=Update)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise CorgiError("malformed-frame", f"a change of __meta does not decode: {error}") from None
        self._ask_at = 0.0
        if self._ctx.meta.take(update):
            self._changed()
            self._applier.meta_changed()
        else:
            self.heard_of(sender, update.end)

    def _send(self, peers: list[NodeId], since: Offset) -> None:
        if self._ctx.meta.whole:
            payload = _encode(self._ctx.meta.since(since))
            for peer in peers:
                self._ctx.network.send(peer, MetaUpdate(), payload)

    def _changed(self) -> None:
        view = self._ctx.meta.nodes.view
        if view is not self._written and view.nodes:
            self.write_down()
            self._roster.add_recorded_groups()

    # -- the log ----------------------------------------------------------------------------------------------------

    def write_down(self, done: Callable[[Position], None] | None = None) -> None:
        """Append the nodes to the log; ``done`` is told where, when they and all before them are durable."""
        self._written = self._ctx.meta.nodes.view
        self._writing.append(done)
        self._ctx.wal.append(self._record(Slot(1)))

    def records(self) -> list[LogRecord]:
        """What the start of a segment has to tell."""
        return [self._record(Slot(0))] if self._ctx.meta.nodes.view.nodes else []

    def _record(self, appended: Slot) -> LogRecord:
        meta = self._ctx.meta
        body = _encode((meta.nodes_end, meta.nodes.view))
        return LogRecord(RecordKind.NODE, OF_NODES, Ballot(0), appended, Slot(0), body)

    def durable(self, record: LogRecord) -> None:
        if record.slot and (done := self._writing.popleft()) is not None:
            done(record.position)

    def recover(self, record: LogRecord) -> None:
        """A record of the disk scan. Raises CorgiError "log-damaged"."""
        try:
            end, view = msgspec.msgpack.decode(record.payload, type=tuple[Offset, View])
        except (msgspec.DecodeError, ValueError) as error:
            raise CorgiError("log-damaged", f"the nodes, at {record.position}, make no sense: {error}") from None
        self._ctx.meta.take_nodes(view, end)
        self._roster.add_recorded_groups()
