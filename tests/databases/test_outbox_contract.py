"""What every kind of outbox promises on every database: rows and messages agree, and the application is undisturbed."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

import corgi
from corgi.contrib.sqlalchemy import outbox_table
from corgi.contrib.sqlalchemy.outbox_sql import Statements
from databases.outbox_kinds import KINDS, Order, Shop
from databases.sql_servers import ASYNC_DRIVERS, SYNC_DRIVERS, case, run_postgresql
from effort import CAMPAIGN
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

SQLITE, PSYCOPG, PSYCOPG2, PYMYSQL = SYNC_DRIVERS
SERVER_DRIVERS = (PSYCOPG, PSYCOPG2, PYMYSQL)
LEVELS = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
WAYS = ("engine", "option", "begin event", "connect event")
THREADS = 4


def drivers(*names):
    return pytest.mark.parametrize("driver", [case(name) for name in names])


@pytest.fixture(params=KINDS)
def shop(request, servers, url, name):
    with corgi.connect_sync(servers, request_timeout=PATIENCE_S) as mq:
        created = Shop(KINDS[request.param], mq, url, name)
        yield created
    for engine in created.engines:
        engine.dispose()


def level_cases():
    """Give each driver every level and every way to set it, and in a campaign all their combinations."""
    for shift, driver in enumerate(SERVER_DRIVERS, start=1):
        for number, level in enumerate(LEVELS):
            for way in WAYS if CAMPAIGN else [WAYS[(number + shift) % len(WAYS)]]:
                yield case(driver, level, way)


def set_session_level(engine, driver_connection, level):
    scope = "SESSION CHARACTERISTICS AS" if engine.dialect.name == "postgresql" else "SESSION"
    driver_connection.cursor().execute(f"SET {scope} TRANSACTION ISOLATION LEVEL {level}")
    driver_connection.commit()


def level_of(connection):
    if connection.dialect.name == "postgresql":
        return connection.exec_driver_sql("SHOW transaction_isolation").scalar().upper()
    return connection.get_isolation_level()


def engine_at(shop, level, way):
    def begin(connection):
        connection.exec_driver_sql(f"SET TRANSACTION ISOLATION LEVEL {level}")
        connection.exec_driver_sql("SELECT 1")

    if way == "engine":
        return shop.engine(isolation_level=level)
    engine = shop.engine()
    if way == "option":
        return engine.execution_options(isolation_level=level)
    if way == "begin event":
        sa.event.listen(engine, "begin", begin)
    else:
        sa.event.listen(engine, "connect", lambda connection, _: set_session_level(engine, connection, level))
    return engine


@drivers(*SYNC_DRIVERS, "mariadb+pymysql")
def test_messages_follow_transactions_and_savepoints(shop):
    engine = shop.engine()
    with shop.outbox(engine) as outbox, Session(engine) as session:
        shop.order(outbox, session, "rolled back")
        session.rollback()
        shop.order(outbox, session, "outer")
        with session.begin_nested() as savepoint:
            shop.order(outbox, session, "taken back")
            savepoint.rollback()
        with session.begin_nested():
            shop.order(outbox, session, "released")
        assert shop.messages() == []
        session.commit()
        assert shop.agreed() == ["outer", "released"]


@drivers(*ASYNC_DRIVERS)
@pytest.mark.parametrize("level", ["SERIALIZABLE", "AUTOCOMMIT"])
async def test_messages_follow_asyncio_transactions(shop, servers, level):
    engine = create_async_engine(
        shop.url, isolation_level=level, poolclass=sa.AsyncAdaptedQueuePool, pool_size=1, max_overflow=0
    )
    transactional = engine.execution_options(isolation_level="SERIALIZABLE")
    session = async_scoped_session(async_sessionmaker(transactional), asyncio.current_task)
    async with (
        corgi.connect(servers, request_timeout=PATIENCE_S) as mq,
        shop.kind.async_outbox(mq, engine, shop.kind.table, producer=shop.topic) as outbox,
    ):
        async with transactional.connect() as connection:
            await outbox.publish(connection, shop.topic, "rolled back")
        session.add(Order(item="apple"))
        await outbox.publish(session, shop.topic, "apple")
        unflushed = list(session.new)
        await session.commit()
        items = await asyncio.to_thread(shop.agreed)
    await engine.dispose()
    assert (items, unflushed) == (["apple"], [])


@pytest.mark.parametrize(("driver", "level", "way"), list(level_cases()))
def test_open_transaction_delays_nobody(shop, level, way, caplog):
    engine = engine_at(shop, level, way)
    quick = [f"quick {number}" for number in range(8)]
    with shop.outbox(engine) as outbox:
        with engine.begin() as slow:
            shop.order(outbox, slow, "slow")
            with engine.connect() as connection:
                shop.order(outbox, connection, "rolled back")
            eventually_sync(lambda: len(shop.undecided()) <= 1)  # by now the slow message was checked too
            with engine.begin() as connection:
                for item in quick:
                    shop.order(outbox, connection, item)
            eventually_sync(lambda: not shop.unsent())
            assert sorted(shop.messages()) == quick
        assert shop.agreed() == [*quick, "slow"]
    assert "waiting for its database" not in caplog.text


@drivers(*SERVER_DRIVERS)
def test_connection_keeps_its_isolation_level(shop):
    engine = shop.engine(pool_size=1, max_overflow=0)
    with engine.connect() as connection:
        set_session_level(engine, connection.connection, "SERIALIZABLE")
    with shop.outbox(engine) as outbox:
        with engine.begin() as connection:
            shop.order(outbox, connection, "apple")
        assert shop.agreed() == ["apple"]
    with engine.connect() as connection:
        assert level_of(connection) == "SERIALIZABLE"


@drivers(PSYCOPG, PYMYSQL)
def test_connection_stays_in_autocommit_mode(shop):
    engine = shop.engine(pool_size=1, max_overflow=0, connect_args={"autocommit": True})
    with shop.outbox(engine) as outbox:
        with engine.connect() as connection, suppress(corgi.CorgiError):
            outbox.publish(connection, shop.topic, "apple")
            connection.execute(sa.insert(Order).values(item="apple"))
        shop.agreed()
    with engine.connect() as connection:
        connection.execute(sa.insert(Order).values(item="without a commit"))
    with Session(shop.observer) as session:
        assert session.get(Order, "without a commit")


@drivers(*SYNC_DRIVERS)
def test_pool_as_large_as_the_number_of_threads(shop, servers):
    engine = shop.engine(pool_size=THREADS, max_overflow=0, pool_timeout=PATIENCE_S)
    pool_is_empty = threading.Barrier(THREADS, timeout=PATIENCE_S)

    def request(number):
        with engine.begin() as connection:
            pool_is_empty.wait()
            shop.order(outbox, connection, str(number))

    with (
        corgi.connect_sync(servers, request_timeout=PATIENCE_S) as second,
        shop.outbox(engine, second),
        shop.outbox(engine) as outbox,
        ThreadPoolExecutor(THREADS) as threads,
    ):
        list(threads.map(request, range(3 * THREADS)))
        assert len(shop.agreed()) == 3 * THREADS
    assert engine.pool.checkedout() == 0


@drivers(*SYNC_DRIVERS)
def test_commit_after_a_caught_error(shop):
    engine = shop.engine()
    with shop.outbox(engine) as outbox:
        with engine.begin() as connection:
            shop.order(outbox, connection, "apple")
            with pytest.raises(sa.exc.IntegrityError):
                shop.order(outbox, connection, "apple")
        shop.agreed()


@drivers(*SERVER_DRIVERS)
def test_commit_after_a_caught_deadlock(shop):
    engine = shop.engine()
    both_hold_a_lock = threading.Barrier(2, timeout=PATIENCE_S)

    def request(items):
        with engine.begin() as connection, suppress(sa.exc.OperationalError):
            shop.order(outbox, connection, items[0])
            both_hold_a_lock.wait()
            shop.order(outbox, connection, items[1])

    with shop.outbox(engine) as outbox, ThreadPoolExecutor(2) as threads:
        list(threads.map(request, ["ab", "ba"]))
        assert shop.agreed() == ["a", "b"]


@drivers(SQLITE, PSYCOPG, PYMYSQL)
def test_last_message_of_a_key_matches_its_row(shop):
    engine = shop.engine()
    session = scoped_session(sessionmaker(engine))

    def request(status):
        with session.begin():
            session.get(Order, "apple").status = status
            outbox.publish(session, shop.topic, status, key="apple")
            assert not session.dirty

    with shop.outbox(engine) as outbox, ThreadPoolExecutor(THREADS) as threads:
        with engine.begin() as connection:
            shop.order(outbox, connection, "apple")
        list(threads.map(request, "abcdefgh"))
        shop.drain()
    with session.begin():
        assert shop.messages()[-1] == session.get(Order, "apple").status


@drivers(SQLITE)
def test_publish_flushes_only_where_a_query_would(shop):
    engine = shop.engine()
    with shop.outbox(engine) as outbox:
        with Session(engine) as session, session.begin(), session.no_autoflush:
            session.add(incomplete := Order())
            outbox.publish(session, shop.topic, "apple")
            incomplete.item = "apple"
        with Session(engine) as session, session.begin():
            sa.event.listen(session, "after_flush", lambda *_: outbox.publish(session, shop.topic, "pear"))
            session.add(Order(item="pear"))
        assert shop.agreed() == ["apple", "pear"]


@drivers(SQLITE)
def test_publish_holds_back_an_unfinished_object(shop):
    engine = shop.engine()
    with shop.outbox(engine) as outbox:
        with Session(engine) as session, session.begin():
            session.add_all([unfinished := Order(), Order(item="pear")])
            outbox.publish(session, shop.topic, "apple")
            outbox.publish(session, shop.topic, "pear")
            assert list(session.new) == [unfinished]
            unfinished.item = "apple"
        assert shop.agreed() == ["apple", "pear"]


@drivers(PSYCOPG)
def test_relay_on_a_lagging_replica_discards_nothing(shop, servers, postgresql):
    engine = shop.engine()
    address = {}
    misdirected = shop.engine(poolclass=sa.NullPool)
    sa.event.listen(misdirected, "do_connect", lambda _dialect, _record, _arguments, options: options.update(address))
    polls = []
    sa.event.listen(misdirected, "close", lambda *_: polls.append(None))
    with (
        corgi.connect_sync(servers, request_timeout=PATIENCE_S) as second,
        shop.outbox(misdirected, second),
        run_postgresql(copy_of=postgresql) as replica,
    ):
        address["port"] = replica.url.port
        with engine.begin() as connection:
            with shop.outbox(engine) as outbox:
                shop.order(outbox, connection, "apple")
            polls.clear()
            eventually_sync(lambda: len(polls) >= 4)
        address["port"] = postgresql.url.port  # an older SQLAlchemy reuses the options
        assert shop.agreed() == ["apple"]


@pytest.mark.integration("postgresql")
def test_only_a_relay_that_knew_the_original_decides_in_its_physical_copy(postgresql):
    url = postgresql.create_database(PSYCOPG)
    engine, table = sa.create_engine(url, poolclass=sa.NullPool), outbox_table(sa.MetaData())
    table.create(engine)
    production = Statements(engine, table)
    with engine.connect() as connection:
        production.ensure_identity(connection)
        message_id = f"{production.identity(connection)}-1"
    with run_postgresql(copy_of=postgresql) as server:
        server.promote()
        copy = sa.create_engine(url.set(port=server.url.port), poolclass=sa.NullPool)
        staging = Statements(copy, table)
        with copy.connect() as connection:
            staging.ensure_identity(connection)
            assert not staging.is_abandoned(connection, message_id)
            assert production.is_abandoned(connection, message_id), "for this relay, it is a failover"


@drivers(*(name for name in ASYNC_DRIVERS if name.startswith("postgresql")))
@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"] if CAMPAIGN else ["AUTOCOMMIT"])
async def test_relay_replaces_a_lost_connection(shop, servers, postgresql, level):
    engine = create_async_engine(shop.url, isolation_level=level)
    other = shop.engine(shop.observer.url)
    async with (
        corgi.connect(servers, request_timeout=PATIENCE_S) as mq,
        shop.kind.async_outbox(mq, engine, shop.kind.table, producer=shop.topic),
    ):
        shop.observer.dispose()
        sessions = f"pg_stat_activity WHERE datname = '{shop.url.database}'"
        postgresql.execute(f"SELECT pg_terminate_backend(pid) FROM {sessions}")

        def order():
            with other.begin() as connection, shop.outbox(other) as outbox:  # whose relay ends before the commit
                shop.order(outbox, connection, "apple")
            return shop.agreed()

        items = await asyncio.to_thread(order)
    await engine.dispose()
    assert items == ["apple"]


@pytest.mark.integration("postgresql")
@pytest.mark.parametrize("kind", KINDS)
def test_promoted_lagging_replica_loses_and_repeats_no_message(servers, name, postgresql, kind):
    """The replica lacks the deletion of a sent row, and a later order."""

    def order_without_relay(engine, item):
        with engine.begin() as connection, shop.outbox(engine) as outbox:
            shop.order(outbox, connection, item)

    with run_postgresql(copy_of=postgresql) as primary, corgi.connect_sync(servers, request_timeout=PATIENCE_S) as mq:
        primary.promote()
        shop = Shop(KINDS[kind], mq, primary.url, name)
        shop.observer.dispose()
        engine = shop.engine(poolclass=sa.NullPool)
        order_without_relay(engine, "replicated")
        with engine.connect() as late, run_postgresql(copy_of=primary) as replica:
            with shop.outbox(engine) as outbox:
                eventually_sync(shop.messages)
                shop.order(outbox, late, "lost")
            late.commit()
            late.close()
            primary.crash()
            replica.promote()
            shop.observer = promoted = shop.engine(replica.url, poolclass=sa.NullPool)
            order_without_relay(promoted, "new")
            with shop.outbox(promoted):
                if kind == "prepared":  # no relay has outlived the failover, so an operator discards the lost order
                    eventually_sync(lambda: not shop.unsent())
                    [lost] = shop.undecided()
                    mq.settle(lost, commit=False)
                shop.drain()
            assert shop.messages() == ["replicated", "new"]
