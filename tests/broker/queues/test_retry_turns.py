"""In an unordered queue, due retries take turns with each other and with new messages."""

import random

import pytest
from dispatcher_model import Model

from corgi.base.ids import Offset
from corgi.base.jobs.queue_controls import ControlChange
from corgi.broker.key_index.names import KEYLESS, with_priority
from corgi.broker.queues.dispatch import ready_queues
from corgi.broker.queues.dispatch.dispatcher import Dispatcher
from corgi.core.state.queues.settlement_records import Settlement


class Unordered(Model):
    """One unordered queue, whose messages are due again as soon as they have been delivered."""

    takers = 1

    def __init__(self, priorities: int, key: bytes | None) -> None:
        super().__init__(random.Random(0))
        self.index.priorities = priorities
        self.restart()
        name = KEYLESS if key is None else self.index.hash_of(key)
        self.name = with_priority(name, 1) if priorities > 1 else name
        if key is not None:
            self.change(ControlChange(key_concurrency=100))

    def restart(self) -> None:
        self.dispatch = Dispatcher(self.index, self.dispatch.settled, self)

    def add(self, count: int) -> None:
        self.index.tail.add(range(self.log.end, self.log.end + count), [self.name] * count)
        self.index.tail.end = self.log.end = Offset(self.log.end + count)

    def deliver(self, limit: int) -> list[Offset]:
        self.dispatch.delivery.refresh()
        while self.dispatch.scan():
            pass
        self.wait()
        taken = self.dispatch.delivery.take(self.workers[0], limit)
        for offset in taken:
            self.record(Settlement(tries=((offset, self.now_ms, 1),)))
            self.dispatch.returns.failed(offset, self.now_ms)
        return taken

    def deliveries(self, count: int, limit: int = 1) -> list[Offset]:
        return [offset for _ in range(count) for offset in self.deliver(limit)]


@pytest.fixture(params=[(1, None, 500), (1, None, 0), (3, None, 500), (1, b"a", 500), (3, b"a", 0)], ids=str)
def queue(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Unordered:
    priorities, key, unpacked_min = request.param
    monkeypatch.setattr(ready_queues, "UNPACKED_MIN", unpacked_min)
    return Unordered(priorities, key)


def with_retries(queue: Unordered, count: int) -> None:
    queue.add(count)
    queue.deliver(count)


@pytest.mark.parametrize("retries", [1, 20])
@pytest.mark.parametrize("limit", [1, 2, 5])
def test_new_message_waits_for_at_most_one_turn(queue: Unordered, retries: int, limit: int) -> None:
    with_retries(queue, retries)
    queue.add(1)
    assert retries in queue.deliveries(2, limit)


def test_retries_get_half_of_the_turns_beside_a_backlog(queue: Unordered) -> None:
    with_retries(queue, 10)
    queue.add(100)
    assert queue.deliveries(6) == [0, 10, 1, 11, 2, 12]


def test_each_retry_gets_one_turn_in_a_round(queue: Unordered) -> None:
    with_retries(queue, 4)
    assert queue.deliveries(8) == [0, 1, 2, 3] * 2


def test_new_leader_does_not_take_retries_for_new_messages(queue: Unordered) -> None:
    with_retries(queue, 50)
    queue.add(1)
    queue.restart()
    assert queue.deliveries(3) == [0, 50, 1]


def test_one_turn_passes_many_backoffs(queue: Unordered) -> None:
    queue.add(1_001)
    queue.record(Settlement(tries=tuple((Offset(offset), 10**9, 1) for offset in range(1_000))))
    assert 1_000 in queue.deliveries(5)


def test_one_delivery_files_a_bounded_number_of_retries() -> None:
    queue = Unordered(1, b"a")
    for key in (b"a", b"b", b"c"):
        queue.name = queue.index.hash_of(key)
        queue.add(ready_queues.STEP_QUEUES)
    queue.record(Settlement(tries=tuple((Offset(offset), 10**9, 1) for offset in range(queue.log.end))))
    assert queue.deliver(10) == []
    assert queue.dispatch.retries_found == ready_queues.STEP_QUEUES
