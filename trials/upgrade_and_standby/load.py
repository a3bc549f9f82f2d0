"""A light load for the SDK of release 0.8.0, with a ledger.

Usage: load.py PROFILE LEDGER. Each part starts again after an error, as it would under a supervisor.
"""

import asyncio
import itertools
import json
import sys
import time
from collections.abc import Awaitable, Callable

import corgi

PROFILE, LEDGER = sys.argv[1:]
NUMBERS = {kind: itertools.count(int(time.time()) % 10**5 * 100) for kind in ("job", "delayed", "poison", "event")}


def record(what: str, name: str, detail: object = None) -> None:
    with open(LEDGER, "a") as ledger:
        print(json.dumps([time.time(), what, name, detail]), file=ledger)


async def produce(mq: corgi.Corgi, kind: str, pause: float) -> None:
    for number in NUMBERS[kind]:
        name = f"{kind}-{number}"
        if kind == "event":
            await mq.publish("events", name.encode(), key=str(number % 5))
            record("sent", name)
        else:
            job = await mq.submit("jobs", name.encode(), delay="40s" if kind == "delayed" else None)
            record("sent", name, job.id)
            if kind == "job":
                record("result", name, (await job.result(timeout="1m")).decode())
        await asyncio.sleep(pause)


async def handle(message: corgi.Delivered[bytes]) -> bytes:
    name = message.value.decode()
    if name == "tick":
        name = f"tick-{dict(message.headers)['corgi-scheduled-at']!r}"
    record("handled", name, [message.partition, message.offset])
    if name.startswith("poison"):
        raise ValueError(name)
    return message.value


async def consume(message: corgi.Delivered[bytes]) -> None:
    await handle(message)


async def supervise(name: str, part: Callable[[corgi.Corgi], Awaitable[object]]) -> None:
    while True:
        try:
            async with corgi.connect(profile=PROFILE) as mq:
                await part(mq)
        except corgi.CorgiError as error:
            record("error", name, f"{error.code}: {error}")
        await asyncio.sleep(2)


async def main() -> None:
    await asyncio.gather(
        supervise("job", lambda mq: produce(mq, "job", 0.3)),
        supervise("delayed", lambda mq: produce(mq, "delayed", 1)),
        supervise("poison", lambda mq: produce(mq, "poison", 10)),
        supervise("event", lambda mq: produce(mq, "event", 0.2)),
        supervise("worker", lambda mq: mq.run(handle, "jobs", group="workers", results=True, attempts=2)),
        supervise("consumer", lambda mq: mq.run(consume, "events", group="shop.readers", start="earliest")),
    )


asyncio.run(main())
