"""`traceparent` and `tracestate` pass from a handled message to everything that its handler publishes."""

import asyncio
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest

import corgi
from corgi.client.trace_context import follow_trace, trace_of, with_current_trace
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


TRACE = {"traceparent": b"00-" + b"1" * 32 + b"-" + b"2" * 16 + b"-01", "tracestate": b"ot=th:8"}


async def publish_in_every_way(mq: corgi.Corgi, topic: str) -> list[bytes]:
    """Publish messages whose values name the way, and return the values."""

    async def items() -> AsyncIterator[bytes]:
        yield b"many async"

    await mq.publish(topic, b"single")
    await mq.publish(topic, b"with headers", headers={"a": b"b"})
    await mq.publish(topic, b"delayed", delay="1ms")
    await mq.publish_nowait(topic, b"nowait")
    await mq.publish_many(topic, [b"many values"])
    await mq.publish_many(topic, [(b"k", b"many pairs")])
    await mq.publish_many(topic, ["many text", corgi.Message(value=b"many messages")])
    await mq.publish_many(topic, items())
    typed = mq.topic(topic, int)
    await typed.publish(1)
    await typed.publish_nowait(2)
    await typed.publish_many([3])
    async with mq.atomic() as transaction:
        transaction.publish(topic, b"atomic")
    await (await mq.prepare(topic, b"prepared", producer="shop")).commit()
    many = [b"many " + way for way in (b"values", b"pairs", b"text", b"messages", b"async")]
    return [b"single", b"with headers", b"delayed", b"nowait", *many, b"1", b"2", b"3", b"atomic", b"prepared"]


async def first_messages(mq: corgi.Corgi, topic: str, count: int) -> list[corgi.Message[bytes]]:
    async with mq.subscribe(topic, start="earliest") as messages:
        iterator = aiter(messages)
        return [await anext(iterator) for _ in range(count)]


def trace_in(message: corgi.Message[Any]) -> dict[str, bytes | None]:
    return {name: message.header(name) for name in TRACE}


@pytest.mark.parametrize("queues", [False, True])
async def test_every_way_of_publishing_continues_the_trace(servers: str, name: str, queues: bool) -> None:
    out, stop = f"{name}-out", asyncio.Event()
    expected = [b"returned", b"result"]
    async with asyncio.timeout(PATIENCE_S), corgi.connect(servers) as mq:
        await mq.topics.create(name, partitions=1, queues=queues)
        await mq.topics.create(out, partitions=1, colocate_with=name)

        async def handle(_: corgi.Delivered[bytes], results: corgi.Results) -> tuple[str, bytes]:
            expected.extend(await publish_in_every_way(mq, out))
            results.publish(out, b"result")
            stop.set()
            return out, b"returned"

        await mq.publish(name, b"x", key="k", headers=TRACE)
        await mq.run(handle, name, group="g", start="earliest", semantics="exactly_once", stop=stop)
        published = await first_messages(mq, out, len(expected))
    assert {message.value: trace_in(message) for message in published} == dict.fromkeys(expected, TRACE)


async def test_retries_and_dead_letters_keep_the_trace(servers: str, name: str) -> None:
    async def fail(_: corgi.Delivered[bytes]) -> None:
        raise ValueError

    async with asyncio.timeout(PATIENCE_S), corgi.connect(servers) as mq:
        await mq.topics.create(name, partitions=1)
        await mq.topics.create(f"{name}.dead.g", partitions=1, colocate_with=name)
        await mq.publish(name, b"x", headers=TRACE)
        stop = asyncio.Event()
        options: dict[str, Any] = {
            "start": "earliest",
            "attempts": 2,
            "backoff": "1ms",
            "retry": "topic",
            "order": "none",
        }
        running = asyncio.create_task(mq.run(fail, name, group="g", stop=stop, **options))
        [dead] = await first_messages(mq, f"{name}.dead.g", 1)
        stop.set()
        await running
        [retried] = await first_messages(mq, f"{name}.retry.g", 1)
    assert trace_in(retried) == trace_in(dead) == TRACE


def test_the_synchronous_api_continues_the_trace(servers: str, name: str) -> None:
    out, stop = f"{name}-out", threading.Event()
    with corgi.sync.connect(servers) as mq:
        for topic in (name, out):
            mq.topics.create(topic, partitions=1)

        def handle(_: corgi.sync.Delivered[bytes]) -> None:
            mq.publish_nowait(out, b"nowait")
            mq.publish(out, b"single")
            mq.publish_many(out, [b"many"])
            mq.topic(out, int).publish(1)
            with mq.atomic() as transaction:
                transaction.publish(out, b"atomic")
            mq.prepare(out, b"prepared", producer="shop").commit()
            stop.set()

        mq.publish(name, b"x", headers=TRACE)
        mq.run(handle, name, group="g", start="earliest", stop=stop)
        mq.publish(out, b"outside")
        *inside, outside = mq.replay(out)
    assert [trace_in(message) for message in inside] == [TRACE] * 6
    assert outside.headers == ()


async def test_a_message_with_its_own_parent_gets_no_foreign_state() -> None:
    follow_trace(trace_of(TRACE.items()))
    try:
        assert with_current_trace([("traceparent", b"other")]) == [("traceparent", b"other")]
    finally:
        follow_trace(None)


def test_state_without_a_parent_is_ignored_and_repeated_state_is_joined() -> None:
    assert trace_of([("tracestate", b"a=1")]) is None
    headers = [("tracestate", b"a=1"), ("traceparent", b"p"), ("tracestate", b"b=2")]
    assert trace_of(headers) == (("traceparent", b"p"), ("tracestate", b"a=1,b=2"))
