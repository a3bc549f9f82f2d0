"""The interface through which a part of a node registers for messages from other nodes."""

from collections.abc import Callable, Mapping
from typing import Any, Protocol

from corgi.base.ids import NodeId
from corgi.core.paxos.messages import PeerMessage

PeerHandler = Callable[[NodeId, Any, memoryview], None]  # sender, message, payload
PeerHandlers = Mapping[type[PeerMessage], PeerHandler]


class PeerReceiver(Protocol):
    """A part that handles some types of peer messages."""

    def peer_handlers(self) -> PeerHandlers:
        """Return the handler of each message type.

        If a message has a ``group``, that Paxos group exists on this node. A handler raises CorgiError
        "malformed-frame" for a message that no correct peer sends.
        """
        ...
