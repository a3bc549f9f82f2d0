"""Transactions that write to a results topic. Corgi's own writers use none there, but an application may."""

import pytest

from queue_transaction_support import OpenTransaction
from results_support import TOPIC, connected, upper, working


@pytest.mark.parametrize("is_aborted", [False, True])
async def test_uncommitted_message_is_no_result(virtual_cluster, is_aborted):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"done")
    async with working(mq, upper):
        await job.result()
    results = f"{TOPIC}.results"
    [stored] = [message async for message in mq.replay(results) if message.value == b"DONE"]
    transaction = OpenTransaction(mq)
    await transaction.publish(results, stored.key)
    if is_aborted:
        await transaction.abort()
    assert await mq.job(job.id).result() == b"DONE"
