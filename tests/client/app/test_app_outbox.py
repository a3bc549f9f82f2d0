"""Functions that are submitted in database transactions, and the fixture that drains their outbox."""

from dataclasses import dataclass

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

import corgi
from corgi.contrib.sqlalchemy import AsyncStoredOutbox, StoredOutbox
from outbox_support import TABLE
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


@dataclass
class Order:
    pieces: int


@pytest.fixture
def engine(tmp_path):
    created = sa.create_engine(f"sqlite:///{tmp_path}/shop.sqlite")
    TABLE.create(created)
    yield created
    created.dispose()


@pytest.fixture
def app(engine):
    with StoredOutbox(engine, TABLE, producer="shop", relay=False) as outbox:
        yield corgi.App("shop", outbox=outbox)


def test_fixture_runs_committed_jobs_and_those_that_they_submit(corgi_embedded, engine, app):
    @app.job()
    def bill(order: Order, job: corgi.Context) -> int:
        assert job.message.header("corgi-argument-type")
        return 2 * order.pieces

    @app.job(partitions=2)
    def ship(order: Order) -> str:
        with engine.begin() as connection:
            return bill.sync.submit_in(connection, order)

    with Session(engine) as session:
        rolled_back = ship.sync.submit_in(session, Order(1))
        session.rollback()
        shipped = ship.sync.submit_in(session, Order(3), key="ada")
        session.commit()
    assert ship.sync.job(shipped).status().state == "unknown"
    assert corgi_embedded.run_until_idle_sync(app).handled == 2
    assert bill.sync.job(ship.sync.job(shipped).result(PATIENCE_S)).result(PATIENCE_S) == 6
    assert ship.sync.job(rolled_back).status().state == "unknown"


@pytest.mark.parametrize("is_async", [False, True])
async def test_relay_sends_to_the_fixture(corgi_embedded, engine, monkeypatch, unused_tcp_port, is_async):
    monkeypatch.setenv("CORGI_CLUSTER", f"127.0.0.1:{unused_tcp_port}")
    async with corgi_embedded.connect() as mq:
        await mq.topics.create("orders")
        if is_async:
            database = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
            async with AsyncStoredOutbox(database, TABLE, producer="shop") as relaying, database.begin() as transaction:
                await relaying.publish(transaction, "orders", b"fig")
            await database.dispose()
        else:
            with StoredOutbox(engine, TABLE, producer="shop") as outbox, engine.begin() as connection:
                outbox.publish(connection, "orders", b"fig")
        assert [message.value async for message in mq.replay("orders")] == [b"fig"]


async def test_asynchronous_outbox(corgi_embedded, engine):
    app = corgi.App("shop")

    @app.job()
    async def bill(order: Order, job: corgi.Context) -> int:
        assert job.message.header("corgi-argument-type")
        return 2 * order.pieces

    @app.job()
    async def ask(job: corgi.Context) -> Order:
        return await job.wait_for("order", Order, timeout=None)

    database = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    async with AsyncStoredOutbox(database, TABLE, producer="shop", relay=False) as app.outbox:
        async with AsyncSession(database) as session, session.begin():
            job_id = await bill.submit_in(session, Order(2))
            await ask.job(await ask.submit_in(session, name="question")).send_in(session, "order", Order(5))
            with pytest.raises(corgi.CorgiError, match=r"await function\.job"):
                ask.sync.named("question").send_in(session, "order", Order(5))
            with pytest.raises(corgi.CorgiError, match="await function"):
                bill.sync.submit_in(session, Order(2))
        await corgi_embedded.run_until_idle(app)
    await database.dispose()
    assert await bill.job(job_id).result(PATIENCE_S) == 4
    assert await ask.named("question").result(PATIENCE_S) == Order(5)


async def test_refused_call_inserts_nothing(engine, app):
    @app.job()
    def bill(order: Order) -> None: ...

    outbox = app.outbox
    with engine.begin() as connection:
        with pytest.raises(corgi.CorgiError, match="codec"):
            bill.sync.submit_in(connection, "three")
        with pytest.raises(corgi.CorgiError, match=r"sync\.submit_in"):
            await bill.submit_in(connection, Order(3))
        app.outbox = None
        with pytest.raises(corgi.CorgiError, match="needs a stored outbox"):
            bill.sync.submit_in(connection, Order(3))
    assert outbox.status().unsent == 0
