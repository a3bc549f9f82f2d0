"""Full disks refuse new messages, while consumers and operators can still drain and steer the backlog."""

import asyncio
import re
from unittest import mock

import pytest
from full_cluster import JOB, SETTLED, connect, fill, has_space, nodes, run_worker, until

import corgi
from corgi.base.limits import KIB
from corgi.broker.storage.space_use import SpaceUse
from corgi.client.admin import disk_findings
from corgi.contrib.jobs import Connection
from corgi.contrib.jobs.lifecycle import follow_up_headers, retry_headers
from corgi.contrib.jobs.results import ResultStore
from corgi.contrib.jobs.workers import current_task, publish_task

pytestmark = [
    pytest.mark.long,
    pytest.mark.virtual_cluster(nodes=3, groups=2, segment_bytes=256 * KIB, snapshot_segments=1),
]

LETTER = {"corgi-topic": b"jobs", "corgi-error": b"poison"}


async def test_workers_drain_a_full_disk_and_publishing_resumes(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("jobs", **SETTLED)
    stored = await fill(lambda _: mq.publish("jobs", JOB))
    handled = set()

    async def handle(job):
        handled.add(job.offset)

    run_worker(mq.run(handle, "jobs", group="workers"))
    await until(lambda: len(handled) == stored and has_space(virtual_cluster))
    await mq.publish("jobs", JOB)


@pytest.mark.parametrize(
    ("settings", "options"),
    [({"queues": True, "keyless": True}, {}), ({}, {"start": "earliest"})],
    ids=["queue", "plain"],
)
async def test_dead_letters_are_stored_on_a_full_disk(virtual_cluster, settings, options):
    mq = await connect(virtual_cluster)
    await mq.topics.create("jobs", partitions=1, **settings)
    stored = await fill(lambda _: mq.publish("jobs", JOB))
    handled = set()

    async def handle(job):
        handled.add(job.offset)
        if job.offset < 3:
            raise ValueError("a poison message")

    run_worker(mq.run(handle, "jobs", group="workers", attempts=1, **options))
    await until(lambda: len(handled) == stored)
    await asyncio.sleep(5)
    assert await mq.topics.offsets("jobs.dead.workers") == {0: 3}
    assert not has_space(virtual_cluster)


async def test_results_are_stored_on_a_full_disk(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("jobs", queues=True, keyless=True, partitions=1, results="1h")
    job = await mq.submit("jobs", b"first")
    await fill(lambda _: mq.publish("jobs", JOB))

    async def handle(job):
        return b"done"

    run_worker(mq.run(handle, "jobs", group="workers", results=True))
    assert await job.result(timeout="30s") == b"done"


async def test_only_a_running_task_stores_states_and_next_steps_on_a_full_disk(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("jobs", **SETTLED)
    await mq.topics.create("others", **SETTLED)
    await fill(lambda _: mq.publish("jobs", JOB))
    store = ResultStore("states", 60)
    assert await fill(lambda _: store.put(mq, "task", b"enqueued")) == 0
    current_task.set(object())
    await store.put(mq, "task", b"done")
    await store.delete(mq, "task")
    for topic in ("jobs", "others"):
        await mq.publish(topic, JOB, headers=follow_up_headers("jobs/0@0", topic))
    assert await fill(lambda _: store.put(mq, "task", JOB)) > 10
    await mq.topics.delete("jobs")
    await until(lambda: has_space(virtual_cluster))


@pytest.mark.parametrize(("topic", "options"), [("jobs", {}), ("others", {}), ("others", {"delay": "1h"})])
async def test_fan_out_leaves_space_for_results(virtual_cluster, topic, options):
    mq = await connect(virtual_cluster)
    await mq.topics.create("jobs", **SETTLED)
    await mq.topics.create("others", **SETTLED)
    await fill(lambda _: mq.publish("jobs", JOB))
    headers = follow_up_headers("jobs/0@0", topic)
    assert await fill(lambda _: mq.publish(topic, JOB, headers=headers, **options)) > 0
    assert min(node.disk_space.admitted for node in nodes(virtual_cluster)) == SpaceUse.RESULT  # they took their part
    run_worker(mq.publish(topic, JOB, headers=headers, timeout="1h", **options))
    store = ResultStore("states", 60, follows=True)
    assert await fill(lambda _: store.put(mq, "task", JOB)) > 5


async def test_waiting_next_step_does_not_delay_its_clients_retries(virtual_cluster, monkeypatch):
    async def send_retry():
        current_task.set(mock.Mock(topic="jobs", partition=0, offset=0, cancelled=False, header={"id": b"1"}.get))
        await publish_task(connection, "jobs", b"retry", headers={"id": b"1"})

    monkeypatch.setattr("corgi.contrib.jobs.connection.may_connect_again", mock.AsyncMock(return_value=False))
    connection = Connection(virtual_cluster.servers, {})
    mq, other = await connection.client(), await connect(virtual_cluster)
    await mq.topics.create("jobs", **SETTLED)
    await mq.topics.create("filler", partitions=1)
    await fill(lambda _: mq.publish("filler", JOB))
    follows, retries = follow_up_headers("jobs/0@0", "jobs"), retry_headers("jobs/0@0")
    steps = await fill(lambda _: mq.publish("jobs", JOB, headers=follows))
    await mq.publish("jobs", b"earlier retry", headers=retries)
    step = asyncio.create_task(mq.publish("jobs", JOB + b"step", headers=follows, timeout="1h"))
    await asyncio.sleep(1)
    retry = asyncio.create_task(send_retry())
    await other.publish("jobs", b"other client's retry", headers=retries)
    await asyncio.sleep(60)
    assert not step.done()
    assert retry.done()
    await mq.topics.delete("filler")
    await asyncio.gather(step, retry)
    await asyncio.sleep(30)
    values = [message.value.removeprefix(JOB) async for message in mq.replay("jobs")]
    assert sorted(values) == [b""] * steps + [b"earlier retry", b"other client's retry", b"retry", b"step"]


async def test_status_names_the_lag_that_keeps_a_disk_full(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("jobs", **SETTLED | {"min_compaction_lag_ms": 3_600_000})
    await fill(lambda _: mq.publish("jobs", JOB))
    assert (await mq.health())["warnings"] == []
    await mq.queues.purge_all("jobs", group="workers")
    assert "corgi topic alter jobs --config min_compaction_lag_ms=0" in " ".join((await mq.health())["warnings"])
    await mq.topics.alter("jobs", min_compaction_lag_ms=0)
    await until(lambda: has_space(virtual_cluster))


async def test_letters_stop_at_the_end_of_their_part(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("jobs", **SETTLED)
    await mq.topics.create("jobs.dead.workers", partitions=1)
    await fill(lambda _: mq.publish("jobs", JOB))
    assert await fill(lambda _: mq.publish("jobs.dead.workers", JOB, headers=LETTER)) > 10
    assert "results and dead letters wait" in " ".join((await mq.health())["problems"])
    await mq.queues.purge_all("jobs", group="workers")
    await until(lambda: has_space(virtual_cluster))


@pytest.mark.parametrize("full", [(1, 2, 3), (2, 3)])
async def test_deleting_fits_after_other_commands_have_used_their_part(virtual_cluster, full):
    """If only the followers are full, the leader must not trust the free space of one that writes late."""
    mq = await connect(virtual_cluster, segments=2)
    for node in {1, 2, 3}.difference(full):
        virtual_cluster.nodes.computers[node].disk.segments_max = 1000
    await mq.topics.create("events", partitions=1)
    await fill(lambda _: mq.publish("events", JOB))
    await fill(lambda number: mq.schedules.put("tick", "events", JOB + b"%d" % number, cron="0 0 1 1 *"))
    await mq.topics.delete("events")
    await until(lambda: has_space(virtual_cluster))


async def test_deleting_empties_a_sparse_segment_after_other_commands_have_used_their_part(virtual_cluster):
    mq = await connect(virtual_cluster, segments=2)
    await mq.topics.create("debug", partitions=1)
    await mq.topics.create("orders", partitions=1)
    await fill(lambda number: mq.publish("debug" if number % 10 else "orders", JOB))
    await fill(lambda number: mq.schedules.put("tick", "orders", JOB[:KIB] + b"%d" % number, cron="0 0 1 1 *"))
    await mq.topics.delete("debug")
    await until(lambda: has_space(virtual_cluster))
    await mq.publish("orders", JOB)


async def test_burst_of_commands_blocks_no_deletion(virtual_cluster):
    mq = await connect(virtual_cluster)
    virtual_cluster.nodes.computers[1].disk.segments_max = 1000
    await mq.topics.create("events", partitions=1)
    await fill(lambda _: mq.publish("events", JOB))
    puts = [mq.schedules.put(f"tick-{number}", "events", JOB, cron="0 0 1 1 *") for number in range(200)]
    results = await asyncio.gather(*puts, return_exceptions=True)
    assert {result.code for result in results if isinstance(result, Exception)} == {"disk-full"}
    await mq.topics.delete("events")
    await until(lambda: has_space(virtual_cluster))


async def test_reads_and_steering_work_on_a_full_disk(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("events", partitions=1)
    await mq.topics.create("jobs", **SETTLED)
    timer = await mq.publish("events", b"later", delay="1h")
    stored = await fill(lambda _: mq.publish("events", JOB))
    await mq.topics.describe("events")
    assert len([message async for message in mq.replay("events")]) == stored
    await mq.queues.pause("jobs", group="workers")
    await mq.topics.create("more", partitions=1)
    await timer.cancel()
    await mq.topics.trim("events", {0: stored})
    await until(lambda: has_space(virtual_cluster))


@pytest.mark.parametrize("options", [{"delay": "1h"}, {"dedup_id": "once"}], ids=["delayed", "deduplicated"])
async def test_every_new_message_is_refused(virtual_cluster, options):
    mq = await connect(virtual_cluster)
    await mq.topics.create("events", partitions=1)
    await fill(lambda _: mq.publish("events", JOB))
    with pytest.raises(corgi.CorgiError, match="disk-full"):
        await mq.publish("events", b"new", **options)
    with pytest.raises(corgi.CorgiError, match="disk-full"):
        await mq.prepare("events", b"new", producer="shop")


@pytest.mark.parametrize("one_in", [2, 4])
async def test_deleting_a_topic_frees_segments_that_it_shares(virtual_cluster, one_in):
    mq = await connect(virtual_cluster)
    await mq.topics.create("debug", partitions=1)
    await mq.topics.create("orders", partitions=1)
    await fill(lambda number: mq.publish("orders" if number % one_in else "debug", JOB))
    orders = (await mq.topics.offsets("orders"))[0]
    await mq.topics.delete("debug")
    await asyncio.sleep(30)
    assert await fill(lambda _: mq.publish("orders", JOB)) > orders // one_in // 2
    assert {message.value for message in [one async for one in mq.replay("orders")]} == {JOB}


async def test_status_warns_before_the_disk_is_full(virtual_cluster, monkeypatch):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("events", partitions=1)
    await mq.topics.create("jobs", queues=True, keyless=True, partitions=1)
    for _ in range(10):
        await mq.publish("events", JOB)
        await mq.publish("jobs", JOB[:KIB])
    await mq.groups.create("workers", "jobs")
    await mq.queues.purge_all("jobs", group="workers")
    await asyncio.sleep(1)  # until the followers have applied it
    nodes(virtual_cluster)[1].counters["disk_full_in_s"] = 86_400.0
    assert (await mq.health())["warnings"] == []
    nodes(virtual_cluster)[1].counters["disk_full_in_s"] = 7200.0
    assert [finding["code"] for finding in (await mq.health())["findings"]] == ["disk-filling"]  # the queue is tiny
    monkeypatch.setattr(disk_findings, "FINISHED_BYTES_MIN", KIB)
    health = await mq.health()
    texts = {finding["code"]: finding["text"] for finding in health["findings"]}
    assert health["healthy"]
    assert re.search(r"node 2 will be full in about 2 ?h.* events \(.* jobs \(", texts["disk-filling"])
    assert re.search("the queue jobs keeps .* --config cleanup=settled", texts["finished-jobs-kept"])


@pytest.mark.parametrize(("left_s", "available"), [(7200.0, 10e9), (0.0, 0.0)])
async def test_status_does_not_blame_small_topics_for_a_filling_disk(virtual_cluster, left_s, available):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("events", partitions=1)
    await mq.publish("events", JOB)
    await asyncio.sleep(300)
    nodes(virtual_cluster)[1].counters.update(disk_full_in_s=left_s, disk_available_bytes=available)
    [warning] = (await mq.health())["warnings"]
    assert "look for other files" in warning
    assert "trim" not in warning


async def test_refused_messages_are_not_stored_once_there_is_space(virtual_cluster):
    mq = await connect(virtual_cluster)
    await mq.topics.create("events", partitions=1)
    stored = await fill(lambda _: mq.publish("events", JOB))
    receipts = []
    for _ in range(5):
        receipts.append(mq.publish_nowait("events", b"refused"))
        await asyncio.sleep(0.3)
    for receipt in receipts:
        with pytest.raises(corgi.CorgiError, match=r"it was (not stored|never sent)"):
            await receipt
    for computer in virtual_cluster.nodes.computers.values():
        computer.disk.segments_max = 1000
    await until(lambda: has_space(virtual_cluster))
    await mq.publish("events", b"accepted")
    assert [message.value async for message in mq.replay("events")] == [JOB] * stored + [b"accepted"]


async def test_available_topic_spools_while_a_majority_is_full(virtual_cluster):
    mq = await connect(virtual_cluster)
    virtual_cluster.nodes.computers[1].disk.segments_max = 1000
    await mq.topics.create("events", partitions=1)
    await mq.topics.create("clicks", partitions=1, availability="available")
    await fill(lambda _: mq.publish("events", JOB))
    receipt = await mq.publish("clicks", b"click")
    assert receipt.offset == -1
