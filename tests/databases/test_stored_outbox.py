"""What only the stored outbox promises, with real clients and processes. See also ``test_stored_relay``."""

import asyncio
import json
import multiprocessing
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session

import corgi
from corgi.contrib.sqlalchemy import AsyncStoredOutbox, StoredOutbox
from corgi.contrib.stored_outbox import relay
from corgi.contrib.stored_outbox.rows import MESSAGE_BYTES_MAX
from corgi.testing.embedded import Broker
from databases.django_databases import database_settings
from databases.outbox_kinds import KINDS, Order, Shop
from databases.sql_servers import case
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
TABLE = KINDS["stored"].table


@pytest.fixture
def driver():
    return "sqlite+pysqlite"


@pytest.fixture
def shop(servers, url, name):
    with corgi.connect_sync(servers, request_timeout=PATIENCE_S) as mq:
        created = Shop(KINDS["stored"], mq, url, name)
        yield created
    for engine in created.engines:
        engine.dispose()


@pytest.fixture
def down(monkeypatch):
    """The address of a node that is down."""
    monkeypatch.setattr(relay, "CLOSE_S", 0.1)
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


async def submit_asynchronously(shop, servers, topic):
    engine = create_async_engine(shop.url.set(drivername="sqlite+aiosqlite"))
    async with (
        AsyncStoredOutbox(engine, TABLE, producer=shop.topic, servers=servers) as outbox,
        engine.begin() as connection,
    ):
        job_id = await outbox.submit(connection, topic, "pear")
    await engine.dispose()
    return job_id


def test_jobs_of_an_outage_get_their_results(shop, down, servers):
    engine, topic = shop.engine(), f"{shop.topic}-jobs"
    with StoredOutbox(engine, TABLE, producer=shop.topic, servers=down) as outbox, Session(engine) as session:
        rolled_back = outbox.submit(session, topic, "plum")
        session.rollback()
        ids = [outbox.submit(session, topic, "apple", key="ada")]
        session.commit()
    ids.append(asyncio.run(submit_asynchronously(shop, down, topic)))
    shop.mq.topics.create(topic, kind="jobs", results="1h", partitions=2)
    with StoredOutbox(engine, TABLE, producer=shop.topic, servers=servers) as outbox:
        eventually_sync(lambda: not outbox.status().unsent)
    shop.mq.run(lambda message: message.value, topic, group="workers", results=True, until_idle=True)
    assert [shop.mq.job(job_id).result(PATIENCE_S) for job_id in ids] == [b"apple", b"pear"]
    assert shop.mq.job(rolled_back).status().state == "unknown"


def test_order_during_an_outage_is_sent_by_a_relay_process(shop, down, servers):
    engine = shop.engine()
    with StoredOutbox(engine, TABLE, producer=shop.topic, servers=down) as outbox, engine.begin() as connection:
        shop.order(outbox, connection, "apple")
        outbox.publish(connection, "missing", "pear")
    command = [sys.executable, "-m", "corgi.contrib.sqlalchemy", "--producer", shop.topic]
    environment = os.environ | {"CORGI_CLUSTER": servers, "DATABASE_URL": str(shop.url)}
    with subprocess.Popen([*command, "relay"], env=environment) as process:
        try:
            assert shop.agreed() == ["apple"]
        finally:
            process.terminate()
    shown = subprocess.run([*command, "status"], env=environment, capture_output=True, check=False)
    status = json.loads(shown.stdout)
    assert (process.returncode, shown.returncode, status["unsent"], status["refused"]) == (0, 1, 1, 1)
    assert status["oldest_age_s"] > 0
    assert "missing" in status["errors"]["2"]
    subprocess.run([*command, "confirm"], env=environment, check=True)
    with engine.connect() as connection:
        assert connection.scalar(sa.select(sa.func.max(TABLE.c.token)).where(TABLE.c.id < 0)) == 1


@pytest.mark.parametrize("driver", ["sqlite+aiosqlite"])
async def test_asyncio_application_starts_during_an_outage(shop, down):
    engine = create_async_engine(shop.url)
    async with AsyncStoredOutbox(engine, TABLE, producer=shop.topic, servers=down) as outbox:
        async with engine.begin() as connection:
            await outbox.publish(connection, shop.topic, "apple")
        assert (await outbox.status()).unsent == 1
    await engine.dispose()


@pytest.mark.parametrize("driver", [case("postgresql+psycopg2"), case("mysql+pymysql"), case("sqlite+pysqlite")])
def test_message_keeps_its_fields(shop):
    engine = shop.engine()
    sent = [(b"\x00\xff", None, [("a", b"1"), ("a", None)]), (None, b"", [])]
    with shop.outbox(engine) as outbox:
        with engine.begin() as connection:
            for key, value, headers in sent:
                outbox.publish(connection, shop.topic, value, key=key, headers=headers)
        shop.drain()
    assert [(one.key, one.value, list(one.headers)) for one in shop.mq.replay(shop.topic)] == sent


async def test_relay_needs_only_the_rights_in_the_guide(url):
    def order(servers):
        with StoredOutbox(engine, TABLE, producer="shop", servers=servers, connect=login) as outbox:
            with engine.begin() as connection:
                outbox.publish(connection, "orders", "apple")
                job_id = outbox.submit(connection, "mail", "receipt")
            eventually_sync(lambda: not outbox.status().unsent, outbox.status)
        with corgi.connect_sync(servers, **login) as own:
            assert own.job(job_id).cancel()
            assert own.job(job_id).status().state == "cancelled"

    engine = sa.create_engine(url, poolclass=sa.NullPool)
    TABLE.create(engine)
    login, journal = {"user": "shop", "password": "password-1234"}, "corgi-outbox.shop"
    async with (
        Broker(admin_password="secret") as broker,
        corgi.connect(broker.servers, user="admin", password="secret") as mq,
    ):
        await mq.topics.create("orders")
        await mq.topics.create("mail", kind="jobs", results="1h")
        rights = {"publish": ["orders", "mail", journal], "consume": [journal], "transactional_ids": ["shop"]}
        await mq.users.add("shop", password=login["password"], **rights)
        await asyncio.to_thread(order, broker.servers)
        assert [message.value async for message in mq.replay("orders")] == [b"apple"]


def test_producer_name_must_fit_the_journal(shop):
    with pytest.raises(corgi.CorgiError, match="part of the topic name"):
        StoredOutbox(shop.engine(), TABLE, producer="my shop")


def test_refused_publish_inserts_nothing(shop):
    def refusal(transaction, value=b"", **options):
        with pytest.raises(corgi.CorgiError) as raised:
            outbox.publish(transaction, shop.topic, value, **options)
        return raised.value.code

    engine = shop.engine()
    outbox = StoredOutbox(engine, TABLE, producer=shop.topic, relay=False)
    with engine.begin() as connection, shop.engine().begin() as foreign:
        assert refusal(connection) == "closed"
        with outbox:
            assert refusal(connection, bytes(MESSAGE_BYTES_MAX + 1)) == "record-too-large"
            assert {refusal(connection, delay="1s"), refusal(foreign), refusal(engine)} == {"invalid-argument"}
    assert outbox.status().unsent == 0


@pytest.mark.parametrize("driver", [case("sqlite+pysqlite"), case("postgresql+psycopg"), case("mysql+pymysql")])
def test_django_enqueues_during_an_outage(servers, down, url, name):
    options = {"pool": {"min_size": 1, "max_size": 2}} if url.get_backend_name() == "postgresql" else {}
    environment = os.environ | {
        "CORGI_CLUSTER": servers,
        "OUTBOX_DOWN": down,
        "OUTBOX_DATABASE": json.dumps(database_settings(url, options)),
        "OUTBOX_PREFIX": name,
        "PYTHONPATH": os.pathsep.join((str(HERE), str(HERE.parent), os.environ.get("PYTHONPATH", ""))),
    }
    program = [sys.executable, "-c", "import django_stored_scenario as scenario; scenario.check()"]
    done = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr


@pytest.mark.parametrize("driver", [case("postgresql+asyncpg"), case("mysql+aiomysql")])
async def test_cancelled_status_leaves_no_open_transaction(shop):
    engine = create_async_engine(shop.url, isolation_level="AUTOCOMMIT", pool_size=1, max_overflow=0)
    outbox = AsyncStoredOutbox(engine, TABLE, producer=shop.topic, relay=False)
    for steps in range(1, 8):
        await outbox.status()
        request = asyncio.create_task(outbox.status())
        for _ in range(steps):
            await asyncio.sleep(0)
        request.cancel()
        await asyncio.wait([request])
        async with engine.begin() as connection:
            await connection.execute(sa.insert(Order).values(item=str(steps)))
        with Session(shop.observer) as session:
            assert session.get(Order, str(steps))
    await engine.dispose()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_leaves_the_relay_to_its_parent(shop, down):
    with StoredOutbox(shop.engine(), TABLE, producer=shop.topic, servers=down) as outbox:
        child = multiprocessing.get_context("fork").Process(target=outbox.close)
        child.start()
        child.join(10)
        child.kill()
        assert child.exitcode == 0
