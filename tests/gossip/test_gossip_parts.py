"""The components of a gossip member in isolation: probes, suspicions, rumours, and their byte budget."""

import pytest

from corgi.base.cluster.gossip import RUMOURS_MAX, Rumour, Status
from corgi.base.ids import NodeId
from corgi.base.limits import GOSSIP_BYTES_S
from corgi.core.gossip.probes import ANSWER_S, DOUBT_MAX, FAIL_S, Probes, Step
from corgi.core.gossip.rumours import PACKET_BYTES, RUMOUR_BYTES, Rumours
from corgi.core.gossip.suspicions import Suspicions, timeout_s
from corgi.lab.sim.world import World

ME = NodeId(1)
OTHERS = [NodeId(node) for node in range(2, 12)]


def probes() -> Probes:
    return Probes(World(1).stream("probes"))


def test_every_member_is_probed_once_per_round() -> None:
    one = probes()
    targets = [one.turn(OTHERS) or 0 for _ in range(3 * len(OTHERS))]
    rounds = [targets[at : at + len(OTHERS)] for at in range(0, len(targets), len(OTHERS))]
    assert [sorted(found) for found in rounds] == [OTHERS] * 3
    assert rounds[0] != rounds[1]


def test_silent_member_is_probed_indirectly_then_suspected() -> None:
    one = probes()
    question = one.start(OTHERS[0], 0.0)
    assert one.overdue(ANSWER_S - 0.01, heard_at=1.0) == []
    assert one.overdue(ANSWER_S, heard_at=1.0) == [(question, OTHERS[0], Step.ASK_OTHERS)]
    assert one.overdue(FAIL_S - 0.01, heard_at=1.0) == []
    assert one.overdue(FAIL_S, heard_at=1.0) == [(question, OTHERS[0], Step.ACCUSE)]
    assert one.overdue(9.0, heard_at=1.0) == []


def test_local_stall_causes_no_suspicion() -> None:
    one = probes()
    question = one.start(OTHERS[0], 0.0)
    one.extend_after_stall(30.0)
    assert one.overdue(30.1, heard_at=0.0) == []
    one.answered(question)
    assert one.overdue(99.0, heard_at=0.0) == []


def test_isolated_member_doubts_itself_until_answered() -> None:
    one = probes()
    now = 0.0
    for _ in range(20):
        now += 100.0
        one.start(OTHERS[0], now)
        one.overdue(now + 50.0, heard_at=0.0)
    assert one.doubt == DOUBT_MAX
    question = one.start(OTHERS[0], now + 100.0)
    assert one.overdue(now + 100.0 + FAIL_S * DOUBT_MAX, heard_at=0.0) == [(question, OTHERS[0], Step.ASK_OTHERS)]
    one.answered(question)
    assert one.doubt == DOUBT_MAX - 1


def test_late_reply_raises_self_doubt() -> None:
    one = probes()
    question = one.start(OTHERS[0], 0.0)
    one.overdue(FAIL_S, heard_at=FAIL_S)
    one.answered(question)
    assert one.doubt == 1


def test_further_accusers_shorten_a_suspicion_and_a_large_cluster_has_more_time() -> None:
    waits = [timeout_s(accusers, 200) for accusers in (1, 2, 3, 4, 5)]
    assert waits == sorted(waits, reverse=True)
    assert waits[0] == pytest.approx(5 * waits[3])
    assert waits[3] == waits[4]
    assert timeout_s(1, 2) < timeout_s(1, 3), "with two members, no third can confirm the suspicion"
    assert timeout_s(4, 20) < timeout_s(4, 2_000)


def test_a_suspicion_counts_each_accuser_once_and_only_of_its_incarnation() -> None:
    one = Suspicions()
    assert one.accused(ME, 5, NodeId(2), now=0.0)
    assert not one.accused(ME, 5, NodeId(2), now=1.0)
    assert not one.accused(ME, 4, NodeId(3), now=1.0)
    assert one.accused(ME, 5, NodeId(3), now=1.0)
    assert one.accusers(ME) == {2, 3}
    assert one.accused(ME, 6, NodeId(4), now=2.0)
    assert one.accusers(ME) == {4}
    assert one.expired(2.0 + timeout_s(1, 200) - 0.1, 200) == []
    assert one.expired(2.0 + timeout_s(1, 200), 200) == [(ME, 6)]
    assert one.over(ME) == {4}
    assert one.expired(99.0, 200) == []


def test_the_newest_rumour_on_a_node_goes_first_and_all_end() -> None:
    one = Rumours()
    one.earn(1.0)
    other, alive = Rumour(OTHERS[0], 0, Status.DEAD, ME), Rumour(ME, 1, Status.ALIVE, ME)
    one.put(Rumour(ME, 0, Status.DEAD, OTHERS[0]), 5)
    one.put(other, 2)
    one.put(alive, 1)
    assert [one.pick() for _ in range(3)] == [(alive, other), (other,), ()]


def test_gossip_respects_its_byte_limit() -> None:
    one, counts = Rumours(), []
    for node in range(200):
        one.put(Rumour(NodeId(node + 1), 0, Status.DEAD, ME), 1_000)
    for _ in range(100):
        one.earn(0.2)
        counts += [len(one.pick()) for _ in range(3)]
    assert len(counts) * PACKET_BYTES + sum(counts) * RUMOUR_BYTES == pytest.approx(20 * GOSSIP_BYTES_S, rel=0.05)
    assert max(counts) == RUMOURS_MAX
