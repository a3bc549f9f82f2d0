"""The transaction of a batch ends soon after its submitter has died, and is named while it holds jobs back."""

import asyncio

import pytest

import corgi
from corgi.client.publish.renewals import LEASE_S
from corgi.client.publish.transactions import TwoPhases
from results_support import GROUP, TOPIC, connected, error_of, stored, upper, working

pytestmark = pytest.mark.long


def before_commit(monkeypatch, wait):
    """Have each transaction await ``wait()`` before its commit. Return the list of the commits that were begun."""
    commit = TwoPhases.commit
    begun = []

    async def commit_late(*arguments, **options):
        begun.append(arguments)
        await wait()
        await commit(*arguments, **options)

    monkeypatch.setattr(TwoPhases, "commit", commit_late)
    return begun


async def kill_submitter(cluster, monkeypatch, after_s):
    doomed = await corgi.connect(cluster.servers)
    with monkeypatch.context() as patch:
        before_commit(patch, asyncio.Event().wait)
        submitting = asyncio.create_task(doomed.submit_batch(TOPIC, [b"lost"]))
        await asyncio.sleep(after_s)
    doomed._shell.kill()
    submitting.cancel()


async def findings(mq):
    return {finding["code"]: finding["text"] for finding in (await mq.health())["findings"]}


@pytest.mark.parametrize("after_s", [0.5, 2 * LEASE_S])
async def test_killed_submitter_holds_jobs_back_only_briefly(virtual_cluster, monkeypatch, after_s):
    mq = await connected(virtual_cluster, partitions=1)
    await kill_submitter(virtual_cluster, monkeypatch, after_s)
    async with working(mq, upper) as worker:
        assert await mq.request(TOPIC, b"x", timeout=LEASE_S + 1) == b"X"
    assert worker.result().handled == 1


async def test_slow_submitter_keeps_its_transaction(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster)
    begun = before_commit(monkeypatch, lambda: asyncio.sleep(3 * LEASE_S))
    await mq.submit_batch(TOPIC, [b"job"])
    assert len(begun) == 1


async def test_renewals_end_at_the_publish_timeout(virtual_cluster, monkeypatch):
    await connected(virtual_cluster)
    mq = await corgi.connect(virtual_cluster.servers, publish_timeout=2 * LEASE_S)
    begun = before_commit(monkeypatch, lambda: asyncio.sleep(3 * LEASE_S))
    assert (await error_of(mq.submit_batch(TOPIC, [b"job"]))).code == "transaction-aborted"
    assert len(begun) == 1


@pytest.mark.parametrize("step", ["store", "commit"])
async def test_blocked_submitter_stores_its_batch_once(virtual_cluster, monkeypatch, step):
    mq = await connected(virtual_cluster, partitions=2)
    original = getattr(TwoPhases, step)

    async def block_first(*arguments, **options):
        virtual_cluster.stall(2 * LEASE_S)
        return await original(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(TwoPhases, step, block_first)
        batch = await mq.submit_batch(TOPIC, [b"a", b"b"])
    async with working(mq, upper):
        result = await batch.result()
    assert [await mq.job(job).result() for job in result.jobs] == [b"A", b"B"]
    assert len(await stored(mq, TOPIC)) == 2


async def test_blocking_iterator_holds_nothing_back(virtual_cluster):
    mq = await connected(virtual_cluster)

    def items():
        yield b"a"
        virtual_cluster.stall(2 * LEASE_S)
        yield b"b"

    await mq.submit_batch(TOPIC, items())
    assert len(await stored(mq, TOPIC)) == 2


@pytest.mark.virtual_cluster(nodes=3)
async def test_status_and_listing_name_the_transaction(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster, partitions=1)
    await mq.publish(TOPIC, b"before")
    before_commit(monkeypatch, lambda: asyncio.sleep(4))
    submitting = asyncio.create_task(mq.submit_batch(TOPIC, [b"undecided"]))
    await asyncio.sleep(2)
    assert await findings(mq) == {}
    await mq.publish(TOPIC, b"after")
    [transaction] = await mq.transactions()
    assert f"the transaction {transaction.name} " in (await findings(mq))["jobs-held-back"]
    page = await mq.jobs.list(TOPIC, group=GROUP, state="ready")
    assert [job.held_by for job in page.items] == ["", transaction.name]
    await submitting
    assert await findings(mq) == {}
    page = await mq.jobs.list(TOPIC, group=GROUP, state="ready")
    assert [job.held_by for job in page.items] == [""] * 3
