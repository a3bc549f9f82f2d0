"""The dispatcher assigns messages to workers as a plain list of the unsettled messages would."""

import random

import pytest

from corgi.base.ids import Offset, TopicId
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.memory_files import MemoryFiles
from corgi.broker.queues.dispatch import ready_queues, scanner, turns
from corgi.broker.queues.dispatch.dispatcher import RUN_MAX, Dispatcher
from corgi.broker.queues.dispatch.queue_state import Queue
from corgi.broker.queues.dispatch.scanner import KNOWN_MAX
from corgi.broker.service.scopes import Kind, Scope, Scopes, Subject
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled, ranges_of, settle
from corgi.core.state.queues.settlement_records import Settlement
from effort import cases

WALL_MS = 1_700_000_000_000


class Worker:
    def __init__(self, name: str, queue: int | None = None) -> None:
        self.name = name
        self.queue = queue
        self.client: object = None
        self.run_max = RUN_MAX
        self.out: dict[Offset, Queue] = {}


class Partition:
    """One partition with its dispatcher, and a plain record of which worker has which message."""

    crowded = False
    packing = True
    takers = 1

    def __init__(self) -> None:
        self.log = PartitionLog(TopicId(20), 0)
        self.index = KeyIndex(self.log, MemoryFiles(lambda _: None), 0)
        self.keys: list[int] = []
        self.scope = Scope(Scopes(self), Subject(Kind.TOPIC, "dispatcher"))
        self.dispatch = Dispatcher(self.index, Settled(), self)
        self.hands: dict[int, Worker] = {}
        self.now_ms = 0

    def steady_ms(self) -> int:
        return self.now_ms

    def elapsed_ms(self) -> int:
        return WALL_MS + self.now_ms

    def schedule(self) -> None: ...

    def advance(self, now_ms: int) -> None:
        self.now_ms = now_ms
        self.dispatch.advance(now_ms)

    def publish(self, *keys: int, indexed: bool = True) -> None:
        self.log.end = Offset(self.log.end + len(keys))
        self.keys += keys
        if indexed:
            self.catch_up()

    def catch_up(self) -> None:
        tail = self.index.tail
        keys = self.keys[tail.end :]
        tail.add(range(tail.end, self.log.end), keys)
        tail.end = self.log.end
        self.dispatch.step()
        for key in keys:
            if getattr(self.dispatch._queues.unpacked.get(key), "reader", None):
                self.dispatch._queues.arrived(key)

    def take(self, worker: Worker, most: int, scans: int = 10_000) -> list[int]:
        while scans and worker.queue is None and self.dispatch.scan():
            scans -= 1
        taken = self.dispatch.delivery.take(worker, most)
        for offset in taken:
            assert offset not in self.hands, "another worker has it"
            assert not self.dispatch.settled.has(offset), "it is settled"
            self.hands[offset] = worker
            key, settled = self.keys[offset], self.dispatch.settled
            before = [at for at in range(settled.floor, offset) if self.keys[at] == key and not settled.has(at)]
            assert all(self.hands.get(at) is worker for at in before), "its queue is out of order"
        return list(taken)

    def done(self, *offsets: int) -> None:
        for offset in offsets:
            told = Settlement(((offset, offset + 1),))
            self.dispatch.settled = settle(self.dispatch.settled, told, self.log.end)
            self.dispatch.returns.done([offset])
            self.hands.pop(offset, None)

    def drop(self, worker: Worker, key: int | None = None, since: int = 0) -> None:
        for offset in [at for at, one in self.hands.items() if one is worker and at >= since]:
            if key is None or self.keys[offset] == key:
                del self.hands[offset]


def test_a_backlog_of_many_short_queues_needs_no_lookup(monkeypatch: pytest.MonkeyPatch) -> None:
    partition, worker, keys = Partition(), Worker("one"), list(range(1, 1_001)) * 8
    partition.packing = False
    random.Random(1).shuffle(keys)
    partition.publish(*keys)
    monkeypatch.setattr(scanner.Scanner, "look_up", lambda *_: pytest.fail("the scan has passed every message"))
    while partition.dispatch.scan():
        pass
    delivered = []
    while taken := partition.dispatch.delivery.take(worker, 500):
        delivered += taken
        partition.dispatch.returns.done(taken)
    assert sorted(delivered, key=keys.__getitem__) == sorted(range(len(keys)), key=keys.__getitem__)


def test_queues_take_turns() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(*[1] * 1000, 2, 3)
    assert partition.take(worker, 3) == [0, 1000, 1001]
    partition.done(0, 1000, 1001)
    partition.publish(4)
    assert partition.take(worker, 2) == [1002, 1]


def test_a_failed_message_holds_back_only_its_queue() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 2, 1, 2)
    assert partition.take(worker, 10) == [0, 2, 1, 3]
    partition.dispatch.returns.failed(Offset(0), 5000)
    partition.drop(worker, key=1)
    partition.done(1, 3)
    assert partition.take(worker, 10) == []
    partition.advance(4999)
    assert partition.take(worker, 10) == []
    partition.advance(5000)
    assert partition.take(worker, 10) == [0, 2]


def test_settled_message_does_not_block_its_queue() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1)
    partition.take(worker, 1)
    partition.dispatch.returns.failed(Offset(0), 5000)
    partition.drop(worker)
    assert partition.take(worker, 10) == []
    partition.done(0)  # the queue was purged
    assert partition.take(worker, 10) == [1]


def test_withheld_messages_are_delivered_if_they_stay_unsettled() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1, 1, 2)
    assert partition.take(worker, 1) == [0]
    assert partition.dispatch.withheld.add([Offset(0), Offset(1)], 5000) == [1]
    partition.done(0)
    assert partition.take(worker, 10) == [3]
    partition.advance(5000)
    assert partition.take(worker, 10) == [1, 2]


def test_reader_owns_its_queue_exclusively() -> None:
    partition, worker, reader = Partition(), Worker("one"), Worker("reader", queue=2)
    partition.publish(2, 1, 2)
    assert partition.take(worker, 1) == [0]
    assert partition.dispatch._queues.read(reader) is None
    assert partition.take(reader, 9) == []  # the worker holds a message of that queue
    partition.done(0)
    assert partition.take(worker, 9) == [1]
    assert partition.take(reader, 9) == [2]
    newer = Worker("newer", queue=2)
    assert partition.dispatch._queues.read(newer) is reader
    assert partition.take(newer, 9) == []
    partition.dispatch.returns.give_back(reader)
    partition.drop(reader)
    assert partition.take(newer, 9) == [2]


def test_reader_receives_more_before_settling_everything() -> None:
    partition, reader, worker = Partition(), Worker("reader", queue=1), Worker("worker")
    partition.publish(*[1, 2] * 300)
    partition.dispatch._queues.read(reader)
    assert partition.take(reader, 100) == list(range(0, 200, 2))
    assert partition.take(reader, 50) == list(range(200, 300, 2))
    assert partition.take(worker, 1) == [1]
    partition.dispatch.returns.failed(Offset(100), 5000)
    partition.drop(reader, since=100)
    assert partition.take(reader, 50) == []
    partition.done(*range(0, 100, 2))
    partition.advance(5000)
    assert partition.take(reader, 2) == [100, 102]


def test_reader_receives_nothing_after_a_retried_message() -> None:
    partition, reader = Partition(), Worker("reader", queue=1)
    partition.publish(1, 1, 1)
    partition.dispatch.settled = settle(Settled(), Settlement(tries=((1, 0, 3),)), Offset(3))
    partition.dispatch._queues.read(reader)
    assert partition.take(reader, 3) == [0, 1]
    assert partition.take(reader, 3) == []
    partition.done(0)
    assert partition.take(reader, 3) == []
    partition.done(1)
    assert partition.take(reader, 3) == [2]


def test_message_claimed_after_failover_goes_to_no_other_worker() -> None:
    partition, old, new = Partition(), Worker("old"), Worker("new")
    partition.publish(1, 2, 1, 3)
    partition.dispatch.handover.keep(old, [Offset(0)])
    partition.hands[0] = old
    assert partition.take(new, 9) == [1, 3]
    partition.done(0)
    assert partition.take(new, 9) == [2]


def test_failure_after_failover_ends_the_claim() -> None:
    """The worker reports the failure before the new leader has indexed the message."""
    partition, old, new = Partition(), Worker("old"), Worker("new")
    partition.publish(1, indexed=False)
    partition.dispatch.handover.keep(old, [Offset(0)])
    partition.dispatch.returns.failed(Offset(0), 5)
    partition.catch_up()
    partition.advance(5)
    assert partition.take(new, 9) == [0]


def test_late_settlement_keeps_another_workers_queue() -> None:
    partition, worker, other = Partition(), Worker("one"), Worker("other")
    worker.client, late = "a connection", "another one"
    partition.publish(1, 1)
    assert partition.take(worker, 1) == [0]
    partition.dispatch.settled = settle(Settled(), Settlement(((0, 1),)), Offset(2))
    partition.dispatch.returns.done([0], late)
    assert partition.take(other, 9) == []
    partition.dispatch.returns.done([0], worker.client)
    assert partition.take(other, 9) == [1]


def test_retried_message_is_delivered_alone() -> None:
    """If the worker then dies, it is clear which message caused that."""
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1, 1)
    partition.dispatch.settled = settle(Settled(), Settlement(tries=((0, 0, 1),)), Offset(3))
    assert partition.take(worker, 9) == [0]
    partition.done(0)
    assert partition.take(worker, 9) == [1, 2]


def test_dead_workers_queue_is_delivered_one_at_a_time() -> None:
    partition, worker, other = Partition(), Worker("one"), Worker("other")
    partition.publish(1, 1, 1)
    assert partition.take(worker, 9) == [0, 1, 2]
    partition.dispatch.returns.suspect(worker)
    partition.dispatch.returns.give_back(worker)
    partition.drop(worker)
    for offset in range(3):
        assert partition.take(other, 9) == [offset]
        partition.done(offset)


def test_a_queue_with_many_messages_costs_no_more_than_others() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(*[1] * 5000)
    while partition.dispatch.scan():
        pass
    [queue] = partition.dispatch._queues.unpacked.values()
    assert len(queue.known) <= KNOWN_MAX
    seen = []
    while taken := partition.take(worker, 50):
        seen += taken
        partition.done(*taken)
    assert seen == list(range(5000))
    assert not partition.dispatch._queues.unpacked


def reopen_one(partition: Partition, chance: random.Random) -> None:
    busy, settled = {partition.keys[offset] for offset in partition.hands}, partition.dispatch.settled
    if offsets := [at for at, key in enumerate(partition.keys) if settled.has(at) and key not in busy]:
        offset = Offset(chance.choice(offsets))
        partition.dispatch.settled = settle(settled, Settlement(reopened=(offset,)), partition.log.end)
        if chance.random() < 0.5:
            partition.dispatch.rechecks.reopen([offset])
        else:
            partition.dispatch._queues.rescan(offset)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(cases(60)))
def test_delivery_follows_queue_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    chance = random.Random(seed)
    for name in ("KNOWN_MAX", "CATCH_UP_STEPS", "SCAN_STEP", "STEP_QUEUES", "UNPACKED_MIN", "READY_MIN"):
        if chance.random() < 0.6:
            small = chance.randrange(1, 5)
            for module in (ready_queues, scanner, turns):
                if hasattr(module, name):
                    monkeypatch.setattr(module, name, small)
    partition, now = Partition(), 0
    workers = [Worker(f"worker {number}") for number in range(3)]
    reader = Worker("reader", queue=3)
    for step in range(400):
        act = chance.random()
        if act < 0.2:
            count = chance.randrange(60) if chance.random() < 0.1 else chance.randrange(5)
            partition.publish(*[chance.choice([1, 2, 3, 3, 3, 4, 5, 6]) for _ in range(count)])
        elif act < 0.6:
            partition.take(chance.choice([*workers, reader]), chance.randrange(1, 9), chance.choice([1, 5, 50]))
        elif partition.hands:
            worker = partition.hands[chance.choice(list(partition.hands))]
            key = partition.keys[chance.choice([at for at, one in partition.hands.items() if one is worker])]
            first = min(at for at, one in partition.hands.items() if one is worker and partition.keys[at] == key)
            if act < 0.92:
                partition.done(first)
            elif act < 0.97:
                partition.dispatch.returns.failed(Offset(first), now + chance.randrange(1, 20))
                partition.drop(worker, key, first)
            else:
                partition.dispatch.returns.give_back(worker)
                partition.drop(worker)
        partition.crowded, partition.packing = chance.random() < 0.3, chance.random() < 0.7
        if step % 20 == 0:
            reopen_one(partition, chance)
        if step == 50:
            partition.dispatch._queues.read(reader)
        if step == 300:
            partition.dispatch.returns.give_back(reader)
            partition.drop(reader)
            partition.dispatch.delivery.leave(reader)
        now += 1
        partition.advance(now)
    for worker in (*workers, reader):
        partition.dispatch.returns.give_back(worker)
    partition.hands.clear()
    for _ in range(10_000):
        partition.advance(now + 100)
        taken = partition.take(workers[0], 10)
        if not (
            taken or partition.dispatch._queues.ready_count or partition.dispatch.next_ms or partition.dispatch.scan()
        ):
            break
        partition.done(*taken)
    assert partition.dispatch.settled.floor == partition.log.end
    assert (partition.dispatch._queues.unpacked, partition.dispatch._queues.packed.count) == ({}, 0)


def test_reader_waits_for_a_claim_from_before_the_failover() -> None:
    partition, before, reader = Partition(), Worker("before"), Worker("reader", queue=1)
    partition.publish(1, 1, 1)
    partition.dispatch.handover.keep(before, [Offset(0)])
    partition.dispatch._queues.read(reader)
    assert partition.dispatch.delivery.take(reader, 10) == []
    assert list(before.out) == [0]
    partition.done(0)
    assert partition.dispatch.delivery.take(reader, 10) == [1, 2]


def test_new_leader_keeps_the_backoff() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1, 2)
    partition.dispatch.settled = settle(Settled(), Settlement(tries=((0, WALL_MS + 5000, 1),)), Offset(3))
    partition.advance(1000)
    assert partition.take(worker, 10) == [2]
    partition.done(2)
    partition.advance(4999)
    assert partition.take(worker, 10) == []
    partition.advance(5000)
    assert partition.take(worker, 10)[:1] == [0]


def test_failure_of_an_unindexed_message_makes_the_worker_reattach() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1, indexed=False)
    partition.dispatch.handover.keep(worker, [Offset(0), Offset(1)])
    assert partition.dispatch.returns.failed(Offset(0), 50) is worker
    partition.dispatch.returns.give_back(worker)  # the worker no longer holds any message of the queue
    partition.catch_up()
    partition.advance(49)
    assert partition.take(worker, 10) == []
    partition.advance(50)
    assert partition.take(worker, 10) == [0, 1]


def test_settled_lease_is_kept_if_the_index_has_just_reached_it(monkeypatch: pytest.MonkeyPatch) -> None:
    partition, holder = Partition(), Worker("holder")
    partition.publish(1, 1, indexed=False)
    partition.done(0)
    handover = partition.dispatch.handover
    handover.keep(holder, [Offset(0)])
    monkeypatch.setattr(partition.dispatch, "step", lambda: None)
    partition.catch_up()
    handover.named(holder, dict.fromkeys(handover.unnamed(holder)))
    assert list(holder.out) == [0]
    assert partition.take(Worker("other"), 10) == []


def drain(partition: Partition, worker: Worker, until: int, scans: int = 10_000) -> int:
    """Handle messages until one with the key ``until`` arrives, and return how many came before it."""
    for handled in range(0, len(partition.keys), 10):
        partition.dispatch.scan()
        while scans and partition.dispatch.scan():
            pass
        taken = partition.dispatch.delivery.take(worker, 10)
        if until in [partition.keys[offset] for offset in taken]:
            return handled
        partition.done(*taken)
    raise AssertionError("it never came")


@pytest.mark.parametrize("scans", [10_000, 0], ids=["scan ahead", "scan behind"])
def test_a_new_key_is_served_within_two_rounds_of_busy_queues(scans: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ready_queues, "UNPACKED_MIN", 50)
    monkeypatch.setattr(scanner, "SCAN_STEP", 20)
    partition, worker = Partition(), Worker("one")
    partition.publish(*[1 + n % 300 for n in range(30_000)])
    partition.dispatch = Dispatcher(partition.index, Settled(), partition)
    partition.publish(999)
    assert drain(partition, worker, 999, scans) <= 2 * 300


def test_queues_that_wait_for_a_retry_do_not_stop_the_scan_and_are_packed() -> None:
    partition, worker, count = Partition(), Worker("one"), 12_000
    partition.crowded = True
    partition.publish(*range(1, count + 2))
    tries = [(offset, WALL_MS + 600_000, 1) for offset in range(count)]
    for at in range(0, count, 5_000):
        failures = Settlement(tries=tuple(tries[at : at + 5_000]))
        partition.dispatch.settled = settle(partition.dispatch.settled, failures, partition.log.end)
    drain(partition, worker, count + 1)
    assert (partition.dispatch._queues.packed.waiting, len(partition.dispatch._queues.unpacked)) == (count, 1)
    partition.advance(600_000)
    assert len(partition.dispatch.delivery.take(worker, 10)) == 10


def test_a_message_that_returns_after_a_rescan_is_delivered_once() -> None:
    part, worker = Partition(), Worker("worker")
    part.publish(1, 1)
    assert part.take(worker, 1) == [0]
    part.dispatch.rechecks.purged()
    part.dispatch.returns.give_back(worker, locked=False)
    part.drop(worker)
    assert part.take(worker, 10) == [0, 1]


def test_a_queue_resumes_when_retention_deletes_the_message_it_waits_for() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 2, 1)
    assert partition.take(worker, 2) == [0, 1]
    partition.dispatch.returns.failed(Offset(0), 10**9)
    partition.log.start = Offset(1)
    partition.dispatch.rechecks.resume_waiting()
    assert partition.dispatch.delivery.take(worker, 9) == [2]


def test_offsets_without_a_message_are_handed_over_for_settlement() -> None:
    partition, worker = Partition(), Worker("one")
    partition.log.end = partition.index.tail.end = Offset(5_000)
    partition.index.tail.add([7, 4_000], [1, 1])
    while partition.dispatch.scan():
        pass
    assert partition.dispatch.delivery.take(worker, 9) == [7, 4_000]
    assert partition.dispatch.scanner.skipped == [(0, 7), (8, 4_000), (4_001, 5_000)]


def test_a_reader_is_woken_when_the_claim_that_blocked_it_is_withdrawn() -> None:
    partition, worker, reader = Partition(), Worker("one"), Worker("reader", queue=1)
    partition.publish(1)
    partition.publish(2, indexed=False)
    partition.dispatch._queues.read(reader)
    partition.dispatch.delivery._leases.woken.clear()
    partition.dispatch.handover.keep(worker, [Offset(1)])
    assert partition.take(reader, 1) == []
    partition.dispatch.returns.give_back(worker)
    assert reader in partition.dispatch.delivery._leases.woken
    assert partition.take(reader, 1) == [0]


@pytest.mark.long
def test_equally_busy_queues_stay_together_in_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """A queue that finds the others in flight gets a long run. If that added up, no read would serve two queues."""
    monkeypatch.setattr(turns, "RUN_AHEAD", 400)
    chance, partition, worker = random.Random(1), Partition(), Worker("one")
    partition.publish(*[1 + n % 100 for n in range(60_000)])
    while partition.dispatch.scan():
        pass
    last: dict[int, int] = {}
    while max(last.values(), default=0) < 40_000:
        last |= {
            partition.keys[offset]: offset for offset in partition.dispatch.delivery.take(worker, 300 - len(worker.out))
        }
        finished = set(chance.sample(range(1, 101), 30))
        offsets = [offset for offset in worker.out if partition.keys[offset] in finished]
        partition.dispatch.settled = settle(
            partition.dispatch.settled, Settlement(ranges_of(offsets)), partition.log.end
        )
        partition.dispatch.returns.done(offsets)
    assert max(last.values()) - min(last.values()) < 6_000


def test_reopened_message_waits_for_the_later_ones_in_flight() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1, 1, 1)
    assert partition.take(worker, 3) == [0, 1, 2]
    partition.done(0)
    dispatch = partition.dispatch
    dispatch.settled = settle(dispatch.settled, Settlement(reopened=(Offset(0),)), partition.log.end)
    dispatch.rechecks.reopen([0])
    assert dispatch.delivery.take_more(worker, [Offset(1)], 10) == []
    partition.done(1, 2)
    assert partition.take(worker, 10) == [0, 3]
