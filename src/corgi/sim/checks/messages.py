"""What nodes tell each other: it must be on their disks, and who has forgotten votes gives no new ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

from corgi.base.command import Buffer, iter_commands, peek_command, split_commands
from corgi.base.ids import Ballot, GroupId, NodeId, Origin, Slot, ballot_node, origin_node
from corgi.base.ports import FaultyRecord, LogRecord, RecordKind
from corgi.base.replica_sets import may_change_set
from corgi.paxos.messages import (
    Accept,
    Accepted,
    Commit,
    Forward,
    Heartbeat,
    PeerMessage,
    Prepare,
    Promise,
    Rejoined,
    SlotRead,
)
from corgi.sim.checks.findings import Findings, Focus, show
from corgi.sim.checks.votes import Votes

if TYPE_CHECKING:
    from corgi.sim.process import Process


class MessageChecks:
    """``memory``: the numbers of the memory groups."""

    def __init__(self, memory: range, votes: Votes, findings: Findings) -> None:
        self.granted: dict[tuple[NodeId, int, GroupId], Ballot] = {}  # who, after which loss, from which ballot on
        self._memory = memory
        self._votes = votes
        self._findings = findings
        self._committed: dict[tuple[GroupId, Ballot], Slot] = {}  # commit indexes told, per ballot
        self._forwards: dict[tuple[Origin, int], set[Ballot]] = {}  # command, in which ballots it may be proposed
        self._changes: dict[tuple[GroupId, Ballot], Slot] = {}  # of the replica set: the last slot of its ballot
        self._proposed: dict[tuple[GroupId, Slot], list[Buffer]] = {}

    def sent(self, process: Process, peer: NodeId, message: PeerMessage, payload: Buffer) -> None:
        """A node sends: what it says must be on its disk."""
        if isinstance(message, Accepted):
            vote = (message.group, message.slot, message.ballot)
            if vote not in process.memory.votes and vote not in process.memory.excused:
                text = f"node {process.id} sends {message} without a synced vote"
                self._findings.violate("answer-not-durable", text, Focus(process.id, message.group, message.slot))
            self._check_doubt(process, message.group, message.ballot)
        elif isinstance(message, Accept):
            self._check_commit(process, message.group, message.ballot, message.commit)
            self._check_change(process.id, message, payload)
            self._check_proposal(process.id, message, payload)
        elif isinstance(message, Commit):
            self._check_commit(process, message.group, message.ballot, message.commit)
        elif isinstance(message, Forward):
            for command in split_commands(payload):
                _, origin, counter = peek_command(command)
                self._forwards.setdefault((origin, counter), set()).add(message.ballot)
        elif isinstance(message, Promise | Prepare):
            if process.memory.promised.get(message.group, 0) < message.ballot:
                text = f"node {process.id} sends {message} without a synced promise"
                self._findings.violate("answer-not-durable", text, Focus(process.id, message.group))
            self._check_doubt(process, message.group, message.ballot)
        elif isinstance(message, SlotRead):
            ballots = self._votes.slots.get((message.group, message.slot))
            lost = ballots is not None and ballots.chosen > message.ballot and ballots.value != payload
            process.cluster.count("outvoted_values_told", message.found and message.ballot > 0 and lost)
        elif isinstance(message, Rejoined):
            key = (*process.peer_losses(peer, message.group), message.group)
            self.granted[key] = min(message.ballot, self.granted.get(key, message.ballot))

    def beaten(self, process: Process, message: Heartbeat) -> None:
        """A node sends a heartbeat: a leader's tells a commit index as well."""
        for lead in message.leads:
            if lead.quorum_age_ms >= 0 and ballot_node(lead.ballot) == process.id:
                self._check_commit(process, lead.group, lead.ballot, lead.prefix)

    def _check_commit(self, process: Process, group: GroupId, ballot: Ballot, commit: Slot) -> None:
        """Who voted in this ballot will take its vote for chosen up to the commit index."""
        told = self._committed.get((group, ballot), 0)
        if commit <= told:
            return
        self._committed[group, ballot] = commit
        for slot in range(told + 1, commit + 1):
            ballots = self._votes.slots.get((group, Slot(slot)))
            vote = ballots.by_ballot.get(ballot) if ballots is not None else None
            if ballots is not None and vote is not None and ballots.chosen and vote[0] != ballots.value:
                text = (
                    f"node {process.id} tells slot {slot} of group {group} as chosen in {show(ballot)}, where it lost"
                )
                self._findings.violate("false-commit", text, Focus(process.id, group, slot))

    def own_proposal(self, node: NodeId, record: LogRecord) -> None:
        """A leader's vote for what it proposes may be on its disk before the value was sent to anybody; after a kill
        between write and sync a restart is the first to tell of it."""
        if (
            record.kind is RecordKind.ACCEPT
            and ballot_node(record.ballot) == node
            and not isinstance(record, FaultyRecord)
        ):
            self._check_proposal(node, record, record.payload)

    def _check_proposal(self, node: NodeId, message: Accept | LogRecord, value: Buffer) -> None:
        """What others forwarded may enter the log only in the ballot that the forward named."""
        known = self._proposed.setdefault((message.group, message.slot), [])
        if any(other is value or other == value for other in known):
            return  # proposed again, as it was
        known.append(value)
        for command in iter_commands(value):
            if origin_node(command.origin) != node:
                ballots = self._forwards.get((command.origin, command.counter), ())
                if message.ballot not in ballots:
                    what = f"command {command.counter} of node {origin_node(command.origin)}"
                    text = f"node {node} proposes {what} in {show(message.ballot)}, forwarded in {sorted(ballots)}"
                    self._findings.violate("forward-out-of-ballot", text, Focus(node, message.group, message.slot))

    def _check_change(self, node: NodeId, message: Accept, value: Buffer) -> None:
        """A new change of the replica set is proposed when all before it is chosen, the leader's epoch record among it,
        and nothing follows it in its ballot."""
        group, slot = message.group, message.slot
        if slot > self._changes.get((group, message.ballot), slot):
            text = f"node {node} proposes {message} behind a change of the replica set"
            self._findings.violate("change-out-of-turn", text, Focus(node, group, slot))
        if may_change_set(value):
            self._changes.setdefault((group, message.ballot), slot)
            if message.commit < slot - 1 and value not in self._proposed.get((group, slot), ()):
                text = f"node {node} proposes a change of the replica set in {message}, with slots open before it"
                self._findings.violate("change-out-of-turn", text, Focus(node, group, slot))

    def _check_doubt(self, process: Process, group: GroupId, ballot: Ballot) -> None:
        memory = group in self._memory
        if memory and process.node.groups[group].replica.acceptor.lossy:
            return  # says so, and counts only beside all others
        losses = process.doubted + (process.forgotten if memory else 0)
        if losses:
            granted = self.granted.get((process.id, losses, group))
            if granted is None or ballot < granted:
                text = f"node {process.id} lost its state and acts in group {group} in {show(ballot)}"
                self._findings.violate("amnesiac-vote", text, Focus(process.id, group))
