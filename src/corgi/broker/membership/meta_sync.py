"""Every node follows `__meta/0`, also one that does not hold its Paxos group, where users' messages lie as well.

The group's leader sends such nodes what changes; who finds that it has missed something asks whoever knows more.
Topics are learned anew after a start. The nodes are written into the log, since a start has to know whom to ask.
Invariant: the outcome of a command in group 0 is told only when the catalog holds what the command did.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Offset, Position, Slot
from corgi.base.ports import LogRecord, RecordKind
from corgi.broker.membership.roster import META_GROUP
from corgi.paxos.messages import AskMeta, MetaUpdate
from corgi.state.catalog import Update
from corgi.state.nodes import View

if TYPE_CHECKING:
    from corgi.broker.node import Node

OF_NODES = GroupId(0xFFFE)  # in a NODE record: it holds the nodes of `__meta`
ASK_AGAIN_S = 0.1

_encode = msgspec.msgpack.Encoder().encode


class MetaSync:
    """Keeps ``Node.meta`` up to date, and that of others."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._written = node.meta.nodes.view
        self._writing: deque[Callable[[Position], None] | None] = deque()
        self._ask_at = 0.0

    def applied(self) -> None:
        """The state of group 0 has changed here."""
        node, before = self._node, self._node.meta.end
        node.meta.follow()
        if node.meta.end == before:
            return
        self._changed()
        replica = node.groups[META_GROUP].replica
        others = [peer for peer in node.detector.peers if peer not in replica.members.bit]
        if replica.tenure is not None and others:
            self._send(others, before)

    def heard_of(self, peer: NodeId, end: Offset) -> None:
        """The peer knows the partition up to there."""
        node, group = self._node, self._node.groups[META_GROUP]
        if end > node.meta.end and not (group.held and group.replica.route()) and node.clock.now() >= self._ask_at:
            self._ask_at = node.clock.now() + ASK_AGAIN_S
            node.network.send(peer, AskMeta(node.meta.end))

    def on_ask(self, sender: NodeId, message: AskMeta) -> None:
        if self._node.meta.end > message.end:
            self._send([sender], message.end)

    def on_update(self, sender: NodeId, payload: memoryview) -> None:
        """Raises CorgiError "malformed-frame"."""
        try:
            update = msgspec.msgpack.decode(payload, type=Update)
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            raise CorgiError("malformed-frame", f"a change of __meta does not decode: {error}") from None
        self._ask_at = 0.0
        if self._node.meta.take(update):
            self._changed()
            self._node.meta_changed()
        else:
            self.heard_of(sender, update.end)

    def _send(self, peers: list[NodeId], since: Offset) -> None:
        if self._node.meta.whole:
            payload = _encode(self._node.meta.since(since))
            for peer in peers:
                self._node.network.send(peer, MetaUpdate(), payload)

    def _changed(self) -> None:
        view = self._node.meta.nodes.view
        if view is not self._written and view.nodes:
            self.write_down()
            self._node.roster.look_at_groups()

    # -- the log ----------------------------------------------------------------------------------------------------

    def write_down(self, done: Callable[[Position], None] | None = None) -> None:
        """Append the nodes to the log; ``done`` is told where, when they and all before them are durable."""
        self._written = self._node.meta.nodes.view
        self._writing.append(done)
        self._node.wal.append(self._record(Slot(1)))

    def records(self) -> list[LogRecord]:
        """What the start of a segment has to tell."""
        return [self._record(Slot(0))] if self._node.meta.nodes.view.nodes else []

    def _record(self, appended: Slot) -> LogRecord:
        meta = self._node.meta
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
        self._node.meta.take_nodes(view, end)
        self._node.roster.look_at_groups()
