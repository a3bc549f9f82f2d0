"""Which nodes there are: those of the configuration, until the first one joins; then those that `__meta` records.

A node that joins is met by all others as soon as they have applied its record, and one that was removed is forgotten.
What is known of nodes lies in many places of a node; all of them hear it from here.

Invariant: who decided the first slots of a group does not change with the nodes that come later.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import NODES_MAX
from corgi.broker.context import META_GROUP, NodeContext
from corgi.broker.election.failure_detector import FailureDetector
from corgi.broker.membership.announcements import Announcements
from corgi.broker.membership.local_groups import LocalGroups
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.replication.group import Group
from corgi.broker.storage.repair import Repairs
from corgi.state.nodes import NodeRecord, Place, View


class Roster:
    """``met`` and ``gone`` are called for nodes that join and that were removed: the driver looks after links."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        peer_disks: PeerDisks,
        repairs: Repairs,
        local_groups: LocalGroups,
        announcements: Announcements,
        add_groups: Callable[[int], None],
        peer_lost: Callable[[NodeId], None],
    ) -> None:
        self._ctx = ctx
        self._detector = detector
        self._peer_disks = peer_disks
        self._repairs = repairs
        self._local_groups = local_groups
        self._announcements = announcements
        self._add_groups = add_groups
        self._peer_lost = peer_lost
        self._seen = ctx.meta.nodes.view
        self.met: Callable[[NodeId, tuple[str, int]], None] = lambda *_: None
        self.gone: Callable[[NodeId], None] = lambda _: None
        self.note_founders: Callable[[tuple[NodeId, ...]], None] = lambda _: None  # durable when it returns

    @property
    def places(self) -> dict[GroupId, Place]:
        """On whom groups are wanted."""
        return self._seen.places

    @property
    def records(self) -> dict[NodeId, NodeRecord]:
        """Of all nodes; empty as long as the configuration tells them."""
        return self._seen.nodes

    def preferred(self, group: Group) -> NodeId:
        """Who should lead the group: the first of those on whom it is wanted, or else of those who vote."""
        place = self._seen.places.get(group.id)
        members = group.replica.members
        wanted = NodeId(place.nodes[0]) if place is not None else NodeId(0)
        return wanted if wanted in members.bit else members.preferred(group.id)

    def set_founders(self, founders: tuple[NodeId, ...]) -> None:
        """A peer tells on whom the groups lay at first. A node that replaces a lost disk has only its configuration,
        where others may stand by now."""
        options = self._ctx.options
        if options.founders:
            return
        self.note_founders(founders)
        self._ctx.options = replace(options, founders=founders)
        if founders != options.members:
            for group in self._ctx.groups[: options.first_groups]:
                group.founders = founders
                group.update_replica_set()

    def add_recorded_groups(self) -> None:
        """Further groups are there as soon as `__meta` tells of them, before any topic lies in them."""
        ctx = self._ctx
        further = ctx.meta.nodes.view.further
        self._add_groups(ctx.options.first_groups + len(further))
        for group, founders in zip(ctx.groups[ctx.options.first_groups :], further, strict=False):
            if not group.founders:
                group.founders = tuple(map(NodeId, founders.nodes))
                group.update_replica_set()
                if ctx.started:
                    self._local_groups.added(group)

    def knocked(self, peer: NodeId, address: tuple[str, int]) -> None:
        """A node asks to be dialled. One that joined after all that `__meta` tells here becomes a peer, to learn the
        rest from; a member it is by its record alone. Raises CorgiError "invalid-configuration" for a removed one."""
        peers = self._detector.peers
        if peer in peers:
            return
        if peer <= self._seen.highest or len(peers) >= 2 * NODES_MAX:
            what = f"node {peer} is not a member that node {self._ctx.options.node} knows"
            raise CorgiError("invalid-configuration", what)
        self._meet(peer, address)

    def refresh(self) -> None:
        """Something was applied in the group that holds `__meta`."""
        view = self._ctx.meta.nodes.view
        if view is self._seen:
            return
        before, self._seen = self._seen, view
        changed = (view.nodes, view.highest) != (before.nodes, before.highest)
        if view.nodes and changed and view.highest >= self._ctx.options.node:  # not before it joined
            self._compare(view)
        if view.nodes:
            self._ctx.spread = True
        if self._ctx.started:
            self._announcements.refresh()
            self._local_groups.update_neighbours()

    def _compare(self, view: View) -> None:
        options = self._ctx.options
        members = tuple(sorted(view.nodes))
        self._ctx.options = replace(
            options,
            members=members,
            founders=options.first_replicas,
            addresses={node: record.advertised for node, record in view.nodes.items()},
            labels={node: record.label for node, record in view.nodes.items()},
        )
        for node in members:
            if node not in options.members and node != options.node:
                self._meet(node, (view.nodes[node].host, view.nodes[node].port))
        for node in list(self._detector.peers):
            if node not in view.nodes and node <= view.highest:
                self._forget(node)

    def _meet(self, peer: NodeId, address: tuple[str, int]) -> None:
        ctx = self._ctx
        self._detector.meet(peer)
        self._peer_disks.meet(peer)
        self._repairs.meet(peer)
        ctx.note("node-joined", META_GROUP, f"node {peer} at {address[0]}:{address[1]}")
        self.met(peer, address)

    def _forget(self, peer: NodeId) -> None:
        ctx = self._ctx
        self.gone(peer)
        if self._detector.peers[peer].connected:
            self._peer_lost(peer)
        self._detector.forget(peer)
        self._peer_disks.forget(peer)
        self._repairs.forget(peer)
        ctx.note("node-removed", META_GROUP, f"node {peer}")
