"""Gossip with distant nodes, which are those that share no Paxos group with this node.

Packets use the heartbeat connections and the heartbeat timer. Besides rumours, each packet carries its sender's clock,
date and disk state.

Invariant: no node is distant until `__meta` records nodes, and a node without distant peers only replies.
"""

from corgi.base.cluster.gossip import Kind, Packet, Status
from corgi.base.ids import GroupId, NodeId
from corgi.broker.membership.roster import Roster
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.time.timekeeper import Timekeeper
from corgi.core.gossip.membership import Membership
from corgi.core.gossip.probes import PROBE_S
from corgi.core.paxos.node_messages import Gossip

DELAY_S = 1.0  # the assumed limit on the age of a packet, which has no echo
ROUNDS_VALID = 2  # a clock counts for as long as this many probes of every member take


class GossipDriver:
    """Connects ``gossip.membership`` to the network and the failure detector."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        timekeeper: Timekeeper,
        disk_space: DiskSpace,
        peer_disks: PeerDisks,
        local_groups: LocalGroups,
        identity: Identity,
        roster: Roster,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._timekeeper = timekeeper
        self._disk_space = disk_space
        self._peer_disks = peer_disks
        self._local_groups = local_groups
        self._identity = identity
        self._roster = roster
        self._membership = Membership(ctx.options.node, ctx.random, self._send, self._changed)
        self._seen: tuple[object, object] = (None, None)  # members and neighbours
        self._reported = (False, False, 0)  # whether the disk and the memory are full, and the steps of the clock

    def advance(self, now: float) -> None:
        """Run the gossip timers. Called before each heartbeat."""
        ctx = self._ctx
        if not self._roster.records:
            return
        members, neighbours = ctx.options.members, self._local_groups.neighbours
        if (members, neighbours) != self._seen:
            self._seen = members, neighbours
            self._divide(frozenset(members) - {ctx.options.node}, neighbours)
        news = self._disk_space.full, self._memory_full, self._timekeeper.steps
        if news != self._reported:
            self._reported = news
            for peer in self._detector.distant:
                self._send_news(peer)
        self._membership.advance(now, self._detector.distant)

    def peer_connected(self, peer: NodeId) -> None:
        self._membership.reached(peer)
        if peer in self._detector.distant:
            self._send_news(peer)

    def peer_handlers(self) -> PeerHandlers:
        return {Gossip: lambda sender, m, _: self.received(sender, m)}

    def received(self, sender: NodeId, message: Gossip) -> None:
        ctx = self._ctx
        if sender in self._detector.distant:
            self._detector.on_gossip(sender, message)
            valid_s = DELAY_S + ROUNDS_VALID * PROBE_S * len(ctx.options.members)
            self._timekeeper.heard(sender, message, ctx.clock.now() - DELAY_S, valid_s)
            self._peer_disks.on_heartbeat(sender, message.durable_to)
        self._membership.received(sender, message.packet, ctx.clock.now())

    def _divide(self, others: frozenset[NodeId], neighbours: frozenset[NodeId]) -> None:
        """Split the peers into neighbours and distant nodes.

        A former neighbour keeps the state that heartbeats showed.
        """
        detector = self._detector
        self._membership.set_members(others)
        for peer in others - neighbours - detector.distant:
            if detector.linked(peer):
                self._membership.reached(peer)
        detector.set_distant(others - neighbours)

    def _send_news(self, peer: NodeId) -> None:
        """Report the disk state and clock on the data connection, as the heartbeat connection may not be up yet."""
        self._ctx.network.send(peer, self._message(Packet(Kind.NEWS, self._membership.incarnation)))

    def _send(self, peer: NodeId, packet: Packet) -> None:
        self._ctx.network.port.beat(peer, self._message(packet))

    def _message(self, packet: Packet) -> Gossip:
        wall_ms, date_shift, confirmed_shift = self._timekeeper.report()
        durable_to = self._ctx.durable_to if self._identity.voting else 0
        return Gossip(
            packet, wall_ms, durable_to, self._disk_space.full, date_shift, confirmed_shift, self._memory_full
        )

    @property
    def _memory_full(self) -> bool:
        return self._detector.me in self._detector.memory_full

    def _changed(self, peer: NodeId, status: Status) -> None:
        view = self._detector.peers.get(peer)
        if view is not None:
            view.dead = status == Status.DEAD
            if view.dead and view.connected:
                self._ctx.note("peer-dead", GroupId(0), f"node {peer}, by gossip")
