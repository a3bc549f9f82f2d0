"""The cost of authorization: CPU time per publish as a restricted user, relative to a node without authentication.

    python benchmarks/authorization.py

Client and node share the process. Each message is a request of its own, which is the worst case for the checks.
"""

from __future__ import annotations

import asyncio
import statistics
import time

import corgi
from corgi.testing.embedded import Broker

ROUNDS = 15
MESSAGES = 200


async def cpu_s(mq: corgi.Corgi) -> float:
    began = time.process_time()
    for _ in range(MESSAGES):
        await mq.publish("orders", bytes(100))
    return time.process_time() - began


async def main() -> None:
    async with Broker() as off, Broker(admin_password="secret") as required:
        async with corgi.connect(required.servers, user="admin", password="secret") as admin:
            await admin.users.add("app", publish="orders")
            token = await admin.tokens.create("app")
        async with corgi.connect(off.servers) as anonymous, corgi.connect(required.servers, token=token.secret) as app:
            for mq in (anonymous, app):
                await mq.topics.create("orders", partitions=1)
                await cpu_s(mq)
            ratios = [await cpu_s(app) / await cpu_s(anonymous) for _ in range(ROUNDS)]
    low, median, high = statistics.quantiles(ratios, n=4)
    print(f"CPU time with authentication / without: {median:.3f} (quartiles {low:.3f} and {high:.3f})")


if __name__ == "__main__":
    asyncio.run(main())
