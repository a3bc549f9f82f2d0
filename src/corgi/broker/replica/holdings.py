"""Which Paxos groups lie on this node, and what it knows of the others: who leads them.

The group of `__meta` lies on all nodes, and so do the others until a node joins or leaves. From then on a node holds
the groups of whose replica set it is, and those whose place names it: these it learns, to be taken in later. A node
that is new, or whose disk is, learns of places first.

A node gives a group up, as a story: (1) it has learned the change that took it out, and no place names it; (2) that
the group is given up is written down, so that no later start takes what is left of its log for the group's; (3) its
state is an empty one, and what lay there is freed like all that nobody names.

Invariant: a group that is not held is neither voted for, nor learned, nor told of.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING

from corgi.base.ids import GroupId, NodeId, ballot_node
from corgi.broker.replica.node_records import NodeRecord
from corgi.broker.replica.unsynced_votes import A_HOLE
from corgi.paxos.messages import Lead
from corgi.paxos.quorum import Members

if TYPE_CHECKING:
    from corgi.broker.node import Node
    from corgi.broker.replica.group import Group

META_GROUP = GroupId(0)
LOOK_S = 1.0


class Holdings:
    """``absent``: the groups that do not lie here; ``came``: those that did not at some time of this life, and do."""

    def __init__(self, node: Node) -> None:
        self._node = node
        options = node.options
        self.absent: set[GroupId] = set()
        self.came: set[GroupId] = set()
        self._emptying: Counter[GroupId] = Counter()  # on its way to the disk
        self._look_at = 0.0
        self._informed = options.node in options.first_replicas and not options.recovering

    def start(self) -> None:
        """The log is read: what this node has begun to hold it holds on."""
        for group in self._node.groups:
            new = not self._informed and group.id != META_GROUP and not group.replica.prefix
            if new or not group.machine.partitions:  # it was given up
                self._is_held(group, held=False)
        self.look()

    def advance(self, now: float) -> None:
        """What could not be given up yet, because more of it was known chosen than was here, may be now."""
        if now >= self._look_at:
            self._look_at = now + LOOK_S
            self.look()

    def look(self) -> None:
        """Nodes or places have changed, or `__meta` is known further."""
        meta = self._node.groups[META_GROUP].replica
        if not self._informed:
            self._informed = meta.leader != 0 and meta.prefix > 0 and not meta.behind
        for group in self._node.groups:
            self.look_at(group)

    @property
    def neighbours(self) -> frozenset[NodeId]:
        """The other nodes that hold a group which lies here too, or are to."""
        node, found = self._node, set[NodeId]()
        for group in node.groups:
            if group.held:
                place = node.roster.places.get(group.id)
                found.update(group.replica.members.nodes, map(NodeId, place.nodes if place else node.options.members))
        return frozenset(found - {node.options.node})

    @property
    def informed(self) -> bool:
        """Where the groups should lie is known."""
        return self._informed

    def look_at(self, group: Group) -> None:
        """Begin to hold the group, or give it up; and let its leader send it to all who hold it."""
        if not self._informed:
            return
        options, replica = self._node.options, group.replica
        place = self._node.roster.places.get(group.id)
        wanted = options.members if place is None or group.id == META_GROUP else tuple(map(NodeId, place.nodes))
        if options.node in wanted and not group.held:
            self._is_held(group, held=True)
            self.came.add(group.id)
            self._begin_from_nothing(group)
            self._node.note("group-comes", group.id)
        elif options.node not in wanted and group.held and not replica.votes and not replica.behind:
            self._give_up(group)
        if group.held:
            replica.proposer.followers.hold((*replica.members.nodes, *wanted))
        elif options.node in replica.members.bit:
            replica.members = Members(wanted, wanted[0])  # until its leader tells

    def _is_held(self, group: Group, *, held: bool) -> None:
        group.held = held
        (self.absent.discard if held else self.absent.add)(group.id)

    def _give_up(self, group: Group) -> None:
        node = self._node
        node.note("group-goes", group.id)
        node.count("groups_given_up")
        self._is_held(group, held=False)
        group.machine.leave()
        self._begin_from_nothing(group, left=True)
        group.machine.leave()

    def _begin_from_nothing(self, group: Group, *, left: bool = False) -> None:
        """What the log tells of the group until here counts no more."""
        node = self._node
        void = tuple([(group.id, slot) for slot in node.snapshots.begin_from_nothing(group)])
        node.replay.overtaken(group)
        node.state_replaced(group)
        self._emptying[group.id] += 1
        node.identity.persist(NodeRecord(0, node.options.incarnation, memory=A_HOLE, emptied=void, left=left))

    def is_emptying(self, number: GroupId) -> bool:
        """That the group began from nothing is not durable yet."""
        return self._emptying[number] > 0

    def tells(self, number: GroupId) -> bool:
        """Votes of this node in the group that become durable now may be told: they are not of before it was left."""
        return number not in self.absent and not self.is_emptying(number)

    def emptied(self, groups: Iterable[GroupId]) -> None:
        """What the log told of them before is durably of no account."""
        for group in groups:
            self._emptying[group] = max(0, self._emptying[group] - 1)

    def heard_of(self, sender: NodeId, group: Group, lead: Lead) -> bool:
        """A heartbeat's line on a group that does not lie here: only whom to ask. Whether that is another one now."""
        view = group.replica.view
        lives = self._node.detector.fresh(lead.quorum_age_ms)
        if lives and ballot_node(lead.ballot) == sender and lead.ballot >= view.ballot:
            if lead.members and lead.members != group.replica.replicas:
                group.replica.members = Members(lead.members, lead.members[0])
            changed = lead.ballot > view.ballot or view.leader != sender
            if changed:
                view.set(sender, lead.ballot)
                group.proposals.new_leader(lead.ballot)
                self._node.requests.leader_changed(group)
            view.heard_at = self._node.clock.now()
            return changed
        if not lives and view.leader == sender:
            view.leader = NodeId(0)
        return False
