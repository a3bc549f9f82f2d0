"""Publishes with deduplication IDs until the node is full, and waits for it to recover without an operator."""

import asyncio
import itertools
import time

import corgi


async def main() -> None:
    async with corgi.connect() as mq:
        await mq.topics.create("burst", partitions=8, exist_ok=True)
        numbers = itertools.count()

        async def publish() -> None:
            await mq.publish("burst", b"", dedup_id=str(next(numbers)), dedup_for="1m")

        while not any(
            isinstance(one, Exception)
            for one in await asyncio.gather(*[publish() for _ in range(2_000)], return_exceptions=True)
        ):
            pass
        print("full after", next(numbers), "IDs", flush=True)
        began = time.monotonic()
        while True:
            try:
                await publish()
            except corgi.CorgiError as error:
                print(error, flush=True)
            else:
                break
        print("recovered after", round(time.monotonic() - began), "s")


asyncio.run(main())
