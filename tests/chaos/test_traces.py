"""The chaos run's check for events that are missing from traces."""

import asyncio
import random

import corgi
from corgi.lab.chaos.traces import missing_in_traces
from corgi.testing.plugin import RunningBroker
from waiting import PATIENCE_S, eventually


async def test_unhandled_message_is_detected(corgi_embedded: RunningBroker) -> None:
    name = "orders"
    async with corgi.connect(corgi_embedded.servers) as mq:
        await mq.topics.create(name, partitions=1, queues=True)
        for key in ("a", "b"):
            await mq.publish(name, key, key=key)
        async with asyncio.timeout(PATIENCE_S), mq.queue(name, "a", group="inbox") as queue:
            (await anext(queue)).ack()

        async def acknowledged() -> bool:
            return (await mq.groups.describe("inbox")).lag == 1

        await eventually(acknowledged)
        found = await missing_in_traces(mq, name, ["inbox"], random.Random(1), PATIENCE_S)
        assert found == [f"the trace of {name} 0@1 has no outcome for inbox"]
        assert "could not be traced" in (await missing_in_traces(mq, "not-there", [], random.Random(1), PATIENCE_S))[0]
