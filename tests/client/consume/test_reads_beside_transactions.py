"""Readers of a job queue whose finished jobs were deleted, while a transaction is open."""

import asyncio
from functools import partial

import pytest

import corgi
from corgi.base.records import encode_batch
from corgi.client.publish.transactions import Identity, Part, TwoPhases
from corgi.client.transport.requests import route_of
from corgi.core.delivery import session
from corgi.core.delivery.reads import Gathered
from waiting import eventually

FINISHED = 10


async def values_of(mq, topic, **options):
    return [message.value async for message in mq.replay(topic, **options)]


async def leave_gap_before_open_transaction(mq):
    """Store an unfinished job, deleted jobs and an uncommitted job. Return the call that commits the last."""
    settings = {"cleanup": "settled", "cleanup_groups": ["workers"], "min_compaction_lag_ms": 0}
    await mq.topics.create("jobs", partitions=1, queues=True, keyless=True, **settings)
    await mq.queues.pause("jobs", group="workers", key="held")
    await mq.publish("jobs", b"unfinished", key="held")
    for _ in range(FINISHED):
        await mq.publish("jobs", b"finished")

    route = await route_of(mq._shell, "jobs")
    batch = encode_batch([(None, b"uncommitted", (), int(mq._shell.wall() * 1000))])
    part = Part(route.topic, 0, route.groups[0], 1, batch)
    steps, identity = TwoPhases(mq._shell), Identity("shop")
    await steps.begin(identity, places=[part.place])
    await steps.store(identity, [part], (), life_s=600.0, timeout_s=10.0)

    leased = await mq.leases.receive("jobs", group="workers", limit=FINISHED, wait="10s")
    await mq.leases.settle("jobs", [corgi.Verdict(job.receipt, "ack") for job in leased])

    async def is_cleaned():
        return await values_of(mq, "jobs", read="uncommitted") == [b"unfinished", b"uncommitted"]

    await eventually(is_cleaned)
    return partial(steps.commit, identity, timeout_s=10.0)


async def test_subscription_passes_deleted_jobs_and_waits_for_the_commit(mq):
    commit = await leave_gap_before_open_transaction(mq)
    async with mq.subscribe("jobs", start="earliest") as messages:
        assert (await anext(messages)).value == b"unfinished"
        following = asyncio.ensure_future(anext(messages))
        await asyncio.sleep(5)
        assert not following.done()
        await commit()
        assert (await following).value == b"uncommitted"


async def test_replay_passes_deleted_jobs_before_an_open_transaction(mq):
    await leave_gap_before_open_transaction(mq)
    assert await values_of(mq, "jobs", end=1 + FINISHED) == [b"unfinished"]
    assert await mq.transactions()


async def test_read_without_progress_closes_only_its_connection(virtual_cluster, mq, monkeypatch):
    await mq.topics.create("events", partitions=1)
    await mq.publish("events", b"first")
    scopes = virtual_cluster.nodes.process_of(1).node.scopes
    bugs = []
    monkeypatch.setattr(scopes, "admit", bugs.append)
    reader = await corgi.connect(virtual_cluster.servers)
    async with reader.subscribe("events", start="earliest") as messages:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                session, "gather_for_reader", lambda _log, _group, offset, **_: Gathered([], [], 0, offset, 0)
            )
            await mq.publish("events", b"second")
            await eventually(lambda: bugs)
            assert (await mq.publish("events", b"third")).offset == 2
        assert [(await anext(messages)).value for _ in range(3)] == [b"first", b"second", b"third"]
    assert "has made no progress" in bugs[0].message
