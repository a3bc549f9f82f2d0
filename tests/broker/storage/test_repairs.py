"""Repair of damaged values: which are requested from peers, and which are no longer needed."""

import pytest

from corgi.base.cluster.command import CommandKind, encode_value
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Position, Slot
from corgi.base.limits import KIB
from corgi.base.ports import SnapshotName
from corgi.broker.paxos_groups.values import Faulty
from corgi.broker.storage.repair import ASK_RETRY_S, ASKED_BYTES_MAX, UNKNOWN_BYTES
from corgi.core.paxos.node_messages import ReadSlot, ReadSlots, SlotRead, SlotsRead, SnapshotOffer
from corgi.core.state.commands import encode_log_start
from memory_cluster import Cluster

pytestmark = pytest.mark.long


ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
G, S = GroupId(0), Slot(1)  # the value of the first slot holds no batch


def cluster_with_a_missing_value(*, covered: Slot) -> Cluster:
    cluster = Cluster(groups=1)
    cluster.run(0.3)
    cluster.log.clear()
    node = cluster.nodes[TWO]
    node.values.tail.discard(G, S)
    node.values.covered[G] = covered
    node.values.absent(G, S)
    assert node.storage.repairs.wanted == 1
    return cluster


def asked(cluster: Cluster) -> bool:
    return any(isinstance(message, ReadSlot) for _, _, message in cluster.log)


def test_value_missing_at_startup_is_requested() -> None:
    cluster = cluster_with_a_missing_value(covered=Slot(0))
    cluster.run(0.3)
    assert asked(cluster)
    assert cluster.nodes[TWO].storage.repairs.wanted == 0


def test_value_superseded_by_a_snapshot_is_no_longer_missing() -> None:
    """Regression test: a value that all nodes had freed stayed reported as lost, and the node as incomplete."""
    cluster = cluster_with_a_missing_value(covered=S)
    cluster.run(0.3)
    assert not asked(cluster)
    assert cluster.nodes[TWO].storage.repairs.wanted == 0
    assert cluster.nodes[TWO].storage.repairs.lost == []


def test_snapshot_is_not_offered_to_a_peer_that_may_hold_a_missing_value() -> None:
    """Installing a snapshot discards the peer's votes.

    A vote for a value that is damaged on this node may be the last copy, whichever slot the peer requested.
    """
    cluster = Cluster(groups=1)
    cluster.run(0.3)
    cluster.filter = lambda _, to, message: to != TWO
    node = cluster.nodes[TWO]
    applied = node.groups[G].machine.applied
    node.storage.snapshots.durable[G] = SnapshotName(G, Slot(applied + 10), 1)
    freed, damaged = Slot(applied + 1), Slot(applied + 5)
    node.values.tables[G].hold(damaged, 1)

    def offered(peer: NodeId) -> bool:
        cluster.log.clear()
        node.recovery.installs.offer(peer, G, freed)
        cluster.run(0.0)
        return any(isinstance(message, SnapshotOffer) for _, _, message in cluster.log)

    assert offered(ONE)
    node.values.absent(G, damaged)
    assert not offered(ONE)
    node.storage.repairs.on_slot_read(ONE, SlotRead(G, damaged, found=False), memoryview(b""))
    assert offered(ONE)
    assert not offered(THREE)
    for peer in (THREE, ONE, THREE):
        node.storage.repairs.on_slot_read(peer, SlotRead(G, damaged, found=False), memoryview(b""))
    assert offered(THREE)
    assert node.storage.repairs.lost == [(G, damaged)]


def test_adjacent_missing_values_share_a_request() -> None:
    cluster = Cluster(groups=1)
    cluster.run(0.3)
    leader = cluster.nodes[cluster.leader()]
    for _ in range(180):
        leader.submit(G, CommandKind.LOG_START, encode_log_start([]), lambda _: None, timeout_s=5.0)
        cluster.run(0.02)
    node = cluster.nodes[TWO]
    slots = [Slot(slot) for slot in range(2, 180)]
    values = {slot: node.values.in_memory(G, slot) for slot in slots}
    assert None not in values.values()
    for slot in slots:
        node.values.tail.discard(G, slot)
        node.values.absent(G, slot)
    cluster.log.clear()
    cluster.run(2.0)
    questions = [message for _, _, message in cluster.log if isinstance(message, ReadSlots)]
    assert [slot for question in questions[:3] for slot in question.slots] == slots
    assert max(len(question.slots) for question in questions) == 64
    assert not asked(cluster), "no value is requested individually"
    stored = cluster.wals[TWO].bytes
    assert {slot: stored[node.values.tables[G].position(slot)] for slot in slots} == values
    assert node.storage.repairs.wanted == 0


class _Missing:
    """A node that is missing many values. Its requests are intercepted, and the test decides whether to answer them."""

    def __init__(self, count: int) -> None:
        self.cluster = cluster = Cluster(groups=1)
        cluster.run(0.3)
        leader = cluster.nodes[cluster.leader()]
        for _ in range(count + 2):
            leader.submit(G, CommandKind.LOG_START, encode_log_start([]), lambda _: None, timeout_s=5.0)
            cluster.run(0.02)
        self.node = cluster.nodes[TWO]
        self.slots = [Slot(slot) for slot in range(2, count + 2)]
        self.values = {slot: bytes(self.node.values.in_memory(G, slot) or b"") for slot in self.slots}
        self.asked: list[tuple[NodeId, ReadSlot | ReadSlots]] = []
        cluster.filter = self.take

    def lose(self, *, known: bool = True) -> None:
        values = self.node.values
        for slot in self.slots:
            values.tail.discard(G, slot)
            if not known:
                values.tables[G].put(slot, Position(-1), 0)
            values.absent(G, slot)

    def take(self, sender: NodeId, to: NodeId, message: object) -> bool:
        if isinstance(message, ReadSlot | ReadSlots):
            assert sender == TWO
            self.asked.append((to, message))
            return False
        return True

    def answer(self, peer: NodeId, slots: tuple[Slot, ...]) -> None:
        values = [self.values[slot] for slot in slots]
        told = SlotsRead(G, slots, tuple(len(value) for value in values))
        self.node.storage.repairs.on_slots_read(peer, told, memoryview(b"".join(values)))


def test_slow_transfer_is_not_requested_again() -> None:
    """On a slow link, responses arrive one after another. Each repeated request would add another to the backlog."""
    missing = _Missing(256)
    missing.lose()
    missing.cluster.run(0.1)
    questions = list(missing.asked)
    assert len(questions) == 4
    for peer, question in questions[:3]:
        assert isinstance(question, ReadSlots)
        missing.cluster.run(0.4)
        missing.answer(peer, question.slots)
    assert missing.asked == questions
    missing.cluster.run(0.6)
    assert len(missing.asked) == 5, "without a response, the request counts as lost"
    assert missing.asked[4][0] != questions[3][0], "another peer is asked"


def test_unanswered_request_is_eventually_repeated() -> None:
    missing = _Missing(128)
    missing.lose()
    missing.cluster.run(0.1)
    (peer, first), (_, second) = missing.asked
    assert isinstance(first, ReadSlots)
    for slot in first.slots[:14]:
        missing.cluster.run(0.4)
        missing.answer(peer, (slot,))
    again = {slot for _, question in missing.asked[2:] if isinstance(question, ReadSlots) for slot in question.slots}
    assert isinstance(second, ReadSlots)
    assert again >= set(second.slots)


def test_values_of_unknown_length_are_requested_singly() -> None:
    missing = _Missing(40)
    missing.lose(known=False)
    missing.cluster.run(0.1)
    assert len(missing.asked) == ASKED_BYTES_MAX / UNKNOWN_BYTES
    assert all(isinstance(question, ReadSlot) for _, question in missing.asked)


def test_repair_reply_size_is_bounded(monkeypatch) -> None:
    cluster = Cluster(groups=1)
    cluster.run(0.3)
    node = cluster.nodes[TWO]
    slots = tuple(Slot(node.groups[G].replica.prefix + ahead) for ahead in range(1, 6))
    node.groups[G].replica.learner.prefix = slots[-1]
    for slot in slots:
        node.values.tail.put(G, slot, bytes(100 * KIB))
    answers: list[SlotsRead] = []
    monkeypatch.setattr(node.network, "send", lambda _peer, message, _payload: answers.append(message))
    node.storage.repairs.on_read_slots(ONE, ReadSlots(G, slots, (Ballot(0),) * 5), node.groups[G])
    assert [message.slots for message in answers] == [slots[:3]]


@pytest.mark.parametrize(
    "message",
    [ReadSlots(G, (S,), ()), ReadSlots(G, tuple(Slot(slot) for slot in range(1, 66)), (Ballot(0),) * 65)],
)
def test_malformed_range_request_is_refused(message: ReadSlots) -> None:
    node = Cluster(groups=1).nodes[TWO]
    with pytest.raises(CorgiError, match="malformed-frame"):
        node.storage.repairs.on_read_slots(ONE, message, node.groups[G])


@pytest.mark.parametrize("message", [SlotsRead(G, (S,), ()), SlotsRead(G, (S, S), (1, 2)), SlotsRead(G, (S,), (5,))])
def test_malformed_range_reply_is_refused(message: SlotsRead) -> None:
    with pytest.raises(CorgiError, match="malformed-frame"):
        Cluster(groups=1).nodes[TWO].storage.repairs.on_slots_read(ONE, message, memoryview(b"four"))


def test_votes_in_one_ballot_prove_nothing() -> None:
    """This node has only a vote for the slot. A peer's vote in the same ballot has the same, maybe unchosen, value."""
    cluster = Cluster(groups=1)
    cluster.run(0.3)
    cluster.filter = lambda _, to, message: to != TWO
    node = cluster.nodes[TWO]
    value, other = encode_value(1, []), encode_value(2, [])
    node.values.tail.discard(G, S)
    node.values.tables[G].hold(S, 1)
    node.values.faulty[G][S] = Faulty(Position(0), len(value), Ballot(7), proven=False)
    node.storage.repairs.want(G, S)
    node.storage.repairs.on_slot_read(ONE, SlotRead(G, S, True, Ballot(7)), memoryview(value))
    assert node.storage.repairs.wanted == 1
    node.storage.repairs.on_slot_read(THREE, SlotRead(G, S, True, Ballot(0)), memoryview(other))
    assert node.storage.repairs.wanted == 0
    assert node.values.in_memory(G, S) == other


@pytest.mark.parametrize("repaired_meanwhile", [False, True])
def test_a_value_is_lost_only_after_two_rounds_of_denials(repaired_meanwhile: bool) -> None:
    """The first peer may obtain the value between its own denial and that of the last peer."""
    missing = _Missing(1)
    [slot], cluster, repairs = missing.slots, missing.cluster, missing.node.storage.repairs
    missing.lose()
    outcomes: list[object] = []
    repairs.want(G, slot, outcomes.append)

    def deny_everywhere() -> None:
        for _ in (ONE, THREE):
            cluster.run(0.01)
            repairs.on_slot_read(missing.asked.pop()[0], SlotRead(G, slot, found=False), memoryview(b""))
        cluster.run(0.01)

    deny_everywhere()
    assert (repairs.lost, outcomes) == ([], [])
    if repaired_meanwhile:
        cluster.filter = lambda *_: True
        cluster.run(ASK_RETRY_S + 0.1)
        assert (repairs.wanted, outcomes) == (0, [missing.values[slot]])
    else:
        cluster.run(ASK_RETRY_S)
        deny_everywhere()
        assert (repairs.lost, [error.code for error in outcomes]) == ([(G, slot)], ["record-lost"])
