"""SQLAlchemy's engines and session factories, as the databases of ``job.transaction``."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session, sessionmaker

from corgi._internal import CheckpointTable, Guard, StepDatabase, StepError
from corgi.contrib.private import sqlalchemy as private
from corgi.contrib.sqlalchemy.connections import commits_each_statement, relay_transaction

TableOn = Callable[[sa.Connection], CheckpointTable]
_JOINED = "rollback_only"  # a commit by the work only flushes


def step_database(source: object, engine: sa.Engine, name: str, table_on: TableOn) -> StepDatabase | None:
    """Return the database of an engine or a session factory, if it uses the pool of an outbox's engine."""
    asyncio_module = sys.modules.get("sqlalchemy.ext.asyncio")  # it needs greenlet, which is optional
    factories = (sessionmaker, asyncio_module.async_sessionmaker) if asyncio_module else (sessionmaker,)
    sessions: Any = source if isinstance(source, factories) else None
    bind = source if sessions is None else sessions.kw.get("bind")
    plain = getattr(bind, "sync_engine", bind)
    if not isinstance(plain, sa.Engine) or plain.pool is not engine.pool or hasattr(bind, "sync_connection"):
        return None
    if sessions is not None and sessions.kw.get("binds"):
        text = "a session with binds would write outside the transaction"
        raise StepError("invalid-argument", text, hint="pass a sessionmaker that has only the outbox's engine")
    return (_Plain if plain is bind else _Asynchronous)(bind, sessions, (id(engine.pool), name), table_on)


class _Database:
    def __init__(self, engine: Any, sessions: Any, identity: object, table_on: TableOn) -> None:
        self.identity = identity
        self._engine = engine
        self._sessions = sessions
        self._table_on = table_on

    def _own(self, connection: sa.Connection, statements: Callable[[CheckpointTable], Any]) -> Any:
        with relay_transaction(connection):
            return statements(self._table_on(connection))

    def _begin(self, connection: sa.Connection, guard: Guard) -> bool:
        table = self._table_on(connection)
        if not guard.begin(table):
            return False
        if guard != Guard() and commits_each_statement(connection):
            guard.cancel(table)
            hint = "pass engine.execution_options(isolation_level=...) with a level other than AUTOCOMMIT"
            raise StepError("invalid-argument", "the engine of a transaction commits each statement", hint=hint)
        return True

    def _finish(self, connection: sa.Connection, guard: Guard, returned: object) -> Any:
        return guard.finish(self._table_on(connection), returned)

    def _commit(self, session: Session, connection: sa.Connection, guard: Guard, returned: object) -> Any:
        """The session commits last, so that its ``after_commit`` handlers run only for writes that others can see."""
        session.flush()
        finished = self._finish(connection, guard, returned)
        private.commit_with_connection(session)
        return finished


class _Plain(_Database):
    is_async = False

    def own(self, statements: Callable[[CheckpointTable], Any]) -> Any:
        with self._engine.connect() as connection:
            return self._own(connection, statements)

    def run(self, work: Callable[[Any], Any], guard: Guard) -> Any:
        with self._engine.connect() as connection, connection.begin():
            if not self._begin(connection, guard):
                return None
            if self._sessions is None:
                with _refusing_commits(connection):
                    returned = work(connection)
                return self._finish(connection, guard, returned)
            with self._sessions(bind=connection, join_transaction_mode=_JOINED) as session:
                with _refusing_commits(connection), private.without_after_commit(session):
                    returned = work(session)
                return self._commit(session, connection, guard, returned)


class _Asynchronous(_Database):
    is_async = True

    async def own(self, statements: Callable[[CheckpointTable], Any]) -> Any:
        async with self._engine.connect() as connection:
            return await connection.run_sync(self._own, statements)

    async def run(self, work: Callable[[Any], Any], guard: Guard) -> Any:
        async with self._engine.connect() as connection, connection.begin():
            if not await connection.run_sync(self._begin, guard):
                return None
            if self._sessions is None:
                with _refusing_commits(connection.sync_connection):
                    returned = await work(connection)
                return await connection.run_sync(self._finish, guard, returned)
            async with self._sessions(bind=connection, join_transaction_mode=_JOINED) as session:
                with _refusing_commits(connection.sync_connection), private.without_after_commit(session.sync_session):
                    returned = await work(session)
                return await session.run_sync(self._commit, connection.sync_connection, guard, returned)


@contextmanager
def _refusing_commits(connection: sa.Connection) -> Iterator[None]:
    def refuse(_: object) -> None:
        connection.connection.rollback()  # SQLAlchemy takes the transaction for ended
        hint = "remove the commit: the transaction commits when its work returns"
        raise StepError("invalid-step", "the work of a transaction must not commit its connection", hint=hint)

    sa.event.listen(connection, "commit", refuse)
    try:
        yield
    finally:
        sa.event.remove(connection, "commit", refuse)
