"""Steps that write inside transactions of SQLAlchemy and Django."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar

import pytest
from sqlalchemy import create_engine, select, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

import corgi
from corgi.testing.plugin import corgi_embedded

__all__ = ["corgi_embedded"]
pytestmark = pytest.mark.long
current = ContextVar("session")
REFUSAL = "the writes of the step 'write' are still in an open transaction"


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]


@pytest.fixture
def sessions(tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    Base.metadata.create_all(engine)
    with sessionmaker(engine).begin() as session:
        session.add(Row(id=1, name="old"))
    yield sessionmaker(engine)
    engine.dispose()


def names(sessions):
    with sessions() as session:
        return set(session.scalars(select(Row.name)))


def in_another_thread(session):
    with ThreadPoolExecutor(1) as pool:
        pool.submit(WRITES["statement"], session).result()


WRITES = {
    "in another thread": in_another_thread,
    "statement": lambda session: session.execute(text("/* new */ insert into rows values (2, 'new')")),
    "added": lambda session: session.add(Row(name="new")),
    "changed": lambda session: setattr(session.get(Row, 1), "name", "new"),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("hook", ["around", "around_step", "around, with a commit"])
def test_step_is_stored_only_with_its_writes(corgi_embedded, sessions, hook, write):
    app = corgi.App("shop")

    @getattr(app, hook.split(",")[0])
    def with_session(job):
        with sessions() as session:
            current.set(session)
            yield
            session.commit()

    def read() -> str:
        return current.get().get(Row, 1).name

    def work() -> None:
        WRITES[write](current.get())
        if "commit" in hook:
            current.get().commit()

    @app.job()
    def flow(job: corgi.Context) -> None:
        job.sync.step("read", read)
        with suppress(Exception):
            job.sync.step("write", work)
        job.sync.sleep("nap", "1d")

    job = flow.sync.submit()
    corgi_embedded.run_until_idle_sync(app)
    status = job.status()
    if hook == "around":
        assert REFUSAL in status.error
        assert ([step.name for step in status.steps], names(sessions)) == (["read"], {"old"})
    else:
        assert (status.state, "new" in names(sessions)) == ("succeeded", True)


@pytest.mark.parametrize("hook", ["around", "around_step"])
async def test_asynchronous_connection_is_checked_too(corgi_embedded, sessions, tmp_path, hook):
    app, engine = corgi.App("shop"), create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")

    @getattr(app, hook)
    async def with_connection(job):
        async with engine.begin() as connection:
            current.set(connection)
            yield

    async def work() -> None:
        await current.get().execute(text("update rows set name = 'new'"))

    @app.job()
    async def flow(job: corgi.Context) -> None:
        await job.step("write", work)

    job = await flow.submit()
    await corgi_embedded.run_until_idle(app)
    await engine.dispose()
    is_refused = hook == "around"
    assert (REFUSAL in (await job.status()).error, names(sessions)) == (is_refused, {"old" if is_refused else "new"})


DJANGO = """
import django, django.conf, pytest
from django.db import connection, transaction
from corgi.client.flows.replay.transactions import django_committed

django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
with django_committed("own"), transaction.atomic():
    connection.cursor().execute("create table rows (name text)")
with transaction.atomic():
    with django_committed("read"):
        connection.cursor().execute("select * from rows")
    with pytest.raises(Exception, match="open transaction of Django"), django_committed("write"), transaction.atomic():
        connection.cursor().execute("insert into rows values ('new')")
"""


def test_write_inside_djangos_atomic_block_is_refused():
    subprocess.run([sys.executable, "-c", DJANGO], check=True)
