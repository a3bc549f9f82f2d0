"""Announcements, by which a leader notifies all nodes that it leads a Paxos group and where the group is hosted.

They are sent immediately after a change, and then at growing intervals. Heartbeats carry the same facts only between
the nodes of a group. Nothing is sent in a cluster whose groups have always been on all nodes. ``migration`` handles
incoming announcements.

Invariant: an announcement affects the routing of commands and the copying of replicas, never the chosen values.
"""

from msgspec.structs import replace

from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.ids import GroupId, NodeId
from corgi.broker.membership.replica_sets import ReplicaSets
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.storage.disk_space import DiskSpace
from corgi.core.paxos.node_messages import Announce, Announcement

CHECK_S = 0.1
REPEAT_MAX_S = 3.2


class Announcements:
    """Sends the announcements for the groups that this node leads."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        local_groups: LocalGroups,
        replica_sets: ReplicaSets,
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._disk_space = disk_space
        self._local_groups = local_groups
        self._replica_sets = replica_sets
        self._own: dict[GroupId, Announcement] = {}
        self._check_at = self._repeat_at = 0.0
        self._repeat_s = CHECK_S

    def advance(self, now: float) -> None:
        if now >= self._check_at:
            self.refresh()
            self._replica_sets.release_promises()

    def leader_changed(self, group: Group) -> None:
        """Announce a change at once, unless it was announced together with that of another group."""
        last = self._own.get(group.id)
        announced = None if last is None else last.ballot
        if announced != (group.replica.ballot if self._has_begun(group) else None):
            self.refresh()

    def refresh(self) -> None:
        """Send the announcements if they have changed or are due to be repeated."""
        if not self._ctx.spread:
            return
        ctx, now = self._ctx, self._ctx.clock.now()
        self._check_at = now + CHECK_S
        own = {group.id: self._lead(group) for group in self._local_groups.here if self._has_begun(group)}
        for number, last in self._own.items():
            known = ctx.groups[number].announced
            if number not in own and known is not None and known.ballot == last.ballot:
                own[number] = replace(last, lives=False)  # until another node leads
        if own != self._own:
            self._own, self._repeat_s = own, CHECK_S
        elif now >= self._repeat_at:
            self._repeat_s = min(2 * self._repeat_s, REPEAT_MAX_S)
        else:
            return
        self._repeat_at = now + self._repeat_s
        if own:
            for peer in self._detector.peers:
                self.send_to(peer)

    def send_to(self, peer: NodeId) -> None:
        if self._ctx.spread:
            self._ctx.network.send(peer, Announce(tuple(self._own.values()), self._ctx.meta.end))

    @staticmethod
    def _has_begun(group: Group) -> bool:
        return group.replica.leading and group.machine.leader_ballot == group.replica.ballot

    def _lead(self, group: Group) -> Announcement:
        """Build a group's announcement, and start sending proposals to the learners that have its state."""
        replica, peers = group.replica, self._detector.peers
        learners = self._learners(group)
        following = [peer for peer in learners if peer in peers and group.id in peers[peer].leads]
        replica.proposer.followers.hold((*replica.members.nodes, *following))
        group.announced = Announcement(
            group.id,
            replica.ballot,
            group.machine.epoch,
            ReplicaSet(group.machine.replica_set.slot, replica.replicas),
            learners,
            lives=self._detector.fresh(self._detector.leader_age_of(group.replica)),
            whole=self._replica_sets.is_self_sufficient(group),
            restricted=group.id in self._disk_space.restricted,
            admitted=int(self._disk_space.admitted_in(group)),
            level=group.machine.level,
        )
        return group.announced

    def _learners(self, group: Group) -> tuple[NodeId, ...]:
        """Return the nodes that should join the group.

        A memory group has one learner at a time, because the fresh ballot for one would make the other start again.
        """
        ctx = self._ctx
        place = ctx.meta.nodes.view.places.get(group.id)
        wanted = tuple(map(NodeId, place.nodes)) if place is not None else ()
        if not ctx.meta.nodes.view.nodes and not group.replica.acceptor.lazy:
            wanted = ctx.options.members  # while the members come only from the configuration
        learners = [peer for peer in wanted if peer not in group.replica.members.bit and peer in self._detector.peers]
        if group.replica.acceptor.lazy:
            learners = [peer for peer in learners if self._detector.peers[peer].connected][:1]
        return tuple(learners)
