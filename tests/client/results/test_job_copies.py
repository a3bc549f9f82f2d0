"""A retry continues its job, any other copy is a new message, and an ID never answers for another message."""

import asyncio
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

import corgi
from backup.backup_support import RestoredCluster
from corgi.base.jobs import job_results
from corgi.broker.queues.outcomes import reports
from corgi.client.admin import letter_copies
from corgi.testing.embedded import Broker
from results_support import GROUP, TOPIC, connected, error_of, failure_of, stored, upper, waiting_for_failure, working
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

SETTLED = {"cleanup": "settled", "cleanup_groups": [GROUP]}
CLEANUP_S = 15
on_every_topic = pytest.mark.parametrize("settings", [{}, SETTLED], ids=["kept", "cleaned"])


async def reject_all(mq, reason="broken", group=GROUP):
    await mq.run(lambda message: message.reject(reason), TOPIC, group=group, until_idle=True)


async def acknowledge_all(mq):
    handled = []
    await mq.run(handled.append, TOPIC, group=GROUP, results=False, until_idle=True)
    return handled


async def state_of(job):
    return (await job.status()).state


async def failed_request(mq):
    async with working(mq, lambda message: message.reject()):
        failure = await error_of(mq.request(TOPIC, b"x", headers={"tenant": "shop"}, timeout=2))
    await asyncio.sleep(3)
    return mq.job(failure.id)


async def test_follow_up_of_a_request_has_no_timeout(virtual_cluster):
    async def forward(message):
        assert message.expires is not None
        await mq.publish("mail", b"", headers=message.headers)

    mq = await connected(virtual_cluster)
    await mq.topics.create("mail")
    async with working(mq, forward):
        await mq.request(TOPIC, b"x", headers={"tenant": "shop"})
    assert [dict(one.headers) for one in await stored(mq, "mail")] == [{"tenant": b"shop"}]


async def test_every_way_of_publishing_removes_the_identity(virtual_cluster):
    mq = await connected(virtual_cluster)
    await failed_request(mq)
    [request] = await stored(mq, TOPIC)
    await mq.topics.create("mail")
    await mq.publish("mail", b"", headers=dict(request.headers), delay="1ms")
    await mq.publish_many("mail", [request])
    await (await mq.prepare("mail", b"", headers=request.headers, producer="shop")).commit()
    async with mq.atomic() as tx:
        tx.publish("mail", b"", headers=request.headers)
    await asyncio.sleep(1)
    assert [dict(one.headers) for one in await stored(mq, "mail")] == [{"tenant": b"shop"}] * 4
    await mq.submit_batch(TOPIC, [request])
    await mq.submit(TOPIC, b"", headers=request.headers, expires="1h")
    assert [one.expires is None for one in await stored(mq, TOPIC)] == [False, True, False]


@on_every_topic
@pytest.mark.parametrize("action", ["retry", "replay"])
@pytest.mark.parametrize("delay", [None, "1ms"])
async def test_id_follows_the_job(virtual_cluster, settings, action, delay):
    mq = await connected(virtual_cluster, partitions=3, **settings)
    job = await mq.submit(TOPIC, b"x", partition=2, delay=delay)
    await asyncio.sleep(0.1)
    for reason in ("first", "second"):
        await reject_all(mq, reason)
        assert reason in (await job.status()).error
        await asyncio.sleep(CLEANUP_S)
        assert await getattr(mq.dead_letters(TOPIC, group=GROUP), action)() == (1, 0)
        assert await state_of(mq.job(job.id)) == "ready"
    result = asyncio.create_task(job.result())
    async with working(mq, upper):
        assert await result == b"X"


@pytest.mark.parametrize("wait_s", [0, 120])
async def test_retried_job_can_be_cancelled(virtual_cluster, wait_s):
    mq = await connected(virtual_cluster, results="20s", **SETTLED)
    job = await mq.submit(TOPIC, b"x")
    await reject_all(mq)
    await mq.dead_letters(TOPIC, group=GROUP).retry()
    await asyncio.sleep(wait_s)
    assert await state_of(job) == "ready"
    assert await job.cancel()
    assert await state_of(job) == "cancelled"
    assert not await acknowledge_all(mq)


@pytest.mark.parametrize("delay", [None, "1ms"])
@pytest.mark.parametrize("by_id", [False, True])
async def test_cancellation_reaches_every_reopened_message(virtual_cluster, delay, by_id):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x", delay=delay)
    await mq.publish(TOPIC, b"other", delay="1s")
    await asyncio.sleep(0.1)
    for _ in range(3):
        await reject_all(mq)
        await mq.dead_letters(TOPIC, group=GROUP).replay(lambda letter: letter.value == b"x")
        await asyncio.sleep(1)
    await mq.groups.reset(GROUP, TOPIC, to="earliest")
    assert await (mq.jobs.cancel(job.id, group=GROUP) if by_id else job.cancel())
    assert await state_of(job) == "cancelled"
    assert [message.value for message in await acknowledge_all(mq)] == [b"other"]


async def test_cancellation_reaches_the_oldest_of_many_copies(virtual_cluster, monkeypatch):
    monkeypatch.setattr(job_results, "RECENT_COPIES", 2)
    mq = await connected(virtual_cluster, partitions=1)
    job = await mq.submit(TOPIC, b"x")
    for _ in range(4):
        await reject_all(mq)
        await mq.dead_letters(TOPIC, group=GROUP).replay()
    await mq.groups.reset(GROUP, TOPIC, to="earliest")
    assert await job.cancel()
    assert await state_of(job) == "cancelled"
    assert [message.offset for message in await acknowledge_all(mq)] == []


def test_record_of_copies_drops_only_old_deleted_messages():
    for log_start, oldest in ((0, 0), (50, 50), (290, 100)):
        value = job_results.encode_offsets(range(300), log_start)
        assert sorted(job_results.decode_offsets(value)) == list(range(oldest, 300))


async def test_status_follows_copies_whose_records_exceed_one_read(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster, partitions=1)
    jobs = [await mq.submit(TOPIC, b"x") for _ in range(3)]
    await reject_all(mq)
    await mq.dead_letters(TOPIC, group=GROUP).replay()
    monkeypatch.setattr(reports, "REPLY_BYTES_MAX", 1)
    results = asyncio.gather(*[job.result() for job in jobs])
    await asyncio.sleep(1)
    async with working(mq, upper):
        assert await results == [b"X"] * 3


async def reopened_beside_dead_copies(mq, position, delay=None):
    """Return a job with three messages, and the lease of the one at ``position``. The others are dead."""
    job = await mq.submit(TOPIC, b"x", delay=delay)
    await asyncio.sleep(0.1)
    for _ in range(2):
        await reject_all(mq)
        await mq.dead_letters(TOPIC, group=GROUP).replay()
    await mq.groups.reset(GROUP, TOPIC, to="earliest")
    leases = []
    while len(leases) < 3:
        leases += await mq.leases.receive(TOPIC, group=GROUP, wait="1s", lease="1m")
    leases.sort(key=lambda lease: lease.message.offset)
    reopened = leases.pop(position)
    await mq.leases.settle(TOPIC, [corgi.Verdict(lease.receipt, "reject") for lease in leases])
    return job, reopened


@pytest.mark.parametrize(("position", "delay"), [(0, None), (0, "1ms"), (1, None)])
@pytest.mark.parametrize("ending", ["cancelled", "purged", "no_result"])
async def test_job_ends_with_its_last_open_message(virtual_cluster, either_level, position, delay, ending):
    mq = await connected(virtual_cluster)
    job, lease = await reopened_beside_dead_copies(mq, position, delay)
    assert await state_of(job) == "running"
    waiting = await waiting_for_failure(job)
    if ending == "cancelled":
        assert await job.cancel()
    elif ending == "purged":
        await mq.leases.settle(TOPIC, [corgi.Verdict(lease.receipt, "release")])
        await mq.queues.purge_all(TOPIC, group=GROUP)
    else:
        await mq.leases.settle(TOPIC, [corgi.Verdict(lease.receipt, "ack")])
    assert ((await waiting).state, await state_of(job), await state_of(mq.job(job.id))) == (ending,) * 3


async def test_reset_past_a_reopened_original_keeps_the_last_ending(virtual_cluster, either_level):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await reject_all(mq)
    await mq.dead_letters(TOPIC, group=GROUP).replay()
    await job.cancel()
    for position in ("earliest", "latest"):
        await mq.groups.reset(GROUP, TOPIC, to=position)
    assert await state_of(job) == "cancelled"


async def test_copy_from_an_earlier_topic_ignores_the_message_at_its_first_offset(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    await mq.submit(TOPIC, b"x")
    await reject_all(mq)
    await mq.topics.delete(TOPIC)
    mq = await connected(virtual_cluster, partitions=1)
    await mq.publish(TOPIC, b"other")
    await mq.dead_letters(TOPIC, group=GROUP).replay()
    records = await stored(mq, TOPIC + ".results")
    assert [one.value for one in records if one.key.endswith(b"/offset")] == [b"1"]


@on_every_topic
async def test_retry_passes_the_filter_but_its_follow_up_does_not(virtual_cluster, settings):
    mq = await connected(virtual_cluster, **settings)
    await mq.groups.set_filter(GROUP, TOPIC, {"type": "old"})
    await mq.publish(TOPIC, b"x", headers={"type": "old"})
    await reject_all(mq)
    await mq.groups.set_filter(GROUP, TOPIC, {"type": "new"})
    await mq.dead_letters(TOPIC, group=GROUP).retry()
    [message] = await acknowledge_all(mq)
    await mq.publish(TOPIC, b"y", headers=message.headers)
    assert not await acknowledge_all(mq)


@on_every_topic
@pytest.mark.parametrize("call", ["publish", "submit"])
async def test_concurrent_retries_both_resolve_their_letters(virtual_cluster, settings, call):
    mq = await connected(virtual_cluster, partitions=1, **settings)
    for value in (b"a", b"b"):
        await getattr(mq, call)(TOPIC, value)
    await reject_all(mq)
    retry = mq.dead_letters(TOPIC, group=GROUP).retry
    both = await asyncio.gather(retry(lambda one: one.value == b"a"), retry(lambda one: one.value == b"b"))
    assert both == [(1, 0), (1, 0)]
    assert sorted(one.value for one in await acknowledge_all(mq)) == [b"a", b"b"]


async def test_replay_of_another_group_leaves_the_outcome(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await job.cancel()
    await reject_all(mq, group="audit")
    await mq.dead_letters(TOPIC, group="audit").replay()
    assert (await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)).handled == 1
    assert await state_of(job) == "cancelled"


@pytest.mark.parametrize(("settings", "count"), [({}, 0), (SETTLED, 1)], ids=["kept", "cleaned"])
async def test_expired_letter_is_resolved_only_if_it_runs(virtual_cluster, settings, count):
    mq = await connected(virtual_cluster, **settings)
    await mq.submit(TOPIC, b"x", expires="10s")
    await reject_all(mq)
    await asyncio.sleep(10)
    assert (await mq.dead_letters(TOPIC, group=GROUP).retry()).resolved == count
    assert len(await acknowledge_all(mq)) == count


@pytest.mark.parametrize("wait_s", [0, CLEANUP_S])
async def test_retry_beside_another_cleanup_group_reaches_only_its_own(virtual_cluster, wait_s):
    settings = {**SETTLED, "cleanup_groups": [GROUP, "audit"], "results_group": GROUP}
    mq = await connected(virtual_cluster, partitions=1, **settings)
    await mq.publish(TOPIC, b"holds the start of the log")
    await mq.leases.receive(TOPIC, group="audit", lease="1h")
    await mq.publish_many(TOPIC, [bytes(500_000)] * 8)
    await reject_all(mq)
    async with working(mq, lambda _: None, group="audit", results=False):
        await asyncio.sleep(wait_s)
    before = await mq.queues.stats(TOPIC, group="audit")
    assert await mq.dead_letters(TOPIC, group=GROUP).retry() == (9, 0)
    assert len(await acknowledge_all(mq)) == 9
    assert await mq.queues.stats(TOPIC, group="audit") == before


async def test_cleanup_group_that_starts_after_a_retry_gets_the_job_once(virtual_cluster):
    mq = await connected(virtual_cluster, cleanup="settled", cleanup_groups=[GROUP, "audit"], results_group=GROUP)
    job = await mq.submit(TOPIC, b"x")
    await reject_all(mq)
    assert await mq.dead_letters(TOPIC, group=GROUP).retry() == (1, 0)
    async with working(mq, upper):
        assert await job.result() == b"X"
    assert (await mq.run(lambda _: None, TOPIC, group="audit", until_idle=True)).handled == 1


async def test_retry_leaves_the_letters_of_another_group_in_a_redrive_topic(virtual_cluster):
    settings = {**SETTLED, "cleanup_groups": [GROUP, "audit"]}
    mq = await connected(virtual_cluster, results_group=GROUP, **settings)
    await mq.topics.create("failed", queues=True, keyless=True, **settings)
    await mq.topics.alter(TOPIC, redrive_topic="failed", redrive_attempts=3)
    await mq.publish(TOPIC, b"x")
    await acknowledge_all(mq)
    await reject_all(mq, group="audit")
    assert (await error_of(mq.dead_letters(TOPIC, group=GROUP).retry())).code == "invalid-argument"
    assert await acknowledge_all(mq) == []


async def test_retry_beside_another_cleanup_group_does_not_reach_an_undeclared_one(virtual_cluster):
    mq = await connected(virtual_cluster, cleanup="settled", cleanup_groups=[GROUP, "audit"], results_group=GROUP)
    await mq.publish(TOPIC, b"x")
    await reject_all(mq)
    assert (await mq.run(lambda _: None, TOPIC, group="guest", until_idle=True)).handled == 1
    assert await mq.dead_letters(TOPIC, group=GROUP).retry() == (1, 0)
    assert (await mq.run(lambda _: None, TOPIC, group="guest", until_idle=True)).handled == 0
    assert len(await acknowledge_all(mq)) == 1


@pytest.mark.parametrize("groups", [[GROUP], [GROUP, "audit"]])
async def test_retry_without_the_right_to_copy_reopens_the_original(virtual_cluster, monkeypatch, groups):
    async def refuse(*_):
        raise corgi.CorgiError("permission-denied")

    mq = await connected(virtual_cluster, cleanup="settled", cleanup_groups=groups, results_group=GROUP)
    await mq.publish(TOPIC, b"x")
    await reject_all(mq)
    monkeypatch.setattr(letter_copies, "publish_batch", refuse)
    assert await mq.dead_letters(TOPIC, group=GROUP).retry() == (1, 0)
    assert [one.offset for one in await acknowledge_all(mq)] == [0]


@on_every_topic
async def test_letter_of_a_request_is_resolved_only_if_it_runs(virtual_cluster, settings):
    mq = await connected(virtual_cluster, **settings)
    job = await failed_request(mq)
    letters = mq.dead_letters(TOPIC, group=GROUP)
    assert await letters.retry() == (0, 1)
    assert await letters.replay() == (1, 0)
    async with working(mq, upper):
        assert await job.result() == b"X"


@on_every_topic
async def test_batch_waits_for_its_retried_job(virtual_cluster, settings):
    is_repaired = asyncio.Event()

    async def handle(message):
        if message.value == b"slow":
            await is_repaired.wait()
        elif is_retrying:
            await asyncio.sleep(3)
        else:
            message.reject()

    mq = await connected(virtual_cluster, **settings)
    letters = mq.dead_letters(TOPIC, group=GROUP)
    is_retrying = False
    async with working(mq, handle):
        batch = await mq.submit_batch(TOPIC, [b"broken", b"slow"])
        await asyncio.sleep(CLEANUP_S)
        is_retrying = True
        await letters.retry()
        is_repaired.set()
        assert (await batch.result()).failed == {}


async def test_retried_batch_keeps_its_id(virtual_cluster):
    mq = await connected(virtual_cluster)
    await mq.topics.create("done")
    batch = await mq.submit_batch(TOPIC, [b"x"], then=corgi.Message(topic="done", value=b""))
    await mq.run(lambda message: message.reject(), f"{TOPIC}.batches", group=GROUP, until_idle=True)
    await asyncio.sleep(CLEANUP_S)
    assert await mq.dead_letters(f"{TOPIC}.batches", group=GROUP).retry() == (1, 0)
    async with working(mq, upper):
        await batch.result()
    assert [one.header("corgi-batch") for one in await stored(mq, "done")] == [batch.id.encode()]


@on_every_topic
@pytest.mark.parametrize("call", ["publish", "submit"])
async def test_id_ignores_another_message_at_its_offset(virtual_cluster, either_level, settings, call):
    mq = await connected(virtual_cluster, partitions=1, **settings)
    job = await mq.submit(TOPIC, b"old", expires="1ms")
    await mq.topics.delete(TOPIC)
    mq = await connected(virtual_cluster, partitions=1, **settings)
    await getattr(mq, call)(TOPIC, b"new")
    handles = job, mq.job(job.id)
    assert [await state_of(one) for one in handles] == ["deleted"] * 2
    assert await mq.queues.purge_all(TOPIC, group=GROUP) == 1
    await asyncio.sleep(CLEANUP_S)
    assert [await state_of(one) for one in handles] == ["deleted", "result_expired" if settings else "deleted"]


async def test_job_that_a_restore_has_lost_gets_no_other_ending(real_mq, servers, tmp_path):
    await real_mq.topics.create(TOPIC, partitions=1, queues=True, keyless=True, results="1h")
    kept = await real_mq.submit(TOPIC, b"kept")
    await acknowledge_all(real_mq)
    await real_mq.topics.trim(TOPIC, before={0: 1})
    backup = [sys.executable, "-m", "corgi", "backup", tmp_path / "store", "--cluster", servers]
    await asyncio.to_thread(subprocess.run, backup, check=True, capture_output=True, timeout=PATIENCE_S)
    lost = await real_mq.submit(TOPIC, b"lost")
    async with AsyncExitStack() as stack:
        restored = RestoredCluster(tmp_path / "new", tmp_path / "store", nodes=1, groups=4)
        await asyncio.to_thread(stack.enter_context, restored)
        mq = await stack.enter_async_context(corgi.connect(restored.native))
        assert await state_of(mq.job(kept.id)) == "no_result"
        new = await mq.submit(TOPIC, b"new")
        assert await state_of(mq.job(lost.id)) == "deleted"
        await acknowledge_all(mq)
        await mq.topics.trim(TOPIC, before={0: 2})
        assert await state_of(mq.job(lost.id)) == "result_expired"
        assert await state_of(new) == "no_result"


async def test_missing_results_topic_is_named(virtual_cluster):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await mq.topics.delete(f"{TOPIC}.results")
    for call in (job.status, job.result, job.cancel):
        error = await error_of(call())
        assert error.code == "unknown-topic"
        assert f"{TOPIC}.results" in error.message


async def test_stored_id_gets_no_ending_of_a_deleted_message(virtual_cluster, either_level):
    mq = await connected(virtual_cluster, partitions=1, **SETTLED)
    old = await mq.submit(TOPIC, b"old")
    await mq.topics.delete(TOPIC)
    mq = await connected(virtual_cluster, partitions=1, **SETTLED)
    new = await mq.submit(TOPIC, b"new", dedup_id="new")
    await acknowledge_all(mq)
    await asyncio.sleep(CLEANUP_S)
    assert await state_of(mq.job(old.id)) == "result_expired"
    assert await state_of(new) == "no_result"


@pytest.mark.parametrize("order", [1, -1])
async def test_jobs_with_one_offset_in_one_request(virtual_cluster, order):
    mq = await connected(virtual_cluster, partitions=1)
    old = await mq.submit(TOPIC, b"old")
    await mq.topics.delete(TOPIC)
    mq = await connected(virtual_cluster, partitions=1)
    new = await mq.submit(TOPIC, b"new")
    await reject_all(mq)
    failures = await asyncio.gather(*[failure_of(mq.job(one.id)) for one in [old, new][::order]])
    assert [one.state for one in failures] == ["deleted", "dead"][::order]


async def test_job_follows_a_retry_without_rights_on_its_group():
    login = {"password": "the password of an operator"}
    async with (
        Broker(groups=1, admin_password="secret") as broker,
        corgi.connect(broker.servers, user="admin", password="secret") as mq,
    ):
        await mq.topics.create(TOPIC, partitions=1, queues=True, keyless=True, results="1h", **SETTLED)
        job = await mq.submit(TOPIC, b"x")
        await reject_all(mq)
        await mq.users.add("ops", publish=TOPIC, consume=f"{TOPIC}.dead.{GROUP}", groups=f"{GROUP}.replay", **login)
        async with corgi.connect(broker.servers, user="ops", **login) as operator:
            assert await operator.dead_letters(TOPIC, group=GROUP).retry() == (1, 0)
        assert await state_of(job) == "ready"


@pytest.mark.parametrize("options", [{}, {"compression_type": "gzip", "enable_idempotence": True}])
async def test_kafka_producer_can_pass_headers_on(options):
    async with Broker(groups=1, kafka=True) as broker, corgi.connect(broker.servers) as mq:
        await mq.topics.create(TOPIC, partitions=1, queues=True, keyless=True, results="1h")
        async with working(mq, upper):
            await mq.request(TOPIC, b"x", headers={"tenant": "shop"})
        [request] = await stored(mq, TOPIC)
        async with AIOKafkaProducer(bootstrap_servers=broker.kafka_servers, **options) as producer:
            for _ in range(2):
                await producer.send_and_wait(TOPIC, bytes(1000), headers=list(request.headers))
        assert [dict(one.headers) for one in await stored(mq, TOPIC)][1:] == [{"tenant": b"shop"}] * 2


async def test_kafka_consumer_does_not_receive_the_copy_for_another_group():
    async with Broker(groups=1, kafka=True) as broker, corgi.connect(broker.servers) as mq:
        await mq.topics.create(TOPIC, partitions=1, queues=True, keyless=True, **SETTLED)
        await mq.publish(TOPIC, b"x")
        options = {"bootstrap_servers": broker.kafka_servers, "auto_offset_reset": "earliest"}
        async with asyncio.timeout(PATIENCE_S), AIOKafkaConsumer(TOPIC, group_id="audit", **options) as consumer:
            records = [await consumer.getone()]
            await reject_all(mq)
            assert await mq.dead_letters(TOPIC, group=GROUP).retry() == (1, 0)
            await mq.publish(TOPIC, b"last")
            while records[-1].value != b"last":
                records.append(await consumer.getone())
        assert sorted(one.value for one in await acknowledge_all(mq)) == [b"last", b"x"]
    assert [one.value for one in records] == [b"x", b"last"]


async def test_cleaned_job_is_not_ready_after_a_reset(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1, **SETTLED)
    await mq.publish(TOPIC, b"holds the start of the log")
    jobs = [await mq.submit(TOPIC, bytes(500_000)) for _ in range(8)]
    for job in jobs:
        await job.cancel()
    await asyncio.sleep(CLEANUP_S)
    assert 2 not in [one.offset for one in await stored(mq, TOPIC)]
    await mq.groups.reset(GROUP, TOPIC, 0)
    assert await state_of(jobs[1]) == "cancelled"
