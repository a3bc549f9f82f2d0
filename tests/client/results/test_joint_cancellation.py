"""Concurrent cancellations share a command, and each caller gets the answer for its own job."""

import asyncio

import pytest
from msgspec.structs import replace

from corgi import CorgiError
from corgi.broker.queues.endings import Endings
from corgi.client.results.job import SubmittedJob
from corgi.client.transport.requests import ask_for, route_of
from corgi.core.state.delays import dedup
from corgi.wire.outcome_messages import CancelSubmittedJob, CancelSubmittedJobReply

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]
MANY = 60


@pytest.fixture
def commands(monkeypatch):
    """The number of jobs in each command that ends some."""
    sizes, write = [], Endings._write

    def counting(endings, ending, settlement, jobs):
        sizes.append(len(jobs))
        return write(endings, ending, settlement, jobs)

    monkeypatch.setattr(Endings, "_write", counting)
    return sizes


async def submitted(mq):
    await mq.topics.create("t", kind="tasks")
    jobs = await asyncio.gather(*[mq.submit("t", str(n)) for n in range(MANY)])
    await jobs[0].status()
    return jobs


def cancel_all(jobs):
    return asyncio.gather(*[job.cancel() for job in jobs])


async def states_of(jobs):
    return [status.state for status in await asyncio.gather(*[job.status() for job in jobs])]


async def run_all(mq, handler=lambda _: None):
    ran = []

    async def handle(message):
        ran.append(int(message.value))
        handler(message)
        return b""

    await mq.run(handle, "t", group="workers", results=True, until_idle=True)
    return sorted(ran)


async def test_concurrent_cancellations_share_a_command(virtual_cluster, mq, commands):
    jobs = await submitted(mq)
    assert all(await cancel_all(jobs[10:]))
    assert sum(commands) == MANY - 10
    assert len(commands) <= 3
    assert await states_of(jobs[10:]) == ["cancelled"] * (MANY - 10)
    assert await run_all(mq) == list(range(10))


async def test_each_caller_gets_its_own_answer(virtual_cluster, mq):
    jobs = await submitted(mq)
    await jobs[20].cancel()
    address = jobs[21]._located
    impostor = SubmittedJob(jobs[21]._watch, address._replace(query=replace(address.query, token=b"1" * 24)), bytes)
    answers = await cancel_all([*jobs[:21], impostor, *jobs[22:], jobs[30]])
    assert answers[30] != answers.pop()
    assert [n for n, answer in enumerate(answers) if not answer and n != 30] == [20, 21]
    assert await run_all(mq) == [21]


async def test_running_job_is_cancelled_beside_waiting_ones(virtual_cluster, mq):
    jobs, started, ran, stop = await submitted(mq), asyncio.Event(), [], asyncio.Event()

    async def hang(message):
        ran.append(int(message.value))
        started.set()
        await asyncio.sleep(3_600)

    worker = asyncio.ensure_future(mq.run(hang, "t", group="workers", results=True, concurrency=1, stop=stop))
    await started.wait()
    assert all(await cancel_all(jobs[1:]))
    assert all(await cancel_all(jobs[:1]))
    stop.set()
    await worker
    assert (ran, await states_of(jobs)) == ([0], ["cancelled"] * MANY)


async def test_copies_of_dead_letters_are_cancelled(virtual_cluster, mq):
    jobs = await submitted(mq)
    await run_all(mq, lambda message: message.reject())
    await mq.dead_letters("t", group="workers").retry()
    await mq.groups.reset("workers", "t", to="earliest")  # so that each job has two open messages
    assert all(await cancel_all(jobs))
    assert await run_all(mq) == []


async def test_repeated_requests_get_their_first_answers(virtual_cluster, mq):
    jobs, route = await submitted(mq), await route_of(mq._shell, "t")

    async def send(job):
        query = job._located.query
        request = CancelSubmittedJob(route.topic, 0, query.offset, query.token, b"call %d" % query.offset)
        return await ask_for(mq._shell, request, CancelSubmittedJobReply, group=route.groups[0])

    await asyncio.gather(*map(send, jobs))
    await asyncio.gather(*map(send, jobs))
    await mq.groups.reset("workers", "t", to="earliest")
    await asyncio.gather(*map(send, jobs))
    assert await run_all(mq) == list(range(MANY))


async def test_shared_command_does_not_overfill_the_reserve(virtual_cluster, mq, monkeypatch):
    jobs = await submitted(mq)
    monkeypatch.setattr(dedup, "IDS_MAX", 10)
    monkeypatch.setattr(dedup, "RESERVED_MAX", 30)
    answers = await asyncio.gather(*[job.cancel() for job in jobs], return_exceptions=True)
    assert answers.count(True) == 40
    assert await run_all(mq) == [n for n, answer in enumerate(answers) if isinstance(answer, CorgiError)]


@pytest.mark.parametrize("after_s", [0.0005, 0.002, 0.004, 0.008])
async def test_failover_loses_no_answer(virtual_cluster, mq, after_s):
    jobs = await submitted(mq)
    leader = (await mq.topics.describe("t")).partitions[0].leader
    cancelling = cancel_all(jobs[10:])
    await asyncio.sleep(after_s)
    virtual_cluster.nodes.kill(leader)
    assert all(await cancelling)
    assert await run_all(mq) == list(range(10))
