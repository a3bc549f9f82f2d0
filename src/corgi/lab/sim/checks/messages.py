"""Checks of peer messages: their content must be durable, and a node that lost votes must not vote until recovered."""

from collections.abc import Iterable

from corgi.base.cluster.command import Buffer, iter_commands, peek_command, split_commands
from corgi.base.cluster.replica_sets import may_change_set
from corgi.base.ids import Ballot, GroupId, NodeId, Origin, Slot, ballot_node, origin_node
from corgi.base.ports import FaultyRecord, LogRecord, RecordKind
from corgi.core.paxos.messages import Accept, Accepted, Commit, Forward, PeerMessage, Prepare, Promise, Rejoined
from corgi.core.paxos.node_messages import Lead, SlotRead
from corgi.lab.sim.checks.findings import Findings, Focus, show
from corgi.lab.sim.checks.observed import ObservedProcess
from corgi.lab.sim.checks.votes import Votes


class MessageChecks:
    """``memory`` is the range of the memory groups' ids."""

    def __init__(self, memory: range, votes: Votes, findings: Findings) -> None:
        # (node, loss count, group) -> first allowed ballot
        self.granted: dict[tuple[NodeId, int, GroupId], Ballot] = {}
        self.promisers: dict[tuple[GroupId, Ballot], set[NodeId]] = {}  # in memory groups, without lossy ones
        self._memory = memory
        self._votes = votes
        self._findings = findings
        self._judged = findings.tally.judged
        self._committed: dict[tuple[GroupId, Ballot], Slot] = {}  # the highest announced commit index
        self._forwards: dict[tuple[Origin, int], set[Ballot]] = {}  # command -> the ballots that may propose it
        # the slot of a replica set change, which ends its ballot
        self._changes: dict[tuple[GroupId, Ballot], Slot] = {}
        self._proposed: dict[tuple[GroupId, Slot], list[Buffer]] = {}

    def sent(self, process: ObservedProcess, peer: NodeId, message: PeerMessage, payload: Buffer) -> None:
        """Check a message that a node sends."""
        if isinstance(message, Accepted):
            self._judged["answer-not-durable"] += 1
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
            self._judged["answer-not-durable"] += 1
            if process.memory.promised.get(message.group, 0) < message.ballot:
                text = f"node {process.id} sends {message} without a synced promise"
                self._findings.violate("answer-not-durable", text, Focus(process.id, message.group))
            if isinstance(message, Promise) and message.group in self._memory and not message.lossy:
                self.promisers.setdefault((message.group, message.ballot), set()).add(process.id)
            self._check_doubt(process, message.group, message.ballot)
        elif isinstance(message, SlotRead):
            ballots = self._votes.slots.get((message.group, message.slot))
            lost = ballots is not None and ballots.chosen > message.ballot and ballots.value != payload
            process.cluster.count("outvoted_values_told", message.found and message.ballot > 0 and lost)
        elif isinstance(message, Rejoined):
            key = (*process.peer_losses(peer, message.group), message.group)
            self.granted[key] = min(message.ballot, self.granted.get(key, message.ballot))

    def beaten(self, process: ObservedProcess, leads: Iterable[Lead]) -> None:
        """Check the commit indexes in a leader's heartbeat."""
        for lead in leads:
            if lead.quorum_age_ms >= 0 and ballot_node(lead.ballot) == process.id:
                self._check_commit(process, lead.group, lead.ballot, lead.prefix)

    def _check_commit(self, process: ObservedProcess, group: GroupId, ballot: Ballot, commit: Slot) -> None:
        """Check a commit index: voters of this ballot will treat their votes up to it as chosen."""
        announced = self._committed.get((group, ballot), 0)
        if commit <= announced:
            return
        self._committed[group, ballot] = commit
        self._judged["false-commit"] += commit - announced
        for slot in range(announced + 1, commit + 1):
            ballots = self._votes.slots.get((group, Slot(slot)))
            vote = ballots.by_ballot.get(ballot) if ballots is not None else None
            if ballots is not None and vote is not None and ballots.chosen and vote[0] != ballots.value:
                text = (
                    f"node {process.id} reports slot {slot} of group {group} as chosen in {show(ballot)}, where it lost"
                )
                self._findings.violate("false-commit", text, Focus(process.id, group, slot))

    def own_proposal(self, node: NodeId, record: LogRecord) -> None:
        """Check a leader's vote for its own proposal, which may be durable before the value is sent.

        After a kill between the write and the sync, the restart is the first time that the checks see it.
        """
        if (
            record.kind is RecordKind.ACCEPT
            and ballot_node(record.ballot) == node
            and not isinstance(record, FaultyRecord)
        ):
            self._check_proposal(node, record, record.payload)

    def _check_proposal(self, node: NodeId, message: Accept | LogRecord, value: Buffer) -> None:
        """Check that forwarded commands are proposed only in the ballot that the forward named."""
        known = self._proposed.setdefault((message.group, message.slot), [])
        if any(other is value or other == value for other in known):
            return  # an unchanged reproposal
        known.append(value)
        for command in iter_commands(value):
            if origin_node(command.origin) != node:
                self._judged["forward-out-of-ballot"] += 1
                ballots = self._forwards.get((command.origin, command.counter), ())
                if message.ballot not in ballots:
                    forward = f"command {command.counter} of node {origin_node(command.origin)}"
                    text = f"node {node} proposes {forward} in {show(message.ballot)}, forwarded in {sorted(ballots)}"
                    self._findings.violate("forward-out-of-ballot", text, Focus(node, message.group, message.slot))

    def _check_change(self, node: NodeId, message: Accept, value: Buffer) -> None:
        """Check that a replica set change is the last proposal of its ballot, and that all earlier slots are chosen.

        The earlier slots include the leader's epoch record.
        """
        group, slot = message.group, message.slot
        if slot > self._changes.get((group, message.ballot), slot):
            text = f"node {node} proposes {message} after a change of the replica set"
            self._findings.violate("change-out-of-turn", text, Focus(node, group, slot))
        if may_change_set(value):
            self._judged["change-out-of-turn"] += 1
            self._changes.setdefault((group, message.ballot), slot)
            if message.commit < slot - 1 and value not in self._proposed.get((group, slot), ()):
                text = f"node {node} proposes a change of the replica set in {message}, with slots open before it"
                self._findings.violate("change-out-of-turn", text, Focus(node, group, slot))

    def _check_doubt(self, process: ObservedProcess, group: GroupId, ballot: Ballot) -> None:
        memory = group in self._memory
        if memory and process.node.groups[group].replica.acceptor.lossy:
            self._findings.tally.excuse("amnesiac-vote", "accepted loss")
            return  # it declares the loss, and counts only together with all other nodes
        losses = process.doubted + (process.forgotten if memory else 0)
        if losses:
            self._judged["amnesiac-vote"] += 1
            granted = self.granted.get((process.id, losses, group))
            if granted is None or ballot < granted:
                text = f"node {process.id} lost its state and acts in group {group} in {show(ballot)}"
                self._findings.violate("amnesiac-vote", text, Focus(process.id, group))
