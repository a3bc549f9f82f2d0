"""Queue limits on three nodes: the oldest messages expire, whichever node leads, but in-flight messages never do."""

import pytest
from tests.broker.queues.queue_cluster import GROUP, TOPIC, QueueCluster

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Offset
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.queues.settlement import dead_letters, limits
from corgi.core.state.metadata.settings import check_compatible
from corgi.wire.group_messages import DeleteGroup, ResetGroup
from corgi.wire.messages import AlterTopic, CreateTopic
from corgi.wire.queue_messages import SettleMessages

pytestmark = pytest.mark.long


def test_oldest_messages_expire_over_the_queue_limit() -> None:
    world = QueueCluster(queue_messages_max="2")
    world.publish(b"done", b"a", b"b", b"a", b"a", b"b", b"a")
    world.done(0)  # no worker is attached
    world.run(2.0)
    assert (world.left(), world.expired()) == ([2, 4, 5, 6], 2)
    world.publish(b"b", b"c")
    world.run(2.0)
    assert (world.left(), world.expired()) == ([4, 5, 6, 7, 8], 3)


def test_in_flight_messages_do_not_expire() -> None:
    world = QueueCluster(queue_messages_max="1")
    world.work(1)
    world.publish(b"a", b"a", b"a")
    assert world.client.taken == [0]
    world.run(2.0)
    assert world.left() == [0, 2]
    world.done(0)
    assert world.client.taken == [0, 2]


def test_old_messages_expire_undelivered() -> None:
    world = QueueCluster(queue_age_ms="5000")
    world.work(1)
    world.publish(b"a", b"a", b"b")
    world.run(3.0)
    world.publish(b"a", b"b")
    assert world.left() == [0, 1, 2, 3, 4]
    world.run(3.0)
    assert world.left() == [0, 3, 4]
    world.done(0)
    assert world.client.taken == [0, 4], "queues take turns"
    assert world.expired() == 2


def test_a_queue_waits_until_the_expiry_of_its_first_message_is_recorded() -> None:
    """If it skipped the message, a new leader could deliver that one after its successor."""
    world = QueueCluster(queue_age_ms="5000")
    world.work(1)
    world.publish(b"a")
    world.run(4.0)
    world.publish(b"a")
    world.run(2.5)
    world.ask(SettleMessages(TOPIC, 0, "app", (), ((Offset(0), 0),)))
    assert not world.settled().has(0)
    assert world.client.taken == [0]
    world.run(1.5)
    assert (world.left(), world.client.taken) == ([1], [0, 1])


def test_a_surplus_message_is_withheld_while_its_expiry_is_written() -> None:
    world = QueueCluster(queue_messages_max="1")
    world.work(1)
    world.publish(b"a")
    world.ask(world.retry(0, 2_500))
    world.publish(b"a")
    for wal in world.wals.values():
        wal.held = True
        wal.unsynced_age = lambda: 0.5  # all are slow, so the leader stays
    world.run(3.0, 0.05)  # the backoff ends
    for wal in world.wals.values():
        wal.held = False
    assert (world.left(), world.client.taken) == ([1], [0, 1])


def test_new_leader_enforces_the_limits() -> None:
    world = QueueCluster(queue_messages_max="1", queue_age_ms="60000")
    world.publish(b"done", b"a")
    world.done(0)
    world.kill(world.leader())
    world.run(3.0)
    world.publish(b"a")
    world.run(3.0)
    assert world.left() == [2]


def test_removed_limit_blocks_nothing() -> None:
    world = QueueCluster(queue_age_ms="2000")
    world.work(2)
    world.publish(b"a", b"b")
    world.run(4.0)
    assert world.left() == [0, 1]
    world.ask(AlterTopic("inbox", 0, {"queue_age_ms": None}))
    world.run(2.0)
    world.ask(SettleMessages(TOPIC, 0, "app", (), ((Offset(0), 0),)))
    world.run(1.0)
    assert world.client.taken == [0, 1, 0]


def test_many_queues_are_counted_incrementally(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.broker.key_index.census.STEP_POSTINGS", 5)
    monkeypatch.setattr(limits, "DROPPED_MAX", 6)
    world = QueueCluster(queue_messages_max="1")
    world.publish(b"done", *[b"%d" % (i % 10) for i in range(40)])
    world.done(0)
    world.run(40.0)
    assert world.left() == list(range(31, 41))
    assert world.expired() == 30


def test_expired_messages_can_be_dead_lettered() -> None:
    world = QueueCluster(queue_messages_max="2", queue_age_ms="20000", queue_dead_letters="true")
    world.publish(b"done", *[b"a"] * 5)
    world.done(0)
    world.run(3.0)
    assert world.left() == [4, 5]
    assert [(record.key, dict(record.headers)["corgi-offset"]) for record in world.dead()] == [
        (b"a", b"1"),
        (b"a", b"2"),
        (b"a", b"3"),
    ]
    world.run(20.0)
    assert world.left() == []
    assert [dict(record.headers)["corgi-offset"] for record in world.dead()] == [b"1", b"2", b"3", b"4", b"5"]
    assert world.expired() == 5


def test_a_dead_letter_topic_with_a_small_limit_still_gets_the_expired_message() -> None:
    world = QueueCluster(queue_messages_max="1", queue_dead_letters="true")
    world.ask(CreateTopic("inbox.dead.app", 1, {"max_batch_bytes": "100"}, "", -1, 5000))
    world.publish(b"done", b"a", b"a")
    world.done(0)
    world.run(2.0)
    assert (world.left(), len(world.dead()), world.expired()) == ([2], 1, 1)


def test_a_portion_of_dead_letters_is_bounded_by_its_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    world = QueueCluster()
    for _ in range(4):
        world.publish(b"k")
    log = world.nodes[world.leader()].groups[GROUP].machine.partitions[TOPIC, 0]
    monkeypatch.setattr(dead_letters, "COMMAND_BYTES", log.entry(0).length)
    assert dead_letters.portion(log, [0, 1, 2, 3]) == 2
    assert dead_letters.portion(log, [7, 8, 9]) == 3, "a message that is not stored has no letter"


def test_limits_require_a_queue_topic() -> None:
    with pytest.raises(CorgiError, match="need a topic with queues"):
        check_compatible({"queue_age_ms": "1"})
    check_compatible({"queue_age_ms": "-1"})
    check_compatible({"queue_age_ms": "1", "queues": "true"})
    assert ParsedSettings.of({"queue_messages_max": "7"}).queue_limits == (7, -1)


def test_limits_survive_a_snapshot() -> None:
    world = QueueCluster(queue_age_ms="1000")
    node = world.nodes[NodeId(1)]
    fresh = limits.Limits(
        node,
        node.services.router,
        node.services.led_partitions,
        None,
        node.wall_ms,
        None,
        None,
    )
    assert fresh.next_deadline() is None
    fresh.leader_changed(node.groups[GROUP])
    assert fresh.next_deadline() is not None


def test_a_cluster_without_limits_is_not_woken_for_them() -> None:
    world = QueueCluster()
    assert [node.services.limits.next_deadline() for node in world.nodes.values()] == [None] * 3
    assert world.nodes[NodeId(1)].services.limits


@pytest.mark.parametrize("history", ["new", "reset", "deleted"])
@pytest.mark.parametrize("limit", [{"queue_age_ms": "2000"}, {"queue_messages_max": "1"}], ids=["age", "length"])
def test_limits_apply_before_the_first_delivery(limit: dict[str, str], history: str) -> None:
    world = QueueCluster(**limit)
    world.publish(b"a", b"a")
    if history != "new":
        world.done(0, 1)
        world.request(DeleteGroup("absent"))  # starts the coordinator
    world.run(3.2)
    world.publish(b"a")
    if history == "reset":
        assert not world.call(ResetGroup("app", ((TOPIC, 0, Offset(0)),))).error
    elif history == "deleted":
        assert not world.call(DeleteGroup("app")).error
    world.work(10)
    world.run(1.5)
    assert world.client.taken == [2]
