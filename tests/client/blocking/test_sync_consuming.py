"""Settling messages, transactions and prepared messages in the synchronous API."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile
from typing import Any

import msgspec
import pytest

import corgi
from corgi import CorgiError
from corgi.client.blocking.corgi import Delivered
from corgi.client.blocking.loop_thread import LoopThread
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


@pytest.fixture
def mq(servers: str) -> Iterator[corgi.sync.Corgi]:
    with corgi.connect_sync(servers) as client:
        yield client


class Order(msgspec.Struct):
    pieces: int


def fill(mq: corgi.sync.Corgi, name: str, count: int, partitions: int = 1) -> None:
    mq.topics.create(name, partitions=partitions)
    mq.publish_many(name, [(b"k%d" % (n % 5), b"%d" % n) for n in range(count)]).raise_first()


def checkpoints(mq: corgi.sync.Corgi, group: str) -> list[int]:
    return [unit.checkpoint for unit in mq.groups.describe(group).units]


def test_messages_of_a_group_are_settled_one_by_one(mq: corgi.sync.Corgi, name: str) -> None:
    fill(mq, name, 10)
    seen: list[tuple[int, int]] = []
    with mq.subscribe(name, group=name, start="earliest", backoff="1ms") as messages:
        messages.ready()
        assert messages.statistics().units[0][:2] == (name, 0)
        for message in messages:
            seen.append((message.offset, message.attempt))
            with message:
                if message.attempt == 1 and message.offset == 3:
                    raise ValueError("again")
            if len(seen) == 11:
                break
        with pytest.raises(CorgiError) as twice:
            message.ack()
        assert twice.value.code == "not-delivered"
    assert sorted(seen) == sorted([(n, 1) for n in range(10)] + [(3, 2)])
    assert checkpoints(mq, name) == [10]


def test_batches_seek_pause_and_message_methods_work(mq: corgi.sync.Corgi, name: str) -> None:
    fill(mq, name, 20)
    with mq.subscribe(name, group=name, start="earliest", attempts=1) as messages:
        count = 0
        for batch in messages.batches():
            with batch:
                count += len(batch)
            if count == 20:
                break
        messages.pause()
        messages.resume()
        messages.seek(18)
        first, second = next(messages), next(messages)
        assert (first.offset, second.offset) == (18, 19)
        first.extend()
        first.retry("1ms")
        again = next(messages)
        assert (again.offset, again.attempt) == (18, 2)
        again.ack()
        second.reject("no good")
        eventually_sync(lambda: f"{name}.dead.{name}" in [topic.name for topic in mq.topics.list()])
        dead = next(mq.subscribe(f"{name}.dead.{name}", start="earliest"))
        assert dead.value == b"19"


def test_threaded_handlers_can_settle_and_return_results(mq: corgi.sync.Corgi, name: str) -> None:
    fill(mq, name, 10)
    mq.publish(name, "10", headers={"traceparent": b"00-7"})
    mq.topics.create(f"{name}-out", colocate_with=name)
    mq.topics.create(f"{name}-told")
    stop = threading.Event()
    tries: list[int] = []
    done: set[int] = set()

    def handler(m: Delivered[bytes], tx: Any) -> None:
        m.extend("1h")
        tries.append(m.offset)
        if m.offset == 4 and m.attempt == 1:
            m.retry("1ms")
            return
        tx.publish(f"{name}-out", m.value)
        if m.value == b"10":
            mq.publish(f"{name}-told", m.value)
        done.add(m.offset)
        if len(done) == 11:
            stop.set()

    statistics = mq.run(
        handler, name, group=name, semantics="exactly_once", start="earliest", handler_timeout="1h", stop=stop
    )
    assert (statistics.failed, tries.count(4)) == (1, 2)
    made = {int(m.value or b""): m.header("traceparent") for m in mq.replay(f"{name}-out")}
    assert made == {**dict.fromkeys(range(10)), 10: b"00-7"}
    assert [m.header("traceparent") for m in mq.replay(f"{name}-told")] == [b"00-7"]


def test_typed_topics_in_groups(mq: corgi.sync.Corgi, name: str) -> None:
    mq.topics.create(name)
    orders = mq.topic(name, Order)
    orders.publish_many([Order(n) for n in range(5)]).raise_first()
    with orders.subscribe(group=f"{name}-1", start="earliest") as messages:
        assert next(messages).value == Order(0)
    stop = threading.Event()
    seen: list[int] = []

    def handler(m: Delivered[Order]) -> None:
        assert m.value is not None
        seen.append(m.value.pieces)
        if len(seen) == 5:
            stop.set()

    orders.run(handler, group=f"{name}-2", start="earliest", stop=stop)
    assert sorted(seen) == list(range(5))
    with orders.subscribe(start="earliest") as plain:
        assert next(plain).value == Order(0)


def test_transactions_and_prepared_messages_work(mq: corgi.sync.Corgi, name: str) -> None:
    mq.topics.create(name, partitions=2)
    with mq.atomic() as tx:
        tx.publish(name, b"a", partition=0)
        tx.publish(name, b"b", partition=1)
    assert tx.receipt.two_phase
    prepared = mq.prepare(name, b"c", producer=name, partition=0, check_after="1h")
    assert [m.value for m in mq.replay(name)] == [b"a", b"b"]
    assert prepared.commit().partition == prepared.partition == 0
    mq.prepare(name, b"never", producer=name, partition=0, check_after="1h").rollback()
    asked: list[str] = []
    settled = threading.Event()

    def decide(check: corgi.Check) -> bool:
        asked.append(check.id)
        settled.set()
        return True

    with mq.answer(name, decide):
        forgotten = mq.prepare(name, b"d", producer=name, partition=1, check_after="100ms")
        assert settled.wait(PATIENCE_S)
        assert asked[0] == forgotten.id
        forgotten.commit()  # idempotent
    left = mq.prepare(name, b"e", producer=name, partition=1, check_after="1h")
    [told] = [one for one in mq.transactions() if one.id == left.id]
    mq.settle(told, commit=True)
    assert [m.value for m in mq.replay(name, partitions=[1])] == [b"b", b"d", b"e"]


@pytest.mark.parametrize("leave", [SystemExit(3), KeyboardInterrupt()])
def test_handler_that_exits_ends_the_run_and_its_message_is_redelivered(
    mq: corgi.sync.Corgi, name: str, leave: BaseException
) -> None:
    mq.topics.create(name)
    mq.publish(name, b"x")

    def handler(message: Delivered[bytes]) -> None:
        raise leave

    with pytest.raises(type(leave)) as left:
        mq.run(handler, name, group=name, start="earliest", attempts=1)
    assert left.value is leave
    with mq.subscribe(name, group=name, start="earliest") as messages:
        assert next(messages).value == b"x"


def test_a_handler_that_raises_stop_iteration_has_failed(mq: corgi.sync.Corgi, name: str) -> None:
    mq.topics.create(name)
    mq.publish(name, b"x")
    stop = threading.Event()

    def handler(message: Delivered[bytes]) -> None:
        if message.attempt == 2:
            stop.set()
        else:
            next(iter([]))

    assert mq.run(handler, name, group=name, start="earliest", stop=stop, backoff="1ms").failed == 1


def test_replay_yields_the_messages_before_an_error(mq: corgi.sync.Corgi, name: str) -> None:
    mq.topics.create(name, partitions=1)
    mq.publish_many(name, [b"1", b"2", b"x"])
    messages = mq.topic(name, int).replay()
    assert [next(messages).value, next(messages).value] == [1, 2]
    with pytest.raises(CorgiError, match="codec"):
        next(messages)


def test_threads_that_share_a_subscription_lose_nothing(
    mq: corgi.sync.Corgi, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(mq, name, 5)
    mq.publish_many(name, [b"%d" % number for number in range(5, 10)])
    with mq.subscribe(name, start="earliest") as messages, ThreadPoolExecutor(2) as pool:
        eventually_sync(lambda: messages.statistics().batches == 2)
        both_have_a_batch, call = threading.Barrier(2, timeout=PATIENCE_S), LoopThread.call

        def call_together(*arguments: Any) -> Any:
            batch = call(*arguments)
            both_have_a_batch.wait()
            return batch

        with monkeypatch.context() as patch:
            patch.setattr(LoopThread, "call", call_together)
            found = list(pool.map(next, [messages] * 2))
        mq.publish(name, b"10")
        found += takewhile(lambda message: message.value != b"10", messages)
    assert sorted(message.offset for message in found) == list(range(10))


def test_closed_subscription_yields_nothing_more(mq: corgi.sync.Corgi, name: str) -> None:
    fill(mq, name, 5)
    with mq.subscribe(name, start="earliest") as messages:
        next(messages)
    assert messages.statistics().position == {0: 1}
    assert list(messages) == list(messages.batches()) == []
