"""The key of a cancelled job waits for the job's consumer, whatever happens to the lease, the log or the leader."""

import asyncio
import contextlib
from functools import partial

import pytest
from steering_support import G, Worker, fail_over, hang_after_the_write, jobs_in, topic_with

import corgi
from corgi import Verdict
from corgi._internal import LeaseTerms, Lender, open_lender, settler_of
from corgi.broker.queues.endings import Endings
from corgi.client.transport.requests import route_of
from corgi.core.state.delays import dedup
from corgi.integration import PollTerms, poll_leases
from waiting import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]
CLEANUP = {"cleanup": "settled", "cleanup_groups": "g"}
JOBS = ("a", b"first"), ("a", b"next")


@contextlib.asynccontextmanager
async def stream_with_job(mq, topic):
    """Yield what an HTTP stream holds: its lender, and the first job, whose lease lasts 200 s."""
    with contextlib.closing(await open_lender(mq.leases, topic, LeaseTerms("g", None, 1, 200.0, 5))) as lender:
        assert await lender.ready(PATIENCE_S)
        [leased] = lender.take()
        await asyncio.sleep(1)
        yield lender, leased


async def next_offsets(mq, topic, wait, lender=None):
    """Return the jobs that a rival or the stream itself receives within this many seconds."""
    found = await mq.leases.receive(topic, wait=wait, **G)
    if lender is not None and await lender.ready(0):
        found += lender.take()
    return [one.message.offset for one in found]


@pytest.mark.parametrize("settings", [{}, CLEANUP], ids=["kept", "cleanup"])
@pytest.mark.parametrize("failover", [False, True])
@pytest.mark.parametrize("ending", ["ack", "retry", "expiry", "close"])
async def test_stream_blocks_its_key_until_its_lease_ends(mq, name, virtual_cluster, settings, failover, ending):
    await topic_with(mq, name, *JOBS, **settings)
    async with stream_with_job(mq, name) as (lender, leased):
        assert (await mq.jobs.cancel(f"{name}/0@0", **G)).running
        await asyncio.sleep(60)
        if failover:
            await fail_over(virtual_cluster, mq, name)
        assert await next_offsets(mq, name, 20, lender) == []
        if ending == "close":
            lender.close()
        elif ending == "expiry":
            await asyncio.sleep(125)
        else:
            assert await mq.leases.settle(name, [Verdict(leased.receipt, ending)]) == [None]
        assert await next_offsets(mq, name, 5, lender) == [1]


async def test_stream_blocks_its_key_if_leader_and_operator_die_after_the_write(mq, name, virtual_cluster, monkeypatch):
    await topic_with(mq, name, *JOBS)
    written = hang_after_the_write(monkeypatch)
    async with stream_with_job(mq, name) as (lender, _):
        call = asyncio.create_task(mq.jobs.cancel(f"{name}/0@0", **G))
        await eventually(lambda: written)
        call.cancel()
        await fail_over(virtual_cluster, mq, name)
        assert await next_offsets(mq, name, 20, lender) == []
        assert [job.cancelled for job in await jobs_in(mq, name, "running")] == [True]


async def test_stream_blocks_its_key_although_the_deduplication_table_is_full(mq, name, virtual_cluster, monkeypatch):
    await topic_with(mq, name, *JOBS)
    monkeypatch.setattr(dedup, "IDS_MAX", 0)
    async with stream_with_job(mq, name) as (lender, leased):
        assert (await mq.jobs.cancel(f"{name}/0@0", **G)).running
        await fail_over(virtual_cluster, mq, name)
        assert await next_offsets(mq, name, 20, lender) == []
        assert await mq.leases.settle(name, [Verdict(leased.receipt, "ack")]) == [None]
        assert await next_offsets(mq, name, 5, lender) == [1]


async def test_next_leader_cancels_the_handler_without_the_operator(mq, name, virtual_cluster, monkeypatch):
    await topic_with(mq, name, ("a", b"hang"))
    worker = Worker(mq, name)
    await worker.logs((0, 1))
    await asyncio.sleep(1)
    written = hang_after_the_write(monkeypatch)
    async with corgi.connect(virtual_cluster.servers) as operator:
        call = asyncio.create_task(operator.jobs.cancel(f"{name}/0@0", **G))
        await eventually(lambda: written)
        call.cancel()
    await fail_over(virtual_cluster, mq, name)
    await worker.logs((0, "cancelled"))
    await worker.stop()


async def test_cancellation_removes_only_the_leases_that_have_ended(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"ends"), ("b", b"runs"), ("c", b"runs"))
    async with mq.receiver(name, **G) as receiver:
        jobs = await receiver.receive(3)
        await asyncio.sleep(1)
        for offset in (0, 1):
            await mq.jobs.cancel(f"{name}/0@{offset}", **G)
        await jobs[0].release()
        await mq.jobs.cancel(f"{name}/0@2", **G)
        node = virtual_cluster.nodes.process_of((await mq.topics.describe(name)).partitions[0].leader).node
        [settled] = [settled for group in node.groups for _, settled in group.machine.settled.items()]
        assert list(settled.cancelled) == [1, 2]


async def test_stream_that_cannot_claim_its_job_keeps_it(mq, name):
    """A stream with a token for one queue loses its leases whenever it attaches again."""
    await topic_with(mq, name, *JOBS)
    route, terms = await route_of(mq._shell, name), LeaseTerms("g", b"a", 1, 200.0, 5)
    with contextlib.closing(
        Lender(mq._shell.core, settler_of(mq.leases), route, terms, "one", keeps_leases=False)
    ) as lender:
        assert await lender.ready(PATIENCE_S)
        [leased] = lender.take()
        await asyncio.sleep(1)
        assert (await mq.jobs.cancel(f"{name}/0@0", **G)).running
        assert not await lender.ready(20)
        await mq.leases.settle(name, [Verdict(leased.receipt, "ack")])
        assert await lender.ready(5)
        assert [one.message.offset for one in lender.take()] == [1]


async def extend_during_cancel(monkeypatch, mq, topic, receipt):
    """Return the error of an extension that the leader receives after it has submitted the job's cancellation."""
    settle, submitted = Endings._write, []

    async def slow_settle(self, *arguments):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(self._host, "submit", partial(self._host.submit, wait_s=1.0))
            settled = self._host.driver.start(settle(self, *arguments))
        submitted.append(True)
        return await settled

    monkeypatch.setattr(Endings, "_write", slow_settle)
    cancel = asyncio.create_task(mq.jobs.cancel(f"{topic}/0@0", **G))
    await eventually(lambda: submitted)
    assert not cancel.done()
    [error] = await mq.leases.settle(topic, [Verdict(receipt, "extend", "1h")])
    await cancel
    return error


async def test_extension_that_follows_the_cancel_in_the_log_survives_a_failover(mq, name, virtual_cluster, monkeypatch):
    await topic_with(mq, name, *JOBS)
    [leased] = await mq.leases.receive(name, lease="30s", **G)
    assert await extend_during_cancel(monkeypatch, mq, name, leased.receipt) is None
    await asyncio.sleep(60)
    await fail_over(virtual_cluster, mq, name)
    assert await next_offsets(mq, name, 20) == []
    await mq.leases.settle(name, [Verdict(leased.receipt, "ack")])
    assert await next_offsets(mq, name, 5) == [1]


async def test_cancelled_job_is_not_redelivered_while_its_successor_is_leased(mq, name):
    await topic_with(mq, name, *JOBS)
    _, following = await poll_leases(mq.leases, name, PollTerms("g", 2, 10.0, 5.0))
    await mq.jobs.cancel(f"{name}/0@0", **G)
    await mq.leases.extend(name, following.receipt, "100s")
    assert await poll_leases(mq.leases, name, PollTerms("g", 2, 10.0, 20.0)) == []
    await asyncio.sleep(90)
    assert await next_offsets(mq, name, 5) == [1]


@pytest.mark.parametrize("when", ["during", "after", "after a failover"])
async def test_cancelled_session_lease_does_not_become_timed(mq, name, virtual_cluster, monkeypatch, when):
    await topic_with(mq, name, *JOBS)
    async with mq.receiver(name, **G) as receiver:
        [received] = await receiver.receive()
        if when == "during":
            error = await extend_during_cancel(monkeypatch, mq, name, received.receipt)
        else:
            await mq.jobs.cancel(f"{name}/0@0", **G)
            if when == "after a failover":
                await fail_over(virtual_cluster, mq, name)
            [error] = await mq.leases.settle(name, [Verdict(received.receipt, "extend", "1h")])
        assert isinstance(error, corgi.CorgiError)
        assert error.code == "not-delivered"
        assert await next_offsets(mq, name, 20) == []


@pytest.mark.parametrize("prefix", ["settled", "leased"])
async def test_cleanup_keeps_a_cancelled_job_after_many_leases(mq, name, virtual_cluster, prefix):
    """Leases of different lengths are different runs. The cancelled job and its successor have batches of their own."""
    count = 1_010
    await topic_with(mq, name, *[(None, b"other")] * (2 * count), **CLEANUP)
    others = []
    while len(others) < 2 * count:
        others += await poll_leases(mq.leases, name, PollTerms("g", 500, 3_600.0, 5.0))
    acknowledged = others if prefix == "settled" else others[::2]
    await mq.leases.settle(name, [Verdict(one.receipt, "ack") for one in acknowledged])
    first, following = [(await mq.publish(name, value, key=key)).offset for key, value in JOBS]
    [leased] = await mq.leases.receive(name, lease="1h", **G)
    await mq.jobs.cancel(f"{name}/0@{first}", **G)
    await asyncio.sleep(120)
    assert [one.offset async for one in mq.replay(name) if one.key] == [first, following]
    await fail_over(virtual_cluster, mq, name)
    assert await next_offsets(mq, name, 20) == []
    await mq.leases.settle(name, [Verdict(leased.receipt, "ack")])
    assert await next_offsets(mq, name, 5) == [following]


async def test_repeated_cancellation_is_answered_although_the_deduplication_table_is_full(
    mq, name, virtual_cluster, monkeypatch
):
    await topic_with(mq, name, *JOBS)
    monkeypatch.setattr(dedup, "IDS_MAX", 0)
    await mq.leases.receive(name, lease="1h", **G)
    with monkeypatch.context() as patch:
        written = hang_after_the_write(patch)
        call = asyncio.create_task(mq.jobs.cancel(f"{name}/0@0", **G))
        await eventually(lambda: written)
    await fail_over(virtual_cluster, mq, name)
    assert (await call).running
