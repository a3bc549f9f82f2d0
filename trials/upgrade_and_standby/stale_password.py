"""Consumers that outlive a password rotation. Usage: stale_password.py PROFILE TOPIC file|fixed SECONDS.

With `fixed`, the client never learns the new password. It should then fail, instead of stalling.
"""

import asyncio
import sys
import time
import tomllib
from pathlib import Path

import corgi

PROFILE, TOPIC, MODE, SECONDS = sys.argv[1:]
SETTINGS = tomllib.loads(Path(PROFILE).read_text())
PASSWORD = Path(SETTINGS["password_file"]).read_text().strip() if MODE == "fixed" else None


async def main() -> None:
    last: dict[int, float] = {}

    async def handle(message: corgi.Delivered[bytes]) -> None:
        last[message.partition] = time.monotonic()

    async with corgi.connect(profile=PROFILE, password=PASSWORD) as mq:
        worker = asyncio.create_task(mq.run(handle, TOPIC, group=f"probe.{MODE}.{TOPIC}"))
        await asyncio.wait([worker], timeout=float(SECONDS))
        if worker.done():
            worker.result()
        print(
            MODE,
            TOPIC,
            "silent seconds by partition",
            {part: round(time.monotonic() - at) for part, at in last.items()},
        )
        worker.cancel()


asyncio.run(main())
