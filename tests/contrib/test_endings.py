"""How workers judge end notices, in virtual time."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

import corgi
from corgi.base.jobs import end_notices
from corgi.base.limits import REMEMBERED_MS
from corgi.base.topics.part_names import default_ended_topic as ended_topic
from corgi.broker.service import end_notices as notice_writer
from corgi.client.admin import jobs as job_api
from corgi.client.admin.job_search import EVER
from corgi.client.admin.unknown_groups import group_warnings_to
from corgi.contrib.jobs import GROUP, endings, ensure_queue, ensure_task_queue, lifecycle
from corgi.contrib.jobs.options import WorkerOptions
from corgi.contrib.jobs.topics import ensure_notices

pytestmark = pytest.mark.long


QUEUE = "app.default"
TASK = {"id": b"t1", "task": b"mail"}


class Application:
    """A queue whose endings are recorded."""

    def __init__(self, mq: corgi.Corgi) -> None:
        self.mq = mq
        self.ended: list[tuple[str, str]] = []

    async def client(self) -> corgi.Corgi:
        return self.mq

    async def persist(self, action, _what):
        return await action(self.mq)

    async def record(self, ending: endings.Ending) -> None:
        self.ended.append((ending.task_id, ending.reason))

    async def unsettled_notices(self) -> int:
        stats = await self.mq.queues.stats(ended_topic(QUEUE), group=GROUP)
        return stats.unsettled


@pytest.fixture(autouse=True)
def _virtual_clock(virtual_cluster, monkeypatch) -> None:
    monkeypatch.setattr(endings, "time", SimpleNamespace(time=virtual_cluster.wall, monotonic=virtual_cluster.now))


@asynccontextmanager
async def serving(virtual_cluster, start_s: float = 1) -> AsyncIterator[Application]:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await ensure_queue(mq, QUEUE)  # as an earlier release has created it
        application = Application(mq)
        notices = endings.Endings(application, lambda: [QUEUE], WorkerOptions())
        reader = asyncio.create_task(notices.serve(application.record))
        await asyncio.sleep(start_s)
        yield application
        reader.cancel()
        await asyncio.wait((reader,))


@pytest.mark.parametrize("names_predecessor", [True, False], ids=["current", "release-0.5.0"])
async def test_retry_that_missed_the_cancellation_is_cancelled(virtual_cluster, names_predecessor) -> None:
    async with serving(virtual_cluster) as application:
        mq = application.mq
        await mq.publish(QUEUE, b"task", headers=TASK)
        async with mq.receiver(QUEUE, group=GROUP) as receiver:
            [running] = await receiver.receive()
            job = lifecycle.job_id(running)
            link = lifecycle.retry_headers(job) if names_predecessor else {}
            await mq.publish(QUEUE, b"task", headers=TASK | link, delay="1h")
            await mq.jobs.cancel(job, group=GROUP)
            await asyncio.sleep(100)
            assert not application.ended
            await running.ack()
            await asyncio.sleep(10)
        assert application.ended == [("t1", "cancelled")]
        assert not (await mq.jobs.list(QUEUE, group=GROUP, state=None, task_id="t1")).items


async def test_cancelled_task_ends_if_its_worker_stops(virtual_cluster) -> None:
    async with serving(virtual_cluster) as application:
        mq = application.mq
        await mq.publish(QUEUE, b"task", headers=TASK)
        async with mq.receiver(QUEUE, group=GROUP) as receiver:
            await receiver.receive()
            await mq.jobs.cancel("t1", group=GROUP, topic=QUEUE)
        await asyncio.sleep(10)
        assert application.ended == [("t1", "cancelled")]


async def test_notices_of_failed_cancellations_are_dropped(virtual_cluster) -> None:
    async with serving(virtual_cluster) as application:
        mq = application.mq
        await mq.publish(QUEUE, b"task", headers=TASK)
        timer = await mq.publish(QUEUE, b"task", headers=TASK, delay="10s")
        for job in (f"{QUEUE}/0@0", timer.id):
            headers = TASK | {end_notices.REASON: b"cancelled", end_notices.JOB: job.encode()}
            await mq.publish(ended_topic(QUEUE), b"task", headers=headers)
        await asyncio.sleep(endings.ABANDONED_S + 10)
        assert not application.ended
        assert not await application.unsettled_notices()


async def interrupt_purge(mq, monkeypatch, *, delayed: bool) -> None:
    """Have a purge fail after it has written its first notices."""
    flush = notice_writer._Writer.flush

    async def flush_and_fail(writer) -> None:
        await flush(writer)
        if writer.total_bytes:
            raise corgi.CorgiError("invalid-argument", "interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(notice_writer._Writer, "flush", flush_and_fail)
        with pytest.raises(corgi.CorgiError, match="interrupted"):
            await mq.queues.purge_all(QUEUE, group=GROUP, delayed=delayed)


@pytest.mark.parametrize("delay", [None, "10s", "1h"])
@pytest.mark.parametrize("runs", [False, True])
async def test_interrupted_purge_ends_no_task(virtual_cluster, monkeypatch, delay, runs) -> None:
    async with serving(virtual_cluster) as application:
        mq = application.mq
        await mq.publish(QUEUE, b"task", headers=TASK, delay=delay)
        await interrupt_purge(mq, monkeypatch, delayed=delay is not None)
        if runs:
            await mq.jobs.run_now("t1", group=GROUP, topic=QUEUE)
            async with mq.receiver(QUEUE, group=GROUP) as receiver:
                [task] = await receiver.receive()
                await task.ack()
        await asyncio.sleep(endings.ABANDONED_S + 10)
        assert not application.ended
        assert not await application.unsettled_notices()


@pytest.mark.parametrize("runs", [False, True])
async def test_purged_task_is_reported_after_its_queue_is_recreated(virtual_cluster, runs) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await ensure_task_queue(mq, QUEUE, partitions=1)
        await mq.publish(QUEUE, b"task", headers=TASK)
        await mq.queues.purge_all(QUEUE, group=GROUP)
        await mq.topics.delete(QUEUE)
        await ensure_task_queue(mq, QUEUE, partitions=1)
        await mq.publish(QUEUE, b"task", headers=TASK | {"id": b"t2"})  # it has the same job ID
        if runs:
            async with mq.receiver(QUEUE, group=GROUP) as receiver:
                [task] = await receiver.receive()
                await task.ack()
            await mq.topics.trim(QUEUE, {0: 1})
    async with serving(virtual_cluster) as application:
        await asyncio.sleep(10)
        assert application.ended == [("t1", "purged")]


async def test_notice_that_a_standby_has_copied_is_checked(virtual_cluster) -> None:
    async with serving(virtual_cluster) as application:
        mq = application.mq
        await mq.publish(QUEUE, b"task", headers=TASK)
        own = {end_notices.REASON: b"purged", end_notices.JOB: f"{QUEUE}/0@0".encode(), end_notices.TOPIC_ID: b"9999"}
        await mq.publish(ended_topic(QUEUE), b"task", headers=TASK | own)
        await asyncio.sleep(endings.ABANDONED_S + 10)
        assert not application.ended
        assert not await application.unsettled_notices()


async def test_late_worker_tells_purged_timers_from_fired_ones(virtual_cluster, monkeypatch) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await ensure_task_queue(mq, QUEUE)
        for task_id, delay in ((b"soon", "10s"), (b"late", "9h")):
            await mq.publish(QUEUE, b"task", headers=TASK | {"id": task_id}, delay=delay)
        await mq.queues.purge_all(QUEUE, group=GROUP)
        await mq.publish(QUEUE, b"task", headers=TASK, delay="10s")
        await interrupt_purge(mq, monkeypatch, delayed=True)
        await asyncio.sleep(REMEMBERED_MS / 1000 + 20)
        await mq.publish(QUEUE, b"task", delay="9h")  # the node now forgets the ended timers
    async with serving(virtual_cluster) as application:
        await asyncio.sleep(10)
        assert sorted(application.ended) == [("late", "purged"), ("soon", "purged")]
        assert not await application.unsettled_notices()


@pytest.mark.parametrize("delay", [None, "1h"])
async def test_notices_are_checked_together(virtual_cluster, monkeypatch, delay) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await ensure_task_queue(mq, QUEUE, partitions=1)
        await asyncio.gather(*[mq.publish(QUEUE, b"task", headers=TASK, delay=delay) for _ in range(30)])
        await mq.queues.purge_all(QUEUE, group=GROUP)
    async with serving(virtual_cluster, start_s=0) as application:
        ask = Mock(wraps=application.mq._shell.core.ask)
        monkeypatch.setattr(application.mq._shell.core, "ask", ask)
        await asyncio.sleep(10)
        assert application.ended == [("t1", "purged")] * 30
        assert 0 < ask.call_count < 20


async def test_expired_task_is_reported_however_late_it_is_settled(virtual_cluster) -> None:
    async with serving(virtual_cluster) as application:
        mq = application.mq
        await mq.publish(QUEUE, b"task", headers=TASK)
        headers = TASK | {end_notices.REASON: b"expired", end_notices.JOB: f"{QUEUE}/0@0".encode()}
        await mq.publish(ended_topic(QUEUE), b"task", headers=headers)
        await asyncio.sleep(endings.ABANDONED_S + 10)
        assert not application.ended
        await mq.topics.alter(ended_topic(QUEUE), **{end_notices.SOURCE_LABEL: None})
        await mq.topics.alter(QUEUE, queue_age_ms=1_000)
        await mq.groups.create(GROUP, QUEUE)
        await asyncio.sleep(10)
        assert application.ended == [("t1", "expired")]


async def test_new_queue_has_notices_before_its_first_worker(virtual_cluster) -> None:
    async with serving(virtual_cluster) as application:
        mq = application.mq
        topic = "app." + "q" * 245
        await ensure_task_queue(mq, topic)
        await mq.publish(topic, b"task", headers=TASK)
        await mq.queues.purge_all(topic, group=GROUP)
        assert [notice.header("id") async for notice in mq.replay(ended_topic(topic))] == [b"t1"]


async def test_retry_is_found_although_it_follows_the_search(virtual_cluster, monkeypatch) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await ensure_queue(mq, QUEUE, partitions=1)
        await mq.publish(QUEUE, b"task", headers=TASK)
        search = job_api.ids_with_header

        async def search_and_retry(*arguments):
            monkeypatch.setattr(job_api, "ids_with_header", search)
            found = await search(*arguments)
            await mq.publish(QUEUE, b"task", headers=TASK, delay="1h")
            await mq.jobs.cancel(found[0], group=GROUP)
            return found

        monkeypatch.setattr(job_api, "ids_with_header", search_and_retry)
        assert [job.state for job in await job_api.retries_of(mq.jobs, QUEUE, GROUP, "t1", EVER)] == ["delayed"]


async def test_worker_requests_notices_without_altering_the_queue(virtual_cluster) -> None:
    async with serving(virtual_cluster) as application:
        mq = application.mq
        await mq.publish(QUEUE, b"task", headers=TASK)
        await mq.jobs.cancel("t1", group=GROUP, topic=QUEUE)
        await asyncio.sleep(5)
        assert application.ended == [("t1", "cancelled")]
        assert "ended_topic" not in (await mq.topics.describe(QUEUE)).config


async def test_topic_without_the_label_gets_no_notices(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await ensure_queue(mq, QUEUE)
        await ensure_queue(mq, ended_topic(QUEUE))
        await mq.publish(QUEUE, b"task", headers=TASK)
        assert await mq.queues.purge_all(QUEUE, group=GROUP) == 1
        assert not [notice async for notice in mq.replay(ended_topic(QUEUE))]


async def end_a_task(mq, control: str, headers=TASK) -> list[str]:
    """Return the warnings."""
    sent = await mq.publish(QUEUE, b"task", headers=headers, delay="1h" if control == "timer" else None)
    warnings: list[str] = []
    with group_warnings_to(warnings.append):
        if control == "purge":
            await mq.queues.purge_all(QUEUE, group=GROUP)
        elif control == "name":
            await mq.jobs.cancel_all(QUEUE, group=GROUP, task_name="mail")
        else:
            job = sent.id if control == "timer" else f"{QUEUE}/{sent.partition}@{sent.offset}"
            await mq.jobs.cancel(job, group=GROUP)
    return warnings


@pytest.mark.parametrize("control", ["job", "timer", "name", "purge"])
async def test_ending_a_task_warns_until_a_worker_reads_notices(virtual_cluster, control) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await ensure_queue(mq, QUEUE, partitions=1)
        assert not await end_a_task(mq, control, headers={})
        [warning] = await end_a_task(mq, control)
        assert "no result" in warning
        assert "start a worker" in warning
        await ensure_queue(mq, ended_topic(QUEUE))
        [warning] = await end_a_task(mq, control)
        assert f"corgi topic alter app-ended.default --config label.notices_of={QUEUE}" in warning
        await ensure_notices(mq, QUEUE)
        [warning] = await end_a_task(mq, control)
        assert "no worker reads app-ended.default" in warning
    async with serving(virtual_cluster) as application:
        assert not await end_a_task(application.mq, control)


@pytest.mark.virtual_cluster(nodes=3)
async def test_warning_comes_from_the_leader_of_the_notices(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await ensure_task_queue(mq, QUEUE, partitions=1)
        await asyncio.sleep(1)  # until every node knows both topics
        [warning] = await end_a_task(mq, "job")
        assert "no worker reads" in warning


async def test_warning_names_the_cleanup_that_notices_need(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create(QUEUE, queues=True, keyless=True)
        await mq.groups.create(GROUP, QUEUE)
        [warning] = await end_a_task(mq, "job")
        assert "--config cleanup=settled --config cleanup_groups=workers" in warning


async def test_notices_expire_without_a_worker(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await ensure_task_queue(mq, QUEUE)
        await mq.topics.alter(ended_topic(QUEUE), queue_age_ms=20_000)
        await end_a_task(mq, "job")
        await asyncio.sleep(5)
        await mq.topics.delete(QUEUE)
        assert [notice async for notice in mq.replay(ended_topic(QUEUE))]
        await asyncio.sleep(120)
        assert not [notice async for notice in mq.replay(ended_topic(QUEUE))]


async def purge_copies(mq, count: int, body: bytes) -> None:
    await ensure_task_queue(mq, QUEUE, partitions=1)
    tasks = [corgi.Message(value=body, headers=[("id", b"%d" % number), ("task", b"flood")]) for number in range(count)]
    (await mq.publish_many(QUEUE, tasks)).raise_first()
    assert await mq.queues.purge_all(QUEUE, group=GROUP) == count


async def test_cancellation_overtakes_the_notices_of_a_purge(virtual_cluster) -> None:
    async with corgi.connect(virtual_cluster.servers) as mq:
        await purge_copies(mq, 5 * endings.PREFETCH, b"task")
        await end_a_task(mq, "timer")
    async with serving(virtual_cluster, start_s=10) as application:
        assert len(application.ended) == 5 * endings.PREFETCH + 1
        assert application.ended.index(("t1", "cancelled")) <= 2 * endings.PREFETCH


async def test_notices_of_a_purge_are_compressed(virtual_cluster, monkeypatch) -> None:
    encode = Mock(wraps=notice_writer.encode_data)
    monkeypatch.setattr(notice_writer, "encode_data", encode)
    body = bytes(range(256)) * 2
    async with corgi.connect(virtual_cluster.servers) as mq:
        await purge_copies(mq, 300, body)
    written = sum(len(batch) for call in encode.call_args_list for _, _, batch in call.args[0])
    assert 0 < written < 300 * len(body) / 10
