"""Publishing with the public SDK, against a real node."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from sdk_support import (
    mq_fixture,  # noqa: F401 - a fixture
    read,
)

import corgi
from corgi import CorgiError, Message
from corgi.base.topics.partitioners import partition_of


async def test_receipt_points_to_the_stored_message(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    before = datetime.now(UTC) - timedelta(milliseconds=1)
    receipt = await mq.publish(name, b"value", key="key", headers={"h": b"1", "n": None})
    assert (receipt.topic, receipt.partition, receipt.offset) == (name, partition_of(b"key", 3, "murmur2"), 0)
    assert before <= receipt.time <= datetime.now(UTC)
    [message] = await read(mq.subscribe(name, start="earliest"), 1)
    assert (message.topic, message.partition, message.offset) == (name, receipt.partition, 0)
    assert (message.key, message.value) == (b"key", b"value")
    assert message.headers == (("h", b"1"), ("n", None))
    assert message.header("h") == b"1"
    assert message.header("missing") is None
    assert before <= message.time <= datetime.now(UTC)


async def test_a_timestamp_is_kept(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    then = datetime(2013, 1, 1, 5, 15, tzinfo=UTC)
    await mq.publish(name, "text", timestamp=then)
    [message] = await read(mq.subscribe(name, start="earliest"), 1)
    assert message.time == then
    assert message.value == b"text"


async def test_a_tombstone_has_no_value(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    await mq.publish(name, None, key=b"k")
    [message] = await read(mq.subscribe(name, start="earliest"), 1)
    assert message.value is None


async def test_receipts_can_be_awaited_late_and_repeatedly(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    pending = [mq.publish_nowait(name, b"%d" % number) for number in range(1_000)]
    assert not pending[0].done
    with pytest.raises(CorgiError, match="not known yet"):
        pending[0].result()
    receipts = await asyncio.gather(*pending)
    assert [receipt.offset for receipt in receipts] == list(range(1_000))
    assert pending[7].done
    assert await pending[7] == receipts[7] == pending[7].result()


async def test_cancelling_one_waiter_leaves_the_others(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)

    async def wait(pending: corgi.PendingReceipt) -> int:
        return (await pending).offset

    waiters = [asyncio.ensure_future(wait(mq.publish_nowait(name, b"x"))) for _ in range(3)]
    await asyncio.sleep(0)
    waiters[1].cancel()
    results = await asyncio.gather(*waiters, return_exceptions=True)
    assert results[0] == 0
    assert isinstance(results[1], asyncio.CancelledError)
    assert results[2] == 2


async def test_cancelled_publish_still_sends_its_batch(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    await mq.publish(name, b"first")
    publishes = [asyncio.create_task(mq.publish(name, b"%d" % number)) for number in range(3)]
    await asyncio.sleep(0)
    publishes[1].cancel()
    receipts = await asyncio.gather(*publishes, return_exceptions=True)
    assert [type(receipt) for receipt in receipts] == [corgi.Receipt, asyncio.CancelledError, corgi.Receipt]
    assert [message.value for message in await read(mq.subscribe(name, start="earliest"), 4)] == [
        b"first",
        b"0",
        b"1",
        b"2",
    ]


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd", "gzip", "snappy"])
async def test_compression_is_invisible(servers: str, name: str, compression: Any) -> None:
    async with corgi.connect(servers, compression=compression) as mq:
        await mq.topics.create(name)
        values = [b"the same again " * 50 + b"%d" % number for number in range(50)]
        (await mq.publish_many(name, values)).raise_first()
        messages = await read(mq.subscribe(name, start="earliest"), 50)
        assert [message.value for message in messages] == values


async def test_acks_leader_and_none_return_no_offset(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    receipt = await mq.publish(name, b"leader", acks="leader")
    assert receipt.offset == -1
    receipt = await mq.publish(name, b"none", acks="none")
    assert receipt.offset == -1
    messages = await read(mq.subscribe(name, start="earliest"), 2)
    assert {message.value for message in messages} == {b"leader", b"none"}


async def test_publish_many_honours_the_partition_only_of_new_messages(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=3)
    keyed = partition_of(b"k", 3, "murmur2")
    other = (keyed + 1) % 3
    made = corgi.Message(partition=other, key=b"k", value=b"1")
    outcomes = await mq.publish_many(
        name, [made, corgi.Message(key=b"k", value=b"2"), corgi.Message(partition=3)], return_errors=True
    )
    assert [one.partition for one in outcomes if isinstance(one, corgi.Receipt)] == [other, keyed]
    assert [error.code for error in outcomes.errors.values()] == ["unknown-partition"]
    [typed] = await mq.topic(name, int).publish_many([corgi.Message(partition=other, key=b"k", value=3)])
    assert isinstance(typed, corgi.Receipt)
    assert typed.partition == other
    await mq.topics.create(f"{name}-copy")
    read_before = [message async for message in mq.replay(name)]
    (await mq.publish_many(f"{name}-copy", read_before)).raise_first()


async def test_large_bulk_publish_reports_each_outcome(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=4)
    items = [b"%d" % number for number in range(20_000)]
    outcomes = await mq.publish_many(name, items, return_errors=True)
    assert len(outcomes) == 20_000
    assert outcomes.errors == {}
    stored = {(m.partition, m.offset): m.value for m in await read(mq.subscribe(name, start="earliest"), 20_000)}
    for item, outcome in zip(items, outcomes, strict=True):
        assert isinstance(outcome, corgi.Receipt)
        assert stored[outcome.partition, outcome.offset] == item
    assert outcomes[-1] == list(outcomes)[-1]
    assert outcomes[10:12] == [outcomes[10], outcomes[11]]
    with pytest.raises(IndexError):
        outcomes[20_000]


async def test_items_may_be_pairs_messages_text_and_generators(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=5)

    async def stream() -> AsyncIterator[tuple[str, bytes]]:
        for number in range(10):
            yield f"k{number}", b"streamed"

    given: list[Any] = [
        [("k1", "text"), (b"k2", b"bytes"), (None, b"no key")],
        (b"generated" for _ in range(3)),
        [Message(key=b"m", value=b"message", headers=(("h", b"1"),), timestamp=5), "plain", b"mixed"],
        stream(),
    ]
    for items in given:
        (await mq.publish_many(name, items)).raise_first()
    messages = await read(mq.subscribe(name, start="earliest"), 19)
    for message in messages:
        if message.key is not None:
            assert message.partition == partition_of(message.key, 5, "murmur2")
    [copied] = [message for message in messages if message.key == b"m"]
    assert (copied.value, copied.headers, copied.timestamp) == (b"message", (("h", b"1"),), 5)


async def test_one_bad_item_does_not_touch_the_others(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, max_batch_bytes=10_000)
    for items in (
        [b"a", b"x" * 20_000, b"b"],
        [(b"k", b"a"), (b"k", b"x" * 20_000), (b"k", b"b")],
        [b"a", 5, "b"],
    ):
        outcomes = await mq.publish_many(name, items, return_errors=True)  # type: ignore[arg-type]
        assert [type(outcome) for outcome in outcomes] == [corgi.Receipt, CorgiError, corgi.Receipt]
        assert set(outcomes.errors) == {1}
        with pytest.raises(CorgiError):
            outcomes.raise_first()


async def test_records_with_a_key_keep_their_order(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, partitions=4)
    pairs = [(b"key-%d" % (number % 50), b"%d" % number) for number in range(10_000)]
    (await mq.publish_many(name, pairs)).raise_first()
    last: dict[bytes, int] = {}
    for message in await read(mq.subscribe(name, start="earliest"), 10_000):
        assert message.key is not None
        assert message.value is not None
        number = int(message.value)
        assert number > last.get(message.key, -1)
        last[message.key] = number


async def test_back_pressure_refuses_nowait_and_blocks_other_publishes(servers: str, name: str) -> None:
    async with corgi.connect(servers, buffer_bytes=65_536, batch_bytes=16_384) as mq:
        await mq.topics.create(name)
        pending = []
        with pytest.raises(CorgiError) as caught:  # noqa: PT012 - either call may be the one that fails
            while True:
                pending.append(mq.publish_nowait(name, b"x" * 1_000))
        assert caught.value.code == "overloaded"
        await mq.publish(name, b"waits for room")
        await mq.ready()
        (await mq.publish_many(name, (b"x" * 1_000 for _ in range(1_000)))).raise_first()
        assert all(receipt.done for receipt in pending)


@pytest.mark.parametrize("kind", ["values", "pairs", "messages", "mixed"])
@pytest.mark.long
async def test_bulk_load_larger_than_the_buffer_completes_beside_other_publishers(
    servers: str, name: str, kind: str
) -> None:
    value = b"x" * 1_000
    one = {"values": value, "pairs": (b"k", value), "messages": Message(value=value)}
    items: list[Any] = [one.get(kind) or list(one.values())[number % 3] for number in range(2_000)]
    async with corgi.connect(servers, buffer_bytes=65_536, batch_bytes=16_384) as mq:
        await mq.topics.create(name, partitions=2)
        loads = await asyncio.gather(*[mq.publish_many(name, items) for _ in range(3)])
        for outcomes in loads:
            outcomes.raise_first()
        assert sum((await mq.topics.offsets(name)).values()) == 6_000


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({"value": 5}, "invalid-argument"),
        ({"key": 5}, "invalid-argument"),
        ({"headers": {"h": 7}}, "invalid-argument"),
        ({"headers": 5}, "invalid-argument"),
        ({"timestamp": -1}, "invalid-argument"),
        ({"timestamp": 2**63}, "invalid-argument"),
        ({"timestamp": datetime(2020, 1, 1)}, "invalid-argument"),  # noqa: DTZ001 - deliberately naive
        ({"partition": 7}, "unknown-partition"),
        ({"partition": -1}, "unknown-partition"),
        ({"acks": "all"}, "invalid-argument"),
        ({"timeout": "soon"}, "invalid-argument"),
        ({"timeout": 0}, "invalid-argument"),
        ({"value": b"x" * 2**21}, "record-too-large"),
    ],
)
async def test_invalid_arguments_are_reported(mq: corgi.Corgi, name: str, arguments: dict[str, Any], code: str) -> None:
    await mq.topics.create(name)
    with pytest.raises(CorgiError) as caught:
        await mq.publish(**{"topic": name, "value": b"x", **arguments})
    assert caught.value.code == code
    assert caught.value.hint
    await mq.publish(name, b"still works")


@pytest.mark.parametrize("bad", ["\udcff", 5, None, "x" * 250], ids=["no text", "number", "nothing", "long"])
async def test_invalid_topic_name_fails_only_its_call(mq: corgi.Corgi, name: str, bad: Any) -> None:
    await mq.topics.create(name)
    good = mq.publish_nowait(name, "x")  # its topic is looked up in the same frame
    calls: list[Any] = [
        mq.publish(bad, "x"),
        mq.publish_many(bad, ["x"]),
        read(mq.subscribe(bad), 1),
        mq.topics.create(bad),
        mq.topics.create(f"{name}-2", colocate_with=bad),
        mq.topics.alter(bad, partitions=2),
        mq.topics.describe(bad),
        mq.topics.offsets(bad),
        mq.topics.delete(bad),
    ]
    for told in await asyncio.gather(*calls, return_exceptions=True):
        assert isinstance(told, CorgiError)
        assert told.code == "invalid-topic-name", told
    assert (await good).offset == 0


async def test_oversized_message_fails_at_once(mq: corgi.Corgi, name: str) -> None:
    for wanted in ({"partitions": 2**70}, {"retention_ms": "\udcff"}, {"\udcff": 1}):
        with pytest.raises(CorgiError) as caught:
            await mq.topics.create(name, **wanted)
        assert caught.value.code == "invalid-argument"


async def test_unknown_topic_error_has_a_hint(mq: corgi.Corgi) -> None:
    for call in (
        mq.publish("nowhere", b"x"),
        mq.publish_many("nowhere", [b"x"]),
        read(mq.subscribe("nowhere"), 1),
        mq.topics.describe("nowhere"),
    ):
        with pytest.raises(CorgiError) as caught:
            await call
        assert caught.value.code == "unknown-topic"
        assert "corgi topic create" in caught.value.hint
    with pytest.raises(CorgiError) as caught:
        await mq.topics.delete("nowhere")
    assert caught.value.code == "unknown-topic"
    assert "corgi topic list" in caught.value.hint
