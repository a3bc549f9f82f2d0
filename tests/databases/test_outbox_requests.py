"""Named jobs, delayed jobs and values in a stored outbox: SQLite, and a cluster in virtual time."""

import asyncio
import time
from datetime import UTC, datetime

import pytest
import sqlalchemy as sa

import corgi
from corgi.contrib.stored_outbox import runs
from outbox_support import TABLE, Table
from results_support import TOPIC
from waiting import eventually

pytestmark = pytest.mark.long

NAMED = f"{TOPIC}~name=order"


@pytest.fixture
def table(virtual_cluster, tmp_path):
    created = Table(virtual_cluster.servers, tmp_path)
    yield created
    created.engine.dispose()


@pytest.fixture
def mq(virtual_cluster):
    async def connect():
        client = await corgi.connect(virtual_cluster.servers)
        await client.topics.create(TOPIC, kind="tasks", partitions=3)
        return client

    return virtual_cluster.run(connect())


async def stored(mq):
    return [message.value async for message in mq.replay(TOPIC)]


async def values_sent(mq, job_id):
    return len((await mq.job(job_id).status()).steps)


async def until_sent(table):
    async def is_empty():
        return not (await table.status()).unsent

    await eventually(is_empty)


async def errors_of(table):
    return [error.rpartition("[")[2].partition("]")[0] for error in (await table.status()).errors.values()]


async def test_named_rows_keep_the_order_of_their_key_and_a_name_has_one_job(mq, table):
    for value in "abcde":
        table.submit(value, key="k", name={"b": "order", "c": "other", "e": "order"}.get(value))
    await table.flush()
    await table.flush()
    assert (await stored(mq), (await table.status()).unsent) == ([b"a", b"b", b"c", b"d"], 0)
    assert (await mq.job(NAMED).status()).state == "ready"


async def test_delayed_job_waits_in_the_cluster(virtual_cluster, mq, table):
    due = datetime.fromtimestamp(virtual_cluster.wall() + 3600, UTC)
    ids = [table.submit("a", delay="1h"), table.submit("b", deliver_at=due), table.submit("c", delay="1h", name="c")]
    await table.flush()
    assert await mq.job(ids[2]).cancel()
    for leap_s, state in ((3500, "delayed"), (100, "ready")):
        virtual_cluster.leap(leap_s)
        await asyncio.sleep(5)
        assert [(await mq.job(one).status()).state for one in ids] == [state, state, "cancelled"]


async def test_value_waits_for_a_job_that_is_still_in_the_outbox(mq, table):
    table.send(NAMED, "first", 1)
    relay = table.relay()
    await asyncio.sleep(2)
    assert (await table.status()).errors == {}
    ids = [table.submit("a", name="order"), table.submit("b"), table.submit("c", delay="1h")]
    for job_id in ids[1:]:
        table.send(job_id, "first", 1)
    await until_sent(table)
    await relay.close()
    assert [await values_sent(mq, job_id) for job_id in ids] == [1, 1, 1]


async def test_undeliverable_value_stays_with_its_error_and_its_job(virtual_cluster, mq, table):
    await (await mq.submit(TOPIC, b"", name="order")).cancel()
    table.send(NAMED, "late", 1)
    table.send(f"{TOPIC}~name=nobody", "lost", 1)
    await table.flush()
    assert await errors_of(table) == ["job-over", "unknown-job"]

    await mq.topics.delete(TOPIC)
    await mq.topics.create(TOPIC, kind="tasks", partitions=3)
    jobs = [await mq.submit(TOPIC, b"", name=name) for name in ("order", "nobody")]
    await table.flush()
    assert [await values_sent(mq, job.id) for job in jobs] == [0, 1]
    assert await errors_of(table) == ["job-over"]


@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_mailbox_gets_each_value_once_through_a_failover_and_a_restore(virtual_cluster, table):
    app = corgi.App("shop", connection=corgi.connect(virtual_cluster.servers))

    @app.job()
    async def collect(job: corgi.Context) -> list[int]:
        found = []
        async for number in job.receive("numbers", int):
            if number < 0:
                break
            found.append(number)
        return found

    await app.run(until_idle=True)
    job_id = table.submit(None, collect.topic, name="order")
    for number in range(20):
        table.send(job_id, "numbers", number, "same" if number in (3, 4) else None)
    backup = table.execute(sa.select(TABLE))
    leader = (await (await app.client()).topics.describe(collect.topic)).partitions[0].leader
    relay = table.relay()
    await eventually(lambda: has_value(collect.job(job_id)))
    virtual_cluster.nodes.kill(leader)
    await until_sent(table)
    await relay.close()
    table.execute(sa.delete(TABLE))
    table.execute(sa.insert(TABLE), backup)
    table.send(job_id, "numbers", -1)
    await table.flush()
    await app.run(until_idle=True)
    assert await collect.job(job_id).result() == [number for number in range(20) if number != 4]


async def has_value(job):
    return bool((await job.status()).steps)


async def test_row_that_the_cluster_may_have_forgotten_is_refused(mq, table, monkeypatch):
    for name in ("order", "forgotten"):
        table.submit(name, name=name)
    backup = table.execute(sa.select(TABLE))
    with monkeypatch.context() as patch:
        patch.setattr(runs, "timed_suffix", lambda: f"{int(time.time() - 1e6) * 1000}.0")
        await mq.submit(TOPIC, b"order", name="order")
        await table.flush()
    for _ in range(2):
        assert (await errors_of(table), await stored(mq)) == (["outcome-unknown"], [b"order"])
        table.execute(sa.delete(TABLE))
        table.execute(sa.insert(TABLE), backup)
        await table.flush()
    table.execute(sa.update(TABLE).values(run_id=None))
    await table.flush()
    assert sorted(await stored(mq)) == [b"forgotten", b"order"]
