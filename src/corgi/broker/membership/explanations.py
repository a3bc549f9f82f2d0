"""The reasons for a plan's steps as text, for ``corgi cluster plan``. They describe the nodes as they are now."""

from collections import Counter
from collections.abc import Callable, Mapping

from msgspec.structs import asdict, replace

from corgi.base.ids import GroupId, NodeId
from corgi.base.support.formatting import format_bytes
from corgi.broker.membership.balance import Scale
from corgi.broker.membership.move_plan import Plan
from corgi.core.paxos.node_messages import GroupLoad
from corgi.wire.node_messages import ListNodesReply, ReplicaMove


def explained(reply: ListNodesReply, plan: Plan, load_of: Callable[[GroupId], GroupLoad]) -> ListNodesReply:
    """Add the groups' loads, the pending leader transfers, and the reason for each step to a reply."""
    leaders = {GroupId(one.group): one.leader for one in reply.groups}
    kinds = {memory: _Explainer(plan, leaders, memory=memory) for memory in (False, True)}
    groups = plan.facts.groups
    transfers = [
        kinds[groups[group].memory].transfer(group, leader, plan.goals[group][0])
        for group, leader in leaders.items()
        if leader and plan.goals[group] and plan.goals[group][0] not in {leader, *plan.facts.away}
    ]
    return replace(
        reply,
        groups=tuple([replace(one, **asdict(load_of(GroupId(one.group)))) for one in reply.groups]),
        moves=tuple([replace(move, why=kinds[groups[move.group].memory].why(move)) for move in reply.moves]),
        transfers=tuple(transfers),
    )


class _Explainer:
    """The present counts and loads of the durable groups, or of the memory groups."""

    def __init__(self, plan: Plan, leaders: Mapping[GroupId, NodeId], *, memory: bool) -> None:
        self._facts = facts = plan.facts
        self._goals = plan.goals
        self._leaders = leaders
        self._kind = "memory groups" if memory else "groups"
        groups = {number: group for number, group in facts.groups.items() if group.memory == memory}
        nodes = facts.labels.keys() - facts.leaving - facts.lost
        self._hosts = Counter(node for group in groups.values() for node in group.present)
        self._leads = Counter(leaders[number] for number in groups)
        self._traffic = Scale(facts.traffic, dict.fromkeys(groups, 1), nodes)
        self._size = Scale(facts.size, {number: len(group.present) for number, group in groups.items()}, nodes)
        for number, group in groups.items():
            self._traffic.add(number, leaders[number])
            for node in group.present:
                self._size.add(number, node)

    def why(self, move: ReplicaMove) -> str:
        group, source = self._facts.groups[move.group], move.source
        if move.reason == "missing" and source:
            return f"node {source} is unreachable"
        if move.reason in ("missing", "surplus"):
            return f"the group has {len(group.present)} replicas and needs {group.replicas}"
        if move.reason == "drain":
            return f"node {source} is being drained"
        if move.reason == "label":
            return f"node {source} shares the label {self._facts.labels[source]!r} with another replica"
        if _is_overloaded(self._size, move.group, source):
            return f"node {source} stores {_compared(self._size, source, '')}"
        leader = self._leaders[move.group]
        if move.target == self._goals[move.group][0] and _is_overloaded(self._traffic, move.group, leader):
            return f"its leader, node {leader}, leads {_compared(self._traffic, leader, '/s')}"
        return self._by_count("hosts", self._hosts, source, move.target)

    def transfer(self, group: GroupId, source: NodeId, target: NodeId) -> ReplicaMove:
        """Describe the transfer of a group's leadership to its preferred leader."""
        facts = self._facts.groups[group]
        if source in self._facts.leaving:
            reason, why = "drain", f"node {source} is being drained"
        elif _is_overloaded(self._traffic, group, source):
            reason, why = "traffic", f"node {source} leads {_compared(self._traffic, source, '/s')}"
        elif source not in self._goals[group]:
            reason, why = "move", f"the replica on node {source} moves away"
        else:
            reason, why = "balance", self._by_count("leads", self._leads, source, target)
        return ReplicaMove(group, source, target, reason, facts.place.nodes[0] == target in facts.present, why)

    def _by_count(self, verb: str, counts: Counter[NodeId], source: NodeId, target: NodeId) -> str:
        if counts[source] - counts[target] < 2:
            return f"with the other steps, this evens out what each node {verb}"
        return f"node {source} {verb} {counts[source]} {self._kind}, and node {target} {verb} {counts[target]}"


def _is_overloaded(scale: Scale, group: GroupId, node: NodeId) -> bool:
    return group in scale.weights and scale.loads.get(node, 0) > scale.high


def _compared(scale: Scale, node: NodeId, unit: str) -> str:
    load = scale.loads[node]
    return f"up to {format_bytes(load)}{unit}, {load / scale.mean:.1f} times the mean"
