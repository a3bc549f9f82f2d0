"""Publish messages and get their receipts: python examples/publish.py [HOST:PORT,…]"""

import asyncio
import sys

import corgi

CORGI_DEV = "127.0.0.1:7450,127.0.0.1:7451,127.0.0.1:7452"  # any one node may be down


async def main(servers: str) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create("orders", partitions=4, exist_ok=True)

        # When the call returns, the message is on disk on a majority of nodes.
        receipt = await mq.publish("orders", b"3 apples", key="customer-1", headers={"source": b"example"})
        print(f"stored in partition {receipt.partition} at offset {receipt.offset}")

        # Publish without waiting for each receipt. Messages with the same key stay in order.
        pending = [mq.publish_nowait("orders", f"{n} pears", key="customer-2") for n in range(100)]
        receipts = [await one for one in pending]
        print(f"100 more, the last one at offset {receipts[-1].offset}")

        # Publish in bulk. Each item gets its own outcome.
        outcomes = await mq.publish_many("orders", (f"{n} plums".encode() for n in range(10_000)))
        print(f"{len(outcomes)} more, {len(outcomes.errors)} errors")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else CORGI_DEV))
