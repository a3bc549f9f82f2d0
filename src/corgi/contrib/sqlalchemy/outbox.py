"""The outbox for SQLAlchemy: messages that are sent exactly if the application's transaction commits.

``contrib/outbox`` explains the protocol. Nothing here follows the application's commits, rollbacks or savepoints. The
relay reads their result from the table.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Self, TypedDict, Unpack

import sqlalchemy as sa

from corgi import Corgi, CorgiError, sync
from corgi._internal import (
    CHECK_MS_MAX,
    CHECK_MS_MIN,
    Draft,
    call_asynchronous,
    limits,
    prepared_messages_of,
    retrieve_exception,
    seconds,
    start_task,
)
from corgi.contrib.outbox import messages
from corgi.contrib.outbox.relay import Relay
from corgi.contrib.outbox.rows import Row, row_for
from corgi.contrib.private import sqlalchemy as private
from corgi.contrib.sqlalchemy.connections import flushed_async_connection, flushed_connection
from corgi.contrib.sqlalchemy.outbox_sql import Statements
from corgi.integration import NAME_MAX, Duration

if TYPE_CHECKING:  # SQLAlchemy's asyncio module needs greenlet, which is optional
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session
    from sqlalchemy.orm import Session, scoped_session

logger = logging.getLogger("corgi.outbox")
CLOSE_S = 5.0  # for sending the last messages
# Calls a function with a new connection.
Transact = Callable[[Callable[[sa.Connection], Any]], Coroutine[Any, Any, Any]]


class OutboxOptions(TypedDict, total=False):
    """Keyword arguments of an outbox's ``publish``, which mean the same as for ``Corgi.publish``."""

    key: bytes | str | None
    headers: Mapping[str, bytes | str | None] | Sequence[tuple[str, bytes | str | None]] | None
    partition: int | None
    priority: int | None


class Outbox:
    """A transactional outbox for a synchronous engine. Any thread may publish.

    Use it in a `with` block, or call `start` and `close`. Meanwhile it relays the messages of all processes that have
    the same table and producer name.

    Args:
        mq: A client from `corgi.connect_sync`.
        engine: The engine of your transactions.
        table: The result of `outbox_table`.
        producer: The producer name of the prepared messages. The user needs the permission to use it.
        check_after: How long the cluster keeps the message of a transaction that was rolled back, from 100 ms to a day.
            It does not limit the duration of a transaction.

    Raises:
        CorgiError: `invalid-argument`.
    """

    def __init__(
        self, mq: sync.Corgi, engine: sa.Engine, table: sa.Table, *, producer: str, check_after: Duration = "10s"
    ) -> None:
        if not (_is_instance(mq, sync.Corgi) and _is_instance(engine, sa.Engine)):
            text = "Outbox needs a client from corgi.connect_sync and an engine from create_engine"
            raise CorgiError("invalid-argument", text, hint="under asyncio, use AsyncOutbox")
        self._mq = mq
        self._engine = engine
        self._statements = Statements(engine, table)
        self._sender = _Sender(self._statements, self._transact, producer, check_after)

    def start(self) -> None:
        """Start the relay. Errors of the database, such as a missing table, are raised unchanged."""
        call_asynchronous(self._mq, self._sender.start)

    def close(self) -> None:
        """Send the committed messages, for up to 5 s, and stop the relay. Another relay sends any that remain."""
        with suppress(CorgiError):  # the client was closed first, or its thread is stuck
            call_asynchronous(self._mq, lambda _: self._sender.close(), limits.Limit(stall=CLOSE_S, cleans_up=True))

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def publish(
        self,
        transaction: sa.Connection | Session | scoped_session[Any],
        topic: str,
        value: bytes | str | None,
        **options: Unpack[OutboxOptions],
    ) -> None:
        """Publish a message if and when a transaction commits.

        Args:
            transaction: The connection or the ORM session that runs the transaction. A session is flushed first, as
                for a query, except for new objects that lack a required column, and their dependants.
            topic: The name of the topic.
            value: Bytes, text, or None to delete the key from a compacted topic.
            **options: `key`, `headers`, `partition` and `priority`, as for `Corgi.publish`.

        Raises:
            CorgiError: As for `Corgi.publish`. The message is then never sent, even if the transaction commits.
                `closed` if the outbox is not started, or `invalid-argument` for a connection in autocommit mode or of
                another engine.
        """
        check_transaction(transaction)
        connection = flushed_connection(transaction)
        identity = self._statements.identity(connection)
        draft, row = call_asynchronous(self._mq, lambda mq: self._sender.draft(mq, identity, topic, value, options))
        self._statements.add(connection, row)
        try:
            call_asynchronous(self._mq, lambda mq: self._sender.prepare(mq, draft, row), limits.PUBLISHES)
        except BaseException:
            self._statements.remove(connection, [row.message_id])
            raise

    async def _transact[T](self, work: Callable[[sa.Connection], T]) -> T:
        def connected() -> T:
            with self._engine.connect() as connection:
                return work(connection)

        return await asyncio.to_thread(connected)


class AsyncOutbox:
    """A transactional outbox for an asyncio engine. It is the same as `Outbox`, and is used with `async with`.

    Args:
        mq: A client from `corgi.connect`.
        engine: The engine of your transactions, from `create_async_engine`.
        table: The result of `outbox_table`.
        producer: As for `Outbox`.
        check_after: As for `Outbox`.

    Raises:
        CorgiError: `invalid-argument`.
    """

    def __init__(
        self, mq: Corgi, engine: AsyncEngine, table: sa.Table, *, producer: str, check_after: Duration = "10s"
    ) -> None:
        if not (_is_instance(mq, Corgi) and hasattr(engine, "sync_engine")):
            text = "AsyncOutbox needs a client from corgi.connect and an engine from create_async_engine"
            raise CorgiError("invalid-argument", text, hint="with a synchronous engine, use Outbox")
        self._mq = mq
        self._engine = engine
        self._statements = Statements(engine.sync_engine, table)
        self._sender = _Sender(self._statements, self._transact, producer, check_after)

    async def start(self) -> None:
        """Like `Outbox.start`."""
        await self._sender.start(self._mq)

    async def close(self) -> None:
        """Like `Outbox.close`."""
        await self._sender.close()

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def publish(
        self,
        transaction: AsyncConnection | AsyncSession | async_scoped_session[Any],
        topic: str,
        value: bytes | str | None,
        **options: Unpack[OutboxOptions],
    ) -> None:
        """Like `Outbox.publish`, with an `AsyncConnection` or an `AsyncSession`."""
        check_transaction(transaction)
        connection = await flushed_async_connection(transaction)
        identity = await connection.run_sync(self._statements.identity)
        draft, row = await self._sender.draft(self._mq, identity, topic, value, options)
        await connection.run_sync(self._statements.add, row)
        try:
            await self._sender.prepare(self._mq, draft, row)
        except BaseException:
            await connection.run_sync(self._statements.remove, [row.message_id])
            raise

    async def _transact[T](self, work: Callable[[sa.Connection], T]) -> T:
        async with self._engine.connect() as connection:
            return await connection.run_sync(work)


class _Sender:
    """The part of an outbox that runs in the client's event loop. It is also the ``Table`` of its relay."""

    def __init__(self, statements: Statements, transact: Transact, producer: str, check_after: Duration) -> None:
        private.check()
        check_producer(producer)
        self._check_after_s = seconds(check_after, "check_after")
        if not CHECK_MS_MIN <= self._check_after_s * 1000 <= CHECK_MS_MAX:
            raise CorgiError("invalid-argument", f"check_after must be from 100 ms to a day, not {check_after!r}")
        self._statements = statements
        self._transact = transact
        self._transactions: set[asyncio.Future[Any]] = set()
        self._producer = producer
        self._running: tuple[Relay, asyncio.Task[None]] | None = None

    async def start(self, mq: Corgi) -> None:
        await self._transact(self._statements.ensure_identity)
        relay = Relay(mq, self, self._producer)
        task = start_task(relay.run())
        await asyncio.sleep(0)
        if task.done():
            task.result()  # the client has an outbox with this producer name already
        self._running = relay, task

    async def close(self) -> None:
        if self._running is None:
            return
        (relay, task), self._running = self._running, None
        relay.finish()
        try:
            async with asyncio.timeout(CLOSE_S):
                await task
                await asyncio.gather(*self._transactions, return_exceptions=True)
        except TimeoutError:
            logger.warning("the outbox %r has closed early; the next relay sends what is left", self._producer)
        finally:
            for transaction in self._transactions:
                transaction.cancel()

    async def draft(
        self, mq: Corgi, identity: str, topic: str, value: bytes | str | None, options: OutboxOptions
    ) -> tuple[Draft, Row]:
        if self._running is None:
            raise CorgiError("closed", "the outbox is not running", hint="enter its with block, or call start()")
        if unknown := sorted(options.keys() - OutboxOptions.__optional_keys__):
            raise CorgiError("invalid-argument", f"the publish of an outbox has no option {', '.join(unknown)}")
        draft = await prepared_messages_of(mq).draft(topic, value, **options)
        return draft, row_for(mq, draft, identity, self._producer)

    async def prepare(self, mq: Corgi, draft: Draft, row: Row) -> None:
        await messages.prepare(mq, draft, row, self._check_after_s)
        if self._running is not None:
            self._running[0].expect()

    # Table

    async def oldest(self, producer: str, limit: int) -> list[Row]:
        return await self._run(partial(self._statements.oldest, producer=producer, limit=limit))

    async def delete(self, message_ids: Sequence[str]) -> None:
        await self._run(partial(self._statements.delete, message_ids=message_ids))

    async def is_abandoned(self, message_id: str) -> bool:
        return await self._run(partial(self._statements.is_abandoned, message_id=message_id))

    async def _run[T](self, work: Callable[[sa.Connection], T]) -> T:
        """Run a transaction for which ``close`` waits, so that the application can then dispose of its engine."""
        transaction: asyncio.Future[T] = start_task(self._transact(work))
        self._transactions.add(transaction)
        transaction.add_done_callback(self._transactions.discard)
        transaction.add_done_callback(retrieve_exception)  # its caller may have been cancelled
        return await asyncio.shield(transaction)


def _is_instance(given: object, kind: type) -> bool:
    """Check an argument whose annotation promises the type already."""
    return isinstance(given, kind)


def check_producer(producer: str) -> None:
    if not _is_instance(producer, str) or not 1 <= len(producer) <= NAME_MAX:
        raise CorgiError("invalid-argument", f"producer must have 1 to {NAME_MAX} characters, not {producer!r}")


def check_transaction(given: object) -> None:
    if not (hasattr(type(given), "connection") and hasattr(given, "commit")):
        text = f"the first argument must be a connection or a session, not {type(given).__name__}"
        raise CorgiError("invalid-argument", text, hint="pass the connection of engine.begin()")
