"""Requests about the node itself: status, TLS state, ping and raising the feature level."""

from collections.abc import Callable

from corgi.base.auth.access import Operation
from corgi.base.ids import NodeId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.entries import Entry, NameOf, detail
from corgi.broker.access.permissions import logged_in, on_cluster
from corgi.broker.service.service import Service
from corgi.wire.messages import Ping, Pong, RaiseLevel, RaiseLevelReply, Status, StatusReply
from corgi.wire.tls_messages import DescribeTls, DescribeTlsReply


def _audit_raise(request: RaiseLevel, _: NameOf) -> Entry:
    return "raise-level", "", detail(gone=" ".join(map(str, request.gone)) or None)


class NodeRequests(Service):
    """``status`` returns the node's status. ``raise_level`` starts raising the level and returns the recorded one."""

    def __init__(self, status: Callable[[], StatusReply], raise_level: Callable[[tuple[NodeId, ...]], int]) -> None:
        self._status = status
        self._raise_level = raise_level
        self.describe_tls: Callable[[], DescribeTlsReply] = lambda: DescribeTlsReply(status().node)  # set by the driver

    @handles(Status, permission=on_cluster(Operation.DESCRIBE))
    def _send_status(self, client: ClientSession, correlation: int, _: Status) -> None:
        client.reply(correlation, self._status())

    @handles(DescribeTls, permission=on_cluster(Operation.DESCRIBE))
    def _describe_tls(self, client: ClientSession, correlation: int, _: DescribeTls) -> None:
        client.reply(correlation, self.describe_tls())

    @handles(RaiseLevel, permission=on_cluster(Operation.ALTER), audit=_audit_raise)
    def _raise(self, client: ClientSession, correlation: int, message: RaiseLevel) -> None:
        client.reply(correlation, RaiseLevelReply(self._raise_level(message.gone)))

    @handles(Ping, permission=logged_in, messaging=True, before_login=True)
    def _ping(self, client: ClientSession, correlation: int, _: Ping) -> None:
        client.reply(correlation, Pong())
