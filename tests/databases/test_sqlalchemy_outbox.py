"""The outbox with prepared messages, beyond ``test_outbox_contract``. ``test_outbox_relay`` covers its relay."""

import os
import shutil
import subprocess
import sys
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

import corgi
from corgi.contrib.outbox import messages
from corgi.contrib.outbox.rows import Row
from corgi.contrib.sqlalchemy import AsyncOutbox, Outbox, outbox_table
from corgi.contrib.sqlalchemy.outbox_sql import Statements
from corgi.core.state.atomic import transaction_records
from databases.outbox_kinds import Order
from databases.sql_servers import case
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
TABLE = outbox_table(sa.MetaData())


@pytest.fixture(params=[case("sqlite+pysqlite"), case("postgresql+psycopg"), case("mysql+pymysql")])
def driver(request):
    return request.param


@pytest.fixture
def mq(servers, name):
    with corgi.connect_sync(servers, request_timeout=PATIENCE_S) as client:
        client.topics.create(name, partitions=1)
        yield client


@pytest.fixture
def database(url):
    """The engine of a database with an empty outbox."""
    engine = sa.create_engine(url)
    TABLE.create(engine)
    Order.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def outbox(mq, database, name):
    with Outbox(mq, database, TABLE, producer=name, check_after="100ms") as running:
        yield running


@pytest.fixture
def checked(monkeypatch):
    """An event that is set when a relay begins to answer a check."""
    event, is_abandoned = threading.Event(), Statements.is_abandoned

    def observed(*arguments, **keywords):
        event.set()
        return is_abandoned(*arguments, **keywords)

    monkeypatch.setattr(Statements, "is_abandoned", observed)
    return event


def count(engine, table):
    with engine.connect() as connection:
        return connection.scalar(sa.select(sa.func.count()).select_from(table))


def pending(mq, name):
    return [one for one in mq.transactions() if one.name == name]


def sent(mq, engine, name):
    """Wait until every message has ended and only the identity is in the table. Return the values in the topic."""
    eventually_sync(lambda: not pending(mq, name) and count(engine, TABLE) == 1)
    return [message.value for message in mq.replay(name)]


def test_a_message_follows_its_transaction(mq, database, outbox, name):
    with database.connect() as connection:
        outbox.publish(connection, name, b"rolled back")
        connection.rollback()
        outbox.publish(connection, name, b"first", key="ada", headers={"kind": b"order"})
        outbox.publish(connection, name, b"second", key="ada")
        assert list(mq.replay(name)) == []
        connection.commit()
    assert sent(mq, database, name) == [b"first", b"second"]
    assert next(iter(mq.replay(name))).header("kind") == b"order"


@pytest.mark.parametrize("driver", [case("sqlite+pysqlite")])
def test_sqlite_savepoint_needs_a_begin(mq, database, outbox, name):
    with Session(database) as session:
        with session.begin_nested(), session.begin_nested(), pytest.raises(corgi.CorgiError, match="savepoint"):
            outbox.publish(session, name, b"refused")
        session.rollback()
        sa.event.listen(database, "begin", lambda connection: connection.exec_driver_sql("BEGIN IMMEDIATE"))
        for end in (session.rollback, session.commit):
            with session.begin_nested():
                outbox.publish(session, name, end.__name__)
            end()
    assert sent(mq, database, name) == [b"commit"]


@pytest.fixture
def tenant(database):
    """A schema with a copy of the outbox's table."""
    with database.connect() as connection:
        Statements(database, TABLE).ensure_identity(connection)
    with database.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA tenant")
        TABLE.to_metadata(sa.MetaData(), schema="tenant").create(connection)
        connection.exec_driver_sql("INSERT INTO tenant.corgi_outbox SELECT * FROM corgi_outbox")
        connection.exec_driver_sql("ALTER SEQUENCE tenant.corgi_outbox_id_seq RESTART 2")


@pytest.mark.parametrize("driver", [case("postgresql+psycopg")])
@pytest.mark.usefixtures("tenant")
def test_search_path_does_not_redirect_a_row(mq, database, outbox, name):
    with database.begin() as connection:
        connection.exec_driver_sql("SET LOCAL search_path = tenant")
        outbox.publish(connection, name, b"order")
    assert sent(mq, database, name) == [b"order"]


@pytest.mark.parametrize("driver", [case("postgresql+psycopg")])
def test_serializable_publishers_do_not_conflict(mq, database, outbox, name):
    serializable = database.execution_options(isolation_level="SERIALIZABLE")
    with serializable.begin() as first, serializable.begin() as second:
        for connection in (first, second, first, second):
            outbox.publish(connection, name, b"order")
    assert sent(mq, database, name) == [b"order"] * 4


def test_copy_of_the_database_decides_nothing(database, tmp_path):
    statements = Statements(database, TABLE)
    with database.connect() as connection:
        row = Row(f"{statements.ensure_identity(connection)}-1", "shop")
    if database.dialect.name == "sqlite":
        copy = sa.create_engine(f"sqlite:///{shutil.copy(database.url.database, tmp_path / 'copy.sqlite')}")
    else:
        database.dispose()
        with database.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
            if database.dialect.name == "postgresql":
                connection.exec_driver_sql(f"CREATE DATABASE staging TEMPLATE {database.url.database}")
            else:
                connection.exec_driver_sql("CREATE DATABASE staging")
                connection.exec_driver_sql("CREATE TABLE staging.corgi_outbox LIKE corgi_outbox")
                connection.exec_driver_sql("INSERT INTO staging.corgi_outbox SELECT * FROM corgi_outbox")
        copy = sa.create_engine(database.url.set(database="staging"))
    with database.connect() as application, copy.connect() as relay:
        statements.add(application, row)
        copied = Statements(copy, TABLE)
        copied.ensure_identity(relay)
        is_abandoned = copied.is_abandoned(relay, row.message_id)
    copy.dispose()
    assert not is_abandoned


def test_a_failed_publish_is_not_sent_by_a_commit(mq, database, outbox, name, monkeypatch):
    prepare = messages.prepare

    async def lose_the_reply(*arguments):
        await prepare(*arguments)
        raise corgi.CorgiError("timeout")

    monkeypatch.setattr(messages, "prepare", lose_the_reply)
    with database.begin() as connection, pytest.raises(corgi.CorgiError):
        outbox.publish(connection, name, b"order")
    assert sent(mq, database, name) == []


@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_only_a_rollback_abandons_a_message(database, ending):
    impatient = sa.create_engine(database.url.set(query={"timeout": "0.1"} if database.url.query else {}))
    statements = Statements(impatient, TABLE)
    with impatient.connect() as application, impatient.connect() as relay:
        row = Row(f"{statements.ensure_identity(relay)}-1", "shop")
        statements.add(application, row)
        assert not statements.is_abandoned(relay, row.message_id)
        getattr(application, ending)()
        assert statements.is_abandoned(relay, row.message_id) == (ending == "rollback")
    impatient.dispose()
    assert count(database, TABLE) == 1 + (ending == "commit")


@contextmanager
def stopped_producer(servers, engine, name, step):
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(HERE.parent), os.environ.get("PYTHONPATH", "")])}
    command = [sys.executable, HERE / "outbox_producer.py", servers, str(engine.url), name, step]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as process:
        try:
            assert process.stdout.readline() == b"stopped\n"
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize(("step", "orders"), [("inserted", 0), ("prepared", 0), ("committed", 1), ("sent", 1)])
def test_a_kill_leaves_the_order_and_its_message_or_neither(mq, servers, database, name, step, orders):
    with stopped_producer(servers, database, name, step):
        pass
    with Outbox(mq, database, TABLE, producer=name):
        assert (sent(mq, database, name), count(database, Order)) == ([b"order"] * orders, orders)


@pytest.mark.parametrize("driver", [case("sqlite+pysqlite"), case("postgresql+psycopg")])
@pytest.mark.usefixtures("outbox")
@pytest.mark.parametrize("step", ["inserted", "prepared"])
def test_a_pause_in_the_transaction_leaves_one_message(mq, servers, database, name, checked, step, caplog):
    with stopped_producer(servers, database, name, step) as process:
        if step == "prepared":
            assert checked.wait(PATIENCE_S)
        process.communicate(timeout=PATIENCE_S)
    assert (process.returncode, sent(mq, database, name), count(database, Order)) == (0, [b"order"], 1)
    assert "ERROR" not in caplog.text


@pytest.mark.parametrize("driver", [case("sqlite+pysqlite"), case("postgresql+psycopg")])
@pytest.mark.parametrize("step", ["committed", "sent"])
def test_a_pause_in_the_relay_leaves_one_message(mq, servers, database, name, step, caplog):
    # The second relay starts after the pause. Otherwise it could send the row before the producer's relay finds it.
    with stopped_producer(servers, database, name, step) as process, Outbox(mq, database, TABLE, producer=name):
        assert sent(mq, database, name) == [b"order"]
        process.communicate(timeout=PATIENCE_S)
    assert (process.returncode, sent(mq, database, name), count(database, Order)) == (0, [b"order"], 1)
    assert "ERROR" not in caplog.text


@pytest.mark.parametrize("driver", [case("sqlite+pysqlite")])
def test_another_database_with_the_same_producer_decides_nothing(mq, database, name, tmp_path):
    other = sa.create_engine(f"sqlite:///{tmp_path}/other.sqlite")
    TABLE.create(other)
    with Outbox(mq, database, TABLE, producer=name) as outbox, database.begin() as connection:
        outbox.publish(connection, name, b"order")
        [prepared] = pending(mq, name)
        statements = Statements(other, TABLE)
        with other.connect() as foreign:
            statements.ensure_identity(foreign)
            assert not statements.is_abandoned(foreign, prepared.id)
    other.dispose()


@pytest.mark.parametrize("driver", [case("sqlite+pysqlite")])
def test_a_job_keeps_its_priority(mq, database, outbox, name):
    mq.topics.create(f"{name}-jobs", queues=True, keyless=True, priorities=2, partitions=1)
    with database.begin() as connection:
        outbox.publish(connection, f"{name}-jobs", b"low")
        outbox.publish(connection, f"{name}-jobs", b"high", priority=1)
    sent(mq, database, name)
    with mq.receiver(f"{name}-jobs", group="g", prefetch=1) as receiver:
        assert receiver.receive()[0].value == b"high"


@pytest.mark.parametrize("driver", [case("sqlite+pysqlite")])
def test_a_topic_that_was_created_again_is_found(mq, servers, database, outbox, name):
    with database.begin() as connection:
        outbox.publish(connection, name, b"old")
    assert sent(mq, database, name) == [b"old"]
    with corgi.connect_sync(servers, request_timeout=PATIENCE_S) as operator:
        operator.topics.delete(name)
        operator.topics.create(name)
    with database.begin() as connection:
        with suppress(corgi.CorgiError):  # the client may still know the old topic
            outbox.publish(connection, name, b"new", key="ada")
        outbox.publish(connection, name, b"last", key="ada")
    assert sent(mq, database, name)[-1] == b"last"


def test_misuse_is_refused(mq, database, outbox, name):
    def code_of(function):
        with pytest.raises(corgi.CorgiError) as raised:
            function()
        return raised.value.code

    other = sa.create_engine(database.url)
    with other.begin() as connection:
        assert code_of(lambda: outbox.publish(connection, name, b"")) == "invalid-argument"
    other.dispose()
    with database.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        assert code_of(lambda: outbox.publish(connection, name, b"")) == "invalid-argument"
    with database.begin() as connection:
        assert code_of(lambda: outbox.publish(connection, name, b"", delay="1s")) == "invalid-argument"
        assert code_of(lambda: outbox.publish(connection, "missing", b"")) == "unknown-topic"
        assert code_of(lambda: Outbox(mq, database, TABLE, producer="p").publish(connection, name, b"")) == "closed"
    assert code_of(lambda: outbox.publish(database, name, b"")) == "invalid-argument"
    assert code_of(lambda: Outbox(mq, sa.create_engine("sqlite://"), TABLE, producer="p")) == "invalid-argument"
    assert code_of(lambda: Outbox(mq, database, TABLE, producer="")) == "invalid-argument"
    assert code_of(lambda: AsyncOutbox(mq, database, TABLE, producer="p")) == "invalid-argument"
    assert code_of(Outbox(mq, database, TABLE, producer=name).start) == "invalid-argument"
    assert sent(mq, database, name) == []


@pytest.mark.parametrize("driver", [case("postgresql+psycopg"), case("postgresql+psycopg2")])
def test_the_relay_continues_after_losing_its_connections(mq, database, outbox, name):
    others = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid()"
    with database.begin() as connection:
        outbox.publish(connection, name, b"order")
        eventually_sync(database.pool.checkedin)
        connection.execute(sa.text(f"{others} AND backend_type = 'client backend'"))
    eventually_sync(lambda: list(mq.replay(name)))


@pytest.mark.parametrize("driver", [case("sqlite+pysqlite")])
@pytest.mark.parametrize(("size", "limit"), [(2 << 20, "max_batch_bytes"), (1, "64 MiB .* 100,000")])
def test_errors_name_the_limits(mq, servers, database, name, monkeypatch, size, limit):
    monkeypatch.setattr(transaction_records, "RECORDS_MAX", 0)
    with (
        corgi.connect_sync(servers, request_timeout=3) as impatient,
        Outbox(impatient, database, TABLE, producer=name) as outbox,
        database.begin() as connection,
        pytest.raises(corgi.CorgiError, match=limit),
    ):
        outbox.publish(connection, name, bytes(size))
    assert sent(mq, database, name) == []
