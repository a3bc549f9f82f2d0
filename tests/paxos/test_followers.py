"""Replication from a leader to its followers: ordering, the send window, and retransmission of overdue Accepts."""

import weakref
from typing import Any

import pytest

from corgi.base.cluster.command import Buffer
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.limits import HEDGE_S, RETRANSMIT_S
from corgi.core.paxos.followers import Followers
from corgi.core.paxos.leader import Tenure
from corgi.core.paxos.messages import Accept, Commit
from corgi.core.paxos.quorum import Members
from idle_links import IdleLinks

ME, FAST, SLOW = NodeId(1), NodeId(2), NodeId(3)
MEMBERS = Members((ME, FAST, SLOW))


class FollowersFixture(IdleLinks):
    """A leader without a node. ``sent`` records the slots of the Accepts sent to each peer."""

    def __init__(self) -> None:
        self.time = 100.0
        self.sent: dict[NodeId, list[int]] = {FAST: [], SLOW: []}
        self.commits: list[tuple[NodeId, int]] = []
        self.unlinked: set[NodeId] = set()
        self.spares: set[NodeId] = set()
        self.active: set[GroupId] = set()
        self.hedges: dict[GroupId, float] = {}
        self.spared_bytes = 1000
        self.unhurried: list[tuple[NodeId, int]] = []
        self.tenure = Tenure(Ballot(7), MEMBERS, Slot(1))
        self.followers = Followers(GroupId(0), ME, MEMBERS, self)  # type: ignore[arg-type]
        self.followers.window_bytes = 100
        self.followers.begin(self.tenure)

    def now(self) -> float:
        return self.time

    def linked(self, peer: NodeId) -> bool:
        return peer not in self.unlinked

    def count(self, name: str) -> None: ...

    def send_accept(self, peer: NodeId, accept: Accept, value: Buffer) -> None:
        self.sent[peer].append(accept.slot)
        if accept.commit >= accept.slot:
            self.unhurried.append((peer, accept.slot))

    def send(self, peer: NodeId, message: Any, payload: Buffer = b"") -> None:
        if isinstance(message, Commit):
            self.commits.append((peer, message.commit))

    def propose(self, count: int, size: int = 40) -> None:
        for _ in range(count):
            value = bytes(size)
            self.followers.proposed(self.tenure.open(value), value, Slot(0))

    def answer(self, peer: NodeId, *slots: int) -> None:
        for slot in slots:
            self.tenure.vote(peer, Slot(slot))
            self.followers.answered(peer, Slot(slot), Slot(0))

    def choose(self, *slots: int) -> None:
        for slot in slots:
            del self.tenure.flights[Slot(slot)]

    def tick(self, after_s: float) -> None:
        self.time += after_s
        self.followers.tick(self.time, Slot(0))


@pytest.fixture
def world() -> FollowersFixture:
    return FollowersFixture()


def test_follower_window_is_bounded_and_resumes(world: FollowersFixture) -> None:
    world.propose(6)
    assert world.sent == {FAST: [1, 2, 3], SLOW: [1, 2, 3]}, "one window, including the value that crosses its limit"
    world.answer(FAST, 1, 2, 3)
    assert world.sent == {FAST: [1, 2, 3, 4, 5, 6], SLOW: [1, 2, 3]}
    world.answer(SLOW, 1)
    assert world.sent[SLOW] == [1, 2, 3, 4]


def test_slots_chosen_without_a_follower_are_not_streamed_later(world: FollowersFixture) -> None:
    world.propose(6)
    world.answer(FAST, 1, 2, 3, 4, 5, 6)
    world.choose(1, 2, 3, 4, 5)
    world.answer(SLOW, 1, 2)
    assert world.sent[SLOW] == [1, 2, 3, 6]
    world.propose(1)
    assert world.sent[SLOW] == [1, 2, 3, 6, 7]


def test_new_link_gets_the_open_slots_within_the_window(world: FollowersFixture) -> None:
    world.propose(6)
    world.answer(SLOW, 1)
    world.sent[SLOW].clear()
    world.followers.connected(SLOW, Slot(0))
    assert world.sent[SLOW] == [2, 3, 4], "the slot that it has accepted is not resent"
    assert world.commits == [(SLOW, 0)]


def test_unanswered_accept_is_repeated_with_backoff(world: FollowersFixture) -> None:
    world.propose(1)
    times = []
    for _ in range(100):
        before = len(world.sent[SLOW])
        world.tick(RETRANSMIT_S / 10)
        if len(world.sent[SLOW]) > before:
            times.append(round((world.time - 100.0) / RETRANSMIT_S, 1))
    assert times == pytest.approx([1, 3, 7], abs=0.4)


def test_resend_timeout_grows_with_the_bytes_in_flight(world: FollowersFixture) -> None:
    world.followers.window_bytes = 2**30
    world.propose(1, size=16 * 2**20)
    world.tick(RETRANSMIT_S * 2)
    assert world.sent[SLOW] == [1]
    world.tick(16 / 4)
    assert world.sent[SLOW] == [1, 1]


def test_silent_follower_does_not_stall_its_stream_permanently(world: FollowersFixture) -> None:
    """The follower does not vote, or has refused. After a long silence, slots chosen without it leave its window."""
    world.propose(5)
    world.answer(FAST, 1, 2, 3, 4, 5)
    world.choose(1, 2, 3, 4)
    assert world.sent[SLOW] == [1, 2, 3]
    world.tick(RETRANSMIT_S * 1.1)
    assert world.sent[SLOW] == [1, 2, 3, 5]


def test_nothing_is_repeated_to_a_node_that_is_not_heard(world: FollowersFixture) -> None:
    world.propose(1)
    world.unlinked.add(SLOW)
    world.tick(10.0)
    assert world.sent == {FAST: [1, 1], SLOW: [1]}


def test_commit_is_sent_once_unless_an_accept_carries_it(world: FollowersFixture) -> None:
    world.followers.broadcast_commit(Slot(3))
    world.followers.broadcast_commit(Slot(3))
    assert world.commits == [(FAST, 3), (SLOW, 3)]


def test_spare_gets_a_small_value_once_it_is_chosen(world: FollowersFixture) -> None:
    world.followers.spares.chosen(MEMBERS.bit[ME] | MEMBERS.bit[FAST])
    world.propose(1, size=1)
    assert world.sent == {FAST: [1], SLOW: []}
    assert world.hedges == {0: world.time + HEDGE_S}
    world.followers.spares.decided(Slot(1), b"\0")
    assert world.unhurried == [(SLOW, 1)]
    assert world.hedges == {}


def test_spare_gets_a_large_value_at_once(world: FollowersFixture) -> None:
    world.spares.add(SLOW)
    world.propose(1, size=world.spared_bytes)
    assert world.sent == {FAST: [1], SLOW: [1]}


def test_spare_is_asked_to_vote_after_a_delay_and_then_replaces_the_slow_follower(world: FollowersFixture) -> None:
    world.spares.add(SLOW)
    world.propose(2, size=1)
    world.followers.spares.hedge(Slot(0))
    assert (world.sent[SLOW], world.unhurried, world.hedges) == ([1, 2], [], {})
    world.followers.spares.chosen(MEMBERS.bit[ME] | MEMBERS.bit[SLOW])
    world.followers.spares.decided(Slot(1), b"\0")
    world.propose(1, size=1)
    assert world.sent == {FAST: [1, 2], SLOW: [1, 2, 3]}


def test_withheld_value_is_not_sent_after_the_tenure(world: FollowersFixture) -> None:
    world.spares.add(SLOW)
    world.propose(1, size=1)
    world.followers.end()
    world.followers.spares.hedge(Slot(5))
    assert (world.sent[SLOW], world.hedges) == ([], {})


def test_accept_that_skips_a_spare_does_not_count_as_a_commit(world: FollowersFixture) -> None:
    world.spares.add(SLOW)
    world.followers.proposed(world.tenure.open(b"x"), b"x", Slot(3))
    world.followers.broadcast_commit(Slot(3))
    assert world.commits == [(FAST, 3), (SLOW, 3)]


def test_majority_gets_a_value_although_other_groups_found_all_followers_spare(world: FollowersFixture) -> None:
    world.spares |= {FAST, SLOW}
    world.propose(1, size=1)
    assert sorted(world.sent.values()) == [[], [1]]


@pytest.mark.parametrize(("gone", "present"), [(FAST, SLOW), (SLOW, FAST)])
def test_only_linked_follower_is_not_spared(world: FollowersFixture, gone: NodeId, present: NodeId) -> None:
    world.spares |= {FAST, SLOW}  # another group did not need the linked one
    world.unlinked.add(gone)
    world.propose(1, size=1)
    assert world.sent[present] == [1]


LARGE = 4_000


@pytest.fixture
def wide() -> FollowersFixture:
    """A leader that only the shared windows limit. Its own disk is infinitely fast."""
    world = FollowersFixture()
    world.followers.window_bytes = 10**6
    world.window(ME).limit = 10**9
    return world


def test_nothing_is_retransmitted_while_it_is_on_the_way(wide: FollowersFixture) -> None:
    wide.busy = {SLOW}
    wide.propose(1)
    wide.tick(60)
    assert wide.sent == {FAST: [1, 1], SLOW: [1]}
    wide.busy = set()
    wide.tick(0.03)
    assert wide.sent[SLOW] == [1, 1]


def test_majority_sets_the_pace_of_large_values(wide: FollowersFixture) -> None:
    wide.propose(3, LARGE)
    assert not wide.followers.has_room()
    openings = wide.openings
    wide.answer(FAST, 1)
    assert wide.followers.has_room()
    assert wide.openings == openings + 1


def test_slow_follower_is_skipped_and_still_gets_later_small_values(wide: FollowersFixture) -> None:
    wide.window(SLOW).was_too_large = True
    for slot in range(1, 11):
        wide.propose(1, LARGE)
        wide.answer(FAST, slot)
        wide.choose(slot)
    wide.propose(1)
    assert wide.sent[SLOW] == [1, 2, 3, 4, 5, 11]


def test_ignored_accepts_leave_the_window_to_other_groups(wide: FollowersFixture) -> None:
    wide.propose(3, LARGE)
    wide.tick(1.0)
    assert wide.window(FAST).in_flight == wide.window(SLOW).in_flight == 0
    assert not wide.followers.has_room(), "this group gains nothing from further values"
    wide.answer(FAST, 1)
    assert wide.followers.has_room()


@pytest.mark.parametrize("event", ["end", "connected", "removed"])
def test_lost_accepts_do_not_stay_in_the_window(wide: FollowersFixture, event: str) -> None:
    wide.propose(3, LARGE)
    wide.choose(1, 2, 3)
    if event == "end":
        wide.followers.end()
    elif event == "connected":
        wide.followers.connected(SLOW, Slot(3))
    else:
        wide.followers.hold([FAST])
    assert wide.window(SLOW).in_flight == 0


def test_ended_tenure_releases_its_values() -> None:
    leader = FollowersFixture()
    leader.propose(3)
    tenure = weakref.ref(leader.tenure)
    del leader.tenure
    leader.followers.end()
    assert tenure() is None
