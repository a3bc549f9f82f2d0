"""Who gets which message of a partition with queues: against a plain list of what is open."""

from __future__ import annotations

import random
from array import array

import pytest

from corgi.base.ids import Offset
from corgi.broker.queues.dispatch import KNOWN_MAX, RUN_MAX, Dispatch, Queue
from corgi.broker.queues.keys import KeyColumn
from corgi.state.settled import Settled, Settlement, settle


class Worker:
    def __init__(self, name: str, queue: int | None = None) -> None:
        self.name = name
        self.queue = queue
        self.client: object = None
        self.run_max = RUN_MAX
        self.out: dict[Offset, Queue] = {}


class Partition:
    """One partition, its workers, and what each of them has in hand."""

    def __init__(self) -> None:
        self.column = KeyColumn(Offset(0))
        self.keys: list[int] = []
        self.dispatch = Dispatch(self.column, Settled())
        self.hands: dict[int, Worker] = {}

    def publish(self, *keys: int) -> None:
        self.column.add(self.column.end, array("q", keys))
        self.keys += keys
        self.dispatch.grown(keys)

    def take(self, worker: Worker, most: int, look: int = 10_000) -> list[int]:
        self.dispatch.look(look)
        taken = self.dispatch.take(worker, most)
        for offset in taken:
            assert offset not in self.hands, "somebody has it"
            assert not self.dispatch.settled.has(offset), "it is done"
            self.hands[offset] = worker
            key = self.keys[offset]
            before = [at for at in range(offset) if self.keys[at] == key and not self.dispatch.settled.has(at)]
            assert all(self.hands.get(at) is worker for at in before), "the order of its queue"
        return list(taken)

    def done(self, *offsets: int) -> None:
        for offset in offsets:
            told = Settlement(((offset, offset + 1),))
            self.dispatch.settled = settle(self.dispatch.settled, told, self.column.end)
            self.dispatch.done([offset])
            self.hands.pop(offset, None)

    def drop(self, worker: Worker, key: int | None = None, since: int = 0) -> None:
        for offset in [at for at, one in self.hands.items() if one is worker and at >= since]:
            if key is None or self.keys[offset] == key:
                del self.hands[offset]


def test_queues_take_turns() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(*[1] * 1000, 2, 3)
    assert partition.take(worker, 3) == [0, 1000, 1001]
    partition.done(0, 1000, 1001)
    partition.publish(4)
    assert partition.take(worker, 2) == [1, 1002]


def test_a_failed_message_holds_back_only_its_queue() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 2, 1, 2)
    assert partition.take(worker, 10) == [0, 2, 1, 3]
    partition.dispatch.failed(Offset(0), 5000)
    partition.drop(worker, key=1)
    partition.done(1, 3)
    assert partition.take(worker, 10) == []
    partition.dispatch.advance(4999)
    assert partition.take(worker, 10) == []
    partition.dispatch.advance(5000)
    assert partition.take(worker, 10) == [0, 2]


def test_a_queue_does_not_wait_for_a_message_that_is_done() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1)
    partition.take(worker, 1)
    partition.dispatch.failed(Offset(0), 5000)
    partition.drop(worker)
    assert partition.take(worker, 10) == []
    partition.done(0)  # somebody purged the queue
    assert partition.take(worker, 10) == [1]


def test_what_is_withheld_is_given_out_when_it_is_not_settled_after_all() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1, 1, 2)
    assert partition.take(worker, 1) == [0]
    assert partition.dispatch.withhold([Offset(0), Offset(1)], 5000) == [1]
    partition.done(0)
    assert partition.take(worker, 10) == [3]
    partition.dispatch.advance(5000)
    assert partition.take(worker, 10) == [1, 2]


def test_a_reader_has_its_queue_for_itself() -> None:
    partition, worker, reader = Partition(), Worker("one"), Worker("reader", queue=2)
    partition.publish(2, 1, 2)
    assert partition.take(worker, 1) == [0]
    assert partition.dispatch.read(reader) is None
    assert partition.take(reader, 9) == []  # the worker has one of it
    partition.done(0)
    assert partition.take(worker, 9) == [1]
    assert partition.take(reader, 9) == [2]
    newer = Worker("newer", queue=2)
    assert partition.dispatch.read(newer) is reader
    assert partition.take(newer, 9) == []
    partition.dispatch.give_back(reader)
    partition.drop(reader)
    assert partition.take(newer, 9) == [2]


def test_a_reader_gets_more_before_all_that_it_has_is_done() -> None:
    partition, reader, worker = Partition(), Worker("reader", queue=1), Worker("worker")
    partition.publish(*[1, 2] * 300)
    partition.dispatch.read(reader)
    assert partition.take(reader, 100) == list(range(0, 200, 2))
    assert partition.take(reader, 50) == list(range(200, 300, 2))
    assert partition.take(worker, 1) == [1]
    partition.dispatch.failed(Offset(100), 5000)
    partition.drop(reader, since=100)
    assert partition.take(reader, 50) == []
    partition.done(*range(0, 100, 2))
    partition.dispatch.advance(5000)
    assert partition.take(reader, 2) == [100, 102]


def test_a_reader_gets_nothing_behind_a_message_that_was_tried_before() -> None:
    partition, reader = Partition(), Worker("reader", queue=1)
    partition.publish(1, 1, 1)
    partition.dispatch.settled = settle(Settled(), Settlement(tries=((1, 0, 3),)), Offset(3))
    partition.dispatch.read(reader)
    assert partition.take(reader, 3) == [0, 1]
    assert partition.take(reader, 3) == []
    partition.done(0)
    assert partition.take(reader, 3) == []
    partition.done(1)
    assert partition.take(reader, 3) == [2]


def test_what_a_worker_kept_over_a_change_of_leaders_is_given_to_nobody_else() -> None:
    partition, old, new = Partition(), Worker("old"), Worker("new")
    partition.publish(1, 2, 1, 3)
    partition.dispatch.kept = {Offset(0): old}
    partition.hands[0] = old
    assert partition.take(new, 9) == [1, 3]
    partition.done(0)
    assert partition.take(new, 9) == [2]


def test_what_failed_after_a_change_of_leaders_is_not_in_hand_any_more() -> None:
    """Its worker says so before the new leader has come across it."""
    partition, old, new = Partition(), Worker("old"), Worker("new")
    partition.publish(1)
    partition.dispatch.kept = {Offset(0): old}
    partition.dispatch.failed(Offset(0), 5)
    partition.dispatch.advance(5)
    assert partition.take(new, 9) == [0]


def test_a_late_settlement_frees_no_queue_that_somebody_else_works_on() -> None:
    partition, worker, other = Partition(), Worker("one"), Worker("other")
    worker.client, late = "a connection", "another one"
    partition.publish(1, 1)
    assert partition.take(worker, 1) == [0]
    partition.dispatch.settled = settle(Settled(), Settlement(((0, 1),)), Offset(2))
    partition.dispatch.done([0], late)
    assert partition.take(other, 9) == []
    partition.dispatch.done([0], worker.client)
    assert partition.take(other, 9) == [1]


def test_a_message_that_was_tried_before_is_given_out_alone() -> None:
    """If its worker dies, nobody has to guess what it died of."""
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1, 1)
    partition.dispatch.settled = settle(Settled(), Settlement(tries=((0, 0, 1),)), Offset(3))
    assert partition.take(worker, 9) == [0]
    partition.done(0)
    assert partition.take(worker, 9) == [1, 2]


def test_a_queue_whose_worker_died_is_given_out_one_by_one() -> None:
    partition, worker, other = Partition(), Worker("one"), Worker("other")
    partition.publish(1, 1, 1)
    assert partition.take(worker, 9) == [0, 1, 2]
    assert partition.dispatch.begun(worker) == [0]
    partition.dispatch.give_back(worker)
    partition.drop(worker)
    for offset in range(3):
        assert partition.take(other, 9) == [offset]
        partition.done(offset)


def test_a_queue_with_many_messages_costs_no_more_than_others() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(*[1] * 5000)
    partition.dispatch.look(10_000)
    [queue] = partition.dispatch._queues.values()
    assert len(queue.known) == KNOWN_MAX
    seen = []
    while taken := partition.take(worker, 50):
        seen += taken
        partition.done(*taken)
    assert seen == list(range(5000))
    assert not partition.dispatch._queues


@pytest.mark.parametrize("seed", range(60))
def test_every_message_is_given_out_in_the_order_of_its_queue(seed: int) -> None:
    chance = random.Random(seed)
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
                partition.dispatch.failed(Offset(first), now + chance.randrange(1, 20))
                partition.drop(worker, key, first)
            else:
                partition.dispatch.give_back(worker)
                partition.drop(worker)
        if step == 50:
            partition.dispatch.read(reader)
        if step == 300:
            partition.dispatch.give_back(reader)
            partition.drop(reader)
            partition.dispatch.leave(reader)
        now += 1
        partition.dispatch.advance(now)
    for worker in (*workers, reader):
        partition.dispatch.give_back(worker)
    partition.hands.clear()
    partition.dispatch.advance(now + 100)
    for _ in range(10_000):
        taken = partition.take(workers[0], 10)
        if not taken and partition.dispatch.looked_to == partition.column.end:
            break
        partition.done(*taken)
    assert partition.dispatch.settled.floor == partition.column.end
    assert not partition.dispatch._queues


def test_a_reader_waits_for_what_another_has_had_since_before_this_node_led() -> None:
    partition, before, reader = Partition(), Worker("before"), Worker("reader", queue=1)
    partition.publish(1, 1, 1)
    partition.dispatch.kept[Offset(0)] = before
    partition.dispatch.read(reader)
    assert partition.dispatch.take(reader, 10) == []
    assert list(before.out) == [0]
    partition.done(0)
    assert partition.dispatch.take(reader, 10) == [1, 2]


def test_a_new_leader_knows_how_long_a_failed_message_waits() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1, 2)
    partition.dispatch.pauses[Offset(0)] = 5000
    partition.dispatch.advance(1000)
    assert partition.take(worker, 10) == [2]
    partition.done(2)
    partition.dispatch.advance(4999)
    assert partition.take(worker, 10) == []
    partition.dispatch.advance(5000)
    assert partition.take(worker, 10)[:1] == [0]


def test_a_worker_tells_anew_what_it_has_when_a_message_fails_that_was_not_come_across() -> None:
    partition, worker = Partition(), Worker("one")
    partition.publish(1, 1)
    partition.dispatch.kept.update({Offset(0): worker, Offset(1): worker})
    assert partition.dispatch.failed(Offset(0), 50) is worker
    partition.dispatch.give_back(worker)  # it has nothing of the queue any more
    partition.dispatch.advance(49)
    assert partition.take(worker, 10) == []
    partition.dispatch.advance(50)
    assert partition.take(worker, 10) == [0, 1]
