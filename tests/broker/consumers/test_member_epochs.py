"""Member epochs in Kafka's consumer protocol: which assignments are sent, and which reports are trusted."""

import pytest

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.member_epochs import NO_OWNER_EPOCH, UNKNOWN, MemberEpochs

VIRTUAL_WAIT_S = 30.0


def unit(partition: int) -> Unit:
    return TopicId(7), partition, 0


A, B = unit(0), unit(1)


def a_member(**assignment: int) -> MemberEpochs:
    """Return a member in epoch 1 that has confirmed the assignment with serial 10."""
    member = MemberEpochs(0, {})
    units = {{"a": A, "b": B}[name]: owner for name, owner in assignment.items()}
    assert member.next_assignment(10, units, 0.0) == tuple(sorted(units))
    assert member.heard(1, list(units), 0.0, VIRTUAL_WAIT_S) == 10
    assert member.next_assignment(10, None, 0.0) is None
    return member


def test_assignment_is_repeated_until_acknowledged() -> None:
    member = a_member(a=1, b=1)
    assert member.next_assignment(11, {A: 1}, 0.0) == (A,)
    assert member.epoch == 2
    assert member.heard(1, None, 0.0, VIRTUAL_WAIT_S) == UNKNOWN, "the response was lost"
    assert member.next_assignment(11, {A: 1}, 0.0) == (A,)
    assert member.epoch == 2, "an unchanged assignment keeps its epoch"
    assert member.heard(2, None, 0.0, VIRTUAL_WAIT_S) == 11
    assert set(member.held) == {A, B}, "the member has seen the revocation, but not released B yet"
    assert member.next_assignment(11, None, 0.0) == (A,)
    member.heard(2, [B], 0.0, VIRTUAL_WAIT_S)
    assert member.next_assignment(11, None, 0.0) == (A,), "the member has not reported A"
    assert member.heard(2, [A], 0.0, VIRTUAL_WAIT_S) == 11
    assert set(member.held) == {A}
    assert member.next_assignment(11, None, 0.0) is None


def test_member_does_not_own_an_unannounced_unit() -> None:
    member = a_member(a=1)
    member.next_assignment(11, {A: 1, B: 1}, 0.0)
    member.heard(1, None, 0.0, VIRTUAL_WAIT_S)
    assert set(member.held) == {A}


def test_unacknowledged_revocation_times_out() -> None:
    member = a_member(a=1, b=1)
    member.next_assignment(11, {A: 1}, 0.0)
    member.heard(2, None, VIRTUAL_WAIT_S - 1, VIRTUAL_WAIT_S)
    assert set(member.held) == {A, B}
    member.heard(2, None, VIRTUAL_WAIT_S, VIRTUAL_WAIT_S)
    assert set(member.held) == {A}


def test_past_and_future_epochs_are_refused() -> None:
    member = a_member(a=1)
    member.next_assignment(11, {B: 1}, 0.0)
    member.heard(2, [B], 0.0, VIRTUAL_WAIT_S)
    for epoch in (1, 3):
        with pytest.raises(CorgiError) as refused:
            member.heard(epoch, None, 0.0, VIRTUAL_WAIT_S)
        assert refused.value.code == "member-epoch-over"


def test_member_owns_a_unit_until_it_reports_the_release() -> None:
    member = a_member(a=1, b=1)
    member.next_assignment(11, {A: 1}, 0.0)
    member.check(1)
    assert member.holds(B, 1), "the member may commit before it releases the unit"
    member.heard(2, [A], 0.0, VIRTUAL_WAIT_S)
    assert not member.holds(B, 1)
    assert not member.holds(A, 2), "another member owned the unit in between"
    with pytest.raises(CorgiError):
        member.check(1)


def test_revoked_unit_must_be_released_before_reassignment() -> None:
    """The member then resumes from the checkpoint, which may have been reset."""
    member = a_member(a=1, b=1)
    assert member.next_assignment(11, {A: 1, B: 3}, 0.0) == (A,)
    member.heard(2, None, 0.0, VIRTUAL_WAIT_S)
    assert member.next_assignment(11, None, 0.0) == (A,)
    assert member.epoch == 2
    member.heard(2, [A], 0.0, VIRTUAL_WAIT_S)
    assert member.next_assignment(11, None, 0.0) == (A, B)
    assert member.epoch == 3
    assert member.holds(B, 3)
    assert member.heard(3, [A, B], 0.0, VIRTUAL_WAIT_S) == 11


def test_new_coordinator_trusts_the_members_report() -> None:
    member = MemberEpochs(5, {A: 2, B: NO_OWNER_EPOCH})
    assert member.heard(5, [A, B], 0.0, VIRTUAL_WAIT_S) == UNKNOWN
    assert member.holds(A, 2)
    assert member.next_assignment(20, {A: 2, B: 4}, 0.0) == (A,), (
        "B has been reassigned since, and the member may still hold it from before"
    )
    assert member.epoch == 6
