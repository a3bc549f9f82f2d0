"""`corgi worker` runs the stored outbox of its app."""

from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from worker_plans import events, plan

import corgi
from corgi.client.worker import outbox as worker_outbox
from corgi.client.worker.loading import function_of
from corgi.contrib.sqlalchemy import AsyncStoredOutbox, StoredOutbox
from outbox_support import TABLE
from waiting import PATIENCE_S, eventually


class Idle(corgi.App):
    """Its run is a function of the test."""

    def __init__(self, outbox, body):
        super().__init__("shop", connection=corgi.connect("127.0.0.1:1"), outbox=outbox)
        self.body = body

        @self.job()
        async def mail() -> None: ...

    async def run(self, *_, **__):
        await self.body(self.functions["mail"])


@pytest.fixture
def engine(tmp_path):
    created = sa.create_engine(f"sqlite:///{tmp_path}/shop.sqlite")
    yield created
    created.dispose()


async def test_jobs_can_submit_in_a_transaction(engine, monkeypatch):
    async def body(mail):
        async with asynchronous.begin() as connection:
            await mail.submit_in(connection)
        assert outbox._relay is None  # the environment may name another cluster than the app's

    monkeypatch.setattr(worker_outbox, "PATIENCE_S", PATIENCE_S)
    monkeypatch.setenv("CORGI_CLUSTER", "127.0.0.1:1")
    TABLE.create(engine)
    asynchronous = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    outbox = AsyncStoredOutbox(asynchronous, TABLE, producer="shop")
    await function_of(Idle(outbox, body), plan())(None)
    assert (await outbox.status()).unsent == 1
    await asynchronous.dispose()


async def test_worker_starts_before_its_database(engine, monkeypatch, caplog):
    def has_submitted(mail):
        with engine.begin() as connection, suppress(corgi.CorgiError):
            return mail.sync.submit_in(connection)

    async def body(mail):
        await eventually(lambda: events(caplog, "waiting-for-outbox"))
        TABLE.create(engine)
        await eventually(lambda: has_submitted(mail))

    monkeypatch.setattr(worker_outbox, "PATIENCE_S", 0)
    monkeypatch.setattr(worker_outbox, "RETRY_S", 0.01)
    outbox = StoredOutbox(engine, TABLE, producer="shop", relay=False)
    await function_of(Idle(outbox, body), plan())(None)
    with engine.begin() as connection, pytest.raises(corgi.CorgiError, match="not running"):
        outbox.publish(connection, "orders", b"")
