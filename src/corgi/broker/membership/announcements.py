"""Leaders tell all nodes where their Paxos groups lie, and that they lead them: at once when that changes, and ever
more rarely afterwards. Heartbeats do so only among the nodes of a group.

Nothing is sent in a cluster whose groups lie on all nodes and always have. Invariant: an announcement decides where
commands go and what a node copies, never what is chosen.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, ballot_node
from corgi.base.replica_sets import ReplicaSet
from corgi.paxos.messages import Announce, Announcement

if TYPE_CHECKING:
    from corgi.broker.node import Node
    from corgi.broker.replication.group import Group

LOOK_S = 0.1
REPEAT_MAX_S = 3.2


class Announcements:
    """Of the groups that this node leads, and of the others. ``spread``: there is something to announce."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.spread = node.options.first_replicas != node.options.members
        self._own: dict[GroupId, Announcement] = {}
        self._look_at = self._repeat_at = 0.0
        self._repeat_s = LOOK_S

    # -- telling ----------------------------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        if now >= self._look_at:
            self.look()

    def look(self) -> None:
        """Tell what has changed, or is to be repeated."""
        if not self.spread:
            return
        node, now = self._node, self._node.clock.now()
        self._look_at = now + LOOK_S
        own = {group.id: self._lead(group) for group in node.holdings.here if self._has_begun(group)}
        for number, last in self._own.items():
            known = node.groups[number].announced
            if number not in own and known is not None and known.ballot == last.ballot:
                own[number] = replace(last, lives=False)  # until somebody else leads
        if own != self._own:
            self._own, self._repeat_s = own, LOOK_S
        elif now >= self._repeat_at:
            self._repeat_s = min(2 * self._repeat_s, REPEAT_MAX_S)
        else:
            return
        self._repeat_at = now + self._repeat_s
        if own:
            for peer in node.detector.peers:
                self.tell(peer)

    def tell(self, peer: NodeId) -> None:
        if self.spread:
            self._node.network.send(peer, Announce(tuple(self._own.values()), self._node.meta.end))

    @staticmethod
    def _has_begun(group: Group) -> bool:
        return group.replica.leading and group.machine.leader_ballot == group.replica.ballot

    def _lead(self, group: Group) -> Announcement:
        """What there is to say of a group; learners that have its state are sent what is proposed."""
        node, replica = self._node, group.replica
        learners = self._learners(group)
        following = [peer for peer in learners if group.id in node.detector.peers[peer].leads]
        replica.proposer.followers.hold((*replica.members.nodes, *following))
        group.announced = Announcement(
            group.id,
            replica.ballot,
            group.machine.epoch,
            ReplicaSet(group.machine.replica_set.slot, replica.replicas),
            learners,
            lives=node.detector.fresh(node.leader_age_ms(group)),
            whole=node.replica_sets.is_whole(group),
            restricted=group.id in node.room.restricted,
        )
        return group.announced

    def _learners(self, group: Group) -> tuple[NodeId, ...]:
        """Who is to be taken in. A memory group has one at a time: the fresh ballot of one would have the other begin
        anew."""
        node = self._node
        place = node.meta.nodes.view.places.get(group.id)
        wanted = tuple(map(NodeId, place.nodes)) if place is not None else ()
        if not node.meta.nodes.view.nodes and not group.replica.acceptor.lazy:
            wanted = node.options.members  # as long as only the configuration tells of nodes
        learners = [peer for peer in wanted if peer not in group.replica.members.bit and peer in node.detector.peers]
        if group.replica.acceptor.lazy:
            learners = [peer for peer in learners if node.detector.peers[peer].connected][:1]
        return tuple(learners)

    # -- hearing ----------------------------------------------------------------------------------------------------

    def on_announce(self, sender: NodeId, message: Announce) -> None:
        """Raises CorgiError "malformed-frame"."""
        node = self._node
        self.spread = True
        node.meta_sync.heard_of(sender, message.meta_end)
        for told in message.groups:
            if ballot_node(told.ballot) != sender or sender not in told.members.nodes or told.group < 0:
                raise CorgiError("malformed-frame", "a node announces a group that it cannot lead")
            if told.group < len(node.groups):
                self._take(node.groups[told.group], told)

    def _take(self, group: Group, told: Announcement) -> None:
        node, before = self._node, group.announced
        if before is not None and told.ballot < before.ballot:
            return
        if told != before:
            group.announce(told)
            node.holdings.look_at(group)
            node.holdings.look_at_neighbours()
        if group.held:
            return
        self.follow(group)
        if before is None or told.ballot > before.ballot:
            group.proposals.new_leader(told.ballot)
            node.requests.leader_changed(group)

    def follow(self, group: Group) -> None:
        """Have commands and questions go to the node that has announced the group last."""
        told, view = group.announced, group.replica.view
        if told is None or told.ballot < view.ballot or ballot_node(told.ballot) == self._node.options.node:
            return
        if told.lives:
            view.set(ballot_node(told.ballot), told.ballot)
            view.heard_at = self._node.clock.now()
        elif group.absent:
            view.leader = NodeId(0)
