"""Handling messages inside a store's own transactions: how the partitions of one consumer may affect each other."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import pytest

import corgi
from corgi import CorgiError
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.store import HandlerFailedError, LocalUnit, StoreTroubleError
from corgi.client.topics.api import Topics
from queue_transaction_support import OpenTransaction


class Memory:
    """An in-memory store that records its commits. ``handler`` may raise."""

    concurrency = 4

    def __init__(self, handler: Callable[[Delivered[Any]], None] = lambda _: None) -> None:
        self.next: dict[LocalUnit, int] = {}
        self.values: list[bytes | None] = []
        self.lost_answers = 0  # responses to drop although the commit succeeds
        self._handler = handler

    async def claim(self, unit: LocalUnit, owner_epoch: int) -> int:
        return self.next.get(unit, -1)

    async def act(
        self, unit: LocalUnit, owner_epoch: int, messages: Sequence[Delivered[Any]], next_offset: int
    ) -> None:
        for message in messages:
            try:
                self._handler(message)
            except ValueError as error:
                raise HandlerFailedError(error) from error
        self.values += [message.value for message in messages]
        self.next[unit] = next_offset
        if messages and self.lost_answers:
            self.lost_answers -= 1
            raise StoreTroubleError("the answer is lost")


async def test_backoff_does_not_block_the_same_partition_of_another_topic(mq: corgi.Corgi, name: str) -> None:
    slow, quick = f"{name}-slow", f"{name}-quick"
    for topic in (slow, quick):
        await mq.topics.create(topic)
    stop, failed = asyncio.Event(), asyncio.Event()

    def handler(message: Delivered[Any]) -> None:
        if message.topic == slow:
            failed.set()
            raise ValueError("in an hour")
        if message.value == b"last":
            stop.set()

    await mq.publish_many(slow, [b"%d" % n for n in range(50)])
    store = Memory(handler)
    hour: Any = {"backoff": "1h", "backoff_max": "1h"}
    run = asyncio.ensure_future(
        mq.run_in(store, (slow, quick), group=name, batch=1, start="earliest", stop=stop, **hour)
    )
    await asyncio.wait_for(failed.wait(), 20)
    await mq.publish(quick, b"first")
    await mq.publish(quick, b"last")
    sums = await asyncio.wait_for(run, 20)
    assert store.values == [b"first", b"last"]
    assert (sums.handled, sums.dead) == (2, 0)


@pytest.mark.parametrize("lost_answers", [0, 1])
async def test_stored_offset_is_past_a_transaction_marker(mq: corgi.Corgi, name: str, lost_answers: int) -> None:
    """Otherwise the marker's expiry would look like the loss of an unread message."""
    await mq.topics.create(name)
    store, stop = Memory(), asyncio.Event()
    store.lost_answers = lost_answers
    run = asyncio.ensure_future(mq.run_in(store, name, group=name, start="earliest", stop=stop))
    for value in (b"first", b"second"):
        transaction = OpenTransaction(mq)
        await transaction.publish(name, b"key", value=value)
        await transaction.commit()
        await asyncio.sleep(30)
    stop.set()
    await run
    assert (store.values, list(store.next.values())) == ([b"first", b"second"], [4])


async def test_stop_interrupts_a_backoff(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    await mq.publish(name, b"x")
    stop = asyncio.Event()

    def handler(message: Delivered[Any]) -> None:
        stop.set()
        raise ValueError("in an hour")

    run = mq.run_in(
        Memory(handler), name, group=name, start="earliest", stop=stop,
        backoff="1h", backoff_max="1h", rebalance_timeout="1h",
    )  # fmt: skip
    assert (await asyncio.wait_for(run, 20)).failed == 1


async def test_run_waits_through_an_outage(mq: corgi.Corgi, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    await mq.topics.create(name)
    await mq.publish(name, b"x")
    stop = asyncio.Event()
    offsets, asked = Topics.offsets, 0

    async def silent(self: Topics, topic: str, at: Any = "latest") -> dict[int, int]:
        nonlocal asked
        asked += 1
        if asked < 3:
            raise CorgiError("unreachable")
        return await offsets(self, topic, at)

    monkeypatch.setattr(Topics, "offsets", silent)
    run = mq.run_in(Memory(lambda _: stop.set()), name, group=name, start="earliest", stop=stop, backoff="1ms")
    assert (await asyncio.wait_for(run, 20)).handled == 1
    assert asked == 3


async def test_commit_with_a_lost_reply_is_counted_once(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    await mq.publish(name, b"x")
    stop = asyncio.Event()
    store = Memory(lambda _: stop.set())
    store.lost_answers = 1
    sums = await asyncio.wait_for(mq.run_in(store, name, group=name, start="earliest", stop=stop, backoff="1ms"), 20)
    assert store.values == [b"x"]
    assert (sums.handled, sums.transactions, sums.failed) == (1, 1, 0)


async def test_store_without_act_from_is_followed_back_after_an_error(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    await mq.publish_many(name, [b"a", b"b", b"c"])
    stop, failed_over = asyncio.Event(), asyncio.Event()

    def handler(message: Delivered[Any]) -> None:
        if message.value != b"c":
            return
        if not failed_over.is_set():
            failed_over.set()
            store.values.pop()
            store.next = dict.fromkeys(store.next, 1)
            raise StoreTroubleError("the primary is gone")
        stop.set()

    store = Memory(handler)
    await asyncio.wait_for(mq.run_in(store, name, group=name, batch=1, start="earliest", stop=stop, backoff="1ms"), 20)
    assert store.values == [b"a", b"b", b"c"]
