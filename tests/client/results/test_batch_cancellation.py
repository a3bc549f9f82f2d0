"""One call cancels a batch's jobs, and leaves all others alone."""

import asyncio

import pytest
from msgspec.structs import replace

import corgi
from corgi.base import records
from corgi.broker.queues import endings as job_endings
from corgi.broker.queues.outcomes.copies import JobCopies
from corgi.broker.queues.steering import batch_cancellation
from corgi.broker.service import end_notices
from corgi.broker.service.end_notices import EndNotices
from corgi.client.results.batch_cancellation import cancel_members
from corgi.testing.embedded import Broker
from results_support import GROUP, TOPIC, connected, error_of, failure_of, stored, upper, working

pytestmark = pytest.mark.long

THEN = corgi.Message(topic="exports", value=b"all in")
SETTLED = {"cleanup": "settled", "cleanup_groups": [GROUP]}


async def with_exports(cluster, **settings):
    mq = await connected(cluster, **settings)
    await mq.topics.create("exports", partitions=1)
    return mq


async def states_of(mq, ids):
    return [(await mq.job(id_).status()).state for id_ in ids]


async def drain(mq):
    """Run all jobs, and return their values."""
    seen = []
    await mq.run(lambda message: seen.append(message.value), TOPIC, group=GROUP, results=True, until_idle=True)
    return sorted(seen)


def during_notices(monkeypatch, action):
    """Call ``action(host)`` once, between the notices and the settlement of waiting jobs."""
    write = EndNotices.write_for_messages

    async def write_and_act(notices, *arguments, **options):
        tokens = await write(notices, *arguments, **options)
        if not tokens:
            return tokens
        monkeypatch.setattr(EndNotices, "write_for_messages", write)
        await action(notices._host)
        return tokens

    monkeypatch.setattr(EndNotices, "write_for_messages", write_and_act)


@pytest.mark.parametrize("key", [None, "customer"])
async def test_another_process_cancels_only_the_batch(virtual_cluster, monkeypatch, key):
    monkeypatch.setattr(batch_cancellation, "STEP_JOBS", 7)
    monkeypatch.setattr(job_endings, "RANGES_MAX", 5)
    mq = await with_exports(virtual_cluster, partitions=3, **SETTLED)
    await mq.submit(TOPIC, b"before", key=key)
    batch = await mq.submit_batch(TOPIC, [(key, b"page")] * 100, then=THEN)
    await mq.submit_batch(TOPIC, [(key, b"after")])
    async with corgi.connect(virtual_cluster.servers) as other:
        await other.batch(batch.id).cancel_jobs()
    assert await drain(mq) == [b"after", b"before"]
    assert (await batch.result()).failed == dict.fromkeys(range(100), "cancelled")
    assert [one.header("corgi-batch-failures") for one in await stored(mq, "exports")] == [b"0-99"]
    await asyncio.sleep(60)  # cleanup deletes the messages
    assert await states_of(mq, batch.jobs[::33]) == ["cancelled"] * 4
    await mq.batch(batch.id).cancel_jobs()


@pytest.mark.parametrize("keys", [[None] * 12, ["a"] * 12, list("abcdefghijkl")])
async def test_running_job_is_notified_and_prefetched_ones_never_start(virtual_cluster, keys):
    started = []

    async def handle(message):
        started.append(message.value)
        if message.value == b"1":
            await asyncio.Event().wait()

    mq = await with_exports(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [(key, b"%d" % at) for at, key in enumerate(keys)])
    async with working(mq, handle, concurrency=1):
        await asyncio.sleep(2)
        await batch.cancel_jobs()
        assert (await batch.result("5s")).failed == dict.fromkeys(range(1, 12), "cancelled")
        await mq.request(TOPIC, b"next", key=keys[0], timeout="2s")
    assert started == [b"0", b"1", b"next"]


async def test_jobs_of_a_cancelled_batch_can_be_cancelled_after_cleanup(virtual_cluster):
    mq = await with_exports(virtual_cluster)
    batch = await mq.submit_batch(TOPIC, [b"page"] * 3, then=THEN)
    assert await batch.cancel()
    await asyncio.sleep(600)
    assert await stored(mq, "jobs.batches") == []
    await mq.batch(batch.id).cancel_jobs()
    assert (await drain(mq), await stored(mq, "exports")) == ([], [])
    assert (await failure_of(batch)).state == "cancelled"


async def test_callback_and_jobs_are_cancelled_without_the_saved_copy(virtual_cluster, monkeypatch):
    """A full disk may refuse that copy."""

    async def refuse(*_):
        pass

    monkeypatch.setattr(end_notices._Writer, "_store", refuse)
    mq = await with_exports(virtual_cluster)
    batch = mq.batch((await mq.submit_batch(TOPIC, [b"page"] * 3, then=THEN)).id)
    assert await batch.cancel(jobs=True)
    await asyncio.sleep(600)
    assert not await batch.cancel(jobs=True)
    assert (await drain(mq), await stored(mq, "exports")) == ([], [])


async def test_job_that_fails_during_the_cancellation_keeps_its_error(virtual_cluster, monkeypatch):
    async def copies_of(copies, *_):
        await copies._host.services.sleeps.sleep(1)
        return {}

    async def handle(message):
        await asyncio.sleep(1)
        message.reject("broken file")

    monkeypatch.setattr(JobCopies, "copies_of", copies_of)
    mq = await with_exports(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [b"page"])
    async with working(mq, handle):
        await asyncio.sleep(0.5)
        await batch.cancel_jobs()
    endings = [one.value for one in await stored(mq, "jobs.results") if one.key.endswith(b"/ending")]
    assert [b"broken file" in value for value in endings] == [True]


@pytest.mark.parametrize("settings", [{}, SETTLED])
async def test_copy_of_a_dead_letter_is_cancelled(virtual_cluster, settings):
    mq = await with_exports(virtual_cluster, partitions=1, **settings)
    batch = await mq.submit_batch(TOPIC, [b"bad", b"worse"])
    await mq.run(lambda message: message.reject("no"), TOPIC, group=GROUP, results=False, until_idle=True)
    assert await mq.dead_letters(TOPIC, group=GROUP).replay() == (2, 0)
    await batch.cancel_jobs()
    assert await drain(mq) == []
    assert (await batch.result()).failed == {0: "cancelled", 1: "cancelled"}


async def test_jobs_in_backoff_and_with_timed_leases_are_cancelled(virtual_cluster):
    mq = await with_exports(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [b"waits", b"leased"])
    async with mq.receiver([TOPIC], group=GROUP) as receiver:
        [first] = await receiver.receive(1, timeout=5)
        await first.retry(5)
    leases = await mq.leases.receive(TOPIC, group=GROUP, lease="5s")
    await batch.cancel_jobs()
    await asyncio.sleep(10)
    assert (len(leases), await drain(mq)) == (1, [])
    assert await states_of(mq, batch.jobs) == ["cancelled"] * 2


async def test_offsets_of_other_jobs_are_ignored(virtual_cluster):
    mq = await with_exports(virtual_cluster, partitions=2)
    old = await mq.submit_batch(TOPIC, [b"old"] * 4)
    await mq.topics.delete(TOPIC)
    await mq.topics.create(TOPIC, queues=True, keyless=True, results="1h", partitions=1)
    new = await mq.submit_batch(TOPIC, [b"new"] * 4)
    await old.cancel_jobs()
    await cancel_members(mq._shell, replace(new._members, secret=b"0" * 24))
    assert (await error_of(mq.batch(old.id).cancel_jobs())).code == "result-expired"
    assert await drain(mq) == [b"new"] * 4


async def test_other_keys_are_served_during_a_cancellation(virtual_cluster, monkeypatch):
    async def pause(host):
        await host.services.sleeps.sleep(3)

    mq = await with_exports(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [("a", b"page"), (None, b"page")])
    during_notices(monkeypatch, pause)
    cancelling = asyncio.create_task(batch.cancel_jobs())
    await asyncio.sleep(0.5)
    async with working(mq, upper) as worker:
        assert await mq.request(TOPIC, b"x", key="b", timeout="1s") == b"X"
        assert not cancelling.done()
        await asyncio.gather(cancelling, batch.cancel_jobs(), mq.job(batch.jobs[0]).cancel())
        await asyncio.sleep(1)
    assert worker.result().handled == 1


async def test_withheld_jobs_without_keys_wait_as_one_queue(virtual_cluster, monkeypatch):
    async def count_timers(host):
        await host.services.sleeps.sleep(2)
        [part] = [part for part in host.services.led_partitions.partitions.values() if part.log.end > 1_000]
        timers.append(len(part.works[GROUP].dispatch._queues.timers))

    timers = []
    mq = await with_exports(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [b"page"] * 1_000)
    later = await mq.submit(TOPIC, b"later")
    monkeypatch.setattr(batch_cancellation, "STEP_JOBS", 1_000)
    during_notices(monkeypatch, count_timers)
    cancelling = asyncio.create_task(batch.cancel_jobs())
    await asyncio.sleep(0.5)
    async with working(mq, upper) as worker:
        await cancelling
        assert await later.result("1s") == b"LATER"
    assert (timers, worker.result().handled) == ([1], 1)


@pytest.mark.virtual_cluster(nodes=3)
async def test_cancellation_continues_after_a_failover(virtual_cluster, monkeypatch):
    async def die(host):
        virtual_cluster.spawn(kill(host.options.node))
        await host.services.sleeps.sleep(5)

    async def kill(node):
        virtual_cluster.nodes.kill(node)

    mq = await with_exports(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [b"page"] * 50, then=THEN)
    during_notices(monkeypatch, die)
    await mq.batch(batch.id).cancel_jobs()
    assert await drain(mq) == []
    assert (await batch.result()).failed == dict.fromkeys(range(50), "cancelled")


async def test_cost_of_one_cancellation_does_not_grow_with_the_batch(virtual_cluster, monkeypatch):
    decoded = []
    decode = records.decoder

    def counted(plain):
        for record in decode(plain):
            decoded.append(None)
            yield record

    mq = await connected(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [b"page"] * 2_000)
    first, *others = batch.jobs[-21:]
    assert await mq.job(first).cancel()
    monkeypatch.setattr(records, "decoder", counted)
    assert await asyncio.gather(*[mq.job(id_).cancel() for id_ in others]) == [True] * 20
    assert 20 <= len(decoded) < 2_000


async def test_cancelling_needs_the_right_to_publish():
    login = {"password": "the password of an application"}
    async with (
        Broker(groups=1, admin_password="secret") as broker,
        corgi.connect(broker.servers, user="admin", password="secret") as mq,
    ):
        await mq.topics.create(TOPIC, partitions=1, queues=True, keyless=True, results="1h")
        batch = await mq.submit_batch(TOPIC, [b"page"])
        await mq.users.add("reader", consume=TOPIC, groups="others", **login)
        await mq.users.add("caller", publish=TOPIC, **login)
        async with corgi.connect(broker.servers, user="reader", **login) as reader:
            assert (await error_of(reader.batch(batch.id).cancel_jobs())).code == "permission-denied"
        assert await states_of(mq, batch.jobs) == ["ready"]
        async with corgi.connect(broker.servers, user="caller", **login) as caller:
            await caller.batch(batch.id).cancel_jobs()
        assert await states_of(mq, batch.jobs) == ["cancelled"]
