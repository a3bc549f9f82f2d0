"""A simulated operator who sets three replicas, and then adds, drains, restores and removes nodes, including dead ones.

The operator may also create a topic with more replicas, which all clients use.
"""

import hashlib
from functools import partial
from typing import override

from corgi.base.ids import NodeId
from corgi.lab.sim.clients.client import Client
from corgi.lab.sim.clients.context import RunContext, Topic
from corgi.lab.sim.cluster import address_of
from corgi.wire.messages import CreateTopic, TopicReply, WireMessage
from corgi.wire.node_messages import DrainNode, InviteNode, JoinCluster, RemoveNode, SetReplicas

REPLICAS = 3
NODES_MAX = 7
TIMEOUT_MS = 1_500
VALID_MS = 3_600_000
POLL_S = 0.1


class Operator(Client):
    """Sends membership requests until ``until`` (s).

    It reads the results from the nodes' records, so that a lost response cannot leave a machine in the wrong state.
    """

    def __init__(self, context: RunContext, until: float) -> None:
        super().__init__(context, "operator")
        self._cluster = context.connections.cluster
        self._until = until
        self._pace_s = self.chance.choice((0.3, 1.0, 2.5))
        self._makes_topic = self.chance.random() < 0.4
        self._token = self._incarnation = b""  # of the joining machine

    @override
    def start(self) -> None:
        super().start()
        self.world.after(self.chance.random() * 2.0, self._tick)
        self._poll()

    def _poll(self) -> None:
        """Start and retire machines to match the recorded membership."""
        self.world.after(POLL_S, self._poll)
        cluster, view = self._cluster, self._cluster.recorded()
        for node, record in view.nodes.items():
            if node not in cluster.computers:
                cluster.join(node, record.incarnation)
                self._token = b""
        for node in cluster.members:
            if node <= view.highest and node not in view.nodes:
                cluster.retire(node)
        self.context.nodes = cluster.members

    def _tick(self) -> None:
        if self.world.now <= self._until:
            self.world.after(self._pace_s * (0.5 + self.chance.random()), self._tick)
            self._decide()

    def _decide(self) -> None:
        cluster, view, chance = self._cluster, self._cluster.recorded(), self.chance
        leaving = [node for node, record in view.nodes.items() if record.leaving]
        dead = [node for node in cluster.members if cluster.computers[node].dead]
        staying = [node for node in view.nodes if node not in leaving and node not in dead]
        if not view.policy.replicas:
            self._order(SetReplicas(REPLICAS, TIMEOUT_MS))
        elif self._makes_topic and len(staying) > REPLICAS and chance.random() < 0.7:
            topic = Topic(f"wide{int(self.world.now * 1000)}", 3, config={"replicas": str(min(len(staying), 5))})
            self.ask(CreateTopic(topic.name, 3, topic.config, timeout_ms=TIMEOUT_MS), b"", partial(self._made, topic))
        elif len(view.nodes) < NODES_MAX and (self._token or len(view.nodes) <= REPLICAS or chance.random() < 0.25):
            self._join(NodeId(view.highest + 1))
        elif (leaving or dead) and chance.random() < 0.5:
            self._order(RemoveNode(chance.choice(leaving + dead), timeout_ms=TIMEOUT_MS))
        elif leaving and chance.random() < 0.6:
            self._order(DrainNode(chance.choice(leaving), stay=True, timeout_ms=TIMEOUT_MS))
        elif len(staying) > REPLICAS and not self._pending:
            self._order(DrainNode(chance.choice(staying), force=True, timeout_ms=TIMEOUT_MS))

    def _made(self, topic: Topic, reply: WireMessage | None, _: bytes) -> None:
        if isinstance(reply, TopicReply) and reply.topic is not None and not reply.error and self.context.producing:
            topic.id, topic.open = reply.topic.topic, topic.partitions
            self.context.topics[topic.name] = topic
            self._makes_topic = False
            self._cluster.count("topics_with_own_replicas")

    def _join(self, node: NodeId) -> None:
        if not self._token:
            self._token, self._incarnation = self.chance.randbytes(8).hex().encode(), self.chance.randbytes(16)
        join = JoinCluster(
            word=self._token.decode(),
            incarnation=self._incarnation,
            place=address_of(node),
            advertised=address_of(node),
            label=f"host-{node}",
            timeout_ms=TIMEOUT_MS,
        )
        invite = InviteNode(hashlib.sha256(self._token).hexdigest(), VALID_MS, timeout_ms=TIMEOUT_MS)
        self.ask(invite, b"", lambda *_: self._order(join))

    def _order(self, message: WireMessage) -> None:
        self.ask(message, b"", lambda *_: None)
