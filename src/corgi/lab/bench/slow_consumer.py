"""A helper process that consumes slowly.

    python -m corgi.lab.bench.slow_consumer SERVERS TOPIC SECONDS_PER_MESSAGE

It writes a line once attached, and reads until it is killed.
"""

import asyncio
import os
import sys

from corgi.client.corgi import connect
from corgi.server.runtime import platform

PREFETCH_BYTES = 64 * 1024


async def consume(servers: str, topic: str, pause_s: float) -> None:
    async with (
        connect(servers) as mq,
        mq.subscribe(topic, start="earliest", prefetch_bytes=PREFETCH_BYTES) as subscription,
    ):
        await subscription.ready()
        os.write(1, b"attached\n")
        async for _ in subscription:
            await asyncio.sleep(pause_s)


def main(arguments: list[str]) -> None:
    servers, topic, pause_s = arguments
    with asyncio.Runner(loop_factory=platform.new_event_loop) as runner:
        runner.run(consume(servers, topic, float(pause_s)))


if __name__ == "__main__":
    main(sys.argv[1:])
