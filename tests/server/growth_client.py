"""A program that stays connected while Paxos groups are added. It uses only what the SDK of 0.1.0 has.

Usage: growth_client.py SERVERS. It prints a line when it is connected, and continues when it reads one.
"""

import asyncio
import sys

import corgi

PARTITIONS = 6


async def main(servers: str) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create("before", partitions=2)
        async with mq.atomic("mover") as tx:
            for partition in range(2):
                tx.publish("before", b"early", partition=partition)
        sys.stdout.write(f"{corgi.__file__}\n")
        sys.stdout.flush()
        await asyncio.to_thread(sys.stdin.readline)

        await mq.topics.create("after", partitions=PARTITIONS)
        for partition in range(PARTITIONS):
            await mq.publish("after", b"plain", partition=partition)
        async with mq.atomic("mover") as tx:
            tx.publish("before", b"late", partition=0)
            for partition in range(PARTITIONS):
                tx.publish("after", b"atomic", partition=partition)
        for group in "abcd":
            async with mq.subscribe("after", group=group, start="earliest") as messages:
                for _ in range(2 * PARTITIONS):
                    (await anext(messages)).ack()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
