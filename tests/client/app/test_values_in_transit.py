"""Set fields and time zones survive each way that a value can take, and a refused value stores nothing."""

import asyncio
from datetime import datetime
from zoneinfo import ZoneInfo

import msgspec
import pytest
import sqlalchemy as sa
from app_support import Order, app_of, until_state, working
from pydantic import BaseModel, SecretStr

import corgi
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.base.jobs.job_results import SUPPLEMENT
from corgi.broker.queues.flows.records import Notice
from corgi.contrib.sqlalchemy import StoredOutbox
from outbox_support import TABLE
from results_support import error_of, failure_of
from waiting import PATIENCE_S

pytestmark = pytest.mark.long
NOON = datetime(2027, 3, 27, 12, tzinfo=ZoneInfo("Europe/Berlin"))


class Change(BaseModel):
    at: datetime | None = None
    email: str | None = None
    token: SecretStr | None = None


CHANGE = Change(at=NOON)


def is_intact(*changes):
    return all(repr(one.model_dump(exclude_unset=True)) == repr({"at": NOON}) for one in changes)


async def echo(change: Change) -> Change:
    assert is_intact(change)
    return change


async def test_arguments_and_results(virtual_cluster):
    app = app_of(virtual_cluster)
    function, ended = app.job(attempts=1)(echo), []

    @app.job()
    async def end(change: Change) -> None:
        ended.append(change)

    @app.job()
    async def leak() -> Change:
        return Change(token="t0ken")

    jobs = [await function.submit(CHANGE, **options) for options in ({}, {"headers": {"a": "b"}}, {"unique": "a"})]
    items = [CHANGE, ("key", CHANGE), corgi.Message(value=CHANGE)]
    batch, leaking = await function.submit_batch(items, then=end.message(CHANGE)), await leak.submit()
    async with working(app):
        results = [await job.result() for job in jobs] + await batch.results()
        assert is_intact(*results, await function.request(CHANGE), await function.job(jobs[0].id).result())
        assert "a queue would show it" in (await failure_of(leaking)).error
    await app.run(until_idle=True)
    assert is_intact(*ended)
    assert len(ended) == 1


async def test_steps_children_and_sent_values(virtual_cluster):
    app, seen = app_of(virtual_cluster), []
    child = app.job(attempts=1)(echo)

    @app.job(attempts=1)
    async def flow(job: corgi.Context) -> None:
        seen.append(await job.step("step", echo, CHANGE))
        seen.append(await job.call("call", child, CHANGE))
        seen.extend(await job.call_all("all", child, [CHANGE]))
        seen.append(await job.wait_for("sent", Change, timeout=None))

    job = await flow.submit()
    async with working(app):
        await until_state(job, "waiting")
    assert (await error_of(job.send("sent", Change(token="t0ken")))).code == "codec"
    assert await job.send("sent", CHANGE)
    assert not await job.send("sent", Change(at=NOON, email=None))
    async with working(app):  # this worker reads the journal from the node
        await job.result()
    assert is_intact(*seen)
    assert len(seen) > 4


def test_stored_entry_keeps_its_fields():
    outcome = Entry(EntryKind.OUTCOME, "child", b"1", supplement=b"facts")
    _, value, headers, _ = Notice(b"token", outcome).record(0)
    assert msgspec.msgpack.decode(value) == [b"token", [9, "child", b"1", 0, "", 0, "", 0]]
    assert headers == ((SUPPLEMENT, b"facts"),)


async def test_typed_topic(mq, name):
    await mq.topics.create(name)
    topic = mq.topic(name, Change)
    assert (await error_of(topic.publish(Change(token="t0ken")))).code == "codec"
    await topic.publish(CHANGE)
    await topic.publish_nowait(CHANGE, headers={"a": "b"})
    await topic.publish_many([CHANGE, ("key", CHANGE), corgi.Message(value=CHANGE)])
    await mq.publish_many(name, [topic.result(CHANGE)])
    messages = [message async for message in topic.replay()]
    assert is_intact(*[message.value for message in messages])
    assert len(messages) == 6


async def test_copied_headers_do_not_change_another_value(mq, name):
    await mq.topics.create(name)
    topic, erasing = mq.topic(name, Change), Change(at=None, email=None, token=None)
    copied = topic.result(Change()).headers
    await topic.publish(erasing, headers=dict(copied))
    await topic.publish_nowait(erasing, headers=copied)
    await topic.publish_many([corgi.Message(value=erasing, headers=copied)])
    assert [len(message.value.model_fields_set) async for message in topic.replay()] == [3, 3, 3]


async def test_many_values_are_checked(mq, name):
    await mq.topics.create(name, partitions=1)
    topic = mq.topic(name, tuple[str, str] | Order)
    await topic.publish_many([Order("ada"), ("key", ("a", "b"))])
    for wrong in (Order("\ud800"), Order("ada", "two")):
        assert (await error_of(topic.publish_many([wrong]))).code == "codec"
    assert [message.value async for message in topic.replay()] == [Order("ada"), ("a", "b")]


async def test_result_and_supplement_share_a_limit(virtual_cluster, monkeypatch):
    monkeypatch.setattr("corgi.client.consume.result_records.RESULT_BYTES_MAX", 100)
    app = app_of(virtual_cluster)
    job = await app.job()(echo).submit(CHANGE)
    async with working(app):
        assert "the limit is 100" in (await failure_of(job)).error


async def test_typed_jobs(mq, name):
    await mq.topics.create(name, kind="tasks")
    jobs, stop = mq.topic(name, Change).returning(Change), asyncio.Event()
    worker = asyncio.create_task(jobs.run(lambda job: echo(job.value), group="workers", attempts=1, stop=stop))
    assert is_intact(await (await jobs.submit(CHANGE)).result(), await jobs.request(CHANGE))
    stop.set()
    await worker


def test_outbox(corgi_embedded, tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.sqlite")
    TABLE.create(engine)
    with StoredOutbox(engine, TABLE, producer="shop", relay=False) as outbox:
        app = corgi.App("shop", outbox=outbox)
        function = app.job(attempts=1)(echo)
        with engine.begin() as connection:
            job_id = function.sync.submit_in(connection, CHANGE)
        corgi_embedded.run_until_idle_sync(app)
        assert is_intact(function.sync.job(job_id).result(PATIENCE_S))
    engine.dispose()
