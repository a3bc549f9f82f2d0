"""Exactly-once consumption into an SQL database: the handler's writes and the offset share one transaction.

    database = Database(create_engine("postgresql+psycopg://..."))
    await database.run(mq, book, "orders", group="billing")

The table `corgi_checkpoints` has one row per consumer group and partition, with the owner epoch and the next offset.
Each transaction first marks that row, on the condition that it has its own owner epoch and the expected offset. This
locks out other consumers, stops a consumer that has lost the partition, and detects a database that has lost commits.
After the handler, it removes the mark and moves the offset. A missing mark reveals a rollback, and a committed mark
reveals a partly committed batch, also after a crash. The mark is the owner epoch's complement, which is negative.

Any transactional database that SQLAlchemy supports should work; SQLite, PostgreSQL and MariaDB are tested.
"""

import asyncio
import inspect
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, cast

import msgspec
import sqlalchemy as sa
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError

from corgi import RETRY_FOR_A_DAY, Corgi, CorgiError, Delivered, Topic
from corgi._internal import (
    BATCH,
    COMMIT_INTERVAL,
    REBALANCE_TIMEOUT,
    SESSION_TIMEOUT,
    ReceiptOwner,
    between,
    handler_pool,
    receipt_owner,
    retrieve_exception,
)
from corgi.contrib.sqlalchemy.handler_transaction import lent, own_transaction, transaction, watch
from corgi.contrib.sqlalchemy.idle_timeout import IDLE_TIMEOUT, idle_seconds
from corgi.contrib.sqlalchemy.lock_waits import LockWaits, ProbeSchedule, observe
from corgi.contrib.sqlalchemy.offset_histories import LetterHistories, OffsetHistories
from corgi.contrib.sqlalchemy.sql_errors import blames_message, exceeds_packet_limit, is_statement_timeout, is_transient
from corgi.integration import (
    NAME_MAX,
    NOT_BEGUN,
    Duration,
    HandlerFailedError,
    LocalStatistics,
    LocalUnit,
    Rejected,
    StartAt,
    StoreTroubleError,
    future_safe,
)

# Names are case-sensitive, which MySQL and SQL Server need a binary collation for.
NAME = (
    sa.String(NAME_MAX)
    .with_variant(sa.String(NAME_MAX, collation="utf8mb4_bin"), "mysql", "mariadb")
    .with_variant(sa.String(NAME_MAX, collation="Latin1_General_BIN2"), "mssql")
)
CONCURRENCY = 4
CONCURRENCY_MAX = 512  # threads
CLOSE_S = 5.0  # how long the end of a run waits for its own statements
_MAYBE_LOCKED = "the transaction has timed out; repeating it to find out whether it waited for a lock"
_LOCKED = "another database session holds a lock that the transaction needs; waiting for it uses no attempt"
type Handler[V] = Callable[[sa.Connection, Sequence[Delivered[V]]], object]


class StoredCheckpoint(NamedTuple):
    """A row of the checkpoint table. `next_offset` is the next message to handle, or -1 before the first."""

    cluster: str
    topic: str
    topic_id: int
    partition: int
    owner_epoch: int
    next_offset: int


class Database:
    """A database that stores offsets. One object can serve any number of runs.

    Args:
        engine: A synchronous SQLAlchemy engine.
        table: The name of the checkpoint table.
        concurrency: The number of transactions that run at once, each for a different partition. 0 means 4, or 1
            for SQLite, which has a single writer.
        idle_timeout: After how long without a statement the database ends a transaction of `run`, so that a frozen
            consumer cannot block its partition. It must exceed the handler's longest pause. The default is five
            minutes, and None keeps the database's own setting.
            SQLite has no such limit.

    Raises:
        CorgiError: `invalid-argument`.
    """

    def __init__(
        self,
        engine: sa.Engine,
        *,
        table: str = "corgi_checkpoints",
        concurrency: int = 0,
        idle_timeout: Duration | None = IDLE_TIMEOUT,
    ) -> None:
        if not isinstance(engine, sa.Engine):
            raise CorgiError(
                "invalid-argument",
                f"engine must come from sqlalchemy.create_engine, not {type(engine).__name__}",
                hint="handlers run in threads, so use a synchronous engine",
            )
        self.engine = engine
        self._idle_timeout_s = idle_seconds(idle_timeout, engine.dialect)
        between(concurrency, "concurrency", 0, CONCURRENCY_MAX)
        self.concurrency = concurrency or (1 if engine.dialect.name == "sqlite" else CONCURRENCY)
        if isinstance(engine.pool, sa.StaticPool):  # all threads would share one transaction
            self.concurrency = 1
        watch(engine)
        observe(engine)
        self.table = sa.Table(
            table,
            sa.MetaData(),
            sa.Column("cluster", sa.String(32), primary_key=True),
            sa.Column("consumer_group", NAME, primary_key=True),
            sa.Column("topic_id", sa.BigInteger, primary_key=True, autoincrement=False),
            sa.Column("partition_number", sa.Integer, primary_key=True, autoincrement=False),
            sa.Column("topic", NAME, nullable=False),
            sa.Column("owner_epoch", sa.BigInteger, nullable=False),
            sa.Column("next_offset", sa.BigInteger, nullable=False),
            mysql_engine="InnoDB",
            mariadb_engine="InnoDB",
        )
        self._histories = OffsetHistories(engine, self.table, self._idle_timeout_s)
        self._letters = LetterHistories(engine, self.table, self._idle_timeout_s)

    def create_table(self) -> None:
        """Create the checkpoint table and its two history tables if they do not exist. `run` calls this."""
        try:
            self.table.metadata.create_all(self.engine)
        except DBAPIError:
            if not sa.inspect(self.engine).has_table(self.table.name):
                raise  # otherwise another consumer has just created it
        self._histories.create_table()
        self._letters.create_table()

    def checkpoints(self, group: str) -> list[StoredCheckpoint]:
        """Return the offsets that this database stores for a consumer group.

        Args:
            group: The consumer group's name.

        Returns:
            The stored offsets, sorted by topic and partition.
        """
        t = self.table.c
        wanted = sa.select(t.cluster, t.topic, t.topic_id, t.partition_number, _unmarked(t.owner_epoch), t.next_offset)
        with self.engine.connect() as connection:
            rows = connection.execute(wanted.where(t.consumer_group == group).order_by(t.topic, t.partition_number))
            return [StoredCheckpoint(*row) for row in rows]

    def set_offset(self, group: str, topic: str, partition: int, offset: int) -> int:
        """Set the offset at which a stopped consumer group resumes, also after a restore or a recovery.

        Args:
            group: The consumer group's name.
            topic: The topic's name.
            partition: The partition's number.
            offset: The offset of the next message to handle.

        Returns:
            The number of rows changed: 0 if no offset is stored for the partition.
        """
        t = self.table.c
        where = (t.consumer_group == group) & (t.topic == topic) & (t.partition_number == partition)
        update = sa.update(self.table).where(where).values(next_offset=offset, owner_epoch=_unmarked(t.owner_epoch))
        with self.engine.begin() as connection:
            changed = connection.execute(update).rowcount
        self._histories.forget(consumer_group=group, topic=topic, partition_number=partition)
        return changed

    def forget(self, group: str) -> int:
        """Delete the offsets of a consumer group that was deleted in the cluster.

        Args:
            group: The consumer group's name.

        Returns:
            The number of rows deleted.
        """
        with self.engine.begin() as connection:
            deleted = connection.execute(sa.delete(self.table).where(self.table.c.consumer_group == group)).rowcount
        self._histories.forget(consumer_group=group)
        self._letters.forget(consumer_group=group)
        return deleted

    async def run[V](
        self,
        mq: Corgi,
        handler: Handler[V],
        topic: str | Sequence[str] | Topic[V],
        *,
        group: str,
        batch: int = BATCH,
        start: StartAt = "earliest",
        instance: str = "",
        attempts: int = RETRY_FOR_A_DAY["attempts"],
        backoff: Duration = RETRY_FOR_A_DAY["backoff"],
        backoff_max: Duration = RETRY_FOR_A_DAY["backoff_max"],
        handler_timeout: Duration | None = None,
        count_statement_timeouts: bool = True,
        session_timeout: Duration = SESSION_TIMEOUT,
        rebalance_timeout: Duration = REBALANCE_TIMEOUT,
        commit_interval: Duration = COMMIT_INTERVAL,
        prefetch_bytes: int = 0,
        stop: asyncio.Event | None = None,
    ) -> LocalStatistics:
        """Call `handler(connection, messages)` in a thread and a transaction, as a member of a consumer group.

        The handler's writes are committed together with the offset, after it returns. If it raises or rolls back, its
        messages are tried one by one. A message that fails `attempts` times is dead-lettered. Transient database
        errors, such as a lost connection or a deadlock, are retried without limit and do not count as attempts.
        Neither does a timeout that a wait for a lock has caused.

        The arguments that are not listed here are those of `Corgi.run`.

        Args:
            mq: A connected client.
            handler: A plain function that takes a connection and messages of one partition, in order.
            topic: A topic, a list of topics, or a typed topic. With a typed topic, values are decoded, and a message
                with an invalid value is dead-lettered without retries.
            batch: The maximum number of messages in one transaction.
            start: Where to start in partitions for which the database has no offset.
            handler_timeout: The time limit of a transaction. A late one is rolled back when its handler returns.
            count_statement_timeouts: Whether a statement that times out without waiting for a lock uses an attempt.
                If False, it is retried without limit, and holds up its partition.

        Returns:
            The totals of the run, after a graceful shutdown.

        Raises:
            CorgiError: As for `Corgi.run`, and `cluster-replaced` for an offset that a restore, a recovery or a
                promotion may have given to other messages. Permanent database errors are raised unchanged.
        """
        given: object = handler
        if not callable(given) or inspect.iscoroutinefunction(handler):
            raise CorgiError(
                "invalid-argument",
                f"the handler must be a plain function that takes a connection and messages, not {handler!r}",
            )
        typed = topic if isinstance(topic, Topic) else None
        store = _Store(self, handler, typed, count_statement_timeouts=count_statement_timeouts)
        try:
            await store.in_thread(self.create_table)
            return await mq.run_in(
                store,
                topic.name if isinstance(topic, Topic) else topic,
                group=group,
                batch=batch,
                start=start,
                instance=instance,
                attempts=attempts,
                backoff=backoff,
                backoff_max=backoff_max,
                handler_timeout=handler_timeout,
                session_timeout=session_timeout,
                rebalance_timeout=rebalance_timeout,
                commit_interval=commit_interval,
                prefetch_bytes=prefetch_bytes,
                stop=stop,
            )
        finally:
            await store.close()


class _Move(NamedTuple):
    """The change that one transaction makes to a partition's row."""

    unit: LocalUnit
    owner_epoch: int
    expected_offset: int
    next_offset: int


class _Store:
    """The ``Store`` of one run."""

    def __init__(
        self,
        database: Database,
        handler: Handler[Any],
        topic: Topic[Any] | None = None,
        *,
        count_statement_timeouts: bool = True,
    ) -> None:
        self.concurrency = database.concurrency
        self._engine = database.engine
        self._idle_timeout_s = database._idle_timeout_s
        self._table = database.table
        self._histories = database._histories
        self._letters = database._letters
        self._handler = future_safe(handler)
        self._topic = topic
        self._counts_statement_timeouts = count_statement_timeouts
        self._probes: defaultdict[LocalUnit, ProbeSchedule] = defaultdict(ProbeSchedule)
        self._pool = handler_pool(database.concurrency, "corgi-database")
        self._own_work: set[Future[Any]] = set()  # calls no handler, and continues if its caller is cancelled

    async def close(self) -> None:
        """Start no more transactions, and wait for those without a handler. An abandoned handler continues.

        `Engine.dispose`, which the application may call next, does not close a connection that is still in use.
        """
        self._pool.shutdown(wait=False, cancel_futures=True)
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await asyncio.gather(*map(asyncio.wrap_future, self._own_work.copy()), return_exceptions=True)

    def in_thread[T](self, work: Callable[[], T], *, calls_handler: bool = False) -> asyncio.Future[T]:
        future = self._pool.submit(work)
        if not calls_handler:
            self._own_work.add(future)
            future.add_done_callback(self._own_work.discard)
        return asyncio.wrap_future(future)

    async def claim(self, unit: LocalUnit, owner_epoch: int) -> int:
        return await self._bookkeeping(partial(self._claim, unit, owner_epoch))

    async def offset_history(self, unit: LocalUnit) -> str:
        return await self._bookkeeping(partial(self._histories.read, unit))

    async def set_offset_history(self, unit: LocalUnit, history: str) -> None:
        await self._bookkeeping(partial(self._histories.write, unit, history))

    async def earlier_offsets(self, unit: LocalUnit) -> list[tuple[int, str, LocalUnit]]:
        return await self._bookkeeping(partial(self._earlier_offsets, unit))

    async def record_letter(self, unit: LocalUnit, offset: int, digest: str, history: str) -> None:
        await self._bookkeeping(partial(self._letters.write, unit, offset, digest, history))

    async def earlier_letters(self, unit: LocalUnit, first: int, end: int, history: str) -> list[tuple[int, str]]:
        return await self._bookkeeping(partial(self._letters.of_other_histories, unit, first, end, history))

    async def check_unmarked(self, unit: LocalUnit) -> None:
        await self._bookkeeping(partial(self._check_unmarked, unit))

    async def forget_owner(self, unit: LocalUnit) -> None:
        await self._bookkeeping(partial(self._forget_owner, unit))

    def _earlier_offsets(self, unit: LocalUnit) -> list[tuple[int, str, LocalUnit]]:
        t = self._table.c
        wanted = (
            sa.select(t.cluster, t.topic_id, t.next_offset)
            .filter_by(consumer_group=unit.group, topic=unit.topic, partition_number=unit.partition)
            .where(t.cluster != unit.cluster, t.next_offset != NOT_BEGUN)
        )
        with self._engine.connect() as connection:
            rows = connection.execute(wanted).all()
        offsets = {unit._replace(cluster=cluster, topic_id=topic_id): offset for cluster, topic_id, offset in rows}
        return [(offset, self._histories.read(earlier), earlier) for earlier, offset in offsets.items()]

    def _check_unmarked(self, unit: LocalUnit) -> None:
        t = self._table.c
        with self._engine.connect() as connection:
            offset = connection.scalar(sa.select(t.next_offset).where(self._row(unit), t.owner_epoch < 0))
        if offset is not None:
            raise _committed_early(unit, offset)

    def _forget_owner(self, unit: LocalUnit) -> None:
        lowest = sa.case((self._table.c.owner_epoch < 0, ~0), else_=0)
        with own_transaction(self._engine, self._idle_timeout_s) as connection:
            connection.execute(sa.update(self._table).where(self._row(unit)).values(owner_epoch=lowest))

    async def _bookkeeping[T](self, work: Callable[[], T]) -> T:
        try:
            return await self.in_thread(work)
        except Exception as error:
            if is_transient(error) or isinstance(error, IntegrityError):  # another consumer has just inserted the row
                raise StoreTroubleError(str(error)) from error
            raise

    async def act(
        self, unit: LocalUnit, owner_epoch: int, messages: Sequence[Delivered[bytes]], next_offset: int
    ) -> None:
        first = messages[0].offset if messages else next_offset
        stored = await self.claim(unit, owner_epoch)
        await self.act_from(unit, owner_epoch, messages, next_offset, min(stored, first))

    async def act_from(
        self,
        unit: LocalUnit,
        owner_epoch: int,
        messages: Sequence[Delivered[bytes]],
        next_offset: int,
        expected_offset: int,
    ) -> None:
        """Run one transaction. If cancelled, wait until its handler returns, and roll back unless it is too late."""
        cancelled = threading.Event()
        move = _Move(unit, owner_epoch, expected_offset, next_offset)
        work = partial(copy_context().run, self._act, move, messages, cancelled)
        future = self.in_thread(work, calls_handler=bool(messages))
        future.add_done_callback(retrieve_exception)  # it may be abandoned at shutdown
        try:
            await asyncio.shield(future)
        except asyncio.CancelledError:
            cancelled.set()
            with suppress(HandlerFailedError):
                await asyncio.shield(future)
                return
            raise

    def _claim(self, unit: LocalUnit, owner_epoch: int) -> int:
        """Write the owner epoch. This fails for as long as the previous owner has an open transaction."""
        mine, t = self._row(unit), self._table.c
        claim = (
            sa.update(self._table).where(mine, t.owner_epoch.between(0, owner_epoch)).values(owner_epoch=owner_epoch)
        )
        with own_transaction(self._engine, self._idle_timeout_s) as connection:
            connection.execute(claim)
            offset = self._stored_offset(connection, unit, owner_epoch)
            if offset is not None:
                return offset
            connection.execute(
                sa.insert(self._table).values(
                    cluster=unit.cluster,
                    consumer_group=unit.group,
                    topic_id=unit.topic_id,
                    partition_number=unit.partition,
                    topic=unit.topic,
                    owner_epoch=owner_epoch,
                    next_offset=NOT_BEGUN,
                )
            )
            return NOT_BEGUN

    def _act(self, move: _Move, messages: Sequence[Delivered[bytes]], cancelled: threading.Event) -> None:
        try:
            if messages:
                self._transact(move, messages, cancelled)
            else:
                with own_transaction(self._engine, self._idle_timeout_s) as connection:
                    self._update_expected(connection, move, next_offset=move.next_offset)
        except Exception as error:
            if is_transient(error):
                raise StoreTroubleError(str(error)) from error
            raise

    def _transact(self, move: _Move, messages: Sequence[Delivered[bytes]], cancelled: threading.Event) -> None:
        has_begun = is_late = False
        probes = self._probes[move.unit]
        waits = LockWaits(is_probe=probes.is_probe(move.expected_offset))
        try:
            with transaction(self._engine, waits, idle_timeout_s=self._idle_timeout_s) as connection:
                self._update_expected(connection, move, owner_epoch=~move.owner_epoch)
                if cancelled.is_set():
                    raise StoreTroubleError("the transaction was cancelled while it waited for a connection or a lock")
                has_begun = True
                with waits.with_driver_errors(connection.dialect), lent(connection):
                    receipt_owner.set(owner := ReceiptOwner())
                    self._handler(connection, messages if self._topic is None else _decoded(self._topic, messages))
                    owner.wait_for_dropped()
                    if not (connection.in_transaction() and self._complete(connection, move)):
                        raise InvalidRequestError("the handler rolled back the transaction; use begin_nested()")
                if waits.was_refused:
                    raise StoreTroubleError(_LOCKED)
                is_late = cancelled.is_set()
                if is_late:
                    raise TimeoutError
        except Exception as error:
            if waits.was_refused:
                probes.refused()
                raise StoreTroubleError(_LOCKED) from error
            if not (has_begun and self._blames_message(error)):
                raise
            may_be_locked = is_statement_timeout(error) or (is_late and waits.may_have_waited)
            if may_be_locked:
                probes.timed_out(range(move.expected_offset, move.next_offset), waits)
                if not waits.is_probe and len(messages) == 1:  # the failure of a longer batch uses no attempt anyway
                    raise StoreTroubleError(_MAYBE_LOCKED) from error
            self._claim(move.unit, move.owner_epoch)  # raises if the mark was committed
            raise HandlerFailedError(error) from error

    def _blames_message(self, error: Exception) -> bool:
        if is_statement_timeout(error) and not self._counts_statement_timeouts:
            return False
        return blames_message(error) or exceeds_packet_limit(error, self._engine)

    def _update_expected(self, connection: sa.Connection, move: _Move, **values: int) -> None:
        unit = move.unit
        if not connection.execute(self._update_at(move, move.owner_epoch).values(values)).rowcount:
            self._stored_offset(connection, unit, move.owner_epoch)
            raise CorgiError(
                "checkpoint-moved",
                f"the database is no longer at offset {move.expected_offset} of {unit.topic}/{unit.partition}",
            )

    def _complete(self, connection: sa.Connection, move: _Move) -> bool:
        """Remove the mark and move the offset. Return False if the mark is gone."""
        marked = self._update_at(move, ~move.owner_epoch)
        update = marked.values(owner_epoch=move.owner_epoch, next_offset=move.next_offset)
        return bool(connection.execute(update).rowcount)

    def _update_at(self, move: _Move, owner_epoch: int) -> sa.Update:
        update = sa.update(self._table).where(self._row(move.unit))
        return update.filter_by(owner_epoch=owner_epoch, next_offset=move.expected_offset)

    def _row(self, unit: LocalUnit) -> sa.ColumnElement[bool]:
        t = self._table.c
        return sa.and_(
            t.cluster == unit.cluster,
            t.consumer_group == unit.group,
            t.topic_id == unit.topic_id,
            t.partition_number == unit.partition,
        )

    def _stored_offset(self, connection: sa.Connection, unit: LocalUnit, owner_epoch: int) -> int | None:
        """Return the offset if the row has this owner epoch. Raises "consumer-fenced" if it has a higher one."""
        t = self._table.c
        row = connection.execute(sa.select(t.owner_epoch, t.next_offset).where(self._row(unit))).first()
        if row is None:
            return None
        if (stored_epoch := max(row.owner_epoch, ~row.owner_epoch)) > owner_epoch:
            text = f"{unit.topic}/{unit.partition} was claimed in the database under owner epoch {stored_epoch}"
            raise CorgiError("consumer-fenced", f"{text}, this consumer has {owner_epoch}")
        if row.owner_epoch < 0:
            raise _committed_early(unit, row.next_offset)
        return int(row.next_offset) if stored_epoch == owner_epoch else None


def _unmarked(owner_epoch: sa.ColumnElement[int]) -> sa.ColumnElement[int]:
    return sa.case((owner_epoch < 0, -1 - owner_epoch), else_=owner_epoch)


def _decoded[V](topic: Topic[V], messages: Sequence[Delivered[bytes]]) -> Sequence[Delivered[V]]:
    """Return copies with decoded values. Raises Rejected for an invalid value."""
    try:
        return [
            msgspec.structs.replace(cast("Delivered[V]", message), value=topic.decoded(message).value)
            for message in messages
        ]
    except CorgiError as error:
        raise Rejected(str(error)) from error


def _committed_early(unit: LocalUnit, offset: int) -> CorgiError:
    return CorgiError(
        "invalid-argument",
        f"a handler forced a commit and did not finish, so the batch at offset {offset} of "
        f"{unit.topic}/{unit.partition} may be only partly written",
        hint="remove what commits, such as DDL on MySQL; then call "
        f"database.set_offset({unit.group!r}, {unit.topic!r}, {unit.partition}, OFFSET) with the first missing offset",
    )
