"""Timed leases at the leader: they last until their deadline, and a receipt acts only on its own delivery."""

from dataclasses import replace

import pytest
from queue_cluster import TOPIC, Client, QueueCluster

from corgi.base.cluster.incarnation import history_id
from corgi.base.errors import BY_NUMBER
from corgi.base.jobs.queue_controls import ControlChange
from corgi.broker.queues.settlement import leasing
from corgi.core.state.queues import settled
from corgi.core.state.queues.settlement_records import Settlement
from corgi.wire.queue_messages import ControlQueues, CountQueues, SettleMessages, StillWorking, StopWork, Taken, Work

pytestmark = pytest.mark.long

HOUR_MS = 3_600_000


def by_receipt(
    world: QueueCluster,
    holder: str = "poll",
    attempt: int = 1,
    limit: int = 5,
    history: str | None = None,
    **entries: tuple,
):
    """Send a request with receipts on a connection of its own, until the outcome is final."""
    own = history_id(world.nodes[world.leader()].options.cluster.hex(), "")
    offsets = [entry if isinstance(entry, int) else entry[0] for some in entries.values() for entry in some]
    attempts = tuple([(offset, attempt) for offset in offsets])
    fields = {"done": (), **entries, "holder": holder, "attempts": attempts, "attempts_max": limit, "resets": 0}
    fields["history"] = own if history is None else history
    for _ in range(20):
        reply = world.request(SettleMessages(TOPIC, 0, "app", **fields), client=Client())
        if not (reply.error and BY_NUMBER[reply.error].retryable):
            break
    return reply


def lend(world: QueueCluster, *offsets: int, ms: int = HOUR_MS, key: bytes | None = None, limit: int = 5) -> None:
    """Receive messages as a long poll does: attach, extend, and stop."""
    client = Client()
    world.ask(Work(1, TOPIC, 0, "app", "poll", 10, key, unordered=True), client=client)
    reply = by_receipt(world, limit=limit, extended=tuple([(offset, ms) for offset in offsets]))
    assert (reply.error, reply.stale) == (0, ())
    world.ask(StopWork((1,)), client=client)


def deliveries(client: Client) -> list[tuple[int, int]]:
    """Return the offset and the attempt of each delivery."""
    failed = {at: count for push in client.pushes if isinstance(push, Taken) for at, count in push.tries}
    return [(offset, failed.get(offset, 0) + 1) for offset in client.taken]


@pytest.fixture(params=["same leader", "new leader"])
def maybe_fail_over(request: pytest.FixtureRequest):
    def fail_over(world: QueueCluster) -> None:
        if request.param == "new leader":
            world.kill(world.leader())
            world.run(2.0)

    return fail_over


def test_a_lease_outlasts_its_worker_and_blocks_only_its_queue(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a", b"b")
    lend(world, 0)
    maybe_fail_over(world)
    other = world.attach("other")
    assert deliveries(other) == [(2, 1)]
    assert world.ask(CountQueues(TOPIC, 0, "app")).running == 2
    assert by_receipt(world, done=(0,)).error == 0
    assert (deliveries(other), world.left()) == ([(2, 1), (1, 1)], [1, 2])


@pytest.mark.parametrize(("first_ms", "second_ms", "delivered"), [(3_500, HOUR_MS, []), (HOUR_MS, 0, [(0, 2)])])
def test_a_lease_can_be_extended_and_shortened(maybe_fail_over, first_ms, second_ms, delivered) -> None:
    world = QueueCluster()
    world.publish(b"a")
    lend(world, 0, ms=first_ms)
    maybe_fail_over(world)
    assert by_receipt(world, extended=((0, second_ms),)).stale == ()
    other = world.attach("other")
    world.run(4.0)
    assert deliveries(other) == delivered


def test_a_retry_counts_once_and_refunds_the_rest_of_the_queue(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a", b"a")
    lend(world, 0, 1, 2, key=b"a")
    maybe_fail_over(world)
    for _ in range(2):
        assert by_receipt(world, again=((0, 1_000),)).error == 0
    assert {offset: tried.attempts for offset, tried in world.settled().tries.items()} == {0: 1}
    other = world.attach("other")
    assert other.taken == []
    world.run(1.0)
    world.ask(SettleMessages(TOPIC, 0, "app", (0,)), client=other)
    assert deliveries(other) == [(0, 2), (1, 1), (2, 1)]


@pytest.mark.parametrize("entries", [{"done": (0,)}, {"dead": ((0, "bad"),)}, {"extended": ((0, 1),)}], ids=str)
@pytest.mark.parametrize("later", ["started", "timed"])
def test_a_stale_receipt_cannot_touch_a_later_delivery(entries, later) -> None:
    world = QueueCluster()
    world.publish(b"a")
    lend(world, 0, ms=100)
    world.run(0.3)
    other = world.attach("other")
    if later == "started":
        world.ask(StillWorking((), started=((1, (0,)),)), client=other)
    else:
        by_receipt(world, "other", 2, extended=((0, HOUR_MS),))
    assert by_receipt(world, **entries).stale == (0,)
    assert by_receipt(world, again=((0, 0),)).error == 0
    assert (world.left(), deliveries(other)) == ([0], [(0, 2)])


def test_a_late_acknowledgement_counts_if_nobody_has_started_the_message() -> None:
    world = QueueCluster()
    world.publish(b"a")
    lend(world, 0, ms=100)
    world.run(0.3)
    assert by_receipt(world, extended=((0, 1_000),)).stale == (0,)
    assert (by_receipt(world, done=(0,)).stale, world.left()) == ((), [])


def test_receipt_of_another_history_is_refused() -> None:
    world = QueueCluster()
    world.publish(b"a")
    lend(world, 0)
    assert (BY_NUMBER[by_receipt(world, history="f" * 16, done=(0,)).error].code, world.left()) == (
        "not-delivered",
        [0],
    )


def recovered_world() -> QueueCluster:
    world = QueueCluster()
    for node in world.nodes.values():
        node.options = replace(node.options, original_history=False)
    return world


@pytest.mark.parametrize("verdict", [{"done": (0,)}, {"dead": ((0, "bad"),)}], ids=["ack", "reject"])
def test_late_receipt_without_history_counts(maybe_fail_over, verdict) -> None:
    world = QueueCluster()
    world.publish(b"a")
    lend(world, 0, ms=1_000)
    maybe_fail_over(world)
    world.run(2.0)
    assert world.ask(CountQueues(TOPIC, 0, "app")).running == 0
    assert (by_receipt(world, history="", **verdict).stale, world.left()) == ((), [])


@pytest.mark.parametrize(("source_topic", "left"), [(TOPIC, [0]), (TOPIC + 1, [])])
def test_promoted_copy_refuses_receipts_that_its_source_may_have_issued(source_topic: int, left: list[int]) -> None:
    world = QueueCluster(
        mirror="promoted", mirror_source="corgi://primary:1", mirror_origin=f"primary/{source_topic}.a"
    )
    world.publish(b"a")
    lend(world, 0, ms=1_000)
    world.run(2.0)
    by_receipt(world, history="", done=(0,))
    assert world.left() == left


def test_receipt_without_history_leaves_a_message_that_was_never_delivered() -> None:
    world = QueueCluster()
    world.publish(b"a", b"b", b"c")
    reply = by_receipt(world, history="", done=(0,), dead=((1, "bad"),), again=((2, HOUR_MS),))
    assert reply.stale == (0, 1)
    assert deliveries(world.attach("other")) == [(0, 1), (1, 1), (2, 1)]


def test_receipt_without_history_settles_only_its_own_lease(maybe_fail_over) -> None:
    world = recovered_world()
    world.publish(b"a", b"b", b"c")
    lend(world, 0)
    maybe_fail_over(world)
    assert by_receipt(world, "other", history="", done=(0,)).stale == (0,)
    assert by_receipt(world, history="", done=(0, 1), dead=((2, "bad"),)).stale == (1, 2)
    assert by_receipt(world, history="", done=(0,), again=((1, HOUR_MS),)).stale == ()
    assert (world.left(), deliveries(world.attach("other"))) == ([1, 2], [(1, 1), (2, 1)])


def test_receipt_without_history_waits_for_its_worker_after_a_failover() -> None:
    world = recovered_world()
    world.publish(b"a")
    world.attach("poll", delegated=True)
    world.kill(world.leader())
    world.run(1.0)
    request = SettleMessages(TOPIC, 0, "app", (0,), holder="poll", attempts=((0, 1),), attempts_max=5)
    assert BY_NUMBER[world.request(request, client=Client()).error].retryable
    world.attach("poll", held=(0,), delegated=True)
    assert (by_receipt(world, history="", done=(0,)).stale, world.left()) == ((), [])


def test_deposed_leader_does_not_call_a_receipt_without_history_stale() -> None:
    world = recovered_world()
    client = Client()
    world.publish(b"a")
    assert by_receipt(world, history="", done=(0,)).stale == (0,)
    old = world.leader()
    for other in world.nodes.keys() - {old}:
        world.partition(old, other)
    world.send(old, client, SettleMessages(TOPIC, 0, "app", (0,), holder="poll", attempts=((0, 1),), attempts_max=5))
    assert all(reply.error for reply in client.replies)


@pytest.mark.parametrize("ending", ["expires", "rejected"])
def test_the_leader_writes_the_dead_letter_and_the_queue_continues(ending) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a")
    lend(world, 0, 1, key=b"a", ms=1_000, limit=1)
    if ending == "rejected":
        assert [by_receipt(world, dead=((0, "bad"),)).error for _ in range(2)] == [0, 0]
        by_receipt(world, done=(1,))
    other = world.attach("other")
    world.run(2.0)
    [letter] = world.dead()
    assert (b"bad" if ending == "rejected" else b"lease expired") in dict(letter.headers)["corgi-error"]
    assert deliveries(other) == ([] if ending == "rejected" else [(1, 1)])


def test_extending_takes_the_started_messages_of_a_queue_from_their_worker() -> None:
    world = QueueCluster()
    world.publish(b"a", b"a", b"a")
    worker = world.attach("poll")
    world.ask(StillWorking((), started=((1, (0, 1)),)), client=worker)
    by_receipt(world, extended=((0, HOUR_MS),))
    assert (worker.pushes[-1].settled, list(world.settled().tries)) == ((0, 1, 2), [0, 1])
    by_receipt(world, done=(0, 1))
    assert worker.taken == [0, 1, 2, 2]


def test_a_workers_own_acknowledgement_ends_its_extended_lease() -> None:
    world = QueueCluster()
    world.publish(b"a")
    worker = world.attach("poll")
    assert by_receipt(world, extended=((0, HOUR_MS),)).error == 0
    world.publish(b"a")
    world.ask(SettleMessages(TOPIC, 0, "app", (0,)), client=worker)
    assert worker.taken == [0, 1]


def test_timed_leases_count_against_the_concurrency_limit(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(b"a", b"b")
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(concurrency=1)))
    lend(world, 0)
    maybe_fail_over(world)
    other = world.attach("other")
    assert other.taken == []
    by_receipt(world, done=(0,))
    assert other.taken == [1]


def test_nothing_settles_a_message_that_was_delivered_before_a_reset() -> None:
    world = QueueCluster()
    world.publish(b"a")
    lend(world, 0)
    led = world.services.led_partitions
    led.write_settlement(led.partitions[TOPIC, 0], "app", Settlement(reset=0))
    world.run(0.2)
    assert BY_NUMBER[by_receipt(world, done=(0,)).error].code == "not-delivered"
    assert BY_NUMBER[world.request(SettleMessages(TOPIC, 0, "app", (0,), resets=0)).error].code == "consumer-fenced"
    assert deliveries(world.attach("other")) == [(0, 1)]


def test_more_leases_expire_than_one_tick_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leasing, "EXPIRIES_AT_ONCE", 3)
    world = QueueCluster()
    world.publish(*[b"%d" % number for number in range(10)])
    lend(world, *range(10), ms=500)
    other = world.attach("other")
    world.run(1.5)
    assert sorted(deliveries(other)) == [(offset, 2) for offset in range(10)]


def test_a_full_retry_table_has_room_for_leases_and_refuses_those_beyond(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settled, "TRIES_MAX", 1)
    world = QueueCluster()
    world.publish(b"a", b"b", b"c")
    worker = world.attach("poll")
    world.ask(world.retry(0, HOUR_MS), client=worker)
    assert by_receipt(world, extended=((1, HOUR_MS),)).stale == ()
    refused = world.request(SettleMessages(TOPIC, 0, "app", (), holder="poll", attempts=((2, 1),), extended=((2, 1),)))
    assert (BY_NUMBER[refused.error].code, list(world.settled().tries)) == ("overloaded", [0, 1])
    assert deliveries(worker)[3:] == [(2, 1)]


def test_a_workers_retry_does_not_overwrite_an_extension_that_is_being_written() -> None:
    world = QueueCluster()
    world.publish(b"a")
    worker, leader = world.attach("poll"), world.nodes[world.leader()]
    receipt = {"holder": "poll", "attempts": ((0, 1),)}
    extension = SettleMessages(TOPIC, 0, "app", (), extended=((0, HOUR_MS),), attempts_max=5, **receipt)
    for request in (extension, world.retry(0, 0, **receipt)):
        leader.client_request(worker, 1, request, memoryview(b""))
    world.run(0.2)
    assert [offset for offset, _ in world.settled().tries.locks(world.clock.wall_ms())] == [0]
