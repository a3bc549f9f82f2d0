"""Dispatch of messages from other nodes to the parts that have registered for them.

A peer that sends an invalid message loses its connection.
"""

from collections.abc import Iterable

from corgi.base.errors import CorgiError, check
from corgi.base.ids import NodeId
from corgi.base.limits import GROUPS_MAX
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.recovery.unsynced_votes import MemoryDoubt
from corgi.broker.service.peer_handlers import PeerHandler, PeerReceiver
from corgi.core.paxos.messages import AskReadSlot, Forward, ForwardRefused, PeerMessage, ReadSlotFound, Rejoin, Rejoined
from corgi.core.paxos.node_messages import (
    AskSnapshot,
    CutReply,
    Outcomes,
    Question,
    ReadSlot,
    ReadSlots,
    SnapshotOffer,
    SnapshotPart,
)

_WHERE_ABSENT = frozenset({
    Forward, ForwardRefused, Outcomes, Question, AskSnapshot, ReadSlot, ReadSlots, Rejoin, Rejoined, SnapshotOffer,
    SnapshotPart, CutReply, AskReadSlot, ReadSlotFound,
})  # fmt: skip


class PeerDispatch:
    """Passes each message to the one part that handles its type."""

    def __init__(
        self,
        ctx: NodeContext,
        local_groups: LocalGroups,
        unsynced_votes: MemoryDoubt,
        receivers: Iterable[PeerReceiver],
    ) -> None:
        self._ctx = ctx
        self._local_groups = local_groups
        self._unsynced_votes = unsynced_votes
        self._handlers: dict[type[PeerMessage], PeerHandler] = {}
        for receiver in receivers:
            for kind, handler in receiver.peer_handlers().items():
                check(kind not in self._handlers, f"only one part handles {kind.__name__}")
                self._handlers[kind] = handler

    def received(self, sender: NodeId, message: PeerMessage, payload: memoryview) -> None:
        """Handle a message. Raises CorgiError "malformed-frame" for one that no correct peer sends."""
        handler = self._handlers.get(type(message))
        if handler is None:
            raise CorgiError("malformed-frame", f"{type(message).__name__} is not allowed on a data connection")
        if self._unsynced_votes.reserved and not self._may_handle(message):
            return
        group = getattr(message, "group", META_GROUP)
        if not 0 <= group < GROUPS_MAX:
            raise CorgiError("malformed-frame", f"Paxos group {group} cannot exist")
        if group >= len(self._ctx.groups):  # the sender has learned first that it was added
            return
        if self._ctx.spread and not self._concerns(message):
            return
        self._ctx.active.add(group)
        handler(sender, message, payload)

    def _concerns(self, message: PeerMessage) -> bool:
        """Return whether the message is relevant to this node.

        For an absent group, that is only commands, queries, the messages that bring the group here, and reads of its
        former data, which are answered with "not found".
        """
        return getattr(message, "group", -1) not in self._local_groups.absent or type(message) in _WHERE_ABSENT

    def _may_handle(self, message: PeerMessage) -> bool:
        """Return False for messages of a memory group whose state this node may neither share nor extend yet."""
        always = type(message) in (Rejoin, Rejoined)
        return always or self._unsynced_votes.may_share(getattr(message, "group", META_GROUP))
