"""The object store's owner: nothing is committed or deleted without proof."""

import asyncio

import pytest
from object_support import (  # noqa: F401 - two are fixtures
    MESSAGES,
    OBJECT_BYTES,
    change,
    connected_client,
    finding_codes,
    group_of,
    history,
    in_store,
    nodes,
    offloaded,
    place,
    publish,
    record_name,
    referenced,
    report,
    restart_all,
    shared_bucket,
    stored,
    sweep_now,
    verified,
)

import corgi
from corgi.base.batches.objects import FIRST_OWNED_SERIAL, object_slot
from corgi.broker.objects.cleanup import ORPHAN_HOLDS
from corgi.broker.objects.custody import CHECK_S
from corgi.broker.objects.evidence import Record
from corgi.lab.sim.object_store import Contents
from corgi.wire.store_messages import StoreAction
from waiting import eventually

HOLD_S = 40.0
ONE_NODE = {"nodes": 1, "groups": 1, "object_bytes": OBJECT_BYTES}

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(**ONE_NODE)]


def displace(bucket):
    """Renew the record as another copy of the cluster would."""
    name = record_name(bucket)
    bucket.objects[name] = Record.of(Record.decode(bucket.objects[name]).version + 5, "c" * 32).content


def add_stranger(bucket, slot):
    """Store an object that this cluster's log does not know, long ago."""
    name = f"{min(bucket.numbered().values()).rpartition('/')[0]}/{slot:016x}"
    bucket.objects[name] = b"of another copy"
    return name


@pytest.mark.parametrize("restarts", [False, True])
async def test_messages_stay_on_the_disk_while_the_mount_is_gone(mq, virtual_cluster, bucket, restarts):
    messages = await history(mq, virtual_cluster)
    objects = referenced(virtual_cluster)
    bucket.mounted[1] = Contents(bucket.now_ms)
    if restarts:
        await restart_all(virtual_cluster)
    await publish(mq)
    await asyncio.sleep(20)
    assert referenced(virtual_cluster) == objects
    assert await finding_codes(mq) == {"object-store-failing"}
    assert "check its mount" in (await report(mq, virtual_cluster)).problem
    bucket.heal()
    await offloaded(mq, virtual_cluster)
    found = await stored(mq)
    assert (found[:MESSAGES], len(found)) == (messages, 2 * MESSAGES)
    assert await finding_codes(mq) == set()


async def test_upload_during_a_moment_without_the_mount_is_not_committed(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    objects = referenced(virtual_cluster)
    bucket.blinking = 1.0
    await publish(mq)
    await asyncio.sleep(20)
    assert referenced(virtual_cluster) == objects


@pytest.mark.virtual_cluster(nodes=1, groups=2, object_bytes=OBJECT_BYTES)
async def test_first_upload_of_a_group_needs_the_store_of_the_others(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    below = bucket.mounted[1] = Contents(bucket.now_ms)
    below.objects = {name: b"" for name in bucket.objects if "/nodes/" in name}  # from a start before the mount
    for other in "abcdef":
        await mq.topics.create(other, partitions=1, local_retention_ms=0)
        if group_of(virtual_cluster, other) != group_of(virtual_cluster):
            break
    assert group_of(virtual_cluster, other) != group_of(virtual_cluster)
    await publish(mq, topic=other)
    await asyncio.sleep(20)
    assert referenced(virtual_cluster, other) == []
    bucket.heal()
    await offloaded(mq, virtual_cluster, other)


async def test_old_copy_of_the_store_gets_no_uploads(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    old = bucket.copy()
    await asyncio.sleep(70)
    await publish(mq)
    await offloaded(mq, virtual_cluster)
    objects = referenced(virtual_cluster)
    bucket.mounted[1] = old
    await publish(mq)
    await asyncio.sleep(20)
    assert referenced(virtual_cluster) == objects
    assert (await report(mq, virtual_cluster)).standing == "stale"
    with pytest.raises(corgi.CorgiError, match=r"lacks \d+ objects"):
        await change(mq, virtual_cluster, StoreAction.TAKE_OVER)


async def test_verification_that_meets_a_displacement_reports_it(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    await asyncio.sleep(10)
    displace(bucket)
    assert "another copy" in (await verified(mq, virtual_cluster)).problem


async def test_displaced_cluster_reads_but_neither_uploads_nor_deletes(mq, virtual_cluster, bucket):
    messages = await history(mq, virtual_cluster)
    displace(bucket)
    needed = dict(bucket.objects)
    add_stranger(bucket, object_slot(0, FIRST_OWNED_SERIAL))
    await mq.topics.trim("log", {0: 50})
    await publish(mq)
    sweep_now(virtual_cluster)
    await asyncio.sleep(30)
    assert needed.items() < bucket.objects.items()
    assert max(referenced(virtual_cluster)) in {slot for (_, slot), name in bucket.numbered().items() if name in needed}
    assert (await stored(mq))[: MESSAGES - 50] == messages[50:]
    assert await finding_codes(mq) == {"object-store-displaced"}
    await change(mq, virtual_cluster, StoreAction.TAKE_OVER)
    await offloaded(mq, virtual_cluster)
    await eventually(lambda: in_store(bucket) == referenced(virtual_cluster))
    assert await finding_codes(mq) == set()


async def test_idle_original_reports_that_a_copy_has_taken_its_store(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    await asyncio.sleep(10)
    displace(bucket)
    await asyncio.sleep(CHECK_S + 5)
    assert await finding_codes(mq) == {"object-store-displaced"}


async def test_detached_copy_uses_its_own_folder_and_leaves_the_original_alone(mq, virtual_cluster, bucket):
    messages = await history(mq, virtual_cluster)
    displace(bucket)
    original = dict(bucket.objects)
    await mq.topics.trim("log", {0: 50})  # these deletions wait for a proof
    await asyncio.sleep(3)
    for _ in range(2):  # the request may be repeated
        await change(mq, virtual_cluster, StoreAction.DETACH, ticket=7)
    await publish(mq)
    await offloaded(mq, virtual_cluster)
    assert (await stored(mq))[: MESSAGES - 50] == messages[50:]
    assert len({name.split("/")[1] for name in bucket.numbered().values()}) == 2
    await mq.topics.delete("log")
    sweep_now(virtual_cluster)
    await asyncio.sleep(20)
    assert original.items() < bucket.objects.items()
    assert set(bucket.numbered().values()) < original.keys()
    assert await finding_codes(mq) == set()


async def test_store_without_the_objects_is_taken_over_only_by_force(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    bucket.objects.clear()
    assert "check its mount" in (await verified(mq, virtual_cluster)).verify_problem
    with pytest.raises(corgi.CorgiError, match="--force"):
        await change(mq, virtual_cluster, StoreAction.TAKE_OVER)
    await asyncio.sleep(5)
    await change(mq, virtual_cluster, StoreAction.TAKE_OVER, force=True)
    assert {one.slot for one in (await verified(mq, virtual_cluster)).bad} == set(referenced(virtual_cluster))
    await publish(mq)
    await eventually(lambda: in_store(bucket))


@pytest.mark.virtual_cluster(**ONE_NODE, object_hold_s=HOLD_S)
async def test_new_process_deletes_only_its_own_uploads_at_first(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    earlier = in_store(bucket)
    await restart_all(virtual_cluster)
    await publish(mq)
    await offloaded(mq, virtual_cluster)
    assert len(in_store(bucket)) > len(earlier)
    await mq.topics.delete("log")
    sweep_now(virtual_cluster)
    await asyncio.sleep(10)
    assert in_store(bucket) == earlier


@pytest.mark.virtual_cluster(**ONE_NODE, object_hold_s=2.0)
async def test_orphan_is_deleted_only_after_its_grace_period(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    name = add_stranger(bucket, object_slot(0, FIRST_OWNED_SERIAL))
    bucket.modified_ms[name] = bucket.now_ms()
    await asyncio.sleep(2.0 * ORPHAN_HOLDS - 5)
    sweep_now(virtual_cluster)
    await asyncio.sleep(4)
    assert name in bucket.objects
    await asyncio.sleep(4)
    sweep_now(virtual_cluster)
    await eventually(lambda: name not in bucket.objects)


async def test_renewal_whose_answer_is_lost_does_not_displace_the_cluster(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    bucket.failing, bucket.unsure = 0.4, 1.0
    await publish(mq, 4 * MESSAGES, pause_s=0.2)
    bucket.heal()
    await offloaded(mq, virtual_cluster)
    _, log = place(virtual_cluster)
    assert log.end == 5 * MESSAGES
    assert (await report(mq, virtual_cluster)).standing == "owned"
