"""``job.transaction`` on real databases."""

import asyncio
import json
import os
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from uuid import uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

import corgi
from corgi.client.flows.replay import checkpoint_rows, checkpoint_sweeps, checkpoints
from corgi.client.flows.replay.flow import Flow
from corgi.contrib.sqlalchemy import AsyncStoredOutbox, StoredOutbox, stored_outbox_table
from databases.django_databases import database_settings
from databases.sql_servers import ASYNC_DRIVERS, SYNC_DRIVERS, case, plain_url
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

SQLITE = "sqlite+pysqlite"
EACH_DATABASE = [case(SQLITE), case("postgresql+psycopg"), case("mysql+pymysql")]
EACH_DRIVER = [case(driver) for driver in (*SYNC_DRIVERS, *ASYNC_DRIVERS)]
SERVERS_IN_CAMPAIGN = [pytest.param(*one.values, marks=[*one.marks, pytest.mark.campaign]) for one in EACH_DATABASE[1:]]
INSERT = sa.text("INSERT INTO seats (name) VALUES (:name)")
AT_ONCE = {"attempts": 20, "backoff": "1ms", "backoff_max": "1ms"}


class Shop:
    """An app, and a database with its outbox and a table of seats."""

    def __init__(self, cluster, url):
        self.app = corgi.App(f"shop-{uuid4().hex}", connection=corgi.connect(cluster))
        self.plain = sa.create_engine(plain_url(url))
        self.is_async = url.drivername in ASYNC_DRIVERS
        self.engine = create_async_engine(url) if self.is_async else self.plain
        self.sessions = (async_sessionmaker if self.is_async else sessionmaker)(self.engine)
        metadata = sa.MetaData()
        self.table = stored_outbox_table(metadata, "unsent")
        sa.Table("seats", metadata, sa.Column("name", sa.String(20)))
        metadata.create_all(self.plain)
        kind = AsyncStoredOutbox if self.is_async else StoredOutbox
        self.outbox = kind(self.engine, self.table, producer="shop", relay=False)
        self.book = book_async if self.is_async else book

    def query(self, text):
        with self.plain.connect() as connection:
            return sorted(connection.scalars(sa.text(text)))

    @property
    def seats(self):
        return self.query("SELECT name FROM seats")

    @property
    def rows(self):
        return len(self.query("SELECT id FROM unsent"))

    async def outcome(self, job):
        """Run a worker until the job has ended, and return its result or its error's text."""
        stop = asyncio.Event()
        worker = asyncio.create_task(self.app.run(stop=stop))
        try:
            return await job.result(PATIENCE_S)
        except corgi.JobFailed as failure:
            return failure.error
        finally:
            stop.set()
            await worker


@pytest.fixture
async def shop(servers, url):
    created = Shop(servers, url)
    yield created
    await (await created.app.client()).close()
    created.plain.dispose()
    if created.is_async:
        await created.engine.dispose()


def book(connection, name) -> str:
    connection.execute(INSERT, {"name": name})
    if name == "taken":
        raise LookupError(name)
    return f"{name} {uuid4()}"


async def book_async(connection, name) -> str:
    return await connection.run_sync(book, name)


def fail_once(monkeypatch, owner, name, *, after, when=lambda *_: True):
    """Break the first matching call of a method, before or after it has had its effect."""
    method, pending = getattr(owner, name), [True]

    def broken(*arguments, **keywords):
        if not (pending and when(*arguments)):
            return method(*arguments, **keywords)
        pending.clear()
        if after:
            method(*arguments, **keywords)
        raise OSError("planned")

    monkeypatch.setattr(owner, name, broken)
    return pending


def kill_once(monkeypatch, *, is_stored):
    """End the first attempt that copies an outcome to its journal, with no further statement."""
    update, pending = Flow.update, [True]

    async def killed(self, *entries, **options):
        if not (pending and entries):
            return await update(self, *entries, **options)
        pending.clear()
        if is_stored:
            await update(self, *entries)
        self.interrupt(OSError("killed"))
        raise asyncio.CancelledError

    monkeypatch.setattr(Flow, "update", killed)
    return pending


@pytest.mark.parametrize("driver", EACH_DRIVER)
async def test_kill_after_the_commit_repeats_nothing(shop, monkeypatch):
    pending = kill_once(monkeypatch, is_stored=False)

    @shop.app.job(**AT_ONCE)
    async def order(job: corgi.Context) -> list[str]:
        first = await job.transaction("first", shop.engine, shop.book, "a")
        with pytest.raises(LookupError):
            await job.transaction("failing", shop.sessions, shop.book, "taken")
        return [first, await job.transaction("second", shop.sessions, shop.book, "b")]

    job = await order.submit()
    assert [value[0] for value in await shop.outcome(job)] == shop.seats == ["a", "b"]
    assert [step.state for step in (await job.status()).steps] == ["succeeded", "failed", "succeeded"]
    assert (pending, shop.rows) == ([], 0)


@pytest.mark.parametrize("driver", EACH_DATABASE)
async def test_late_attempt_finds_its_row_gone(shop):
    first, resumed, ended = threading.Lock(), threading.Event(), threading.Event()

    @shop.app.around_step
    def stall(job):
        is_late = first.acquire(blocking=False)  # on a busy machine, earlier attempts time out before the step
        if is_late:
            resumed.wait(PATIENCE_S)
        yield
        if is_late:
            ended.set()

    @shop.app.job(timeout="300ms", **AT_ONCE)
    async def order(job: corgi.Context) -> str:
        return await job.transaction("seat", shop.engine, book, "a")

    assert (await shop.outcome(await order.submit())).startswith("a ")
    resumed.set()
    assert await asyncio.to_thread(ended.wait, PATIENCE_S)
    assert shop.seats == ["a"]


@pytest.mark.parametrize("driver", EACH_DATABASE)
async def test_attempt_waits_for_an_open_transaction_and_takes_its_value(shop):
    overlaps, values = threading.Event(), []

    def slow(connection) -> str:
        values.append(book(connection, "a"))
        overlaps.wait(PATIENCE_S)
        return values[-1]

    @shop.app.job(timeout="300ms", **AT_ONCE)
    async def order(job: corgi.Context) -> str:
        if values:
            asyncio.get_running_loop().call_later(0.1, overlaps.set)
        return await job.transaction("seat", shop.engine, slow)

    assert [await shop.outcome(await order.submit())] == values
    assert shop.seats == ["a"]


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_attempt_that_inserts_its_row_late_reads_the_journal(shop, monkeypatch):
    decisive = checkpoints._TransactionTries._decisive

    async def overtaken(self, statements):
        monkeypatch.undo()
        other = checkpoints._TransactionTries(self._flow, self._operation, self._type, self._call, self._options)
        await other._try()
        return await decisive(self, statements)

    monkeypatch.setattr(checkpoints._TransactionTries, "_decisive", overtaken)

    @shop.app.job()
    def order(job: corgi.Context) -> str:
        return job.sync.transaction("seat", shop.sessions, book, "a")

    assert (await shop.outcome(await order.submit())).startswith("a ")
    assert (shop.seats, shop.rows) == (["a"], 0)


@pytest.mark.parametrize("driver", [case(SQLITE)])
@pytest.mark.parametrize("is_unreachable", [False, True])
async def test_function_sees_no_error_of_a_commit_that_has_succeeded(shop, monkeypatch, is_unreachable):
    database = type(checkpoints.prepared("seat", shop.engine, book, (), checkpoints.NO_OPTIONS)[0])
    pending = fail_once(monkeypatch, database, "run", after=True)
    if is_unreachable:
        fail_once(monkeypatch, checkpoint_rows.CheckpointTable, "fail", after=False)

    @shop.app.job(**AT_ONCE)
    def order(job: corgi.Context) -> str:
        with suppress(Exception):
            return job.sync.transaction("seat", shop.engine, book, "a")
        return "compensated"

    assert (await shop.outcome(await order.submit())).startswith("a ")
    assert (shop.seats, shop.rows, pending) == (["a"], 0, [])


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_failed_try_is_rolled_back_and_repeated(shop, monkeypatch):
    names = ["a", "taken", "taken"]
    kill_once(monkeypatch, is_stored=True)

    def commit_seat(session) -> None:
        book(session, names.pop())
        session.commit()

    @shop.app.job(**AT_ONCE)
    async def order(job: corgi.Context) -> None:
        await job.transaction("seat", shop.sessions, commit_seat, attempts=3, backoff="1ms")

    assert await shop.outcome(await order.submit()) is None
    assert (shop.seats, shop.rows) == (["a"], 0)


@pytest.mark.parametrize("driver", EACH_DATABASE)
async def test_child_that_is_submitted_again_keeps_its_write(shop, monkeypatch):
    monkeypatch.setattr(checkpoint_rows, "CHECK_MS_MIN", 0)
    monkeypatch.setattr(checkpoint_rows, "CHECK_MS_MAX", 0)
    monkeypatch.setattr(checkpoint_sweeps, "SWEEP_MS", 0)
    values = []

    @shop.app.job()
    async def child(job: corgi.Context) -> str:
        values.append(await job.transaction("seat", shop.engine, book, "a"))
        if len(values) == 1:
            raise corgi.FinalError("planned")
        return values[-1]

    @shop.app.job()
    async def parent(job: corgi.Context) -> str:
        return await job.call("child", child)

    job, mq = await parent.submit(), await shop.app.client()
    assert "planned" in await shop.outcome(job)
    await mq.topics.delete(child.topic)  # only the caller's journal remains
    await mq.dead_letters(parent.topic, group="workers").retry()
    assert [await shop.outcome(job)] * 2 == values
    assert (shop.seats, shop.rows) == (["a"], 1)
    assert shop.outbox.status().unsent == 0

    await mq.topics.delete(parent.topic)
    await shop.outcome(await child.submit())
    assert (shop.seats, shop.rows) == (["a", "a"], 0)


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_sweep_keeps_a_value_that_no_journal_has_yet(shop, monkeypatch):
    monkeypatch.setattr(checkpoint_rows, "CHECK_MS_MIN", 0)
    monkeypatch.setattr(checkpoint_sweeps, "SWEEP_MS", 0)
    kill_once(monkeypatch, is_stored=False)

    @shop.app.job(**AT_ONCE)
    async def order(job: corgi.Context) -> None:
        await job.transaction("seat", shop.engine, book, "a")
        await job.sleep("pause", "10ms")

    assert await shop.outcome(await order.submit()) is None
    assert (shop.seats, shop.rows) == (["a"], 0)


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_child_writes_once_in_each_life(shop, monkeypatch):
    @shop.app.job(continues=True, **AT_ONCE)
    async def child(name: str, job: corgi.Context) -> None:
        await job.transaction("seat", shop.engine, book, name)
        if name == "a":
            kill_once(monkeypatch, is_stored=False)
            await job.continue_as_new("b")

    @shop.app.job()
    async def parent(job: corgi.Context) -> None:
        await job.call("child", child, "a")

    assert await shop.outcome(await parent.submit()) is None
    assert shop.seats == ["a", "b"]


@pytest.mark.parametrize("driver", [case(SQLITE), case("postgresql+asyncpg")])
async def test_misuse_is_final_and_writes_nothing(shop):
    def commit(connection) -> None:
        book(connection, "a")
        connection.commit()

    def unencodable(connection) -> int:
        return book(connection, "a")

    def suited(work):
        return (lambda connection: connection.run_sync(work)) if shop.is_async else work

    misuses = {
        "must not commit": (shop.engine, suited(commit), {"returns": None}),
        "the value of a step": (shop.engine, suited(unencodable), {"returns": int}),
        "commits each": (shop.engine.execution_options(isolation_level="AUTOCOMMIT"), commit, {}),
        "not a database with": (sa.create_engine("sqlite://"), commit, {}),
        "no timeout": (shop.engine, commit, {"timeout": "1s"}),
        "does not suit": (shop.engine, (lambda _: 1) if shop.is_async else asyncio.sleep, {"returns": None}),
    }

    @shop.app.job()
    async def order(job: corgi.Context) -> None:
        for text, (database, work, options) in misuses.items():
            with pytest.raises(corgi.FinalError, match=text):
                await job.transaction(text, database, work, **options)

    assert await shop.outcome(await order.submit()) is None
    assert (shop.seats, shop.rows) == ([], 0)


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_work_that_has_committed_a_part_is_not_repeated(shop):
    def partly(connection) -> None:
        book(connection, "a")
        connection.exec_driver_sql("COMMIT")
        raise OSError("planned")

    @shop.app.job(**AT_ONCE)
    async def order(job: corgi.Context) -> None:
        await job.transaction("seat", shop.engine, partly)

    assert "has committed a part" in await shop.outcome(await order.submit())
    assert shop.seats == ["a"]


@pytest.mark.parametrize("driver", [case(SQLITE)])
async def test_direct_call_commits_and_stores_nothing(shop):
    job = corgi.Context()
    await job.transaction("seat", shop.sessions, book, "a")
    job.sync.transaction("seat", shop.engine, book, "b")
    assert (shop.seats, shop.rows) == (["a", "b"], 0)


@pytest.mark.parametrize("driver", [case(SQLITE), *SERVERS_IN_CAMPAIGN])
def test_django_commits_once(servers, url):
    settings = json.dumps(database_settings(url, {}))
    environment = os.environ | {"CORGI_CLUSTER": servers, "SHOP_DATABASE": settings, "SHOP_NAME": uuid4().hex}
    program = [sys.executable, Path(__file__).with_name("django_transaction_scenario.py")]
    done = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("driver", [case(SQLITE), case("postgresql+psycopg"), case("postgresql+asyncpg")])
async def test_commit_by_the_work_reports_nothing_early(shop):
    seen = []

    def watch(session, name):
        book(session, name)
        session.commit()
        sa.event.listen(session, "after_commit", lambda _: seen.append(shop.seats))
        with session.begin():
            return book(session, f"{name} again")

    async def watch_async(session, name):
        return await session.run_sync(watch, name)

    work = watch_async if shop.is_async else watch

    @shop.app.job()
    async def reserve(job: corgi.Context) -> str:
        with suppress(corgi.CorgiError):  # its value is refused, so nothing is committed
            await job.transaction("unfit", shop.sessions, work, "a", returns=int)
        return await job.transaction("seat", shop.sessions, work, "b", returns=str)

    await shop.outcome(await reserve.submit())
    assert seen == [shop.seats] == [["b", "b again"]]


@pytest.mark.parametrize("driver", [case(SQLITE), case("postgresql+asyncpg")])
async def test_work_that_changes_its_argument_is_rolled_back(shop):
    def take(session, seats):
        return book(session, seats.pop())

    async def take_async(session, seats):
        return await session.run_sync(take, seats)

    @shop.app.job()
    async def reserve(job: corgi.Context) -> str:
        return await job.transaction("seat", shop.sessions, take_async if shop.is_async else take, ["a"], returns=str)

    assert "has changed its argument 1" in await shop.outcome(await reserve.submit())
    assert shop.seats == []


@pytest.mark.parametrize("driver", [case(SQLITE), case("postgresql+psycopg"), case("postgresql+asyncpg")])
async def test_session_reports_only_real_commits(shop):
    seen = []

    def watch(session, name):
        sa.event.listen(session, "before_commit", lambda _: book(session, f"{name} audited"))
        sa.event.listen(session, "after_commit", lambda _: seen.append(shop.seats))
        return book(session, name)

    async def watch_async(session, name):
        return await session.run_sync(watch, name)

    work = watch_async if shop.is_async else watch

    @shop.app.job()
    async def reserve(job: corgi.Context) -> str:
        with suppress(corgi.CorgiError):  # its value is refused, so nothing is committed
            await job.transaction("unfit", shop.sessions, work, "a", returns=int)
        return await job.transaction("seat", shop.sessions, work, "b", returns=str)

    await shop.outcome(await reserve.submit())
    assert seen == [shop.seats] == [["b", "b audited"]]


@pytest.mark.parametrize("driver", [case(SQLITE), case("sqlite+aiosqlite")])
async def test_transaction_commits_only_with_its_messages(shop, servers, name):
    runs = []

    def announce(connection, client=None) -> str:
        runs.append(None)
        (client or mq).publish_nowait("missing" if len(runs) == 1 else name, b"booked")
        return book(connection, f"run {len(runs)}")

    async def announce_async(connection) -> str:
        return await connection.run_sync(announce, await shop.app.client())

    @shop.app.job(**AT_ONCE)
    async def order(job: corgi.Context) -> None:
        await job.transaction("book", shop.engine, announce_async if shop.is_async else announce)

    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name)
        await shop.outcome(await order.submit())
        assert (shop.seats, [one.value for one in mq.replay(name)]) == (["run 2"], [b"booked"])
