"""The kinds of outbox that ``test_outbox_contract`` runs, and a shop whose rows and messages must agree."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from corgi.contrib.sqlalchemy import (
    AsyncOutbox,
    AsyncStoredOutbox,
    Outbox,
    StoredOutbox,
    outbox_table,
    stored_outbox_table,
)
from databases.sql_servers import plain_url
from waiting import eventually_sync


class Kind(NamedTuple):
    """``outbox`` and ``async_outbox`` are called with a client, an engine, ``table`` and ``producer=``."""

    table: sa.Table
    outbox: Callable
    async_outbox: Callable


def with_own_client(outbox_class, mq, engine, table, *, producer):
    return outbox_class(engine, table, producer=producer, servers=mq.servers)


KINDS = {
    "stored": Kind(
        table=stored_outbox_table(sa.MetaData()),
        outbox=partial(with_own_client, StoredOutbox),
        async_outbox=partial(with_own_client, AsyncStoredOutbox),
    ),
    "prepared": Kind(
        table=outbox_table(sa.MetaData()),
        outbox=partial(Outbox, check_after="100ms"),
        async_outbox=partial(AsyncOutbox, check_after="100ms"),
    ),
}


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    item: Mapped[str] = mapped_column(sa.String(50), primary_key=True)
    status: Mapped[str] = mapped_column(sa.String(50), default="new")


class Shop:
    """An application with one topic. Each order has one message, whose value is its item."""

    def __init__(self, kind: Kind, mq, url: sa.URL, topic: str) -> None:
        self.kind = kind
        self.mq = mq
        self.url = url
        self.topic = topic
        self.engines: list[sa.Engine] = []
        self.observer = self.engine(plain_url(url))
        Base.metadata.create_all(self.observer)
        kind.table.create(self.observer)
        mq.topics.create(topic, partitions=1)

    def engine(self, url: sa.URL | None = None, **options) -> sa.Engine:
        self.engines.append(sa.create_engine(url or self.url, **options))
        return self.engines[-1]

    def outbox(self, engine: sa.Engine, mq=None):
        return self.kind.outbox(mq or self.mq, engine, self.kind.table, producer=self.topic)

    def order(self, outbox, transaction, item: str) -> None:
        transaction.execute(sa.insert(Order).values(item=item))
        outbox.publish(transaction, self.topic, item, key=item)

    def messages(self) -> list[str]:
        return [message.value.decode() for message in self.mq.replay(self.topic)]

    def undecided(self) -> list:
        return [one for one in self.mq.transactions() if one.name == self.topic]

    def unsent(self) -> list:
        table = self.kind.table
        with self.observer.connect() as connection:
            return connection.execute(sa.select(table).where(table.c.topic == self.topic)).all()

    def drain(self) -> None:
        eventually_sync(lambda: not self.unsent() and not self.undecided())

    def agreed(self) -> list[str]:
        """Wait for a running relay, assert that rows and messages agree, and return the sorted items."""
        self.drain()
        with self.observer.connect() as connection:
            items = sorted(connection.scalars(sa.select(Order.item)))
        assert sorted(self.messages()) == items
        return items
