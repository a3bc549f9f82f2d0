"""The back end of a small shop. docs/getting-started/shop.md explains it part by part.

Start `corgi dev`, and run: python examples/shop/shop.py [SERVERS]

The sets and lists of `Shop` stand for the databases of its services, which would be separate processes.
"""

import asyncio
import sys
from collections import Counter

import msgspec

import corgi

PRICES = {"apple": 40, "fig": 90}  # in cents
TIME_TO_PAY = "30m"
DUE = {"type": "order.due"}
URGENT = 9


class Order(msgspec.Struct, frozen=True):
    id: str
    customer: str
    item: str


class Shop:
    def __init__(self, mq: corgi.Corgi) -> None:
        self.mq = mq
        self.orders = mq.topic("shop.orders", Order)
        self.prices = mq.topic("shop.prices", str).returning(int)
        self.invoices = mq.topic("shop.invoices", Order).returning(str)
        self.paid: set[str] = set()
        self.reserved: dict[str, str] = {}  # the item of each order
        self.mails: list[str] = []
        self.exports: list[str] = []

    async def create_topics(self) -> None:
        topics = self.mq.topics
        await topics.create("shop.orders", kind="events", partitions=4, exist_ok=True)
        await topics.create("shop.invoices", kind="tasks", exist_ok=True)
        await topics.create("shop.prices", kind="tasks", results="1m", exist_ok=True)
        await topics.create("shop.exports", kind="tasks", exist_ok=True)
        await topics.create("shop.inbox", kind="inboxes", partitions=4, exist_ok=True)
        await self.mq.groups.set_filter("mail", "shop.orders", {"type": ["order.paid", "order.cancelled"]})

    async def work(self, **options) -> None:
        await asyncio.gather(
            self.orders.run(self.checkout, group="checkout", semantics="exactly_once", **options),
            self.orders.run(self.warehouse, group="warehouse", **options),
            self.orders.run(self.mail, group="mail", **options),
            self.invoices.run(self.render, group="workers", concurrency=8, **options),
            self.prices.run(self.quote, group="workers", **options),
            self.mq.run(self.export, "shop.exports", group="workers", **options),
        )

    # An order and its three services

    async def place(self, order: Order) -> None:
        value = msgspec.json.encode(order)
        async with self.mq.atomic() as tx:
            tx.publish("shop.orders", value, key=order.id, headers={"type": "order.placed"})
            tx.publish("shop.orders", value, key=order.id, headers=DUE, delay=TIME_TO_PAY, timer_id=order.id)

    async def pay(self, order: Order) -> None:
        await self.orders.publish(order, key=order.id, headers={"type": "order.paid"})

    async def allow_more_time(self, order: Order, delay: str) -> None:
        await self.orders.publish(order, key=order.id, headers=DUE, delay=delay, timer_id=order.id, replace=True)

    async def checkout(self, message: corgi.Delivered[Order]) -> corgi.Message[bytes] | None:
        order = message.value
        if message.header("type") == b"order.paid":
            self.paid.add(order.id)
        elif message.header("type") == b"order.due" and order.id not in self.paid:
            return self.orders.result(order, key=order.id, headers={"type": "order.cancelled"})
        return None

    async def warehouse(self, message: corgi.Delivered[Order]) -> None:
        order = message.value
        if message.header("type") == b"order.placed":
            self.reserved[order.id] = order.item
        elif message.header("type") == b"order.cancelled":
            self.reserved.pop(order.id, None)

    async def mail(self, message: corgi.Delivered[Order]) -> None:
        order = message.value
        text = f"{order.id} is {message.header('type').decode().removeprefix('order.')}"
        self.mails.append(f"to {order.customer}: {text}")
        await self.mq.publish("shop.inbox", text, key=order.customer, dedup_id=text)

    # An inbox for each customer

    async def next_notification(self, customer: str) -> str:
        async with self.mq.queue("shop.inbox", customer, group="app") as inbox:
            message = await anext(inbox)
            message.ack()
            return message.value.decode()

    # A request and its reply

    async def quote(self, message: corgi.Delivered[str]) -> int:
        if message.value not in PRICES:
            message.reject(f"we do not sell {message.value}")
        return PRICES.get(message.value, 0)

    async def price_of(self, item: str) -> int:
        return await self.prices.request(item, timeout="10s")

    # Jobs with a result and progress

    async def render(self, message: corgi.Delivered[Order]) -> str:
        order = message.value
        message.progress("looking up the price")
        try:
            cents = await self.price_of(order.item)
        except corgi.JobFailed as failure:
            raise corgi.FinalError(str(failure)) from failure  # no retry can help
        return f"invoice for {order.id}: {order.item}, {cents} cents"

    async def start_invoice(self, order: Order) -> str:
        job = await self.invoices.submit(order, priority=URGENT)  # a customer is waiting
        return job.id

    async def await_invoice(self, job_id: str) -> str:
        job = self.invoices.job(job_id)
        async for status in job.follow():
            print(status.state, status.progress or "")
        return await job.result()

    # An export after many jobs

    async def close_month(self, month: str, orders: list[Order]) -> None:
        await self.invoices.submit_batch(orders, then=corgi.Message(topic="shop.exports", value=month.encode()))

    async def export(self, message: corgi.Delivered[bytes]) -> None:
        batch = await self.mq.batch(message.header("corgi-batch").decode()).result()
        self.exports.append(f"{message.value.decode()}: {len(batch.jobs)} invoices, {len(batch.failed)} failed")


async def main(servers: str | None) -> None:
    async with corgi.connect(servers) as mq:
        shop = Shop(mq)
        await shop.create_topics()
        apple, fig = Order("o-1", "ada", "apple"), Order("o-2", "ben", "fig")
        await shop.place(apple)
        await shop.place(fig)
        await shop.pay(apple)
        await mq.timers.fire_all("shop.orders")  # half an hour later
        await shop.close_month("May", [Order(f"m-{number}", "ada", "fig") for number in range(100)])
        invoice = await shop.start_invoice(apple)
        await shop.work(until_idle=True)

        print(await shop.await_invoice(invoice))
        print("reserved:", dict(Counter(shop.reserved.values())))
        print("mails:", sorted(shop.mails))
        print("exports:", shop.exports)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else None))
