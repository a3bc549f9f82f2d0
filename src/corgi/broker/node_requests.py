"""Requests about the node itself: status, TLS state, ping and raising the feature level."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from corgi.base.ids import NodeId
from corgi.base.ports import ClientSession
from corgi.broker.service.service import Handler, Service, plain
from corgi.wire.messages import Ping, Pong, RaiseLevel, RaiseLevelReply, Status, StatusReply
from corgi.wire.tls_messages import DescribeTls, DescribeTlsReply


class NodeRequests(Service):
    """``status`` returns the node's status. ``raise_level`` starts raising the level and returns the recorded one."""

    def __init__(self, status: Callable[[], StatusReply], raise_level: Callable[[tuple[NodeId, ...]], int]) -> None:
        self._status = status
        self._raise_level = raise_level
        self.describe_tls: Callable[[], DescribeTlsReply] = lambda: DescribeTlsReply(status().node)  # set by the driver

    def handlers(self) -> Mapping[type, Handler]:
        return {
            Status: plain(self._send_status),
            RaiseLevel: plain(self._raise),
            Ping: plain(self._ping),
            DescribeTls: plain(self._describe_tls),
        }

    def _send_status(self, client: ClientSession, correlation: int, _: Status) -> None:
        client.reply(correlation, self._status())

    def _describe_tls(self, client: ClientSession, correlation: int, _: DescribeTls) -> None:
        client.reply(correlation, self.describe_tls())

    def _raise(self, client: ClientSession, correlation: int, message: RaiseLevel) -> None:
        client.reply(correlation, RaiseLevelReply(self._raise_level(message.gone)))

    def _ping(self, client: ClientSession, correlation: int, _: Ping) -> None:
        client.reply(correlation, Pong())
