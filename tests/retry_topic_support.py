"""A consumer whose retry topic is in another Paxos group than its input."""

import asyncio

from corgi.client.transport.requests import route_of
from waiting import PATIENCE_S


async def create_apart(mq):
    """Create a topic with one message, and return a consumer group whose retry topic is in another Paxos group."""
    await mq.topics.create("orders", partitions=1)
    await mq.publish("orders", b"")
    for group in [f"reader{number}" for number in range(20)]:
        await mq.topics.create(f"orders.retry.{group}", partitions=1)
        routes = [await route_of(mq._shell, topic) for topic in ("orders", f"orders.retry.{group}")]
        if routes[0].groups != routes[1].groups:
            return group
    raise AssertionError("all retry topics share the input's Paxos group")


async def run_until_retried(mq, group):
    stop = asyncio.Event()

    async def fail_once(message):
        if message.attempt == 1:
            raise ValueError
        stop.set()

    async with asyncio.timeout(PATIENCE_S):
        await mq.run(fail_once, "orders", group=group, start="earliest", retry="topic", order="none", stop=stop)
