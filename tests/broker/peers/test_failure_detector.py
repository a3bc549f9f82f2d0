"""The failure detector: one node's view of which peers are alive."""

import pytest

from corgi.base.cluster.impairments import Cause
from corgi.base.ids import GroupId, NodeId, Slot, make_ballot
from corgi.base.limits import HEARTBEAT_S
from corgi.broker.peers.failure_detector import FIRST_HEARTBEAT_S, INTERVALS_FORGIVEN, PATIENCE_MAX, FailureDetector
from corgi.core.paxos.node_messages import Heartbeat, Lead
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
    age: int = 5,
    barred: bool = False,
    memory_barred: bool = False,
) -> Heartbeat:
    lead = Lead(GroupId(0), BALLOT, Slot(3), age)
    return Heartbeat(
        number,
        echo,
        clock.wall_ms(),
        disk_ms,
        (lead,),
        barred=barred,
        memory_unfit=memory_barred,
        memory_barred=memory_barred,
    )


def test_silent_peer_is_suspected(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1))
    clock.time += 0.14
    assert detector.linked(PEER)
    clock.time += 0.02
    assert not detector.linked(PEER)
    assert not detector.linked(OTHER), "never connected"


def test_broken_link_is_suspected_at_once(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1))
    detector.lost(PEER)
    assert not detector.linked(PEER)


def test_local_stall_does_not_count_as_peer_silence(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1))
    clock.time += 0.4
    detector.loop_lagged(0.35)
    assert detector.linked(PEER)


def test_quorum_age_is_never_negative_after_a_stall(detector: FailureDetector, clock: TestClock) -> None:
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


def test_timeout_adapts_to_pauses_within_bounds(detector: FailureDetector, clock: TestClock) -> None:
    for number in range(1, 4):
        detector.on_heartbeat(PEER, beat(clock, number))
        clock.time += 0.1
    clock.time += 0.1 * INTERVALS_FORGIVEN - 0.1 - 0.02
    assert detector.linked(PEER), "a pause of 0.1 s was seen before"
    clock.time += 0.15 * PATIENCE_MAX
    assert not detector.linked(PEER)


def test_adapted_timeout_decays(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1))
    clock.time += 0.1
    for number in range(2, 300):
        detector.on_heartbeat(PEER, beat(clock, number))
        clock.time += 0.01
    clock.time += 0.16
    assert not detector.linked(PEER)


def test_quorum_age_follows_the_heartbeat_echo(detector: FailureDetector, clock: TestClock) -> None:
    number = detector.next_heartbeat()
    clock.time += 0.05
    assert detector.quorum_age_s() > 1000
    detector.on_heartbeat(PEER, beat(clock, 1, echo=number))
    assert detector.quorum_age_s() == pytest.approx(0.05, abs=0.002)


def test_constant_latency_does_not_age_the_quorum(detector: FailureDetector, clock: TestClock) -> None:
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


def test_round_estimate_is_negligible_on_a_fast_machine(detector: FailureDetector, clock: TestClock) -> None:
    for number in range(1, 400):
        echo = detector.next_heartbeat()
        clock.time += 0.02  # until the peer's next heartbeat
        detector.on_heartbeat(PEER, beat(clock, number, echo=echo))
        detector.own_disk(0.001)
    assert detector.round_s() == pytest.approx(0.001)
    detector.own_disk(0.3)
    assert detector.round_s() == pytest.approx(0.3), "after a slow sync, the next may be slow too"


def test_reply_also_refreshes_the_quorum(detector: FailureDetector, clock: TestClock) -> None:
    detector.acknowledged(PEER)
    clock.time += 0.03
    assert detector.quorum_age_s() == pytest.approx(0.03)


def test_leader_is_alive_while_it_reports_a_quorum(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1, age=20))
    clock.time += 0.05
    assert detector.leader_age_ms(GroupId(0), BALLOT, self_leads=False) == pytest.approx(70, abs=2)
    detector.on_heartbeat(PEER, beat(clock, 2, age=900))
    assert detector.leader_age_ms(GroupId(0), BALLOT, self_leads=False) == -1
    detector.on_heartbeat(PEER, beat(clock, 3, age=-1))
    assert detector.leader_age_ms(GroupId(0), BALLOT, self_leads=False) == -1


def test_detector_explains_why_a_leader_is_suspected(detector: FailureDetector, clock: TestClock) -> None:
    group = GroupId(0)

    def why() -> str:
        return detector.doubt(PEER, group, BALLOT)[0]

    detector.on_heartbeat(PEER, beat(clock, 1, age=-1))
    assert why() == "word"
    detector.on_heartbeat(PEER, beat(clock, 2, age=900))
    assert why() == "majority"
    detector.on_heartbeat(PEER, beat(clock, 3, disk_ms=10_000))
    for detector.peers[PEER].avoided, expected in ((Cause.DISK_HUNG, "disk"), (Cause.LINK_STALLED, "progress")):
        assert why() == expected
    detector.peers[PEER].avoided = None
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


def test_only_a_peer_that_hears_the_leader_relays(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 1, age=20))
    assert detector.relays(PEER, GroupId(0), BALLOT)
    assert not detector.relays(PEER, GroupId(0), make_ballot(5, OTHER))
    assert not detector.relays(OTHER, GroupId(0), BALLOT)


def test_node_recovering_memory_groups_leads_only_durable_groups(detector: FailureDetector, clock: TestClock) -> None:
    detector.connected(OTHER)
    detector.on_heartbeat(PEER, beat(clock, 1, memory_barred=True))
    detector.on_heartbeat(OTHER, beat(clock, 1))
    assert detector.successors() == [PEER, OTHER]
    assert detector.successors(memory=True) == [OTHER]


def test_reconnected_peer_needs_a_new_heartbeat(detector: FailureDetector, clock: TestClock) -> None:
    detector.on_heartbeat(PEER, beat(clock, 900))
    assert detector.has_all_heartbeats()
    detector.lost(PEER)
    detector.connected(PEER)
    assert not detector.has_all_heartbeats()
    detector.on_heartbeat(PEER, beat(clock, 1))
    assert detector.has_all_heartbeats()


def test_election_does_not_wait_long_for_a_first_heartbeat(detector: FailureDetector, clock: TestClock) -> None:
    assert not detector.has_all_heartbeats()
    clock.time += FIRST_HEARTBEAT_S + 0.01
    assert detector.has_all_heartbeats()


def test_leader_that_hears_nobody_reports_it(detector: FailureDetector, clock: TestClock) -> None:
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


def exchange(detector: FailureDetector, clock: TestClock, seconds: float) -> None:
    """Exchange timely heartbeats with PEER."""
    for _ in range(round(seconds / HEARTBEAT_S)):
        clock.time += HEARTBEAT_S
        number = detector.next_heartbeat()
        detector.on_heartbeat(PEER, beat(clock, number, echo=number))


def patience_s(detector: FailureDetector) -> float:
    return detector.peers[PEER].patience_s


@pytest.mark.parametrize(("stalls", "expected_s"), [(1, 0.15), (2, 0.15), (3, 1.05), (9, 1.05)])
def test_repeated_own_stalls_add_patience(
    detector: FailureDetector, clock: TestClock, stalls: int, expected_s: float
) -> None:
    for _ in range(stalls):
        clock.time += 0.3
        detector.loop_lagged(0.3)
        exchange(detector, clock, 1.0)
    assert patience_s(detector) == pytest.approx(expected_s)
    assert detector.stalls.repeated == (stalls >= 3)
    detector.lost(PEER)
    assert not detector.linked(PEER)


def test_patience_is_capped_and_ends_after_the_stalls(detector: FailureDetector, clock: TestClock) -> None:
    for _ in range(3):
        clock.time += 2.0
        detector.loop_lagged(2.0)
        exchange(detector, clock, 1.0)
    assert patience_s(detector) == pytest.approx(9 * 0.15)
    assert detector.fresh(1_400)
    exchange(detector, clock, 15.0)
    assert patience_s(detector) == pytest.approx(0.15)
    assert not detector.fresh(300)


@pytest.mark.parametrize(("silence_s", "tolerated"), [(0.5, True), (3.0, False)])
def test_only_short_silences_of_a_peer_add_patience(
    detector: FailureDetector, clock: TestClock, silence_s: float, tolerated: bool
) -> None:
    for _ in range(3):
        exchange(detector, clock, 1.0)
        clock.time += silence_s
    exchange(detector, clock, 1.0)
    clock.time += 0.5
    assert detector.linked(PEER) == tolerated


def test_one_long_stall_is_not_a_shortage_of_cpu(detector: FailureDetector, clock: TestClock) -> None:
    detector.loop_lagged(12.0)
    assert detector.stalls.own_share < 0.1
    for _ in range(150):
        clock.time += 0.1
        detector.loop_lagged(0.09)
        detector.next_heartbeat()
    assert detector.stalls.own_share == pytest.approx(0.9, abs=0.07)


def test_a_disk_is_not_blamed_after_the_own_one_was_as_slow(detector: FailureDetector, clock: TestClock) -> None:
    detector.own_disk(12.0)
    detector.own_disk(0.0)
    detector.on_heartbeat(PEER, beat(clock, 1, disk_ms=10_000))
    assert detector.linked(PEER)


def test_a_stalled_loop_is_not_reported_as_a_stuck_disk(detector: FailureDetector) -> None:
    detector.loop_lagged(12.0)
    detector.own_disk(12.25)
    assert detector.own_disk_age_s == 0.25
    detector.own_disk(15.0)
    assert detector.own_disk_age_s == 3.0, "the write is still unfinished"
    detector.own_disk(0.0)
    detector.own_disk(2.0)
    assert detector.own_disk_age_s == 2.0, "the next write gets no allowance"


def test_patience_lasts_while_tolerated_silences_continue(detector: FailureDetector, clock: TestClock) -> None:
    suspected = []
    for _ in range(40):
        exchange(detector, clock, 0.6)
        clock.time += 0.5
        suspected.append(not detector.linked(PEER))
    assert not any(suspected[4:])
