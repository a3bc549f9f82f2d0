"""Changes to a Paxos group's replica set, one node at a time, proposed by the group's leader.

A node is added only when it has nearly caught up, since the group would otherwise wait for it, and when it has all
values, which a node that started from a snapshot fetches afterwards. It must also have promised to keep its copy
(``promised_copies``). A node is removed only if a majority of the remaining nodes is reachable. If the node itself is
reachable, that majority must also have all values, and none of the remaining nodes may be recovering. ``moves`` decides
which change to make.

Invariant: a set is replaced only by a node that knows it to be the group's latest (``base.cluster.replica_sets``).
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from corgi.base.cluster.command import CommandKind, encode_command, encode_value
from corgi.base.cluster.replica_sets import REPLICAS_MAX, encode_change
from corgi.base.cluster.stop_check import LAG_S_MAX
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.backfill import Backfill
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.core.paxos.node_messages import CopyKept, KeepCopy

LAG_SLOTS = 256  # allowed lag of a new member; heartbeats are a few milliseconds old
REPEAT_S = 0.25  # between requests for a promise


@dataclass(slots=True)
class _PromiseRequest:
    """A request to a newcomer in one ballot, and the replica set that waits for its promise."""

    ballot: Ballot
    nodes: Sequence[NodeId]
    repeat_at: float = float("-inf")
    promised: bool = False


class ReplicaSets:
    """Proposes changes in the groups that this node leads."""

    def __init__(self, ctx: NodeContext, detector: FailureDetector, backfill: Backfill) -> None:
        self._ctx = ctx
        self._detector = detector
        self._backfill = backfill
        self._requests: dict[tuple[GroupId, NodeId], _PromiseRequest] = {}

    def peer_handlers(self) -> PeerHandlers:
        return {CopyKept: lambda sender, m, _: self.on_copy_kept(sender, m)}

    def change(self, number: GroupId, nodes: Sequence[NodeId]) -> None:
        """Propose ``nodes`` as the group's voters, with the preferred leader first. The result shows in the group's
        state. A change that adds a node is proposed when that node's promise arrives.

        Raises CorgiError "invalid-argument", or "not-leader", "no-quorum" or "overloaded" if the change
        is not possible now.
        """
        ctx, group = self._ctx, self._ctx.groups[number]
        replica, state = group.replica, group.machine
        if not replica.leading:
            raise CorgiError("not-leader", f"this node does not lead group {number}")
        if group.is_gated:
            raise _busy(number)
        self._check(group, nodes)
        for node in set(nodes).difference(replica.members.nodes):
            if not self._request_promise(group, node, nodes):
                return
        body = encode_change(state.replica_set, replica.members.nodes, nodes)
        proposals = group.proposals
        counter, resolved = proposals.internal_id(), proposals.resolved_mark()
        command = encode_command(CommandKind.RECONFIGURE, ctx.origin, counter, resolved, body)
        if not replica.change_set(encode_value(ctx.log_ms(), [command])):
            raise _busy(number)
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
            return self._backfill.lacks(group)
        view = self._detector.peers[node]
        return group.id in view.lacking or group.id not in view.leads

    def _check_newcomer(self, group: Group, node: NodeId) -> None:
        view = self._detector.peers[node]
        lead = view.leads.get(group.id)
        if lead is not None and group.replica.acceptor.lazy and lead.ballot != group.replica.ballot:
            lead = None  # it may have to start again
        # A learner without any slot drops its copy for a snapshot. If it votes, no leader may be left to send one.
        behind = lead is None or not lead.learner or lead.prefix < max(group.replica.prefix - LAG_SLOTS, 1)
        if (
            behind
            or self._lags(group, node)
            or view.barred
            or self._lacks(group, node)
            or not self._detector.linked(node)
        ):
            raise CorgiError("overloaded", f"node {node} has not caught up with group {group.id} yet")

    def _lags(self, group: Group, node: NodeId) -> bool:
        """Return whether a learner's link needs too long for the values that it lacks, however few they are."""
        first = self._detector.peers[node].leads[group.id].prefix + 1
        lag_bytes = group.slots.bytes_between(first, group.replica.prefix) if first <= group.replica.prefix else 0
        return lag_bytes > LAG_S_MAX * self._ctx.network.to(node).budget.bytes_per_s

    # -- promises ------------------------------------------------------------------------------------------------------

    def _request_promise(self, group: Group, node: NodeId, nodes: Sequence[NodeId]) -> bool:
        """Return whether the newcomer has promised in this ballot to keep its copy. If not, ask it."""
        if not group.replica.proposing:
            raise _busy(group.id)
        now, ballot = self._ctx.clock.now(), group.replica.ballot
        request = self._requests.get((group.id, node))
        if request is None or request.ballot != ballot:
            request = self._requests[group.id, node] = _PromiseRequest(ballot, nodes)
        request.nodes = nodes
        if not request.promised and now >= request.repeat_at:
            request.repeat_at = now + REPEAT_S
            self._ctx.network.send(node, KeepCopy(group.id, ballot))
        return request.promised

    def on_copy_kept(self, sender: NodeId, message: CopyKept) -> None:
        """Propose the change that waited for this promise, if it is still possible."""
        request, replica = self._requests.get((message.group, sender)), self._ctx.groups[message.group].replica
        if request is not None and request.ballot == message.ballot == replica.ballot:
            request.promised = True
            with suppress(CorgiError):  # ``moves`` tries again
                self.change(message.group, request.nodes)

    def release_promises(self) -> None:
        """End each ballot in which a node was asked for a promise, but should now drop its copy or start over."""
        for (number, node), request in list(self._requests.items()):
            group = self._ctx.groups[number]
            if not group.replica.leading or group.replica.ballot != request.ballot:
                del self._requests[number, node]
            elif group.replica.proposing and not self._is_candidate(group, node):
                self._ctx.count("copies_released")
                group.replica.prepare_fresh_ballot()

    def _is_candidate(self, group: Group, node: NodeId) -> bool:
        named = group.announced is None or node in group.announced.learners
        return named and node in self._detector.peers and not self._lacks(group, node)


def _busy(group: GroupId) -> CorgiError:
    return CorgiError("overloaded", f"the leader or replica set of group {group} is about to change")
