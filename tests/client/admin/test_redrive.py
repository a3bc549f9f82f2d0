"""Dead letters of typed topics and iterators, and the operations behind ``corgi dlq``."""

import asyncio
import random
from typing import Any

import pytest

import corgi
from corgi import DeadLetters
from corgi.base.limits import BATCH_BYTES_MAX, LARGE_BATCH_BYTES_MAX
from corgi.client.admin import dead_letters as redrive

pytestmark = pytest.mark.long


async def reject(mq: corgi.Corgi, topic: str, count: int) -> DeadLetters:
    """Dead-letter the next ``count`` messages."""
    stop, seen = asyncio.Event(), []

    def handler(message: Any) -> None:
        message.reject()
        seen.append(message)
        if len(seen) == count:
            stop.set()

    await mq.run(handler, topic, group=topic, start="earliest", stop=stop)
    return mq.dead_letters(topic, group=topic)


async def values(letters: DeadLetters) -> list[bytes | None]:
    return [letter.value async for letter in letters.unresolved()]


@pytest.mark.parametrize("way", ["run", "run on queues", "subscribe", "queue"])
async def test_a_typed_dead_letter_has_the_published_bytes(mq: corgi.Corgi, name: str, way: str) -> None:
    await mq.topics.create(name, queues="queue" in way)
    await mq.publish_many(name, [("k", b'{ "n" : 0 }'), ("k", b'{"n":1}')])
    topic, stop = mq.topic(name, dict), asyncio.Event()
    options: dict[str, Any] = {"group": name, "attempts": 2, "backoff": "1ms"}
    seen = []

    def handler(message: Any) -> None:
        seen.append(message.value.pop("n"))
        if seen.count(0) == 2 and 1 in seen:
            stop.set()
        if not seen[-1]:
            raise ValueError

    if way.startswith("run"):
        await topic.run(handler, start="earliest", stop=stop, **options)
    else:
        reader = topic.queue("k", **options) if way == "queue" else topic.subscribe(start="earliest", **options)
        async with reader:
            while not stop.is_set():
                async with await anext(reader) as message:
                    handler(message)
    assert await values(mq.dead_letters(name, group=name)) == [b'{ "n" : 0 }']


@pytest.mark.parametrize("way", ["subscribe", "batches", "queue"])
async def test_a_block_does_not_acknowledge_a_message_that_it_has_retried(mq: corgi.Corgi, name: str, way: str) -> None:
    await mq.topics.create(name, queues=way == "queue")
    await mq.publish(name, b"", key="k")
    reader: Any = (
        mq.queue(name, "k", group=name) if way == "queue" else mq.subscribe(name, group=name, start="earliest")
    )
    async with reader:
        async with await anext(reader.batches() if way == "batches" else reader) as received:
            (received[0] if way == "batches" else received).retry(after="1ms")
            await mq.publish(name, b"", key="other")  # the delay ends within the block
        while (again := await anext(reader)).key != b"k":
            again.ack()
        async with again:
            again.ack()
    assert again.attempt == 2


@pytest.mark.parametrize("operation", ["retry", "replay"])
async def test_messages_that_fail_again_during_an_operation_are_listed_again(
    mq: corgi.Corgi, name: str, operation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(redrive, "CHUNK_LETTERS", 3)
    await mq.topics.create(name, partitions=2, queues=True)
    await mq.publish_many(name, [(b"%d" % n, b"%d" % n) for n in range(30)])
    letters = await reject(mq, name, 30)
    outcome, _ = await asyncio.gather(getattr(letters, operation)(), reject(mq, name, 30))
    assert outcome == (30, 0)
    assert sorted(await values(letters)) == sorted(b"%d" % n for n in range(30))


async def test_retry_keeps_the_letters_whose_original_was_deleted(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, queues=True)
    for value in (b"deleted", b"stored"):
        await mq.publish(name, value, key="k")
    letters = await reject(mq, name, 2)
    await mq.topics.trim(name, {0: 1})
    assert (await letters.retry(), await letters.retry()) == ((1, 1), (0, 1))
    assert await values(letters) == [b"deleted"]
    assert await letters.replay() == (1, 0)
    assert [message.value async for message in mq.replay(name)] == [b"stored", b"deleted"]


async def test_retry_does_not_confuse_a_recreated_topic_with_the_old_one(mq: corgi.Corgi, name: str) -> None:
    for value, partitions in ((b"old", 1), (b"new", 1)):
        if value == b"new":
            await mq.topics.delete(name)
        await mq.topics.create(name, partitions=partitions, queues=True)
        await mq.publish(name, value, key="k")
        letters = await reject(mq, name, 1)
    assert await letters.retry() == (1, 1)
    assert await values(letters) == [b"old"]


async def test_replay_keeps_a_letter_that_its_topic_no_longer_accepts(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name)
    incompressible = random.Random(1).randbytes(5000)
    await mq.publish_many(name, [("k", incompressible), ("k", bytes(5000)), ("k", b"small")])
    letters = await reject(mq, name, 3)
    await mq.topics.alter(name, max_batch_bytes=2000)
    assert await letters.replay() == (2, 1)
    assert await values(letters) == [incompressible]


async def test_an_incompressible_message_of_the_largest_size_is_dead_lettered_whole(
    real_mq: corgi.Corgi, name: str
) -> None:
    await real_mq.topics.create(name, queues=True, max_batch_bytes=BATCH_BYTES_MAX)
    value = random.Random(1).randbytes(BATCH_BYTES_MAX - 100)
    await real_mq.publish(name, value, key="k")
    assert await values(await reject(real_mq, name, 1)) == [value]


async def test_a_message_that_is_only_accepted_compressed_is_dead_lettered_whole(servers: str, name: str) -> None:
    async with corgi.connect(servers, compression="zstd") as mq:
        await mq.topics.create(name)
        value = bytes(BATCH_BYTES_MAX + 1_000_000)
        await mq.publish(name, value, key="k")
        assert await values(await reject(mq, name, 1)) == [value]


async def test_retry_replays_where_settled_messages_are_deleted(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, queues=True, cleanup="settled", cleanup_groups=[name])
    await mq.publish(name, b"job", key="k")
    assert await (await reject(mq, name, 1)).retry() == (1, 0)
    assert await values(await reject(mq, name, 1)) == [b"job"]


@pytest.mark.parametrize("operation", ["retry", "replay", "drop"])
async def test_an_operation_resolves_only_the_selected_letters(mq: corgi.Corgi, name: str, operation: str) -> None:
    await mq.topics.create(name, queues=True)
    await mq.publish_many(name, [("k", b"%d" % n) for n in range(5)])
    letters = await reject(mq, name, 5)
    assert await getattr(letters, operation)(lambda letter: letter.value in (b"1", b"3")) == (2, 0)
    assert [(one.offset, one.value) async for one in letters.unresolved()] == [(0, b"0"), (2, b"2"), (4, b"4")]
    assert await letters.backlog() == [(0, ((0, 1), (2, 3), (4, 5)))]


async def test_alternating_selection_copies_no_letter(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, queues=True)
    await mq.topics.create(f"{name}.dead.{name}", colocate_with=name)
    stored = [
        corgi.Message(key=b"k", value=b"%d" % n, timestamp=n, headers=(("corgi-error", b"%d" % (n % 3)),))
        for n in range(4_500)
    ]
    await mq.publish_many(f"{name}.dead.{name}", stored)
    letters = mq.dead_letters(name, group=name)
    assert await letters.replay(lambda letter: letter.error == "0") == (1_500, 0)
    assert await letters.drop(lambda letter: letter.error == "2") == (1_500, 0)
    assert [message.value async for message in mq.replay(name)] == [one.value for one in stored[::3]]
    left = sorted([(one.timestamp, one.key, one.value, one.headers) async for one in letters.unresolved()])
    assert left == [(one.timestamp, one.key, one.value, one.headers) for one in stored[1::3]]
    assert await mq.topics.offsets(f"{name}.dead.{name}") == {0: 4_500}
    assert [backlog.size for backlog in await letters.backlog()] == [1_500]
    assert (await mq.queues.stats(name, group=name)).dead == 1_500
    assert await letters.drop() == (1_500, 0)
    assert not await values(letters)
    assert len((await mq.groups.describe(f"{name}.replay")).units) == 1


async def test_selection_beyond_the_last_slice_stays_listed(mq: corgi.Corgi, name: str, monkeypatch: Any) -> None:
    monkeypatch.setattr(redrive, "RESOLVED_RANGES_MAX", redrive.CHUNK_LETTERS + 2)
    await mq.topics.create(name, queues=True)
    await mq.publish_many(name, [("k", b"%d" % n) for n in range(8)])
    letters = await reject(mq, name, 8)
    assert await letters.drop(lambda letter: letter.offset % 2 == 1) == (0, 4)
    assert len(await values(letters)) == 8
    assert await letters.drop() == (8, 0)


async def test_retry_keeps_the_order_of_a_key(mq: corgi.Corgi, name: str, monkeypatch: Any) -> None:
    await mq.topics.create(name, queues=True)
    await mq.publish_many(name, [("k", b"%d" % n) for n in range(3)])
    letters = await reject(mq, name, 3)
    reopen_once = redrive.reopen_once

    async def delay_the_first(shell: Any, topic: str, partition: int, offset: int, *rest: Any) -> None:
        await asyncio.sleep(0 if offset else 1)
        await reopen_once(shell, topic, partition, offset, *rest)

    monkeypatch.setattr(redrive, "reopen_once", delay_the_first)
    await asyncio.gather(letters.retry(), reject(mq, name, 3))
    assert await values(letters) == [b"0", b"1", b"2"]


@pytest.mark.parametrize("queues", [False, True])
async def test_a_delayed_message_of_16_mib_is_dead_lettered_and_replayed(
    real_mq: corgi.Corgi, name: str, queues: bool
) -> None:
    await real_mq.topics.create(name, queues=queues, max_batch_bytes=LARGE_BATCH_BYTES_MAX)
    value = random.Random(1).randbytes(LARGE_BATCH_BYTES_MAX - 100)
    await real_mq.publish(name, value, key="k", delay="1ms")
    letters = await reject(real_mq, name, 1)
    assert await values(letters) == [value]
    assert await letters.replay() == (1, 0)
    assert [message.value == value async for message in real_mq.replay(name)] == [True, True]
