"""The contract of `Database.run`: each message is exactly one row or one dead letter."""

import asyncio
import os
import random
import signal
import sqlite3
import sys
import threading
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from itertools import cycle

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

import corgi
from corgi.client.consume.handlers import database_source
from corgi.contrib.sqlalchemy import Database
from databases.sql_servers import SYNC_DRIVERS, backend_of, case, run_postgresql
from effort import CAMPAIGN
from waiting import PATIENCE_S, eventually, eventually_sync

pytestmark = pytest.mark.long

SQLITE, PSYCOPG, MYSQL = "sqlite+pysqlite", "postgresql+psycopg", "mysql+pymysql"
PSYCOPG2 = "postgresql+psycopg2"
SERVER_DRIVERS = [driver for driver in SYNC_DRIVERS if driver != SQLITE]
POSTGRESQL_DRIVERS = [driver for driver in SYNC_DRIVERS if backend_of(driver) == "postgresql"]
LEVELS = ("AUTOCOMMIT", "READ UNCOMMITTED", "SERIALIZABLE", "READ COMMITTED", "REPEATABLE READ")
COUNT = 6
BAD = 2
PARTITIONS = 2
DUPLICATE = "INSERT INTO accounts VALUES (0, 0)"
FREEZING_WORKER = """
import asyncio, os, signal, sys
import corgi, sqlalchemy
from corgi.contrib.sqlalchemy import Database

async def main(servers, name, url):
    def book_and_freeze(connection, messages):
        for message in messages:
            connection.exec_driver_sql(f"INSERT INTO booked VALUES ({int(message.value)})")
        if not frozen:
            frozen.append(True)
            os.kill(os.getpid(), signal.SIGSTOP)
            loop.call_soon_threadsafe(stop.set)

    frozen, stop, loop = [], asyncio.Event(), asyncio.get_running_loop()
    database = Database(sqlalchemy.create_engine(url), concurrency=1, idle_timeout="3s")
    database.create_table()
    async with corgi.connect(servers) as mq:
        await database.run(mq, book_and_freeze, name, group=name, start="earliest", session_timeout="2s", stop=stop)

asyncio.run(main(*sys.argv[1:]))
"""


def book(connection, messages):
    for message in messages:
        connection.exec_driver_sql(f"INSERT INTO booked VALUES ({int(message.value)})")


def book_and(action):
    """Return a handler that calls ``action(connection)`` after it has booked the message BAD."""

    def handler(connection, messages):
        for message in messages:
            book(connection, [message])
            if int(message.value) == BAD:
                action(connection)

    return handler


def fail(connection):
    raise ValueError("bad")


class Shop:
    """A topic of numbers, and a table in which they are booked."""

    def __init__(self, mq: corgi.Corgi, name: str, url: sa.URL) -> None:
        self.mq = mq
        self.name = name
        self.url = url
        self.observer = sa.create_engine(url, poolclass=sa.NullPool)
        self.published: list[int] = []

    async def create(self) -> None:
        self.execute("CREATE TABLE booked (n int)")
        self.execute("CREATE TABLE accounts (id int PRIMARY KEY, balance int CHECK (balance >= 0))")
        self.execute("INSERT INTO accounts VALUES (0, 0), (1, 0)")
        await self.mq.topics.create(self.name, partitions=PARTITIONS)

    def execute(self, statement: str) -> list:
        with self.observer.begin() as connection:
            result = connection.exec_driver_sql(statement)
            return list(result.scalars()) if result.returns_rows else []

    def engine(self, **options) -> sa.Engine:
        """Return an engine with one connection for each thread."""
        return sa.create_engine(self.url, pool_size=PARTITIONS, max_overflow=0, **options)

    async def publish(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            await self.mq.publish(self.name, b"%d" % number, partition=number % PARTITIONS)
            self.published.append(number)

    @asynccontextmanager
    async def running(self, handler, engine: sa.Engine | None = None, **options) -> AsyncIterator[None]:
        """Run with one attempt, so that any error that is blamed on a message makes a dead letter."""
        database = Database(engine or self.engine(), concurrency=PARTITIONS)
        stop = self.stop = asyncio.Event()
        database.create_table()
        options = {"start": "earliest", "attempts": 1, "backoff": "1ms", "session_timeout": PATIENCE_S, **options}
        self.run = asyncio.create_task(database.run(self.mq, handler, self.name, group=self.name, stop=stop, **options))
        try:
            yield
            await self.caught_up()
        finally:
            stop.set()
            await asyncio.wait([self.run], timeout=PATIENCE_S)
            database.engine.dispose()
        self.run.result()

    async def caught_up(self) -> None:
        async def is_complete() -> bool:
            offsets = await asyncio.to_thread(self.execute, "SELECT next_offset FROM corgi_checkpoints")
            return self.run.done() or (len(offsets), sum(offsets)) == (PARTITIONS, len(self.published))

        await eventually(is_complete)

    async def check(self, dead: Iterable[int] = ()) -> None:
        letters = []
        if self.run.result().dead:
            letters = [int(letter.value) async for letter in self.mq.replay(f"{self.name}.dead.{self.name}")]
        assert sorted(self.execute("SELECT n FROM booked") + letters) == self.published
        assert letters == list(dead)

    async def consume(self, handler, engine: sa.Engine | None = None, *, dead: Iterable[int] = (), **options) -> None:
        await self.publish(range(COUNT))
        async with self.running(handler, engine, **options):
            pass
        await self.check(dead)


@pytest.fixture
async def shop(servers, name, url):
    async with corgi.connect(servers) as mq:
        shop = Shop(mq, name, url)
        await shop.create()
        yield shop


def each(drivers, values):
    return [case(driver, value) for driver in drivers for value in values]


def covering(values):
    """Pair each value with SQLite and with one other driver, or with all drivers in a campaign."""
    if CAMPAIGN:
        return each(SYNC_DRIVERS, values)
    return [*each([SQLITE], values), *map(case, cycle(reversed(SERVER_DRIVERS)), values)]


# Engines


@pytest.mark.parametrize(("driver", "table"), each([MYSQL], ["history", "letters"]))
async def test_user_needs_no_rights_on_a_history_table(shop, table, caplog):
    """MySQL does not even tell a user with grants on single tables whether another table exists."""
    engine = shop.engine()

    @sa.event.listens_for(engine, "before_cursor_execute", retval=True)
    def deny(_connection, _cursor, statement, parameters, *_):
        if f"corgi_checkpoints_{table}" in statement:
            return "SIGNAL SQLSTATE '42000' SET MYSQL_ERRNO = 1142", ()
        return statement, parameters

    await shop.consume(book_and(fail), engine, dead=[BAD])
    assert f"corgi_checkpoints_{table} cannot be used" in caplog.text
    assert Database(engine).forget(shop.name) == PARTITIONS
    engine.dispose()


def configured(shop: Shop, level: str, way: str) -> sa.Engine:
    if way == "engine":
        return shop.engine(isolation_level=level)
    if way == "options":
        return shop.engine().execution_options(isolation_level=level)
    engine = shop.engine()
    sa.event.listen(engine, "connect", lambda driver, _: engine.dialect.set_isolation_level(driver, level))
    return engine


def isolation_cases():
    ways = ("engine", "options", "driver")
    for shift, driver in enumerate(SYNC_DRIVERS):
        for index, level in enumerate(LEVELS[:3] if driver == SQLITE else LEVELS, shift):
            yield from (case(driver, level, way) for way in (ways if CAMPAIGN else [ways[index % len(ways)]]))


@pytest.mark.parametrize(("driver", "level", "way"), list(isolation_cases()))
async def test_batch_is_atomic_at_each_isolation_level(shop, level, way):
    await shop.consume(book_and(fail), configured(shop, level, way), dead=[BAD])


AUTOCOMMIT_ARGUMENTS = [
    case(SQLITE, "isolation_level", None),
    case(PSYCOPG, "autocommit", True),
    case(MYSQL, "autocommit", True),
    case(MYSQL, "autocommit", None),  # the server's default
    case(SQLITE, "autocommit", True),
]


@pytest.mark.parametrize(("driver", "argument", "value"), AUTOCOMMIT_ARGUMENTS)
async def test_autocommit_of_the_driver_is_suspended_and_restored(shop, argument, value):
    engine = shop.engine(connect_args={argument: value})
    await shop.publish(range(COUNT))
    async with shop.running(book_and(fail), engine):
        await shop.caught_up()
        with engine.connect() as connection:
            connection.exec_driver_sql("DELETE FROM accounts")
    await shop.check(dead=[BAD])
    assert shop.execute("SELECT id FROM accounts") == []


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_engine_may_emit_its_own_begin(shop):
    engine = shop.engine(connect_args={"isolation_level": None})
    sa.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN IMMEDIATE"))
    await shop.consume(book_and(fail), engine, dead=[BAD])


@pytest.mark.parametrize(("driver", "pool"), covering(["StaticPool", "NullPool"]))
async def test_other_pools(shop, pool):
    await shop.consume(book_and(fail), sa.create_engine(shop.url, poolclass=getattr(sa, pool)), dead=[BAD])


@pytest.mark.parametrize("driver", [case(MYSQL)])
async def test_mysql_may_count_only_changed_rows_and_default_to_myisam(shop):
    arguments = {"client_flag": 0, "init_command": "SET default_storage_engine = MyISAM"}
    await shop.consume(book_and(fail), shop.engine(connect_args=arguments), dead=[BAD])


# Handlers that end the transaction


@pytest.mark.parametrize("driver", [case(driver) for driver in SYNC_DRIVERS])
async def test_caught_error_loses_nothing(shop, driver):
    def ignore_duplicate(connection):
        with suppress(sa.exc.DBAPIError):
            connection.exec_driver_sql(DUPLICATE)

    await shop.consume(book_and(ignore_duplicate), dead=[BAD] if driver in POSTGRESQL_DRIVERS else [])


@pytest.mark.parametrize("driver", [case(driver) for driver in SYNC_DRIVERS])
async def test_error_may_be_caught_around_a_savepoint(shop):
    def ignore_duplicate(connection):
        with suppress(sa.exc.DBAPIError), connection.begin_nested():
            connection.exec_driver_sql(DUPLICATE)

    await shop.consume(book_and(ignore_duplicate))


def end_transaction(connection, verb: str, way: str) -> None:
    if way in ("session", "control_fully"):
        with Session(connection, join_transaction_mode="rollback_only" if way == "session" else way) as session:
            session.execute(sa.select(1))
            getattr(session, verb)()
    elif way == "statement":
        connection.execute(sa.text(verb))
    elif way == "unwrapped":
        getattr(connection.connection.dbapi_connection, verb)()
    elif way == "ddl":
        connection.exec_driver_sql("CREATE TABLE IF NOT EXISTS other (n int)")
    else:
        targets = {"connection": connection, "transaction": connection.get_transaction()}
        getattr(targets.get(way, connection.connection), verb)()


@pytest.mark.parametrize(("driver", "way"), covering(["connection", "session", "driver"]))
async def test_rollback_by_the_handler_fails_only_its_message(shop, way):
    handler = book_and(lambda connection: end_transaction(connection, "rollback", way))
    await shop.consume(handler, shop.engine(isolation_level="AUTOCOMMIT"), dead=[BAD])


@pytest.mark.parametrize("driver", [case(driver) for driver in SYNC_DRIVERS])
async def test_rollback_statement_on_an_autocommit_engine_repeats_nothing(shop):
    handler = book_and(lambda connection: connection.exec_driver_sql("ROLLBACK"))
    await shop.consume(handler, shop.engine(isolation_level="AUTOCOMMIT"), dead=[BAD])


@pytest.mark.parametrize(
    ("driver", "way"), covering(["connection", "session", "control_fully", "transaction", "driver", "statement"])
)
async def test_commit_by_the_handler_is_deferred(shop, way):
    def handler(connection, messages):
        for message in messages:
            book_and(fail)(connection, [message])
            end_transaction(connection, "commit", way)

    await shop.consume(handler, dead=[BAD])


@pytest.mark.parametrize(("driver", "way"), covering(["unwrapped"]))
async def test_forced_commit_at_the_end_is_accepted(shop, way):
    def handler(connection, messages):
        book(connection, messages)
        end_transaction(connection, "commit", way)

    await shop.consume(handler)


@pytest.mark.parametrize(("driver", "then"), covering(["rollback", "read"]))
async def test_handler_may_rely_on_its_last_commit(shop, then):
    def handler(connection, messages):
        book(connection, messages)
        connection.commit()
        if then == "rollback":
            connection.rollback()
        else:
            with connection.engine.connect() as other:
                other.exec_driver_sql(f"SELECT n FROM booked WHERE n = {int(messages[0].value)}").one()

    await shop.consume(handler, sa.create_engine(shop.url))


@pytest.mark.parametrize(("driver", "way"), [*each(SYNC_DRIVERS, ["unwrapped"]), case(MYSQL, "ddl")])
async def test_restart_does_not_skip_the_rest_of_a_partly_committed_batch(shop, way):
    def commit_and_disconnect(connection):
        end_transaction(connection, "commit", way)
        connection.invalidate()

    await shop.publish(range(COUNT))
    for handler in (book_and(commit_and_disconnect), book):
        with pytest.raises(corgi.CorgiError, match="only partly written"):
            async with shop.running(handler, shop.observer):  # no pool for a late thread to refill
                pass
    Database(shop.observer).set_offset(shop.name, shop.name, BAD % PARTITIONS, BAD // PARTITIONS + 1)
    async with shop.running(book):
        pass
    await shop.check()


# Which errors use attempts

LONG_TEXT = random.Random(1).randbytes(3000).hex()
BAD_STATEMENTS = {
    "overflow": ["SELECT abs(-9223372036854775807 - 1)"],
    "collation": ["SELECT convert(id USING latin1) = '\N{DOG}' FROM accounts"],
    "check": ["UPDATE accounts SET balance = -1"],
    "long": ["CREATE TABLE links (link text UNIQUE)", f"INSERT INTO links VALUES ('{LONG_TEXT}')"],
    "deferred": ["CREATE TABLE pairs (n int UNIQUE INITIALLY DEFERRED)", "INSERT INTO pairs VALUES (1), (1)"],
    "statement_timeout": ["SET LOCAL statement_timeout = 20", "SELECT pg_sleep(60)"],
    "max_statement_time": ["SET STATEMENT max_statement_time = 0.02 FOR SELECT sleep(60) FROM accounts"],
}


@pytest.mark.parametrize(
    ("driver", "kind"),
    [
        case(SQLITE, "overflow"),
        *each(POSTGRESQL_DRIVERS, ["long", "deferred", "statement_timeout"]),
        *each([MYSQL], ["overflow", "check", "collation", "max_statement_time"]),
    ],
)
async def test_error_of_a_statement_makes_a_dead_letter(shop, kind):
    def execute(connection):
        for statement in BAD_STATEMENTS[kind]:
            connection.exec_driver_sql(statement)

    await shop.consume(book_and(execute), dead=[BAD])


@pytest.mark.parametrize("driver", [case(MYSQL)])
async def test_oversized_packet_makes_a_dead_letter(shop):
    [limit] = shop.execute("SELECT @@max_allowed_packet")
    statement = sa.select(sa.func.length("x" * 8_000_000))  # more than the socket's buffers
    shop.execute("SET GLOBAL max_allowed_packet = 65536")
    try:
        await shop.consume(book_and(lambda connection: connection.execute(statement)), dead=[BAD], batch=1)
    finally:
        shop.execute(f"SET GLOBAL max_allowed_packet = {limit}")


@pytest.mark.parametrize("driver", [case(PSYCOPG)])
async def test_batch_shrinks_until_the_server_accepts_it(shop):
    def handler(connection, messages):
        if len(messages) > 1:
            connection.exec_driver_sql("SET LOCAL idle_in_transaction_session_timeout = 1")
            eventually_sync(lambda: not connection.exec_driver_sql("SELECT 1").scalar())  # until the server disconnects
        book(connection, messages)

    await shop.consume(handler)


@pytest.mark.parametrize(("driver", "error"), each(SERVER_DRIVERS, ["raised", "caught"]))
async def test_deadlock_uses_no_attempt(shop, error):
    barrier, calls = threading.Barrier(PARTITIONS), []

    def transfer(connection, messages):
        account = messages[0].partition
        calls.append(account)
        book(connection, messages)
        if calls.count(account) == 1:
            connection.exec_driver_sql(f"UPDATE accounts SET balance = 1 WHERE id = {account}")
            barrier.wait(PATIENCE_S)
            with suppress(sa.exc.DBAPIError if error == "caught" else ()):
                connection.exec_driver_sql(f"UPDATE accounts SET balance = 2 WHERE id = {1 - account}")

    await shop.consume(transfer, batch=1)
    assert len(calls) > COUNT


@pytest.mark.parametrize(
    ("driver", "setting"),
    [
        *each(
            POSTGRESQL_DRIVERS, ["LOCAL lock_timeout = 10", "LOCAL statement_timeout = 500", "TRANSACTION READ ONLY"]
        ),
        case(MYSQL, "innodb_lock_wait_timeout = 0"),
    ],
)
async def test_locked_or_read_only_row_uses_no_attempt(shop, setting):
    calls = []

    def update_once(connection):
        calls.append(1)
        if len(calls) == 1:
            with shop.observer.begin() as other:
                other.exec_driver_sql("UPDATE accounts SET balance = 1")
                connection.exec_driver_sql(f"SET {setting}")
                connection.exec_driver_sql("UPDATE accounts SET balance = 2")

    await shop.consume(book_and(update_once), batch=1)
    assert len(calls) == 2


# The statements with which another session takes a lock, and those of a handler that times out behind it.
SHORT_TIMEOUT = "SET LOCAL statement_timeout = 300"
TIMED_UPDATE = "SET STATEMENT max_statement_time = 0.3 FOR UPDATE accounts SET balance = 2"
LOCKS = {
    "table": ("LOCK TABLE accounts", [SHORT_TIMEOUT, "SELECT * FROM accounts"]),
    "advisory": ("SELECT pg_advisory_xact_lock(1)", [SHORT_TIMEOUT, "SELECT pg_advisory_xact_lock(1)"]),
    "metadata": ("LOCK TABLES accounts WRITE", [TIMED_UPDATE]),
    "row": ("UPDATE accounts SET balance = 1", [TIMED_UPDATE]),
}


@pytest.mark.parametrize(
    ("driver", "lock"), [case(PSYCOPG, "table"), case(PSYCOPG2, "advisory"), *each([MYSQL], ["metadata", "row"])]
)
async def test_statement_timeout_behind_a_lock_uses_no_attempt(shop, driver, lock):
    """The run has one connection, whose settings it must restore."""
    locking, statements = LOCKS[lock]
    setting = "SELECT @@lock_wait_timeout + @@innodb_lock_wait_timeout" if driver == MYSQL else "SHOW lock_timeout"
    settings = []

    def wait_twice(connection):
        settings.append(connection.exec_driver_sql(setting).scalar())
        if len(settings) <= 2:
            with shop.observer.begin() as other:
                other.exec_driver_sql(locking)
                for statement in statements:
                    connection.exec_driver_sql(statement)

    await shop.consume(book_and(wait_twice), one_connection(shop), batch=1)
    assert settings[2:] == shop.execute(setting)


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_handler_never_commits_without_a_write_that_a_probe_has_refused(shop, tmp_path):
    """The handler ignores errors, and would have waited for the lock but for the timeout before it."""
    calls, archive = [], tmp_path / "archive.sqlite"
    engine = one_connection(shop)
    other_engine = sa.create_engine(f"sqlite:///{archive}", poolclass=sa.NullPool)
    sa.event.listen(engine, "connect", lambda driver, _: driver.execute(f"ATTACH '{archive}' AS archive"))

    def archive_message(connection):
        calls.append(1)
        if len(calls) == 1:
            interrupt()
        with other_engine.begin() as other, suppress(sa.exc.OperationalError):
            if len(calls) == 2:
                other.exec_driver_sql("BEGIN IMMEDIATE")
            connection.exec_driver_sql("CREATE TABLE archive.archived (n int)")

    await shop.consume(book_and(archive_message), engine, batch=1)
    assert sa.inspect(other_engine).has_table("archived")


@pytest.mark.parametrize("driver", [case(PSYCOPG)])
async def test_slow_messages_that_share_a_row_become_dead_letters(shop):
    """Each probe meets the lock of the other partition's transaction, unless both partitions probe at once."""
    together = threading.Barrier(PARTITIONS)
    calls = []

    def time_out(connection, _messages):
        calls.append(1)
        if len(calls) <= PARTITIONS:
            together.wait(PATIENCE_S)
        connection.exec_driver_sql("UPDATE accounts SET balance = 1")
        connection.exec_driver_sql(SHORT_TIMEOUT)
        connection.exec_driver_sql("SELECT pg_sleep(60)")

    await shop.publish(range(PARTITIONS))
    async with shop.running(time_out):
        pass
    assert shop.run.result().dead == PARTITIONS


@pytest.mark.parametrize(("driver", "wraps"), each([PSYCOPG], [False, True]))
async def test_lock_behind_the_drivers_own_cursor_uses_no_attempt(shop, wraps):
    """The first call times out, and the second is a probe, whose error the handler may replace."""
    calls = []

    def wait_twice(connection):
        calls.append(1)
        if len(calls) > 2:
            return
        with shop.observer.begin() as other, connection.connection.cursor() as cursor:
            other.exec_driver_sql("LOCK TABLE accounts")
            cursor.execute(SHORT_TIMEOUT)
            try:
                cursor.execute("SELECT * FROM accounts")
            except connection.dialect.loaded_dbapi.Error as error:
                if wraps and len(calls) == 2:
                    raise LookupError("no account") from error
                raise

    await shop.consume(book_and(wait_twice), one_connection(shop), batch=1)


def one_connection(shop: Shop) -> sa.Engine:
    """Return an engine on which the partitions take turns, so that no probe meets the other partition's lock."""
    return sa.create_engine(shop.url, poolclass=sa.StaticPool)


def interrupt():
    raise sa.exc.OperationalError("SELECT", None, sqlite3.OperationalError("interrupted"))


@pytest.mark.parametrize(("driver", "counts"), each([SQLITE], [True, False]))
async def test_other_statement_timeouts_count_unless_turned_off(shop, counts):
    calls = []

    def time_out_thrice(_connection):
        calls.append(1)
        if len(calls) <= 3:
            interrupt()

    options = {"batch": 1, "attempts": 2, "count_statement_timeouts": counts}
    await shop.consume(book_and(time_out_thrice), one_connection(shop), dead=[BAD] if counts else [], **options)


@pytest.mark.parametrize(("driver", "gives_up"), each([PSYCOPG], [False, True]))
async def test_handler_timeout_behind_a_lock_uses_no_attempt(shop, gives_up):
    """The statement that waits succeeds, or has an error that the handler ignores."""
    calls = []

    def wait_once(connection, messages):
        book(connection, messages)
        calls.append(1)
        if len(calls) == 1:
            with shop.observer.connect() as other:
                other.exec_driver_sql("LOCK TABLE accounts")
                loop.call_soon_threadsafe(messages[0].extend, "1ms")
                unlock = threading.Timer(1, other.rollback)
                unlock.start()
                with suppress(sa.exc.OperationalError), connection.begin_nested():
                    if gives_up:
                        connection.exec_driver_sql(SHORT_TIMEOUT)
                    connection.exec_driver_sql("SELECT * FROM accounts")
                unlock.join()

    loop = asyncio.get_running_loop()
    await shop.consume(wait_once, batch=1, handler_timeout="1h")


@pytest.mark.parametrize("driver", [case(driver) for driver in SERVER_DRIVERS])
async def test_frozen_owner_blocks_only_its_partition(shop, driver, caplog):
    """The run has one thread and one connection, whose settings it must restore."""
    setting = "SELECT @@innodb_lock_wait_timeout" if driver == MYSQL else "SHOW lock_timeout"
    settings = set()

    def handler(connection, messages):
        settings.add(connection.exec_driver_sql(setting).scalar())
        book(connection, messages)

    async with shop.running(book):
        pass
    await shop.publish(range(COUNT))
    with shop.observer.connect() as frozen:
        [row] = frozen.exec_driver_sql("SELECT * FROM corgi_checkpoints WHERE partition_number = 0")
        key = " AND ".join(f"{name} = :{name}" for name in row._fields[:4])
        frozen.execute(sa.text(f"UPDATE corgi_checkpoints SET owner_epoch = -2 WHERE {key}"), row._asdict())
        async with shop.running(handler, sa.create_engine(shop.url, poolclass=sa.StaticPool), backoff="200ms"):
            try:
                await eventually(lambda: "frozen" in caplog.text and len(shop.execute("SELECT n FROM booked")) == 3)
            finally:
                frozen.rollback()
    await shop.check()
    assert settings == set(shop.execute(setting))


@pytest.mark.parametrize("driver", [case(PSYCOPG), case(MYSQL)])
async def test_idle_timeout_frees_the_partition_of_a_frozen_worker(shop, servers, driver):
    await shop.publish(range(COUNT))
    arguments = (servers, shop.name, str(shop.url))
    worker = await asyncio.create_subprocess_exec(sys.executable, "-c", FREEZING_WORKER, *arguments)
    try:
        await eventually(lambda: os.waitid(os.P_PID, worker.pid, os.WSTOPPED | os.WNOHANG))
        async with shop.running(book):
            await shop.caught_up()
            worker.send_signal(signal.SIGCONT)
            assert await asyncio.wait_for(worker.wait(), PATIENCE_S) == 0
    finally:
        with suppress(ProcessLookupError):
            worker.kill()
        await worker.wait()
    await shop.check()


@pytest.mark.parametrize("driver", [case(PSYCOPG), case(MYSQL)])
async def test_default_idle_timeout_applies_only_to_the_transactions_of_a_run(shop, driver):
    query = "SELECT @@idle_transaction_timeout" if driver == MYSQL else "SHOW idle_in_transaction_session_timeout"
    engine = sa.create_engine(shop.url, poolclass=sa.StaticPool)
    stop, loop, seen = asyncio.Event(), asyncio.get_running_loop(), []

    def read_setting(connection, messages):
        seen.append(str(connection.exec_driver_sql(query).scalar_one()))
        loop.call_soon_threadsafe(stop.set)

    await shop.publish([0])
    database = Database(engine)
    await database.run(shop.mq, read_setting, shop.name, group=shop.name, start="earliest", stop=stop)
    with engine.connect() as connection:
        seen.append(str(connection.exec_driver_sql(query).scalar_one()))
    engine.dispose()
    assert seen == ["300" if driver == MYSQL else "5min", "0"]


@pytest.mark.parametrize(("timeout", "text"), [("1m", "not sqlite"), (0, "more than 0"), ("30d", "at most 24 days")])
def test_unusable_idle_timeout_is_refused(timeout, text):
    with pytest.raises(corgi.CorgiError, match=text):
        Database(sa.create_engine("sqlite://"), idle_timeout=timeout)


# Lost commits


@pytest.mark.parametrize(("driver", "lost"), covering(["offsets", "rows"]))
async def test_lost_commits_are_repeated_without_any_error(shop, lost):
    """One new message also repairs the idle partition, and "latest" is not evaluated again."""
    async with shop.running(book, start="latest"):
        await shop.caught_up()
        await shop.publish(range(COUNT))
        await shop.caught_up()
        shop.execute("DELETE FROM booked")
        shop.execute("UPDATE corgi_checkpoints SET next_offset = 0, owner_epoch = 0" if lost == "offsets"
                     else "DELETE FROM corgi_checkpoints")  # fmt: skip
        await shop.publish([COUNT])
    await shop.check()


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_idle_consumer_repeats_lost_commits(shop, monkeypatch):
    monkeypatch.setattr(database_source, "IDLE_CHECK_S", 0.01)
    await shop.publish(range(COUNT))
    async with shop.running(book):
        await shop.caught_up()
        shop.execute("DELETE FROM booked")
        shop.execute("UPDATE corgi_checkpoints SET next_offset = 0")
    await shop.check()


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_run_returns_its_connections_before_it_ends(shop, monkeypatch):
    """The application disposes of the engine next, which closes only the connections in the pool."""
    monkeypatch.setattr(database_source, "IDLE_CHECK_S", 0.01)
    monkeypatch.setattr("corgi.contrib.sqlalchemy.database.CLOSE_S", PATIENCE_S)
    engine = shop.engine()
    armed, checking, released = threading.Event(), threading.Event(), threading.Event()

    @sa.event.listens_for(engine, "begin")
    def stall(_connection):
        if armed.is_set():
            checking.set()
            released.wait(PATIENCE_S)

    async def has_left() -> bool:
        return not (await shop.mq.groups.describe(shop.name)).members

    await shop.publish(range(COUNT))
    async with shop.running(book, engine):
        await shop.caught_up()
        armed.set()
        try:
            await eventually(checking.is_set)
            shop.stop.set()
            await eventually(has_left)
            await asyncio.wait([shop.run], timeout=0.1)
            assert not shop.run.done()
        finally:
            released.set()
        await shop.run
        assert not engine.pool.checkedout()


@pytest.mark.integration("postgresql")
@pytest.mark.parametrize("pre_ping", [True, False] if CAMPAIGN else [True])
async def test_failover_to_a_lagging_replica(servers, name, postgresql, pre_ping):
    with run_postgresql(copy_of=postgresql) as primary:
        primary.promote()
        async with corgi.connect(servers) as mq:
            shop, errors = Shop(mq, name, primary.url), []
            await shop.create()
            await shop.publish(range(10))
            async with shop.running(book):
                pass
            with run_postgresql(copy_of=primary) as replica:
                hosts = {"host": "127.0.0.1,127.0.0.1", "port": f"{primary.url.port},{replica.url.port}"}
                engine = shop.engine(connect_args=hosts, pool_pre_ping=pre_ping)
                sa.event.listen(engine, "handle_error", lambda context: errors.append(str(context.original_exception)))
                async with shop.running(book, engine, backoff_max="100ms"):
                    await shop.publish(range(10, 20))
                    await shop.caught_up()
                    primary.crash()
                    shop.observer = sa.create_engine(replica.url, poolclass=sa.NullPool)
                    await shop.publish(range(20, 30))
                    await eventually(lambda: any("read-only" in error for error in errors))
                    replica.promote()
                await shop.check()
