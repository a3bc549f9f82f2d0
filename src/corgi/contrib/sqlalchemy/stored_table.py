"""The table of a stored outbox. Its methods take a synchronous connection, also under asyncio."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

import sqlalchemy as sa
from sqlalchemy.dialects.mysql import LONGBLOB

from corgi import CorgiError
from corgi._internal import DATABASE_PROVIDERS, CheckpointTable, StepDatabase
from corgi.contrib.outbox.identity import MYSQL
from corgi.contrib.outbox.rows import ID_CHARACTERS_MAX, ORIGIN_CHARACTERS_MAX
from corgi.contrib.private import sqlalchemy as private
from corgi.contrib.sqlalchemy.connections import relay_transaction
from corgi.contrib.sqlalchemy.database import NAME
from corgi.contrib.sqlalchemy.outbox import check_producer
from corgi.contrib.sqlalchemy.outbox_sql import check_engine, check_pool, qualified
from corgi.contrib.sqlalchemy.step_databases import step_database
from corgi.contrib.stored_outbox.journal import journal_name
from corgi.contrib.stored_outbox.rows import TABLE
from corgi.contrib.stored_outbox.statements import Result, Statements

_BYTES = sa.LargeBinary().with_variant(LONGBLOB, *MYSQL)


def stored_outbox_table(metadata: sa.MetaData, name: str = TABLE) -> sa.Table:
    """Declare the table of a stored outbox. `metadata.create_all` and Alembic then create it with your other tables.

    Args:
        metadata: The metadata of your application, such as `Base.metadata`.
        name: The name of the table.

    Returns:
        The table, for `StoredOutbox` or `AsyncStoredOutbox`.
    """
    return sa.Table(
        name,
        metadata,
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
        sa.Column("producer", NAME, nullable=False),
        sa.Column("topic", NAME, nullable=False),
        sa.Column("message_key", _BYTES),
        sa.Column("message_value", _BYTES),
        sa.Column("headers", _BYTES),
        sa.Column("created_ms", sa.BigInteger, nullable=False),
        sa.Column("partition_number", sa.Integer),
        sa.Column("slot", sa.Integer, nullable=False),
        sa.Column("after_id", sa.BigInteger),
        sa.Column("token", sa.BigInteger, nullable=False),
        sa.Column("run_id", sa.String(ID_CHARACTERS_MAX)),
        sa.Column("origin", sa.String(ORIGIN_CHARACTERS_MAX)),
        sa.Column("run_topic", sa.BigInteger),
        sa.Column("run_partition", sa.Integer),
        sa.Column("journal_offset", sa.BigInteger),
        sa.Column("error", sa.Text),
        sa.Column("held_slot", sa.Integer, index=True),
        sqlite_autoincrement=True,  # a paused relay must not find another message under an ID
        mysql_engine="InnoDB",
        mariadb_engine="InnoDB",
    )


class StoredTable:
    """One producer's use of a table."""

    def __init__(self, engine: sa.Engine, table: sa.Table, producer: str) -> None:
        check_pool(engine)
        check_producer(producer)
        journal_name(producer)
        if engine.dialect.name not in ("sqlite", "postgresql", *MYSQL):
            text = f"a stored outbox needs SQLite, PostgreSQL, MySQL or MariaDB, not {engine.dialect.name}"
            raise CorgiError("invalid-argument", text)
        if "held_slot" not in getattr(table, "c", ()):
            raise CorgiError("invalid-argument", f"the table {table} does not come from stored_outbox_table")
        self.producer = producer
        self._engine = engine
        self._table = table
        self._insert: sa.Insert | None = None
        self._declared_name = table.fullname
        DATABASE_PROVIDERS.add(self)

    def open(self, connection: sa.Connection) -> None:
        private.check()
        self._table = qualified(connection, self._table)
        with relay_transaction(connection):
            connection.execute(sa.select(self._table).limit(0)).all()
        self._insert = sa.insert(self._table).inline()

    def close(self) -> None:
        self._insert = None

    def add(self, connection: sa.Connection, columns: Mapping[str, Any]) -> None:
        """Insert a row in the application's transaction."""
        if (insert := self._insert) is None:
            raise CorgiError("closed", "the outbox is not running", hint="enter its with block, or call start()")
        check_engine(connection, self._engine)
        connection.execute(insert, columns)

    @contextmanager
    def begin(self, connection: sa.Connection) -> Iterator[Statements]:
        """Run a transaction of the relay."""
        name = self._name_on(connection)
        statements = Statements(partial(_execute, connection), connection.dialect.name, name, self.producer)
        try:
            with relay_transaction(connection):
                yield statements
        finally:
            if not connection.invalidated:
                statements.restore_session()

    def step_database(self, source: object) -> StepDatabase | None:
        """Return the database of an engine or a session factory, for ``job.transaction``."""
        return step_database(source, self._engine, self._declared_name, self._checkpoints_on)

    def _checkpoints_on(self, connection: sa.Connection) -> CheckpointTable:
        return CheckpointTable(partial(_execute, connection), connection.dialect.name, self._name_on(connection))

    def _name_on(self, connection: sa.Connection) -> str:
        parts = connection.schema_for_object(self._table), self._table.name
        return ".".join(connection.dialect.identifier_preparer.quote(part) for part in parts if part)


def _execute(connection: sa.Connection, statement: str, parameters: Mapping[str, object]) -> Result:
    """Bypass the engine's cache, where statements with lists of IDs would replace those of the application."""
    result = connection.execute(sa.text(statement), parameters, execution_options={"compiled_cache": None})
    return Result(result.all() if result.returns_rows else (), result.rowcount)
