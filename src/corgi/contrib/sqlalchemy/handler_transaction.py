"""Transactions that stay atomic on an engine that commits each statement, and with a handler that calls `commit`."""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any, override
from weakref import WeakKeyDictionary

import sqlalchemy as sa

from corgi.contrib.sqlalchemy.idle_timeout import limit_idle_time
from corgi.contrib.sqlalchemy.lock_waits import LockWaits
from corgi.contrib.sqlalchemy.sql_errors import is_consequence, is_lock_timeout, is_read_only
from corgi.integration import StoreTroubleError

LOCK_WAIT_S = 1
_LOCKED = (
    "another database session has locked this partition's checkpoint; if this lasts, its previous consumer is frozen: "
    "end that session, and pass idle_timeout to Database, so that the database ends such sessions"
)
_SQLITE_LEGACY_CONTROL = -1  # sqlite3.LEGACY_TRANSACTION_CONTROL, without importing that module
_PSYCOPG2_IDLE = 0  # TRANSACTION_STATUS_IDLE
_BOUNDARY = re.compile(r"\s*(?:(?P<commit>COMMIT|END)|BEGIN|START)(?:\s+(?:WORK|TRANSACTION))?[\s;]*", re.IGNORECASE)
_deferred: ContextVar[sa.Connection | None] = ContextVar("deferred", default=None)  # whose last call was a commit
_last_errors: WeakKeyDictionary[sa.Connection, Exception | None] = WeakKeyDictionary()  # of lent connections


@contextmanager
def transaction(
    engine: sa.Engine, waits: LockWaits | None = None, *, idle_timeout_s: float | None = None
) -> Iterator[sa.Connection]:
    """Like `engine.begin()`, but with autocommit off until the connection returns to its pool."""
    with engine.connect() as connection:
        driver: Any = connection.connection.dbapi_connection
        restore = ExitStack()
        try:
            _suspend_autocommit(connection, restore)
            with connection.begin():
                if idle_timeout_s is not None:
                    limit_idle_time(connection, idle_timeout_s, restore)
                if waits is not None:
                    waits.begin(connection, restore)
                yield connection
        except BaseException as error:
            restore.callback(driver.rollback)  # a failed COMMIT leaves SQLite's transaction open
            if isinstance(error, Exception) and is_read_only(error):
                connection.invalidate()  # a new connection may reach the new primary
            raise
        finally:
            try:
                if not connection.invalidated:
                    restore.close()
            except Exception:  # noqa: BLE001 - the outcome of the transaction stands
                connection.invalidate()


@contextmanager
def own_transaction(engine: sa.Engine, idle_timeout_s: float | None) -> Iterator[sa.Connection]:
    """Like ``transaction``, for one without a handler. It frees its thread if a frozen consumer holds a lock."""
    with transaction(engine, idle_timeout_s=idle_timeout_s) as connection:
        execute, session_wait_s = connection.exec_driver_sql, None
        if engine.dialect.name == "postgresql":
            execute(f"SET LOCAL lock_timeout = '{LOCK_WAIT_S}s'")
        elif engine.dialect.name in ("mysql", "mariadb"):  # they have no setting for one transaction
            session_wait_s = execute("SELECT @@innodb_lock_wait_timeout").scalar_one()
            execute(f"SET innodb_lock_wait_timeout = {LOCK_WAIT_S}")
        try:
            yield connection
        except sa.exc.DBAPIError as error:
            if is_lock_timeout(error):
                raise StoreTroubleError(_LOCKED) from error
            raise
        finally:
            if session_wait_s is not None and not connection.invalidated:
                execute(f"SET innodb_lock_wait_timeout = {session_wait_s}")


def _suspend_autocommit(connection: sa.Connection, restore: ExitStack) -> None:
    """Change the driver's own setting, since SQLAlchemy cannot restore one from `connect_args` or an event.

    A BEGIN statement is not enough: after a rollback, the handler's further statements would each be committed.
    """
    driver: Any = connection.connection.dbapi_connection

    def change(name: str, value: object) -> None:
        restore.callback(setattr, driver, name, getattr(driver, name))
        setattr(driver, name, value)

    try:
        autocommit = getattr(driver, "autocommit", False)
        if connection.dialect.name == "sqlite":
            if autocommit is True:
                change("autocommit", _SQLITE_LEGACY_CONTROL)
            if driver.isolation_level is None:
                change("isolation_level", "DEFERRED")
        elif callable(autocommit):
            if hasattr(driver, "get_autocommit") and driver.get_autocommit():
                restore.callback(autocommit, True)
                autocommit(False)
        elif autocommit:
            change("autocommit", False)
    except connection.dialect.loaded_dbapi.Error as error:
        connection.invalidate()
        raise sa.exc.OperationalError(None, None, error) from error


def watch(engine: sa.Engine) -> None:
    """Let `lent` see a handler's statements, the errors that it catches, and the other connections that it takes."""
    if not sa.event.contains(engine.dialect, "handle_error", _record_error):
        sa.event.listen(engine.dialect, "handle_error", _record_error)
        sa.event.listen(engine.pool, "checkout", _commit_deferred)
    if not sa.event.contains(engine, "before_cursor_execute", _skip_boundary):
        sa.event.listen(engine, "before_cursor_execute", _skip_boundary, retval=True)
        if engine.dialect.driver == "psycopg2":
            sa.event.listen(engine, "after_cursor_execute", _resynchronize_psycopg2)


def _commit_deferred(*_: object) -> None:
    """Commit after all, since the handler's second connection would miss the writes, or wait for their locks."""
    connection = _deferred.get()
    _deferred.set(None)
    if connection is not None and connection in _last_errors:
        driver: Any = connection.connection.dbapi_connection
        driver.commit()


def _record_error(context: sa.engine.ExceptionContext) -> None:
    connection, error = context.connection, context.sqlalchemy_exception
    if connection is None or connection not in _last_errors:
        return
    if error is not None and not is_consequence(error):
        _last_errors[connection] = error


def _resynchronize_psycopg2(connection: sa.Connection, *_: object) -> None:
    """psycopg2 does not notice a COMMIT or ROLLBACK statement, and would run later ones outside any transaction."""
    driver: Any = connection.connection.dbapi_connection
    if connection in _last_errors and driver.get_transaction_status() == _PSYCOPG2_IDLE:
        driver.rollback()


class _LentTransaction(sa.RootTransaction):
    """Replaces the class of a transaction, whose slots allow no other override."""

    __slots__ = ()

    @override
    def commit(self) -> None:
        _deferred.set(self.connection)

    @override
    def rollback(self) -> None:
        if _deferred.get() is None:
            super().rollback()

    @override
    def close(self) -> None:
        """Leave the transaction to its owner."""


def _skip_boundary(
    connection: sa.Connection, _cursor: object, statement: str, parameters: object, *_: object
) -> tuple[str, object]:
    """Replace COMMIT and BEGIN with a statement that has no effect."""
    if connection not in _last_errors:  # it is not lent
        return statement, parameters
    _deferred.set(None)
    if boundary := _BOUNDARY.fullmatch(statement):
        if boundary["commit"]:
            connection.commit()
        statement = str(sa.select(1).compile(connection))
    return statement, parameters


@contextmanager
def lent(connection: sa.Connection) -> Iterator[None]:
    """Defer `commit` and `close`. If a caught error has ended the transaction, raise it in place of its consequence."""
    root, pooled = connection.get_transaction(), connection.connection
    assert root is not None
    root.__class__ = _LentTransaction
    vars(pooled)["commit"] = root.commit
    vars(connection)["close"] = root.close
    _last_errors[connection] = None
    try:
        yield
    except Exception as error:
        caught = _last_errors[connection]
        if caught is not None and (is_consequence(error) or connection.invalidated):
            raise caught from caught.__cause__
        raise
    finally:
        root.__class__ = sa.RootTransaction
        _deferred.set(None)
        del vars(pooled)["commit"], vars(connection)["close"], _last_errors[connection]
