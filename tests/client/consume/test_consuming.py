"""Consumer groups in virtual time: which messages are handled, in what order and how often, and which are not."""

import asyncio
import json
import threading
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

import pytest
from consuming_support import Until, checkpoints, fill

import corgi
from corgi import CorgiError, Message
from corgi.cli.main import main
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.partitions import streams
from corgi.client.transport import shell
from waiting import eventually


async def test_run_handles_each_message_once_and_the_next_run_resumes(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 500)
    seen: list[int] = []
    until = Until(500)

    async def handler(m: Message[bytes]) -> None:
        seen.append(int(m.value or b""))
        until.one()

    statistics = await mq.run(handler, name, group=name, start="earliest", stop=until.event)
    assert sorted(seen) == list(range(500))
    assert statistics.handled == 500
    await mq.publish_many(name, [(b"k1", b"%d" % n) for n in range(500, 510)])
    until.left, until.event = 10, asyncio.Event()
    await mq.run(handler, name, group=name, start="earliest", stop=until.event)
    assert sorted(seen) == list(range(510))


@pytest.mark.parametrize("keys", [1, 50])
async def test_blocking_handlers_do_not_all_start_in_one_loop_iteration(
    virtual_cluster, mq: corgi.Corgi, name: str, keys: int
) -> None:
    """This holds at any concurrency. Otherwise the group's heartbeats would wait for all the handlers."""
    await fill(mq, name, 50, keys=keys, partitions=1)
    loop = asyncio.get_running_loop()
    turns, seen_in = 0, []
    until = Until(50)

    def others() -> None:
        nonlocal turns
        turns += 1
        if not until.event.is_set():
            loop.call_soon(others)

    async def handler(m: Message[bytes]) -> None:
        virtual_cluster.stall(0.15)
        seen_in.append(turns)
        until.one()

    others()
    await mq.run(handler, name, group=name, start="earliest", stop=until.event, concurrency=16)
    # One handler may start before the gate reopens, one after it, and one was admitted in the previous iteration.
    assert max(Counter(seen_in).values()) <= 3


@pytest.mark.parametrize("order", ["key", "partition", "none"])
async def test_each_lane_is_handled_serially_in_order(mq: corgi.Corgi, name: str, order: Any) -> None:
    await fill(mq, name, 400, keys=7)
    running: Counter[Any] = Counter()
    most = 0
    seen: dict[Any, list[int]] = defaultdict(list)
    until = Until(400)

    async def handler(m: Message[bytes]) -> None:
        nonlocal most
        lane = {"key": m.key, "partition": m.partition, "none": m.offset * 2 + m.partition}[order]
        running[lane] += 1
        most = max(most, sum(running.values()))
        assert running[lane] == 1
        await asyncio.sleep(0)
        seen[lane].append(m.offset)
        running[lane] -= 1
        until.one()

    await mq.run(handler, name, group=name, order=order, concurrency=16, start="earliest", stop=until.event)
    assert all(offsets == sorted(offsets) for offsets in seen.values())
    assert sum(map(len, seen.values())) == 400
    assert most == {"key": 7, "partition": 2, "none": 16}[order]


async def test_blocked_key_delays_only_itself_and_is_redelivered_after_restart(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 1000, keys=10, partitions=1)
    blocked = asyncio.Event()
    until = Until(900)
    seen: list[int] = []

    async def handler(m: Message[bytes]) -> None:
        if m.key == b"k3":
            await blocked.wait()
        seen.append(m.offset)
        until.one()

    run = asyncio.ensure_future(mq.run(handler, name, group=name, start="earliest"))
    await until.event.wait()
    run.cancel()
    with pytest.raises(asyncio.CancelledError):
        await run
    assert all(offset % 10 != 3 for offset in seen)
    assert (await checkpoints(mq, name))[0] == 3
    again: list[int] = []
    until = Until(100)

    async def second(m: Message[bytes]) -> None:
        again.append(m.offset)
        until.one()

    await mq.run(second, name, group=name, stop=until.event)
    assert again == list(range(3, 1000, 10))  # ranges above the checkpoint were stored, so nothing is handled twice


async def test_failed_handler_is_retried_in_place_and_blocks_its_key(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 20, keys=2, partitions=1)
    tries: list[tuple[int, int]] = []
    until = Until(20)

    async def handler(m: Delivered[bytes]) -> None:
        tries.append((m.offset, m.attempt))
        if m.offset == 4 and m.attempt < 3:
            raise ValueError("not yet")
        until.one()

    statistics = await mq.run(handler, name, group=name, start="earliest", backoff="1ms", stop=until.event)
    assert [attempt for offset, attempt in tries if offset == 4] == [1, 2, 3]
    even = [offset for offset, _ in tries if offset % 2 == 0]
    assert even == sorted(even)
    assert (statistics.failed, statistics.dead) == (2, 0)


@pytest.mark.parametrize("order", ["key", "none"])
async def test_poison_message_is_dead_lettered_with_its_history(mq: corgi.Corgi, name: str, order: Any) -> None:
    await fill(mq, name, 10, keys=3)
    until = Until(9)
    tries = 0

    async def handler(m: Message[bytes]) -> None:
        nonlocal tries
        if m.value == b"5":
            tries += 1
            raise ValueError("poison")
        until.one()

    stop = asyncio.Event()
    run = asyncio.ensure_future(
        mq.run(handler, name, group=name, start="earliest", attempts=3, backoff="1ms", order=order, stop=stop)
    )
    await until.event.wait()

    async def has_dead_letter_topic() -> bool:
        return f"{name}.dead.{name}" in [topic.name for topic in await mq.topics.list()]

    await eventually(has_dead_letter_topic)
    dead = await anext(mq.subscribe(f"{name}.dead.{name}", start="earliest"))
    stop.set()
    await run
    assert tries == 3
    assert (dead.key, dead.value) == (b"k2", b"5")
    assert dead.header("corgi-attempt") == b"3"
    assert dead.header("corgi-error") == b"ValueError: poison"
    assert dead.header("corgi-topic") == name.encode()
    partition, offset = int(dead.header("corgi-partition") or -1), int(dead.header("corgi-offset") or -1)
    assert (await checkpoints(mq, name))[partition] > offset >= 0


async def test_hanging_or_cancelled_handler_is_retried(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 2, keys=2, partitions=1)
    until = Until(2)
    tries: list[tuple[int, int]] = []

    async def handler(m: Delivered[bytes]) -> None:
        tries.append((m.offset, m.attempt))
        if m.attempt == 1:
            if m.offset == 0:
                await asyncio.Event().wait()
            raise asyncio.CancelledError
        until.one()

    statistics = await mq.run(
        handler, name, group=name, start="earliest", backoff="1ms", handler_timeout="20ms", stop=until.event
    )
    assert sorted(tries) == [(0, 1), (0, 2), (1, 1), (1, 2)]
    assert statistics.failed == 2


async def test_handler_can_retry_or_reject(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 2, keys=2, partitions=1)
    until = Until(2)

    async def handler(m: Delivered[bytes]) -> None:
        if m.offset == 0 and m.attempt == 1:
            m.retry(after="1ms")
            return
        if m.offset == 1:
            m.reject("no use")
        until.one()

    statistics = await mq.run(handler, name, group=name, start="earliest", stop=until.event)
    assert (statistics.retried, statistics.dead) == (1, 1)
    async for dead in mq.subscribe(f"{name}.dead.{name}", start="earliest"):
        assert dead.header("corgi-error") == b"Rejected: no use"
        break


@pytest.mark.parametrize("when", ["before", "after"])
async def test_abandoned_iterator_leaves_the_group_once_settled(mq: corgi.Corgi, name: str, when: str) -> None:
    await fill(mq, name, 10, partitions=1)
    async for message in mq.subscribe(name, group=name, start="earliest"):
        if when == "before":
            message.ack()
        break
    if when == "after":
        assert len((await mq.groups.describe(name)).members) == 1
        message.ack()

    async def is_empty() -> bool:
        return not (await mq.groups.describe(name)).members

    await eventually(is_empty)
    async with mq.subscribe(name, group=name) as others:
        assert (await anext(others)).offset == 1


async def test_rebalances_cause_no_duplicates(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 600, keys=50, partitions=4)
    seen: Counter[bytes | None] = Counter()
    by: dict[bytes | None, list[int]] = defaultdict(list)
    until = Until(600)

    def handler_of(who: int) -> Callable[..., Any]:
        async def handler(m: Message[bytes]) -> None:
            seen[m.value] += 1
            by[m.key].append(int(m.value or b""))
            await asyncio.sleep(0.001)
            until.one()

        return handler

    stops = [asyncio.Event(), asyncio.Event()]
    async with corgi.connect(mq.servers) as other:
        runs = [
            asyncio.ensure_future(
                client.run(handler_of(n), name, group=name, start="earliest", concurrency=4, stop=stops[n])
            )
            for n, client in enumerate((mq, other))
        ]
        await until.event.wait()
        for stop in stops:
            stop.set()
        statistics = await asyncio.gather(*runs)
    assert max(seen.values()) == 1
    assert all(values == sorted(values) for values in by.values())
    assert sum(one.lost_units for one in statistics) == 0
    assert all(one.handled for one in statistics)


async def test_sharing_by_key_lets_consumers_work_on_one_partition(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 600, keys=60, partitions=1)
    seen: Counter[bytes | None] = Counter()
    by: dict[bytes | None, list[int]] = defaultdict(list)
    until = Until(600)

    async def handler(m: Message[bytes]) -> None:
        seen[m.value] += 1
        by[m.key].append(m.offset)
        await asyncio.sleep(0.001)
        until.one()

    stop = asyncio.Event()
    async with corgi.connect(mq.servers) as other:
        runs = [
            asyncio.ensure_future(
                client.run(handler, name, group=name, sharing="key", start="earliest", concurrency=2, stop=stop)
            )
            for client in (mq, other)
        ]
        await until.event.wait()
        stop.set()
        statistics = await asyncio.gather(*runs)
    assert max(seen.values()) == 1
    assert all(offsets == sorted(offsets) for offsets in by.values())
    assert all(one.handled > 100 for one in statistics)


# Consuming with an iterator


async def test_a_subscription_in_a_group_settles_messages_one_by_one(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 10, partitions=1)
    tries: list[tuple[int, int]] = []
    async with mq.subscribe(name, group=name, start="earliest", backoff="1ms") as subscription:
        async for m in subscription:
            async with m:
                tries.append((m.offset, m.attempt))
                if m.offset == 2 and m.attempt == 1:
                    raise ValueError("once more")
            if len(tries) == 11:
                break
    assert sorted(tries) == sorted([(n, 1) for n in range(10)] + [(2, 2)])
    assert await checkpoints(mq, name) == {0: 10}


async def test_unacknowledged_messages_are_redelivered(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 10, partitions=1)
    async with mq.subscribe(name, group=name, start="earliest") as subscription:
        async for m in subscription:
            if m.offset != 4:
                m.ack()
            if m.offset == 9:
                break
    async with mq.subscribe(name, group=name) as subscription:
        async for m in subscription:
            assert m.offset == 4
            m.ack()
            with pytest.raises(CorgiError) as refused:
                m.ack()
            assert refused.value.code == "not-delivered"
            break
    with pytest.raises(CorgiError) as refused:
        m.reject()
    assert refused.value.code == "not-delivered"
    assert await checkpoints(mq, name) == {0: 10}


async def test_consumer_that_never_settles_is_warned(
    mq: corgi.Corgi, name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The warning is logged when delivery stops and when the consumer closes.

    Users of other brokers may assume that reading a message is enough to acknowledge it.
    """
    monkeypatch.setattr(streams, "OPEN_MAX", 20)
    await fill(mq, name, 100)
    subscription = mq.subscribe(name, group=name, start="earliest")

    async def only_read() -> None:
        async for _ in subscription:
            pass

    reading = asyncio.ensure_future(only_read())
    await eventually(
        lambda: "none acknowledged, so it receives no more; acknowledge each message with ack()" in caplog.text
    )
    await subscription.close()
    await reading
    assert len(caplog.messages) == 1
    async with mq.subscribe(name, group=name) as again:
        await anext(again)
    assert (
        f"consumer group {name!r}: 1 messages delivered and none acknowledged, so they will be redelivered"
        in caplog.text
    )
    async with mq.subscribe(name, group=name) as again:
        (await anext(again)).ack()
        await anext(again)
    assert len(caplog.messages) == 2


async def test_blocked_event_loop_is_reported(virtual_cluster, mq, name, caplog) -> None:
    await mq.topics.create(name)
    async with mq.subscribe(name, group=name) as messages:
        await messages.ready()
        for stall_s, warnings in ((shell.STALL_WARNING_S - 0.1, 0), (shell.STALL_WARNING_S + 2, 1)):
            virtual_cluster.stall(stall_s)
            await asyncio.sleep(1)
            assert caplog.text.count("the event loop was blocked for ") == warnings


async def test_work_after_an_idle_time_is_not_reported_as_a_blocked_event_loop(virtual_cluster, mq, caplog):
    await mq.topics.create("events")
    await mq.topics.create("jobs", queues=True)
    for _ in range(2):
        await asyncio.gather(*[mq.run(print, topic, group=topic, until_idle=True) for topic in ("events", "jobs")])
        await asyncio.sleep(20)
    assert "the event loop was blocked" not in caplog.text


async def test_batches_are_acknowledged_as_a_whole(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 1000)
    count = 0
    async with mq.subscribe(name, group=name, start="earliest") as subscription:
        async for batch in subscription.batches():
            async with batch:
                count += len(batch)
            if count == 1000:
                break
    assert await checkpoints(mq, name) == await mq.topics.offsets(name)


async def test_seek_pause_and_resume(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 10, partitions=1)
    async with mq.subscribe(name, group=name, start="latest") as subscription:
        await subscription.ready()
        await subscription.seek("earliest")
        seen = []
        async for m in subscription:
            m.ack()
            seen.append(m.offset)
            if m.offset == 9:
                break
        assert seen == list(range(10))
        await subscription.seek(7, partition=0)
        assert (await anext(subscription)).offset == 7
        subscription.pause()
        await subscription.seek(2)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(subscription), 30)
        subscription.resume()
        assert (await anext(subscription)).offset == 2
        with pytest.raises(CorgiError) as refused:
            await subscription.seek(0, partition=9)
        assert refused.value.code == "not-delivered"
    assert await checkpoints(mq, name) == {0: 2}


async def test_broadcast_gives_everything_to_each_instance(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 20)
    for instance in ("a", "b"):
        until = Until(20)
        seen: list[int] = []

        async def handler(m: Message[bytes], until: Until = until, seen: list[int] = seen) -> None:
            seen.append(int(m.value or b""))
            until.one()

        await mq.run(handler, name, group=name, mode="broadcast", instance=instance, start="earliest", stop=until.event)
        assert sorted(seen) == list(range(20))


async def test_new_process_fences_the_old_one_of_its_instance(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name, 5, partitions=1)
    async with (
        corgi.connect(mq.servers) as other,
        mq.subscribe(name, group=name, instance="i", start="earliest") as old,
    ):
        await anext(old)
        async with asyncio.timeout(5), other.subscribe(name, group=name, instance="i", start="earliest") as new:
            assert (await anext(new)).offset == 0
            with pytest.raises(CorgiError) as refused:
                async for _ in old:
                    pass
            assert refused.value.code == "consumer-fenced"


@pytest.mark.parametrize(
    ("wrong", "code"),
    [
        ({"order": "random"}, "invalid-argument"),
        ({"semantics": "twice"}, "invalid-argument"),
        ({"concurrency": 0}, "invalid-argument"),
        ({"concurrency": 2**63}, "invalid-argument"),
        ({"attempts": 0}, "invalid-argument"),
        ({"group": ""}, "invalid-argument"),
        ({"threads": 4}, "invalid-argument"),
        ({"threads": True, "handler": asyncio.sleep}, "invalid-argument"),
        ({"sharing": "key", "order": "partition"}, "invalid-argument"),
        ({"slices": 4}, "invalid-argument"),
        ({"retry": "topic", "order": "key"}, "invalid-argument"),
        ({"mode": "broadcast"}, "invalid-argument"),
        ({"session_timeout": "1ms"}, "invalid-argument"),
        ({"topic": "missing"}, "unknown-topic"),
        ({"topic": []}, "invalid-argument"),
        ({"handler": None}, "invalid-argument"),
    ],
)
async def test_invalid_options_are_refused(mq: corgi.Corgi, name: str, wrong: dict[str, Any], code: str) -> None:
    arguments: dict[str, Any] = {"handler": print, "topic": "missing", "group": "g", **wrong}
    with pytest.raises(CorgiError) as refused:
        await mq.run(arguments.pop("handler"), arguments.pop("topic"), **arguments)
    assert refused.value.code == code


# Without asyncio


def test_synchronous_client_runs_handlers_in_threads(servers: str, name: str) -> None:
    stop = threading.Event()
    seen: dict[bytes | None, list[bytes | None]] = defaultdict(list)
    lock = threading.Lock()

    def handler(m: Delivered[bytes]) -> None:
        if m.value == b"5" and m.attempt == 1:
            raise ValueError("once more")
        with lock:
            seen[m.key].append(m.value)
            if sum(map(len, seen.values())) == 50:
                stop.set()

    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name, partitions=2)
        mq.publish_many(name, [(b"k%d" % (n % 5), b"%d" % n) for n in range(50)])
        sums = mq.run(handler, name, group=name, start="earliest", backoff="1ms", stop=stop)
        with pytest.raises(CorgiError) as refused:
            mq.run(asyncio.sleep, name, group=name)  # type: ignore[arg-type]
    assert (sums.handled, sums.failed) == (50, 1)
    assert all(values == [b"%d" % n for n in range(at, 50, 5)] for at in range(5) for values in [seen[b"k%d" % at]])
    assert refused.value.code == "invalid-argument"


# The command line


@pytest.mark.parametrize(
    ("verb", "done", "stored"), [("replay", "replayed", 12), ("drop", "dropped", 10)], ids=["replay", "drop"]
)
def test_dead_letters_are_replayed_or_dropped_once(
    servers: str, name: str, capsys: pytest.CaptureFixture[str], verb: str, done: str, stored: int
) -> None:
    async def give_up() -> None:
        async with corgi.connect(servers) as mq:
            await fill(mq, name, 10, partitions=2)
            until = Until(10)

            async def handler(m: Delivered[bytes]) -> None:
                until.one()
                if m.value in (b"3", b"7"):
                    m.reject("odd")

            await mq.run(handler, name, group=name, start="earliest", stop=until.event)

    def command(*words: str) -> Any:
        assert main([*words, name, name, "--cluster", servers, "-o", "json"]) == 0
        return json.loads(capsys.readouterr().out)

    asyncio.run(give_up())
    dead = command("dlq", "list")
    assert sorted(one["message"]["value"] for one in dead) == ["3", "7"]
    assert {one["error"] for one in dead} == {"Rejected: odd"}
    assert command("dlq", verb) == {done: 2}
    assert command("dlq", "list") == []
    assert command("dlq", verb) == {done: 0}
    with corgi.connect_sync(servers) as mq:
        assert sum(mq.topics.offsets(name).values()) == stored


def test_sub_resumes_at_the_group_offset(servers: str, name: str, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name)
        mq.publish_many(name, [("k", str(n)) for n in range(10)])
    for expected in (range(4), range(4, 10)):
        words = ["sub", name, "--group", name, "--start", "earliest", "--count", str(len(expected)), "-c", servers]
        assert main(words) == 0
        assert capfdbinary.readouterr().out.split() == [b"%d" % n for n in expected]
