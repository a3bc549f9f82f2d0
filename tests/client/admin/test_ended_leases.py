"""A timed lease that has ended holds nothing back, also under the next leader."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial

import pytest
from steering_support import G, fail_over, offsets_in, topic_with

import corgi
from corgi import Verdict
from corgi.broker.queues.led_partitions import RETURN_S, START_WEIGHT, LedPartitions
from corgi.broker.service.steps import STEP, STEPS_PER_TURN
from corgi.client.admin.queues import purge_with_leases

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3)]


async def next_values(mq, topic):
    return [one.message.value for one in await mq.leases.receive(topic, wait="10s", **G)]


async def lose_worker_and_nodes(cluster, topic):
    client = await corgi.connect(cluster.servers)
    worker = asyncio.create_task(client.run(lambda _: None, topic, **G))
    await asyncio.sleep(1)
    for node in cluster.nodes.up():
        cluster.nodes.kill(node)
    client._shell.kill()
    worker.cancel()
    await asyncio.gather(worker, client.close(), return_exceptions=True)


@pytest.mark.parametrize("action", ["ack", "reject"])
async def test_poll_for_one_job_follows_a_restored_lease(mq, name, virtual_cluster, action):
    await topic_with(mq, name, ("a", b"first"), priorities=3)
    [leased] = await mq.leases.receive(name, lease="1h", **G)
    await fail_over(virtual_cluster, mq, name)
    assert await mq.leases.settle(name, [Verdict(leased.receipt, action)]) == [None]
    await mq.publish(name, b"second", key="b")
    assert await next_values(mq, name) == [b"second"]


async def test_poll_for_one_job_sees_a_new_urgent_job(mq, name):
    await topic_with(mq, name, ("a", b"usual"), ("b", b"usual"), priorities=3)
    assert await next_values(mq, name) == [b"usual"]
    await mq.publish(name, b"urgent", key="c", priority=2)
    await asyncio.sleep(1)
    assert await next_values(mq, name) == [b"urgent"]


@pytest.mark.parametrize("consumer", ["poll", "worker"])
async def test_returning_consumer_sees_an_urgent_job_behind_a_burst(mq, name, monkeypatch, consumer):
    monkeypatch.setattr("corgi.broker.queues.dispatch.scanner.SCAN_STEP", 4)
    await topic_with(mq, name, ("a", b"usual"), priorities=3)
    assert await next_values(mq, name) == [b"usual"]
    await asyncio.gather(*[mq.publish(name, b"usual", key=str(number)) for number in range(40)])
    await mq.publish(name, b"urgent", key="c", priority=2)
    if consumer == "poll":
        assert await next_values(mq, name) == [b"urgent"]
        return
    async with mq.receiver(name, prefetch=1, **G) as receiver:
        assert [message.value for message in await receiver.receive(1)] == [b"urgent"]


@pytest.mark.parametrize("action", ["ack", "retry", "reject"])
@pytest.mark.parametrize("removal", ["cancel", "purge", "trim"])
async def test_ended_lease_of_a_removed_job_is_not_restored(mq, name, virtual_cluster, removal, action):
    await topic_with(mq, name, ("a", b"first"))
    [leased] = await mq.leases.receive(name, lease="1h", **G)
    if removal == "cancel":
        await mq.jobs.cancel(f"{name}/0@0", **G)
    elif removal == "purge":
        await mq.queues.purge_all(name, **G)
    else:
        await mq.topics.trim(name, before={0: 1})
    await mq.leases.settle(name, [Verdict(leased.receipt, action)])
    await fail_over(virtual_cluster, mq, name)
    await mq.publish(name, b"second", key="a")
    assert await next_values(mq, name) == [b"second"]
    assert await offsets_in(mq, name, "running") == [1]


async def test_purge_with_leases_ends_the_lease_of_a_cancelled_job(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"cancelled"), ("a", b"purged"))
    await mq.leases.receive(name, lease="1h", **G)
    await mq.jobs.cancel(f"{name}/0@0", **G)
    await purge_with_leases(mq.queues, name, "g")
    await fail_over(virtual_cluster, mq, name)
    await mq.publish(name, b"next", key="a")
    assert await next_values(mq, name) == [b"next"]


@pytest.mark.parametrize(("attempts", "dead"), [(1, 1), (2, 0)])
@pytest.mark.parametrize("lease", ["100ms", "10s"])
async def test_restored_lease_keeps_its_attempt_limit(mq, name, virtual_cluster, lease, attempts, dead):
    await topic_with(mq, name, ("a", b"job"))
    [leased] = await mq.leases.receive(name, attempts=attempts, **G)
    await mq.leases.extend(name, leased.receipt, lease)
    await fail_over(virtual_cluster, mq, name)
    await asyncio.sleep(20)
    assert (await mq.queues.stats(name, **G)).dead == dead


async def test_last_attempt_that_expires_during_an_outage_is_dead(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"job"))
    await mq.leases.receive(name, attempts=1, lease="5s", **G)
    virtual_cluster.outage(10)
    await asyncio.sleep(30)
    assert (await mq.queues.stats(name, **G)).dead == 1


async def test_last_attempt_is_dead_after_its_dispatcher_was_rebuilt(mq, name, virtual_cluster, monkeypatch):
    await topic_with(mq, name, ("a", b"job"))
    await mq.leases.receive(name, attempts=1, lease="10s", **G)
    with monkeypatch.context() as patch:
        patch.setattr(LedPartitions, "_check_standbys", LedPartitions.discard)
        await asyncio.sleep(1)
    await asyncio.sleep(20)
    assert f"{name}.dead.g" in [topic.name for topic in await mq.topics.list()]


async def test_session_of_a_worker_that_died_with_its_leader_ends(mq, name, virtual_cluster):
    await topic_with(mq, name, ("a", b"job"))
    await lose_worker_and_nodes(virtual_cluster, name)
    virtual_cluster.nodes.start_all()
    await asyncio.sleep(RETURN_S + 15)
    await mq.groups.delete("g")
    assert await mq.groups.list() == []


@pytest.mark.parametrize("request_", ["list", "poll", "delete"])
async def test_request_starts_the_timeout_of_a_worker_that_died_with_its_leader(mq, name, virtual_cluster, request_):
    requests = {
        "list": partial(mq.jobs.list, name, state="retrying", **G),
        "poll": partial(mq.leases.receive, name, wait="1s", **G),
        "delete": partial(mq.groups.delete, "g"),
    }
    await topic_with(mq, name, ("a", b"job"))
    await lose_worker_and_nodes(virtual_cluster, name)
    virtual_cluster.nodes.start_all()
    await asyncio.sleep(5)
    with suppress(corgi.CorgiError):
        await requests[request_]()
    await asyncio.sleep(12)
    await mq.groups.delete("g")
    assert await mq.groups.list() == []


@pytest.mark.parametrize("key", ["a", None])
@pytest.mark.parametrize("attempts", [1, 3])
async def test_only_worker_finishes_its_job_after_its_session_ended_at_a_new_leader(
    mq, name, virtual_cluster, key, attempts
):
    await mq.topics.create(name, queues=True, keyless=True)
    await mq.publish(name, b"first", key=key)
    async with mq.receiver(name, attempts=attempts, **G) as messages:
        first = await anext(messages)
        await asyncio.sleep(1)
        virtual_cluster.outage()
        virtual_cluster.stall(RETURN_S + 20)
        first.ack()
        await mq.publish(name, b"second", key=key)
        assert (await anext(messages)).value == b"second"
    assert (await mq.queues.stats(name, **G)).dead == 0


@pytest.mark.virtual_cluster(nodes=1, groups=1)
async def test_new_leader_starts_the_timeouts_of_many_partitions_in_steps(mq, name, virtual_cluster, monkeypatch):
    partitions = 4 * STEPS_PER_TURN * STEP // START_WEIGHT
    await mq.topics.create(name, queues=True, partitions=partitions)
    await lose_worker_and_nodes(virtual_cluster, name)
    starts_by_event = Counter()
    start_timeouts = LedPartitions._start_timeouts

    def count(*arguments, **options):
        starts_by_event[virtual_cluster.world.events] += 1
        start_timeouts(*arguments, **options)

    monkeypatch.setattr(LedPartitions, "_start_timeouts", count)
    virtual_cluster.nodes.start_all()
    await asyncio.sleep(5)
    assert starts_by_event.total() == partitions
    assert max(starts_by_event.values()) <= partitions // 2


@pytest.mark.parametrize(
    "background_work",
    [
        "none",
        "queue limit",
        "last attempt",
        "filter",
        pytest.param("replayed deletion", marks=pytest.mark.virtual_cluster(nodes=1)),
    ],
)
async def test_jobs_run_once_if_workers_reach_a_restarted_cluster_late(mq, name, virtual_cluster, background_work):
    async def handle(message):
        starts[message.value] += 1
        await asyncio.sleep(60)

    starts, nodes = Counter(), list(virtual_cluster.nodes.up())
    await topic_with(mq, name, **({"queue_messages_max": 1_000} if background_work == "queue limit" else {}))
    if background_work == "last attempt":
        await mq.publish(name, "leased", key="leased")
        assert await mq.leases.receive(name, attempts=1, lease="1h", **G)
    if background_work == "filter":
        await mq.groups.set_filter("g", name, {"type": ["paid"]})
    clients = [await corgi.connect(virtual_cluster.servers) for _ in range(6)]
    workers = [asyncio.create_task(client.run(handle, name, concurrency=4, **G)) for client in clients]
    await asyncio.sleep(1)
    for number in range(6):
        await mq.publish(name, str(number), headers={"type": "paid"})
    if background_work == "replayed deletion":
        with pytest.raises(corgi.CorgiError, match="still has workers"):
            await mq.groups.delete("g")
    await asyncio.sleep(3)
    for node in nodes:
        virtual_cluster.nodes.kill(node)
    virtual_cluster._connections.unreachable.update(nodes)
    virtual_cluster.nodes.start_all()
    await asyncio.sleep(15)
    virtual_cluster.heal()
    await asyncio.sleep(20)
    for worker in workers:
        worker.cancel()
    await asyncio.gather(*workers, return_exceptions=True)
    assert list(starts.values()) == [1] * 6
