"""A result that is given with a receipt, as HTTP workers do."""

import asyncio
import base64

import msgspec
import pytest

from corgi._internal import finish_with_result
from corgi.base.errors import CorgiError
from corgi.base.jobs.settlements import Cause, Mode
from corgi.client.consume.leases.receipts import parse_receipt
from corgi.wire.queue_messages import SettleMessages
from results_support import GROUP, TOPIC, connected, error_of, failure_of, stored

pytestmark = pytest.mark.long


async def receipt_of(mq, **options):
    [leased] = await mq.leases.receive(TOPIC, **{"group": GROUP, "lease": "1h", "wait": "10s", **options})
    return leased.receipt


async def finish(mq, receipt, result):
    await finish_with_result(mq.leases, TOPIC, receipt, result)


@pytest.mark.parametrize("key", [None, "k"])
async def test_repeated_result_is_stored_once(virtual_cluster, key):
    async with await connected(virtual_cluster) as mq:
        job = await mq.submit(TOPIC, b"x", key="k")
        receipt = await receipt_of(mq, key=key)
        await asyncio.gather(finish(mq, receipt, b"first"), finish(mq, receipt, b"first"))
        await finish(mq, receipt, b"late")
        assert await job.result() == b"first"
        assert len(await stored(mq, f"{TOPIC}.results")) == 1


async def test_cancelled_job_keeps_its_outcome_and_frees_its_key(virtual_cluster):
    async with await connected(virtual_cluster) as mq:
        first, second = [await mq.submit(TOPIC, b"x", key="k") for _ in range(2)]
        receipt = await receipt_of(mq)
        assert await first.cancel()
        await finish(mq, receipt, b"too late")
        assert (await failure_of(first)).state == "cancelled"
        await finish(mq, await receipt_of(mq), b"next")
        assert await second.result() == b"next"
        assert b"too late" not in [message.value for message in await stored(mq, f"{TOPIC}.results")]


async def test_superseded_receipt_stores_nothing(virtual_cluster):
    async with await connected(virtual_cluster) as mq:
        job = await mq.submit(TOPIC, b"x", key="k")
        old = await receipt_of(mq, lease="1s")
        new = await receipt_of(mq)
        assert (await error_of(finish(mq, old, b"old"))).code == "not-delivered"
        await finish(mq, new, b"new")
        assert await job.result() == b"new"


async def test_only_the_results_group_gives_results(virtual_cluster):
    async with await connected(virtual_cluster) as mq:
        job = await mq.submit(TOPIC, b"x")
        assert (await error_of(finish(mq, await receipt_of(mq, group="audit"), b"r"))).code == "invalid-argument"
        assert (await job.status()).state == "ready"


async def test_published_message_is_only_acknowledged(virtual_cluster):
    async with await connected(virtual_cluster) as mq:
        await mq.publish(TOPIC, b"x")
        await finish(mq, await receipt_of(mq), b"r")
        stats = await mq.queues.stats(TOPIC, group=GROUP)
        assert (stats.ready, stats.running, await stored(mq, f"{TOPIC}.results")) == (0, 0, [])


async def test_receipt_of_an_earlier_release_is_refused(virtual_cluster):
    async with await connected(virtual_cluster) as mq:
        job = await mq.submit(TOPIC, b"x")
        receipt = await receipt_of(mq)
        without_token = msgspec.structs.astuple(parse_receipt(receipt))[:-1]
        earlier = base64.urlsafe_b64encode(msgspec.msgpack.encode(without_token)).rstrip(b"=").decode()
        assert (await error_of(finish(mq, earlier, b"r"))).code == "unsupported-version"
        await finish(mq, receipt, b"r")
        assert await job.result() == b"r"


@pytest.mark.parametrize("change", [{"done": (1, 2)}, {"again": ((2, 0),)}, {"dead": ((2, "no"),)}, {"cause": None}])
def test_results_need_a_single_acknowledgement(change):
    fields = {"done": (1,), "results": ((21, 0, 100),), "attempts_max": 5, "cause": Cause.CONSUMER}
    SettleMessages(20, 0, GROUP, mode=Mode.RECEIPTS, **fields).check()
    with pytest.raises(CorgiError, match="single acknowledgement"):
        SettleMessages(20, 0, GROUP, mode=Mode.RECEIPTS, **fields | change).check()


async def kill_leader(cluster, mq):
    cluster.nodes.kill((await mq.topics.describe(TOPIC)).partitions[0].leader)
    await asyncio.sleep(10)


@pytest.mark.virtual_cluster(nodes=3)
async def test_result_is_stored_once_across_a_failover(virtual_cluster):
    async with await connected(virtual_cluster, partitions=1) as mq:
        jobs = [await mq.submit(TOPIC, b"x", key=key) for key in "ab"]
        receipts = [await receipt_of(mq, key=key) for key in "ab"]
        await finish(mq, receipts[0], b"before")
        await kill_leader(virtual_cluster, mq)
        for receipt in receipts:
            await finish(mq, receipt, b"after")
        assert [await job.result() for job in jobs] == [b"before", b"after"]
        assert len(await stored(mq, f"{TOPIC}.results")) == 2


@pytest.mark.virtual_cluster(nodes=3)
async def test_key_of_a_cancelled_job_stays_free_after_a_failover(virtual_cluster):
    async with await connected(virtual_cluster, partitions=1) as mq:
        first = await mq.submit(TOPIC, b"x", key="k")
        receipt = await receipt_of(mq)
        second = await mq.submit(TOPIC, b"x", key="k")
        assert await first.cancel()
        await finish(mq, receipt, b"too late")
        await kill_leader(virtual_cluster, mq)
        await finish(mq, await receipt_of(mq), b"next")
        assert await second.result() == b"next"
        assert (await failure_of(first)).state == "cancelled"
