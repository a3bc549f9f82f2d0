"""A transaction is stored after the client's earlier messages in its partitions, also if nobody has awaited those."""

import asyncio

import pytest

import corgi
from corgi.client.core.sender import Sender

pytestmark = pytest.mark.long


async def one_phase(mq, value):
    async with mq.atomic() as tx:
        tx.publish("t", value, key="k")


async def two_phases(mq, value):
    async with mq.atomic() as tx:
        tx.publish("t", value, key="k")
        tx.checkpoint("g", "t", 0, 0)


async def with_a_timer(mq, value):
    async with mq.atomic() as tx:
        tx.publish("t", value, key="k")
        tx.publish("t", "later", key="k", delay="1h")


async def prepared(mq, value):
    await (await mq.prepare("t", value, key="k", producer="p")).commit()


each_transaction = pytest.mark.parametrize("transact", [one_phase, two_phases, with_a_timer, prepared])


async def values(mq):
    return [message.value async for message in mq.replay("t")]


@pytest.fixture
def stalled(monkeypatch):
    """Keep the batches of plain publishes in the client until ``undo`` is called."""
    with monkeypatch.context() as patch:
        patch.setattr(Sender, "flush", lambda *_: None)
        yield patch


@each_transaction
@pytest.mark.parametrize("is_held", [False, True])
async def test_transaction_follows_an_unawaited_message(virtual_cluster, mq, stalled, transact, is_held):
    await mq.topics.create("t", partitions=2)
    mq.publish_nowait("t", "0", key="k")
    async with asyncio.TaskGroup() as tasks:
        if is_held:
            tasks.create_task(mq.publish("t", "0", key="k", dedup_id="0"))
            await asyncio.sleep(0)
        mq.publish_nowait("t", "1", key="k")
        tasks.create_task(transact(mq, "2"))
        await asyncio.sleep(1)
        stalled.undo()
        await mq.topics.list()
    assert await values(mq) == [b"0"] * is_held + [b"0", b"1", b"2"]


async def test_transaction_does_not_wait_for_other_partitions(virtual_cluster, mq, stalled):
    await mq.topics.create("t", partitions=2)
    pending = mq.publish_nowait("t", "other", partition=0)
    async with mq.atomic() as tx:
        tx.publish("t", "own", partition=1)
    assert not pending.done
    stalled.undo()
    await mq.topics.list()


async def test_transaction_that_waits_too_long_is_refused(virtual_cluster, mq, stalled):
    await mq.topics.create("t")
    mq.publish_nowait("t", "0", key="k")
    with pytest.raises(corgi.CorgiError, match="earlier message") as refusal:
        async with mq.atomic(timeout=1) as tx:
            tx.publish("t", "1", key="k")
    assert (refusal.value.code, refusal.value.in_doubt) == ("timeout", False)
    stalled.undo()
    await mq.topics.list()
    await mq.flush()
    assert await values(mq) == [b"0"]
