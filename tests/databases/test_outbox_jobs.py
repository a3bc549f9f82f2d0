"""Jobs that are submitted through a stored outbox: SQLite, and a cluster in virtual time."""

import asyncio
from datetime import UTC, datetime

import pytest

import corgi
from corgi.broker.trace.search import Scan
from corgi.contrib.stored_outbox import runs
from corgi.contrib.stored_outbox.rows import job_columns_for
from outbox_support import Table
from results_support import GROUP, TOPIC, connected, error_of, failure_of, upper, working

pytestmark = pytest.mark.long

CLEANED = {"cleanup": "settled", "cleanup_groups": [GROUP]}


@pytest.fixture
def table(virtual_cluster, tmp_path):
    created = Table(virtual_cluster.servers, tmp_path)
    yield created
    created.engine.dispose()


@pytest.fixture
def scanned(monkeypatch):
    """The batches that searches have read."""
    batches = []
    read = Scan.read

    def counting(self, entries):
        batches.extend(entries)
        return read(self, entries)

    monkeypatch.setattr(Scan, "read", counting)
    return batches


async def state_of(mq, job_id):
    return (await mq.job(job_id).status()).state


async def fill(mq, count):
    for _ in range(count):
        await mq.publish(TOPIC, b"backlog")


async def test_callers_wait_for_the_topic_and_the_relay(virtual_cluster, table):
    mq = await corgi.connect(virtual_cluster.servers)
    ids = [table.submit(f"job {number}", key=f"key {number}" if number % 2 else None) for number in range(12)]
    results = asyncio.gather(*[mq.job(job_id).result(None) for job_id in ids])
    assert await state_of(mq, ids[0]) == "unknown"
    await table.flush()
    assert (await table.status()).unsent == len(ids)

    await connected(virtual_cluster, partitions=4)
    await asyncio.sleep(15)
    assert await state_of(mq, ids[0]) == "unknown"
    async with working(mq, upper):
        await asyncio.sleep(10.5 - asyncio.get_running_loop().time() % 10)  # the long polls have just begun
        await table.flush()
        assert await asyncio.wait_for(results, 3) == [b"JOB %d" % number for number in range(12)]
    assert (await table.status()).unsent == 0


async def test_unsent_job_neither_ends_nor_is_cancelled(virtual_cluster, table):
    mq = await connected(virtual_cluster, partitions=2)
    job = mq.job(table.submit("a"))
    status = await job.status()
    assert (status.state, status.ended) == ("unknown", False)
    assert "was not found" in (await error_of(job.result("15s"))).message
    for call in (job.cancel(), mq.jobs.cancel(job.id, group=GROUP), mq.jobs.run_now(job.id, group=GROUP)):
        assert (await error_of(call)).code == "unknown-job"

    statuses = job.follow()
    assert (await anext(statuses)).state == "unknown"
    await table.flush()
    assert (await anext(statuses)).state == "ready"
    assert await mq.job(job.id).cancel()
    assert (await anext(statuses)).state == "cancelled"
    assert not await mq.job(job.id).cancel()


@pytest.mark.parametrize("is_sent_first", [True, False])
async def test_timeout_of_a_sent_job_does_not_call_it_missing(virtual_cluster, table, is_sent_first):
    mq = await connected(virtual_cluster, partitions=2)
    job = mq.job(table.submit("a"))
    if is_sent_first:
        await table.flush()
    await asyncio.sleep(10.5 - asyncio.get_running_loop().time() % 10)  # a long poll outlasts the timeout
    waiting = asyncio.create_task(error_of(job.result("5s")))
    await asyncio.sleep(1)
    await table.flush()
    assert "has not ended in time" in (await waiting).message


async def test_options_reach_the_job(virtual_cluster, table):
    mq = await connected(virtual_cluster, partitions=1, priorities=2)
    seen = []

    async def note(message):
        seen.append((message.key, message.header("tenant"), message.job_id))

    table.submit("low")
    high = table.submit("high", key="k", headers={"tenant": "a"}, priority=1)
    late = table.submit("late", expires=datetime(2001, 1, 1, tzinfo=UTC))
    await table.flush()
    assert (await failure_of(mq.job(late))).state == "expired"
    await mq.run(note, TOPIC, group=GROUP, results=True, until_idle=True, concurrency=1)
    assert seen[0] == (b"k", b"a", f"{TOPIC}/0@1~{high.partition('~')[2]}")


def test_dedup_id_is_refused():
    with pytest.raises(corgi.CorgiError, match="no option dedup_id"):
        job_columns_for("shop", TOPIC, b"a", dedup_id="1h")


async def test_lookups_read_no_backlog(virtual_cluster, table, scanned):
    mq = await connected(virtual_cluster, partitions=1)
    await fill(mq, 300)
    sent = table.submit("sent")
    await table.flush()
    assert len(scanned) < 300
    await fill(mq, 300)
    scanned.clear()
    assert await state_of(mq, sent) == "ready"
    assert await state_of(mq, table.submit("unsent")) == "unknown"
    assert await mq.job(sent).cancel()
    assert await state_of(mq, sent) == "cancelled"
    assert scanned == []


async def test_outcomes_outlast_cleanup_and_follow_a_retry(virtual_cluster, table):
    async def fail_on_bad(message):
        if message.value == b"bad":
            message.reject("planned")
        return message.value

    mq = await connected(virtual_cluster, partitions=1, **CLEANED)
    good, bad = table.submit("good"), table.submit("bad")
    await table.flush()
    await mq.run(fail_on_bad, TOPIC, group=GROUP, results=True, until_idle=True)
    await asyncio.sleep(60)
    assert [message async for message in mq.replay(TOPIC)] == []
    assert await mq.job(good).result() == b"good"
    assert (await failure_of(mq.job(bad))).error == "Rejected: planned"

    await mq.dead_letters(TOPIC, group=GROUP).retry()
    assert await state_of(mq, bad) == "ready"
    async with working(mq, upper):
        assert await mq.job(bad).result() == b"BAD"


async def test_job_outlasts_the_record_of_its_offset(virtual_cluster, table):
    mq = await connected(virtual_cluster, partitions=1, results="1m", **CLEANED)
    first, second = table.submit("first"), table.submit("second")
    await table.flush()
    await asyncio.sleep(200)
    assert (await mq.topics.offsets(f"{TOPIC}.results", "earliest"))[0] > 0
    assert await state_of(mq, first) == "ready"
    assert await mq.job(second).cancel()
    await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)
    assert await mq.job(first).result() == b"FIRST"
    assert await state_of(mq, second) == "cancelled"


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_next_relay_records_the_jobs_of_one_that_died(virtual_cluster, table, monkeypatch, is_deleted):
    async def hang(*_):
        await asyncio.Event().wait()

    async def acknowledge(message):
        pass

    mq = await connected(virtual_cluster, partitions=1, **CLEANED)
    job_id = table.submit("once")
    with monkeypatch.context() as patch:
        patch.setattr(runs, "record_outbox_jobs", hang)
        await table.flush()
    await fill(mq, 5)
    if is_deleted:
        await mq.run(acknowledge, TOPIC, group=GROUP, results=False, until_idle=True)
    await asyncio.sleep(150)  # the cluster forgets the batch
    await table.flush()
    assert await state_of(mq, job_id) == ("result_expired" if is_deleted else "ready")
    assert await mq.topics.offsets(TOPIC) == {0: 6}
    assert (await table.status()).unsent == 0


@pytest.mark.virtual_cluster(nodes=3)
async def test_callers_and_records_survive_failovers(virtual_cluster, table):
    mq = await connected(virtual_cluster, partitions=3)
    ids, results = [], []
    for node in virtual_cluster.nodes.members:
        ids += [table.submit("x") for _ in range(3)]
        results += [asyncio.create_task(mq.job(job_id).result(None)) for job_id in ids[-3:]]
        await asyncio.sleep(1)
        virtual_cluster.nodes.kill(node)
        while (await table.status()).unsent:
            await table.flush()
        assert {await state_of(mq, job_id) for job_id in ids} == {"ready"}
        virtual_cluster.nodes.start(node)
        await asyncio.sleep(5)
    async with working(mq, upper):
        assert await asyncio.gather(*results) == [b"X"] * 9


async def test_topic_without_results_holds_the_row(virtual_cluster, table):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create(TOPIC, kind="jobs")
    job_id = table.submit("a")
    await table.flush()
    [error] = (await table.status()).errors.values()
    assert "without results" in error
    assert await state_of(mq, job_id) == "unknown"
