"""A helper process that reads one long queue, so that its work does not delay the benchmark's own client.

    python -m corgi.lab.bench.star_reader SERVERS TOPIC KEY GROUP COUNT

It writes a line at the first message, and another with the seconds that it took to read COUNT messages.
"""

import asyncio
import os
import sys
import time

from corgi.client.corgi import connect
from corgi.server.runtime import platform


async def read(servers: str, topic: str, key: str, group: str, count: int) -> None:
    began = 0.0
    async with connect(servers) as mq, mq.queue(topic, key, group=group) as queue:
        async for message in queue:
            if not began:
                began = time.perf_counter()
                os.write(1, b"reading\n")
            message.ack()
            count -= 1
            if not count:
                break
    os.write(1, f"{time.perf_counter() - began}\n".encode())


if __name__ == "__main__":
    servers, topic, key, group, count = sys.argv[1:]
    with asyncio.Runner(loop_factory=platform.new_event_loop) as runner:
        runner.run(read(servers, topic, key, group, int(count)))
