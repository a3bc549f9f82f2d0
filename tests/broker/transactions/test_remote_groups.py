"""Requests at a node that hosts no Paxos group: they are answered as at any other node, or the client is redirected."""

import pytest
from staged_fixture import StagedFixture
from transaction_fixture import ALL, Caller, code, end_of, opened

from corgi.base.errors import NOT_LEADER, OK, UNSETTLED
from corgi.base.ids import GroupId, NodeId, Offset
from corgi.broker.kafka.context import KafkaContext, KafkaOptions
from corgi.broker.kafka.errors import Code
from corgi.broker.service.group_settings import ATTEMPTS
from corgi.broker.transactions.record_format import Phase
from corgi.wire import delay_messages as d
from corgi.wire import messages as m
from corgi.wire import transaction_messages as t
from corgi.wire.node_messages import DrainNode
from memory_cluster import Cluster
from one_node import a_batch, produce_of

pytestmark = pytest.mark.long


OUTSIDE = NodeId(4)


class DrainedFixture(StagedFixture):
    """A cluster whose node 4 was drained before the topic was created. ``outside`` is a client of that node."""

    def __init__(self) -> None:
        self.cluster = Cluster(4, 2, rise_after_s=0.0)
        self.node = self.cluster.nodes[OUTSIDE]
        self.cluster.run(1.0, step=0.02)
        self.outside = Caller(self.cluster, OUTSIDE)
        self.outside.call(m.Metadata((), watch=True))
        assert code(Caller(self.cluster, 1).call(DrainNode(OUTSIDE, force=True))) == "ok"
        for _ in range(100):
            if any(group.is_serving for group in self.node.groups):
                self.cluster.run(0.2, step=0.02)
        self.cluster.run(0.3, step=0.02)
        self.topic = self.outside.call(m.CreateTopic("t", 2)).topic.topic
        assert not any(self.topic in group.machine.open_partitions for group in self.node.groups)
        self.begun = 0

    def stored(self) -> list[list[bytes | None]]:
        self.cluster.run(0.1)
        return [self.read(1, 0), self.read(1, 1)]


@pytest.fixture
def world() -> DrainedFixture:
    return DrainedFixture()


def test_readers_are_redirected_to_replicas(world: DrainedFixture) -> None:
    reply = world.outside.call(m.Fetch(0, 0, ALL, ((world.topic, 0, Offset(0), ALL),)))
    assert reply.partitions[0][0] == NOT_LEADER
    by_time = world.outside.call(m.ListOffsets(((world.topic, 0, 1000), (world.topic, 0, -1))))
    assert [one[0] for one in by_time.partitions] == [NOT_LEADER, OK]
    assert any("__meta" in one.names for one in world.outside.pushes if isinstance(one, m.TopicsChanged))
    kafka = KafkaContext(world.node, KafkaOptions(), {})
    for number, told in enumerate(world.outside.call(m.Metadata()).groups):
        group, leader = GroupId(number), world.cluster.leader(number)
        assert (told.leader, sorted(told.replicas)) == (leader, [1, 2, 3])
        assert kafka.lead(group, kafka.alive()) == (leader, world.cluster.nodes[leader].groups[group].epoch)
        assert kafka.lead(group, frozenset({OUTSIDE})).leader != OUTSIDE
        assert kafka.epoch_fault(group, -1) == Code.NOT_LEADER_OR_FOLLOWER
        assert kafka.hosted_elsewhere(group)


def test_replica_answers_for_an_unreachable_leader(world: DrainedFixture) -> None:
    leader = world.cluster.leader(0)
    world.cluster.partition(OUTSIDE, leader)
    ends = world.outside.call(m.ListOffsets(((world.topic, 0, -1), (world.topic, 1, -1))))
    assert [one[:2] for one in ends.partitions] == [(OK, 0)] * 2
    for node in (1, 2, 3):
        world.cluster.kill(NodeId(node))
    assert world.outside.call(m.InitProducer(), seconds=1.0).producer_id > 0


def test_a_producers_first_batch_goes_alone(world: DrainedFixture) -> None:
    def together(*sequences: int) -> list[int]:
        batches = [a_batch(b"x", producer_id=7, producer_epoch=0, base_sequence=one) for one in sequences]
        reply = world.outside.call(*produce_of(2, *[(world.topic, 0, batch) for batch in batches]))
        return [error for error, _, _ in reply.results]

    assert together(0, 1) == [OK, UNSETTLED]
    assert together(1, 2) == [OK, OK]


def test_transaction_continues_on_another_node(world: DrainedFixture) -> None:
    caller, who = opened(world, OUTSIDE)
    assert code(Caller(world.cluster, 1).call(end_of(who, commit=True))) == "ok"
    assert code(caller.call(end_of(who, commit=False))) == "transaction-ended"
    _, later = opened(world, 2)
    assert code(caller.call(end_of(who, commit=True))) == "transaction-fenced"
    assert code(caller.call(end_of(later, commit=True))) == "ok"
    assert world.stored() == [[b"x", b"x"]] * 2
    world.cluster.run(1.0, 0.05)  # the markers are confirmed lazily
    assert world.decisions(1).get("p").state == Phase.DONE


def test_staged_transaction_is_decided_and_can_be_repeated(world: DrainedFixture) -> None:
    sender = world.begin(OUTSIDE)
    assert sender.send(b"a") == "ok"
    message = sender.message(b"b")
    for _ in range(2):
        assert [offset for offset, _ in sender.caller.call(*message).stored] == [2, 2]
    assert world.stored() == [[b"a", b"b"]] * 2
    assert "transactions_in_doubt" not in world.node.counters


def test_prepared_message_is_checked_back_and_settled_once(world: DrainedFixture) -> None:
    outside, batch = world.outside, a_batch(b"x")
    prepare = t.Prepare("one", "shop", world.topic, 0, len(batch), check_ms=500, check_limit=1)
    assert [code(outside.call(prepare, batch)) for _ in range(2)] == ["ok", "ok"]
    assert code(outside.call(prepare, a_batch(b"y"))) == "unknown-transaction"
    outside.call(t.Watch(("shop",)))
    world.cluster.run(2.0, step=0.02)
    assert [one.id for one in outside.pushes if isinstance(one, t.CheckBack)] == ["one"]
    settled = [code(outside.call(t.Settle("one", world.topic, 0, commit))) for commit in (True, True, False)]
    assert settled == ["ok", "ok", "transaction-ended"]
    assert world.stored() == [[b"x"], []]


def test_setting_and_cancelling_a_timer_may_be_repeated(world: DrainedFixture) -> None:
    batch, id_ = a_batch(b"x"), b"t" * 12
    later = d.PublishLater(id_, world.topic, 0, len(batch), delay_ms=60_000)
    first, again = (world.outside.call(later, batch) for _ in range(2))
    assert (first.error, again.error, again.due_ms) == (OK, OK, first.due_ms)
    assert [code(world.outside.call(d.CancelTimer(id_, world.topic, 0))) for _ in range(2)] == ["ok", "ok"]


def test_settings_of_a_share_group_are_followed(world: DrainedFixture) -> None:
    groups = world.node.services.group_configs
    for attempts in (7, 9):
        world.node.driver.spawn(groups.configure("app", {ATTEMPTS: str(attempts)}))
        world.cluster.run(1.1, step=0.02)
        groups.share_settings("app")
        world.cluster.run(0.05)
        assert groups.share_settings("app").attempts == attempts
