"""Changes of who votes in a Paxos group, one node at a time, by the node that leads it.

A node is taken in when it knows nearly all that is chosen already, else the group would wait for it, and holds the
values: one that began from a snapshot fetches them afterwards. One is taken out only if a majority of the others is in
touch and, as long as it is itself, holds all values without it, and none of them recovers. Which change is wanted is
not known here.

Invariant: a set is replaced only by whoever knows it as the group's last one (``base.replica_sets``).
"""

from __future__ import annotations

from collections.abc import Sequence

from corgi.base import levels
from corgi.base.command import CommandKind, encode_command, encode_value
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.replica_sets import REPLICAS_MAX, encode_change
from corgi.broker.context import NodeContext
from corgi.broker.election.failure_detector import FailureDetector
from corgi.broker.recovery.backfill import Backfill
from corgi.broker.replication.group import Group

LAG_SLOTS = 256  # so far behind may be who is taken in: heartbeats tell what was so some milliseconds ago


class ReplicaSets:
    """Proposes changes in the groups that this node leads."""

    def __init__(self, ctx: NodeContext, detector: FailureDetector, backfill: Backfill) -> None:
        self._ctx = ctx
        self._detector = detector
        self._backfill = backfill

    def change(self, number: GroupId, nodes: Sequence[NodeId]) -> None:
        """Have ``nodes`` vote in the group, of which the first prefers to lead it. What became of it the state tells.

        Raises CorgiError "invalid-argument", and "not-leader", "no-quorum" or "overloaded" if it cannot be done now.
        """
        ctx, group = self._ctx, self._ctx.groups[number]
        replica, state = group.replica, group.machine
        if not replica.leading:
            raise CorgiError("not-leader", f"this node does not lead group {number}")
        if state.level < levels.REPLICA_SETS:
            raise CorgiError("unsupported-version", "the cluster has yet to rise to the feature level of this release")
        self._check(group, nodes)
        body = encode_change(state.replica_set, replica.members.nodes, nodes)
        proposals = group.proposals
        counter, settled = proposals.internal_id(), proposals.settled_mark()
        command = encode_command(CommandKind.RECONFIGURE, ctx.origin, counter, settled, body)
        if not replica.change_set(encode_value(ctx.wall_ms(), [command])):
            raise CorgiError("overloaded", f"group {number} is about to have another leader or replica set")
        ctx.count("set_changes")

    def _check(self, group: Group, nodes: Sequence[NodeId]) -> None:
        present = set(group.replica.members.nodes)
        known = {self._ctx.options.node, *self._detector.peers}
        if len(set(nodes)) != len(nodes) or len(present ^ set(nodes)) != 1 or not 1 <= len(nodes) <= REPLICAS_MAX:
            raise CorgiError("invalid-argument", f"from {sorted(present)} a step goes to one node more or less")
        if not known.issuperset(nodes):
            raise CorgiError("invalid-argument", f"of {sorted(nodes)} some are no nodes of this cluster")
        for node in set(nodes) - present:
            self._check_newcomer(group, node)
        linked = list(filter(self._is_there, nodes))
        if 2 * len(linked) <= len(nodes):
            raise CorgiError("no-quorum", f"of {sorted(nodes)} only {sorted(linked)} can be reached")
        whole = [node for node in linked if not self._lacks(group, node)]
        if 2 * len(whole) <= len(nodes) and any(map(self._is_there, present.difference(nodes))):
            raise CorgiError("overloaded", f"of {sorted(nodes)} only {sorted(whole)} hold all of group {group.id}")
        sound = [node for node in present.difference(nodes) if self._is_there(node) and not self._abstains(node)]
        if sound and any(map(self._abstains, linked)):
            raise CorgiError("overloaded", f"node {sound[0]} is needed until all of {sorted(nodes)} vote")

    def _abstains(self, node: NodeId) -> bool:
        """It recovers, is stopping, or has yet to tell."""
        view = self._detector.peers.get(node)
        return view is not None and (not view.has_heartbeat or (view.barred and not view.full))

    def is_whole(self, group: Group) -> bool:
        """A majority of the members knows the present replica set and holds all values: nobody else is needed."""
        members = group.replica.members
        whole = [n for n in members.nodes if self._is_there(n) and not self._lacks(group, n) and self._knows(group, n)]
        return len(whole) >= members.majority

    def _knows(self, group: Group, node: NodeId) -> bool:
        view = self._detector.peers.get(node)
        return view is None or view.leads[group.id].prefix >= group.machine.replica_set.slot

    def _is_there(self, node: NodeId) -> bool:
        return node == self._ctx.options.node or self._detector.linked(node)

    def _lacks(self, group: Group, node: NodeId) -> bool:
        """Values that the group holds are on their way to the node."""
        if node == self._ctx.options.node:
            return group.id in self._backfill.lacking()
        view = self._detector.peers[node]
        return group.id in view.lacking or group.id not in view.leads

    def _check_newcomer(self, group: Group, node: NodeId) -> None:
        view = self._detector.peers[node]
        lead = view.leads.get(group.id)
        if lead is not None and group.replica.acceptor.lazy and lead.ballot != group.replica.ballot:
            lead = None  # it may have to begin anew
        behind = lead is None or not lead.learner or lead.prefix + LAG_SLOTS < group.replica.prefix
        if behind or view.barred or self._lacks(group, node) or not self._detector.linked(node):
            raise CorgiError("overloaded", f"node {node} has yet to catch up with group {group.id}")
