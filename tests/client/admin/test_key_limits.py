"""Limits that one key has instead of those of its consumer group."""

import asyncio
from collections import Counter

import pytest
from steering_support import G, fail_over, topic_with

import corgi
from corgi import CorgiError, KeyLimits
from corgi.base.jobs import queue_controls

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]
JOBS = [(key, b"job") for key in ("premium", "noisy", "usual") for _ in range(8)]


async def leased_by_key(mq, topic):
    return Counter([one.message.key.decode() for one in await mq.leases.receive(topic, limit=99, lease="1h", **G)])


async def started_in(mq, topic, seconds):
    """Return how many jobs of each key a worker starts."""
    started, stop = Counter(), asyncio.Event()
    asyncio.get_running_loop().call_later(seconds, stop.set)

    async def handle(message):
        started[message.key.decode()] += 1

    await mq.run(handle, topic, stop=stop, **G)
    return started


@pytest.mark.parametrize("priorities", [1, 3])
@pytest.mark.parametrize("general", [1, 2])
async def test_own_concurrency_is_higher_or_lower(mq, name, general, priorities):
    await topic_with(mq, name, *JOBS, priorities=priorities)
    await mq.queues.configure(name, key_concurrency=general, **G)
    await mq.queues.configure(name, key="premium", key_concurrency=5, **G)
    await mq.queues.configure(name, key="noisy", key_concurrency=1, **G)
    assert await leased_by_key(mq, name) == {"premium": 5, "noisy": 1, "usual": general}


async def test_one_worker_runs_a_premium_key_in_parallel_and_the_others_in_order(mq, name):
    await topic_with(mq, name, *JOBS)
    running = Counter()

    async def handle(message):
        running[message.key.decode()] += 1
        await asyncio.Event().wait()

    run = asyncio.create_task(mq.run(handle, name, concurrency=20, **G))
    await asyncio.sleep(1)
    await mq.queues.configure(name, key="premium", key_concurrency=4, **G)
    await asyncio.sleep(1)
    run.cancel()
    await asyncio.wait([run])
    assert running == {"premium": 4, "noisy": 1, "usual": 1}


@pytest.mark.parametrize(("general", "usual"), [(None, 8), ("1/4s", 3)])
async def test_own_rate_is_higher_or_lower(mq, name, general, usual):
    await topic_with(mq, name, *JOBS)
    await mq.queues.configure(name, key_rate=general, **G)
    await mq.queues.configure(name, key="premium", key_rate="10/s", **G)
    await mq.queues.configure(name, key="noisy", key_rate="1/h", **G)
    assert await started_in(mq, name, 10) == {"premium": 8, "noisy": 1, "usual": usual}


async def test_other_changes_do_not_restart_a_keys_rate(mq, name):
    await topic_with(mq, name, *JOBS[8:16])
    await mq.queues.configure(name, key_rate="1/m", **G)
    assert await started_in(mq, name, 2) == {"noisy": 1}
    await mq.queues.configure(name, key="noisy", key_rate="1/h", **G)
    await mq.queues.configure(name, key="premium", key_rate="5/s", **G)
    await mq.queues.configure(name, key_rate=None, **G)
    assert await started_in(mq, name, 2) == {}
    await mq.queues.configure(name, key="noisy", key_rate=None, **G)
    assert await started_in(mq, name, 2) == {"noisy": 7}


async def test_each_limit_changes_alone_in_the_keys_partition(mq, name):
    await mq.topics.create(name, kind="jobs", partitions=3)
    before = await mq.queues.configure(name, key_rate="1/s", **G)
    for key in "dcba":
        await mq.queues.configure(name, key=key, key_concurrency=2, key_rate="5/s", **G)
    await mq.queues.configure(name, key="a", key_rate=None, **G)
    await mq.queues.configure(name, key="b", key_concurrency=None, **G)
    after = await mq.queues.configure(name, key="c", key_concurrency=None, key_rate=None, **G)
    assert after.key_limits == (KeyLimits(b"a", 2, None), KeyLimits(b"b", None, "5/s"), KeyLimits(b"d", 2, "5/s"))
    assert (after.key_concurrency, after.key_rate) == (before.key_concurrency, before.key_rate)


async def test_own_limit_survives_a_failover(virtual_cluster, mq, name):
    await topic_with(mq, name, *JOBS)
    await mq.queues.configure(name, key="premium", key_concurrency=3, **G)
    await fail_over(virtual_cluster, mq, name)
    assert await leased_by_key(mq, name) == {"premium": 3, "noisy": 1, "usual": 1}


async def test_own_limit_survives_a_restart(virtual_cluster, mq, name):
    await topic_with(mq, name, *JOBS)
    await mq.queues.configure(name, key="premium", key_concurrency=3, **G)
    virtual_cluster.outage()
    await asyncio.sleep(5)
    assert await leased_by_key(mq, name) == {"premium": 3, "noisy": 1, "usual": 1}


async def test_own_limit_survives_deploys(mq):
    async def bill() -> None: ...

    for options in ({"key_rate": "1/s"}, {"key_concurrency": 2}, {}):
        app = corgi.App("shop")
        app.job(**options)(bill)
        await app.run(mq, until_idle=True)
        if "key_rate" in options:
            await mq.queues.configure("shop.bill", group="workers", key="premium", key_rate="9/s")
        controls = await mq.queues.controls("shop.bill", group="workers")
        assert controls.key_limits == (KeyLimits(b"premium", None, "9/s"),)
        assert controls.key_rate == options.get("key_rate")


async def test_refusals_change_nothing(mq, name, monkeypatch):
    monkeypatch.setattr(queue_controls, "KEY_LIMITS_MAX", 1)
    await topic_with(mq, name, *JOBS)
    before = await mq.queues.configure(name, key="a", key_rate="1/s", **G)
    for key, limits, text in [
        ("a", {"rate": "1/s"}, "whole consumer group"),
        ("a", {"key_concurrency": 0}, "key_concurrency"),
        ("a", {"key_rate": "fast"}, "key_rate"),
        ("a" * 1_025, {"key_rate": "1/s"}, "1025 bytes"),
        ("b", {"key_rate": "1/s"}, "at most 1 keys"),
    ]:
        with pytest.raises(CorgiError, match=text):
            await mq.queues.configure(name, key=key, **limits, **G)
    assert await mq.queues.controls(name, **G) == before
    await mq.queues.configure(name, key="a", key_rate="2/s", **G)
