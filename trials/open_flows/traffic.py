"""Streams, timers and jobs for release 0.8.0 and later, and the ledger. Usage: traffic.py produce|consume|audit."""

import asyncio
import collections
import contextlib
import itertools
import os
import sys
import time
from pathlib import Path

import corgi


def note(kind: str, *fields: object) -> None:
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write("\t".join(map(str, (kind, *fields, corgi.__version__, round(time.time(), 1)))) + "\n")


def entries(kind: str) -> list[list[str]]:
    rows = [line.split("\t") for line in Path(os.environ["LEDGER"]).read_text().splitlines()]
    return [row[1:] for row in rows if row[0] == kind]


async def produce() -> None:
    async with corgi.connect() as mq:
        for number in itertools.count():
            name, key = f"{os.getpid()}-{number}", f"k{number % 7}"
            await mq.publish("events", f"event-{name}", key=key, dedup_id=name)
            note("sent", f"event-{name}")
            if number % 5 == 0:
                await mq.publish("events", f"timer-{name}", key=key, delay="45s", timer_id=name)
                note("sent", f"timer-{name}")
                unique = {} if corgi.__version__.startswith("0.8") else {"unique": name}
                job = await mq.submit("chores", f"chore-{name}", delay="30s", **unique)
                note("sent", f"chore-{name}", job.id)
                if unique and not (await mq.submit("chores", f"chore-{name}", **unique)).duplicate:
                    note("wrong", name)
            await asyncio.sleep(0.2)


async def consume() -> None:
    async def handle(message: corgi.Message) -> None:
        note("got", bytes(message.value).decode())

    async with corgi.connect() as mq:
        await asyncio.gather(
            mq.run(handle, "events", group="workers", start="earliest"),
            mq.run(handle, "chores", group="workers", start="earliest", results=True),
        )


async def audit() -> None:
    sent = {name for name, *_ in entries("sent")}
    got = collections.Counter(name for name, *_ in entries("got") if name != "tick")
    effects = collections.Counter(name for name, *_ in entries("effect"))
    keys = collections.Counter(case for case, _ in {(case, key) for case, key, *_ in entries("key")})
    print(len(sent), "messages,", len(entries("case")), "flows,", len(effects), "effects")
    for title, names in {
        "missing": sent - set(got),
        "repeated": [name for name, count in (got + effects).items() if count > 1],
        "not closed": [case for case, *_ in entries("case") if f"{case}/close" not in effects],
        "changed idempotency keys": [case for case, count in keys.items() if count > 1],
        "refused values": [case for case, taken, *_ in entries("go") if taken != "True"],
        "not unique": [name for name, *_ in entries("wrong")],
    }.items():
        print(title, len(names), sorted(names)[:6])
    for title, rows in {
        "sweeps": entries("sweep"),
        "ticks": [row for row in entries("got") if row[0] == "tick"],
    }.items():
        if rows:
            print(title, len(rows), "of about", round((float(rows[-1][-1]) - float(rows[0][-1])) / 5) + 1)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run({"produce": produce, "consume": consume, "audit": audit}[sys.argv[1]]())
