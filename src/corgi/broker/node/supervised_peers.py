"""Running a service's handlers for peer messages in that service's scope."""

from functools import partial

from corgi.base.ids import NodeId
from corgi.broker.service.peer_handlers import PeerHandler, PeerHandlers, PeerReceiver
from corgi.broker.service.scopes import Scope, is_refusal
from corgi.core.paxos.messages import PeerMessage


class SupervisedPeers:
    """Implements ``PeerReceiver``. A malformed message still costs the peer its connection."""

    def __init__(self, receiver: PeerReceiver, scope: Scope) -> None:
        self._receiver = receiver
        self._scope = scope

    def peer_handlers(self) -> PeerHandlers:
        return {kind: partial(self._handle, handler) for kind, handler in self._receiver.peer_handlers().items()}

    def _handle(self, handler: PeerHandler, sender: NodeId, message: PeerMessage, payload: memoryview) -> None:
        scopes = self._scope.scopes
        outer, scopes.current = scopes.current, (self._scope, None)
        try:
            handler(sender, message, payload)
        except Exception as error:
            if is_refusal(error):
                raise
            self._scope.fail(error)
        finally:
            scopes.current = outer
