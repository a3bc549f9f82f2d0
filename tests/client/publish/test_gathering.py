"""Concurrent deduplicated, delayed and unique publishes share requests and commands."""

import asyncio
from collections import Counter

import pytest

from corgi import CorgiError
from corgi.base import levels
from corgi.base.jobs.job_headers import FOLLOW_UP
from corgi.broker.delays import deduplication, requests
from corgi.client.publish.gathering import ALONE_MAX, Gatherer
from corgi.client.publish.once import Once, publish_in_order
from corgi.core.state.delays import dedup
from corgi.wire.dedup_messages import PublishEach, PublishEachLater, PublishOnce
from corgi.wire.delay_messages import PublishLater

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]
MANY = 100


@pytest.fixture
def sent(mq, monkeypatch):
    """The number of requests of each type."""
    counts, ask = Counter(), mq._shell.core.ask

    def counting(message, *arguments, **options):
        counts[type(message)] += 1
        ask(message, *arguments, **options)

    monkeypatch.setattr(mq._shell.core, "ask", counting)
    return counts


async def values(mq):
    return [int(message.value) async for message in mq.replay("t")]


def publish_all(mq, numbers):
    return asyncio.gather(*[mq.publish("t", str(n), dedup_id=str(n)) for n in numbers], return_exceptions=True)


async def in_order(mq, numbers, value=lambda number: b"%d" % number):
    outcomes = {}
    messages = [((None, value(n), ()), Once(str(n), None, None, None, None)) for n in numbers]
    await publish_in_order(Gatherer(mq._shell), mq.timers, "t", None, messages, outcomes.__setitem__)
    return [outcomes[position] for position in sorted(outcomes)]


async def test_concurrent_publishes_share_a_request(virtual_cluster, mq, sent):
    await mq.topics.create("t")
    await mq.topics.describe("t")
    receipts = await publish_all(mq, range(MANY))
    assert (sent[PublishOnce], sent[PublishEach]) == (ALONE_MAX, 1)
    stored = await values(mq)
    assert [stored[receipt.offset] for receipt in receipts] == list(range(MANY))
    assert not any(receipt.duplicate for receipt in receipts)
    again = await publish_all(mq, range(MANY))
    assert [(one.offset, one.duplicate) for one in again] == [(one.offset, True) for one in receipts]
    assert (sent[PublishOnce], sent[PublishEach]) == (2 * ALONE_MAX, 2)


@pytest.mark.parametrize("option", ["delay", "unique"])
async def test_concurrent_jobs_share_a_request(virtual_cluster, mq, sent, option):
    await mq.topics.create("t", kind="tasks")

    async def echo(message):
        return message.value

    jobs = await asyncio.gather(*[mq.submit("t", str(n), **{option: f"{n + 1}ms"}) for n in range(MANY)])
    assert (sent[PublishOnce], sent[PublishEach]) == (ALONE_MAX, 1)
    await asyncio.sleep(1)
    await mq.run(echo, "t", group="workers", results=True, until_idle=True)
    assert [int(await job.result()) for job in jobs] == list(range(MANY))


@pytest.mark.parametrize("option", ["delay", "unique"])
async def test_concurrent_jobs_of_a_key_keep_their_order(virtual_cluster, mq, option):
    await mq.topics.create("t", kind="tasks")

    def submit(number):
        value = str(number) + " " * 70_000 * (number == 30)  # too large to share a request
        return mq.submit("t", value, key="k", **{option: "2s" if option == "delay" else str(number)})

    await asyncio.gather(*map(submit, range(MANY)))
    await asyncio.sleep(3)
    assert await values(mq) == list(range(MANY))


@pytest.mark.parametrize("option", ["delay", "unique"])
async def test_later_publish_does_not_overtake_the_jobs_of_its_key_under_load(virtual_cluster, mq, option):
    await mq.topics.create("t", kind="tasks", partitions=1)
    await mq.submit("t", "-1")
    load = [mq.submit("t", "-1", dedup_id=str(n)) for n in range(2 * ALONE_MAX)]
    jobs = [mq.submit("t", str(n), key="k", **{option: "1s" if option == "delay" else str(n)}) for n in range(2)]
    earlier = asyncio.gather(*load, *jobs)
    await asyncio.sleep(0.0003)
    await mq.publish("t", "2", key="k", **({"delay": "1s"} if option == "delay" else {}))
    await earlier
    await asyncio.sleep(2)
    assert [n for n in await values(mq) if n >= 0] == [0, 1, 2]


async def test_job_that_is_sent_again_stays_before_the_next_of_its_key(virtual_cluster, mq):
    await mq.topics.create("t", kind="tasks")
    await mq.submit("t", "-1", key="taken", unique="-1")
    numbers = [*range(MANY // 2), -1, *range(MANY // 2, MANY)]  # the duplicate has the shared request refused
    await asyncio.gather(
        *[mq.submit("t", str(n), key=str(n % 40) if n >= 0 else "taken", unique=str(n)) for n in numbers]
    )
    stored = [n for n in await values(mq) if n >= 0]
    assert sorted(stored, key=lambda n: n % 40) == sorted(range(MANY), key=lambda n: n % 40)


def publish_later(mq, numbers, value=str, **options):
    calls = [mq.publish("t", value(n), **{"delay": "20s", **options}) for n in numbers]
    return asyncio.gather(*calls, return_exceptions=True)


@pytest.mark.parametrize("key", [None, "k"])
async def test_delayed_publishes_share_a_request(virtual_cluster, mq, sent, key):
    await mq.topics.create("t")
    timers = await publish_later(mq, range(MANY), key=key)
    assert (sent[PublishLater], sent[PublishEachLater]) == (1 if key else ALONE_MAX, 1)
    assert {one.id: one.due for one in (await mq.timers.list("t")).next} == {one.id: one.due for one in timers}
    await timers[50].cancel()
    await asyncio.sleep(19)
    assert await values(mq) == []
    await asyncio.sleep(2)
    assert await values(mq) == [n for n in range(MANY) if n != 50]


async def test_large_delayed_messages_overtake_none_of_their_key(virtual_cluster, mq, sent):
    await mq.topics.create("t")
    await publish_later(mq, range(MANY), lambda n: str(n) + " " * 70_000 * (n % 20 == 19), key="k")
    await asyncio.sleep(25)
    assert await values(mq) == list(range(MANY))
    assert sent[PublishLater] == 1 + 5


async def test_refused_delayed_message_fails_alone(virtual_cluster, mq):
    await mq.topics.create("t", max_batch_bytes=20_000, cleanup="compact")
    calls = [mq.publish("t", str(n), key=None if n == 50 else str(n), delay="1s") for n in range(60)]
    error = (await asyncio.gather(*calls, return_exceptions=True))[50]
    assert (error.code, error.in_doubt) == ("invalid-record", False)
    await asyncio.sleep(2)
    assert sorted(await values(mq)) == [n for n in range(60) if n != 50]


@pytest.mark.parametrize("delay", ["1ms", "20s"])
@pytest.mark.parametrize("after_s", [0.0002, 0.001, 0.003])
async def test_failover_keeps_the_order_of_timers_and_stores_them_once(virtual_cluster, mq, after_s, delay):
    await mq.topics.create("t")
    leader = (await mq.topics.describe("t")).partitions[0].leader
    await mq.publish("t", "-1")
    publishing = publish_later(mq, range(300), key="k", delay=delay)
    await asyncio.sleep(after_s)
    virtual_cluster.nodes.kill(leader)
    assert not [one for one in await publishing if isinstance(one, CorgiError)]
    await asyncio.sleep(25)
    assert await values(mq) == list(range(-1, 300))


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize("delay", ["1ms", "20s"])
async def test_repeated_request_reports_its_timers(virtual_cluster, mq, sent, monkeypatch, delay, is_full):
    await mq.topics.create("t")
    send, answers = Gatherer._send_shared, []

    async def twice(gatherer, items, timeout_s):
        answers.append(await send(gatherer, items, timeout_s))
        await asyncio.sleep(1)
        monkeypatch.setattr(requests, "has_capacity", lambda _: not is_full)
        return await send(gatherer, items, timeout_s)

    monkeypatch.setattr(Gatherer, "_send_shared", twice)
    timers = await publish_later(mq, range(MANY), key="k", delay=delay)
    assert (sent[PublishLater], sent[PublishEachLater]) == (1, 2)
    assert delay == "1ms" or [one.due for one in timers[1:]] == [one.reply.due_ms for one in answers[0]]
    await asyncio.sleep(25)
    assert await values(mq) == list(range(MANY))


async def test_follow_ups_share_no_request_with_new_messages(virtual_cluster, mq, sent):
    await mq.topics.create("t", kind="tasks", partitions=1)
    follows = [[FOLLOW_UP] * (n % 2) for n in range(MANY)]
    await asyncio.gather(*[mq.publish("t", b"", headers=one, dedup_id=str(n)) for n, one in enumerate(follows)])
    assert sent[PublishEach] == 2


async def test_id_that_is_repeated_in_one_request_is_stored_once(virtual_cluster, mq):
    await mq.topics.create("t")
    receipts = await publish_all(mq, [*range(40), *range(30, 50)])
    assert sorted(await values(mq)) == list(range(50))
    assert sum(receipt.duplicate for receipt in receipts) == 10


async def test_name_that_is_repeated_in_one_request_has_one_job(virtual_cluster, mq):
    await mq.topics.create("t", kind="tasks")
    jobs = await asyncio.gather(*[mq.submit("t", str(n), unique=str(n)) for n in [*range(40), *range(30, 50)]])
    assert sorted(await values(mq)) == list(range(50))
    assert sum(job.duplicate for job in jobs) == 10


async def test_refused_message_fails_alone(virtual_cluster, mq):
    await mq.topics.create("t", cleanup="compact")
    calls = [mq.publish("t", str(n), key=None if n == 50 else str(n), dedup_id=str(n)) for n in range(60)]
    receipts = await asyncio.gather(*calls, return_exceptions=True)
    error = receipts[50]
    assert (error.code, error.in_doubt) == ("invalid-record", False)
    assert sorted(await values(mq)) == [n for n in range(60) if n != 50]


async def test_shared_command_does_not_overfill_the_table(virtual_cluster, mq, monkeypatch):
    await mq.topics.create("t")
    monkeypatch.setattr(dedup, "IDS_MAX", 40)
    calls = [mq.publish("t", str(n), dedup_id=str(n), timeout=1) for n in range(60)]
    outcomes = await asyncio.gather(*calls, return_exceptions=True)
    assert len(await values(mq)) == sum(not isinstance(one, CorgiError) for one in outcomes) == 40


async def test_shared_commands_free_expired_ids(virtual_cluster, mq):
    await mq.topics.create("t")
    for first in (0, 500):
        await asyncio.gather(*[mq.publish("t", b"", dedup_id=str(first + n), dedup_for="1s") for n in range(500)])
        await asyncio.sleep(0 if first else levels.remembered_ms(levels.NEWEST) / 1000 + 5)
    node = virtual_cluster.nodes.process_of(1).node
    assert sum(len(group.machine.dedup_ids) for group in node.groups) == 500


@pytest.mark.parametrize("after_s", [0.0002, 0.001, 0.003, 0.01])
async def test_failover_keeps_order_and_stores_once(virtual_cluster, mq, after_s):
    await mq.topics.create("t")
    leader = (await mq.topics.describe("t")).partitions[0].leader
    await mq.publish("t", "-1")
    publishing = asyncio.ensure_future(in_order(mq, range(600)))
    await asyncio.sleep(after_s)
    virtual_cluster.nodes.kill(leader)
    assert [(one.offset, one.duplicate) for one in await publishing] == [(n + 1, False) for n in range(600)]
    assert await values(mq) == list(range(-1, 600))


async def test_outage_leaves_every_caller_in_doubt(virtual_cluster, mq):
    await mq.topics.create("t")
    await mq.publish("t", "-1")
    calls = [mq.publish("t", str(n), dedup_id=str(n), timeout=2) for n in range(40)]
    for node in virtual_cluster.nodes.up():
        virtual_cluster.nodes.pause(node)
    assert all(error.in_doubt for error in await asyncio.gather(*calls, return_exceptions=True))


async def test_interrupted_sequence_continues_in_order(virtual_cluster, mq, sent):
    await mq.topics.create("t")
    await in_order(mq, range(300))
    receipts = await in_order(mq, range(600))
    assert [(one.offset, one.duplicate) for one in receipts] == [(n, n < 300) for n in range(600)]
    assert (sent[PublishOnce], sent[PublishEach]) == (0, 6)


async def test_sequence_stops_at_its_first_error(virtual_cluster, mq):
    await mq.topics.create("t", max_batch_bytes=2_000)
    *receipts, error = await in_order(mq, range(10), lambda n: b"0" * 5_000 if n == 5 else b"%d" % n)
    assert (len(receipts), error.code, error.in_doubt) == (5, "record-too-large", False)
    assert await values(mq) == list(range(5))


async def test_one_of_the_timers_in_a_batch_can_be_cancelled(virtual_cluster, mq):
    await mq.topics.create("t", kind="tasks")
    jobs = await asyncio.gather(*[mq.submit("t", str(n), delay="1m", unique=str(n)) for n in range(MANY)])
    assert await jobs[50].cancel()
    assert [(await job.status()).state for job in jobs[49:52]] == ["delayed", "cancelled", "delayed"]
    await asyncio.sleep(61)
    assert sorted(await values(mq)) == [n for n in range(MANY) if n != 50]
    again = await asyncio.gather(*[mq.submit("t", str(n), unique=str(n)) for n in range(MANY)])
    assert [job.duplicate for job in again] == [n != 50 for n in range(MANY)]


async def test_full_topic_still_reports_duplicates(virtual_cluster, mq, monkeypatch):
    await mq.topics.create("t")
    await publish_all(mq, range(MANY))
    monkeypatch.setattr(deduplication, "has_capacity", lambda _: False)
    receipts = await publish_all(mq, range(MANY + 10))
    assert [receipt.duplicate for receipt in receipts] == [n < MANY for n in range(MANY + 10)]


async def test_cancelled_caller_leaves_the_others_unharmed(virtual_cluster, mq):
    await mq.topics.create("t")
    await mq.publish("t", "-1")
    *calls, last = [asyncio.ensure_future(mq.publish("t", str(n), dedup_id=str(n))) for n in range(40)]
    await asyncio.sleep(0)
    last.cancel()
    assert len({receipt.offset for receipt in await asyncio.gather(*calls)}) == 39
