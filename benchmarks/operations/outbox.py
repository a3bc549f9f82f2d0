"""The stored outbox, on SQLite."""

import asyncio
import time
from collections.abc import Callable

import sqlalchemy as sa

import corgi
from corgi.contrib.sqlalchemy import StoredOutbox, stored_outbox_table
from operations.bench import Bench, case
from operations.calls import SMALL


@case(1000)
async def outbox(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await mq.topics.create("orders")
    await mq.topics.create("tasks", kind="tasks")
    engine, metadata = sa.create_engine(f"sqlite:///{b.folder}/shop.sqlite"), sa.MetaData()
    unsent = stored_outbox_table(metadata)
    metadata.create_all(engine)

    def measure(name: str, insert: Callable[..., object]) -> None:
        box = StoredOutbox(engine, unsent, producer="shop", relay=False)
        with box, b.row(f"outbox {name}", n), engine.begin() as connection:
            for i in range(n):
                insert(box, connection, i)
        with b.row(f"outbox relay of {name}", n), StoredOutbox(engine, unsent, producer="shop") as box:
            while box.status().unsent:
                time.sleep(0.2)

    await asyncio.to_thread(
        measure, "publish", lambda box, connection, i: box.publish(connection, "orders", SMALL, key=str(i))
    )
    await asyncio.to_thread(measure, "submit", lambda box, connection, i: box.submit(connection, "tasks", SMALL))
