"""When a Paxos group refuses publishers, and whom it still accepts."""

from types import SimpleNamespace

import pytest

from corgi.base.limits import MIB
from corgi.broker.paxos_groups.backlog import DELAY_S, LIMITED_S, Backlog

HEAVY, LIGHT = 20, 21
STEP_S = 0.05
BATCH = 50_000


class Group:
    """A queue that drains at a given rate."""

    def __init__(self):
        self.time = 100.0
        self.proposals = SimpleNamespace(
            large_bytes=MIB, submitted_bytes=0, pending_bytes=0, bytes_given=0, last_counter=0, is_pending=bool
        )
        self.backlog = Backlog(self.proposals)
        self.refused = 0

    def offer(self, topic, size):
        if not self.backlog.admits(topic, size, self.time):
            self.refused += 1
            return False
        self.proposals.submitted_bytes += size
        self.proposals.pending_bytes += size
        return True

    def run(self, seconds, *, offered, drained):
        for _ in range(round(seconds / STEP_S)):
            for _ in range(round(offered * STEP_S / BATCH)):
                self.offer(HEAVY, BATCH)
            self.time += STEP_S
            self.proposals.pending_bytes = max(0, self.proposals.pending_bytes - int(drained * STEP_S))
            self.backlog.check(self.time)


@pytest.fixture
def overloaded():
    group = Group()
    group.run(20, offered=3e6, drained=1e6)
    return group


def test_overload_leaves_a_short_queue_that_never_runs_empty(overloaded):
    for _ in range(100):
        overloaded.run(STEP_S, offered=3e6, drained=1e6)
        assert 0 < overloaded.proposals.pending_bytes < 1e6 * DELAY_S


def test_light_topic_is_accepted_during_overload(overloaded):
    for _ in range(100):
        overloaded.run(STEP_S, offered=3e6, drained=1e6)
        while overloaded.offer(HEAVY, BATCH):
            pass
        assert overloaded.offer(LIGHT, 100)


def test_many_light_topics_are_bounded_together(overloaded):
    accepted = sum(overloaded.offer(topic, 1_000) for topic in range(100, 5_000))
    assert accepted * 1_000 < 2e6 * DELAY_S


def test_batches_of_one_request_count_before_they_are_submitted(overloaded):
    overloaded.proposals.pending_bytes = 0
    accepted = sum(overloaded.backlog.admits(HEAVY, 300_000, overloaded.time) for _ in range(20))
    assert 1 <= accepted <= 2


def test_refusals_end_once_the_resource_is_fast_again(overloaded):
    overloaded.run(1, offered=3e6, drained=1e9)
    overloaded.refused = 0
    overloaded.run(LIMITED_S + 1, offered=3e6, drained=1e9)
    assert (overloaded.refused, overloaded.backlog.limited_until) == (0, 0)


def test_outage_refuses_nothing():
    group = Group()
    for _ in range(3):
        group.run(1, offered=3e6, drained=1e8)
        group.run(10, offered=3e6, drained=0)
    group.run(2, offered=3e6, drained=1e8)
    assert group.refused == 0


def test_load_below_the_capacity_refuses_nothing():
    group = Group()
    group.run(30, offered=3e6, drained=3.1e6)
    assert group.refused == 0


def test_batches_that_are_never_submitted_refuse_nothing_later(overloaded):
    """A later check may refuse an admitted batch. Nothing is pending then, so ``check`` is not called."""
    overloaded.proposals.pending_bytes = 0
    while overloaded.backlog.admits(HEAVY, 300_000, overloaded.time):
        pass
    assert overloaded.backlog.admits(HEAVY, 300_000, overloaded.time + 2)
