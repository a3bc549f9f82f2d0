"""Type-checking tests. This file is checked by mypy and never run.

Each line that must be rejected has an ignore comment. If mypy accepts the line, it reports the comment as unused.
"""

from collections.abc import Sequence

import msgspec
import sqlalchemy as sa

import corgi
from corgi.contrib.sqlalchemy import Database


class Order(msgspec.Struct):
    pieces: int


async def of_bytes(message: corgi.Delivered[bytes]) -> None: ...
async def of_orders(message: corgi.Delivered[Order]) -> None: ...
async def any_message(message: corgi.Message[bytes]) -> list[corgi.Message[bytes]]: ...  # type: ignore[empty-body]
async def of_numbers(message: int) -> None: ...
def plain(message: corgi.sync.Delivered[Order]) -> None: ...
def book(connection: sa.Connection, messages: Sequence[corgi.Delivered[Order]]) -> None: ...


async def handlers(mq: corgi.Corgi) -> None:
    orders = mq.topic("orders", Order)
    await mq.run(of_bytes, "orders", group="g")
    await mq.run(any_message, "orders", group="g", semantics="exactly_once")
    await mq.run(of_orders, "orders", group="g", decode=orders.decoded)
    await orders.run(of_orders, group="g")
    await mq.run(of_orders, "orders", group="g")  # type: ignore[arg-type]
    await mq.run(of_numbers, "orders", group="g")  # type: ignore[arg-type]
    await orders.run(of_bytes, group="g")  # type: ignore[arg-type]


async def databases(mq: corgi.Corgi, database: Database) -> None:
    await database.run(mq, book, mq.topic("orders", Order), group="g")
    await database.run(mq, book, mq.topic("numbers", int), group="g")  # type: ignore[arg-type]


async def settings(mq: corgi.Corgi) -> None:
    await mq.topics.create("orders", partitions=4, retention_ms=60_000, cleanup="compact")
    await mq.topics.alter("orders", retention_ms=None)
    await mq.topics.create("orders", retention=60_000)  # type: ignore[call-arg]
    await mq.topics.alter("orders", retention_ms=[1])  # type: ignore[arg-type]


def without_asyncio(mq: corgi.sync.Corgi) -> None:
    mq.topic("orders", Order).run(plain, group="g")
    mq.run(plain, "orders", group="g")  # type: ignore[arg-type]
    mq.topics.create("orders", retention=60_000)  # type: ignore[call-arg]
