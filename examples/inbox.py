"""An inbox for each of 100,000 users in one topic: python examples/inbox.py [HOST:PORT,…]

A musician posts to all followers. Each follower's phone reads its own inbox in order. Unacknowledged messages are
redelivered when the phone reconnects.
"""

import asyncio
import sys

import corgi

CORGI_DEV = "127.0.0.1:7450,127.0.0.1:7451,127.0.0.1:7452"  # any one node may be down
FOLLOWERS = 100_000


async def phone(mq: corgi.Corgi, user: str, count: int) -> None:
    """Print the next ``count`` messages of the user's inbox."""
    async with mq.queue("inbox", user, group="app") as inbox:
        async for message in inbox:
            async with message:  # acknowledged when the block ends, and redelivered if it raises
                print(f"{user}: {(message.value or b'').decode()}")
            count -= 1
            if not count:
                break


async def main(servers: str) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create("inbox", kind="inboxes", partitions=8, exist_ok=True)  # each key is a queue

        post = "new song out now"
        await mq.publish_many("inbox", [(f"fan-{n}", post) for n in range(FOLLOWERS)])
        print(f"{FOLLOWERS} inboxes have the post")

        await mq.publish("inbox", "Ben: did you hear it?", key="fan-17")
        await phone(mq, "fan-17", 2)

        waiting = asyncio.create_task(phone(mq, "fan-17", 1))  # a connected phone receives new messages immediately
        await mq.publish("inbox", "Ben: hello?", key="fan-17")
        await waiting

        longest = await mq.queues.list("inbox", group="app", limit=1)
        print(f"{longest.total} people have something to read")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else CORGI_DEV))
