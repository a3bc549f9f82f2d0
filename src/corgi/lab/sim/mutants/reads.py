"""Mutants of the barriers that write nothing."""

from collections.abc import Callable
from typing import Any

from msgspec import structs

from corgi.base.ids import NodeId, Slot
from corgi.broker.paxos_groups.proposals import Proposals
from corgi.broker.replication.reads import Reads
from corgi.core.paxos.messages import BallotConfirmed, ConfirmBallot
from corgi.core.paxos.replica import Replica
from corgi.lab.sim.mutants.mutant import Change, Mutant
from corgi.lab.sim.run import Options

READS = Options(focus="reads", faults=("hand-over",))


def need_no_majority() -> tuple[object, str, Callable[..., None]]:
    return Reads, "_count_voter", lambda _self, _tenure, question, _voter: setattr(question, "is_answered", True)


def confirm_if(condition: Callable[[Replica, ConfirmBallot], bool]) -> Change:
    def answer(self: Replica, sender: NodeId, message: ConfirmBallot) -> None:
        if condition(self, message):
            self.host.send(sender, BallotConfirmed(self.group, message.ballot, message.origin, message.number))

    return lambda: (Replica, "on_confirm_ballot", answer)


def count_earlier_answers() -> tuple[object, str, Callable[..., Any]]:
    answered_by = Reads._answered_by

    def all_open(self: Reads, message: Any) -> list[Any]:
        return answered_by(self, structs.replace(message, number=self._number))

    return Reads, "_answered_by", all_open


def await_only_the_prefix() -> tuple[object, str, Callable[..., Slot]]:
    return Reads, "_slot_to_await", lambda _self, group, _tenure: group.replica.prefix


def await_no_apply() -> tuple[object, str, Callable[..., bool]]:
    is_applied = Reads._is_applied

    def on_leader(self: Reads, group: Any, question: Any) -> bool:
        return is_applied(self, group, question) if group.replica.tenure else bool(question.is_answered)

    return Reads, "_is_applied", on_leader


def await_no_command() -> tuple[object, str, Callable[..., bool]]:
    return Proposals, "has_resolved", lambda *_: True


def _mutant(rule: str, change: Change, rate: float, check: str = "stale-read") -> Mutant:
    return Mutant(rule, (change,), (check,), rate, READS)


READ_MUTANTS: dict[str, Mutant] = {
    "read-unconfirmed": _mutant("a majority confirms the ballot", need_no_majority, 0.8),
    "read-despite-promise": _mutant(
        "a voter with a higher promise confirms nothing", confirm_if(lambda replica, _: replica.acceptor.voting), 0.8
    ),
    "read-on-lost-disk": _mutant(
        "a node in doubt confirms nothing",
        confirm_if(lambda replica, message: message.ballot >= replica.acceptor.promised),
        0.1,
    ),
    "read-on-old-answer": _mutant("only answers to a later question count", count_earlier_answers, 0.2),
    "read-before-recovery": _mutant("a reader waits for the leader's last slot", await_only_the_prefix, 0.3),
    "read-before-apply": _mutant("a reader waits until it has applied the slot", await_no_apply, 0.5),
    "read-before-own-write": _mutant(
        "a barrier follows its node's commands", await_no_command, 0.8, "read-before-write"
    ),
}
