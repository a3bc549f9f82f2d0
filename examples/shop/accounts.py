"""The shop's customer accounts, in a synchronous process with a database. It needs SQLAlchemy."""

import sqlalchemy as sa

import corgi
from corgi.contrib.sqlalchemy import Outbox, outbox_table

metadata = sa.MetaData()
customers = sa.Table("customers", metadata, sa.Column("name", sa.Text, primary_key=True))
unsent = outbox_table(metadata)


def open_outbox(mq: corgi.sync.Corgi, engine: sa.Engine) -> Outbox:
    metadata.create_all(engine)
    return Outbox(mq, engine, unsent, producer="accounts")


def sign_up(engine: sa.Engine, outbox: Outbox, name: str) -> None:
    with engine.begin() as connection:
        outbox.publish(connection, "shop.inbox", f"welcome, {name}", key=name)
        connection.execute(sa.insert(customers).values(name=name))
