"""A node's part in gossip: what it knows of distant nodes, those with which it shares no Paxos group.

Packets travel on the links of the heartbeats and are timed by them. Besides rumours each tells at first hand of its
sender's clock and disk.

Invariant: until `__meta` records nodes nobody is distant, and a node to which nobody is distant only answers.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from corgi.base.gossip import Kind, Packet, Status
from corgi.base.ids import GroupId, NodeId
from corgi.gossip.membership import Membership
from corgi.paxos.messages import Gossip

if TYPE_CHECKING:
    from corgi.broker.node import Node


class Gossiping:
    """Joins ``gossip.membership`` with the links and the detector."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._membership = Membership(node.options.node, node.random, self._send, self._changed)
        self._seen: tuple[object, object] = (None, None)  # members and neighbours
        self._told_full = False

    def advance(self, now: float) -> None:
        """Do what is due, before each heartbeat."""
        node = self._node
        if not node.roster.records:
            return
        members, neighbours = node.options.members, node.holdings.neighbours
        if (members, neighbours) != self._seen:
            self._seen = members, neighbours
            self._divide(frozenset(members) - {node.options.node}, neighbours)
        if node.room.full != self._told_full:
            self._told_full = node.room.full
            for peer in node.detector.distant:
                self._tell_of_disk(peer)
        self._membership.advance(now, node.detector.distant)

    def peer_connected(self, peer: NodeId) -> None:
        self._membership.reached(peer)
        if self._told_full and peer in self._node.detector.distant:
            self._tell_of_disk(peer)

    def received(self, sender: NodeId, message: Gossip) -> None:
        node = self._node
        if sender in node.detector.distant:
            node.detector.told(sender, message)
            node.identity.peer_marks.beaten(sender, message.durable_to)
        self._membership.received(sender, message.packet, node.clock.now())

    def _divide(self, others: frozenset[NodeId], neighbours: frozenset[NodeId]) -> None:
        """Of a neighbour that becomes distant the heartbeats knew best."""
        detector = self._node.detector
        self._membership.consist_of(others)
        for peer in others - neighbours - detector.distant:
            if detector.linked(peer):
                self._membership.reached(peer)
        detector.set_distant(others - neighbours)

    def _tell_of_disk(self, peer: NodeId) -> None:
        """On the data link: the other one may not be up yet."""
        self._node.network.send(peer, self._message(Packet(Kind.NEWS, self._membership.incarnation)))

    def _send(self, peer: NodeId, packet: Packet) -> None:
        self._node.network.beat(peer, self._message(packet))

    def _message(self, packet: Packet) -> Gossip:
        node = self._node
        return Gossip(packet, node.clock.wall_ms(), node.durable_to if node.identity.voting else 0, node.room.full)

    def _changed(self, peer: NodeId, status: Status) -> None:
        view = self._node.detector.peers.get(peer)
        if view is not None:
            view.dead = status == Status.DEAD
            if view.dead and view.connected:
                self._node.note("peer-dead", GroupId(0), f"node {peer}, by gossip")
