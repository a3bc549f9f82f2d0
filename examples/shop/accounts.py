"""The shop's customer accounts, in a synchronous process with a database. It needs SQLAlchemy."""

import sqlalchemy as sa

from corgi.contrib.sqlalchemy import StoredOutbox, stored_outbox_table

metadata = sa.MetaData()
customers = sa.Table("customers", metadata, sa.Column("name", sa.Text, primary_key=True))
unsent = stored_outbox_table(metadata)


def open_outbox(engine: sa.Engine, servers: str | None = None) -> StoredOutbox:
    metadata.create_all(engine)
    return StoredOutbox(engine, unsent, producer="accounts", servers=servers)


def sign_up(engine: sa.Engine, outbox: StoredOutbox, name: str) -> None:
    with engine.begin() as connection:
        outbox.publish(connection, "shop.inbox", f"welcome, {name}", key=name)
        connection.execute(sa.insert(customers).values(name=name))
