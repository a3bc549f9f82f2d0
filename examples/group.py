"""Share a topic among the members of a consumer group: python examples/group.py [HOST:PORT,…]

Start it several times to divide the partitions among the members. Each message is handled at least once. A failed
message is retried, and goes to the dead-letter topic after its last attempt.
"""

import asyncio
import logging
import sys

import corgi

CORGI_DEV = "127.0.0.1:7450,127.0.0.1:7451,127.0.0.1:7452"  # any one node may be down
COUNT = 100
# hide the log entries of the deliberate failures; the dead letters are printed below
logging.getLogger("corgi.client").setLevel(logging.CRITICAL)


async def main(servers: str) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create("parcels", partitions=4, exist_ok=True)
        await mq.publish_many("parcels", [(f"customer-{n % 10}", f"parcel {n}") for n in range(COUNT)])

        everything = asyncio.Event()
        delivered: list[int] = []

        async def deliver(parcel: corgi.Delivered[bytes]) -> None:
            number = int((parcel.value or b"").split()[1])
            if number == 13:
                raise ValueError("no such address")  # attempted 3 times, then moved to parcels.dead.couriers
            if number == 20 and parcel.attempt == 1:
                raise ConnectionError("nobody at home")  # the retry succeeds; this customer's other parcels wait for it
            delivered.append(number)
            if len(delivered) == COUNT - 1:
                everything.set()

        # Messages with the same key are handled one at a time, in order. Different keys run concurrently.
        statistics = await mq.run(
            deliver,
            "parcels",
            group="couriers",
            concurrency=16,
            attempts=3,
            backoff="10ms",
            stop=everything,
        )
        print(f"{statistics.handled} delivered, {statistics.dead} dead, {statistics.failed} attempts failed")
        async for dead in mq.replay("parcels.dead.couriers"):
            print(f"{dead.value!r}: {dead.header('corgi-error')!r}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else CORGI_DEV))
