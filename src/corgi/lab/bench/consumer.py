"""The consumer process of the echo benchmark: reads a topic and reports each message's end-to-end latency.

    python -m corgi.lab.bench.consumer SERVERS TOPIC RECORDS SKIPPED ANSWER

It writes a line once attached, one byte per message if ANSWER is 1, and finally a line of JSON.
"""

import asyncio
import gc
import json
import os
import sys
import time

from corgi.client.corgi import connect
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.values import read_stamp
from corgi.server.runtime import platform


async def consume(servers: str, topic: str, records: int, skipped: int, *, answer: bool) -> dict[str, object]:
    """Consume until numbers 0 to ``records`` - 1 have all arrived. The first ``skipped`` are not timed."""
    latency = Histogram()
    missing = set(range(records))
    duplicated = 0
    async with connect(servers) as mq, mq.subscribe(topic, start="earliest") as subscription:
        await subscription.ready()
        gc.freeze()
        os.write(1, b"attached\n")
        async for batch in subscription.batches():
            now = time.monotonic()
            for message in batch:
                number, due_s = read_stamp(message.value or b"")
                if number not in missing:
                    duplicated += 1
                    continue
                missing.remove(number)
                if number >= skipped:
                    latency.record(now - due_s)
            if answer:
                os.write(1, b"." * len(batch))
            if not missing:
                break
    return {"latency": latency.summary()._asdict(), "lost": len(missing), "duplicated": duplicated}


def main(arguments: list[str]) -> None:
    servers, topic, records, skipped, answer = arguments
    work = consume(servers, topic, int(records), int(skipped), answer=answer == "1")
    with asyncio.Runner(loop_factory=platform.new_event_loop) as runner:
        os.write(1, json.dumps(runner.run(work)).encode() + b"\n")


if __name__ == "__main__":
    main(sys.argv[1:])
