"""The dispatcher's steps for many queues at once: they equal the rules for one queue, and cost little for each job."""

import random
import sys
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any

import pytest

import corgi
from corgi.base.ids import Offset, TopicId
from corgi.broker.key_index.index import UNREADABLE, KeyIndex
from corgi.broker.key_index.memory_files import MemoryFiles
from corgi.broker.key_index.names import KEYLESS
from corgi.broker.queues.dispatch import dispatcher, rounds, turns
from corgi.broker.queues.dispatch.dispatcher import RUN_MAX, Dispatcher
from corgi.broker.queues.dispatch.leases import Leases
from corgi.broker.queues.dispatch.queue_state import Queue
from corgi.broker.queues.dispatch.ready_queues import ReadyQueues
from corgi.broker.queues.dispatch.turns import Turns
from corgi.broker.service.scopes import Kind, Scope, Scopes, Subject
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settled import Settled, ranges_of, settle
from corgi.core.state.queues.settlement_records import Settlement
from effort import cases

SOURCE = str(Path(corgi.__file__).parent)
DISTURBANCES = (
    "fail", "fail unrecorded", "backoff", "return", "die", "purge", "settling", "age", "delete", "report", "receipts",
)  # fmt: skip


class Taker:
    name, queue, run_max = "worker", None, RUN_MAX

    def __init__(self) -> None:
        self.client = object()
        self.out: dict[Offset, Any] = {}


class Partition:
    """A dispatcher with three workers."""

    def __init__(self, *, packing: bool = False) -> None:
        self.now_ms = 1
        self.log = PartitionLog(TopicId(20), 0)
        self.index = KeyIndex(self.log, MemoryFiles(lambda _: None), 0)
        self.takers = [Taker() for _ in range(3)]
        host = SimpleNamespace(crowded=False, packing=packing, takers=3, schedule=lambda: None)
        host.scope = Scope(Scopes(host), Subject(Kind.TOPIC, "dispatcher"))
        host.steady_ms = host.elapsed_ms = lambda: self.now_ms
        self.dispatch = Dispatcher(self.index, Settled(), host)
        self.queues = self.dispatch._queues
        self.leases = self.queues._leases

    def publish(self, names: Sequence[int]) -> None:
        first, self.log.end = self.log.end, Offset(self.log.end + len(names))
        self.index.tail.add(range(first, self.log.end), names)
        self.index.tail.end = self.log.end

    def take(self, taker: Taker, limit: int) -> list[Offset]:
        self.dispatch.scan()
        return self.dispatch.delivery.take(taker, limit)

    def record(self, settlement: Settlement) -> None:
        self.dispatch.settled = settle(self.dispatch.settled, settlement, self.log.end)

    def acknowledge(self, offsets: Sequence[int], client: object = None) -> None:
        self.record(Settlement(ranges_of(offsets)))
        self.dispatch.returns.done(offsets, client)

    def heads(self, taker: Taker) -> list[Offset]:
        """Return the first message that a taker holds of each queue."""
        return sorted({self.dispatch.in_flight.in_queue_with(offset)[0] for offset in taker.out})


def disturb(partition: Partition, taker: Taker, chance: random.Random) -> None:
    """Do one of the things after which the next message of a queue may not simply be leased."""
    dispatch, log, heads = partition.dispatch, partition.log, partition.heads(taker)
    some = chance.sample(range(log.end), min(log.end, 5))
    waiting = [offset for offset in some if offset not in dispatch.in_flight.leased]
    match chance.choice(DISTURBANCES):
        case "fail" if heads:
            partition.record(Settlement(tries=((heads[0], partition.now_ms + 5, 1),)))
            dispatch.returns.failed(heads[0], partition.now_ms + 5)
        case "fail unrecorded" if heads:  # as with a full retry table
            dispatch.returns.failed(heads[0], partition.now_ms + 20)
        case "backoff":  # as recorded by an earlier leader
            partition.record(
                Settlement(tries=tuple([(offset, partition.now_ms + 20, 1) for offset in sorted(waiting)]))
            )
        case "return":
            dispatch.returns.give_back(taker)
        case "die":
            dispatch.returns.suspect(taker)
            dispatch.returns.give_back(taker)
        case "purge":
            partition.acknowledge(waiting)
        case "settling":
            dispatch.withheld.settling = set(waiting)
        case "age":
            dispatch.withheld.too_old = Offset(chance.choice((0, dispatch.settled.floor + 10)))
        case "delete":
            log.start = Offset(max(log.start, min(dispatch.settled.floor + 5, log.end)))
        case "report":
            dispatch.handover.keep(taker, [offset for offset in waiting if not dispatch.is_gone(offset)])
        case "receipts":  # one request names the messages of all workers, and some twice
            offsets = [offset for one in partition.takers for offset in partition.heads(one)] * 2
            chance.shuffle(offsets)
            partition.acknowledge(offsets, chance.choice((None, taker.client)))


def deliveries(seed: int, *, packing: bool = False) -> list[list[int]]:
    """Return what three workers receive while messages are published, acknowledged and disturbed."""
    chance, partition, found = random.Random(seed), Partition(packing=packing), []
    names = [KEYLESS] * chance.choice((0, 20)) + list(range(1, 40))
    limit_max, disturbed = chance.choice((20, 60)), chance.choice((0.05, 0.25))
    for partition.now_ms in range(1, 200):
        act, taker = chance.random(), chance.choice(partition.takers)
        if chance.random() < disturbed:
            disturb(partition, taker, chance)
        elif act < 0.25:
            partition.publish(chance.choices(names, k=chance.randrange(60)))
        elif act < 0.7:
            found.append(partition.take(taker, chance.randrange(1, limit_max)))
        else:
            partition.acknowledge(partition.heads(taker), taker.client)
        partition.dispatch.step()
    assert not partition.dispatch.scope.broken
    return found


def release_each(leases: Leases, offsets: Iterable[Offset], client: object) -> tuple[list[Queue], list[Offset]]:
    """The naive twin of ``Leases.release_all``, if no message is in a run."""
    emptied, others = [], []
    for offset in offsets:
        queue = leases.in_flight.get(offset)
        if queue is None:
            others.append(offset)
        elif client in (None, queue.worker.client):
            leases.release(queue, offset)
            if not queue.out:
                emptied.append(queue)
    return emptied, others


@pytest.mark.long
@pytest.mark.parametrize("seed", range(cases(60)))
def test_bulk_steps_equal_the_general_rules(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rounds, "BUCKET_BITS", (10, 4)[seed % 2])
    monkeypatch.setattr(turns, "WIDE_FROM", (3, 10, 250)[seed % 3])
    monkeypatch.setattr(dispatcher, "RUN_MAX", 2)  # so that a dead worker's queues soon get runs again
    in_bulk = deliveries(seed)
    monkeypatch.setattr(Turns, "_unrestricted", lambda _: False)
    monkeypatch.setattr(Turns, "_all_new", lambda *_: False)
    monkeypatch.setattr(Leases, "release_all", release_each)
    monkeypatch.setattr(ReadyQueues, "rest_all", lambda self, queues: list(map(self.rest, queues)))
    # These queues are too few to be packed.
    assert deliveries(seed, packing=True) == in_bulk
    assert sum(map(len, in_bulk)) > 50


@pytest.mark.parametrize("depth", [1, 20])
def test_unreadable_messages_join_no_queue(depth: int) -> None:
    partition = Partition()
    partition.publish([1, UNREADABLE, 2] * depth)
    taken = partition.take(partition.takers[0], 100)
    assert sorted(taken) == [offset for offset in range(3 * depth) if offset % 3 != 1]


def test_new_message_gives_a_waiting_queue_no_turn() -> None:
    partition = Partition()
    partition.publish([1])
    [offset] = partition.take(partition.takers[0], 10)
    partition.dispatch.returns.failed(offset, partition.now_ms + 20)
    partition.queues.load(1)  # as a lookup does; a packed queue is admitted elsewhere
    partition.publish([1])
    partition.dispatch.scan()
    assert partition.queues.ready_count == 0


def test_new_message_of_a_read_queue_wakes_only_its_reader() -> None:
    partition = Partition()
    reader = partition.takers[0]
    reader.queue = 1
    partition.queues.read(reader)
    partition.leases.woken.clear()
    partition.publish([1])
    partition.dispatch.scan()
    assert (partition.queues.ready_count, list(partition.leases.woken)) == (0, [reader])


def test_bulk_turn_skips_a_head_that_is_in_flight() -> None:
    partition = Partition()
    partition.publish(range(1, 11))
    partition.dispatch.scan()
    holder, other, _ = partition.takers
    misnamed = partition.queues.load_or_create(99)  # a worker reports a message under another key
    partition.leases.lease(misnamed, holder, [3])
    assert sorted(partition.take(other, 20)) == [0, 1, 2, 4, 5, 6, 7, 8, 9]


def test_every_key_gets_one_turn_per_round() -> None:
    keys, partition = 500, Partition()
    partition.publish([1] * 1_000 + list(range(1, keys + 1)) * 3)
    names, taker, served = partition.index.between(0, partition.log.end)[1], partition.takers[0], []
    partition.dispatch.scan()
    while len(served) < 3 * keys:
        taken = partition.take(taker, 50)
        served += [names[offset] for offset in taken]
        partition.acknowledge(taken)
    assert [sorted(served[at : at + keys]) for at in range(0, 3 * keys, keys)] == [list(range(1, keys + 1))] * 3


@pytest.mark.parametrize(
    ("keys", "limit", "counts"),
    [(600, 500, [500, 100]), (300, 500, [500, 0]), (600, 3_000, [3_000, 0]), (60, 50, [50, 50])],
    ids=["wide", "below the limit", "large limit", "few keys"],
)
def test_only_a_wide_round_limits_its_last_keys_to_one_message(keys: int, limit: int, counts: list[int]) -> None:
    partition = Partition()
    partition.publish(list(range(1, keys + 1)) * 10)
    while partition.dispatch.scan():
        pass
    partition.acknowledge(partition.take(partition.takers[0], keys))
    assert [len(partition.take(partition.takers[0], limit)) for _ in counts] == counts


def test_deep_backlog_needs_few_lookups(monkeypatch: pytest.MonkeyPatch) -> None:
    partition, lookups, find = Partition(), [], KeyIndex.find
    monkeypatch.setattr(KeyIndex, "find", lambda *given: lookups.append(given[1]) or find(*given))
    partition.publish(list(range(1, 11)) * 300)
    while taken := partition.take(partition.takers[0], 10):
        partition.acknowledge(taken)
    assert partition.dispatch.settled.floor == 3_000
    assert len(lookups) <= 3_000 // 25


def test_many_new_keys_do_not_shorten_the_turn_of_a_busy_key() -> None:
    partition, new_keys = Partition(), range(2, 602)
    partition.publish([1] * 200)
    partition.acknowledge(partition.take(partition.takers[0], 1))
    partition.publish(new_keys)
    assert [len(partition.take(partition.takers[0], 500)) for _ in range(2)] == [500, 100 + RUN_MAX]


@pytest.mark.parametrize("names", [[1] * 9, [1] * 4 + [2] + [1] * 4, [KEYLESS] * 9, [UNREADABLE] * 9])
def test_scan_of_one_long_queue_misses_nothing(names: list[int]) -> None:
    partition, taken = Partition(), []
    partition.publish(names)
    while some := partition.take(partition.takers[0], 100):
        taken += some
    assert sorted(taken) == [offset for offset, name in enumerate(names) if name != UNREADABLE]


def test_lookup_tests_only_messages_that_may_be_settled(monkeypatch: pytest.MonkeyPatch) -> None:
    partition, tested, has = Partition(), [], Settled.has
    partition.publish([1, 2] * 10)
    partition.record(Settlement(((2, 3), (5, 6))))
    monkeypatch.setattr(Settled, "has", lambda self, offset: tested.append(offset) or has(self, offset))
    queue = Queue(1, 0, more=True)
    partition.dispatch.scanner.look_up(queue, 8)
    assert queue.known == [0, 4, 6, 8, 10, 12, 14]
    assert tested == [0, 2, 4]


@pytest.mark.long
@pytest.mark.parametrize("depth", [3, 10])
def test_work_per_job_of_a_backlog_with_many_keys(depth: int) -> None:
    """Count executed lines too: calls miss the loops, and bytecodes differ between versions of Python."""
    keys, partition, chance, events = 3_000, Partition(), random.Random(1), Counter[str]()
    partition.publish(list(range(1, keys + 1)) * depth)

    def count(frame: FrameType, event: str, _: Any) -> Any:
        if not frame.f_code.co_filename.startswith(SOURCE):
            return None
        events[event] += 1
        return count

    before = sys.gettrace()
    sys.settrace(count)
    try:
        for _ in range(20 * depth):
            for taker in partition.takers:
                partition.take(taker, min(800 - len(taker.out), 500))
            taker = chance.choice(partition.takers)
            partition.acknowledge(list(taker.out)[: chance.randrange(300, 800)], taker.client)
    finally:
        sys.settrace(before)
    jobs = partition.log.end
    assert partition.dispatch.settled.floor == jobs
    assert events["line"] / jobs < 46
    assert events["call"] / jobs < 1.1
