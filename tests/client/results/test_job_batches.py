"""A batch's callback is published once, when all its jobs have ended."""

import asyncio

import msgspec
import pytest

import corgi
from corgi.base.jobs.job_results import Ending
from corgi.client.arguments import OwnHeaders
from corgi.client.consume.delivered import blocking_copy
from corgi.client.consume.handlers import batch_callbacks
from corgi.client.publish.transactions import TwoPhases
from corgi.client.results import batch_format, batches
from results_support import GROUP, TOPIC, connected, error_of, failure_of, stored, upper, working

pytestmark = pytest.mark.long

THEN = corgi.Message(topic="exports", key=b"k", value=b"all in", headers=(("user", b"7"),))


async def with_exports(cluster, **settings):
    mq = await connected(cluster, **settings)
    await mq.topics.create("exports", partitions=4)
    return mq


async def test_callback_names_the_failed_jobs(virtual_cluster):
    def handle(message):
        if message.value == b"bad":
            message.reject("bad row")
        elif message.attempt == 1:
            message.retry()
        return message.value

    mq = await with_exports(virtual_cluster, partitions=3)
    items = [b"a", ("key", b"bad"), b"bad", corgi.Message(value=b"d"), b"cancelled", ("key", b"f")]
    batch = await mq.submit_batch(TOPIC, items, then=THEN)
    await mq.jobs.cancel(batch.jobs[4], group=GROUP)
    async with working(mq, handle):
        result = await batch.result()
    assert result == corgi.BatchResult(batch.jobs, {1: "dead", 2: "dead", 4: "cancelled"})
    assert [await mq.job(result.jobs[at]).result() for at in (0, 3, 5)] == [b"a", b"d", b"f"]
    [callback] = await stored(mq, "exports")
    assert (callback.key, callback.value, callback.header("user")) == (b"k", b"all in", b"7")
    assert (callback.header("corgi-batch-failed"), callback.header("corgi-batch-failures")) == (b"3", b"1-2,4")
    assert await mq.batch(callback.header("corgi-batch").decode()).result() == result


async def test_batch_with_a_priority_overtakes_waiting_jobs(virtual_cluster):
    seen = []
    mq = await with_exports(virtual_cluster, partitions=1, priorities=3)
    await mq.submit_batch(TOPIC, [b"free"] * 2)
    own = corgi.Message(value="c", headers=(("corgi-priority", b"1"),))
    await mq.topic(TOPIC, str).returning(str).submit_batch(["a", "b", own], priority=2)
    await mq.run(seen.append, TOPIC, group=GROUP, results=True, concurrency=1, until_idle=True)
    assert [message.priority for message in seen] == [2, 2, 2, 0, 0]


@pytest.mark.parametrize(
    ("priorities", "priority", "text"), [(1, 1, "no priorities"), (3, 3, "0 to 2"), (3, "1", "priority must")]
)
async def test_batch_with_an_invalid_priority_is_refused(virtual_cluster, priorities, priority, text):
    mq = await connected(virtual_cluster, priorities=priorities)
    for items in ([], [b"x"]):
        assert text in (await error_of(mq.submit_batch(TOPIC, items, priority=priority))).message
    assert await stored(mq, TOPIC) == []


async def test_callback_follows_the_last_job_promptly(virtual_cluster):
    ended_at = []

    async def handle(message):
        await asyncio.sleep(25 if message.value == b"slow" else 0)
        ended_at.append(virtual_cluster.now)

    mq = await with_exports(virtual_cluster)
    batch = await mq.submit_batch(TOPIC, [b"slow", *[b"fast"] * 700], then=THEN)
    async with working(mq, handle):
        await asyncio.sleep(24)
        assert await stored(mq, "exports") == []
        assert (await batch.status()).progress == {"ended": 700, "total": 701}
        assert (await batch.result()).failed == {}
        assert virtual_cluster.now - ended_at[-1] < 1


async def test_purge_leaves_the_callback(virtual_cluster):
    mq = await with_exports(virtual_cluster, cleanup="settled", cleanup_groups=[GROUP])
    batch = await mq.submit_batch(TOPIC, [b"x"] * 120, then=THEN)
    await mq.queues.purge_all(TOPIC, group=GROUP)
    async with working(mq, upper):
        assert (await batch.result()).failed == dict.fromkeys(range(120), "purged")
    assert [one.header("corgi-batch-failures") for one in await stored(mq, "exports")] == [b"0-119"]


async def test_empty_batch_ends_at_once(virtual_cluster):
    mq = await with_exports(virtual_cluster)
    async with working(mq, upper):
        assert await (await mq.submit_batch(TOPIC, [], then=THEN)).result() == corgi.BatchResult([], {})
    assert len(await stored(mq, "exports")) == 1


async def test_batch_outlasts_its_first_results(virtual_cluster):
    async def handle(message):
        await asyncio.sleep(int(message.value))

    mq = await with_exports(virtual_cluster, results="5s")
    batch = await mq.submit_batch(TOPIC, [b"0", b"45"])
    async with working(mq, handle):
        assert (await batch.result()).failed == {}
        assert (await mq.job(batch.jobs[0]).status()).state == "result_expired"


async def test_saved_outcomes_outlast_the_retention(virtual_cluster, monkeypatch):
    async def handle(message):
        await asyncio.sleep(int(message.value))

    monkeypatch.setattr("corgi.broker.trace.submitted_jobs._ending_of", lambda *_: Ending("result_expired"))
    mq = await with_exports(virtual_cluster, results="25s")
    batch = await mq.submit_batch(TOPIC, [b"0", b"90"])
    async with working(mq, handle):
        assert (await batch.result("2m")).failed == {}


async def test_deleted_consumer_group_does_not_repeat_the_callback(virtual_cluster):
    mq = await with_exports(virtual_cluster)
    batch = await mq.submit_batch(TOPIC, [b"x"], then=THEN)
    await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)
    await mq.groups.delete(GROUP)
    await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)
    assert await batch.result() == corgi.BatchResult(batch.jobs, {})
    assert len(await stored(mq, "exports")) == 1


async def test_callback_cannot_replace_a_result(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    then = corgi.Message(topic="jobs.results", key=job.id.partition("~")[2].encode(), value=b"other")
    assert (await error_of(mq.submit_batch(TOPIC, [], then=then))).code == "invalid-argument"
    with monkeypatch.context() as patch:  # a client without that check
        patch.setattr(batch_format, "check_callback_topic", lambda *_: None)
        batch = await mq.submit_batch(TOPIC, [b"x"], then=then)
    async with working(mq, upper):
        assert "cannot take a callback" in (await failure_of(batch, "5s")).error
        assert await job.result() == b"X"


async def test_callback_needs_its_topic_in_the_checked_header(virtual_cluster):
    mq = await with_exports(virtual_cluster)
    original = await mq.submit_batch(TOPIC, [], then=THEN)
    [batch] = await stored(mq, "jobs.batches")
    await original.cancel()
    copy = await mq.submit("jobs.batches", batch.value, headers={"corgi-batch-topic": "other"})
    async with working(mq, upper):
        assert "does not declare" in (await failure_of(copy, "5s")).error
    assert await stored(mq, "exports") == []


@pytest.mark.parametrize(("token", "first"), [(b"\xff" * 24, 0), (b"", 0), (b"0" * 24, 2**64 - 1)])
async def test_malformed_batch_does_not_stop_the_worker(virtual_cluster, token, first):
    mq = await with_exports(virtual_cluster)
    members = batch_format.Members(TOPIC, b"", batch_format.pack_partitions([0, 0]), ((0, first, 2),))
    value = msgspec.msgpack.encode(batch_format.BatchJob(members, batch_format.Callback("exports", -1, None, b"", ())))
    headers = OwnHeaders([("corgi-job-token", token), ("corgi-batch-topic", b"exports")])
    await mq.publish("jobs.batches", value, headers=headers)
    await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)
    assert (len(await stored(mq, "jobs.batches.dead.workers")), await stored(mq, "exports")) == (1, [])


@pytest.mark.virtual_cluster(nodes=3)
async def test_callback_is_published_once_despite_crashes(virtual_cluster):
    async def handle(message):
        await asyncio.sleep(int(message.value))

    mq = await with_exports(virtual_cluster, partitions=2)
    batch = await mq.submit_batch(TOPIC, [b"0", b"2", b"2", b"3"], then=THEN)
    doomed = await corgi.connect(virtual_cluster.servers)
    crashed = asyncio.create_task(doomed.run(handle, TOPIC, group=GROUP, results=True, session_timeout="1s"))
    await asyncio.sleep(1)
    await doomed._shell.close()
    await error_of(crashed)
    virtual_cluster.nodes.kill((await mq.topics.describe(TOPIC)).partitions[0].leader)
    async with working(mq, handle), working(mq, handle):
        assert (await batch.result()).failed == {}
        await asyncio.sleep(2)
    assert len(await stored(mq, "exports")) == 1


async def test_interrupted_submit_leaves_nothing(virtual_cluster, monkeypatch):
    async def crash(*_, **__):
        await doomed._shell.close()
        raise corgi.CorgiError("closed")

    mq = await with_exports(virtual_cluster, partitions=2)
    doomed = await corgi.connect(virtual_cluster.servers, publish_timeout="2s")
    with monkeypatch.context() as patch:
        patch.setattr(TwoPhases, "commit", crash)
        await error_of(doomed.submit_batch(TOPIC, [b"lost"] * 4, then=THEN))
    async with working(mq, upper) as worker:
        assert (await (await mq.submit_batch(TOPIC, [b"x"] * 2)).result()).failed == {}
    assert (worker.result().handled, await stored(mq, "exports")) == (2, [])


async def test_cancelled_submit_does_not_hold_up_the_topic(virtual_cluster, monkeypatch):
    mq = await with_exports(virtual_cluster)
    with monkeypatch.context() as patch:
        patch.setattr(TwoPhases, "commit", lambda *_, **__: asyncio.Event().wait())
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(mq.submit_batch(TOPIC, [b"lost"], then=THEN), 1)
    async with working(mq, upper) as worker:
        assert await mq.request(TOPIC, b"x", timeout="2s") == b"X"
    assert (worker.result().handled, await stored(mq, "exports")) == (1, [])


async def test_undeliverable_callback_fails_only_its_batch(virtual_cluster, monkeypatch):
    monkeypatch.setattr(batch_callbacks, "ATTEMPTS", 2)
    mq = await with_exports(virtual_cluster)
    batch = await mq.submit_batch(TOPIC, [b"x"], then=THEN)
    await mq.topics.delete("exports")
    await mq.publish("jobs.batches", b"not a batch")
    async with working(mq, upper):
        failure = await failure_of(batch)
        assert await mq.request(TOPIC, b"x") == b"X"
    assert failure.state == "dead"
    assert "exports" in failure.error
    assert len(await stored(mq, "jobs.batches.dead.workers")) == 2


async def test_cancelled_batch_has_no_callback(virtual_cluster):
    mq = await with_exports(virtual_cluster)
    batch = await mq.submit_batch(TOPIC, [b"x"], then=THEN)
    assert await batch.cancel()
    async with working(mq, upper):
        assert await mq.job(batch.jobs[0]).result() == b"X"
        await asyncio.sleep(1)
    assert ((await failure_of(batch)).state, await stored(mq, "exports")) == ("cancelled", [])


async def test_invalid_batch_stores_nothing(virtual_cluster, monkeypatch):
    monkeypatch.setattr(batches, "BATCH_JOBS_MAX", 3)
    mq = await with_exports(virtual_cluster)
    refusals = {
        "at most 3 jobs": mq.submit_batch(TOPIC, [b""] * 4),
        "iterable of values": mq.submit_batch(TOPIC, b"one"),
        "asynchronous iterable": mq.submit_batch(TOPIC, mq.replay("exports")),
        "partition must": mq.submit_batch(TOPIC, [b""], then=corgi.Message(topic="exports", partition="1")),
        "exceeds the limit": mq.submit_batch(TOPIC, [b"", bytes(2**20)]),
        "must be a corgi.Message": mq.submit_batch(TOPIC, [b""], then="exports"),
        "missing": mq.submit_batch(TOPIC, [b""], then=corgi.Message(topic="missing")),
        "callback of a batch": mq.submit_batch(TOPIC, [b""], then=corgi.Message(topic="exports", value=bytes(2**19))),
    }
    for text, call in refusals.items():
        assert text in (await error_of(call)).message
    assert await stored(mq, TOPIC) == []
    with pytest.raises(corgi.CorgiError, match="not of a batch"):
        mq.batch((await mq.submit(TOPIC, b"")).id)


def test_long_list_of_failures_is_cut():
    headers = dict(batch_format.callback_headers("id", bytes([batch_format.SUCCEEDED, 2] * 50_000)))
    assert headers[batch_format.FAILED] == b"50000"
    assert headers[batch_format.FAILURES].startswith(b"1,3,")
    assert headers[batch_format.FAILURES].endswith(b",...")
    assert len(headers[batch_format.FAILURES]) < batch_format.FAILURES_BYTES_MAX + 5


async def test_results_has_each_outcome_in_order(virtual_cluster, monkeypatch):
    def handle(message):
        if message.value < 0:
            message.reject("negative")
        return [message.value] if message.value else None

    monkeypatch.setattr(batches, "READ_JOBS", 3)
    mq = await connected(virtual_cluster, partitions=3)
    topic = mq.topic(TOPIC, int).returning(list[int] | None)
    batch = await topic.submit_batch([1, -1, 0, 2])
    assert (await error_of(batch.results("1s"))).code == "timeout"
    await topic.run(handle, group=GROUP, until_idle=True)
    one, failure, *others = await topic.batch(batch.id).results()
    assert (one, others) == ([1], [None, [2]])
    assert (failure.id, failure.state, failure.error) == (batch.jobs[1], "dead", "Rejected: negative")
    assert (await mq.batch(batch.id).results())[0] == b"[1]"
    assert (await error_of(mq.topic(TOPIC).returning(int).batch(batch.id).results())).code == "codec"


async def test_results_may_exceed_one_reply(virtual_cluster, monkeypatch):
    monkeypatch.setattr("corgi.broker.queues.outcomes.reports.REPLY_BYTES_MAX", 5)
    mq = await connected(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [b"job %d" % number for number in range(9)])
    async with working(mq, upper):
        assert await batch.results("5s") == [b"JOB %d" % number for number in range(9)]


@pytest.mark.parametrize("results", [True, False])
async def test_handler_knows_its_job_id(virtual_cluster, results):
    seen = {}
    mq = await connected(virtual_cluster)
    job, batch = await mq.submit(TOPIC, b"job"), await mq.submit_batch(TOPIC, [b"member"])
    await mq.publish(TOPIC, b"published")
    async with working(mq, lambda message: seen.update({message.value: message}), results=results):
        await mq.submit(TOPIC, b"delayed", delay="100ms")
        await asyncio.sleep(1)
    ids = {value: blocking_copy(message).job_id for value, message in seen.items()}
    assert (await mq.job(ids.pop(b"delayed")).status()).state == ("succeeded" if results else "no_result")
    assert ids == {b"job": job.id, b"member": batch.jobs[0], b"published": None}
    assert (seen[b"job"].job_id, job.id.partition("~")[2] in repr(seen[b"job"])) == (job.id, not results)
