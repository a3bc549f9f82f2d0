"""The table of an outbox, and its statements. They take a synchronous connection, also under asyncio."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError, OperationalError

from corgi import CorgiError
from corgi.contrib.outbox.rows import (
    ID_CHARACTERS_MAX,
    IDENTITY_ID,
    ORIGIN_CHARACTERS_MAX,
    TABLE,
    Row,
    identity_in,
    identity_row,
)
from corgi.contrib.sqlalchemy.database import NAME


def outbox_table(metadata: sa.MetaData, name: str = TABLE) -> sa.Table:
    """Declare the table of an outbox. `metadata.create_all` and Alembic then create it with your other tables.

    Args:
        metadata: The metadata of your application, such as `Base.metadata`.
        name: The name of the table.

    Returns:
        The table, for `Outbox` or `AsyncOutbox`.
    """
    return sa.Table(
        name,
        metadata,
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
        sa.Column("message_id", sa.String(ID_CHARACTERS_MAX), nullable=False, unique=True),
        sa.Column("producer", NAME, nullable=False),
        sa.Column("origin", sa.String(ORIGIN_CHARACTERS_MAX), nullable=False),
        sa.Column("topic", NAME, nullable=False),
        sa.Column("topic_id", sa.BigInteger, nullable=False),
        sa.Column("partition_number", sa.Integer, nullable=False),
        sa.Column("lane", sa.BigInteger),
    )


class Statements:
    """The statements on one table."""

    def __init__(self, engine: sa.Engine, table: sa.Table) -> None:
        if isinstance(engine.pool, (sa.StaticPool, sa.SingletonThreadPool)):
            raise CorgiError(
                "invalid-argument",
                f"an outbox needs a connection of its own, which a {type(engine.pool).__name__} does not provide",
                hint="store an SQLite database in a file, not in memory",
            )
        self._engine = engine
        self._table = table

    # In the application's transaction

    def add(self, connection: sa.Connection, row: Row) -> None:
        """Insert a row. Raises "invalid-argument" unless the relay will see it exactly if the transaction commits."""
        if connection.engine.pool is not self._engine.pool or _schemas(connection) != _schemas(self._engine):
            text = "the connection does not come from the engine of the outbox, or has another schema_translate_map"
            raise CorgiError("invalid-argument", text, hint="create one outbox for each engine")
        self._insert(connection, row)
        if _commits_each_statement(connection):
            self.remove(connection, [row.message_id])
            hint = "publish inside a transaction, or use mq.publish"
            raise CorgiError("invalid-argument", "the connection is in autocommit mode", hint=hint)

    def remove(self, connection: sa.Connection, message_ids: Sequence[str]) -> None:
        connection.execute(sa.delete(self._table).where(self._table.c.message_id.in_(message_ids)))

    # In transactions of their own

    def ensure_identity(self, connection: sa.Connection) -> str:
        """Return the identity of the database, which the first call stores."""
        with suppress(IntegrityError), _transaction(connection):  # another process may be faster
            if not self._identity(connection):
                self._insert(connection, identity_row())
        with _transaction(connection):
            return self._identity(connection)

    def oldest(self, connection: sa.Connection, producer: str, limit: int) -> list[Row]:
        columns = self._table.c
        wanted = sa.select(*[columns[name] for name in Row._fields]).where(columns.producer == producer)
        with _transaction(connection):
            return [Row(*values) for values in connection.execute(wanted.order_by(columns.id).limit(limit))]

    def delete(self, connection: sa.Connection, message_ids: Sequence[str]) -> None:
        with _transaction(connection):
            self.remove(connection, message_ids)

    def is_abandoned(self, connection: sa.Connection, message_id: str) -> bool:
        try:
            with _transaction(connection):
                if self._identity(connection) != identity_in(message_id):
                    return False
                if connection.dialect.name == "postgresql":
                    connection.execute(sa.text("SET LOCAL lock_timeout = '100ms'"))
                self._insert(connection, Row(message_id))
                self.remove(connection, [message_id])
        except (IntegrityError, OperationalError):
            return False
        return True

    def _identity(self, connection: sa.Connection) -> str:
        columns = self._table.c
        return connection.scalar(sa.select(columns.origin).where(columns.message_id == IDENTITY_ID)) or ""

    def _insert(self, connection: sa.Connection, row: Row) -> None:
        connection.execute(sa.insert(self._table), row._asdict())


@contextmanager
def _transaction(connection: sa.Connection) -> Iterator[None]:
    """Begin a transaction that reads only committed rows, and causes no serialization failure in the application."""
    if connection.dialect.name != "sqlite":
        connection.execution_options(isolation_level="READ COMMITTED")
    with connection.begin():
        yield


def _schemas(source: sa.Engine | sa.Connection) -> object:
    return source.get_execution_options().get("schema_translate_map")


def _commits_each_statement(connection: sa.Connection) -> bool:
    """Return whether a connection that has just written is outside a transaction."""
    pooled = connection.connection
    if connection.dialect.name == "sqlite":
        return not getattr(pooled.driver_connection, "in_transaction", True)
    if connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT":
        return True
    return getattr(pooled.dbapi_connection, "autocommit", False) is True
