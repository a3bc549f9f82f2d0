"""The runs of a schedule as jobs with IDs, in virtual time."""

import asyncio

import pytest
from app_support import app_of, until_state, working

import corgi
from corgi.broker.delays.scheduler import Scheduler, scheduled_batch

pytestmark = pytest.mark.long


async def test_each_run_has_an_id_a_status_and_a_result(virtual_cluster):
    app, ids = app_of(virtual_cluster), asyncio.Queue()

    @app.job(schedule="*/5 * * * * *")
    async def report(job: corgi.Context) -> int:
        await job.step("note", note, job.id)
        return await job.wait_for("pages", int, timeout=None)

    async def note(job_id: str) -> None:
        ids.put_nowait(job_id)

    mq = await app.client()
    async with working(app):
        first, second = report.job(await ids.get()), report.job(await ids.get())
        await until_state(first, "waiting")
        listed = await mq.jobs.list(report.topic, group="workers", state="waiting")
        assert listed.items[0].job_id == first.id
        assert await first.send("pages", 7)
        assert await first.result() == 7
        assert await second.cancel()
        assert (await second.status()).state == "cancelled"


async def test_only_topics_with_results_give_ids(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    for kind in ("tasks", "jobs"):
        await mq.topics.create(kind, kind=kind)
        await mq.groups.create("workers", kind)
        await mq.schedules.put("often", kind, b"", cron="* * * * * *")
        await mq.schedules.fire("often", kind)
        await asyncio.sleep(1.5)
        listed = await mq.jobs.list(kind, group="workers", state="ready")
        assert len(listed.items) > 1
        assert {bool(job.job_id) for job in listed.items} == {kind == "tasks"}
    delayed = await mq.submit("tasks", b"", delay="1h")
    assert [job.job_id for job in (await mq.jobs.list("tasks", group="workers", state="delayed")).items] == [delayed.id]


async def test_flow_from_before_the_upgrade_keeps_its_journal(virtual_cluster, monkeypatch):
    app, started, ended = app_of(virtual_cluster), asyncio.Queue(), asyncio.Queue()
    monkeypatch.setattr(Scheduler, "_batch", lambda _, group, one, at_ms: scheduled_batch(one.name, one.batch, at_ms))

    async def note(job_id: str) -> None:
        started.put_nowait(job_id)

    @app.job(schedule="*/5 * * * * *")
    async def report(job: corgi.Context) -> None:
        await job.step("note", note, job.id)
        await job.sleep("pause", "7s")
        ended.put_nowait(job.id)

    async with working(app):
        old = await started.get()
        monkeypatch.undo()
        assert await ended.get() == old
    assert "~" not in old
    assert ["~" in started.get_nowait() for _ in range(started.qsize())] == [True]
