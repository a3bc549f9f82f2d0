"""Moving the objects to another location."""

import asyncio

import pytest
from object_support import (  # noqa: F401 - two are fixtures
    MESSAGES,
    OBJECT_BYTES,
    accept_loss,
    change,
    connected_client,
    finding_codes,
    group_of,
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
from corgi.base.batches.objects import slot_in
from corgi.broker.objects.evidence import Record
from corgi.client.admin.object_store import describe_store, misplaced
from corgi.lab.sim.object_store import LOCATION, Contents
from corgi.wire.store_messages import StoreAction
from waiting import eventually

TARGET = "/target"

pytestmark = [
    pytest.mark.long,
    pytest.mark.extended,
    pytest.mark.virtual_cluster(nodes=3, groups=2, object_bytes=OBJECT_BYTES),
]


@pytest.fixture
def target(virtual_cluster):
    return virtual_cluster.nodes.bucket_at(TARGET)


async def moved(mq, location=TARGET):
    async def is_done():
        return {one.location for one in (await describe_store(mq._shell)).values()} == {location}

    await eventually(is_done)


async def test_move_under_load_and_through_a_failover_loses_nothing(mq, virtual_cluster, bucket, target):
    messages = await history(mq, virtual_cluster, 500)
    target.latency_s = 0.1
    load = asyncio.create_task(publish(mq, 500, pause_s=0.02))
    await change(mq, virtual_cluster, StoreAction.MOVE, location=TARGET)
    await eventually(lambda: len(in_store(target)) > 8)
    virtual_cluster.nodes.kill(leader := place(virtual_cluster)[0].options.node)
    virtual_cluster.nodes.start(leader)
    await moved(mq)
    await load
    assert target.requests["put"] < len(in_store(target)) + 15, "objects were copied again"
    bucket.objects.clear()
    await restart_all(virtual_cluster)
    found = await stored(mq)
    assert (found[:500], len(found)) == (messages, 1_000)
    assert (await verified(mq, virtual_cluster, checksums=True)).bad == ()
    assert await finding_codes(mq) == set()
    assert not bucket.objects


async def test_group_that_is_added_after_a_move_never_uploads_to_the_old_location(mq, virtual_cluster, bucket, target):
    await history(mq, virtual_cluster)
    await change(mq, virtual_cluster, StoreAction.MOVE, location=TARGET)
    await moved(mq)
    old = in_store(bucket)
    target.failing = 1.0
    await mq.nodes.set_groups(4)
    await mq.topics.create("wide", partitions=4, local_retention_ms=0)
    await publish(mq, topic="wide")
    await asyncio.sleep(30)
    assert in_store(bucket) == old
    target.heal()
    await eventually(lambda: len({group for group, _ in target.numbered()}) > 2)


async def test_objects_are_misplaced_during_a_move_and_after_its_cancellation(mq, virtual_cluster, bucket, target):
    await history(mq, virtual_cluster)
    assert misplaced(await describe_store(mq._shell)) == []
    target.hung = set(bucket.numbered().values())
    await change(mq, virtual_cluster, StoreAction.MOVE, location=TARGET)
    await asyncio.sleep(10)
    assert misplaced(await describe_store(mq._shell)) == [group_of(virtual_cluster)]
    await change(mq, virtual_cluster, StoreAction.CANCEL_MOVE)
    await moved(mq, LOCATION)
    reports = await describe_store(mq._shell)
    assert (misplaced(reports), misplaced(reports, f"{LOCATION}/")) == ([], [])
    assert misplaced(reports, TARGET) == list(reports)


async def test_damaged_copy_is_not_accepted(mq, virtual_cluster, bucket, target, monkeypatch):
    await history(mq, virtual_cluster)
    put = target.put
    monkeypatch.setattr(target, "put", lambda name, content: put(name, content[::-1] if slot_in(name) else content))
    await change(mq, virtual_cluster, StoreAction.MOVE, location=TARGET)
    await asyncio.sleep(20)
    stuck = await report(mq, virtual_cluster)
    assert (stuck.location, "is damaged" in stuck.move_problem) == (LOCATION, True)
    assert await finding_codes(mq) == {"object-move-failing"}
    monkeypatch.undo()
    await moved(mq)
    assert (await verified(mq, virtual_cluster, checksums=True)).bad == ()


async def test_missing_object_stops_the_move_until_it_is_declared_lost(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    del bucket.objects[sorted(bucket.numbered().values())[1]]
    await change(mq, virtual_cluster, StoreAction.MOVE, location=TARGET)
    await asyncio.sleep(10)
    assert "is missing" in (await report(mq, virtual_cluster)).move_problem
    await accept_loss(mq, virtual_cluster)
    await moved(mq)


async def test_move_waits_for_a_replica_that_lacks_the_target_and_can_be_undone(mq, virtual_cluster, bucket, target):
    messages = await history(mq, virtual_cluster)
    other = next(node for node in virtual_cluster.nodes.members if node != place(virtual_cluster)[0].options.node)
    target.mounted[other] = Contents(target.now_ms)
    await change(mq, virtual_cluster, StoreAction.MOVE, location=TARGET)
    await publish(mq)
    await offloaded(mq, virtual_cluster)
    assert f"node {other} does not use" in (await report(mq, virtual_cluster)).move_problem
    await change(mq, virtual_cluster, StoreAction.CANCEL_MOVE)
    await eventually(lambda: no_group_moves(mq))
    assert (await stored(mq))[:MESSAGES] == messages
    assert in_store(bucket) == referenced(virtual_cluster)
    assert await finding_codes(mq) == set()


async def no_group_moves(mq):
    return not any(one.moving for one in (await describe_store(mq._shell)).values())


async def test_objects_can_move_back(mq, virtual_cluster, bucket, target):
    await history(mq, virtual_cluster)
    await change(mq, virtual_cluster, StoreAction.MOVE, location=TARGET)
    await moved(mq)
    await publish(mq)
    await offloaded(mq, virtual_cluster)
    await change(mq, virtual_cluster, StoreAction.MOVE, location=LOCATION)
    await moved(mq, LOCATION)
    target.objects.clear()
    assert len(await stored(mq)) == 2 * MESSAGES


async def test_copy_of_the_cluster_never_takes_the_target_of_its_original(mq, virtual_cluster, bucket, target):
    await history(mq, virtual_cluster)
    of_original = target.objects[record_name(bucket)] = Record.of(1, "c" * 32).content
    await change(mq, virtual_cluster, StoreAction.MOVE, location=TARGET)
    await asyncio.sleep(20)
    assert "another copy" in (await report(mq, virtual_cluster)).move_problem
    assert (target.objects[record_name(bucket)], in_store(target)) == (of_original, [])


async def test_replicated_store_replaces_one_that_is_gone(mq, virtual_cluster, bucket, target):
    messages = await history(mq, virtual_cluster)
    await asyncio.sleep(10)
    target.objects.update(bucket.objects)
    bucket.failing = 1.0
    await change(mq, virtual_cluster, StoreAction.MOVE, location=TARGET)
    await moved(mq)
    assert await stored(mq) == messages


@pytest.mark.parametrize(
    ("location", "code"),
    [(TARGET, "store-unusable"), *[(name, "invalid-argument") for name in ("relative", "/alias", f"{LOCATION}/inner")]],
)
async def test_unusable_target_is_refused(mq, virtual_cluster, bucket, target, location, code):
    virtual_cluster.nodes.buckets["/alias"] = bucket
    await history(mq, virtual_cluster)
    target.failing = 1.0
    with pytest.raises(corgi.CorgiError) as raised:
        await change(mq, virtual_cluster, StoreAction.MOVE, location=location)
    assert raised.value.code == code
    assert (await report(mq, virtual_cluster)).target == LOCATION
