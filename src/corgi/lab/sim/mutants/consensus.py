"""Mutants of consensus: votes, promises, ballots, leadership and deduplication."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.base.cluster.command import VALUE_HEADER_BYTES, Buffer
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, ballot_node
from corgi.broker.node.forwarding import Forwarding
from corgi.broker.node.paxos_host import PaxosHost
from corgi.broker.paxos_groups.forwarded import ForwardedCommands
from corgi.core.paxos.acceptor import Acceptor
from corgi.core.paxos.leader import Candidate, _Chunks
from corgi.core.paxos.learner import Learner
from corgi.core.paxos.messages import Accepted, Forward, Promise
from corgi.core.paxos.proposer import Proposer
from corgi.core.paxos.quorum import Members
from corgi.core.paxos.replica import Replica
from corgi.core.state import group_state
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.producers import Producer
from corgi.lab.sim.mutants.mutant import PLAIN, SAFETY, Mutant


def vote_before_durable() -> tuple[object, str, Callable[..., Any]]:
    accept = Acceptor.accept

    def at_once(self: Acceptor, ballot: Ballot, slot: Slot, value: Buffer, prefix: Slot, **named: bool) -> None:
        accept(self, ballot, slot, value, prefix, **named)
        if ballot_node(ballot) != self.me:
            self.host.send(ballot_node(ballot), Accepted(self.group, ballot, slot))

    return Acceptor, "accept", at_once


def quorum_minus_one() -> tuple[object, str, Callable[..., Any]]:
    def fewer(self: Members, mask: int) -> bool:
        return mask.bit_count() >= self.majority - 1

    return Members, "has_majority", fewer


def skip_noops() -> tuple[object, str, Callable[..., Any]]:
    propose = Proposer._propose

    def unfilled(self: Proposer, tenure: Any, value: Buffer, on_own_disk: Callable[[], None] | None = None) -> Slot:
        if len(value) > VALUE_HEADER_BYTES:
            return propose(self, tenure, value, on_own_disk)
        slot: Slot = tenure.open(value)
        del tenure.flights[slot]
        return slot

    return Proposer, "_propose", unfilled


def forget_outcomes() -> tuple[object, str, Callable[..., Any]]:
    command = Machine._command

    def forgetful(self: Machine, *args: Any) -> Any:
        for window in self.windows.values():
            window.outcomes.clear()
        return command(self, *args)

    return Machine, "_command", forgetful


def take_every_copy() -> tuple[object, str, Callable[..., Any]]:
    put = ForwardedCommands.put

    def forgetful(self: ForwardedCommands, command: Buffer, ballot: Ballot, now: float) -> bool:
        self.accepted.clear()
        return put(self, command, ballot, now)

    return ForwardedCommands, "put", forgetful


def forget_sequences() -> tuple[object, str, Callable[..., Any]]:
    def credulous(known: Producer | None, epoch: int, *_: object, **__: object) -> tuple[None, Producer]:
        return None, known or Producer(epoch)

    return group_state, "judge", credulous


def noop_below_a_prefix() -> tuple[object, str, Callable[..., Any]]:
    on_promise = Candidate.on_promise

    def ignorant(self: Candidate, sender: NodeId, message: Promise, payload: memoryview) -> None:
        on_promise(self, sender, message, payload)
        self.prefix = Slot(0)

    return Candidate, "on_promise", ignorant


def count_half_a_promise() -> tuple[object, str, Callable[..., Any]]:
    def hasty(self: _Chunks, message: Promise, payload: memoryview) -> bool:
        self.by_number[message.chunk] = (message, payload)
        return True

    return _Chunks, "add", hasty


def adopt_the_lowest() -> tuple[object, str, Callable[..., Any]]:
    def wrong(self: Candidate, slot: Slot) -> bytes | None:
        reported = self.votes.get(slot, {})
        return next((reported[ballot].value for ballot in sorted(reported) if reported[ballot].value is not None), None)

    return Candidate, "_value", wrong


def apply_past_a_gap() -> tuple[object, str, Callable[..., Any]]:
    def hasty(self: Learner, ballot: Ballot, index: Slot, source: NodeId, **_: bool) -> None:
        while self.prefix < index:
            slot = Slot(self.prefix + 1)
            vote = self.acceptor.votes.get(slot)
            if vote is None or vote.ballot != ballot or vote.value is None:
                self.prefix = slot
            else:
                self.choose(slot, vote.value)

    return Learner, "commit", hasty


def commit_in_any_ballot() -> tuple[object, str, Callable[..., Any]]:
    def credulous(self: Learner, ballot: Ballot, index: Slot, source: NodeId, **_: bool) -> None:
        while (
            self.prefix < index
            and (vote := self.acceptor.votes.get(Slot(self.prefix + 1))) is not None
            and vote.value is not None
        ):
            self.choose(Slot(self.prefix + 1), vote.value)
        if self.prefix < index:
            self.request(source, index)

    return Learner, "commit", credulous


def commit_what_was_learned() -> tuple[object, str, Callable[..., Any]]:
    take = Learner._take

    def unworried(self: Learner, slot: Slot, value: bytes) -> Ballot:
        take(self, slot, value)
        return Ballot(0)

    return Learner, "_take", unworried


def deaf_to_higher_ballots() -> tuple[object, str, Callable[..., Any]]:
    on_heartbeat_entry = Replica.on_heartbeat_entry

    def deaf(self: Replica, sender: NodeId, ballot: Ballot, prefix: Slot, *, lives: bool) -> bool:
        if self.tenure is not None:
            ballot = min(ballot, self.tenure.ballot)
        return on_heartbeat_entry(self, sender, ballot, prefix, lives=lives)

    return Replica, "on_heartbeat_entry", deaf


def propose_any_forward() -> tuple[object, str, Callable[..., Any]]:
    forward = Forwarding._forward

    def greedy(self: Forwarding, sender: NodeId, message: Forward, payload: memoryview) -> None:
        tenure = self._ctx.groups[message.group].replica.tenure
        if tenure is not None:
            message = Forward(message.group, tenure.ballot, message.hops)
        forward(self, sender, message, payload)

    return Forwarding, "_forward", greedy


def read_another_group() -> tuple[object, str, Callable[..., Any]]:
    chosen = PaxosHost.chosen

    def curious(self: PaxosHost, group: GroupId, slot: Slot, value: Buffer) -> None:
        machine = self._ctx.groups[group].machine
        machine.producers_expired_below = max(machine.producers_expired_below, self._ctx.groups[0].machine.applied)
        chosen(self, group, slot, value)

    return PaxosHost, "chosen", curious


ROUGH = replace(PLAIN, rough=True, faults=("mumble", "kill-in-flight", "isolate", "split"))
GAPS = replace(PLAIN, rough=True, faults=("mumble",))
LAGGARDS = replace(PLAIN, faults=("power-all", "isolate", "kill"))
# Leaders that take a fresh ballot beside their followers.
COMEBACKS = replace(PLAIN, rough=False, faults=("isolate", "split"))
SPLITS = replace(PLAIN, nodes=5, faults=("split", "isolate", "one-way"))

CONSENSUS_MUTANTS: dict[str, Mutant] = {
    "vote-before-durable": Mutant(
        "an accept is answered after it is durable", (vote_before_durable,), ("answer-not-durable",)
    ),
    "quorum-minus-one": Mutant("a quorum is a majority", (quorum_minus_one,), SAFETY),
    "skip-noops": Mutant("gaps are filled", (skip_noops,), ("stuck", "no-progress"), rate=0.1, options=GAPS),
    "no-command-deduplication": Mutant(
        "a command is applied once",
        (forget_outcomes, take_every_copy),  # leaders drop most duplicates earlier
        ("duplicate", *SAFETY),
        rate=0.2,
        options=replace(ROUGH, short=True),
    ),
    "no-sequence-deduplication": Mutant(
        "a batch of a producer is stored once, in order",
        (forget_sequences,),
        ("duplicate", "nonmonotonic-send", "send-gap"),
    ),
    "noop-below-prefix": Mutant(
        "nothing is proposed at or below a peer's chosen prefix",
        (noop_below_a_prefix,),
        SAFETY,
        rate=0.38,
        options=LAGGARDS,
    ),
    "half-a-promise": Mutant(
        "a promise counts only when all its parts have arrived",
        (count_half_a_promise,),
        SAFETY,
        rate=0.1,
        options=replace(LAGGARDS, short=True),
    ),
    "adopt-wrong-value": Mutant(
        "the value of the highest ballot is proposed again", (adopt_the_lowest,), SAFETY, rate=0.18, options=ROUGH
    ),
    "apply-past-gap": Mutant(
        "slots are applied in order", (apply_past_a_gap,), ("node-failed", "left-waiting", *SAFETY)
    ),
    "commit-in-any-ballot": Mutant(
        "a commit index counts for votes of its own ballot", (commit_in_any_ballot,), SAFETY, rate=0.73, options=ROUGH
    ),
    "commit-what-was-learned": Mutant(
        "a leader that learns another value than it proposed steps down",
        (commit_what_was_learned, deaf_to_higher_ballots),  # heartbeats usually reveal the higher ballot first
        ("false-commit", "linearizability", "stuck", *SAFETY),
        rate=0.21,
        options=SPLITS,
    ),
    "forward-in-two-ballots": Mutant(
        "a forward is proposed in the ballot that it names",
        (propose_any_forward,),
        ("forward-out-of-ballot",),
        rate=0.4,
        options=COMEBACKS,
    ),
    "other-groups-state": Mutant(
        "apply reads its own group only", (read_another_group,), ("linearizability", *SAFETY), rate=0.5
    ),
}
