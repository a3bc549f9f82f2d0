"""Mutants of replica set changes."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from corgi.base.cluster.command import Buffer
from corgi.base.ids import NodeId, Slot
from corgi.broker.membership.balance import Weights
from corgi.broker.membership.replica_sets import ReplicaSets
from corgi.core.paxos.leader import Tenure
from corgi.core.paxos.proposer import Proposer
from corgi.core.paxos.replica import Replica
from corgi.lab.sim.mutants.mutant import PLAIN, SAFETY, Mutant
from corgi.lab.sim.run import Options


def count_observers() -> tuple[object, str, Callable[..., Any]]:
    vote = Tenure.vote

    def generous(self: Tenure, node: NodeId, slot: Slot) -> bool:
        if node not in self.members.bit and (flight := self.flights.get(slot)) is not None:
            flight.mask |= 1 << 16 + node
        return vote(self, node, slot)

    return Tenure, "vote", generous


def lead_on_with_the_old_set() -> tuple[object, str, Callable[..., Any]]:
    def unmoved(self: Replica) -> None:
        if self.proposer.tenure is not None:
            self.proposer.tenure.changing = False

    return Replica, "_end_ballot", unmoved


def forget_who_votes() -> tuple[object, str, Callable[..., Any]]:
    decided = Replica.set_decided

    def forgetful(self: Replica, members: Any, slot: Slot) -> None:
        before = self.proposer.members
        decided(self, members, slot)
        self.proposer.members = before

    return Replica, "set_decided", forgetful


def lead_before_the_epoch() -> tuple[object, str, property]:
    return Replica, "leading", property(lambda self: self.tenure is not None)


def _change_at_once(when: Callable[[Tenure], bool]) -> tuple[object, str, Callable[..., Any]]:
    change_set = Proposer.change_set

    def hasty(self: Proposer, value: Buffer) -> bool:
        if self.tenure is None or not when(self.tenure):
            return change_set(self, value)
        self.tenure.changing = True
        self.propose(value)
        return True

    return Proposer, "change_set", hasty


def change_before_the_epoch() -> tuple[object, str, Callable[..., Any]]:
    return _change_at_once(lambda tenure: tenure.proposes and tenure.epoch_slot in tenure.flights)


def change_twice() -> tuple[object, str, Callable[..., Any]]:
    return _change_at_once(lambda tenure: tenure.changing)


def add_without_a_promise() -> tuple[object, str, Callable[..., Any]]:
    return ReplicaSets, "_request_promise", lambda *_: True


def ignore_loads() -> tuple[object, str, Callable[..., Any]]:
    return Weights, "significant", lambda _: Weights()


OUT_OF_TURN = ("change-out-of-turn", *SAFETY)
SETS = replace(
    PLAIN, sets=True, operator=False, rough=True, faults=("kill", "kill-in-flight", "isolate", "split", "mumble")
)
VOTERS = Options(focus="voters", faults=("cut",))
GROWTH = Options(focus="growth", faults=("hand-over",))

REPLICA_SET_MUTANTS: dict[str, Mutant] = {
    "change-before-epoch": Mutant(
        "a leader changes the set when its epoch record is chosen",
        (lead_before_the_epoch, change_before_the_epoch),
        OUT_OF_TURN,
        0.3,
        SETS,
    ),
    "two-changes-open": Mutant("one change of a set at a time", (change_twice,), OUT_OF_TURN, 0.3, SETS),
    "observer-votes": Mutant("an observer's vote does not count", (count_observers,), SAFETY, options=SETS),
    "old-set-leads-on": Mutant("a ballot has one replica set", (lead_on_with_the_old_set,), OUT_OF_TURN, options=SETS),
    "old-set-prepares": Mutant(
        "a ballot is prepared by the last set", (forget_who_votes,), ("node-failed", *SAFETY), options=SETS
    ),
    "voter-without-promise": Mutant(
        "a learner is added only after its promise", (add_without_a_promise,), ("voter-without-copy",), 0.4, VOTERS
    ),
    "balance-by-count": Mutant("groups are weighed by their load", (ignore_loads,), ("unbalanced",), 0.3, GROWTH),
}
