"""Replication of `__meta/0` to the nodes that do not host its Paxos group, which also stores user messages.

The group's leader sends each change to those nodes. A node that has missed a change asks any peer that knows more.
Topics are fetched again after a restart. The list of nodes is written to the local log, because a restarted node must
know whom to ask.

Invariant: the outcome of a command in group 0 is reported only after the catalog reflects that command.
"""

from collections import deque
from collections.abc import Callable

import msgspec
from msgspec.structs import astuple

from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Offset, Position, Slot
from corgi.base.ports import LogRecord, RecordKind
from corgi.broker.membership.roster import Roster
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.replication.applier import Applier
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.node_messages import AskMeta, MetaUpdate
from corgi.core.state.metadata.catalog import Update
from corgi.core.state.metadata.nodes import View

OF_NODES = GroupId(0xFFFE)  # the group field of a NODE record that holds the nodes from `__meta`
ASK_AGAIN_S = 0.1

_encode = msgspec.msgpack.Encoder().encode
_decode_update = msgspec.msgpack.Decoder(Update).decode
_decode_view = msgspec.msgpack.Decoder(tuple[Offset, View]).decode


class MetaSync:
    """Keeps this node's catalog up to date, and serves it to peers."""

    def __init__(self, ctx: NodeContext, detector: FailureDetector, applier: Applier, roster: Roster) -> None:
        self._ctx = ctx
        self._detector = detector
        self._applier = applier
        self._roster = roster
        self._written = ctx.meta.nodes.view
        self._writing: deque[Callable[[Position], None] | None] = deque()
        self._asked: tuple[NodeId, float] | None = None  # the peer and the time of an unanswered request
        self.on_updated: Callable[[], None] = lambda: None  # called after each update from a peer

    def applied(self) -> None:
        """Update the catalog after group 0 has changed locally, and send the change to non-members if this node
        leads."""
        ctx, before = self._ctx, self._ctx.meta.end
        ctx.meta.follow()
        if ctx.meta.end == before:
            return
        self._changed()
        replica = ctx.groups[META_GROUP].replica
        others = [peer for peer in self._detector.peers if peer not in replica.members.bit]
        if replica.tenure is not None and others:
            self._send(others, before)

    def on_peer_meta_end(self, peer: NodeId, end: Offset) -> None:
        """Request an update from a peer that knows `__meta/0` up to ``end``, if this node cannot get it from
        the log."""
        ctx, group = self._ctx, self._ctx.groups[META_GROUP]
        if end > ctx.meta.end and not (group.is_serving and group.replica.route()) and not self._awaits_update():
            self._asked = (peer, ctx.clock.now())
            ctx.network.send(peer, AskMeta(ctx.meta.end))

    def _awaits_update(self) -> bool:
        if self._asked is None:
            return False
        peer, asked_at = self._asked
        return self._ctx.clock.now() < asked_at + ASK_AGAIN_S or not self._ctx.network.is_answered(peer, asked_at)

    def peer_handlers(self) -> PeerHandlers:
        return {
            AskMeta: lambda sender, m, _: self.on_ask(sender, m),
            MetaUpdate: lambda sender, _, payload: self.on_update(sender, payload),
        }

    def on_ask(self, sender: NodeId, message: AskMeta) -> None:
        if self._ctx.meta.end > message.end:
            self._send([sender], message.end)

    def on_update(self, sender: NodeId, payload: memoryview) -> None:
        """Apply a peer's update. Raises CorgiError "malformed-frame"."""
        try:
            update = _decode_update(payload)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise CorgiError("malformed-frame", f"a __meta update is malformed: {error}") from None
        self._asked = None
        if self._ctx.meta.take(update):
            self._changed()
            self._applier.meta_changed()
        else:
            self.on_peer_meta_end(sender, update.end)
        self.on_updated()

    def _send(self, peers: list[NodeId], since: Offset) -> None:
        if self._ctx.meta.whole:
            update = self._ctx.meta.since(since)
            payload = _encode([part.encodable() if isinstance(part, View) else part for part in astuple(update)])
            for peer in peers:
                self._ctx.network.send(peer, MetaUpdate(), payload)

    def _changed(self) -> None:
        view = self._ctx.meta.nodes.view
        if view is not self._written and view.nodes:
            self.persist_nodes()
            self._roster.add_recorded_groups()

    # -- the local log -------------------------------------------------------------------------------------------------

    def persist_nodes(self, done: Callable[[Position], None] | None = None) -> None:
        """Append the nodes to the log. ``done`` receives the position once this and all earlier records are durable."""
        self._written = self._ctx.meta.nodes.view
        self._writing.append(done)
        self._ctx.wal.append(self._record(Slot(1)))

    def records(self) -> list[LogRecord]:
        """Return the records that a new segment must repeat."""
        return [self._record(Slot(0))] if self._ctx.meta.nodes.view.nodes else []

    def _record(self, appended: Slot) -> LogRecord:
        meta = self._ctx.meta
        body = _encode((meta.nodes_end, meta.nodes.view.encodable()))
        return LogRecord(RecordKind.NODE, OF_NODES, Ballot(0), appended, Slot(0), body)

    def durable(self, record: LogRecord) -> None:
        if record.slot and (done := self._writing.popleft()) is not None:
            done(record.position)

    def recover(self, record: LogRecord) -> None:
        """Process a record from the startup scan. Raises CorgiError "log-damaged"."""
        try:
            end, view = _decode_view(record.payload)
        except (msgspec.DecodeError, ValueError) as error:
            raise CorgiError("log-damaged", f"the list of nodes at {record.position} is malformed: {error}") from None
        self._ctx.meta.take_nodes(view, end)
        self._roster.add_recorded_groups()
