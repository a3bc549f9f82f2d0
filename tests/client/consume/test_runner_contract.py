"""The contract of the handler runner, checked on every source and through the asynchronous and synchronous APIs."""

import asyncio
import decimal
import gc
import weakref
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextvars import ContextVar
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from tests.client.consume.runner_variants import ALL_VARIANTS, BROKER_VARIANTS, CONCURRENT_VARIANTS, KEYS, Consumer

import corgi
from corgi import CorgiError
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.topics.part_names import dead_topic
from corgi.client.consume.dead_letters import DeadLetterWriter
from corgi.client.consume.handlers import threads
from corgi.client.trace_context import current_trace
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


def variants(names: list[str]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("consumer", names, indirect=True)


everywhere = variants(ALL_VARIANTS)
concurrently = variants(CONCURRENT_VARIANTS)
without_database = variants(BROKER_VARIANTS)  # a transaction has no semantics, and no ack(), retry() or reject()
each_source = variants(["partitions-async", "queues-async", "database-async"])


@pytest.fixture
def consumer(request: pytest.FixtureRequest, name: str, tmp_path: Path) -> Consumer:
    """The variants without threads run in virtual time."""
    if not request.param.endswith("-async"):
        return request.getfixturevalue("real_consumer")
    consumer = Consumer(request.param, request.getfixturevalue("mq"), name[-100:], tmp_path)
    request.getfixturevalue("virtual_cluster").run(consumer.create())
    return consumer


@pytest.fixture
async def real_consumer(request, real_mq: corgi.Corgi, name: str, tmp_path: Path) -> AsyncIterator[Consumer]:
    consumer = Consumer(request.node.callspec.params["consumer"], real_mq, name[-100:], tmp_path)
    await consumer.create()
    yield consumer
    await consumer.close()


async def forever() -> None:
    await asyncio.Event().wait()


# Order, concurrency and fairness


@everywhere
async def test_each_key_is_handled_in_order_and_only_once(consumer: Consumer) -> None:
    await consumer.mq.publish_many(consumer.topic, [(key, b"%d" % n) for n in range(10) for key in KEYS])
    seen: dict[bytes, list[int]] = defaultdict(list)
    running: Counter[bytes] = Counter()

    async def handler(message: Any) -> None:
        running[message.key] += 1
        await asyncio.sleep(0)
        seen[message.key].append(int(message.value) if running[message.key] == 1 else -1)
        running[message.key] -= 1
        if sum(map(len, seen.values())) == 40:
            consumer.stop.set()

    totals = await consumer.start(handler)
    assert seen == {key: list(range(10)) for key in KEYS}
    assert (totals.handled, totals.failed, totals.dead) == (40, 0, 0)
    assert await consumer.drain() == []


@variants(["database-async", "database-sqlite"])
async def test_each_transaction_starts_with_the_context_of_the_caller(consumer: Consumer) -> None:
    account, seen = ContextVar("account"), []

    async def handler(message: Any) -> None:
        seen.append(account.get())
        account.set(message.value)
        if len(seen) < 3:
            await consumer.publish(b"next")
        else:
            consumer.stop.set()

    account.set("the caller's")
    await consumer.publish(b"first")
    await consumer.start(handler)
    assert seen == ["the caller's"] * 3


@concurrently
async def test_handler_changes_only_its_own_decimal_context(consumer: Consumer) -> None:
    seen = []

    async def handler(_: Any) -> None:
        seen.append(decimal.getcontext().prec)
        decimal.getcontext().prec = 2
        if len(seen) < 3:
            await consumer.publish(b"next")
        else:
            consumer.stop.set()

    await consumer.publish(b"first")
    with decimal.localcontext(prec=40):
        await consumer.start(handler)
    assert seen == [40] * 3


@concurrently
async def test_concurrency_is_reached_and_not_exceeded(consumer: Consumer) -> None:
    await consumer.mq.publish_many(consumer.topic, [(key, b"") for key in KEYS * 3])
    running = peak = done = 0
    reached = asyncio.Event()

    async def handler(_: Any) -> None:
        nonlocal running, peak, done
        running += 1
        peak = max(peak, running)
        if running == 3:
            await consumer.mq.topics.list()  # time for a fourth handler to start
            reached.set()
        await reached.wait()
        running, done = running - 1, done + 1
        if done == 12:
            consumer.stop.set()

    await consumer.start(handler, concurrency=3)
    assert peak == 3


@everywhere
async def test_a_second_topic_does_not_wait_for_the_backlog_of_the_first(consumer: Consumer) -> None:
    other = f"{consumer.topic}-2"
    await consumer.create(other)
    await consumer.mq.publish_many(consumer.topic, [(b"%d" % n, b"") for n in range(2000)])
    backlog_handled = 0

    async def handler(message: Any) -> None:
        nonlocal backlog_handled
        if message.topic == other:
            consumer.stop.set()
        elif not consumer.stop.is_set():
            backlog_handled += 1
            if backlog_handled == 5:
                await consumer.mq.publish(other, b"", key="urgent")
            await consumer.mq.topics.list()  # a round trip, so that deliveries keep pace on any machine

    await consumer.start(handler, [consumer.topic, other], concurrency=1)
    assert backlog_handled < 400


@variants(["queues-async", "queues-sync"])
async def test_a_busy_worker_gives_unstarted_messages_to_an_idle_one(consumer: Consumer) -> None:
    await consumer.mq.publish_many(consumer.topic, [(b"%d" % n, b"") for n in range(12)])
    busy, attempts = asyncio.Event(), []

    async def stuck(_: Any) -> None:
        busy.set()
        await forever()

    async def quick(message: Any) -> None:
        attempts.append(message.attempt)
        if len(attempts) == 11:
            consumer.stop.set()

    consumer.start(stuck, concurrency=1, rebalance_timeout="1ms")
    await busy.wait()
    await consumer.start(quick)
    assert attempts == [1] * 11


@everywhere
@pytest.mark.parametrize("start", ["offset", "mapping", "time"])
async def test_start_positions_a_new_group(consumer: Consumer, start: str) -> None:
    await consumer.publish(b"old", timestamp=1_000)
    await consumer.publish(b"new", timestamp=3_000)
    at = {"offset": 1, "mapping": {0: 1}, "time": corgi.Message(timestamp=2_000).time}[start]
    for key in KEYS[1:]:
        await consumer.publish(b"other", key=key)  # so that offset 1 exists in each partition
    assert await consumer.drain(start=at) == [b"new"]


# Failures


@everywhere
async def test_a_failing_message_is_retried_in_order_and_then_dead_lettered(consumer: Consumer) -> None:
    await consumer.publish(b"bad", b"next", headers={"origin": b"test"}, timestamp=1234)
    seen = []

    async def handler(message: Any) -> None:
        seen.append((message.value, message.attempt))
        if message.value == b"next":
            consumer.stop.set()
            return
        message.value, message.key, message.headers = {"decoded": True}, b"changed", ()
        raise ValueError("no stamp")

    totals = await consumer.start(handler, attempts=3)
    assert seen == [(b"bad", 1), (b"bad", 2), (b"bad", 3), (b"next", 1)]
    assert (totals.handled, totals.failed, totals.dead) == (1, 3, 1)
    [letter] = await consumer.dead_letters(1)
    assert (letter.key, letter.value, letter.timestamp) == (KEYS[0], b"bad", 1234)
    assert dict(letter.headers) == {
        "origin": b"test",
        "corgi-topic": consumer.topic.encode(),
        "corgi-partition": b"0",
        "corgi-offset": b"0",
        "corgi-attempt": b"3",
        "corgi-error": b"ValueError: no stamp",
        "corgi-traceback": corgi.DeadLetter.of(letter).traceback.encode(),
    }


@everywhere
async def test_a_backoff_delays_neither_other_keys_nor_shutdown(consumer: Consumer) -> None:
    await consumer.publish(b"bad", b"behind")
    seen = []

    async def handler(message: Any) -> None:
        seen.append(message.value)
        if message.value == b"bad":
            await consumer.publish(b"other", key=KEYS[1])
            raise ValueError
        consumer.stop.set()

    run = consumer.start(handler, backoff="400d", backoff_max="400d", rebalance_timeout="1h", concurrency=1)
    await asyncio.wait_for(run, PATIENCE_S)
    assert seen == [b"bad", b"other"]


@everywhere
async def test_a_cancelled_error_in_a_handler_is_a_failed_attempt(consumer: Consumer) -> None:
    await consumer.publish(b"awaits a cancelled task", b"cancels its own task")
    seen = []

    async def handler(message: Any) -> None:
        seen.append((message.offset, message.attempt))
        if message.attempt == 1:
            task = asyncio.create_task(forever())
            (asyncio.current_task() if message.offset else task).cancel()
            await task
        if message.offset:
            consumer.stop.set()

    totals = await consumer.start(handler, concurrency=1)
    assert seen == [(0, 1), (0, 2), (1, 1), (1, 2)]
    assert totals.failed == 2


@concurrently
async def test_a_timeout_fails_only_the_message_that_hangs(consumer: Consumer) -> None:
    await consumer.publish(b"hangs", b"quick")
    attempts = []

    async def handler(message: Any) -> None:
        if message.value == b"quick":
            consumer.stop.set()
        else:
            attempts.append(message)
            message.extend("1ms")
            await forever()

    totals = await consumer.start(handler, concurrency=1, attempts=3, handler_timeout="1h")
    [letter] = await consumer.dead_letters(1)
    assert (letter.value, totals.handled) == (b"hangs", 1)
    assert b"handler-timeout" in (letter.header("corgi-error") or b"")
    with pytest.raises(CorgiError, match="not-delivered"):
        attempts[0].extend()


@variants(["partitions-threads"])
async def test_waiting_for_a_thread_does_not_count_towards_the_timeout(
    consumer: Consumer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(threads, "SPARE_THREADS", 0)
    await consumer.publish(b"hangs", b"quick")
    loop, hanging = asyncio.get_running_loop(), asyncio.Event()

    def exceed_timeout() -> None:
        clock = loop.time
        monkeypatch.setattr(loop, "time", lambda: clock() + 61)
        monkeypatch.setattr(consumer.mq._shell, "precise_time", loop.time)

    async def handler(message: Any) -> None:
        if message.value == b"hangs":
            hanging.set()
            await forever()
        consumer.stop.set()

    run = consumer.start(handler, concurrency=1, attempts=1, handler_timeout="60s", session_timeout="1h")
    await hanging.wait()
    exceed_timeout()
    await eventually(lambda: "abandoned handler threads" in caplog.text)
    exceed_timeout()
    await consumer.mq.topics.list()  # runs the timers that are due
    consumer.release_threads()
    totals = await run
    assert (totals.handled, totals.dead) == (1, 1)


@concurrently
async def test_extend_replaces_the_timeout(consumer: Consumer) -> None:
    await consumer.publish(b"")

    async def handler(message: Any) -> None:
        if message.attempt == 1:
            message.extend("1ms")
            await forever()
        consumer.stop.set()

    totals = await consumer.start(handler, handler_timeout="1h")
    assert (totals.failed, totals.handled) == (1, 1)


@without_database
async def test_retry_reject_and_ack_decide_the_outcome(consumer: Consumer) -> None:
    await consumer.publish(b"retry", b"reject", b"ack", b"invalid", b"last")
    seen: Counter[bytes] = Counter()

    async def handler(message: Any) -> None:
        seen[message.value] += 1
        match message.value:
            case b"retry":
                message.retry(after="1ms")
            case b"reject":
                message.reject("unknown currency")
            case b"ack":
                message.ack()
                raise ValueError("after the acknowledgement")
            case b"invalid":
                message.retry(after="soon")
            case _:
                consumer.stop.set()

    await consumer.start(handler, attempts=2)
    assert seen == {b"retry": 2, b"reject": 1, b"ack": 1, b"invalid": 2, b"last": 1}
    errors = {letter.value: letter.header("corgi-error") for letter in await consumer.dead_letters(3)}
    assert b"invalid-argument" in (errors.pop(b"invalid") or b"")
    assert errors == {
        b"retry": b"RetryRequested: the application called retry()",
        b"reject": b"Rejected: unknown currency",
    }


@variants(["queues-async"])
async def test_a_delay_beyond_the_limit_of_queues_fails_only_its_message(consumer: Consumer) -> None:
    await consumer.mq.publish_many(consumer.topic, [(b"%d" % n, b"%d" % n) for n in range(20)])
    seen: Counter[bytes] = Counter()

    async def handler(message: Any) -> None:
        seen[message.value] += 1
        if seen.total() == 20:
            consumer.stop.set()
        if message.value == b"7":
            message.retry(after="40d")

    await consumer.start(handler, attempts=1)
    assert set(seen.values()) == {1}
    [letter] = await consumer.dead_letters(1)
    assert b"at most 30 days" in (letter.header("corgi-error") or b"")
    assert (await consumer.mq.queues.list(consumer.topic, group=consumer.group)).total == 0


@variants(["partitions-async"])
@pytest.mark.parametrize("outcome", ["returns", "raises"])
async def test_a_handler_that_blocks_the_loop_beyond_its_session_does_not_run_forever(
    virtual_cluster, consumer: Consumer, outcome: str, caplog: pytest.LogCaptureFixture
) -> None:
    await consumer.publish(b"blocks", b"next")
    attempts = []

    async def handler(message: Any) -> None:
        if message.value == b"next":
            consumer.stop.set()
            return
        attempts.append(message.attempt)
        virtual_cluster.stall(15)
        if outcome == "raises":
            raise ValueError

    await consumer.start(handler, attempts=3, session_timeout="10s")
    await consumer.drain()
    assert attempts == ([1] if outcome == "returns" else [1, 2, 3])
    assert f"the handler of {consumer.topic}/0 at offset 0 blocked the event loop" in caplog.text


@each_source
async def test_the_backoff_doubles_up_to_its_maximum(virtual_cluster, consumer: Consumer) -> None:
    await consumer.publish(b"")
    starts = []

    async def handler(message: Any) -> None:
        starts.append(virtual_cluster.now)
        if message.attempt < 6:
            raise ValueError
        consumer.stop.set()

    await consumer.start(handler, attempts=6, backoff="2s", backoff_max="8s")
    pauses = [later - earlier for earlier, later in pairwise(starts)]
    assert pauses == pytest.approx([2, 4, 8, 8, 8], rel=0.26)  # the jitter is 25 %


@each_source
@pytest.mark.parametrize("timeout_name", ["handler_timeout", "rebalance_timeout"])
async def test_a_handler_is_cancelled_at_its_timeout(virtual_cluster, consumer: Consumer, timeout_name: str) -> None:
    await consumer.publish(b"")
    durations = []

    async def handler(_: Any) -> None:
        began = virtual_cluster.now
        consumer.stop.set()
        try:
            await forever()
        finally:
            durations.append(virtual_cluster.now - began)

    await consumer.start(handler, **{"handler_timeout": "1h", "rebalance_timeout": "1h", timeout_name: "45s"})
    assert durations == pytest.approx([45], abs=0.1)


# Semantics and traces


@without_database
async def test_at_most_once_never_redelivers(consumer: Consumer) -> None:
    await consumer.publish(b"1", b"2")
    seen = []

    async def handler(message: Any) -> None:
        seen.append(message.value)
        if len(seen) == 2:
            consumer.stop.set()
        raise ValueError

    totals = await consumer.start(handler, semantics="at_most_once")
    assert (sorted(seen), totals.failed, totals.dead) == ([b"1", b"2"], 2, 0)
    assert await consumer.drain() == []


@without_database
async def test_exactly_once_stores_the_results_of_the_successful_attempt(consumer: Consumer) -> None:
    out = f"{consumer.topic}-out"
    await consumer.mq.topics.create(out, partitions=len(KEYS), colocate_with=consumer.topic)
    await consumer.publish(b"in", headers={"traceparent": b"00-7"})

    async def handler(message: Any) -> object:
        if message.attempt == 1:
            message.retry()
        else:
            message.ack()
            consumer.stop.set()
        return out, b"attempt %d" % message.attempt

    await consumer.start(handler, semantics="exactly_once")
    results = [(message.value, message.header("traceparent")) async for message in consumer.mq.replay(out)]
    assert results == [(b"attempt 2", b"00-7")]
    assert await consumer.drain() == []


@everywhere
async def test_a_handler_runs_in_the_trace_of_its_message(consumer: Consumer) -> None:
    await consumer.publish(b"traced", headers={"traceparent": b"00-7", "tracestate": b"a=1"})
    await consumer.publish(b"untraced")
    traces = []

    async def handler(_: Any) -> None:
        traces.append(current_trace())
        if len(traces) == 2:
            consumer.stop.set()

    await consumer.start(handler, concurrency=1)
    assert traces == [(("traceparent", b"00-7"), ("tracestate", b"a=1")), None]


# Shutdown


@everywhere
async def test_graceful_shutdown_waits_for_running_handlers(consumer: Consumer) -> None:
    await consumer.publish(b"running")

    async def handler(_: Any) -> None:
        consumer.stop.set()
        await asyncio.wait([run], timeout=0.1)

    run = consumer.start(handler)
    assert (await run).handled == 1
    assert await consumer.drain() == []


@everywhere
@pytest.mark.parametrize("how", ["rebalance_timeout", "cancellation"])
async def test_a_message_that_is_interrupted_by_shutdown_is_redelivered(consumer: Consumer, how: str) -> None:
    await consumer.publish(b"done", b"interrupted")

    async def handler(message: Any) -> None:
        if message.value == b"interrupted":
            _ = run.cancel() if how == "cancellation" else consumer.stop.set()
            await forever()

    run = consumer.start(handler, attempts=1, rebalance_timeout="100ms")
    await asyncio.wait([run])
    consumer.release_threads()
    assert run.cancelled() if how == "cancellation" else run.result().failed == 0
    assert await consumer.drain(attempts=1) == [b"interrupted"]


@variants(["partitions-threads", "queues-threads", "queues-sync"])
async def test_stopped_thread_returns_without_acknowledging(consumer: Consumer) -> None:
    await consumer.publish(b"long")
    seen = []

    async def handler(message: Any) -> None:
        seen.append((message.cancelled, message.abandoned))
        consumer.stop.set()
        await eventually(lambda: message.abandoned)
        seen.append((message.cancelled, message.abandoned))

    totals = await consumer.start(handler, attempts=1, rebalance_timeout="10ms")
    await eventually(lambda: len(seen) == 2)
    assert seen == [(False, False), (False, True)]
    assert (totals.handled, totals.failed) == (0, 0)
    assert await consumer.drain(attempts=1) == [b"long"]


@each_source
async def test_shutdown_ends_a_handler_that_ignores_one_cancellation(consumer: Consumer) -> None:
    await consumer.publish(b"stubborn")

    async def handler(_: Any) -> None:
        run.cancel()
        try:
            await forever()
        except asyncio.CancelledError:
            await forever()

    run = consumer.start(handler, attempts=1)
    await asyncio.wait([run])
    assert await consumer.drain(attempts=1) == [b"stubborn"]


# Dead letters


async def fail_first(consumer: Consumer, value: bytes, error: Exception | None = None, **options: Any) -> Any:
    """Publish a message that fails and one after it, wait until the second is handled, and return the dead letter."""
    await consumer.publish(value, b"next", key=KEYS[-1])

    async def handler(message: Any) -> None:
        if message.value != b"next":
            raise error or ValueError("?" * 2000)
        consumer.stop.set()

    assert (await consumer.start(handler, attempts=1, **options)).dead == 1
    return (await consumer.dead_letters(1))[-1]


class UnprintableError(Exception):
    def __str__(self) -> str:
        raise TypeError


@each_source
@pytest.mark.parametrize(
    "error",
    [ValueError("\udc80" * 300), ValueError("🐕" * 100_000), UnprintableError()],
    ids=["surrogates", "long", "str"],
)
async def test_any_error_text_can_be_dead_lettered(consumer: Consumer, error: Exception) -> None:
    letter = await fail_first(consumer, b"bad", error)
    assert letter.header("corgi-error").decode().startswith(type(error).__name__)


@each_source
@pytest.mark.parametrize("group", ["billing / EU 🐕", "g" * 249], ids=["characters", "length"])
async def test_any_group_name_has_a_dead_letter_topic(consumer: Consumer, group: str) -> None:
    consumer.group = f"{consumer.source}{group}"[:249]
    assert (await fail_first(consumer, b"bad")).value == b"bad"
    letters = consumer.mq.dead_letters(consumer.topic, group=consumer.group)
    assert (await letters.drop(), await letters.drop()) == ((1, 0), (0, 0))


@pytest.mark.virtual_cluster(segment_bytes=3 * BATCH_BYTES_MAX)
@each_source
async def test_the_largest_message_can_be_dead_lettered_and_replayed(consumer: Consumer) -> None:
    await consumer.mq.topics.alter(consumer.topic, max_batch_bytes=BATCH_BYTES_MAX)
    value = bytes(BATCH_BYTES_MAX - 100)
    assert (await fail_first(consumer, value)).value == value
    assert await consumer.mq.dead_letters(consumer.topic, group=consumer.group).replay() == (1, 0)


@pytest.mark.virtual_cluster(memory_groups=1)
@each_source
@pytest.mark.parametrize(
    "settings",
    [
        {"partitions": 1, "max_batch_bytes": 1024},
        {"partitions": 3, "queues": True},
        {"partitions": 7, "cleanup": "compact"},
        {"partitions": 5, "durability": "memory"},
    ],
    ids=["small", "queues", "compacted", "memory"],
)
async def test_a_dead_letter_topic_may_exist_with_any_settings(consumer: Consumer, settings: dict[str, Any]) -> None:
    await consumer.mq.topics.create(dead_topic(consumer.topic, consumer.group), **settings)
    assert (await fail_first(consumer, b"x" * 5000)).value == b"x" * 5000
    assert await consumer.mq.dead_letters(consumer.topic, group=consumer.group).replay() == (1, 0)


@each_source
@pytest.mark.parametrize("change", ["deleted", "limited"])
async def test_the_dead_letter_topic_may_change_during_a_run(consumer: Consumer, change: str) -> None:
    async def handler(_: Any) -> None:
        raise ValueError

    run = consumer.start(handler, attempts=1)
    await consumer.publish(b"first")
    await consumer.dead_letters(1)
    async with corgi.connect(consumer.mq.servers) as operator:
        name = dead_topic(consumer.topic, consumer.group)
        await (
            operator.topics.delete(name) if change == "deleted" else operator.topics.alter(name, max_batch_bytes=1024)
        )
    await consumer.publish(b"x" * 5000)

    async def has_second_letter() -> bool:
        assert not run.done()
        return (await consumer.dead_letters(1))[-1].value != b"first"

    await eventually(has_second_letter)


@each_source
async def test_a_failure_to_dead_letter_blocks_only_that_key_until_it_is_resolved(
    consumer: Consumer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await consumer.publish(b"bad", b"next")
    seen = []

    async def refuse(*_: object) -> None:
        if len(seen) == 1:
            await consumer.publish(b"other", key=KEYS[1])
        raise CorgiError("too-many-partitions")

    async def handler(message: Any) -> None:
        seen.append(message.value)
        if message.value == b"bad":
            raise ValueError
        monkeypatch.undo()
        if message.value == b"next":
            consumer.stop.set()

    monkeypatch.setattr(DeadLetterWriter, "place", refuse)
    monkeypatch.setattr("corgi.client.consume.leases.rejections.settle", lambda *_, **__: refuse())
    await consumer.start(handler, attempts=1, concurrency=1)
    assert list(dict.fromkeys(seen)) == [b"bad", b"other", b"next"]
    assert seen.count(b"bad") == len(await consumer.dead_letters(1)) == 1


@variants(["partitions-async", "queues-async"])
async def test_the_locals_of_a_handler_whose_message_block_failed_are_freed(consumer: Consumer, caplog) -> None:
    """The garbage collector does not traverse messages, so it cannot free a cycle through the message's exception."""
    caplog.set_level("CRITICAL", "corgi.client")  # pytest would keep the logged exception
    await consumer.publish(b"x")
    handler_locals: weakref.WeakSet[asyncio.Event] = weakref.WeakSet()

    async def handler(message: Any) -> None:
        local = asyncio.Event()
        handler_locals.add(local)
        async with message:
            if message.attempt < 3:
                raise ValueError("try again")
        consumer.stop.set()

    await consumer.start(handler)
    gc.collect()
    assert not handler_locals


@everywhere
async def test_a_dead_letter_has_the_handlers_traceback(consumer: Consumer, caplog: pytest.LogCaptureFixture) -> None:
    async def look_up_customer(_: Any) -> None:
        raise KeyError("id")

    await consumer.publish(b"order")
    consumer.start(look_up_customer, attempts=1)
    [letter] = await consumer.dead_letters(1)
    assert "in look_up_customer" in corgi.DeadLetter.of(letter).traceback
    assert "in look_up_customer" in caplog.text
