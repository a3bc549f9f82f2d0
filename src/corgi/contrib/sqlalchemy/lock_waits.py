"""Probes that tell a transaction that is slow from one that waits for a lock. Only the first may use an attempt.

A statement timeout does not say why the statement was late, and a handler can set it at any moment, so no lock timeout
that is chosen in advance is always below it. The cause is therefore found afterwards:

1. A transaction times out. That uses no attempt.
2. Its messages run again in a probe: a transaction that refuses to wait for locks.
3. If the probe times out too, no lock is at fault, and the attempt counts. The further attempts are probes as well.
4. If it meets a lock, it is rolled back. The next transaction waits as usual, so that a busy row cannot starve it.

Slow transactions of two partitions that share a row would repeat these steps forever, since each probe meets the lock
of the other's ordinary transaction. So with each further timeout of a message, step 2 is repeated for longer.
"""

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import sqlalchemy as sa

from corgi.contrib.outbox.identity import MYSQL
from corgi.contrib.sqlalchemy.sql_errors import is_locked, is_statement_timeout

PROBE_WAIT_MS = 10
NEGLIGIBLE_S = 0.1  # a late handler whose statements took less in all is late for another reason
_observed: WeakKeyDictionary[sa.Connection, LockWaits] = WeakKeyDictionary()


class ProbeSchedule:
    """The choice of the transactions of one partition that are probes."""

    def __init__(self) -> None:
        self._offsets = range(0)  # of the last ordinary transaction that timed out
        self._is_active = False
        self._persistence_s = 0.0  # the duration of its repetitions that timed out too
        self._persists_until = 0.0

    def is_probe(self, offset: int) -> bool:
        return self._is_active and offset in self._offsets

    def timed_out(self, offsets: range, waits: LockWaits) -> None:
        now = time.monotonic()
        if not waits.is_probe:
            self._persistence_s = self._persistence_s + now - waits.started_at if offsets == self._offsets else 0.0
            self._offsets = offsets
            self._is_active = True
        self._persists_until = now + self._persistence_s

    def refused(self) -> None:
        self._is_active = time.monotonic() < self._persists_until


class LockWaits:
    """The evidence of one transaction's waits for locks.

    Attributes:
        is_probe: The transaction refuses to wait.
        was_refused: A probe has met a lock. Its handler may have caught the error, so it must not be committed.
    """

    def __init__(self, *, is_probe: bool) -> None:
        self.is_probe = is_probe
        self.was_refused = False
        self.started_at = time.monotonic()
        self._statements_s = 0.0
        self._statement_started_at: float | None = None

    @property
    def may_have_waited(self) -> bool:
        return self._statements_s > NEGLIGIBLE_S

    def begin(self, connection: sa.Connection, restore: ExitStack) -> None:
        """Observe a transaction that has just begun. ``restore`` gets the steps that undo a probe's settings."""
        if self.is_probe:
            _refuse_to_wait(connection, restore)
        _observed[connection] = self

    def statement_started(self) -> None:
        self._statement_started_at = time.monotonic()

    def statement_ended(self) -> None:
        if self._statement_started_at is not None:
            self._statements_s += time.monotonic() - self._statement_started_at
            self._statement_started_at = None

    @contextmanager
    def with_driver_errors(self, dialect: sa.Dialect) -> Iterator[None]:
        """Classify the timeouts of the driver's own cursors, as for COPY, which SQLAlchemy neither sees nor wraps."""

        def wrapped(error: BaseException) -> sa.exc.OperationalError:
            return sa.exc.OperationalError(None, None, error)

        driver_error = dialect.loaded_dbapi.Error
        try:
            yield
        except Exception as error:
            if self.is_probe:
                causes = [one for one in _with_causes(error) if isinstance(one, driver_error)]
                self.was_refused |= any(map(is_locked, map(wrapped, causes)))
            if isinstance(error, driver_error) and (is_locked(wrapped(error)) or is_statement_timeout(wrapped(error))):
                raise wrapped(error) from error
            raise


def _with_causes(error: BaseException) -> list[BaseException]:
    chain = [error]
    while (cause := chain[-1].__cause__ or chain[-1].__context__) is not None and cause not in chain:
        chain.append(cause)
    return chain


def observe(engine: sa.Engine) -> None:
    """Let ``LockWaits`` see the statements and errors of an engine."""
    if not sa.event.contains(engine.dialect, "handle_error", _on_error):
        sa.event.listen(engine.dialect, "handle_error", _on_error)
    if not sa.event.contains(engine, "before_cursor_execute", _before_statement):
        sa.event.listen(engine, "before_cursor_execute", _before_statement)
        sa.event.listen(engine, "after_cursor_execute", _after_statement)


def _before_statement(connection: sa.Connection, *_: object) -> None:
    if (waits := _observed.get(connection)) is not None:
        waits.statement_started()


def _after_statement(connection: sa.Connection, *_: object) -> None:
    if (waits := _observed.get(connection)) is not None:
        waits.statement_ended()


def _on_error(context: sa.engine.ExceptionContext) -> None:
    connection, error = context.connection, context.sqlalchemy_exception
    if connection is None or (waits := _observed.get(connection)) is None:
        return
    waits.statement_ended()
    if waits.is_probe and error is not None and is_locked(error):
        waits.was_refused = True


def _refuse_to_wait(connection: sa.Connection, restore: ExitStack) -> None:
    driver: Any = connection.connection.dbapi_connection
    dialect = connection.dialect

    def execute_afterwards(statement: str) -> None:
        with closing(driver.cursor()) as cursor:
            cursor.execute(statement)

    def change(query: str, assignment: str, value: int) -> None:
        previous = connection.exec_driver_sql(query).scalar_one()
        restore.callback(execute_afterwards, f"{assignment} = {previous}")
        connection.exec_driver_sql(f"{assignment} = {value}")

    if dialect.name == "postgresql":
        connection.exec_driver_sql(f"SET LOCAL lock_timeout = {PROBE_WAIT_MS}")
    elif dialect.name == "sqlite":
        change("PRAGMA busy_timeout", "PRAGMA busy_timeout", PROBE_WAIT_MS)
    elif dialect.name in MYSQL:
        lowest_s = 0 if getattr(dialect, "is_mariadb", False) else 1
        for variable in ("innodb_lock_wait_timeout", "lock_wait_timeout"):  # for rows, and for tables
            change(f"SELECT @@{variable}", f"SET {variable}", lowest_s)
