"""Continuing from a replica of the object store that lacks the last uploads."""

import asyncio

import pytest
from object_support import (  # noqa: F401 - two are fixtures
    MESSAGES,
    OBJECT_BYTES,
    accept_loss,
    change,
    connected_client,
    finding_codes,
    history,
    in_store,
    offloaded,
    place,
    publish,
    record_name,
    referenced,
    report,
    restart_all,
    shared_bucket,
    stored,
    verified,
)

import corgi
from corgi.base.errors import IN_DOUBT_CODES
from corgi.broker.objects.custody import ROUND_S
from corgi.broker.objects.evidence import Record
from corgi.client.admin.object_store import describe_store, fail_over_store, misplaced
from corgi.lab.sim.object_store import LOCATION, Contents
from corgi.wire.store_messages import StoreAction
from waiting import eventually

MOVED = "/moved"
REPLICA = "/replica"
THREE_NODES = pytest.mark.virtual_cluster(nodes=3, groups=2, object_bytes=OBJECT_BYTES)

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=1, groups=2, object_bytes=OBJECT_BYTES)]


@pytest.fixture
def replica(virtual_cluster):
    return virtual_cluster.nodes.bucket_at(REPLICA)


async def all_in(mq, location):
    return not misplaced(await describe_store(mq._shell), location)


async def outrun(mq, cluster, store, replica):
    """Replicate the store, and then upload more under a renewed ownership record. Return all messages."""
    replica.objects.update(store.objects)
    await asyncio.sleep(ROUND_S + 10)
    await publish(mq)
    await offloaded(mq, cluster)
    assert not replica.objects.items() <= store.objects.items(), "no record was renewed"
    return await stored(mq)


@pytest.mark.parametrize(
    ("location", "loss"),
    [(LOCATION, "failing"), (MOVED, "hung"), pytest.param(MOVED, "empty", marks=THREE_NODES)],
)
async def test_cluster_continues_from_a_replica_that_lags(mq, virtual_cluster, replica, location, loss):
    await history(mq, virtual_cluster)
    if location != LOCATION:
        await change(mq, virtual_cluster, StoreAction.MOVE, location=location)
        await eventually(lambda: all_in(mq, location))
    store = virtual_cluster.nodes.bucket_at(location)
    messages = await outrun(mq, virtual_cluster, store, replica)
    lacking = set(in_store(store)) - set(in_store(replica))
    store.objects.clear()
    store.failing = float(loss == "failing")
    store.hung = {"/"} if loss == "hung" else set()
    await restart_all(virtual_cluster)

    for _ in range(2):  # it may be repeated
        assert await fail_over_store(mq._shell, REPLICA) == (len(in_store(replica)), len(lacking))
    bad = (await verified(mq, virtual_cluster)).bad
    assert {(one.slot, one.state) for one in bad} == {(slot, "missing") for slot in lacking}
    await accept_loss(mq, virtual_cluster)
    await publish(mq)
    await offloaded(mq, virtual_cluster)
    await restart_all(virtual_cluster)

    subscription = mq.subscribe("log", start="earliest")
    assert [(await anext(subscription)).offset for _ in range(bad[0].first)] == list(range(bad[0].first))
    later = await stored(mq, {0: bad[-1].last + 1})
    assert (later[0], later[-1][0]) == (messages[bad[-1].last + 1], 3 * MESSAGES - 1)
    assert await all_in(mq, REPLICA)
    assert await finding_codes(mq) == {"offsets-lost"}


async def test_replica_may_take_the_name_of_the_store(mq, virtual_cluster, bucket, replica):
    await history(mq, virtual_cluster)
    messages = await outrun(mq, virtual_cluster, bucket, replica)
    late = {name: content for name, content in bucket.objects.items() if name not in replica.objects}
    bucket.objects = dict(replica.objects)
    assert (await fail_over_store(mq._shell, LOCATION)).absent == len(late)
    bucket.objects.update(late)  # nothing was declared lost, so putting them back is enough
    assert (await verified(mq, virtual_cluster, checksums=True)).bad == ()
    assert await stored(mq) == messages
    assert await all_in(mq, LOCATION)


@THREE_NODES
async def test_objects_that_the_old_store_still_has_are_copied(mq, virtual_cluster, bucket, replica):
    await history(mq, virtual_cluster)
    await outrun(mq, virtual_cluster, bucket, replica)
    replica.latency_s = 0.2
    load = asyncio.create_task(publish(mq, pause_s=0.05))
    failing_over = asyncio.create_task(fail_over_store(mq._shell, REPLICA))
    count = len(in_store(replica))
    await eventually(lambda: len(in_store(replica)) > count)
    virtual_cluster.nodes.kill(leader := place(virtual_cluster)[0].options.node)
    virtual_cluster.nodes.start(leader)
    assert (await failing_over).absent == 0
    await load
    bucket.objects.clear()
    await restart_all(virtual_cluster)
    assert len(await stored(mq)) == 3 * MESSAGES


async def test_location_without_the_objects_is_used_only_by_force(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    bucket.failing = 1.0
    with pytest.raises(corgi.CorgiError, match="no replica of its store"):
        await fail_over_store(mq._shell, REPLICA)
    assert (await report(mq, virtual_cluster)).target == LOCATION
    assert await fail_over_store(mq._shell, REPLICA, force=True) == (0, len(referenced(virtual_cluster)))


@pytest.mark.parametrize("fault", ["of another copy", "the store itself"])
async def test_unsuitable_replica_is_refused_before_any_change(mq, virtual_cluster, bucket, replica, fault):
    await history(mq, virtual_cluster)
    replica.objects.update(bucket.objects)
    replica.objects[record_name(bucket)] = Record.of(1_000, "c" * 32).content
    if fault == "the store itself":
        virtual_cluster.nodes.buckets["/alias"] = bucket
    with pytest.raises(corgi.CorgiError) as raised:
        await fail_over_store(mq._shell, "/alias" if fault == "the store itself" else REPLICA, force=True)
    assert raised.value.code == "invalid-argument"
    assert (await report(mq, virtual_cluster)).target == LOCATION


@THREE_NODES
async def test_fail_over_waits_for_a_node_that_lacks_the_replica(mq, virtual_cluster, bucket, replica):
    await history(mq, virtual_cluster)
    replica.objects.update({name: content for name, content in bucket.objects.items() if "/nodes/" not in name})
    bucket.failing = 1.0
    other = next(node for node in virtual_cluster.nodes.members if node != place(virtual_cluster)[0].options.node)
    replica.mounted[other] = Contents(replica.now_ms)
    with pytest.raises(corgi.CorgiError) as raised:
        await fail_over_store(mq._shell, REPLICA)
    assert (await report(mq, virtual_cluster)).location == LOCATION
    assert (await report(mq, virtual_cluster)).target == REPLICA
    assert raised.value.in_doubt
    assert raised.value.code in IN_DOUBT_CODES
    replica.heal()
    await restart_all(virtual_cluster)
    assert (await fail_over_store(mq._shell, REPLICA)).absent == 0


async def test_problem_of_the_old_store_ends_with_the_failover(mq, virtual_cluster, bucket, replica):
    await history(mq, virtual_cluster)
    replica.objects.update(bucket.objects)
    bucket.objects.clear()
    probe = place(virtual_cluster)[0].services.object_storage.probe
    probe.soon()
    await eventually(lambda: probe.problem)
    await fail_over_store(mq._shell, REPLICA)
    assert not (await report(mq, virtual_cluster)).problem
