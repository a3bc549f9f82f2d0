"""When a follower requests chosen values, and how many. It does not request values that will arrive anyway."""

from typing import Any

import pytest

from corgi.base.cluster.command import Buffer, encode_value
from corgi.base.ids import GroupId, NodeId, Slot, make_ballot
from corgi.core.paxos.acceptor import Acceptor
from corgi.core.paxos.learner import COMING_S, LEARN_RETRY_S, Learner
from corgi.core.paxos.messages import Learn, Learned
from idle_links import IdleLinks

G, ME, LEADER, OTHER = GroupId(0), NodeId(1), NodeId(2), NodeId(3)
BALLOT = make_ballot(1, LEADER)
VALUES = {slot: encode_value(slot, []) for slot in range(1, 20)}


class LearnerFixture(IdleLinks):
    """A learner without a node. ``asked`` records the requests that it sent."""

    def __init__(self) -> None:
        self.time = 100.0
        self.asked: list[tuple[NodeId, int, int]] = []
        self.writes = False
        self.room = True
        self.unlinked: set[NodeId] = set()
        self.active: set[int] = set()
        self.acceptor = Acceptor(G, ME, self)  # type: ignore[arg-type]
        self.learner = Learner(G, self.acceptor, self)  # type: ignore[arg-type]

    def now(self) -> float:
        return self.time

    def send(self, peer: NodeId, message: Any, _: Buffer = b"") -> None:
        if isinstance(message, Learn):
            self.asked.append((peer, message.first, message.last))

    def linked(self, peer: NodeId) -> bool:
        return peer not in self.unlinked

    def writes_copies(self) -> bool:
        return self.writes

    def may_copy(self) -> bool:
        return True

    def may_learn(self, _: Buffer) -> bool:
        return self.room

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: None

    def vote(self, *slots: int) -> None:
        for slot in slots:
            self.acceptor.accept(BALLOT, Slot(slot), VALUES[slot], self.learner.prefix)

    def tell(self, first: int, last: int, prefix: int) -> None:
        values = [VALUES[slot] for slot in range(first, last + 1)]
        message = Learned(G, Slot(first), tuple(map(len, values)), Slot(prefix))
        self.learner.on_learned(LEADER, message, memoryview(b"".join(values)))


@pytest.fixture
def world() -> LearnerFixture:
    return LearnerFixture()


def test_heartbeat_that_overtakes_values_requests_none(world: LearnerFixture) -> None:
    for slot in range(1, 10):
        world.learner.commit(BALLOT, Slot(slot), LEADER, ahead=True)
        world.time += COMING_S * 0.9
        world.vote(slot)
        world.learner.commit(BALLOT, Slot(slot), LEADER, ahead=True)
        assert world.learner.prefix == slot
        world.time += 10 * COMING_S
    assert world.asked == []


def test_missing_values_are_requested(world: LearnerFixture) -> None:
    world.learner.commit(BALLOT, Slot(3), LEADER, ahead=True)
    world.time += COMING_S * 1.1
    world.learner.note_chosen(OTHER, Slot(3), LEADER)
    assert world.asked == [(OTHER, 1, 3)]


def test_gap_on_the_data_link_requests_only_missing_slots(world: LearnerFixture) -> None:
    world.vote(1, 4, 5, 8)
    world.learner.commit(BALLOT, Slot(8), LEADER)
    assert world.asked == [(LEADER, 2, 3)]
    world.tell(2, 3, prefix=8)
    assert world.learner.prefix == 5
    assert world.asked[1:] == [(LEADER, 6, 7)]
    world.tell(6, 7, prefix=8)
    assert world.learner.prefix == 8
    assert len(world.asked) == 2


def test_request_is_repeated_with_backoff(world: LearnerFixture) -> None:
    world.learner.request(LEADER, Slot(3))
    times = []
    for _ in range(100):
        world.time += LEARN_RETRY_S / 10
        before = len(world.asked)
        world.learner.request(LEADER, Slot(3))
        if len(world.asked) > before:
            times.append(round((world.time - 100.0) / LEARN_RETRY_S))
    assert times == [1, 3, 7]


def test_request_to_unreachable_peer_gives_way_to_a_reachable_one(world: LearnerFixture) -> None:
    """A stalled link stays connected, and its late Accepts still name its node as a source."""
    world.learner.request(LEADER, Slot(3))
    world.learner.request(OTHER, Slot(3))
    world.unlinked.add(LEADER)
    world.learner.request(LEADER, Slot(3))
    assert world.asked == [(LEADER, 1, 3)]
    world.learner.request(OTHER, Slot(3))
    world.learner.request(LEADER, Slot(3))
    assert world.asked == [(LEADER, 1, 3), (OTHER, 1, 3)]


def test_duplicate_reply_triggers_no_request(world: LearnerFixture) -> None:
    """On a slow link, a repeated request is answered twice, part by part.

    Regression: each part triggered a request for the next, so every retry doubled the number of requests until the node
    did nothing else.
    """
    world.learner.request(LEADER, Slot(9))
    world.time += LEARN_RETRY_S
    world.learner.request(LEADER, Slot(9))
    assert len(world.asked) == 2
    for slot in range(1, 9):
        world.tell(slot, slot, 9)
        world.tell(slot, slot, 9)
    assert world.learner.prefix == 8
    assert world.asked[2:] == [(LEADER, slot, 9) for slot in range(2, 10)]


def test_full_disk_causes_no_request_loop(world: LearnerFixture) -> None:
    """There is space for copies, but not for this value. An immediate retry would spin at the speed of the link."""
    world.learner.request(LEADER, Slot(3))
    world.room = False
    world.tell(1, 3, prefix=3)
    world.learner.request(LEADER, Slot(3))
    assert len(world.asked) == 1
    world.room = True
    world.time += LEARN_RETRY_S * 1.1
    world.learner.request(LEADER, Slot(3))
    assert len(world.asked) == 2


def test_requests_are_paced_by_the_disk(world: LearnerFixture) -> None:
    world.writes = True
    world.learner.request(LEADER, Slot(3))
    assert world.asked == []
    world.writes = False
    world.learner.request(LEADER, Slot(3))
    assert world.asked == [(LEADER, 1, 3)]


def test_accepted_loss_discards_the_commit_index(world: LearnerFixture) -> None:
    world.vote(2)
    world.learner.commit(BALLOT, Slot(2), LEADER)
    world.learner.cut(Slot(0))
    world.tell(1, 1, prefix=1)
    assert world.learner.prefix == 1, "slot 2 may be decided again"


def test_request_is_not_repeated_while_its_response_is_on_the_way() -> None:
    world = LearnerFixture()
    world.busy = {LEADER}
    for source in (LEADER, LEADER, OTHER):
        world.learner.request(source, Slot(3))
        world.time += 60
    assert world.asked == [(LEADER, 1, 3)]
    world.busy = set()
    world.learner.request(OTHER, Slot(3))
    assert world.asked[1:] == [(OTHER, 1, 3)]


def test_values_in_the_leaders_queue_are_not_requested_from_another_node() -> None:
    world = LearnerFixture()
    world.busy = {LEADER}
    for index in (3, 9):
        world.learner.note_chosen(OTHER, Slot(index), LEADER)
        world.time += 60
    assert world.asked == []
    world.busy = set()
    world.learner.note_chosen(OTHER, Slot(9), LEADER)
    assert world.asked == [(OTHER, 1, 3)], "the later slots may still come"
