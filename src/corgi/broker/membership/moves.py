"""Moving replicas between nodes: one node records each group's next placement, and the group's leader carries it out.

The leader of the `__meta` group watches the nodes and records the next steps (``move_plan``). Each leader compares its
group with the recorded placement. It adds a node once that node has caught up, and then removes another. Nothing moves
while the members come only from the configuration, except for leaders.

Invariant: a live replica is not removed while one that is meant to stay is unreachable.
"""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import override

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.cluster.replica_sets import REPLICAS_MAX
from corgi.base.errors import CorgiError
from corgi.base.ids import META, GroupId, NodeId
from corgi.broker.membership.balance import Weights
from corgi.broker.membership.loads import GroupLoads
from corgi.broker.membership.move_plan import REASONS, Facts, GroupFacts, Plan
from corgi.broker.service.fence import Fence, Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost, replicas_of
from corgi.broker.service.service import Service
from corgi.core.state.metadata.nodes import (
    Change,
    GroupPlacement,
    NodeRecord,
    View,
    encode_changes,
    node_change,
    placement_change,
    unchanged_since,
)

META_GROUP = GroupId(0)
REPLICAS = 3
CHECK_S = 0.5
MOVING_CHECK_S = 0.05  # check interval during a move
SUBMIT_S = 5.0
AWAY_S = 5.0  # after this long without contact, moves to a node are redirected
STILL_S = 2.0  # a group without a leader for this long does not hold up other moves
SLOW_S = 30.0  # nor does a memory group after this long: it may have a leader and still stall for days
QUIET_S = 3.0  # after a node appears, only urgent moves start for this long, as more nodes may follow
URGENT = ("missing", "drain", "surplus")

ChangeSet = Callable[[GroupId, Sequence[NodeId]], None]
OfNode = Callable[[NodeId], bool]


class ReplicaMover(Service):
    """Plans and carries out replica moves.

    ``change_set`` is ``ReplicaSets.change``. ``linked`` and ``full`` return whether a node is reachable, and whether
    its disk or memory is full. ``spooling`` returns whether this node's spool holds messages.
    """

    def __init__(
        self,
        host: ServiceHost,
        change_set: ChangeSet,
        linked: OfNode,
        full: OfNode,
        spooling: Callable[[], bool],
        loads: GroupLoads,
    ) -> None:
        self._host = host
        self._change_set = change_set
        self._linked = linked
        self._full = full
        self._spooling = spooling
        self.loads = loads
        self._check_at = 0.0
        self._checked_view = self._view
        self._is_moving = False
        self._deciding = False
        self._plan = Plan(Facts({}, {}))
        self._watching_since = math.inf
        self._seen_at: dict[NodeId, float] = {}
        self._led_at: dict[GroupId, float] = {}
        self._copied_since: dict[GroupId, float] = {}  # since when each memory group has had a learner
        self._came_at = -math.inf

    @property
    def _view(self) -> View:
        return self._host.meta.nodes.view

    @property
    def replicas(self) -> int:
        """The default number of replicas per group."""
        founders = len(self._host.options.first_replicas)
        limit = REPLICAS_MAX - 1 if self._view.nodes else founders  # a move needs one extra replica
        return self._view.policy.replicas or max(REPLICAS, min(founders, limit))

    def replicas_of(self, group: GroupId) -> int:
        """Return the desired number of replicas of a group."""
        return self._view.fixed_replicas(group - self._host.options.first_groups) or self.replicas

    def plan(
        self, records: Mapping[NodeId, NodeRecord], then: Callable[[Plan], None], drain: Collection[NodeId] = ()
    ) -> None:
        """Compute a plan from this node's view of the nodes, treating those in ``drain`` as leaving."""
        leaving = frozenset(node for node, record in records.items() if record.leaving or node in drain)
        self._make_plan({node: record.label for node, record in records.items()}, leaving, then)

    def _make_plan(
        self, labels: Mapping[NodeId, str], leaving: frozenset[NodeId], then: Callable[[Plan], None]
    ) -> None:
        now, options = self._host.clock.now(), self._host.options
        sizes = {group.id: self.loads.of(group.id).peak_bytes for group in self._host.groups}
        absent_s = {node: now - self._seen_at.get(node, now) for node in labels if not self.is_reachable(node)}
        facts = Facts(
            {group.id: self._facts_of(group) for group in self._host.groups},
            labels,
            leaving=leaving,
            full=frozenset(filter(self._full, labels)),
            away=frozenset(node for node, s in absent_s.items() if s > min(AWAY_S, options.replace_after_s)),
            lost=frozenset(node for node, s in absent_s.items() if s > options.replace_after_s),
            traffic=self._traffic(),
            size=Weights(sizes, options.imbalance_bytes_min).significant(),
        )

        def making(plan: Plan) -> Iterator[None]:
            yield from plan.making()
            self._plan = plan
            then(plan)

        if facts == self._plan.facts:
            then(self._plan)
        else:
            self._host.steps.run(making(Plan(facts)))

    def is_reachable(self, node: NodeId) -> bool:
        return node == self._host.options.node or self._linked(node)

    def misses_replicas(self, group: PaxosGroup) -> bool:
        """Return whether fewer replicas are reachable than the group should and could have."""
        staying = len(self._host.options.members) - sum(record.leaving for record in self._view.nodes.values())
        return sum(map(self.is_reachable, group.replica.replicas)) < min(self.replicas_of(group.id), staying)

    def holds(self, node: NodeId) -> int:
        """Return the number of groups that a node hosts or is about to host."""
        return sum(node in (*replicas_of(group), *self._facts_of(group).place.nodes) for group in self._host.groups)

    def unannounced(self) -> list[GroupId]:
        """Return the durable groups that any node may host, as far as this one knows, so that none may be removed."""
        unknown = [group.id for group in self._host.groups if not (group.is_serving or group.newest_set.nodes)]
        return [group for group in unknown if not self._host.options.is_memory(group)]

    @override
    def discard(self) -> None:
        self._deciding = False

    @override
    def applied(self, group: PaxosGroup) -> None:
        if group.id == META_GROUP:
            self.wake()

    @override
    def next_deadline(self) -> float | None:
        """Without a move, the patrols are often enough."""
        if self._view is not self._checked_view:
            return self._host.clock.now()
        return self._check_at if self._is_moving else None

    @override
    def advance(self, now: float) -> None:
        """Plan and step."""
        if now < self._check_at and self._view is self._checked_view:
            return
        self._is_moving = False
        self._check_at, self._checked_view = now + CHECK_S, self._view
        self.loads.advance(now)
        if not self._view.nodes:
            if self._host.groups[META_GROUP].replica.leading and not self._deciding:
                self._decide_leaders(now)
            return
        self._notice(now)
        own = self._host.options.node
        if self._is_replaced(own) and not self._spooling() and not self._deciding:
            self._record([node_change(own, None)], Unfenced.GUARDED)
        if self._host.groups[META_GROUP].replica.leading and not self._deciding:
            self._decide(now)
        for group in self._host.groups:
            place = self._view.places.get(group.id)
            if place is not None and {*place.nodes} != {*replicas_of(group)}:
                self._check_at = now + MOVING_CHECK_S
                self._is_moving = True
                if group.replica.leading:
                    self._step(group, place.nodes)

    # -- planning ------------------------------------------------------------------------------------------------------

    def _facts_of(self, group: PaxosGroup) -> GroupFacts:
        place = self._view.places.get(group.id) or GroupPlacement(
            replicas_of(group) or self._host.options.first_replicas
        )
        known = group.is_serving or group.newest_set.nodes  # otherwise no leader has announced it yet
        present = replicas_of(group) if known else place.nodes
        return GroupFacts(present, place, self.replicas_of(group.id), self._host.options.is_memory(group.id))

    def _traffic(self) -> Weights:
        if not self.loads.is_known:
            return Weights()
        peaks = {group.id: self.loads.of(group.id).peak_traffic for group in self._host.groups}
        return Weights(peaks, self._host.options.imbalance_traffic_min).significant()

    def _notice(self, now: float) -> None:
        """Track which nodes are reachable and which groups have a leader. A node that is cut off concludes nothing."""
        for group in self._host.groups:
            if self._is_led(group):
                self._led_at[group.id] = now
        if now < self._watching_since or self._is_stalled(META_GROUP, now):
            self._watching_since = now
            self._seen_at.clear()
        for node in self._view.nodes:
            if self.is_reachable(node) or node not in self._seen_at:
                if now - self._seen_at.get(node, -math.inf) > AWAY_S:
                    self._came_at = now
                self._seen_at[node] = now

    def _is_led(self, group: PaxosGroup) -> bool:
        replica = group.replica
        return replica.leading or (replica.leader != 0 and self._linked(replica.leader))

    def _is_stalled(self, group: GroupId, now: float) -> bool:
        return now - self._led_at.get(group, -math.inf) > STILL_S

    def _decide(self, now: float) -> None:
        view = self._view
        ready = set(filter(self.is_reachable, view.nodes))
        if view.places and len(ready) < len(view.nodes) and now - self._watching_since <= AWAY_S:
            return  # too early to tell whether the others are down or only briefly unreachable
        if view.places and len(ready) == len(view.nodes) and self.loads.is_warming_up(now):
            return  # a plan without the loads would undo the balance
        self._deciding = True
        self.plan(view.nodes, partial(self._planned, view, ready))

    def _decide_leaders(self, now: float) -> None:
        """Balance the leaders of a cluster whose members come only from the configuration."""
        view, options = self._view, self._host.options
        if not (view.places or self._traffic().of) or self.loads.is_warming_up(now):
            return
        if all(map(self.is_reachable, options.members)):
            self._deciding = True
            labels = {node: options.labels.get(node, "") for node in sorted(options.members)}
            self._make_plan(labels, frozenset(), partial(self._leaders_planned, view))

    def _leaders_planned(self, view: View, plan: Plan) -> None:
        self._deciding = False
        if view is self._view and not plan.moves:
            changed = {n: goal for n, goal in plan.goals.items() if goal[0] != plan.facts.groups[n].place.nodes[0]}
            self._record([placement_change(group, GroupPlacement(goal)) for group, goal in changed.items()])

    def _planned(self, view: View, ready: set[NodeId], plan: Plan) -> None:
        self._deciding = False
        if view is not self._view:
            return
        now, still, slow = self._host.clock.now(), set(), set()
        for number, group in plan.facts.groups.items():
            if self._is_stalled(number, now) or 2 * len(plan.facts.away & {*group.present}) > len(group.present):
                still.add(number)
            if not (group.memory and group.newcomers):
                self._copied_since.pop(number, None)
            elif now - self._copied_since.setdefault(number, now) > SLOW_S:
                slow.add(number)
        reasons = () if view.policy.paused else URGENT if now - self._came_at < QUIET_S else REASONS
        steps = plan.steps(ready, still, reasons, slow)
        changes = [placement_change(group, step) for group, step in steps.items() if step != view.places.get(group)]
        # a live node removes itself once its spool is empty
        replaced = filter(self._is_replaced, sorted(plan.facts.away))
        self._record(changes or [node_change(node, None) for node in replaced])

    def _is_replaced(self, node: NodeId) -> bool:
        """Return whether a node has a replacement and hosts no groups any more."""
        record = self._view.nodes.get(node)
        return record is not None and record.replaced and not (self.holds(node) or self.unannounced())

    def _record(self, changes: list[Change], fence: Fence = None) -> None:
        if not changes:
            return
        self._deciding = True
        body = encode_data([(META, 0, encode_changes([unchanged_since(self._view), *changes], self._host.wall_ms()))])
        self._host.submit(
            META_GROUP, CommandKind.DATA, body, self._decided, timeout_s=SUBMIT_S, frees_space=True, fence=fence
        )

    def _decided(self, _: object) -> None:
        self._deciding = False

    # -- changing replica sets -----------------------------------------------------------------------------------------

    def _step(self, group: PaxosGroup, target: tuple[NodeId, ...]) -> None:
        present = group.replica.replicas
        missing = [node for node in target if node not in present]
        if missing and len(present) <= len(target) and self._view.nodes.keys() >= {*present}:
            steps = [[*present, node] for node in missing]
        else:
            steps = [[node for node in present if node != gone] for gone in self._may_go(present, target)]
        for nodes in steps:
            try:
                self._change_set(group.id, sorted(nodes, key=lambda node: node != target[0]))
            except CorgiError:
                continue  # another node may be ready, or this one at the next check
            return

    def _may_go(self, present: Sequence[NodeId], target: Sequence[NodeId]) -> list[NodeId]:
        """Return the nodes to remove: unreachable ones first, and this node last because it must hand over."""
        extra = [node for node in present if node not in target]
        if not all(map(self.is_reachable, present)):
            return [node for node in extra if not self.is_reachable(node)]
        return sorted(extra, key=lambda node: (node == self._host.options.node, node))
