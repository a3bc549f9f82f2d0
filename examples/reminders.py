"""Expire orders that are not paid in time: python examples/reminders.py [HOST:PORT,…]

Each order publishes a delayed message, and the payment cancels it. If the timer fires at the same moment, exactly one
of the two succeeds.
"""

import asyncio
import sys

import corgi

CORGI_DEV = "127.0.0.1:7450,127.0.0.1:7451,127.0.0.1:7452"  # any one node may be down


async def main(servers: str) -> None:
    async with corgi.connect(servers) as mq:
        await mq.topics.create("lapsed", exist_ok=True)

        timers: dict[str, str] = {}  # a real shop stores the timer ids with its orders
        for order, time_to_pay in {"order-1": "1s", "order-2": "30m", "order-3": "1s"}.items():
            timer = await mq.publish("lapsed", order, key=order, delay=time_to_pay)
            timers[order] = timer.id

        await mq.timers.cancel(timers["order-2"])
        print("order-2 is paid")

        lapsed: list[str] = []
        async for message in mq.subscribe("lapsed", start="earliest"):
            lapsed.append((message.value or b"").decode())
            if len(lapsed) == 2:
                break
        print(f"not paid in time: {', '.join(sorted(lapsed))}")

        try:
            await mq.timers.cancel(timers["order-1"])
        except corgi.CorgiError as error:
            print(f"order-1 cannot be paid any more: {error.code}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else CORGI_DEV))
