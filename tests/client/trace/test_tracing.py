"""Message traces through the SDK."""

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any, cast

import pytest

import corgi
from corgi.base.errors import CorgiError
from corgi.cli.main import main
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


@pytest.fixture
async def mq(servers: str, name: str) -> AsyncIterator[corgi.Corgi]:
    async with corgi.connect(servers, name="worker-7") as client:
        await client.topics.create(name, partitions=2, queues=True)
        await client.topics.create(f"{name}-made", partitions=2, colocate_with=name)
        yield client


async def handle(mq: corgi.Corgi, topic: str, count: int) -> None:
    """Produce a result for each message. Some messages fail once, and some always fail."""
    stop = asyncio.Event()
    left = count

    async def work(message: corgi.Delivered[bytes]) -> corgi.Message[bytes]:
        nonlocal left
        if message.value == b"bad" or (message.value == b"late" and message.attempt == 1):
            raise ValueError("card declined")
        left -= 1
        if not left:
            stop.set()
        return corgi.Message(f"{topic}-made", message.partition, key=message.key, value=message.value)

    async with asyncio.timeout(PATIENCE_S):
        await mq.run(
            work, topic, group="billing", semantics="exactly_once", attempts=2, backoff="10ms", stop=stop
        )  # fmt: skip


def told(one: corgi.MessageTrace) -> list[tuple[Any, ...]]:
    return [(event.kind, event.group, event.by, event.attempt, event.text) for event in one.events]


async def test_a_message_is_followed_from_its_publishing_to_its_results(mq: corgi.Corgi, name: str) -> None:
    for value in (b"good", b"late", b"bad", b"last"):
        await mq.publish(name, value, key="table-4", headers={"traceparent": b"00-7"})
    await handle(mq, name, 3)
    good, late, bad, last = await mq.trace(name, key="table-4")
    assert [one.message.value for one in (good, late, bad, last)] == [b"good", b"late", b"bad", b"last"]
    assert told(good) == [("published", "", "worker-7", 0, ""), ("done", "billing", "worker-7", 0, "")]
    assert good.events[0].node in (1, 2, 3)
    [result] = good.events[1].places
    assert [one.value async for one in mq.replay(result.topic, partitions=[result.partition])][result.offset] == b"good"
    why = "ValueError: card declined"
    assert told(late)[1:] == [("failed", "billing", "worker-7", 1, why), ("done", "billing", "worker-7", 0, "")]
    assert told(bad)[1:] == [("failed", "billing", "worker-7", 1, why), ("dead", "billing", "worker-7", 0, why)]
    assert [str(place) for place in bad.events[-1].places] == [f"{name}.dead.billing {bad.message.partition}@0"]
    assert all(event.time.tzinfo for event in bad.events)

    assert [made.header("traceparent") for made in [one async for one in mq.replay(result.topic)]] == [b"00-7"] * 3

    [made] = await mq.trace(f"{name}-made", at=(result.partition, result.offset))
    assert [(event.kind, event.group, event.places) for event in made.events] == [
        ("made", "billing", (corgi.TracePlace(name, good.message.partition, good.message.offset),))
    ]


async def test_events_report_failures_live(
    mq: corgi.Corgi, servers: str, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    await mq.publish_many(name, [("table-4", value) for value in (b"good", b"late", b"bad", b"last")])
    async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as both:
        both.create_task(handle(mq, name, 3))
        coming = mq.events(name, start="earliest")
        live = [await anext(coming) for _ in range(3)]
    why = "ValueError: card declined"
    assert [(place.offset - live[0][0].offset, event.kind, event.attempt, event.text) for place, event in live] == [
        (0, "failed", 1, why), (1, "failed", 1, why), (1, "dead", 0, why)
    ]  # fmt: skip
    words: dict[str, Any] = {"start": "earliest", "follow": False}
    assert [one async for one in mq.events(name, **words)] == live
    every = [event.kind async for _, event in mq.events(kinds=("done", "failed", "dead"), **words)]
    assert every.count("done") >= 3
    with pytest.raises(CorgiError, match="unknown event kind 'lost'"):
        await anext(mq.events(kinds=cast("Any", ["lost"])))
    with pytest.raises(CorgiError, match="does not exist"):
        await anext(mq.events("not-there"))

    def told(*more: str) -> list[str]:
        assert main(["events", name, "--cluster", servers, "--start", "1h", "--until-end", *more]) == 0
        return capsys.readouterr().out.splitlines()

    [line] = await asyncio.to_thread(told, "--kind", "dead")
    assert "dead" in line
    assert line.endswith(f"by worker-7  {live[2][0]}")
    assert await asyncio.to_thread(told, "--group", "nobody") == []
    document = json.loads((await asyncio.to_thread(told, "-o", "json"))[0])
    assert (document["kind"], document["offset"], document["text"]) == ("failed", live[0][0].offset, why)


async def test_stored_events_are_ordered_by_time(mq: corgi.Corgi, name: str) -> None:
    for _ in range(2):
        await mq.publish_many(name, [(f"k{number}", b"good") for number in range(20)])  # in several Paxos groups
        await handle(mq, name, 20)
    found = [event.timestamp async for _, event in mq.events(name, kinds=["done"], start="earliest", follow=False)]
    assert len(found) == 40
    assert found == sorted(found)


async def test_a_checkpoint_settles_all_before_it(mq: corgi.Corgi, name: str) -> None:
    topic = f"{name}-plain"
    await mq.topics.create(topic, partitions=1)
    for i in range(3):
        await mq.publish(topic, b"%d" % i)
    stop = asyncio.Event()

    async def work(message: corgi.Delivered[bytes]) -> None:
        if message.value == b"2":
            stop.set()

    async with asyncio.timeout(PATIENCE_S):
        await mq.run(work, topic, group="g", start="earliest", concurrency=1, stop=stop)
    await mq.publish(topic, b"3")
    *handled, left = await mq.trace(topic)
    assert [[(event.kind, event.group) for event in one.events] for one in handled] == [
        [("published", ""), ("done", "g")]
    ] * 3
    assert [event.kind for event in left.events] == ["published"]


async def test_limit_keeps_the_newest_messages(mq: corgi.Corgi, name: str) -> None:
    first_ms = time.time_ns() // 1_000_000 - 10
    for i in range(5):
        await mq.publish(name, b"%d" % i, key=f"k{i % 2}", timestamp=first_ms + i)
    assert [one.message.value for one in await mq.trace(name, limit=2)] == [b"3", b"4"]
    assert [one.message.value for one in await mq.trace(name, key=b"k0", limit=2)] == [b"2", b"4"]
    assert await mq.trace(name, key="nobody") == []


async def test_limit_applies_across_partitions(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(f"{name}-plain", partitions=2)
    first_ms = time.time_ns() // 1_000_000 - 10
    for step, (partition, value) in enumerate(((1, b"old"), (0, b"new"), (1, b"newer"), (0, b"newest"))):
        await mq.publish(f"{name}-plain", value, partition=partition, timestamp=first_ms + step)
    assert [one.message.value for one in await mq.trace(f"{name}-plain", limit=3)] == [b"new", b"newer", b"newest"]


async def test_a_request_is_followed_by_its_header_and_time(mq: corgi.Corgi, name: str) -> None:
    begun = datetime.now(UTC)
    request = "4bf92f3577b34da6a3ce929d0e0e4736"
    for at, span in enumerate(
        (f"00-{request}-00f067aa0ba902b7-01", f"00-{request}-53ce929d0e0e4736-01", "00-other-1-01")
    ):
        sent = begun - timedelta(milliseconds=10 - at)
        await mq.publish(name, b"%d" % at, key=f"k{at}", headers={"traceparent": span.encode()}, timestamp=sent)
    await mq.publish(name, request, key="k3")
    found = await mq.trace(name, header=("traceparent", request))
    assert [one.message.value for one in found] == [b"0", b"1"]
    assert [one.message.value for one in await mq.trace(name, header=("traceparent", b"00"), key="k2")] == [b"2"]
    assert await mq.trace(name, since="2h", until="1h") == []
    assert len(await mq.trace(name, since=begun - timedelta(seconds=1), until=datetime.now(UTC) + timedelta(1))) == 4


@pytest.mark.parametrize("compression", ["none", "zstd"])
async def test_a_key_is_found_among_others(servers: str, mq: corgi.Corgi, name: str, compression: Any) -> None:
    async with corgi.connect(servers, compression=compression) as other:
        sent = [(f"table-{i % 40}", b"table-7" * 100) for i in range(2_000)]
        (await other.publish_many(name, sent)).raise_first()
    found = await mq.trace(name, key="table-7", limit=1_000)
    assert [one.message.key for one in found] == [b"table-7"] * 50


async def test_unencodable_client_name_does_not_block_publishing(servers: str, mq: corgi.Corgi, name: str) -> None:
    """A host name may contain arbitrary bytes."""
    async with corgi.connect(servers, name="web-\udc80") as other:
        await other.publish(name, b"x", key="a")
    [found] = await mq.trace(name)
    assert found.events[0].by == "web-?"


async def test_invalid_trace_requests_are_refused(mq: corgi.Corgi, name: str) -> None:
    with pytest.raises(CorgiError, match="has no message 0@7"):
        await mq.trace(name, at=(0, 7))
    with pytest.raises(CorgiError, match="does not exist"):
        await mq.trace("not-there")
    with pytest.raises(CorgiError, match="at most 100 characters"):
        corgi.connect(name="x" * 101)


async def test_trace_command_shows_a_message(
    mq: corgi.Corgi, servers: str, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    await mq.publish(name, b"late", key="\x1b[2J", headers={"traceparent": b"00-4bf92f"})
    await handle(mq, name, 1)

    def trace(*words: str) -> tuple[int, str, str]:
        code = main(["trace", name, "--cluster", servers, *words])
        return code, *capsys.readouterr()

    code, out, _ = await asyncio.to_thread(trace)
    title, published, failed, done = out.splitlines()
    assert code == 0
    assert title.endswith(r"key \x1b[2J  4 B  trace 00-4bf92f")
    assert re.search(r"published +by worker-7  through node [123]$", published)
    assert "failed     billing  attempt 1: ValueError: card declined  by worker-7" in failed
    assert f"→ {name}-made " in done
    _, out, _ = await asyncio.to_thread(trace, "-o", "json")
    document = json.loads(out)
    assert document["message"]["value"] == "late"
    assert [event["kind"] for event in document["events"]] == ["published", "failed", "done"]
    code, out, said = await asyncio.to_thread(trace, "--key", "nobody")
    assert (code, out) == (0, "")
    assert "--since looks further back" in said
    code, _, said = await asyncio.to_thread(trace, "--at", "5")
    assert code == 2
    assert "as in 3@1042" in said
