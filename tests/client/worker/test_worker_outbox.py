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
from corgi.testing.plugin import corgi_embedded
from outbox_support import TABLE
from waiting import PATIENCE_S, eventually

__all__ = ["corgi_embedded"]


class Idle(corgi.App):
    """Its run is a function of the test."""

    def __init__(self, outbox, body, servers):
        super().__init__("shop", connection=corgi.connect(servers), outbox=outbox)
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


async def work(cluster, outbox, body):
    async with corgi.connect(cluster.servers) as mq:
        await mq.topics.create("shop.mail", kind="tasks", exist_ok=True)
        await function_of(Idle(outbox, body, cluster.servers), plan())(mq)


@pytest.mark.long
@pytest.mark.parametrize(("is_async", "options"), [(True, None), (False, None), (False, {"compression": "lz4"})])
async def test_relay_sends_to_the_cluster_of_the_worker(corgi_embedded, engine, monkeypatch, is_async, options):
    async def body(mail):
        if is_async:
            async with asynchronous.begin() as connection:
                job_id = await mail.submit_in(connection)
        else:
            with engine.begin() as connection:
                job_id = mail.sync.submit_in(connection)
        async with corgi.connect(corgi_embedded.servers) as mq:

            async def is_sent():
                return (await mq.job(job_id).status()).state == "ready"

            await eventually(is_sent)

    monkeypatch.setattr(worker_outbox, "PATIENCE_S", PATIENCE_S)
    monkeypatch.setenv("CORGI_CLUSTER", "127.0.0.1:1")
    TABLE.create(engine)
    asynchronous = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
    kind, database = (AsyncStoredOutbox, asynchronous) if is_async else (StoredOutbox, engine)
    await work(corgi_embedded, kind(database, TABLE, producer="shop", connect=options), body)
    await asynchronous.dispose()


async def test_worker_starts_before_its_database(corgi_embedded, engine, monkeypatch, caplog):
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
    await work(corgi_embedded, outbox, body)
    with engine.begin() as connection, pytest.raises(corgi.CorgiError, match="not running"):
        outbox.publish(connection, "orders", b"")
