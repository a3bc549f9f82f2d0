"""``retry="topic"`` with a retry topic that is in another Paxos group than its input."""

import pytest

from corgi import CorgiError
from corgi.client.publish.transactions import TwoPhases
from retry_topic_support import create_apart, run_until_retried

pytestmark = pytest.mark.long


async def test_refused_transaction_does_not_block_the_partition(mq, monkeypatch):
    async def refuse(self, identity, *_, **__):
        await self.begin(identity)
        raise CorgiError("record-too-large")

    group = await create_apart(mq)
    monkeypatch.setattr(TwoPhases, "carry_out", refuse)
    await run_until_retried(mq, group)
    assert len([message async for message in mq.replay(f"orders.retry.{group}")]) == 1
