"""Changes to a Paxos group's replica set, one node at a time, proposed by the group's leader.

A node is added only when it has nearly caught up, since the group would otherwise wait for it, and when it has all
values, which a node that started from a snapshot fetches afterwards. A node is removed only if a majority of the
remaining nodes is reachable. If the node itself is reachable, that majority must also have all values, and none of the
remaining nodes may be recovering. ``moves`` decides which change to make.

Invariant: a set is replaced only by a node that knows it to be the group's latest (``base.replica_sets``).
"""

from __future__ import annotations

from collections.abc import Sequence

from corgi.base import levels
from corgi.base.command import CommandKind, encode_command, encode_value
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.replica_sets import REPLICAS_MAX, encode_change
from corgi.broker.groups.context import NodeContext
from corgi.broker.groups.group import Group
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.backfill import Backfill

LAG_SLOTS = 256  # allowed lag of a new member; heartbeats are a few milliseconds old
ANNOUNCED_S = 0.1  # a margin, in case a heartbeat overtakes an announcement


class ReplicaSets:
    """Proposes changes in the groups that this node leads."""

    def __init__(self, ctx: NodeContext, detector: FailureDetector, backfill: Backfill) -> None:
        self._ctx = ctx
        self._detector = detector
        self._backfill = backfill
        self.learners_since: dict[GroupId, float] = {}  # when the announced learners last changed

    def change(self, number: GroupId, nodes: Sequence[NodeId]) -> None:
        """Propose ``nodes`` as the group's voters, with the preferred leader first. The result shows in the group's
        state.

        Raises CorgiError "invalid-argument" or "unsupported-version", or "not-leader", "no-quorum" or "overloaded" if
        the change is not possible now.
        """
        ctx, group = self._ctx, self._ctx.groups[number]
        replica, state = group.replica, group.machine
        if not replica.leading:
            raise CorgiError("not-leader", f"this node does not lead group {number}")
        if state.level < levels.REPLICA_SETS:
            raise levels.not_active("changing replica sets", levels.REPLICA_SETS)
        self._check(group, nodes)
        body = encode_change(state.replica_set, replica.members.nodes, nodes)
        proposals = group.proposals
        counter, settled = proposals.internal_id(), proposals.settled_mark()
        command = encode_command(CommandKind.RECONFIGURE, ctx.origin, counter, settled, body)
        if not replica.change_set(encode_value(ctx.wall_ms(), [command])):
            raise CorgiError("overloaded", f"the leader or replica set of group {number} is about to change")
        ctx.count("set_changes")

    def _check(self, group: Group, nodes: Sequence[NodeId]) -> None:
        present = set(group.replica.members.nodes)
        known = {self._ctx.options.node, *self._detector.peers}
        if len(set(nodes)) != len(nodes) or len(present ^ set(nodes)) != 1 or not 1 <= len(nodes) <= REPLICAS_MAX:
            raise CorgiError("invalid-argument", f"a change to {sorted(present)} must add or remove exactly one node")
        if not known.issuperset(nodes):
            raise CorgiError("invalid-argument", f"not all of {sorted(nodes)} are members of this cluster")
        for node in set(nodes) - present:
            self._check_newcomer(group, node)
        linked = list(filter(self._is_reachable, nodes))
        if 2 * len(linked) <= len(nodes):
            raise CorgiError("no-quorum", f"only {sorted(linked)} of {sorted(nodes)} are reachable")
        whole = [node for node in linked if not self._lacks(group, node)]
        if 2 * len(whole) <= len(nodes) and any(map(self._is_reachable, present.difference(nodes))):
            raise CorgiError("overloaded", f"only {sorted(whole)} of {sorted(nodes)} have all data of group {group.id}")
        sound = [node for node in present.difference(nodes) if self._is_reachable(node) and not self._abstains(node)]
        if sound and any(map(self._abstains, linked)):
            raise CorgiError("overloaded", f"node {sound[0]} is needed until all of {sorted(nodes)} vote")

    def _abstains(self, node: NodeId) -> bool:
        """Return whether the node is recovering or stopping, or has not sent a heartbeat yet."""
        view = self._detector.peers.get(node)
        return view is not None and (not view.has_heartbeat or (view.barred and not view.full))

    def is_self_sufficient(self, group: Group) -> bool:
        """Return whether a majority of the members knows the current set and has all values, so no other node is
        needed.
        """
        members = group.replica.members
        whole = [
            n for n in members.nodes if self._is_reachable(n) and not self._lacks(group, n) and self._knows(group, n)
        ]
        return len(whole) >= members.majority

    def _knows(self, group: Group, node: NodeId) -> bool:
        view = self._detector.peers.get(node)
        return view is None or view.leads[group.id].prefix >= group.machine.replica_set.slot

    def _is_reachable(self, node: NodeId) -> bool:
        return node == self._ctx.options.node or self._detector.linked(node)

    def _lacks(self, group: Group, node: NodeId) -> bool:
        """Return whether the node is still fetching values of the group."""
        if node == self._ctx.options.node:
            return group.id in self._backfill.lacking()
        view = self._detector.peers[node]
        return group.id in view.lacking or group.id not in view.leads

    def _check_newcomer(self, group: Group, node: NodeId) -> None:
        view = self._detector.peers[node]
        lead = view.leads.get(group.id)
        if lead is not None and group.replica.acceptor.lazy and lead.ballot != group.replica.ballot:
            lead = None  # it may have to start again
        # A learner without any slot drops its copy for a snapshot. If it votes, no leader may be left to send one.
        behind = lead is None or not lead.learner or lead.prefix < max(group.replica.prefix - LAG_SLOTS, 1)
        behind = behind or self._may_drop(group, node)
        if behind or view.barred or self._lacks(group, node) or not self._detector.linked(node):
            raise CorgiError("overloaded", f"node {node} has not caught up with group {group.id} yet")

    def _may_drop(self, group: Group, node: NodeId) -> bool:
        """Return whether a second voter may have sent its last heartbeat before it knew that its copy is wanted.

        If it has dropped the copy since, the group would never have a majority again.
        """
        if group.announced is None or len(group.replica.members.nodes) > 1:
            return False
        informed = self._detector.peers[node].echo_sent_at > self.learners_since.get(group.id, 0.0) + ANNOUNCED_S
        return node not in group.announced.learners or not informed
