"""A candidate's handling of a promise that arrives in several chunks, possibly more than once."""

from typing import Any

import pytest

from corgi.base.cluster.command import Buffer, encode_value
from corgi.base.ids import GroupId, NodeId, Slot, make_ballot
from corgi.base.limits import PROMISE_CHUNK_BYTES
from corgi.core.paxos.acceptor import Acceptor, Vote
from corgi.core.paxos.leader import Candidate, Undecided
from corgi.core.paxos.messages import Promise
from corgi.core.paxos.quorum import Members
from idle_links import IdleLinks

ME, VOTER, OTHER = NodeId(1), NodeId(2), NodeId(3)
OLD, NEW = make_ballot(1, OTHER), make_ballot(2, ME)
VALUE = encode_value(0, [bytes(PROMISE_CHUNK_BYTES // 4)])
Chunk = tuple[Promise, memoryview]


class Voter(IdleLinks):
    """An acceptor with open votes in slots 1 to 10, which sends three votes per chunk."""

    def __init__(self) -> None:
        self._sent: list[Chunk] = []
        self._acceptor = Acceptor(GroupId(0), VOTER, self)  # type: ignore[arg-type]
        self._acceptor.votes = {Slot(slot): Vote(OLD, VALUE, durable=True) for slot in range(1, 11)}

    def now(self) -> float:
        return 0.0

    def send(self, _: NodeId, message: Any, payload: Buffer = b"") -> None:
        self._sent.append((message, memoryview(payload)))

    def answer(self, prefix: int) -> list[Chunk]:
        """Return the chunks of the promise when the slots up to ``prefix`` are known to be chosen."""
        for slot in range(1, prefix + 1):
            self._acceptor.forget_chosen(Slot(slot))
        self._sent = []
        self._acceptor.send_promise(NEW, Slot(prefix), Slot(-1))
        return self._sent


def candidate(prefix: int) -> Candidate:
    found = Candidate(NEW, Slot(1), Members([ME, VOTER, OTHER]), forced=False, now=0.0)
    found.own_promise(ME, Slot(prefix), {})
    return found


def heard(found: Candidate, chunks: list[Chunk]) -> None:
    for message, payload in chunks:
        found.on_promise(VOTER, message, payload)


def proposed_again(found: Candidate, prefix: int) -> list[int]:
    """Return the slots that the candidate plans to re-propose, and assert that none is treated as a gap."""
    plan = found.plan(Slot(prefix), lambda: b"")
    assert not isinstance(plan, Undecided)
    assert not any(gap for _, _, gap in plan)
    return [slot for slot, _, _ in plan]


@pytest.mark.parametrize("taken", [1, 2, 3])
def test_chunks_of_different_promises_are_not_combined(taken: int) -> None:
    """Slots chosen between two answers are omitted from the second, so equal chunk numbers can hold different votes."""
    voter = Voter()
    first, second = voter.answer(prefix=0), voter.answer(prefix=4)
    assert (len(first), len(second)) == (4, 2)
    found = candidate(prefix=4)
    heard(found, [*first[:taken], second[-1]])
    assert not found.has_quorum()
    heard(found, second)
    assert found.has_quorum()
    assert proposed_again(found, 4) == [5, 6, 7, 8, 9, 10]


def test_truncated_promise_does_not_spoil_a_shorter_one() -> None:
    """The link broke during the first answer. The second answer has fewer chunks than had already arrived."""
    voter = Voter()
    first, second = voter.answer(prefix=0), voter.answer(prefix=4)
    found = candidate(prefix=4)
    heard(found, first[:3])
    heard(found, second)
    assert found.has_quorum()


def test_identical_promises_may_complete_each_other() -> None:
    """Chunks of identical answers are interchangeable, so the second answer supplies what the first one lost."""
    voter = Voter()
    first, second = voter.answer(prefix=0), voter.answer(prefix=0)
    found = candidate(prefix=0)
    heard(found, [first[0], first[2], first[3]])
    assert not found.has_quorum()
    heard(found, second[:2])
    assert found.has_quorum()
    assert proposed_again(found, 0) == list(range(1, 11))


@pytest.mark.parametrize(
    ("promised", "removed", "wins"), [({1, 2}, set(), False), ({1, 2}, {3}, True), ({1}, {2, 3}, False)]
)
def test_lossy_promises_need_a_majority_with_every_member_that_was_not_removed(promised, removed, wins) -> None:
    candidate = Candidate(NEW, Slot(1), Members((ME, VOTER, OTHER)), forced=False, now=0.0)
    candidate.removed = removed.__contains__
    for node in promised:
        candidate.on_promise(node, Promise(GroupId(0), NEW, Slot(0), (), 0, True, Slot(-1), 7), memoryview(b""))
    assert candidate.has_quorum() == wins
