"""The stored outbox for SQLAlchemy, which works while the cluster is down. ``contrib/stored_outbox`` explains it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Self, Unpack

import sqlalchemy as sa

from corgi import CorgiError
from corgi._internal import OutboxJobOptions, OutboxValue, cluster_or_fixture
from corgi.contrib.jobs import Connection, ProcessClient
from corgi.contrib.jobs.connection import ChooseCluster, Cluster
from corgi.contrib.sqlalchemy.connections import flushed_async_connection, flushed_connection
from corgi.contrib.sqlalchemy.outbox import OutboxOptions, check_transaction
from corgi.contrib.sqlalchemy.stored_table import StoredTable
from corgi.contrib.stored_outbox.relay import Relay, drain
from corgi.contrib.stored_outbox.rows import OutboxStatus, columns_for, job_columns_for, value_columns_for
from corgi.contrib.stored_outbox.statements import Statements
from corgi.contrib.stored_outbox.threaded import ThreadedRelay, transact_in_thread

if TYPE_CHECKING:  # SQLAlchemy's asyncio module needs greenlet, which is optional
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session
    from sqlalchemy.orm import Session, scoped_session


class StoredOutbox:
    """A transactional outbox that keeps its messages in the database, for a synchronous engine. Any thread may publish.

    Use it in a `with` block, or call `start` and `close`. It needs no reachable node: its relay has a client of its
    own, which connects in the background.

    Args:
        engine: The engine of your transactions.
        table: The result of `stored_outbox_table`.
        producer: The producer name. The relay sends the rows with this name, and needs the permission to use it.
        servers: As for `corgi.connect`. By default, the environment names the cluster.
        connect: Other arguments of `corgi.connect`.
        relay: Whether this process sends messages. If it does not, another one must.

    Raises:
        CorgiError: `invalid-argument`.
    """

    def __init__(
        self,
        engine: sa.Engine,
        table: sa.Table,
        *,
        producer: str,
        servers: str | None = None,
        connect: Mapping[str, Any] | None = None,
        relay: bool = True,
    ) -> None:
        given: object = engine
        if not isinstance(given, sa.Engine):
            text = "StoredOutbox needs an engine from create_engine"
            raise CorgiError("invalid-argument", text, hint="under asyncio, use AsyncStoredOutbox")
        self._engine = engine
        self._table = StoredTable(engine, table, producer)
        self._servers: Cluster = servers
        self._connect = dict(connect or {})
        self._relays = relay
        self._relay: ThreadedRelay | None = None

    def start(self) -> None:
        """Find the table, and start the relay. Errors of the database, such as a missing table, are raised."""
        with self._engine.connect() as connection:
            self._table.open(connection)
        if self._relays and self._relay is None:
            client = ProcessClient(cluster_or_fixture(self._servers), self._connect)
            self._relay = ThreadedRelay(client, self._begin, self._table.producer)

    def close(self) -> None:
        """Send the committed messages, for up to 5 s, and stop the relay. Another relay sends any that remain."""
        self._table.close()
        relay, self._relay = self._relay, None
        if relay is not None:
            relay.close()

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
        """Insert a message, which is sent if and when the transaction commits.

        Args:
            transaction: The connection or the ORM session that runs the transaction.
            topic: The name of the topic.
            value: Bytes, text, or None to delete the key from a compacted topic.
            **options: `key`, `headers`, `partition` and `priority`, as for `Corgi.publish`.

        Raises:
            CorgiError: `record-too-large` above 8 MB, `closed` if the outbox is not started, `invalid-topic-name`, or
                `invalid-argument`, also for a connection of another engine. The cluster's refusals appear in `status`.
        """
        self._add(transaction, columns_for(self._table.producer, topic, value, **options))

    def submit(
        self,
        transaction: sa.Connection | Session | scoped_session[Any],
        topic: str,
        value: bytes | str | None,
        **options: Unpack[OutboxJobOptions],
    ) -> str:
        """Insert a job, which is submitted if and when the transaction commits.

        Args:
            transaction: The connection or the ORM session that runs the transaction.
            topic: A topic with `results`. The row waits until it exists.
            value: The job's value.
            **options: `key`, `headers`, `partition`, `priority`, `expires`, `delay`, `deliver_at` and `name`, as for
                `Corgi.submit`.

        Returns:
            The job's ID, for `Corgi.job`. Its state is "unknown" until a relay has sent the row.

        Raises:
            CorgiError: As for `publish`.
        """
        job_id, columns = job_columns_for(self._table.producer, topic, value, **options)
        self._add(transaction, columns)
        return job_id

    def status(self) -> OutboxStatus:
        """Read the backlog from the database. This needs neither `start` nor the cluster."""
        with self._begin() as statements:
            return statements.status()

    def _start_in_worker(self, choose: ChooseCluster) -> None:
        self._servers = choose(self._servers, self._connect)
        self.start()

    def _send(self, transaction: sa.Connection | Session | scoped_session[Any], value: OutboxValue) -> None:
        self._add(transaction, value_columns_for(self._table.producer, value))

    def _add(self, transaction: sa.Connection | Session | scoped_session[Any], columns: Mapping[str, Any]) -> None:
        check_transaction(transaction)
        self._table.add(flushed_connection(transaction), columns)
        if relay := self._relay:
            relay.expect()

    async def _drain(self, servers: str) -> None:
        await drain(servers, partial(transact_in_thread, self._begin), self._table.producer)

    @contextmanager
    def _begin(self) -> Iterator[Statements]:
        with self._engine.connect() as connection, self._table.begin(connection) as statements:
            yield statements


class AsyncStoredOutbox:
    """A stored outbox for an asyncio engine. It is the same as `StoredOutbox`, and is used with `async with`.

    Args:
        engine: The engine of your transactions, from `create_async_engine`.
        table: The result of `stored_outbox_table`.
        producer: As for `StoredOutbox`.
        servers: As for `StoredOutbox`.
        connect: As for `StoredOutbox`.
        relay: As for `StoredOutbox`.

    Raises:
        CorgiError: `invalid-argument`.
    """

    def __init__(
        self,
        engine: AsyncEngine,
        table: sa.Table,
        *,
        producer: str,
        servers: str | None = None,
        connect: Mapping[str, Any] | None = None,
        relay: bool = True,
    ) -> None:
        if not hasattr(engine, "sync_engine"):
            text = "AsyncStoredOutbox needs an engine from create_async_engine"
            raise CorgiError("invalid-argument", text, hint="with a synchronous engine, use StoredOutbox")
        self._engine = engine
        self._table = StoredTable(engine.sync_engine, table, producer)
        self._servers = servers
        self._cluster = Connection(servers, dict(connect or {})) if relay else None
        self._relay: Relay | None = None

    async def start(self) -> None:
        """Like `StoredOutbox.start`."""
        async with self._engine.connect() as connection:
            await connection.run_sync(self._table.open)
        if (cluster := self._cluster) is not None and self._relay is None:
            if (servers := cluster_or_fixture(self._servers)) is not self._servers:
                cluster = Connection(servers, cluster.options)
            self._relay = Relay(cluster, self._transact, self._table.producer)

    async def close(self) -> None:
        """Like `StoredOutbox.close`."""
        self._table.close()
        relay, self._relay = self._relay, None
        if relay is not None:
            await relay.close()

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
        """Like `StoredOutbox.publish`, with an `AsyncConnection` or an `AsyncSession`."""
        await self._add(transaction, columns_for(self._table.producer, topic, value, **options))

    async def submit(
        self,
        transaction: AsyncConnection | AsyncSession | async_scoped_session[Any],
        topic: str,
        value: bytes | str | None,
        **options: Unpack[OutboxJobOptions],
    ) -> str:
        """Like `StoredOutbox.submit`, with an `AsyncConnection` or an `AsyncSession`."""
        job_id, columns = job_columns_for(self._table.producer, topic, value, **options)
        await self._add(transaction, columns)
        return job_id

    async def status(self) -> OutboxStatus:
        """Like `StoredOutbox.status`."""
        return await self._transact(Statements.status)

    async def _start_in_worker(self, choose: ChooseCluster) -> None:
        if (cluster := self._cluster) is not None and self._relay is None:
            self._cluster = Connection(choose(self._servers, cluster.options), cluster.options)
        await self.start()

    async def _send(
        self, transaction: AsyncConnection | AsyncSession | async_scoped_session[Any], value: OutboxValue
    ) -> None:
        await self._add(transaction, value_columns_for(self._table.producer, value))

    async def _add(
        self, transaction: AsyncConnection | AsyncSession | async_scoped_session[Any], columns: Mapping[str, Any]
    ) -> None:
        check_transaction(transaction)
        connection = await flushed_async_connection(transaction)
        await connection.run_sync(self._table.add, columns)
        if self._relay is not None:
            self._relay.expected.set()

    async def _drain(self, servers: str) -> None:
        await drain(servers, self._transact, self._table.producer)

    async def _transact[T](self, work: Callable[[Statements], T]) -> T:
        def run(connection: sa.Connection) -> T:
            with self._table.begin(connection) as statements:
                return work(statements)

        async with self._engine.connect() as connection:
            return await connection.run_sync(run)
