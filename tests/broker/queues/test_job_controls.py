"""Messages without a key, priorities, expiry, pauses, limits, counts and purges, on three nodes in memory."""

from collections import Counter
from typing import Any

import pytest
from queue_cluster import TOPIC, Client, QueueCluster

from corgi.base.errors import BY_CODE
from corgi.base.jobs.job_headers import EXPIRES_AT, PRIORITY
from corgi.base.jobs.queue_controls import ControlChange
from corgi.base.records import encode_batch
from corgi.broker.queues import timer_purge
from corgi.wire.delay_messages import PublishLater
from corgi.wire.messages import AlterTopic, Produce
from corgi.wire.queue_messages import (
    ControlQueues,
    CountQueues,
    FindQueues,
    PurgeQueues,
    SettleMessages,
    StillWorking,
    Work,
)

pytestmark = pytest.mark.long


class Jobs(QueueCluster):
    def __init__(self, **config: str) -> None:
        super().__init__(keyless="true", **config)

    def put(self, count: int, key: bytes | None = None, priority: int = 0, expires_s: float | None = None) -> None:
        headers = [(PRIORITY, b"%d" % priority)] if priority else []
        if expires_s is not None:
            headers.append((EXPIRES_AT, b"%d" % (self.clock.wall_ms() + expires_s * 1000)))
        batch = encode_batch([(key, b"v", headers, self.clock.wall_ms())] * count)
        assert self.ask(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch).results[0][0] == 0

    def control(self, **change: Any) -> None:
        self.ask(ControlQueues(TOPIC, 0, "app", ControlChange(**change)))

    def revoking(self, request: Any, room: int, started: tuple[int, ...]) -> Any:
        """Send a request that revokes messages, and return its reply once the worker has named those that it runs."""
        operator = Client()
        self.send(self.leader(), operator, request)
        answer = Work(2, TOPIC, 0, "app", "worker", room, None, started, 3_600_000, unordered=True, withdrawn=True)
        self.ask(answer)
        self.run(0.2)
        return operator.replies[0]

    def retry(self, offset: Any, delay_ms: int) -> None:
        self.ask(SettleMessages(TOPIC, 0, "app", (), ((offset, delay_ms),)))

    def new(self) -> list[int]:
        """Return the offsets that were delivered since the last call."""
        taken, self.client.taken = self.client.taken, []
        return taken

    def drain(self, rounds: int) -> list[int]:
        """Acknowledge every delivered message, for 0.1 s per round."""
        handled: list[int] = []
        for _ in range(rounds):
            if taken := self.new():
                self.done(*taken)
            else:
                self.run(0.1)
            handled += taken
        return handled

    def counts(self) -> tuple[int, int, int, int]:
        reply = self.ask(CountQueues(TOPIC, 0, "app"))
        return reply.ready, reply.running, reply.retrying, reply.delayed

    def another_worker(self, name: str, room: int) -> Client:
        client = Client()
        self.ask(Work(1, TOPIC, 0, "app", name, room, session_ms=3_600_000, unordered=True), client=client)
        return client


def test_a_backlog_without_keys_is_one_queue_and_does_not_delay_a_key() -> None:
    world = Jobs()
    for _ in range(4):
        world.put(5_000)
    world.put(1, b"small")
    world.work(2)
    assert 20_000 in world.drain(3)
    dispatch = world.services.led_partitions.partitions[TOPIC, 0].works["app"].dispatch
    assert len(dispatch._queues.unpacked) + dispatch._queues.ready_count < 6
    assert world.ask(FindQueues(TOPIC, 0, "app")).queues == 1


def test_idle_workers_share_a_short_backlog() -> None:
    world = Jobs()
    workers = [world.another_worker(name, 100) for name in "abcd"]
    world.put(12)
    assert sum(len(worker.taken) for worker in workers) == 12
    assert all(1 <= len(worker.taken) <= 4 for worker in workers)


def test_higher_priorities_go_first_wherever_they_are_in_the_log() -> None:
    world = Jobs(priorities="3")
    world.put(5_000)
    world.put(3, b"key", priority=1)
    world.put(3, priority=2)
    world.put(5_000)
    world.work(8)
    assert world.new() == [5003, 5004, 5005, 5000, 5001, 5002, 0, 1]
    world.retry(5003, 0)
    world.done(0, 1)
    assert world.drain(2)[:3].count(5003) == 1


def test_lower_priorities_get_a_small_share() -> None:
    world = Jobs(priorities="3")
    for priority in range(3):
        world.put(1_000, priority=priority)
    world.work(40)
    served = Counter(offset // 1_000 for offset in world.drain(20))
    assert served.total() == 800
    assert 36 <= served[0] + served[1] <= 40
    assert min(served[0], served[1]) >= 15


def test_a_key_runs_one_priority_at_a_time_and_the_highest_first() -> None:
    world = Jobs(priorities="2")
    world.put(2, b"a")
    world.work(1)
    world.put(1, b"a", priority=1)
    other = world.another_worker("other", 1)
    assert (world.new(), other.taken) == ([0], [])
    world.done(0)
    assert world.new() + other.taken == [2]
    assert world.ask(FindQueues(TOPIC, 0, "app", queue=b"a")).found[0].offsets == (2, 1)


@pytest.mark.parametrize("header", [(PRIORITY, b"3"), (PRIORITY, b"-1"), (PRIORITY, None), (EXPIRES_AT, b"soon")])
def test_invalid_headers_are_refused(header: Any) -> None:
    world = Jobs(priorities="3")
    batch = encode_batch([(None, b"v", [header], 0)])
    reply = world.request(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)
    assert reply.results[0][0] == BY_CODE["invalid-record"].number


def test_priorities_are_fixed_and_exclude_readers() -> None:
    world = Jobs(priorities="3")
    assert "cannot be changed" in world.request(AlterTopic("inbox", config={"priorities": "4"})).message
    assert "priorities" in world.request(Work(1, TOPIC, 0, "app", "reader", 1, b"key")).message


@pytest.mark.parametrize("letters", ["false", "true"])
def test_expired_messages_are_settled_instead_of_delivered(letters: str) -> None:
    world = Jobs(queue_dead_letters=letters)
    for key in (None, b"a"):
        world.put(1, key, expires_s=60)
        world.put(100, key, expires_s=0.5)
        world.put(1, key)
    world.run(1.0)
    world.work(10)
    handled = world.drain(30)
    assert sorted(handled) == [0, 101, 102, 203]
    assert handled.index(102) < handled.index(203)
    assert (world.left(), world.expired()) == ([], 200)
    if letters == "true":
        assert len(world.dead()) == 200


def test_delayed_messages_keep_their_priority_and_expiry() -> None:
    world = Jobs(priorities="2")
    expiry = EXPIRES_AT, b"%d" % (world.clock.wall_ms() + 900)
    for id_, headers in enumerate(([], [(PRIORITY, b"1"), expiry], [(PRIORITY, b"1")])):
        batch = encode_batch([(None, b"%d" % id_, headers, 0)])
        world.ask(PublishLater(b"%d" % id_, TOPIC, 0, len(batch), -1, 1_000), batch)
    world.run(1.2)
    world.work(1)
    world.drain(5)
    assert ([record.value for record in world.client.records], world.expired()) == ([b"2", b"0"], 1)


def test_expired_messages_do_not_use_up_a_rate_limit() -> None:
    world = Jobs()
    world.control(rate="1/m", key_rate="1/m")
    world.put(5, b"a", expires_s=0)
    world.put(2, b"a")
    world.work(10)
    assert world.drain(10) == [5]


def test_a_paused_group_receives_nothing_until_it_is_resumed() -> None:
    world = Jobs()
    world.control(paused=True)
    world.put(2)
    world.put(1, b"a")
    world.work(10)
    reader = world.read(b"a")
    assert (world.drain(3), reader.taken) == ([], [])
    world.control(paused=False)
    assert (world.new(), reader.taken) == ([0, 1], [2])


@pytest.mark.parametrize("key_concurrency", [1, 3])
def test_a_paused_key_holds_back_only_its_messages(key_concurrency: int) -> None:
    world = Jobs()
    world.control(key_concurrency=key_concurrency)
    world.put(1, b"a")
    world.work(10)
    world.revoking(ControlQueues(TOPIC, 0, "app", ControlChange(paused=True, key=b"a")), 10, started=(0,))
    world.retry(*world.new(), 0)
    world.put(2, b"a")
    world.put(1, b"b")
    assert world.drain(5) == [3]
    world.control(paused=False, key=b"a")
    assert world.drain(5) == [0, 1, 2]


def test_the_concurrency_of_a_group_is_shared_by_its_workers() -> None:
    world = Jobs()
    world.control(concurrency=2)
    world.put(10)
    world.work(10)
    other = world.another_worker("other", 10)
    assert (world.new(), other.taken) == ([0, 1], [])
    world.done(0)
    assert (world.new(), other.taken) == ([], [2])


@pytest.mark.parametrize(("rate", "expected"), [("3/s", 3), ("35/s", 35), ("12000/m", 200)])
def test_a_rate_limit_holds_within_five_percent(rate: str, expected: int) -> None:
    world = Jobs()
    world.control(rate=rate)
    world.put(3_000)
    began = world.clock.time
    world.work(500)
    assert len(world.drain(100)) / (world.clock.time - began) == pytest.approx(expected, rel=0.05)


@pytest.mark.parametrize("key_concurrency", [1, 8])
def test_rate_limited_keys_do_not_hide_others(key_concurrency: int) -> None:
    world = Jobs()
    world.control(key_rate="10/s", key_concurrency=key_concurrency)
    world.put(5_000, b"a")
    world.put(5_000, b"b")
    world.work(100)
    handled = world.drain(50)
    assert Counter(offset // 5_000 for offset in handled) == pytest.approx({0: 50, 1: 50}, abs=3)
    world.put(1, b"c")
    assert 10_000 in world.new()


def test_raising_a_rate_takes_effect_at_once() -> None:
    world = Jobs()
    world.control(key_rate="1/h")
    world.put(3, b"a")
    world.work(10)
    assert world.drain(5) == [0]
    world.control(key_rate="")
    assert world.drain(3) == [1, 2]


def test_counts_and_purge_work_before_any_worker_and_spare_messages_in_flight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(timer_purge, "CANCELLED_MAX", 2)
    world = Jobs()
    world.put(4)
    assert world.counts() == (4, 0, 0, 0)
    assert world.purge().count == 4
    world.put(3, b"a")
    world.put(5)
    batch = encode_batch([(None, b"v", (), 0)])
    for id_ in (b"1", b"2", b"3"):
        world.ask(PublishLater(id_, TOPIC, 0, len(batch), -1, 3_600_000), batch)
    world.work(2)
    assert world.new() == [4, 7]
    world.retry(4, 3_600_000)
    assert (world.new(), world.counts()) == ([8], (5, 2, 1, 3))

    first = world.purge(timers=True)
    second = world.ask(PurgeQueues(TOPIC, 0, "app", timers=True, before=first.before))
    assert (first.count, first.more, second.count, second.more) == (2, True, 1, False)
    before = world.ask(PurgeQueues(TOPIC, 0, "app", False)).before
    assert world.revoking(PurgeQueues(TOPIC, 0, "app", False, before), 2, started=(7, 8)).count == 6
    assert (world.left(), world.counts()) == ([7, 8], (0, 2, 0, 0))
    world.put(1, b"a")
    world.done(7, 8)
    assert world.new() == [12], "the queue no longer waits for the retry of a purged message"


def test_a_new_leader_keeps_the_controls_and_the_messages_in_flight() -> None:
    world = Jobs()
    world.control(concurrency=3, paused=True, key=b"a")
    world.put(1, b"a")
    world.put(5)
    world.work(10)
    assert world.new() == [1, 2, 3]
    world.kill(world.leader())
    world.run(2.0)
    world.submit(next(iter(world.nodes)), encode_batch([(None, b"v", (), 0)]), topic=TOPIC)
    world.run(1.0)
    world.work(10, number=2, held=(1, 2))
    world.ask(StillWorking((2,), whole=(2,)))
    assert world.new() == [3]
    world.done(1, 2, 3)
    assert world.drain(5) == [4, 5, 6]


def test_acknowledged_messages_are_replaced_before_the_write_but_their_queues_wait_for_it() -> None:
    world = QueueCluster()
    world.publish(b"a", b"b", b"c", b"d", b"e", b"a")
    world.work(2)
    assert world.client.taken == [0, 1]
    world.filter = lambda _sender, _to, message: type(message).__name__ != "Accept"
    for _ in range(2):  # a repeated request frees no further credit
        assert world.request(SettleMessages(TOPIC, 0, "app", (0,))) is None
    assert world.client.taken == [0, 1, 2]
    world.filter = lambda *_: True
    assert world.left() == [1, 2, 3, 4, 5]
    assert world.client.taken == [0, 1, 2]


def test_followers_index_single_messages_in_groups() -> None:
    world = QueueCluster()
    world.work(1)

    def lags() -> list[float]:
        return sorted([node.services.key_indexes.gauges()["key_index_lag"] for node in world.nodes.values()])

    seen = []
    for _ in range(4):
        world.publish(b"a")
        seen.append(lags())
    assert max(seen)[-1] > 1
    assert [leader for leader, _, _ in seen] == [0] * 4
    world.run(1.5)
    assert lags() == [0, 0, 0]
