"""At most one batch is stored for each deduplication ID, and an interrupted submit does not use the ID up."""

import asyncio
from unittest.mock import AsyncMock

import pytest

import corgi
from corgi.broker.service import end_notices
from corgi.client.publish.transactions import TwoPhases
from corgi.client.results.batch_dedup import BatchClaim
from results_support import GROUP, TOPIC, connected, error_of, stored, upper, working

pytestmark = pytest.mark.long

BATCHES = TOPIC + ".batches"
CLEANUP_S = 15


def submit(mq, value=b"x", **options):
    return mq.submit_batch(TOPIC, [value, value], **{"dedup_id": "report", **options})


async def values(mq):
    return [message.value for message in await stored(mq, TOPIC)]


async def wait_for_cleanup(mq):
    await asyncio.sleep(CLEANUP_S)
    assert all(one.start == one.end for one in (await mq.topics.describe(BATCHES)).partitions)


async def die_before_the_commit(cluster, monkeypatch):
    async def crash(*_, **__):
        await doomed._shell.close()
        raise corgi.CorgiError("closed")

    doomed = await corgi.connect(cluster.servers)
    with monkeypatch.context() as patch:
        patch.setattr(TwoPhases, "commit", crash)
        await error_of(submit(doomed, b"lost"))


async def test_duplicate_returns_the_first_batch(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=3)
    first = await submit(mq, b"first")
    ends = await mq.topics.offsets(TOPIC)
    again = await submit(mq, b"again")
    assert (again.id, again.duplicate, again.jobs, first.duplicate) == (first.id, True, None, False)
    assert await mq.topics.offsets(TOPIC) == ends
    assert not (await submit(mq, dedup_id="other")).duplicate
    async with working(mq, upper):
        assert await again.results() == [b"FIRST"] * 2


async def test_concurrent_submits_store_one_batch(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=2)
    batches = await asyncio.gather(*[submit(mq) for _ in range(4)])
    assert (len({batch.id for batch in batches}), sum(batch.duplicate for batch in batches)) == (1, 3)
    await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)
    assert len(await values(mq)) == 2


@pytest.mark.parametrize("ending", ["succeeded", "cancelled", "skipped", "trimmed", "cancelled on a full disk"])
async def test_id_outlasts_the_message_of_its_batch(virtual_cluster, monkeypatch, ending):
    mq = await connected(virtual_cluster, partitions=1)
    await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)
    first = await submit(mq)
    if ending == "cancelled":
        await first.cancel()
    elif ending == "skipped":
        await mq.groups.reset(GROUP, BATCHES, to="latest")
    elif ending == "trimmed":
        await mq.topics.trim(BATCHES, await mq.topics.offsets(BATCHES))
    elif ending == "cancelled on a full disk":
        monkeypatch.setattr(end_notices._Writer, "_store", AsyncMock())
        monkeypatch.setattr(end_notices.EndNotices, "endings_of", AsyncMock(return_value=[]))
        await first.cancel()
    await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)
    await wait_for_cleanup(mq)
    assert (await submit(mq)).id == first.id


@pytest.mark.parametrize("is_deleted", [False, True])
async def test_interrupted_submit_leaves_the_id_free(virtual_cluster, monkeypatch, is_deleted):
    mq = await connected(virtual_cluster, partitions=1)
    await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)
    await die_before_the_commit(virtual_cluster, monkeypatch)
    if is_deleted:
        await asyncio.sleep(CLEANUP_S)
        await wait_for_cleanup(mq)
    batch = await submit(mq)
    assert (batch.duplicate, (await submit(mq)).id, await values(mq)) == (False, batch.id, [b"x"] * 2)


async def copy_ids_without_batches(cluster, mq, topic):
    """Give another topic the IDs of BATCHES and their proofs, like a standby that lacks the messages."""
    source, target = [(await mq.topics.describe(name)).id for name in (BATCHES, topic + ".batches")]
    for number in cluster.nodes.up():
        machines = [group.machine for group in cluster.nodes.process_of(number).node.groups]
        entries = [entry for one in machines for entry in one.dedup_ids.freeze().portable(one.elapsed_ms) if entry]
        rows = b"".join(row for place, row in entries if place == (source, 0))
        [machine] = [one for one in machines if (target, 0) in one.partitions]
        assert rows
        machine.dedup_ids.copy(target, 0, rows, machine.elapsed_ms, machine.level)


@pytest.mark.parametrize("missing", [1, 3])
async def test_copied_id_without_its_batch_is_free(virtual_cluster, missing):
    mq = await connected(virtual_cluster, partitions=1)
    await mq.topics.create("standby", partitions=1, queues=True, keyless=True, results="1h")
    for topic in [TOPIC, "standby"] + [TOPIC] * (missing - 1):
        await mq.submit_batch(topic, [b"earlier"])
    await submit(mq)
    await asyncio.sleep(1)
    await copy_ids_without_batches(virtual_cluster, mq, "standby")
    first, again = [await mq.submit_batch("standby", [b"x"], dedup_id="report") for _ in range(2)]
    assert (first.duplicate, again.id) == (False, first.id)
    assert [message.value for message in await stored(mq, "standby")] == [b"earlier", b"x"]


async def test_id_is_held_while_the_deleted_batch_may_still_commit(virtual_cluster, monkeypatch):
    take, rivals = BatchClaim.take, []

    async def take_and_trim(self, token, offset):
        await take(self, token, offset)
        if not rivals:
            await mq.topics.trim(BATCHES, {0: offset + 1})
            rivals.append(asyncio.create_task(submit(mq)))
            await asyncio.sleep(1)

    monkeypatch.setattr(BatchClaim, "take", take_and_trim)
    mq = await connected(virtual_cluster, partitions=1)
    assert (await submit(mq)).id == (await rivals[0]).id


async def test_submit_that_loses_its_lease_takes_the_id_again(virtual_cluster, monkeypatch):
    take, stalls = BatchClaim.take, [8]

    async def take_and_stall(self, token, offset):
        await take(self, token, offset)
        if stalls:
            virtual_cluster.stall(stalls.pop())

    monkeypatch.setattr(BatchClaim, "take", take_and_stall)
    mq = await connected(virtual_cluster, partitions=1)
    batch = await submit(mq)
    assert (batch.duplicate, (await submit(mq)).id, await values(mq)) == (False, batch.id, [b"x"] * 2)


@pytest.mark.parametrize(("results", "dedup_for"), [("1h", "5s"), ("5s", "1h")])
async def test_id_expires(virtual_cluster, results, dedup_for):
    mq = await connected(virtual_cluster, results=results)
    for pause_s, is_duplicate in ((3, False), (3, True), (0, False)):
        assert (await submit(mq, dedup_for=dedup_for)).duplicate == is_duplicate
        await asyncio.sleep(pause_s)


@pytest.mark.virtual_cluster(nodes=3, groups=1)
async def test_id_survives_a_failover(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    first = await submit(mq)
    virtual_cluster.nodes.kill((await mq.topics.describe(TOPIC)).partitions[0].leader)
    assert (await submit(mq)).id == first.id


async def test_invalid_id_stores_nothing(virtual_cluster):
    mq = await connected(virtual_cluster)
    for options in ({"dedup_id": ""}, {"dedup_id": 7}, {"dedup_for": "31d"}, {"dedup_id": None, "dedup_for": "1m"}):
        assert (await error_of(submit(mq, **options))).code == "invalid-argument"
    assert await values(mq) == []


def dedup_id_of(message):
    """The recipe of the guide."""
    return message.job_id or f"{message.topic}/{message.partition}@{message.offset}"


@pytest.mark.parametrize("source", ["callback", "job", "plain"])
async def test_recipe_survives_a_redelivery(virtual_cluster, source):
    mq = await connected(virtual_cluster, partitions=1)
    is_queue = source in ("callback", "job")
    await mq.topics.create("stage", **({"kind": "jobs", "results": "1h"} if is_queue else {}))
    if source == "callback":
        await mq.submit_batch(TOPIC, [b"first"], then=corgi.Message(topic="stage", value=b""))
        await mq.run(upper, TOPIC, group=GROUP, results=True, until_idle=True)
    else:
        await (mq.submit if is_queue else mq.publish)("stage", b"")
    batches = []

    async def fan_out(message):
        batches.append((await mq.submit_batch(TOPIC, [b"second"], dedup_id=dedup_id_of(message))).id)
        if message.attempt == 1:
            raise OSError

    options = {"results": True} if is_queue else {"start": "earliest"}
    worker = asyncio.create_task(mq.run(fan_out, "stage", group=GROUP, **options))
    await asyncio.sleep(10)
    assert worker.cancel(), worker.result()
    assert batches == batches[:1] * 2 != []
