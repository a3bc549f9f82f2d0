"""The jobs of task frameworks: finding them by task, running after the acknowledgement, and end notices."""

import asyncio
from functools import partial

import pytest
from steering_support import G, Worker, fail_over, jobs_in, kinds_of, topic_with

import corgi
from corgi._internal import finish_running, keep_running
from corgi.base.batches import compression
from corgi.broker.queues import endings
from corgi.broker.queues.steering import bulk_cancellation
from corgi.client.publish.timers import timer_parts
from corgi.client.transport.requests import ask_for, route_of
from corgi.wire.delay_messages import CancelTimer, CancelTimerReply

pytestmark = pytest.mark.long


async def queue_with_notices(mq, name, *jobs, **settings):
    await mq.topics.create(f"{name}-ended", queues=True, keyless=True)
    await topic_with(mq, name, *jobs, cleanup="settled", cleanup_groups=["g"], ended_topic=f"{name}-ended", **settings)


async def notices_of(mq, name):
    notices = [notice async for notice in mq.replay(f"{name}-ended")]
    return [
        (notice.header("corgi-ended").decode(), notice.header("corgi-job").decode(), notice.value) for notice in notices
    ]


async def send_task(mq, topic, task_id, task_name="mail", **options):
    return await mq.publish(topic, b"body", headers={"id": task_id.encode(), "task": task_name.encode()}, **options)


async def acknowledge_early(receiver):
    [message] = await receiver.receive()
    keep_running(message)
    await message.ack()
    await asyncio.sleep(0.5)
    return message


@pytest.mark.virtual_cluster(nodes=3)
async def test_acknowledged_job_runs_across_a_failover(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"long"))
    async with mq.receiver(name, **G) as receiver:
        message = await acknowledge_early(receiver)
        await asyncio.sleep(120)
        assert (await mq.jobs.cancel(f"{name}/0@0", **G)).running
        assert message.cancelled
        await fail_over(virtual_cluster, mq, name)
        await asyncio.sleep(5)
        [job] = await jobs_in(mq, name, "running")
        assert job.cancelled
        assert 124_000 < job.running_ms < 128_000
        assert (await mq.queues.stats(name, **G)).running == 1
        finish_running(message)
        await asyncio.sleep(0.5)
        assert (await mq.queues.stats(name, **G)).running == 0
        with pytest.raises(corgi.CorgiError, match="already settled"):
            await mq.jobs.cancel(job.id, **G)


@pytest.mark.parametrize("control", ["cancel", "run_now"])
@pytest.mark.parametrize("by_task", [False, True])
async def test_acknowledged_job_is_steered_before_its_first_report(mq, name, control, by_task):
    await topic_with(mq, name)
    await send_task(mq, name, "t1", key="a")
    async with mq.receiver(name, **G) as receiver:
        [message] = await receiver.receive()
        keep_running(message)
        await message.ack()
        job = {"id": "t1", "topic": name} if by_task else {"id": f"{name}/0@0"}
        await getattr(mq.jobs, control)(**job, **G)
        assert message.cancelled == (control == "cancel")


async def test_acknowledged_job_is_not_redelivered(mq, name):
    await topic_with(mq, name, ("a", b"long"))
    async with mq.receiver(name, **G) as receiver:
        await acknowledge_early(receiver)
    stats = await mq.queues.stats(name, **G)
    assert (stats.ready, stats.running, stats.retrying) == (0, 0, 0)


async def test_each_way_to_end_a_job_writes_a_notice(mq, name):
    await queue_with_notices(mq, name, ("a", b"0"), ("b", b"1"), ("c", b"2"))
    first, second = [await mq.publish(name, value, delay="1h") for value in (b"x", b"y")]
    await mq.jobs.cancel(f"{name}/0@0", **G)
    await mq.jobs.cancel(first.id, **G)
    await mq.queues.purge(name, "b", **G)
    await mq.groups.create("other", name)
    await mq.queues.purge_all(name, group="other", delayed=False)
    await mq.groups.delete("other")
    await mq.queues.purge_all(name, **G)
    assert await notices_of(mq, name) == [
        ("cancelled", f"{name}/0@0", b"0"),
        ("cancelled", first.id, b"x"),
        ("purged", f"{name}/0@1", b"1"),
        ("purged", second.id, b"y"),
        ("purged", f"{name}/0@2", b"2"),
    ]


@pytest.mark.parametrize("dead_letters", [False, True])
@pytest.mark.parametrize(("limit", "expired"), [({"queue_age_ms": 1_000}, 5), ({"queue_messages_max": 1}, 4)])
async def test_expired_jobs_get_notices(mq, name, monkeypatch, limit, expired, dead_letters):
    monkeypatch.setattr(endings, "NOTICED_MAX", 2)
    await queue_with_notices(mq, name, *[("a", b"old")] * 5, queue_dead_letters=dead_letters, **limit)
    await mq.groups.create("g", name)
    await asyncio.sleep(15)
    assert await notices_of(mq, name) == [("expired", f"{name}/0@{offset}", b"old") for offset in range(expired)]
    assert (await mq.queues.stats(name, **G)).ready == 5 - expired


@pytest.mark.virtual_cluster(nodes=3)
async def test_purge_across_a_failover_omits_no_notice(mq, name, virtual_cluster, monkeypatch):
    monkeypatch.setattr(endings, "NOTICED_MAX", 3)
    await queue_with_notices(mq, name, *[("a", b"job")] * 60)
    purge = asyncio.create_task(mq.queues.purge_all(name, **G))
    while (await mq.queues.stats(name, **G)).ready == 60:
        assert not purge.done()
    await fail_over(virtual_cluster, mq, name)
    assert not purge.done()
    await purge
    assert {job for _, job, _ in await notices_of(mq, name)} == {f"{name}/0@{offset}" for offset in range(60)}


@pytest.mark.parametrize("scope", ["key", "topic"])
async def test_purged_job_with_a_timed_lease_has_a_notice(mq, name, scope):
    await queue_with_notices(mq, name, ("a", b"job"))
    await mq.leases.receive(name, lease="30s", wait="5s", **G)
    await (mq.queues.purge(name, "a", **G) if scope == "key" else mq.queues.purge_all(name, **G))
    assert await notices_of(mq, name) == [("purged", f"{name}/0@0", b"job")]


@pytest.mark.parametrize("dead_letters", [False, True])
async def test_job_past_its_own_expiry_time_has_a_notice(mq, name, dead_letters):
    await queue_with_notices(mq, name, queue_dead_letters=dead_letters)
    await mq.publish(name, b"job", key="a", expires="1s")
    await asyncio.sleep(5)
    assert await mq.leases.receive(name, wait="5s", **G) == []
    assert await notices_of(mq, name) == [("expired", f"{name}/0@0", b"job")]
    assert (await mq.queues.stats(name, **G)).ready == 0


async def test_late_cancellation_writes_no_notice_for_a_timers_successor(mq, name):
    await queue_with_notices(mq, name)
    timer = await mq.publish(name, b"first", key="a", delay="1h", timer_id="reminder")
    route = await route_of(mq._shell, name)
    send = partial(ask_for, mq._shell, kind=CancelTimerReply, group=route.groups[0])
    _, _, id_ = timer_parts(timer.id)
    offset = (await send(CancelTimer(id_, route.topic, 0, find=True))).offset
    cancellation = CancelTimer(id_, route.topic, 0, offset=offset)
    await send(cancellation)
    await mq.publish(name, b"second", key="a", delay="1h", timer_id="reminder")
    await send(cancellation)
    assert [value for _, _, value in await notices_of(mq, name)] == [b"first"]


async def test_purge_notices_need_no_optional_codec(mq, name, monkeypatch):
    await queue_with_notices(mq, name, ("a", bytes(1000)), ("a", bytes(1000)))
    await mq.queues.purge_all(name, **G)
    monkeypatch.setattr(compression, "cramjam", None)
    assert len(await notices_of(mq, name)) == 2


async def test_job_ends_although_its_ended_topic_is_missing(mq, name):
    await queue_with_notices(mq, name, ("a", b"job"))
    await mq.topics.delete(f"{name}-ended")
    assert await mq.queues.purge_all(name, **G) == 1


async def test_task_id_must_match_exactly(mq, name):
    await mq.topics.create(name, queues=True, keyless=True, partitions=2)
    for task_id in ("1", "10", "11"):
        await send_task(mq, name, task_id)
    await send_task(mq, name, "1", delay="1h")
    jobs = (await mq.jobs.list(name, state=None, task_id="1", **G)).items
    assert [(job.state, job.task_id, job.task_name) for job in jobs] == [
        ("delayed", "1", "mail"),
        ("ready", "1", "mail"),
    ]
    await mq.groups.create("g", name)
    await mq.jobs.cancel("1", topic=name, **G)
    assert not (await mq.jobs.list(name, state=None, task_id="1", **G)).items
    assert {job.task_id for job in await jobs_in(mq, name, "ready")} == {"10", "11"}


async def test_task_name_must_be_unique_for_a_control(mq, name):
    await mq.topics.create(name, queues=True, keyless=True)
    for task_id, task_name in (("a1", "mail"), ("a2", "mail"), ("a3", "report")):
        await send_task(mq, name, task_id, task_name, delay="1h")
    await mq.groups.create("g", name)
    await mq.jobs.run_now("report", topic=name, **G)
    assert [job.task_id for job in await jobs_in(mq, name, "ready")] == ["a3"]
    for task, code in (("mail", "invalid-argument"), ("", "invalid-argument"), ("unknown", "job-over")):
        with pytest.raises(corgi.CorgiError) as refusal:
            await mq.jobs.cancel(task, topic=name, **G)
        assert refusal.value.code == code
    assert len(await jobs_in(mq, name, "delayed")) == 2


@pytest.mark.parametrize("limit", [{"key_rate": "1/h"}, {"key_rate": "1/h", "key_concurrency": 2}])
async def test_cancellation_refunds_the_rates_of_prefetched_jobs(mq, name, limit):
    await topic_with(mq, name)
    await mq.queues.configure(name, **G, **limit)
    await mq.publish_many(name, [("a", b"hang"), ("b", b"job"), ("c", b"job"), ("a", b"job"), ("b", b"job")])
    worker = Worker(mq, name, concurrency=1)
    worker.cleaned.set()
    await worker.logs((0, 1))
    await mq.jobs.cancel(f"{name}/0@0", **G)
    await asyncio.sleep(30)
    await worker.stop()
    assert set(worker.log) == {(0, 1), (0, "cancelled"), (1, 1), (2, 1)}


async def test_cancel_all_ends_the_waiting_tasks_of_one_name(mq, name, monkeypatch):
    monkeypatch.setattr(bulk_cancellation, "EXAMINED_MAX", 2)
    await queue_with_notices(mq, name)
    for task_id in ("running", "failing", "prefetched"):
        await send_task(mq, name, task_id)
    async with mq.receiver(name, prefetch=3, reserve=True, **G) as receiver:
        running, failing, _ = await receiver.receive(3)
        await running.start()
        await failing.start()
        await failing.retry(after="1h")
        for number, delay in enumerate([None, "1h"] * 2):
            await send_task(mq, name, f"waiting-{number}", delay=delay)
            await send_task(mq, name, f"other-{number}", "mail-report", delay=delay)
        assert await mq.jobs.cancel_all(name, task_name="mail", **G) == 6
        assert not running.cancelled
        await running.ack()
    left = [job.task_id for state in ("ready", "retrying", "delayed") for job in await jobs_in(mq, name, state)]
    assert sorted(left) == [f"other-{number}" for number in range(4)]
    notices = [notice async for notice in mq.replay(f"{name}-ended")]
    assert {(notice.header("corgi-ended"), notice.key) for notice in notices} == {(b"cancelled", None)}
    ended = sorted(notice.header("id").decode() for notice in notices)
    assert ended == ["failing", "prefetched", *[f"waiting-{number}" for number in range(4)]]
    assert (await kinds_of(mq, name, 1))[-1] == "cancelled"
    assert await mq.jobs.cancel_all(name, task_name="mail", **G) == 0


async def test_cancel_all_lets_the_key_of_a_backoff_continue(mq, name):
    await topic_with(mq, name)
    await mq.publish(name, b"fail", key="a", headers={"task": b"mail"})
    await mq.publish(name, b"job", key="a", headers={"task": b"report"})
    worker = Worker(mq, name)
    await asyncio.sleep(5)
    assert await mq.jobs.cancel_all(name, task_name="mail", **G) == 1
    await worker.logs((1, 1))
    await worker.stop()


@pytest.mark.virtual_cluster(nodes=3)
async def test_cancel_all_continues_across_a_failover(mq, name, virtual_cluster, monkeypatch):
    monkeypatch.setattr(bulk_cancellation, "EXAMINED_MAX", 2)
    await queue_with_notices(mq, name)
    await asyncio.gather(*[send_task(mq, name, str(number)) for number in range(40)])
    cancellation = asyncio.create_task(mq.jobs.cancel_all(name, task_name="mail", **G))
    while (await mq.queues.stats(name, **G)).ready == 40:
        assert not cancellation.done()
    await fail_over(virtual_cluster, mq, name)
    assert not cancellation.done()
    assert 38 <= await cancellation <= 40
    assert {job for _, job, _ in await notices_of(mq, name)} == {f"{name}/0@{offset}" for offset in range(40)}
    assert not (await mq.queues.stats(name, **G)).ready


@pytest.mark.parametrize("task_name", ["", None, "x" * 1_001])
async def test_cancel_all_needs_a_name(mq, name, task_name):
    with pytest.raises(corgi.CorgiError, match="task_name must be text"):
        await mq.jobs.cancel_all(name, task_name=task_name, **G)
