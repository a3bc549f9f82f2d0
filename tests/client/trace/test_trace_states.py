"""Traces of messages that were not simply handled: skipped, in flight, delayed, purged, aborted or deleted."""

import asyncio
from typing import Any

import pytest

import corgi
from corgi.base.errors import CorgiError
from waiting import eventually

pytestmark = pytest.mark.long


def kinds(trace: corgi.MessageTrace) -> list[str]:
    return [event.kind for event in trace.events]


async def run_until(mq: corgi.Corgi, topic: str, outcomes: int, handler: Any, group: str = "g", **options: Any) -> None:
    """Run a handler until the traces of ``outcomes`` messages end in `done` or `dead`."""
    stop = asyncio.Event()
    running = asyncio.create_task(mq.run(handler, topic, group=group, backoff="1ms", stop=stop, **options))

    async def has_outcomes() -> bool:
        assert not running.done()
        return sum(kinds(trace)[-1] in ("done", "dead") for trace in await mq.trace(topic)) >= outcomes

    await eventually(has_outcomes)
    stop.set()
    await running


@pytest.mark.parametrize("options", [{}, {"semantics": "exactly_once"}, {"sharing": "key"}])
async def test_failed_attempts_and_one_dead_letter_on_a_plain_topic(
    mq: corgi.Corgi, name: str, options: dict[str, str]
) -> None:
    async def handle(message: corgi.Delivered[bytes]) -> None:
        if message.offset == 5 or (message.offset, message.attempt) == (2, 1):
            raise ValueError("card \udc80 declined")

    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [(b"%d" % number, b"x") for number in range(10)])
    await run_until(mq, name, 10, handle, group=name[-20:], start="earliest", attempts=2, **options)
    traces = await mq.trace(name)
    expected = {2: ["failed", "done"], 5: ["failed", "dead"]}
    assert [kinds(trace)[1:] for trace in traces] == [expected.get(offset, ["done"]) for offset in range(10)]
    failed = traces[5].events[1]
    assert (failed.attempt, failed.text, failed.by) == (1, r"ValueError: card \udc80 declined", "client-1")
    stream = [(place.offset, event.kind) async for place, event in mq.events(name, start="earliest", follow=False)]
    assert sorted(stream) == [(2, "failed"), (5, "dead"), (5, "failed")]


async def test_a_message_in_the_retry_topic_has_failed(mq: corgi.Corgi, name: str) -> None:
    async def handle(message: corgi.Delivered[bytes]) -> None:
        if message.value == b"bad":
            raise ValueError("declined")

    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [b"bad", b"good"])
    await run_until(mq, name, 1, handle, start="earliest", retry="topic", order="none", concurrency=1, attempts=99)
    bad, good = await mq.trace(name)
    assert (kinds(bad), kinds(good)) == (["published", "failed"], ["published", "done"])
    assert (bad.events[1].attempt, bad.events[1].places) == (1, (corgi.TracePlace(f"{name}.retry.g", 0, 0),))


async def test_a_commit_in_two_phases_is_traced(mq: corgi.Corgi, name: str) -> None:
    async def handle(message: corgi.Delivered[bytes]) -> list[corgi.Message[bytes]]:
        if message.value == b"bad":
            raise ValueError("declined")
        return [corgi.Message(f"{name}-out", partition, value=b"result") for partition in range(4)]

    await mq.topics.create(name, partitions=1)
    await mq.topics.create(f"{name}-out", partitions=4)
    await mq.publish_many(name, [b"good", b"bad", b"good"])
    await run_until(mq, name, 3, handle, start="earliest", semantics="exactly_once", attempts=1)
    assert [kinds(trace)[1:] for trace in await mq.trace(name)] == [["done"], ["dead"], ["done"]]


async def test_a_group_does_not_handle_what_precedes_its_start(mq: corgi.Corgi, name: str) -> None:
    async def handle(_: corgi.Delivered[bytes]) -> None: ...

    await mq.topics.create(name, partitions=1)
    await mq.publish_many(name, [b"0", b"1"])
    await run_until(mq, name, 1, handle, start={0: 1})
    assert [kinds(trace)[1:] for trace in await mq.trace(name)] == [["passed"], ["done"]]


async def test_messages_in_flight_and_purged(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=1, queues=True)
    await mq.publish_many(name, [("taken", b"x"), ("purged", b"x")])
    async with mq.queue(name, "taken", group="g") as queue:
        message = await anext(queue)
        await mq.queues.purge(name, "purged", group="g")
        taken, purged = await mq.trace(name)
        message.ack()
    assert (kinds(taken), kinds(purged)) == (["published", "in_flight"], ["published", "purged"])
    assert taken.events[1].by.startswith("client-1")
    stream = mq.events(name, kinds=["done", "purged"], start="earliest", follow=False)
    assert [(place.offset, event.kind) async for place, event in stream] == [(1, "purged"), (0, "done")]


async def test_timers(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=2)
    pending = await mq.publish(name, b"pending", key="k", delay="1h")
    cancelled = await mq.publish(name, b"cancelled", key="k", delay="1h")
    await mq.publish(name, b"another key", key="other", delay="1h")
    await cancelled.cancel()
    async with mq.subscribe(name, start="earliest") as messages:
        fired = await mq.publish(name, b"fired", key="k", delay="1ms")
        await anext(aiter(messages))
    assert [trace.message.value for trace in await mq.trace(name, key="k")] == [b"fired"]
    traces = await mq.trace(name, key="k", include_timers=True)
    assert [(trace.message.value, trace.timer, kinds(trace)) for trace in traces] == [
        (b"fired", "", ["published"]),
        (b"pending", pending.id, ["scheduled"]),
        (b"cancelled", cancelled.id, ["scheduled", "cancelled"]),
    ]
    assert traces[1].events[0].again == pending.due
    by_id = [kinds(trace) for timer in (pending, cancelled, fired) for trace in await mq.trace(name, timer=timer.id)]
    assert by_id == [["scheduled"], ["scheduled", "cancelled"], ["scheduled", "released"]]
    assert await mq.trace(name, timer=f"{name}/0/00ff00ff") == []


async def test_a_deleted_message_is_traced_on_request(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=1, queues=True)
    for key in ("handled", "waiting", "kept"):
        await mq.publish(name, b"x", key=key)
    async with mq.queue(name, "handled", group="g") as queue:
        (await anext(queue)).ack()
    await mq.topics.trim(name, {0: 2})
    with pytest.raises(CorgiError, match="not stored any more"):
        await mq.trace(name, at=(0, 0))
    [handled], [waiting] = [await mq.trace(name, at=(0, offset), include_deleted=True) for offset in (0, 1)]
    assert (handled.stored, kinds(handled), kinds(waiting)) == (False, ["done"], ["expired"])


async def test_more_and_larger_messages_than_one_reply_holds(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    (await mq.publish_many(name, [(b"large", bytes(900_000))] * 6 + [(b"small", b"x")] * 250)).raise_first()
    assert [len(trace.message.value or b"") for trace in await mq.trace(name, key="large")] == [900_000] * 6
    assert len(await mq.trace(name, limit=1_000)) == 256
    assert len(await mq.trace(name, limit=3)) == 3
