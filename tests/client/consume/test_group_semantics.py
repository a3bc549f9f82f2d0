"""At-most-once and exactly-once processing in consumer groups."""

import asyncio
from collections import Counter
from typing import Any

import pytest
from consuming_support import Until, checkpoints, fill

import corgi
from corgi import Message
from corgi.client.consume.delivered import Delivered

pytestmark = pytest.mark.long


async def test_at_most_once_stores_the_checkpoint_before_the_handler_is_called(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 50, partitions=1)
    until = Until(50)
    early: list[int] = []

    async def handler(m: Message[bytes]) -> None:
        if m.offset % 10 == 0:
            if (await checkpoints(mq, name))[0] <= m.offset:
                early.append(m.offset)
            until.one()
            raise ValueError("lost for good")
        until.one()

    statistics = await mq.run(handler, name, group=name, semantics="at_most_once", start="earliest", stop=until.event)
    assert not early
    assert (statistics.handled, statistics.failed, statistics.retried, statistics.dead) == (45, 5, 0, 0)


async def test_at_most_once_allows_extend_and_ack(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 10, partitions=1)
    until = Until(10)

    async def handler(m: Delivered[bytes]) -> None:
        m.extend("10s")
        m.ack()
        until.one()

    words: dict[str, Any] = {"group": name, "semantics": "at_most_once"}
    statistics = await mq.run(handler, name, start="earliest", handler_timeout="5s", stop=until.event, **words)
    assert (statistics.handled, statistics.failed) == (10, 0)
    await mq.publish(name, b"more")
    async with mq.subscribe(name, **words) as messages:
        message = await anext(messages)
        message.extend()
        message.ack()


async def test_at_most_once_iteration_decodes_typed_values(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    topic = mq.topic(name, dict)
    await mq.publish(name, b"no JSON")
    await topic.publish({"a": 1})
    async with topic.subscribe(group=name, start="earliest", semantics="at_most_once") as messages:
        assert (await anext(messages)).value == {"a": 1}


@pytest.mark.parametrize("order", ["key", "partition", "none"])
async def test_at_most_once_run_leaves_unstarted_messages_for_the_next(mq: corgi.Corgi, name: str, order: Any) -> None:
    await fill(mq, name, 300, partitions=2)
    seen: list[int] = []

    async def handler(m: Delivered[bytes]) -> None:
        seen.append(int(m.value or b""))
        until.one()
        await asyncio.sleep(0)

    while len(seen) < 300:
        until = Until(min(70, 300 - len(seen)))
        run = mq.run(
            handler, name, group=name, start="earliest", semantics="at_most_once", concurrency=5, order=order,
            stop=until.event,
        )  # fmt: skip
        await run
    assert sorted(seen) == list(range(300))


async def test_at_most_once_iteration_leaves_unread_messages_for_the_next(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 100, partitions=1)
    seen: list[int] = []
    while len(seen) < 100:
        async with mq.subscribe(name, group=name, start="earliest", semantics="at_most_once") as messages:
            async for message in messages:
                seen.append(message.offset)
                if len(seen) % 30 == 0 or len(seen) == 100:
                    break
    assert seen == list(range(100))


async def test_exactly_once_stores_results_with_the_checkpoint(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 300, partitions=3)
    await mq.topics.create(f"{name}-out", partitions=3, colocate_with=name)
    until = Until(300)

    async def handler(m: Message[bytes]) -> Message[bytes]:
        until.one()
        return Message(topic=f"{name}-out", key=m.key, value=(m.value or b"") + b"!")

    await mq.run(handler, name, group=name, semantics="exactly_once", start="earliest", stop=until.event)
    out: list[bytes] = []
    async for m in mq.subscribe(f"{name}-out", start="earliest"):
        out.append(m.value or b"")
        if len(out) == 300:
            break
    assert sorted(out) == sorted(b"%d!" % n for n in range(300))
    assert await mq.topics.offsets(f"{name}-out") == await mq.topics.offsets(name)
    assert await checkpoints(mq, name) == await mq.topics.offsets(name)


async def test_exactly_once_survives_cancellations(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 400, partitions=2)
    await mq.topics.create(f"{name}-out", partitions=2, colocate_with=name)
    handled = 0

    async def handler(m: Message[bytes], tx: Any) -> None:
        nonlocal handled
        handled += 1
        number = handled  # other handlers start during the wait
        await asyncio.sleep(0)
        tx.publish(f"{name}-out", m.value, key=m.key)
        if number % 60 == 0:
            crash.set()

    for _ in range(4):
        crash = asyncio.Event()
        run = asyncio.ensure_future(mq.run(handler, name, group=name, semantics="exactly_once", start="earliest"))
        await crash.wait()
        run.cancel()
        await asyncio.wait([run])
    stop = asyncio.Event()
    run = asyncio.ensure_future(
        mq.run(handler, name, group=name, semantics="exactly_once", start="earliest", stop=stop)
    )
    out: list[bytes | None] = []
    async for m in mq.subscribe(f"{name}-out", start="earliest"):
        out.append(m.value)
        if len(out) == 400:
            break
    stop.set()
    await run
    assert Counter(out) == Counter(b"%d" % n for n in range(400))
    assert sum((await mq.topics.offsets(f"{name}-out")).values()) == 400
