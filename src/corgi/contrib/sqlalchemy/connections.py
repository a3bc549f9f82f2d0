"""An outbox's use of the application's sessions and connections.

Invariant: no setting of a connection changes. SQLAlchemy's option ``isolation_level`` is therefore not used: it ends
with a reset to the engine's default, which loses a level or an autocommit mode that was set in any other way.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError

from corgi.contrib.outbox.identity import MYSQL
from corgi.contrib.private.sqlalchemy import autoflush
from corgi.contrib.sqlalchemy.unfinished import held_back, unfinished

if TYPE_CHECKING:  # SQLAlchemy's asyncio module needs greenlet, which is optional
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
    from sqlalchemy.orm import Session, scoped_session

_READ_COMMITTED = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED"


def flushed_connection(transaction: sa.Connection | Session | scoped_session[Any]) -> sa.Connection:
    """Return a transaction's connection. A session first writes its changes, whose row locks order the messages."""
    if isinstance(transaction, sa.Connection):
        return transaction
    autoflush(transaction, unfinished, held_back)
    return transaction.connection()


async def flushed_async_connection(
    transaction: AsyncConnection | AsyncSession | async_scoped_session[Any],
) -> AsyncConnection:
    """Like ``flushed_connection``, under asyncio."""
    from sqlalchemy.ext.asyncio import AsyncConnection, async_scoped_session

    if isinstance(transaction, AsyncConnection):
        return transaction
    session: AsyncSession = transaction() if isinstance(transaction, async_scoped_session) else transaction
    await session.run_sync(autoflush, unfinished, held_back)
    return await session.connection()


def commits_each_statement(connection: sa.Connection) -> bool:
    """Return whether a connection that has just written is outside a transaction."""
    pooled = connection.connection
    if connection.dialect.name == "sqlite":
        return not getattr(pooled.driver_connection, "in_transaction", True)
    if connection.dialect.name in MYSQL:
        return bool(connection.exec_driver_sql("SELECT @@autocommit").scalar()) and not _keeps_savepoints(connection)
    if connection.get_execution_options().get("isolation_level") == "AUTOCOMMIT":
        return True
    return getattr(pooled.dbapi_connection, "autocommit", False) is True


@contextmanager
def relay_transaction(connection: sa.Connection) -> Iterator[None]:
    """Begin a transaction that reads only committed rows, locks no gaps, and causes no serialization failure."""
    if connection.dialect.name == "postgresql":
        yield from _postgresql_transaction(connection)
    elif connection.dialect.name in MYSQL:
        yield from _mysql_transaction(connection)
    else:
        if connection.dialect.name != "sqlite":  # an untested database, for which only the option is portable
            connection.execution_options(isolation_level="READ COMMITTED")
        with connection.begin():
            yield


def _postgresql_transaction(connection: sa.Connection) -> Iterator[None]:
    if commits_each_statement(connection):
        with _begin_after(connection, "BEGIN ISOLATION LEVEL READ COMMITTED"):
            yield from _end_with_sql(connection)
    else:
        with _begin_after(connection, _READ_COMMITTED):
            yield


def _mysql_transaction(connection: sa.Connection) -> Iterator[None]:
    with connection.begin():
        connection.exec_driver_sql("COMMIT")  # the level cannot change if an event handler has started a transaction
        connection.exec_driver_sql(_READ_COMMITTED)
        connection.exec_driver_sql("START TRANSACTION")
        yield from _end_with_sql(connection)


def _begin_after(connection: sa.Connection, statement: str) -> sa.RootTransaction:
    try:
        _before_begin(connection, statement)
        return connection.begin()
    except BaseException:  # such as a cancellation; the pool cannot end a transaction of which it knows nothing
        connection.invalidate()
        raise


def _before_begin(connection: sa.Connection, statement: str) -> None:
    """Set PostgreSQL's level before the engine's "begin" handlers run, because their first query fixes it.

    If that fails, the transaction has the connection's own level, at which it also reads only committed rows. The next
    statement reports a lost connection, so that SQLAlchemy discards it.
    """
    pooled = connection.connection
    driver_error = connection.dialect.loaded_dbapi.Error
    try:
        with closing(pooled.cursor()) as cursor:
            cursor.execute(statement)
    except driver_error:
        with suppress(driver_error):
            pooled.rollback()


def _end_with_sql(connection: sa.Connection) -> Iterator[None]:
    """End a transaction of which a driver in autocommit mode knows nothing."""
    try:
        yield
    except BaseException:
        if not connection.invalidated:
            connection.exec_driver_sql("ROLLBACK")
        raise
    connection.exec_driver_sql("COMMIT")


def _keeps_savepoints(connection: sa.Connection) -> bool:
    """Return whether MySQL is in a transaction, for which it has no variable."""
    connection.exec_driver_sql("SAVEPOINT corgi_outbox")
    try:
        connection.exec_driver_sql("RELEASE SAVEPOINT corgi_outbox")
    except DBAPIError:
        return False
    return True
