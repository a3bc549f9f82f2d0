"""Membership requests: inviting, joining, draining and removing nodes. Any node answers, and the log decides.

How a node joins:

1. An operator creates a join token, whose hash is recorded in `__meta`.
2. The new node sends the token and its address to any node.
3. One command consumes the token and records the node under an id that was never used before. It also binds the name
   in the node's certificate to that id, and stores a receipt with which the same request can be repeated.
4. All other nodes apply the record and connect to it.
5. Groups move to it (``moves``).

Invariant: each change is computed from the records as they are when it is applied, despite concurrent requests.
"""

import hashlib
from collections.abc import Callable, Mapping
from functools import partial
from itertools import cycle, islice
from typing import Protocol, override, runtime_checkable

from msgspec.structs import replace

from corgi.base import errors
from corgi.base.auth.access import Operation
from corgi.base.auth.node_names import NAME_MAX
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import META, GroupId, NodeId
from corgi.base.limits import GROUPS_MAX
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import logged_in, on_cluster
from corgi.broker.membership import rules
from corgi.broker.membership.explanations import explained
from corgi.broker.membership.move_plan import Plan
from corgi.broker.membership.moves import REPLICAS, SUBMIT_S, ReplicaMover
from corgi.broker.membership.node_names import NodeNames
from corgi.broker.membership.placement import Requirement, place
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.dates import required
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost, replicas_of
from corgi.broker.service.service import Service
from corgi.broker.service.waits import Deadline, failure_of, write
from corgi.core.state.metadata.cluster_settings import check_cluster_settings, effective
from corgi.core.state.metadata.nodes import (
    NODE_ID_MAX,
    Change,
    GroupPlacement,
    Invite,
    NodeRecord,
    View,
    encode_changes,
    further_change,
    invite_change,
    name_change,
    node_change,
    policy_change,
    settings_change,
    unchanged_since,
)
from corgi.core.state.outcomes import Outcome
from corgi.wire.node_messages import (
    ClusterNode,
    ConfigureCluster,
    DrainNode,
    GroupPlace,
    InviteNode,
    JoinCluster,
    JoinClusterReply,
    KnownNode,
    ListNodes,
    ListNodesReply,
    NodesReply,
    PauseMoves,
    RemoveNode,
    SetGroups,
    SetReplicas,
)

META_GROUP = GroupId(0)
RECEIPT_MS = 3_600_000  # how long a join can be repeated with its used token
ROUNDS_MAX = 8  # attempts at a change that conflicts with concurrent ones

Make = Callable[[View], list[Change]]  # computes changes from the current view; raises CorgiError


@runtime_checkable
class Certified(Protocol):
    """A client session that can be encrypted."""

    @property
    def certificate(self) -> str:
        """The name in the client's verified certificate, or "" if it presented none."""


class MembershipRequests(Service):
    """``incarnations`` has the disk ids of peers that have connected."""

    __slots__ = ("_barriers", "_host", "_incarnations", "_movers", "_names", "_own")

    def __init__(
        self,
        host: ServiceHost,
        barriers: Barriers,
        movers: ReplicaMover,
        incarnations: Mapping[NodeId, bytes],
    ) -> None:
        self._host = host
        self._barriers = barriers
        self._incarnations = incarnations
        self._movers = movers
        self._names = NodeNames(host.options, lambda: self._view)
        own = host.options.node
        # None once it is known to be recorded
        self._own = self._configured(own) if own in host.options.reached else None

    @property
    def _view(self) -> View:
        return self._host.meta.nodes.view

    # -- requests -------------------------------------------------------------------------------------------------

    @handles(ListNodes, permission=on_cluster(Operation.DESCRIBE))
    async def _list(self, client: ClientSession, message: ListNodes) -> ListNodesReply:
        await self._catch_up(client, timeout_s(message.timeout_ms))
        view = self._view
        planned: Future[Plan] = Future()
        self._movers.plan(self._recorded(view), planned.resolve, message.drain)
        plan = await planned
        listed = explained(self._listed(view, plan), plan, self._movers.loads.of)
        return replace(listed, settings=effective(view.settings))

    @handles(InviteNode, permission=on_cluster(Operation.ALTER), audit=rules.audit_invite)
    async def _invite(self, client: ClientSession, message: InviteNode) -> NodesReply:
        until_ms = self._date_ms() + message.valid_ms

        def make(view: View) -> list[Change]:
            now_ms = self._host.timekeeper.confirmed_ms()
            over = [invite_change(digest, None) for digest, old in view.invites.items() if old.until_ms < now_ms]
            if message.replaces:
                _known(self._recorded(view), message.replaces)
            return [*over, invite_change(message.digest, Invite(until_ms, message.count, message.replaces))]

        await self._change(client, message.timeout_ms, make)
        return NodesReply(errors.OK, "")

    @handles(JoinCluster, permission=logged_in, before_login=True)  # its join token authenticates it
    async def _join(self, client: ClientSession, message: JoinCluster) -> JoinClusterReply:
        name = self._joining_name(client)
        await self._change(client, message.timeout_ms, partial(self._joining, message, name))
        node = self._node_of(self._view, message.incarnation)
        return self._welcome(node) if node else JoinClusterReply(errors.OK, "")

    def _joining(self, message: JoinCluster, name: str, view: View) -> list[Change]:
        """Return the changes that consume a join token and record the node, or none for a repeated request."""
        digest = hashlib.sha256(message.word.encode()).hexdigest()
        receipt = _receipt_key(digest, message.incarnation)
        record = NodeRecord(*message.place, message.advertised, message.incarnation, message.label, message.kafka)
        invite = self._valid(view, digest)
        if repeated := self._node_of(view, message.incarnation):
            if invite is None and self._valid(view, receipt) is None:
                raise _invalid_token_error()
            if name or self._names.explicit_name_of(repeated):
                self._names.check(repeated, name)
            return []
        if invite is None:
            raise _invalid_token_error()
        self._names.check_joining(name)
        known = self._recorded(view)
        for other, existing in known.items():
            if (existing.host, existing.port) == message.place and other != invite.replaces:
                what = f"node {other} has the address {existing.host}:{existing.port}; change it or replace that node"
                raise CorgiError("invalid-argument", f"{what}: corgi node replace {other}")
        node = NodeId(1 + max(view.highest, *known))
        if node > NODE_ID_MAX:
            raise CorgiError("invalid-argument", "all node IDs have been used; replace a node: corgi node replace")
        left = replace(invite, count=invite.count - 1) if invite.count > 1 else None
        repeatable = Invite(self._date_ms() + RECEIPT_MS)
        changes = [invite_change(digest, left), invite_change(receipt, repeatable), *self._founders(view)]
        named = [name_change(node, name)] if name else []
        old = known.get(invite.replaces)
        if old is None:
            return [*changes, node_change(node, record), *named]
        goes = node_change(invite.replaces, replace(old, leaving=True, replaced=True))
        return [*changes, goes, node_change(node, replace(record, label=record.label or old.label)), *named]

    def _joining_name(self, client: ClientSession) -> str:
        """Return the certificate name to bind to a joining node, or "". Raises CorgiError if one is needed."""
        name = client.certificate if isinstance(client, Certified) else ""
        if (not name and self._host.options.joins_need_certificate) or len(name) > NAME_MAX:
            what = (
                "this cluster uses TLS, so a joining node needs a certificate: corgi node invite --host HOST --ca DIR"
            )
            raise CorgiError("certificate-refused", what)
        return name

    def _valid(self, view: View, key: str) -> Invite | None:
        invite = view.invites.get(key)
        return invite if invite is not None and invite.until_ms >= self._date_ms() else None

    def _date_ms(self) -> int:
        return required(self._host.timekeeper.date_ms())

    @handles(DrainNode, permission=on_cluster(Operation.ALTER), audit=rules.audit_drain)
    async def _drain(self, client: ClientSession, message: DrainNode) -> NodesReply:
        def make(view: View) -> list[Change]:
            known = self._recorded(view)
            record = _known(known, message.node)
            staying = [node for node, one in known.items() if node != message.node and not one.leaving]
            if not message.stay and not staying:
                raise CorgiError("invalid-argument", f"node {message.node} is the last node that is not being drained")
            wanted = max(self._movers.replicas_of(group.id) for group in self._host.groups)
            if len(staying) < wanted and not (message.stay or message.force or record.leaving):
                raise _too_few(message.node, len(staying), wanted)
            changed = replace(record, leaving=not message.stay, replaced=record.replaced and not message.stay)
            return [*self._founders(view), node_change(message.node, changed)]

        await self._change(client, message.timeout_ms, make)
        return NodesReply(errors.OK, "")

    @handles(RemoveNode, permission=on_cluster(Operation.ALTER), audit=rules.audit_remove)
    async def _remove(self, client: ClientSession, message: RemoveNode) -> NodesReply:
        def make(view: View) -> list[Change]:
            if view.is_removed(message.node):
                return []  # a repeated request: the reply may have been lost with the node
            record = _known(self._recorded(view), message.node)
            if hosted := self._movers.holds(message.node):
                if record.leaving and not any(message.node in replicas_of(group) for group in self._host.groups):
                    raise CorgiError("unsettled", f"a move to node {message.node} is still being cancelled")
                what = f"node {message.node} still hosts {hosted} Paxos groups: drain it first"
                raise CorgiError("invalid-argument", what)
            if unknown := self._movers.unannounced():
                raise CorgiError("unsettled", f"Paxos group {unknown[0]} has no leader, and may still need the node")
            return [node_change(message.node, None)]

        await self._change(client, message.timeout_ms, make)
        return NodesReply(errors.OK, "")

    @handles(SetReplicas, permission=on_cluster(Operation.ALTER), audit=rules.audit_set_replicas)
    async def _set_replicas(self, client: ClientSession, message: SetReplicas) -> NodesReply:
        def make(view: View) -> list[Change]:
            return [*self._founders(view), policy_change(replace(view.policy, replicas=message.replicas))]

        await self._change(client, message.timeout_ms, make)
        return NodesReply(errors.OK, "")

    @handles(SetGroups, permission=on_cluster(Operation.ALTER), audit=rules.audit_set_groups)
    async def _set_groups(self, client: ClientSession, message: SetGroups) -> NodesReply:
        def make(view: View) -> list[Change]:
            options = self._host.options
            present = options.groups + len(view.added)
            limit = present + GROUPS_MAX - options.first_groups - len(view.further)
            if message.groups < present:
                raise CorgiError("invalid-argument", f"the cluster has {present} Paxos groups, and none can be removed")
            if message.groups > limit:
                what = f"this cluster can have at most {limit} Paxos groups for ordinary topics"
                raise CorgiError("invalid-argument", f"{what}, because the limit for all kinds is {GROUPS_MAX}")
            if message.groups == present:
                return []
            replicas = min(self._movers.replicas, len(self._staying(view)))
            return self._new_groups(view, message.groups - present, replicas, fixed=False)

        await self._change(client, message.timeout_ms, make)
        return NodesReply(errors.OK, "")

    @handles(PauseMoves, permission=on_cluster(Operation.ALTER), audit=rules.audit_pause)
    async def _pause(self, client: ClientSession, message: PauseMoves) -> NodesReply:
        def make(view: View) -> list[Change]:
            return [policy_change(replace(view.policy, paused=message.paused))]

        await self._change(client, message.timeout_ms, make)
        return NodesReply(errors.OK, "")

    @handles(ConfigureCluster, permission=on_cluster(Operation.ALTER_CONFIGS), audit=rules.audit_configure)
    async def _configure(self, client: ClientSession, message: ConfigureCluster) -> NodesReply:
        def make(view: View) -> list[Change]:
            check_cluster_settings(message.changes)
            merged = {**view.settings, **message.changes}
            return [settings_change({key: value for key, value in sorted(merged.items()) if value is not None})]

        await self._change(client, message.timeout_ms, make)
        return NodesReply(errors.OK, "")

    def groups_for(self, replicas: int) -> tuple[int, bytes]:
        """Return the first Paxos group for topics with this many replicas, and the `__meta` batch that creates the
        groups.

        Each replica count gets as many groups as the cluster started with. The batch is empty if they exist. Raises
        CorgiError "invalid-argument" or "no-quorum".
        """
        view, options = self._view, self._host.options
        staying = self._staying(view)
        if replicas > len(staying):
            raise CorgiError(
                "invalid-argument", f"{replicas} replicas need {replicas} nodes, but there are {len(staying)}"
            )
        if replicas == min(self._movers.replicas, len(staying)):
            return 0, b""
        if replicas < REPLICAS:
            what = f"a topic needs the cluster's replica count or at least {REPLICAS}: fewer cannot survive a lost disk"
            raise CorgiError("invalid-argument", what)
        for index in range(len(view.further)):
            if view.fixed_replicas(index) == replicas:
                return options.first_groups + index, b""
        first = options.first_groups + len(view.further)
        if first + options.groups > GROUPS_MAX:
            raise CorgiError(
                "invalid-argument", f"this replica count would exceed the limit of {GROUPS_MAX} Paxos groups"
            )
        changes = self._new_groups(view, options.groups, replicas, fixed=True)
        return first, encode_changes([unchanged_since(view), *changes], self._host.wall_ms())

    def _new_groups(self, view: View, count: int, replicas: int, *, fixed: bool) -> list[Change]:
        """Return the changes that create Paxos groups on the reachable nodes. Raises CorgiError "no-quorum"."""
        there = {node: label for node, label in self._staying(view).items() if self._movers.is_reachable(node)}
        if replicas > len(there):
            raise CorgiError("no-quorum", f"{replicas} replicas need {replicas} nodes, but {len(there)} are reachable")
        first = self._host.options.first_groups + len(view.further)
        distinct = (
            count if fixed else min(count, len(there))
        )  # repeating these bounds the work; the planner does the rest
        sets = place({GroupId(first + i): Requirement((), replicas) for i in range(distinct)}, there)
        founders = islice(cycle(sets.values()), count)
        made = [
            further_change(index, GroupPlacement(nodes), fixed=fixed)
            for index, nodes in enumerate(founders, start=len(view.further))
        ]
        return [*self._founders(view), *made]

    def _staying(self, view: View) -> dict[NodeId, str]:
        """Return the labels of the nodes that are not being drained."""
        return {node: record.label for node, record in self._recorded(view).items() if not record.leaving}

    # -- recording changes ---------------------------------------------------------------------------------------------

    async def _change(self, client: ClientSession, timeout_ms: int, make: Make) -> None:
        """Record the changes that ``make`` computes from the current view, and retry if the view changes meanwhile."""
        deadline = Deadline(self._host, timeout_s(timeout_ms))
        await self._catch_up(client, deadline.remaining_s)
        for attempt in range(1, ROUNDS_MAX + 1):
            changes = make(self._view)
            if not changes:
                return
            failure = await failure_of(self._write(changes, deadline.remaining_s))
            if failure is None:
                return
            if failure.code != "unsettled" or attempt >= ROUNDS_MAX:  # else the other change is applied here by now
                raise failure

    async def _catch_up(self, client: ClientSession, patience_s: float) -> None:
        failed = await self._barriers.passed(client, (META_GROUP,), patience_s)
        if failed:
            raise error_from_number(failed[META_GROUP], "the cluster's metadata log did not respond")

    def _write(self, changes: list[Change], patience_s: float) -> Future[Outcome]:
        batch = encode_changes([unchanged_since(self._view), *changes], self._host.wall_ms())
        body = encode_data([(META, 0, batch)])
        kind = CommandKind.DATA
        return write(self._host, META_GROUP, kind, body, timeout_s=patience_s, frees_space=True, fence=Unfenced.GUARDED)

    @override
    def advance(self, now: float) -> None:
        """Register this node. After a failure, a later patrol tries again."""
        if self._own is not None and self._host.options.node in self._view.nodes:
            self._host.driver.spawn(self._register(self._own))

    async def _register(self, own: NodeRecord) -> None:
        """Update this node's record with the addresses and label that it was started with, once per process."""
        node = self._host.options.node
        self._own = None
        while node in (view := self._view).nodes:
            old = view.nodes[node]
            new = replace(old, host=own.host, port=own.port, advertised=own.advertised, kafka=own.kafka)
            new = replace(new, label=own.label or old.label)
            if new == old:
                return
            failure = await failure_of(self._write([node_change(node, new)], SUBMIT_S))
            if failure is None:
                return
            if failure.code != "unsettled" or self._view is view:  # else another change came first
                break
        self._own = own

    def _founders(self, view: View) -> list[Change]:
        """Return the changes that record the configured nodes, if no node is recorded yet."""
        return [] if view.nodes else [node_change(node, record) for node, record in self._recorded(view).items()]

    def _recorded(self, view: View) -> dict[NodeId, NodeRecord]:
        """Return the recorded nodes, or else the configured ones."""
        return view.nodes or {node: self._configured(node) for node in sorted(self._host.options.members)}

    def _configured(self, node: NodeId) -> NodeRecord:
        options = self._host.options
        return NodeRecord(
            *options.reached.get(node, options.addresses[node]),
            options.addresses[node],
            options.incarnation if node == options.node else self._incarnations.get(node, bytes(16)),
            options.labels.get(node, ""),
            {name: addresses[node] for name, addresses in options.kafka.items() if node in addresses},
        )

    # -- replies -------------------------------------------------------------------------------------------------------

    def _node_of(self, view: View, incarnation: bytes) -> NodeId:
        return next((node for node, record in view.nodes.items() if record.incarnation == incarnation), NodeId(0))

    def _welcome(self, node: NodeId) -> JoinClusterReply:
        options = self._host.options
        members = tuple([
            KnownNode(
                other, (record.host, record.port), record.advertised, record.label, record.kafka,
                self._names.explicit_name_of(other),
            )
            for other, record in self._view.nodes.items()
        ])  # fmt: skip
        facts = (options.cluster.hex(), node, options.groups, options.memory_groups)
        return JoinClusterReply(
            errors.OK, "", *facts, options.first_replicas, members, options.cluster_incarnation or ""
        )

    def _listed(self, view: View, plan: Plan) -> ListNodesReply:
        known, movers = self._recorded(view), self._movers
        nodes = [
            ClusterNode(
                node,
                *record.advertised,
                record.label,
                movers.is_reachable(node),
                record.leaving,
                recorded=bool(view.nodes),
                peer=(record.host, record.port),
            )
            for node, record in known.items()
        ]
        groups = [
            GroupPlace(number, self._host.groups[number].replica.leader, one.present, plan.goals[number], one.replicas)
            for number, one in plan.facts.groups.items()
        ]
        policy = (movers.replicas, view.policy.paused, self._host.options.move_bytes_per_s)
        return ListNodesReply(errors.OK, "", tuple(nodes), tuple(groups), tuple(plan.moves), *policy)


def _known(nodes: Mapping[NodeId, NodeRecord], node: NodeId) -> NodeRecord:
    found = nodes.get(node)
    if found is None:
        raise CorgiError("invalid-argument", f"there is no node {node}", hint="see: corgi node list")
    return found


def _receipt_key(digest: str, incarnation: bytes) -> str:
    """Return the key under which a used token is stored among the invitations. No token's digest can equal it."""
    return "used-" + hashlib.sha256(digest.encode() + incarnation).hexdigest()


def _too_few(node: NodeId, staying: int, wanted: int) -> CorgiError:
    return CorgiError(
        "invalid-argument",
        f"without node {node} only {staying} of {wanted} replicas would be left: have another node join first, ask for "
        "fewer (corgi cluster replicas), or force it (--force)",
    )


def _invalid_token_error() -> CorgiError:
    return CorgiError("authentication-failed", "the join token is unknown, already used or expired")
