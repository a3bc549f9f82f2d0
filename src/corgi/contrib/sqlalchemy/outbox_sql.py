"""The table of an outbox, and its statements. They take a synchronous connection, also under asyncio."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from weakref import WeakSet

import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError, OperationalError

from corgi import CorgiError
from corgi.contrib.outbox.identity import MYSQL, boot_of, identity_in, is_of_boots, table_identity
from corgi.contrib.outbox.rows import ID_CHARACTERS_MAX, IDENTITY_ID, ORIGIN_CHARACTERS_MAX, TABLE, Row, identity_row
from corgi.contrib.sqlalchemy.connections import commits_each_statement, relay_transaction
from corgi.contrib.sqlalchemy.database import NAME

_SCHEMA_OF_TABLE = sa.text(
    "SELECT nspname FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace"
    " WHERE pg_class.oid = CAST(:name AS regclass)"
)
_BOOT = "corgi_boot"  # a key of Connection.info
_begun: WeakSet[sa.RootTransaction] = WeakSet()  # transactions that SQLite had begun before one of their savepoints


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
        mysql_engine="InnoDB",
        mariadb_engine="InnoDB",
    )


class Statements:
    """The statements on one table."""

    def __init__(self, engine: sa.Engine, table: sa.Table) -> None:
        check_pool(engine)
        self._engine = engine
        self._table = table
        self._stored_at_start = ""
        self._identity_at_start = ""
        self._boots: set[str] = set()
        if engine.dialect.name == "sqlite" and not sa.event.contains(engine, "savepoint", _note_savepoint):
            sa.event.listen(engine, "savepoint", _note_savepoint)

    # In the application's transaction

    def identity(self, connection: sa.Connection) -> str:
        """Return the identity and the boot for a new message, without reading the table.

        On MySQL, a failover changes the identity too.
        """
        is_mysql = connection.dialect.name in MYSQL
        identity = self._identity_from(connection, self._stored_at_start) if is_mysql else self._identity_at_start
        return f"{identity}-{self._note_boot(connection)}"

    def add(self, connection: sa.Connection, row: Row) -> None:
        """Insert a row. Raises "invalid-argument" unless the relay will see it exactly if the transaction commits."""
        check_engine(connection, self._engine)
        if _commits_on_release(connection):
            raise CorgiError(
                "invalid-argument",
                "SQLite got no BEGIN before this savepoint, so releasing the savepoint would commit the message",
                hint='execute BEGIN IMMEDIATE in the "begin" event of the engine, or write before begin_nested()',
            )
        self._insert(connection, row)
        if commits_each_statement(connection):
            self.remove(connection, [row.message_id])
            hint = "publish inside a transaction, or use mq.publish"
            raise CorgiError("invalid-argument", "the connection is in autocommit mode", hint=hint)

    def remove(self, connection: sa.Connection, message_ids: Sequence[str]) -> None:
        column = self._table.c.message_id
        if connection.dialect.name in MYSQL:  # for a list it may scan the table, and wait for every uncommitted row
            for message_id in sorted(message_ids):
                connection.execute(sa.delete(self._table).where(column == message_id))
        else:
            connection.execute(sa.delete(self._table).where(column.in_(message_ids)))

    # In transactions of their own

    def ensure_identity(self, connection: sa.Connection) -> str:
        """Locate the table, and return its identity. The first call stores the identity row."""
        self._table = qualified(connection, self._table)
        with suppress(IntegrityError), relay_transaction(connection):  # another process may be faster
            if not self._stored_identity(connection):
                self._insert(connection, identity_row())
        with relay_transaction(connection):
            self._stored_at_start = self._stored_identity(connection)
            self._identity_at_start = self._identity_from(connection, self._stored_at_start)
        return self._identity_at_start

    def oldest(self, connection: sa.Connection, producer: str, limit: int) -> list[Row]:
        columns = self._table.c
        wanted = sa.select(*[columns[name] for name in Row._fields]).where(columns.producer == producer)
        with relay_transaction(connection):
            self._note_boot(connection)
            return [Row(*values) for values in connection.execute(wanted.order_by(columns.id).limit(limit))]

    def delete(self, connection: sa.Connection, message_ids: Sequence[str]) -> None:
        with relay_transaction(connection):
            self.remove(connection, message_ids)

    def is_abandoned(self, connection: sa.Connection, message_id: str) -> bool:
        try:
            with relay_transaction(connection):
                if self._identity_from(connection, self._stored_identity(connection)) != identity_in(message_id):
                    return False
                self._note_boot(connection)
                if not is_of_boots(message_id, self._boots):
                    return False
                if connection.dialect.name in MYSQL:
                    row = sa.select(self._table.c.id).where(self._table.c.message_id == message_id)
                    return connection.scalar(row.with_for_update(nowait=True)) is None
                if connection.dialect.name == "postgresql":
                    connection.execute(sa.text("SET LOCAL lock_timeout = '100ms'"))
                self._insert(connection, Row(message_id))
                self.remove(connection, [message_id])
        except IntegrityError, OperationalError:
            return False
        return True

    def _identity_from(self, connection: sa.Connection, stored: str) -> str:
        schema = connection.schema_for_object(self._table)
        return table_identity(stored, connection.dialect.name, partial(_first_row, connection), schema)

    def _note_boot(self, connection: sa.Connection) -> str:
        """Return the boot of a connection's server. Each of the driver's connections is asked once."""
        if _BOOT not in connection.info:
            connection.info[_BOOT] = boot_of(connection.dialect.name, partial(_first_row, connection))
        boot: str = connection.info[_BOOT]
        self._boots.add(boot)
        return boot

    def _stored_identity(self, connection: sa.Connection) -> str:
        columns = self._table.c
        return connection.scalar(sa.select(columns.origin).where(columns.message_id == IDENTITY_ID)) or ""

    def _insert(self, connection: sa.Connection, row: Row) -> None:
        connection.execute(sa.insert(self._table), row._asdict())


def check_pool(engine: sa.Engine) -> None:
    if isinstance(engine.pool, (sa.StaticPool, sa.SingletonThreadPool)):
        raise CorgiError(
            "invalid-argument",
            f"an outbox needs a connection of its own, which a {type(engine.pool).__name__} does not provide",
            hint="store an SQLite database in a file, not in memory",
        )


def check_engine(connection: sa.Connection, engine: sa.Engine) -> None:
    if connection.engine.pool is not engine.pool or _schemas(connection) != _schemas(engine):
        text = "the connection does not come from the engine of the outbox, or has another schema_translate_map"
        raise CorgiError("invalid-argument", text, hint="create one outbox for each engine")


def qualified(connection: sa.Connection, table: sa.Table) -> sa.Table:
    """Return the table with its schema, so that no ``search_path`` leads to a table without a relay."""
    if connection.dialect.name != "postgresql" or connection.schema_for_object(table):
        return table
    name = connection.dialect.identifier_preparer.quote(table.name)
    with relay_transaction(connection):
        schema = connection.execute(_SCHEMA_OF_TABLE, {"name": name}).scalar_one()
    return table.to_metadata(sa.MetaData(), schema=schema)


def _first_row(connection: sa.Connection, query: str) -> Sequence[object]:
    return connection.exec_driver_sql(query).all()[0]


def _schemas(source: sa.Engine | sa.Connection) -> object:
    return source.get_execution_options().get("schema_translate_map")


def _note_savepoint(connection: sa.Connection, _name: str | None) -> None:
    """Record whether SQLite is in a transaction before an outermost savepoint. Afterwards it always says so."""
    transaction = connection.get_transaction()
    if transaction is not None and not connection.in_nested_transaction() and not commits_each_statement(connection):
        _begun.add(transaction)


def _commits_on_release(connection: sa.Connection) -> bool:
    """Return whether a savepoint has started SQLite's transaction. By default, sqlite3 sends BEGIN only for a write."""
    if connection.dialect.name != "sqlite" or not connection.in_nested_transaction():
        return False
    return connection.get_transaction() not in _begun
