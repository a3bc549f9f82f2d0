"""Old messages in object storage: readers notice nothing, and the store holds what the indexes refer to."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from object_support import (  # noqa: F401 - two are fixtures
    MESSAGES,
    OBJECT_BYTES,
    connected_client,
    finding_codes,
    first_values,
    history,
    in_store,
    nodes,
    offloaded,
    place,
    publish,
    referenced,
    shared_bucket,
    stored,
    sweep_now,
)

import corgi
from corgi.base.batches.objects import slot_in
from corgi.broker.paxos_groups import object_cache
from corgi.client.admin.health import check_health
from corgi.client.transport.requests import ask_for
from corgi.lab.sim.object_store import Bucket
from corgi.wire.messages import Fetch, FetchReply
from waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3, groups=2, object_bytes=OBJECT_BYTES)]


async def test_reads_seeks_searches_and_traces_stay_the_same_through_failovers(mq, virtual_cluster):
    await mq.topics.create("log", partitions=1)
    await publish(mq, pause_s=0.004)
    times = [datetime.fromtimestamp(timestamp / 1000, UTC) for *_, timestamp in (await stored(mq))[::13]]

    async def observe():
        traces = await mq.trace("log", key="k2", since=times[2], until=times[8]) + await mq.trace("log", at=(0, 20))
        return (
            await stored(mq),
            await stored(mq, {0: 37}),
            [await mq.topics.offsets("log", time) for time in times],
            [one.offset for one in (await mq.search("log", key="k3", limit=1000)).items],
            [(trace.message.offset, trace.events) for trace in traces],
        )

    before = await observe()
    assert all(before)
    await offloaded(mq, virtual_cluster)
    assert await observe() == before
    for number in virtual_cluster.nodes.members:
        virtual_cluster.nodes.kill(number)
        assert await observe() == before
        virtual_cluster.nodes.start(number)
        await asyncio.sleep(3)


async def test_subscriber_misses_nothing_while_its_messages_move(mq, virtual_cluster):
    await mq.topics.create("log", partitions=1)
    await publish(mq)
    received = []
    async for message in mq.subscribe("log", start="earliest", prefetch_bytes=200):
        received.append(message.offset)
        if len(received) == 40:
            await offloaded(mq, virtual_cluster)
        if len(received) == MESSAGES:
            break
    assert received == list(range(MESSAGES))


async def test_workers_take_a_backlog_from_the_store_in_the_order_of_each_key(mq, virtual_cluster):
    await mq.topics.create("log", partitions=1, queues=True)
    await publish(mq)
    await offloaded(mq, virtual_cluster)
    leader, _ = place(virtual_cluster)
    virtual_cluster.nodes.kill(leader.options.node)
    seen = {}

    async def handle(message):
        seen.setdefault(message.key, []).append(int(message.value))

    worker = asyncio.create_task(mq.run(handle, "log", group="app", start="earliest"))
    await eventually(lambda: sum(map(len, seen.values())) >= MESSAGES)
    worker.cancel()
    assert sorted(seen.values()) == [list(range(first, MESSAGES, 7)) for first in range(7)]


async def test_only_the_excess_over_the_local_size_moves(mq, virtual_cluster):
    await mq.topics.create("log", partitions=1, local_retention_bytes=3 * OBJECT_BYTES)
    await publish(mq)
    await asyncio.sleep(10)
    _, log = place(virtual_cluster)
    assert log.remote_bytes
    assert 2.9 * OBJECT_BYTES < log.bytes - log.remote_bytes < 4.1 * OBJECT_BYTES


async def test_messages_stay_local_until_they_reach_the_local_age(mq, bucket):
    await mq.topics.create("log", partitions=1, local_retention_ms=20_000)
    await publish(mq)
    await asyncio.sleep(15)
    assert in_store(bucket) == []
    await eventually(lambda: in_store(bucket))


async def test_replay_downloads_each_object_once_and_an_idle_topic_causes_no_requests(mq, virtual_cluster, bucket):
    messages = await history(mq, virtual_cluster, 500)
    assert len(in_store(bucket)) > 2 * object_cache.CACHED_OBJECTS
    await asyncio.sleep(10)
    bucket.requests.clear()
    assert await stored(mq) == messages
    assert bucket.requests["get"] < 1.5 * len(in_store(bucket))
    requests = []
    bucket.on_request = lambda _, kind, name: requests.append((virtual_cluster.now, kind, name))
    await asyncio.sleep(120)
    assert requests == []


@pytest.mark.parametrize("fault", [{"failing": 1.0}, {"full": True}, {"latency_s": 60.0}], ids=["down", "full", "slow"])
async def test_bad_store_delays_no_publish_and_no_recent_read(mq, virtual_cluster, bucket, fault):
    messages = await history(mq, virtual_cluster)
    vars(bucket).update(fault)
    replay = asyncio.create_task(first_values(mq, MESSAGES))
    await asyncio.sleep(1)
    began = virtual_cluster.now
    await publish(mq)
    recent = await stored(mq, {0: MESSAGES})
    assert len(recent) == MESSAGES
    assert virtual_cluster.now - began < 3
    await asyncio.sleep(3)
    leader, _ = place(virtual_cluster)
    assert leader.services.offloading.gauges()["upload_lag_bytes"] > 5 * OBJECT_BYTES
    assert "latency_s" in fault or await finding_codes(mq) == {"object-store-failing"}
    bucket.heal()
    assert await replay == [value for _, _, value, _ in messages]
    await asyncio.sleep(120)
    assert await stored(mq) == messages + recent
    assert leader.services.offloading.gauges()["upload_lag_bytes"] == 0
    assert await finding_codes(mq) == set()
    sweep_now(virtual_cluster)  # an upload that had timed out may have arrived after its deletion
    await eventually(lambda: in_store(bucket) == referenced(virtual_cluster))


async def test_trim_retention_and_deletion_remove_objects(mq, virtual_cluster, bucket):
    messages = await history(mq, virtual_cluster)
    count = len(in_store(bucket))
    await mq.topics.trim("log", {0: 50})
    await eventually(lambda: len(in_store(bucket)) < count and in_store(bucket) == referenced(virtual_cluster))
    assert await stored(mq) == messages[50:]
    await mq.topics.alter("log", retention_bytes=2 * OBJECT_BYTES)
    await eventually(lambda: len(in_store(bucket)) <= 3 and in_store(bucket) == referenced(virtual_cluster))
    rest = await stored(mq)
    assert rest == messages[-len(rest) :]
    await mq.topics.delete("log")
    await eventually(lambda: not in_store(bucket))


async def test_next_leader_deletes_what_the_previous_one_could_not(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    leader, _ = place(virtual_cluster)
    bucket.failing = 1.0
    await mq.topics.delete("log")
    await asyncio.sleep(3)
    virtual_cluster.nodes.kill(leader.options.node)
    assert in_store(bucket)
    bucket.heal()
    await eventually(lambda: not in_store(bucket))


async def test_upload_of_a_leader_that_died_before_the_commit_is_swept(mq, virtual_cluster, bucket, monkeypatch):
    await mq.topics.create("log", partitions=1)
    await publish(mq)
    messages = await stored(mq)
    leader, _ = place(virtual_cluster)

    def put_and_kill(name, content):
        Bucket.put(bucket, name, content)
        if slot_in(name):
            monkeypatch.undo()
            virtual_cluster.nodes.kill(leader.options.node)

    monkeypatch.setattr(bucket, "put", put_and_kill)
    await mq.topics.alter("log", local_retention_ms=0)
    await eventually(lambda: in_store(bucket))
    orphan = in_store(bucket)[0]
    await offloaded(mq, virtual_cluster)
    await eventually(lambda: in_store(bucket) == referenced(virtual_cluster))
    assert orphan not in in_store(bucket)
    assert await stored(mq) == messages


async def test_turning_it_off_keeps_the_objects_readable_and_new_messages_local(mq, virtual_cluster, bucket):
    messages = await history(mq, virtual_cluster)
    await mq.topics.alter("log", local_retention_ms=None)
    objects = in_store(bucket)
    await publish(mq)
    await asyncio.sleep(20)
    assert in_store(bucket) == objects
    found = await stored(mq)
    assert (found[:MESSAGES], len(found)) == (messages, 2 * MESSAGES)


async def test_topic_can_be_compacted_after_it_was_turned_off(mq, virtual_cluster, bucket):
    messages = await history(mq, virtual_cluster)
    await mq.topics.alter("log", local_retention_ms=None, cleanup="compact", max_compaction_lag_ms=1_000)
    await eventually(lambda: len(in_store(bucket)) <= 1)
    assert (await stored(mq))[-7:] == messages[-7:]


@pytest.mark.parametrize(
    "other", [{"cleanup": "compact"}, {"cleanup": "settled", "queues": True, "cleanup_groups": "app"}]
)
async def test_topic_that_removes_records_refuses_a_local_retention(mq, other):
    with pytest.raises(corgi.CorgiError, match="cannot use object storage"):
        await mq.topics.create("log", local_retention_ms=0, **other)


@pytest.mark.virtual_cluster(nodes=1)
async def test_cluster_without_a_store_refuses_a_local_retention(mq):
    with pytest.raises(corgi.CorgiError, match="needs the setting object_store"):
        await mq.topics.create("log", local_retention_ms=0)
    await mq.topics.create("log", local_retention_ms=-1)
    with pytest.raises(corgi.CorgiError, match="needs the setting object_store"):
        await mq.topics.alter("log", local_retention_bytes=1)


async def test_nothing_is_uploaded_while_a_replica_uses_another_store(mq, virtual_cluster, bucket):
    await mq.topics.create("log", partitions=1)
    await publish(mq)
    await asyncio.sleep(3)
    leader, _ = place(virtual_cluster)
    other = next(node for node in virtual_cluster.nodes.members if node != leader.options.node)
    marker = next(name for name in bucket.objects if name.endswith(f"/nodes/{other}"))
    del bucket.objects[marker]
    await mq.topics.alter("log", local_retention_ms=0)
    await asyncio.sleep(10)
    assert in_store(bucket) == []
    for _ in range(40):  # no periodic check clears it
        assert f"node {other} does not use the same object_store" in leader.services.object_storage.problem
        await asyncio.sleep(0.25)
    bucket.objects[marker] = b""
    await eventually(lambda: in_store(bucket))


@pytest.mark.parametrize("queues", [False, True])
async def test_node_with_a_new_disk_copies_no_objects(mq, virtual_cluster, bucket, queues):
    messages = await history(mq, virtual_cluster, queues=queues)
    leader, _ = place(virtual_cluster)
    cluster = virtual_cluster.nodes
    replaced = next(node for node in cluster.members if node != leader.options.node)
    bucket.sent_bytes = 0
    cluster.kill(replaced)
    cluster.wipe(replaced)
    cluster.start(replaced)
    await eventually(lambda: cluster.trusted(replaced))
    await asyncio.sleep(5)
    assert bucket.sent_bytes < 200  # the ownership record
    cluster.kill(leader.options.node)
    assert await stored(mq) == messages


async def test_chunks_of_single_messages_become_objects(mq, virtual_cluster):
    for node in nodes(virtual_cluster):
        node.options = replace(node.options, chunking_bytes=700, chunking_batches_min=4)
    await mq.topics.create("log", partitions=1, local_retention_bytes=OBJECT_BYTES)
    await publish(mq, pause_s=0.05)
    await offloaded(mq, virtual_cluster)
    assert [int(value) for _, _, value, _ in await stored(mq)] == list(range(MESSAGES))


async def test_status_counts_local_and_remote_bytes_once(mq, virtual_cluster):
    await history(mq, virtual_cluster)
    _, log = place(virtual_cluster)
    (report,) = [node["object_storage"] for node in (await check_health(mq))["nodes"] if node["object_storage"]]
    assert (report["local_bytes"], report["remote_bytes"]) == (log.bytes - log.remote_bytes, log.remote_bytes)
    assert (report["lag_bytes"], report["lag_s"], report["failing"]) == (0, 0, False)


async def test_object_that_is_deleted_during_its_download_is_no_loss(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    bucket.latency_s = 10.0
    replay = asyncio.create_task(stored(mq))
    await asyncio.sleep(0.5)
    bucket.heal()
    await mq.topics.trim("log", {0: MESSAGES - 1})
    await asyncio.gather(replay, asyncio.sleep(30), return_exceptions=True)
    assert await finding_codes(mq) == set()


@pytest.mark.parametrize("already_there", [True, False])
async def test_fetch_returns_recent_messages_while_another_part_waits(mq, virtual_cluster, bucket, already_there):
    await history(mq, virtual_cluster)
    leader, log = place(virtual_cluster)
    bucket.failing = 1.0
    parts = ((log.topic, 0, 0, 10_000), (log.topic, 0, MESSAGES - already_there, 10_000))
    group = leader.meta.topics.by_name["log"].first
    fetching = asyncio.create_task(ask_for(mq._shell, Fetch(5_000, 1, 20_000, parts, False), FetchReply, group=group))
    await asyncio.sleep(1)
    assert fetching.done() == already_there
    await mq.publish("log", b"recent")
    await asyncio.sleep(0.1)
    assert [len(lengths) for *_, lengths in fetching.result().partitions] == [0, 1]
