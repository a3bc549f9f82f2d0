"""The failure detector: one node's view of which peers are alive."""

from __future__ import annotations

import pytest

from corgi.base.ids import GroupId, NodeId, Slot, make_ballot
from corgi.base.limits import HEARTBEAT_S
from corgi.broker.election.failure_detector import DISK_PATIENCE, GAPS_FORGIVEN, PATIENCE_MAX, FailureDetector
from corgi.paxos.messages import Heartbeat, Lead
from memory_cluster import TestClock

ME, PEER, OTHER = NodeId(1), NodeId(2), NodeId(3)
BALLOT = make_ballot(4, PEER)


@pytest.fixture
def clock() -> TestClock:
    return TestClock()


@pytest.fixture
def detector(clock: TestClock) -> FailureDetector:
    detector = FailureDetector(ME, (ME, PEER, OTHER), 0.15, clock)
    detector.connected(PEER)
    return detector


def beat(
    clock: TestClock,
    number: int,
    *,
    echo: int = 0,
    disk_ms: int = 0,
    skew_ms: int = 0,
    age: int = 5,
    barred: bool = False,
    memory_barred: bool = False,
) -> Heartbeat:
    lead = Lead(GroupId(0), BALLOT, Slot(3), age)
    return Heartbeat(
        number,
        echo,
        clock.wall_ms() + skew_ms,
        disk_ms,
        (lead,),
        barred=barred,
        memory_unfit=memory_barred,
        memory_barred=memory_barred,
    )


def test_silence_makes_suspicious(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1))
    clock.time += 0.14
    assert detector.linked(PEER)
    clock.time += 0.02
    assert not detector.linked(PEER)
    assert not detector.linked(OTHER), "never connected"


def test_a_broken_link_needs_no_silence(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1))
    detector.lost(PEER)
    assert not detector.linked(PEER)


def test_own_lag_is_not_their_silence(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1))
    clock.time += 0.4
    detector.loop_lagged(0.35)
    assert detector.linked(PEER)


def test_own_lag_makes_no_majority_of_the_future(detector: FailureDetector, clock: TestClock) -> None:
    """The event loop stalls, a heartbeat is read, and only then does the timer report the stall.

    The quorum age must not become negative, because a negative age announces that the node no longer leads.
    """
    number = detector.next_heartbeat()
    clock.time += 0.4
    detector.on_heartbeat(PEER, beat(clock, 1, echo=number))
    clock.time += 0.01
    detector.loop_lagged(7200.0)
    assert detector.quorum_age_s() == 0.0
    assert detector.leader_age_ms(GroupId(0), make_ballot(4, ME), self_leads=True) == 0
    clock.time += 0.4 * PATIENCE_MAX
    assert not detector.linked(PEER), "the timeout runs again after the stall"


def test_a_peer_that_pauses_gets_patience_within_bounds(detector: FailureDetector, clock: TestClock) -> None:
    for number in range(1, 4):
        detector.on_heartbeat(PEER, beat(clock, number))
        clock.time += 0.1
    clock.time += 0.1 * GAPS_FORGIVEN - 0.1 - 0.02
    assert detector.linked(PEER), "a pause of 0.1 s was seen before"
    clock.time += 0.15 * PATIENCE_MAX
    assert not detector.linked(PEER)


def test_patience_is_forgotten(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1))
    clock.time += 0.1
    for number in range(2, 300):
        detector.on_heartbeat(PEER, beat(clock, number))
        clock.time += 0.01
    clock.time += 0.16
    assert not detector.linked(PEER)


def test_a_stuck_disk_is_suspected_only_while_the_own_one_moves(detector: FailureDetector, clock: TestClock) -> None:
    stuck_ms = int(0.15 * DISK_PATIENCE * 1000) + 1
    detector.on_heartbeat(PEER, beat(clock, 1, disk_ms=stuck_ms - 1))
    assert detector.linked(PEER), "a sync may be slow"
    detector.on_heartbeat(PEER, beat(clock, 2, disk_ms=stuck_ms))
    assert not detector.linked(PEER)
    detector.own_disk(stuck_ms / 1000 - 0.01)
    assert detector.linked(PEER)


def test_the_age_of_the_quorum_is_that_of_the_echo(detector: FailureDetector, clock: TestClock) -> None:
    number = detector.next_heartbeat()
    clock.time += 0.05
    assert detector.quorum_age_s() > 1000
    detector.on_heartbeat(PEER, beat(clock, 1, echo=number))
    assert detector.quorum_age_s() == pytest.approx(0.05, abs=0.002)


def test_a_way_that_is_always_long_makes_no_majority_old(detector: FailureDetector, clock: TestClock) -> None:
    """The round trip takes 250 ms, and a heartbeat is sent every 30 ms."""
    sent = []
    for number in range(1, 400):
        sent.append((detector.next_heartbeat(), clock.time))
        echoed = [beaten for beaten, at in sent if at <= clock.time - 0.25]
        detector.on_heartbeat(PEER, beat(clock, number, echo=max(echoed, default=0)))
        clock.time += 0.03
    assert detector.quorum_age_s() < 0.05
    assert detector.round_s() == pytest.approx(0.25 - HEARTBEAT_S, abs=0.03)
    clock.time += 0.3
    assert detector.quorum_age_s() > 0.3, "time without heartbeats counts in full"


def test_a_round_takes_no_time_worth_telling_on_a_quick_machine(detector: FailureDetector, clock: TestClock) -> None:
    for number in range(1, 400):
        echo = detector.next_heartbeat()
        clock.time += 0.02  # until the peer's next heartbeat
        detector.on_heartbeat(PEER, beat(clock, number, echo=echo))
        detector.own_disk(0.001)
    assert detector.round_s() == pytest.approx(0.001)
    detector.own_disk(0.3)
    assert detector.round_s() == pytest.approx(0.3), "after a slow sync, the next may be slow too"


def test_an_answer_vouches_for_the_quorum_too(detector: FailureDetector, clock: TestClock) -> None:
    detector.acknowledged(PEER)
    clock.time += 0.03
    assert detector.quorum_age_s() == pytest.approx(0.03)


def test_a_leader_lives_as_long_as_it_tells_of_a_quorum(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1, age=20))
    clock.time += 0.05
    assert detector.leader_age_ms(GroupId(0), BALLOT, self_leads=False) == pytest.approx(70, abs=2)
    detector.on_heartbeat(PEER, beat(clock, 2, age=900))
    assert detector.leader_age_ms(GroupId(0), BALLOT, self_leads=False) == -1
    detector.on_heartbeat(PEER, beat(clock, 3, age=-1))
    assert detector.leader_age_ms(GroupId(0), BALLOT, self_leads=False) == -1


def test_it_can_be_told_why_a_leader_is_not_taken_for_alive(detector: FailureDetector, clock: TestClock) -> None:
    group = GroupId(0)

    def why() -> str:
        return detector.doubt(PEER, group, BALLOT)[0]

    detector.on_heartbeat(PEER, beat(clock, 1, age=-1))
    assert why() == "word"
    detector.on_heartbeat(PEER, beat(clock, 2, age=900))
    assert why() == "majority"
    detector.on_heartbeat(PEER, beat(clock, 3, disk_ms=10_000))
    assert why() == "disk"
    clock.time += 1.0
    detector.on_heartbeat(PEER, beat(clock, 4))
    clock.time += 1.0
    assert why() == "silence"
    detector.lost(PEER)
    assert why() == "link"


def test_an_overtaken_heartbeat_is_ignored(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 5, age=20))
    detector.on_heartbeat(PEER, beat(clock, 4, age=-1))
    assert detector.leader_age_ms(GroupId(0), BALLOT, self_leads=False) >= 0


def test_who_relays(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1, age=20))
    assert detector.relays(PEER, GroupId(0), BALLOT)
    assert not detector.relays(PEER, GroupId(0), make_ballot(5, OTHER))
    assert not detector.relays(OTHER, GroupId(0), BALLOT)


def test_clocks_far_apart_are_not_trusted(detector: FailureDetector, clock: TestClock) -> None:
    detector.connected(OTHER)
    detector.on_heartbeat(PEER, beat(clock, 1, skew_ms=60_000))
    detector.on_heartbeat(OTHER, beat(clock, 1, skew_ms=60_100))
    assert not detector.clock_trusted()
    detector.on_heartbeat(OTHER, beat(clock, 2, skew_ms=10))
    detector.on_heartbeat(PEER, beat(clock, 2, skew_ms=-10))
    assert detector.clock_trusted()


@pytest.mark.parametrize("clocks_ms", [(0, -61_000, -81_000), (0, 7_000, 60_000), (0, 60_000, 60_100)])
def test_if_nobody_near_the_median_may_lead_the_nearest_does(clock: TestClock, clocks_ms: tuple[int, ...]) -> None:
    """The node with the median clock is recovering, and is itself waiting for a leader."""
    trusted = []
    barred = sorted(clocks_ms)[1]
    for mine in clocks_ms:
        detector = FailureDetector(ME, (ME, PEER, OTHER), 0.15, clock)
        for peer, other in zip((PEER, OTHER), [other for other in clocks_ms if other != mine], strict=True):
            detector.connected(peer)
            detector.on_heartbeat(peer, beat(clock, 1, skew_ms=other - mine, barred=other == barred))
        if mine != barred and detector.clock_trusted():
            trusted.append(mine)
    assert trusted == [min((other for other in clocks_ms if other != barred), key=lambda other: abs(other - barred))]


def test_who_recovers_memory_groups_leads_none_of_them_and_all_others(
    detector: FailureDetector, clock: TestClock
) -> None:
    detector.connected(OTHER)
    detector.on_heartbeat(PEER, beat(clock, 1, skew_ms=17_000, memory_barred=True))
    detector.on_heartbeat(OTHER, beat(clock, 1, skew_ms=77_000))
    assert not detector.clock_trusted()
    assert detector.clock_trusted(memory=True)
    assert detector.successors() == [PEER, OTHER]
    assert detector.successors(memory=True) == [OTHER]
    detector.on_heartbeat(PEER, beat(clock, 2, skew_ms=17_000))
    assert not detector.clock_trusted(memory=True)


def test_a_restarted_peer_is_listened_to_first(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 900))
    assert detector.has_all_heartbeats()
    detector.lost(PEER)
    detector.connected(PEER)
    assert not detector.has_all_heartbeats()
    detector.on_heartbeat(PEER, beat(clock, 1))
    assert detector.has_all_heartbeats()


def test_a_leader_that_is_heard_and_hears_nobody_tells_so_itself(detector: FailureDetector, clock: TestClock) -> None:
    group = GroupId(0)
    assert not detector.reports_stale_quorum(PEER, group, BALLOT), "no heartbeat yet; timeouts are checked elsewhere"
    detector.on_heartbeat(PEER, beat(clock, 1, age=299))
    assert not detector.reports_stale_quorum(PEER, group, BALLOT)
    detector.on_heartbeat(PEER, beat(clock, 2, age=300))
    assert detector.reports_stale_quorum(PEER, group, BALLOT)
    assert detector.linked(PEER)
    assert not detector.reports_stale_quorum(PEER, group, make_ballot(5, PEER)), "the report was for an earlier ballot"
    detector.on_heartbeat(PEER, beat(clock, 3, age=-1))
    assert not detector.reports_stale_quorum(PEER, group, BALLOT), "not leading is reported separately"
