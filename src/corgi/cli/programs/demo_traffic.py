"""The sample traffic of ``corgi dev --demo``: a small shop whose consumers fail, retry, lag and recover.

All topics start with ``shop.``, and have a retention limit so that the demo can run for days.
"""

import asyncio
import itertools
import json
import logging
import math
import random
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.consume.delivered import Delivered
from corgi.client.corgi import Corgi, connect

ORDERS, INVOICES, CLICKS, SENSORS = "shop.orders", "shop.invoices", "shop.clicks", "shop.sensors"
INBOX, TASKS = "shop.inbox", "shop.tasks"
HOT_KEY, STUCK_KEY = "store-berlin", "user-1313"
RETENTION_MS = 3_600_000
TICK_S = 0.2
WAVE_S = 90.0  # the clicks exceed what their consumer can handle for half of this period
ITEMS = {"dog bed": 59.0, "chew toy": 7.5, "leash": 18.9, "salmon treats": 4.2, "raincoat": 32.0}


class CardDeclined(Exception):
    """A permanent failure of the sample billing service."""


async def run_demo(servers: str) -> None:
    """Create the topics, then publish and consume until cancelled."""
    logging.getLogger("corgi.client").setLevel(logging.CRITICAL)  # the failures are deliberate
    async with connect(servers, name="web-1") as web, connect(servers, name="worker-1") as worker:
        await _prepare(web)
        fast: dict[str, Any] = {"start": "earliest", "attempts": 3, "backoff": "400ms"}
        jobs: list[Callable[[], Awaitable[object]]] = [
            lambda: _publish(web),
            lambda: worker.run(_bill, ORDERS, group="billing", semantics="exactly_once", **fast),
            lambda: worker.run(_ship, ORDERS, group="shipping", **fast),
            lambda: worker.run(_count, CLICKS, group="analytics", concurrency=1, start="earliest"),
            lambda: worker.run(_push, INBOX, group="push", attempts=12, backoff="1s"),
            lambda: worker.run(_work, TASKS, group="workers", **fast),
        ]
        async with asyncio.TaskGroup() as tasks:
            for job in jobs:
                tasks.create_task(_keep_running(job))


async def _keep_running(job: Callable[[], Awaitable[object]]) -> None:
    """Restart a job after an error, since users are invited to kill nodes and delete things."""
    while True:
        try:
            await job()
        except CorgiError:
            await asyncio.sleep(1.0)


async def _prepare(mq: Corgi) -> None:
    for name, partitions in ((ORDERS, 3), (INVOICES, 3), (CLICKS, 2), (SENSORS, 1), (INBOX, 2), (TASKS, 1)):
        await mq.topics.create(
            name, partitions=partitions, exist_ok=True, retention_ms=RETENTION_MS,
            queues=name in (INBOX, TASKS) or None, colocate_with=ORDERS if name == INVOICES else "",
        )  # fmt: skip
    await mq.schedules.put("stock-check", SENSORS, b"check stock", cron="* * * * *")
    await mq.schedules.put("nightly-report", SENSORS, b"write report", cron="0 3 * * *", zone="Europe/Oslo")
    # For the Access page. Nobody can log in with these: the users have no password, and the token is discarded.
    users = {user.name for user in await mq.users.list()}
    if "shop-web" not in users:
        await mq.users.add("shop-web", publish=["shop.*"])
    if "shop-push" not in users:
        await mq.users.add("shop-push", consume=[INBOX], groups=["push"])
    await mq.tokens.create(
        "shop-push", expires="1d", topic=INBOX, key=HOT_KEY, group="push", description="Berlin store display"
    )


async def _publish(mq: Corgi) -> None:
    started = time.monotonic()
    for tick in itertools.count():
        wave = math.sin((time.monotonic() - started) / WAVE_S * 2 * math.pi)
        sends: list[Awaitable[object]] = []
        for _ in range(random.randint(0, 2) if tick else 60):
            order = _order()
            trace = {"traceparent": f"00-{uuid.uuid4().hex}-{uuid.uuid4().hex[:16]}-01".encode()}
            sends.append(mq.publish(ORDERS, json.dumps(order), key=order["customer"], headers=trace))
        pages = [f"GET /products/{random.randint(1, 400)} 200" for _ in range(round(7 + 5 * wave + random.random()))]
        sends.append(mq.publish_many(CLICKS, pages))
        keys = [HOT_KEY] * 5 + [f"user-{random.randint(1, 999)}" for _ in range(2)] + [STUCK_KEY] * (tick % 25 == 0)
        sends.append(mq.publish_many(INBOX, [(key, json.dumps({"text": "Your order is on its way"})) for key in keys]))
        if tick % 3 == 0:
            sends += [_send_task(mq), mq.publish(SENSORS, random.randbytes(48), key=f"fridge-{tick % 4}")]
        if tick % 20 == 0:
            reminder, delay_s = json.dumps({"text": "You left something in your basket"}), random.randint(20, 300)
            sends.append(mq.publish(INBOX, reminder, key=f"user-{random.randint(1, 999)}", delay=delay_s))
        await asyncio.gather(*sends, asyncio.sleep(TICK_S))


def _order() -> dict[str, Any]:
    item, quantity = random.choice(list(ITEMS)), random.randint(1, 3)
    return {
        "order": f"A-{random.randint(10_000, 99_999)}",
        "customer": f"customer-{random.randint(1, 5_000)}",
        "items": [{"name": item, "quantity": quantity}],
        "total": round(ITEMS[item] * quantity, 2),
        "gift": random.random() < 0.2,
    }


async def _send_task(mq: Corgi) -> None:
    """Publish a task with the headers that the Celery transport writes."""
    name, argument = random.choice(("resize_photo", "send_receipt")), random.randint(100, 999)
    headers = {"task": f"shop.tasks.{name}", "id": str(uuid.uuid4()), "argsrepr": f"({argument},)", "kwargsrepr": "{}"}
    encoded = {header: text.encode() for header, text in headers.items()}
    await mq.publish(TASKS, json.dumps([[argument], {}, {}]), key=f"product-{argument}", headers=encoded)


async def _bill(message: Delivered[bytes]) -> tuple[str, str]:
    """Fail by offset, so that a replayed order usually succeeds."""
    order = json.loads(message.value or b"{}")
    if message.offset % 17 == 3:
        raise CardDeclined(f"order {order['order']} was refused by the bank (HTTP 402)")
    if message.offset % 53 == 7:
        raise KeyError("billing_address")
    if message.offset % 71 == 11 or (message.offset % 9 == 1 and message.attempt < 3):
        raise TimeoutError(f"the payment service did not answer within {random.randint(2_000, 2_200)} ms")
    return INVOICES, json.dumps({"order": order["order"], "amount": order["total"]})


async def _ship(_message: Delivered[bytes]) -> None:
    await asyncio.sleep(random.uniform(0.05, 0.4))


async def _count(_message: Delivered[bytes]) -> None:
    await asyncio.sleep(0.021)


async def _push(message: Delivered[bytes]) -> None:
    if message.key == STUCK_KEY.encode():
        raise ConnectionError("the device's push endpoint refuses connections")
    await asyncio.sleep(0.02 if message.key == HOT_KEY.encode() else 0.3)


async def _work(message: Delivered[bytes]) -> None:
    await asyncio.sleep(random.uniform(0.1, 0.6))
    if message.offset % 13 == 2 and time.time() - message.timestamp / 1000 < 10:  # a later retry succeeds
        if message.header("task") == b"shop.tasks.send_receipt":
            raise ConnectionError("the mail server closed the connection")
        raise OSError(f"cannot identify image file photo-{message.offset}.jpg")
