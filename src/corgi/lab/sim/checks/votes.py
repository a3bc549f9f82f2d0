"""The chosen value of each slot, computed from durable votes and independently of the nodes' views."""

import math

from corgi.base.cluster.replica_sets import ReplicaSet, changed, may_change_set
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.ports import LogRecord
from corgi.core.paxos.messages import Accepted
from corgi.lab.sim.checks.disk_memory import DiskMemory
from corgi.lab.sim.checks.findings import Findings, Focus, focus_of, show


class Ballots:
    """The votes of one slot: the value and the voters of each ballot."""

    __slots__ = ("by_ballot", "chosen", "chosen_as", "value")

    def __init__(self) -> None:
        self.by_ballot: dict[Ballot, tuple[bytes, set[NodeId]]] = {}
        self.chosen = Ballot(0)  # the lowest ballot known to have chosen the value
        self.chosen_as = math.inf  # the position of the slot in the order in which all slots were chosen
        self.value = b""


class Votes:
    """All votes of a run. ``chosen_slots`` counts the slots that were ever chosen."""

    def __init__(self, nodes: int, findings: Findings) -> None:
        """Nodes 1 to ``nodes`` vote in Paxos groups whose replica set has not changed."""
        self._sets: dict[GroupId, list[ReplicaSet]] = {}  # changes, in the order of their slots
        self._first = ReplicaSet(Slot(0), tuple(map(NodeId, range(1, nodes + 1))))
        self.founders: dict[GroupId, ReplicaSet] = {}
        self.chosen_slots = 0
        self.slots: dict[tuple[GroupId, Slot], Ballots] = {}
        self.highest: dict[GroupId, Slot] = {}  # the longest chosen prefix of any replica
        self._heard: set[tuple[NodeId, GroupId, Slot, Ballot]] = set()
        # lost from disk, but possibly still in transit
        self._unheard: set[tuple[NodeId, GroupId, Slot, Ballot]] = set()
        self._findings = findings
        self._judged = findings.tally.judged

    def add(self, node: NodeId, record: LogRecord) -> None:
        """Record a vote that is durable on the disk of ``node``."""
        key = (record.group, record.slot)
        ballots = self.slots.get(key)
        if ballots is None:
            ballots = self.slots[key] = Ballots()
        known = ballots.by_ballot.get(record.ballot)
        if known is None:
            known = ballots.by_ballot[record.ballot] = (bytes(record.payload), set())
        self._judged["agreement"] += 1
        value, voters = known
        if value != record.payload:
            self._findings.violate(
                "agreement", f"two values in one ballot: {record} at node {node}", focus_of(node, record)
            )
        voters.add(node)
        if ballots.chosen and record.ballot > ballots.chosen and record.payload != ballots.value:
            text = f"node {node} votes {record} against the value chosen in {show(ballots.chosen)}"
            self._findings.violate("agreement", text, focus_of(node, record))
        if self._has_majority(key, voters):
            self._choose(key, ballots, record.ballot, value)

    def latest_set(self, group: GroupId) -> ReplicaSet:
        """Return the replica set after all changes chosen so far."""
        return self._set_at(group, Slot(2**62))

    def _set_at(self, group: GroupId, slot: Slot) -> ReplicaSet:
        """Return the replica set that decides the slot, according to the changes chosen so far."""
        for one in reversed(self._sets.get(group, ())):
            if one.slot < slot:
                return one
        return self.founders.get(group, self._first)

    def _has_majority(self, key: tuple[GroupId, Slot], voters: set[NodeId]) -> bool:
        """Return whether the voters are a majority.

        A slot that was chosen before an earlier change stays chosen, because majorities of both sets intersect.
        """
        nodes = self._set_at(*key).nodes
        return 2 * len(voters.intersection(nodes)) > len(nodes)

    def _change_set(self, group: GroupId, slot: Slot, value: bytes) -> None:
        present = self._set_at(group, slot)
        after = changed(present, slot, value)
        if after == present:
            return
        self._sets.setdefault(group, []).append(after)
        for key, ballots in sorted(self.slots.items()):
            if key[0] == group and key[1] > slot:
                for ballot, (found, voters) in sorted(ballots.by_ballot.items()):
                    if self._has_majority(key, voters):
                        self._choose(key, ballots, ballot, found)

    def heard(self, sender: NodeId, message: Accepted) -> None:
        """Record that a proposer counted this vote."""
        vote = (sender, message.group, message.slot, message.ballot)
        self._heard.add(vote)
        if vote in self._unheard:
            self._unheard.discard(vote)
            ballots = self.slots[message.group, message.slot]
            value, voters = ballots.by_ballot[message.ballot]
            voters.add(sender)
            if self._has_majority((message.group, message.slot), voters):
                self._choose((message.group, message.slot), ballots, message.ballot, value)

    def forget_unheard(self, node: NodeId, kept: DiskMemory, *, groups: range = range(2**16)) -> None:
        """Discard the lost votes of a disk that no proposer has counted. They count again if they still arrive."""
        for (group, slot), ballots in sorted(self.slots.items()):
            if slot <= self.highest.get(group, 0) or group not in groups:
                continue
            for ballot, (_, voters) in sorted(ballots.by_ballot.items()):
                heard = (node, group, slot, ballot) in self._heard
                if node in voters and not heard and (group, slot, ballot) not in kept.votes:
                    voters.discard(node)
                    self._unheard.add((node, group, slot, ballot))
            if ballots.chosen and not any(
                self._has_majority((group, slot), voters) for _, voters in ballots.by_ballot.values()
            ):
                ballots.chosen = Ballot(0)

    def forget(self, group: GroupId, first: Slot) -> None:
        """Forget the values chosen from ``first`` on."""
        for key in [key for key in self.slots if key[0] == group and key[1] >= first]:
            del self.slots[key]
        self.highest[group] = min(self.highest.get(group, Slot(0)), Slot(first - 1))

    def _choose(self, key: tuple[GroupId, Slot], ballots: Ballots, ballot: Ballot, value: bytes) -> None:
        if not ballots.chosen:
            self.chosen_slots += 1
            ballots.chosen_as = self.chosen_slots
            ballots.value = value
            ballots.chosen = ballot
            if may_change_set(value):
                self._change_set(*key, value)
        elif ballots.value != value:
            self._findings.violate(
                "agreement", f"group {key[0]} slot {key[1]} is chosen twice, with two values", Focus(0, *key)
            )
        ballots.chosen = min(ballots.chosen, ballot)
        for other, (rival, voters) in sorted(ballots.by_ballot.items()):
            if other > ballots.chosen and rival != value:
                who = sorted(voters)
                text = f"group {key[0]} slot {key[1]} is chosen in {show(ballot)}, against it {who} in {show(other)}"
                self._findings.violate("agreement", text, Focus(0, *key))
