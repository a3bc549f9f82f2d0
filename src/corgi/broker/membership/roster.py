"""The cluster's nodes: those in the configuration until the first node joins, and those in `__meta` afterwards.

Each node adds or removes a peer as soon as it has applied the peer's record. Several components keep state per peer,
and all of them are updated from here.

Invariant: nodes that join later do not change who decided a group's first slots.
"""

from collections.abc import Callable
from dataclasses import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import NODES_MAX
from corgi.broker.membership.announcements import Announcements
from corgi.broker.paxos_groups.context import META_GROUP, NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.local_groups import LocalGroups
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.storage.repair import Repairs
from corgi.core.paxos.node_messages import PeerHello
from corgi.core.state.metadata.nodes import GroupPlacement, NodeRecord, View


class Roster:
    """``met`` and ``gone`` are called when a node joins or is removed, so that the driver can manage connections."""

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
        self.located: Callable[[NodeId, tuple[str, int]], None] = lambda *_: None  # a node's recorded address
        self.gone: Callable[[NodeId], None] = lambda _: None
        self.note_founders: Callable[[tuple[NodeId, ...]], None] = lambda _: None  # writes the folder durably

    @property
    def places(self) -> dict[GroupId, GroupPlacement]:
        """The recorded placement of the groups."""
        return self._seen.places

    @property
    def records(self) -> dict[NodeId, NodeRecord]:
        """The recorded nodes; empty while they come from the configuration."""
        return self._seen.nodes

    def preferred(self, group: Group) -> NodeId:
        """Return the group's preferred leader: the first node of its recorded placement, or else of its voters."""
        place = self._seen.places.get(group.id)
        members = group.replica.members
        wanted = NodeId(place.nodes[0]) if place is not None else NodeId(0)
        return wanted if wanted in members.bit else members.preferred(group.id)

    def preferred_of(self, number: GroupId) -> NodeId:
        return self.preferred(self._ctx.groups[number])

    def set_founders(self, founders: tuple[NodeId, ...]) -> None:
        """Adopt the founding nodes that a peer reports.

        A node that replaces a lost disk has only its configuration, which may list other nodes by now.
        """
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
        """Create the added groups as soon as `__meta` lists them, before any topic uses them."""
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
        """Handle a node's request to be dialled. Raises CorgiError "invalid-configuration" for a removed node.

        A node that joined after everything in the local `__meta` becomes a peer, so that the rest can be learned from
        it. Only its record makes it a member.
        """
        peers = self._detector.peers
        if peer in peers:
            return
        if peer <= self._seen.highest or len(peers) >= 2 * NODES_MAX:
            what = f"node {self._ctx.options.node} does not know node {peer} as a member"
            raise CorgiError("invalid-configuration", what)
        self._add_peer(peer, address)

    def introduced(self, hello: PeerHello) -> None:
        """Give clients the addresses that a peer reports for itself, since the local configuration may be outdated.

        Once `__meta` lists the nodes, each node updates its own record instead.
        """
        if hello.advertised is None or self._seen.nodes:
            return
        options, peer = self._ctx.options, hello.node
        kafka = dict(options.kafka)
        for name, address in (hello.kafka or {}).items():
            if name in kafka:
                kafka[name] = {**kafka[name], peer: address}
        addresses = {**options.addresses, peer: hello.advertised}
        if (addresses, kafka) != (options.addresses, options.kafka):
            self._ctx.options = replace(options, addresses=addresses, kafka=kafka)
            host, port = hello.advertised
            self._ctx.note("node-address-changed", META_GROUP, f"node {peer} at {host}:{port}")

    def refresh(self) -> None:
        """Update peers and options after the group that hosts `__meta` has applied something."""
        view = self._ctx.meta.nodes.view
        if view is self._seen:
            return
        before, self._seen = self._seen, view
        changed = (view.nodes, view.highest) != (before.nodes, before.highest)
        # ignore views from before this node joined
        if view.nodes and changed and view.highest >= self._ctx.options.node:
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
            self.located(node, (view.nodes[node].host, view.nodes[node].port))
            if node not in options.members and node != options.node:
                self._add_peer(node, (view.nodes[node].host, view.nodes[node].port))
        for node in list(self._detector.peers):
            if view.is_removed(node):
                self._forget(node)

    def _add_peer(self, peer: NodeId, address: tuple[str, int]) -> None:
        ctx = self._ctx
        self._detector.add_peer(peer)
        self._peer_disks.add_peer(peer)
        self._repairs.add_peer(peer)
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
