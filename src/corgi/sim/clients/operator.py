"""A simulated operator who has groups lie on some of the nodes, sends nodes away and has them back."""

from __future__ import annotations

from corgi.base.ids import NodeId
from corgi.sim.clients.client import Client
from corgi.sim.clients.context import RunContext
from corgi.wire.messages import WireMessage
from corgi.wire.node_messages import DrainNode, NodesReply, SetReplicas

REPLICAS = 3
TIMEOUT_MS = 1_500


class Operator(Client):
    """Asks for one thing after the other until ``until`` (s)."""

    def __init__(self, context: RunContext, until: float) -> None:
        super().__init__(context, "operator")
        self._until = until
        self._pace_s = self.chance.choice((0.5, 2.0, 6.0))
        self._spread = False
        self._leaving: NodeId | None = None

    def start(self) -> None:
        super().start()
        self.world.after(self.chance.random() * 3.0, self._tick)

    def _tick(self) -> None:
        if self.world.now > self._until and self._spread and self._leaving is None:
            return
        self.world.after(self._pace_s * (0.5 + self.chance.random()), self._tick)
        if not self._spread:
            self.ask(SetReplicas(REPLICAS, TIMEOUT_MS), b"", self._told_replicas)
        elif self._leaving is not None:
            self.ask(DrainNode(self._leaving, stay=True, timeout_ms=TIMEOUT_MS), b"", self._told_back)
        else:
            node = self.chance.choice(self.context.nodes)
            self.ask(DrainNode(node, timeout_ms=TIMEOUT_MS), b"", lambda reply, _: self._told_away(node, reply))

    def _told_replicas(self, reply: WireMessage | None, _: bytes) -> None:
        self._spread = _done(reply)

    def _told_away(self, node: NodeId, reply: WireMessage | None) -> None:
        if reply is None or _done(reply):
            self._leaving = node  # or perhaps: then it is asked to stay, which changes nothing

    def _told_back(self, reply: WireMessage | None, _: bytes) -> None:
        if _done(reply):
            self._leaving = None


def _done(reply: WireMessage | None) -> bool:
    return isinstance(reply, NodesReply) and not reply.error
