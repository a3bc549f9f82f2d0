"""``run_batches`` on plain topics and on topics with queues. Only the tests with threads run in real time."""

import asyncio
import cProfile
import random
import threading
from collections import Counter, defaultdict
from contextlib import asynccontextmanager

import msgspec
import pytest

import corgi
from corgi.client.trace_context import current_trace
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


both_kinds = pytest.mark.parametrize("queues", [True, False], ids=["queues", "plain"])


class Order(msgspec.Struct):
    number: int


async def fill(mq, topic, keys, *, queues=True, partitions=1):
    """Publish one message for each key. Its value is its position."""
    await mq.topics.create(topic, queues=queues, partitions=partitions, **({"keyless": True} if queues else {}))
    await mq.publish_many(topic, [(key, b"%d" % number) for number, key in enumerate(keys)])


@asynccontextmanager
async def running(mq, topic, handler, **options):
    stop = asyncio.Event()
    run = asyncio.create_task(mq.run_batches(handler, topic, group="g", start="earliest", stop=stop, **options))
    try:
        yield run
    finally:
        stop.set()
        await run


async def calls_of(mq, topic, handler, count, **options):
    """Run until ``count`` messages were passed, and return each call as sorted (value, attempt) and the totals."""
    calls = []

    async def recording(messages):
        calls.append(sorted([(int(message.value), message.attempt) for message in messages]))
        await handler(messages)

    async with running(mq, topic, recording, **options) as run:
        await eventually(lambda: sum(map(len, calls)) >= count)
        await asyncio.sleep(2)  # nothing else arrives
    return calls, run.result()


async def succeed(_messages):
    pass


async def dead_values(mq, topic):
    return [int(letter.value) async for letter in mq.replay(f"{topic}.dead.g")]


@both_kinds
async def test_a_backlog_arrives_in_full_batches_and_is_acknowledged(mq, name, queues):
    await fill(mq, name, [None] * 1_000, queues=queues)
    calls, totals = await calls_of(mq, name, succeed, 1_000, batch=400, batch_wait="1s")
    assert [len(call) for call in calls] == [400, 400, 200]
    assert totals.handled == 1_000
    await mq.publish(name, b"1000")
    assert (await calls_of(mq, name, succeed, 1))[0] == [[(1_000, 1)]]


@both_kinds
@pytest.mark.parametrize(("wait", "sizes"), [("5s", [3]), (0, [1, 1, 1])])
async def test_batch_wait_collects_a_trickle(mq, name, queues, wait, sizes):
    await fill(mq, name, [], queues=queues, partitions=2)
    calls, clock = [], asyncio.get_running_loop().time
    async with running(mq, name, lambda messages: calls.append((len(messages), clock())), batch_wait=wait):
        await asyncio.sleep(5)
        began = clock()
        for key in "abc":
            await mq.publish(name, b"", key=key)
            await asyncio.sleep(1)
        await asyncio.sleep(3)
    assert [size for size, _ in calls] == sizes
    assert calls[0][1] - began == pytest.approx(5 if wait else 0, abs=0.5)


@both_kinds
async def test_later_messages_of_a_key_follow_its_retry_without_using_an_attempt(mq, name, queues):
    async def handler(messages):
        for message in messages:
            if (message.value, message.attempt) == (b"1", 1):
                message.retry()
            elif message.value == b"2":
                message.ack()

    await fill(mq, name, "aaaab", queues=queues)
    calls, totals = await calls_of(mq, name, handler, 8, several_per_key=True)
    assert calls == [[(0, 1), (1, 1), (2, 1), (3, 1), (4, 1)], [(1, 2)], [(2, 1), (3, 1)]]
    assert (totals.handled, totals.failed, totals.retried) == (5, 1, 1)
    [trace] = await mq.trace(name, at=(0, 1))
    assert [event.kind for event in trace.events].count("failed") == 1


@both_kinds
async def test_a_key_continues_after_its_rejected_message(mq, name, queues):
    async def handler(messages):
        for message in messages:
            if message.value == b"1":
                message.reject("invalid")

    await fill(mq, name, "aaab", queues=queues)
    calls, _ = await calls_of(mq, name, handler, 4, several_per_key=True)
    assert calls == [[(0, 1), (1, 1), (2, 1), (3, 1)]]
    assert await dead_values(mq, name) == [1]


@both_kinds
@pytest.mark.virtual_cluster(nodes=3)
@pytest.mark.parametrize("then", ["stop", "failover"])
async def test_rejections_repeat_no_later_message_of_their_key(mq, name, queues, virtual_cluster, then):
    seen = []
    stop = asyncio.Event()

    async def handler(messages):
        for message in messages:
            seen.append(int(message.value))
            if message.offset % 3 == 0:
                message.reject("invalid")
        if then == "stop":
            stop.set()
        else:
            virtual_cluster.nodes.kill(leader)
            asyncio.get_running_loop().call_later(30, stop.set)

    await fill(mq, name, "a" * 9, queues=queues)
    leader = (await mq.topics.describe(name)).partitions[0].leader
    await mq.run_batches(handler, name, group="g", start="earliest", stop=stop, batch_wait="1s", several_per_key=True)
    assert seen == list(range(9))
    assert await dead_values(mq, name) == [0, 3, 6]
    await mq.publish(name, b"9", key="a")
    assert (await calls_of(mq, name, succeed, 1))[0] == [[(9, 1)]]


@both_kinds
async def test_a_list_has_one_message_of_each_key_and_does_not_wait_for_more(mq, name, queues):
    await fill(mq, name, "aaab", queues=queues)
    began = asyncio.get_running_loop().time()
    calls, _ = await calls_of(mq, name, succeed, 4, batch_wait="1m")
    assert calls == [[(0, 1), (3, 1)], [(1, 1)], [(2, 1)]]
    assert asyncio.get_running_loop().time() - began < 30


async def test_a_list_with_a_message_of_every_partition_does_not_wait(mq, name):
    await fill(mq, name, "a", queues=False)
    began = asyncio.get_running_loop().time()
    await calls_of(mq, name, succeed, 1, batch_wait="1m", order="partition")
    assert asyncio.get_running_loop().time() - began < 30


async def test_lists_are_filled_from_beyond_the_repeats_of_a_key(mq, name):
    await fill(mq, name, [], queues=False)
    for key in "abcd":
        await mq.publish_many(name, [(key, b"0")] * 5)
    calls, _ = await calls_of(mq, name, succeed, 20, batch=4)
    assert [len(call) for call in calls] == [4] * 5


@both_kinds
@pytest.mark.parametrize(
    ("keys", "several", "warnings"), [("a" * 300, False, 1), ("a" * 300, True, 0), ("a" * 20, False, 0)], ids=range(3)
)
async def test_a_backlog_of_few_keys_logs_the_remedy_once(mq, name, queues, keys, several, warnings, caplog):
    await fill(mq, name, keys, queues=queues)
    await calls_of(mq, name, succeed, len(keys), several_per_key=several)
    assert caplog.text.count("several_per_key=True") == warnings


async def test_a_cancelled_job_after_a_rejection_repeats_nothing(mq, name):
    handled = []

    async def handler(messages):
        if not handled:
            await mq.jobs.cancel(f"{name}/0@1", group="g")
        for message in messages:
            if message.offset == 0:
                message.reject("invalid")
            elif not message.cancelled:
                handled.append(int(message.value))

    await fill(mq, name, "aaa")
    async with running(mq, name, handler, batch_wait="1s", several_per_key=True):
        await eventually(lambda: handled)
        await asyncio.sleep(5)
    assert handled == [2]


@both_kinds
async def test_a_rejection_after_a_bulk_insert_repeats_nothing(mq, name, queues):
    async def handler(messages):
        messages[0].reject()

    await fill(mq, name, "aaa", queues=queues)
    calls, _ = await calls_of(mq, name, handler, 3, several_per_key=True)
    assert len(calls) == 1


@both_kinds
async def test_a_retry_after_a_rejection_still_holds_back_its_key(mq, name, queues):
    async def handler(messages):
        if len(messages) == 4:
            messages[0].reject()
            messages[2].retry()

    await fill(mq, name, "aaaa", queues=queues)
    calls, _ = await calls_of(mq, name, handler, 6, several_per_key=True)
    assert calls[1:] == [[(2, 2)], [(3, 1)]]


@both_kinds
async def test_one_exception_logs_one_traceback(mq, name, queues, caplog):
    async def handler(messages):
        if messages[0].attempt == 1:
            raise ValueError

    await fill(mq, name, "abcde", queues=queues)
    with caplog.at_level("INFO", "corgi.client"):
        await calls_of(mq, name, handler, 10, batch_wait="1s")
    [record] = [record for record in caplog.records if record.exc_info]
    assert record.levelname == "ERROR"
    assert "5 messages" in record.message


@both_kinds
async def test_an_exception_fails_only_the_unsettled_messages(mq, name, queues):
    async def handler(messages):
        if len(messages) == 4:
            next(message for message in messages if message.value == b"0").ack()
            messages.clear()
            raise ValueError

    await fill(mq, name, "aaab", queues=queues)
    calls, _ = await calls_of(mq, name, handler, 7, several_per_key=True)
    assert sorted([entry for call in calls[1:] for entry in call]) == [(1, 2), (2, 1), (3, 2)]


@both_kinds
async def test_a_message_that_fails_every_batch_is_dead_lettered_alone(mq, name, queues):
    async def handler(messages):
        if b"7" in [message.value for message in messages]:
            raise ValueError

    await fill(mq, name, [None] * 20, queues=queues)
    _, totals = await calls_of(mq, name, handler, 60, attempts=3, batch_wait="1s")
    assert (totals.handled, await dead_values(mq, name)) == (19, [7])


@both_kinds
async def test_a_timeout_fails_the_batch_and_ends_its_messages(mq, name, queues):
    expired = []

    async def handler(messages):
        if messages[0].attempt == 1:
            expired.extend(messages)
            await asyncio.sleep(3_600)
        with pytest.raises(corgi.CorgiError, match="already settled"):
            expired[0].reject()
        messages[-1].extend("5s")
        await asyncio.sleep(1.5)

    await fill(mq, name, "ab", queues=queues)
    calls, totals = await calls_of(mq, name, handler, 4, handler_timeout="1s", batch_wait="1s", concurrency=1)
    assert calls == [[(0, 1), (1, 1)], [(0, 2), (1, 2)]]
    assert (totals.handled, totals.failed) == (2, 2)


@both_kinds
async def test_stop_finishes_the_running_batch_and_returns_the_filling_one(mq, name, queues):
    started = asyncio.Event()

    async def handler(_messages):
        started.set()
        await asyncio.sleep(5)

    await fill(mq, name, [None] * 5, queues=queues)
    async with running(mq, name, handler, batch=3, batch_wait="1m") as run:
        await started.wait()
    assert run.result().handled == 3
    assert (await calls_of(mq, name, succeed, 2))[0] == [[(3, 1), (4, 1)]]


@both_kinds
async def test_an_interrupted_batch_keeps_its_verdicts_and_uses_no_attempt(mq, name, queues):
    started = asyncio.Event()

    async def handler(messages):
        messages[0].ack()
        started.set()
        await asyncio.sleep(3_600)

    await fill(mq, name, "aaa", queues=queues)
    async with running(mq, name, handler, rebalance_timeout="1s", several_per_key=True):
        await started.wait()
    assert (await calls_of(mq, name, succeed, 2, several_per_key=True))[0] == [[(1, 1), (2, 1)]]


async def test_losing_one_topic_restarts_the_rest_of_the_batch(mq, name):
    calls = []

    async def handler(messages):
        calls.append(sorted([(message.topic, message.attempt) for message in messages]))
        await asyncio.sleep(3_600 if len(calls) == 1 else 0)

    for topic in ("kept", "reset"):
        await fill(mq, topic, "aa")
    async with running(mq, ["kept", "reset"], handler, batch_wait="1s", several_per_key=True):
        await eventually(lambda: calls)
        await mq.groups.reset("g", "reset", "latest")
        await asyncio.sleep(5)
    assert calls == [[("kept", 1)] * 2 + [("reset", 1)] * 2, [("kept", 1)] * 2]


async def test_the_batch_of_a_dead_worker_is_redelivered_in_order(mq, name):
    await fill(mq, name, "aabb")
    dying = await corgi.connect(mq.servers)
    run = asyncio.create_task(dying.run_batches(lambda _: asyncio.sleep(3_600), name, group="g", several_per_key=True))
    await asyncio.sleep(1)
    dying._shell.on_close.clear()
    await dying._shell.close()
    with pytest.raises(corgi.CorgiError):
        await run
    calls, _ = await calls_of(mq, name, succeed, 4)
    assert calls == [[(0, 1), (2, 1)], [(1, 1), (3, 1)]]


@both_kinds
@pytest.mark.parametrize("several", [False, True])
async def test_an_invalid_value_is_dead_lettered_before_its_key_continues(mq, name, queues, several):
    await mq.topics.create(name, queues=queues, partitions=1)
    await mq.publish_many(name, [("a", b'{"number": 0}'), ("a", b"1"), ("a", b'{"number": 2}')])
    calls, stop = [], asyncio.Event()

    async def handler(messages):
        calls.append([message.value for message in messages])
        if len(calls) == 2:
            stop.set()

    await mq.topic(name, Order).run_batches(handler, group="g", start="earliest", stop=stop, several_per_key=several)
    assert (calls, await dead_values(mq, name)) == ([[Order(0)], [Order(2)]], [1])


@pytest.mark.parametrize(("raises", "attempts"), [(False, [1]), (True, [1, 2, 3])])
async def test_a_batch_that_blocks_beyond_its_session_does_not_run_forever(virtual_cluster, mq, name, raises, attempts):
    seen = defaultdict(list)

    async def handler(messages):
        for message in messages:
            seen[message.value].append(message.attempt)
        virtual_cluster.stall(15)
        if raises:
            raise ValueError

    await fill(mq, name, "ab", queues=False)
    async with running(mq, name, handler, attempts=3, concurrency=1):
        await asyncio.sleep(300)
    assert seen == {b"0": attempts, b"1": attempts}


async def test_a_purge_reaches_a_batch_that_is_filling(mq, name):
    calls = []
    await fill(mq, name, "abc")
    async with running(mq, name, calls.append, batch_wait="10s"):
        await asyncio.sleep(5)
        assert await mq.queues.purge_all(name, group="g") == 3
        await asyncio.sleep(20)
    assert calls == []


@pytest.mark.virtual_cluster(nodes=3)
async def test_a_running_batch_survives_a_failover(virtual_cluster, mq, name):
    async def handler(messages):
        if len(messages) == 4:
            virtual_cluster.nodes.kill((await mq.topics.describe(name)).partitions[0].leader)
            await asyncio.sleep(20)
            next(message for message in messages if message.value == b"1").retry()

    await fill(mq, name, "aaab")
    calls, _ = await calls_of(mq, name, handler, 6, several_per_key=True)
    assert calls == [[(0, 1), (1, 1), (2, 1), (3, 1)], [(1, 2)], [(2, 1)]]


async def test_a_batch_inherits_no_trace_context(mq, name):
    traces = []
    await fill(mq, name, [])
    await mq.publish(name, b"0", headers={"traceparent": b"00-" + b"1" * 32 + b"-" + b"2" * 16 + b"-01"})

    async def handler(_messages):
        traces.append(current_trace())

    await calls_of(mq, name, handler, 1)
    assert traces == [None]


async def test_partition_order_stops_at_the_first_failure(mq, name):
    async def handler(messages):
        if len(messages) == 3:
            messages[1].retry()

    await fill(mq, name, "abc", queues=False)
    calls, _ = await calls_of(mq, name, handler, 5, order="partition", several_per_key=True)
    assert calls == [[(0, 1), (1, 1), (2, 1)], [(1, 2)], [(2, 1)]]


@both_kinds
@pytest.mark.parametrize("seed", range(4))
async def test_keys_stay_in_order_with_random_failures_and_two_workers(mq, name, queues, seed):
    chance = random.Random(seed)
    keys = [chance.choice("abcdefgh") for _ in range(300)]
    done, busy, overlaps = defaultdict(list), set(), []

    async def handler(messages):
        mine, failed = {message.key for message in messages}, set()
        overlaps.extend(mine & busy)
        busy.update(mine)
        await asyncio.sleep(chance.random() / 10)
        busy.difference_update(mine)
        if chance.random() < 0.1:
            raise ValueError
        for message in messages:
            if message.key in failed or chance.random() < 0.05:
                failed.add(message.key)
                message.retry()
            else:
                done[message.key.decode()].append(int(message.value))

    await fill(mq, name, keys, queues=queues, partitions=3)
    options = {"batch": 16, "attempts": 100, "backoff_max": "200ms", "several_per_key": seed > 0}
    async with running(mq, name, handler, **options), running(mq, name, handler, **options):
        await eventually(lambda: sum(map(len, done.values())) >= len(keys))
    assert not overlaps
    assert done == {key: [number for number, other in enumerate(keys) if other == key] for key in set(keys)}


@pytest.mark.parametrize(
    "options",
    [
        {"batch": 0},
        {"batch": 10_001},
        {"batch_wait": "2m"},
        {"batch_wait": -1},
        {"semantics": "exactly_once"},
        {"several_per_key": 5},
    ],
)
async def test_invalid_options_are_refused(mq, name, options):
    with pytest.raises(corgi.CorgiError, match=next(iter(options))) as raised:
        await mq.run_batches(succeed, name, group="g", **options)
    assert raised.value.code == "invalid-argument"


@pytest.mark.parametrize("keyed", [False, True])
@pytest.mark.parametrize(("method", "calls_max"), [("run", 12), ("run_batches", 0.5)])
async def test_function_calls_per_job(mq, name, keyed, method, calls_max):
    count, handled, stop = 5_000, Counter(), asyncio.Event()

    async def handler(messages):
        handled["jobs"] += len(messages) if isinstance(messages, list) else 1
        if handled["jobs"] == count:
            stop.set()

    await fill(mq, name, [b"%d" % (number % 2_000) if keyed else None for number in range(count)])
    with cProfile.Profile() as profile:
        await getattr(mq, method)(handler, name, group="g", stop=stop)
    ours = [entry for entry in profile.getstats() if "/corgi/client/" in getattr(entry.code, "co_filename", "")]
    assert sum([entry.callcount for entry in ours]) / count < calls_max


@both_kinds
def test_synchronous_handlers_settle_each_message(servers, name, queues):
    seen, threads, stop = [], set(), threading.Event()

    def handler(messages):
        threads.add(threading.current_thread().name.partition("_")[0])
        for message in messages:
            with message:
                if (message.value, message.attempt) == (Order(1), 1):
                    raise ValueError
                seen.append((message.value.number, message.attempt))
        if len(seen) == 3:
            stop.set()

    with corgi.connect_sync(servers, request_timeout=PATIENCE_S) as mq:
        mq.topics.create(name, queues=queues)
        orders = mq.topic(name, Order)
        orders.publish_many([(f"k{number}", Order(number)) for number in range(3)])
        totals = orders.run_batches(handler, group=name, start="earliest", stop=stop)
        assert mq.run_batches(handler, name, group=name, stop=stop).handled == 0
    assert (sorted(seen), totals.handled, threads) == ([(0, 1), (1, 2), (2, 1)], 3, {"corgi-handler"})
