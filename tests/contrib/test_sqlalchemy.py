"""Results and checkpoint in one transaction of the user's database, whatever happens in between."""

import asyncio
import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import mssql, mysql
from sqlalchemy.schema import CreateTable
from tests.contrib.conftest import results

import corgi
from corgi import CorgiError
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.store import HandlerFailedError, LocalUnit, StoreTroubleError
from corgi.contrib.sqlalchemy import Database
from corgi.contrib.sqlalchemy.database import _Store
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

COUNT = 300
PARTITIONS = 3
UNIT = LocalUnit("c" * 32, "g", "t", 7, 0)
CONSUMER = Path(__file__).with_name("database_consumer.py")


@pytest.fixture
async def mq(servers: str) -> AsyncIterator[corgi.Corgi]:
    async with corgi.connect(servers) as client:
        yield client


async def fill(mq: corgi.Corgi, name: str, count: int = COUNT) -> None:
    await mq.topics.create(name, partitions=PARTITIONS)
    for partition in range(PARTITIONS):
        messages = [corgi.Message(value=b"%d" % n) for n in range(partition, count, PARTITIONS)]
        await asyncio.gather(*[mq.publish(name, m.value or b"", partition=partition) for m in messages])


def book(connection: sa.Connection, messages: Sequence[Delivered[bytes]]) -> None:
    rows = [
        {"partition_number": m.partition, "message_offset": m.offset, "value": (m.value or b"").decode()}
        for m in messages
    ]
    connection.execute(sa.insert(results), rows)


def booked(engine: sa.Engine) -> Counter[str]:
    with engine.connect() as connection:
        return Counter(connection.execute(sa.select(results.c.value)).scalars())


async def run_until_booked(
    mq: corgi.Corgi, database: Database, name: str, count: int = COUNT, handler: Any = book, **options: Any
) -> Any:
    """Run until the database has so many results; returns the statistics."""
    stop = asyncio.Event()
    options["session_timeout"] = PATIENCE_S
    run = asyncio.ensure_future(database.run(mq, handler, name, group=name, start="earliest", stop=stop, **options))

    async def is_complete() -> bool:
        return run.done() or (await asyncio.to_thread(booked, database.engine)).total() >= count

    await eventually(is_complete)
    stop.set()
    return await asyncio.wait_for(run, PATIENCE_S)


def everything() -> Counter[str]:
    return Counter(str(n) for n in range(COUNT))


async def test_results_and_checkpoints_are_in_the_database_and_the_cursor_follows(
    mq: corgi.Corgi, name: str, engine: sa.Engine
) -> None:
    await fill(mq, name)
    database = Database(engine, concurrency=1)
    statistics = await run_until_booked(mq, database, name)
    assert statistics.handled == COUNT
    assert booked(engine) == everything()
    stored = {row.partition: row.next_offset for row in database.checkpoints(name)}
    assert stored == dict.fromkeys(range(PARTITIONS), COUNT // PARTITIONS)
    units = (await mq.groups.describe(name)).units
    assert {unit.partition: unit.checkpoint for unit in units} == stored


async def test_the_stored_position_takes_precedence_over_the_cursor(
    mq: corgi.Corgi, name: str, engine: sa.Engine
) -> None:
    await fill(mq, name)
    database = Database(engine)
    await run_until_booked(mq, database, name)
    with engine.begin() as connection:  # as from a backup that is older
        connection.execute(sa.delete(results).where(results.c.message_offset >= 40))
    for partition in range(PARTITIONS):
        assert database.set_offset(name, name, partition, 40) == 1
    await run_until_booked(mq, database, name)
    assert booked(engine) == everything()


async def test_reset_is_refused_while_the_database_has_the_offsets(
    mq: corgi.Corgi, name: str, engine: sa.Engine
) -> None:
    async def handle(_message: corgi.Delivered[bytes]) -> None:
        pass

    await fill(mq, name)
    await run_until_booked(mq, Database(engine), name)
    with pytest.raises(corgi.CorgiError, match="set_offset"):
        await mq.groups.reset(name, name, "earliest", partitions=[0])
    await mq.publish(name, b"last", partition=0)
    await mq.run(handle, name, group=name, until_idle=True)
    assert await mq.groups.reset(name, name, "earliest", partitions=[0]) == {0: 0}


async def test_latest_is_decided_once(mq: corgi.Corgi, name: str, engine: sa.Engine) -> None:
    await fill(mq, name)
    database = Database(engine)
    run = asyncio.ensure_future(database.run(mq, book, name, group=name, start="latest"))
    await eventually(lambda: sum(row.next_offset > 0 for row in _checkpoints(database, name)) == PARTITIONS)
    run.cancel()
    await asyncio.wait([run])
    await mq.publish(name, b"while nobody was there", partition=1)
    await run_until_booked(mq, database, name, 1)
    assert booked(engine) == Counter(["while nobody was there"])


def _checkpoints(database: Database, group: str) -> Any:
    try:
        return database.checkpoints(group)
    except sa.exc.DBAPIError:
        return ()  # the table is not there yet


async def test_repeated_cancellation_stores_each_result_once(mq: corgi.Corgi, name: str, engine: sa.Engine) -> None:
    await fill(mq, name)
    database = Database(engine)
    loop = asyncio.get_running_loop()
    for _ in range(4):
        crash = asyncio.Event()

        def handle(connection: sa.Connection, messages: Any, crash: asyncio.Event = crash) -> None:
            book(connection, messages)
            loop.call_soon_threadsafe(crash.set)

        run = asyncio.ensure_future(database.run(mq, handle, name, group=name, start="earliest", batch=7))
        await asyncio.wait_for(crash.wait(), PATIENCE_S)
        run.cancel()
        await asyncio.wait([run])
    await run_until_booked(mq, database, name, batch=7)
    assert booked(engine) == everything()


async def test_killed_processes_leave_each_result_once(
    servers: str, mq: corgi.Corgi, name: str, engine: sa.Engine
) -> None:
    await fill(mq, name)
    url = engine.url.render_as_string(hide_password=False)
    database = Database(engine)
    for _ in range(2):
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            str(CONSUMER),
            servers,
            name,
            url,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        process.stdin.write(b"\n" * 4)  # so the fifth transaction stays open
        assert process.stdout is not None
        for _ in range(5):
            assert await asyncio.wait_for(process.stdout.readline(), PATIENCE_S)
        os.kill(process.pid, signal.SIGKILL)
        await process.communicate()
    await run_until_booked(mq, database, name, batch=7)
    assert booked(engine) == everything()


async def test_only_the_poison_message_becomes_a_dead_letter(mq: corgi.Corgi, name: str, engine: sa.Engine) -> None:
    await fill(mq, name)
    tries = 0

    def handler(connection: sa.Connection, messages: Sequence[Delivered[bytes]]) -> None:
        nonlocal tries
        book(connection, messages)
        if any(m.value == b"100" for m in messages):
            tries += len(messages) == 1
            raise ValueError("poison")

    database = Database(engine)
    statistics = await run_until_booked(
        mq, database, name, COUNT - 1, handler, attempts=3, backoff="1ms", backoff_max="1ms"
    )
    assert (statistics.dead, tries) == (1, 3)
    assert booked(engine) == everything() - Counter(["100"])
    dead = await asyncio.wait_for(anext(mq.subscribe(f"{name}.dead.{name}", start="earliest")), PATIENCE_S)
    assert (dead.value, dead.header("corgi-error")) == (b"100", b"ValueError: poison")


async def test_a_database_outage_costs_no_attempt(mq: corgi.Corgi, name: str, engine: sa.Engine) -> None:
    await fill(mq, name)
    database = Database(engine)
    left = 0

    def handler(connection: sa.Connection, messages: Sequence[Delivered[bytes]]) -> None:
        nonlocal left
        book(connection, messages)
        if not asked:
            asked.append(len(messages))
            left = 4

    asked: list[int] = []

    @sa.event.listens_for(engine, "commit")
    def lost(connection: sa.Connection) -> None:
        """Every other commit happens, and its answer is lost."""
        nonlocal left
        if threading.current_thread().name.startswith("corgi-database") and left:
            left -= 1
            if left % 2:
                connection.connection.dbapi_connection.commit()  # type: ignore[union-attr]
            raise sa.exc.OperationalError("COMMIT", None, Exception("the connection is gone"))

    statistics = await run_until_booked(mq, database, name, handler=handler, backoff="1ms", attempts=1)
    assert (left, bool(asked)) == (0, True)
    assert statistics.dead == 0
    assert booked(engine) == everything()


# The store by itself


def message(offset: int) -> Delivered[bytes]:
    return Delivered("t", 0, offset, 0, None, b"%d" % offset, ())


async def test_two_consumers_may_make_the_table_at_the_same_time(engine: sa.Engine) -> None:
    database = Database(engine)
    others: list[bool] = []

    @sa.event.listens_for(database.table, "before_create")
    def other(*_: Any, **__: Any) -> None:
        """Between the look whether it is there and its making another consumer makes it."""
        if not others:
            others.append(True)
            Database(sa.create_engine(engine.url, poolclass=sa.NullPool)).create_table()

    database.create_table()
    assert (others, database.checkpoints("g")) == ([True], [])


def test_a_failure_to_create_the_table_is_raised(tmp_path: Path) -> None:
    with pytest.raises(sa.exc.OperationalError):
        Database(sa.create_engine(f"sqlite:///{tmp_path}/no-folder/database.sqlite")).create_table()


async def test_an_old_owner_is_fenced_in_the_database(engine: sa.Engine) -> None:
    database = Database(engine)
    database.create_table()
    store = _Store(database, book)
    assert await store.claim(UNIT, 5) == -1
    await store.act(UNIT, 5, [message(0), message(1)], 2)
    assert await store.claim(UNIT, 6) == 2
    with pytest.raises(CorgiError) as zombie:
        await store.act(UNIT, 5, [message(2)], 3)
    assert zombie.value.code == "consumer-fenced"
    with pytest.raises(CorgiError) as late:
        await store.claim(UNIT, 5)
    assert late.value.code == "consumer-fenced"
    await store.act(UNIT, 6, [message(2)], 3)
    assert await store.claim(UNIT, 6) == 3
    assert booked(engine) == Counter(["0", "1", "2"])
    with pytest.raises(CorgiError) as again:
        await store.act(UNIT, 6, [message(2)], 3)
    assert again.value.code == "checkpoint-moved"
    await store.close()


async def test_new_owner_continues_after_the_old_owners_transaction(engine: sa.Engine) -> None:
    database = Database(engine)
    database.create_table()
    inside, resume = threading.Event(), threading.Event()

    def slow(connection: sa.Connection, messages: Sequence[Delivered[bytes]]) -> None:
        inside.set()
        assert resume.wait(PATIENCE_S)
        book(connection, messages)

    old, new = _Store(database, slow), _Store(database, book)
    await old.claim(UNIT, 1)
    acting = asyncio.ensure_future(old.act(UNIT, 1, [message(0)], 1))
    await asyncio.to_thread(inside.wait, PATIENCE_S)
    claiming = asyncio.ensure_future(new.claim(UNIT, 2))
    await asyncio.wait([claiming], timeout=0.05)
    assert not claiming.done()
    resume.set()
    await acting
    assert await asyncio.wait_for(claiming, PATIENCE_S) == 1
    assert booked(engine) == Counter(["0"])
    await old.close()
    await new.close()


async def test_the_writes_of_a_failed_handler_are_rolled_back(engine: sa.Engine) -> None:
    database = Database(engine)
    database.create_table()

    def handler(connection: sa.Connection, messages: Sequence[Delivered[bytes]]) -> None:
        book(connection, messages)
        raise ZeroDivisionError

    store = _Store(database, handler)
    await store.claim(UNIT, 1)
    with pytest.raises(HandlerFailedError) as failed:
        await store.act(UNIT, 1, [message(0)], 1)
    assert isinstance(failed.value.error, ZeroDivisionError)
    assert await store.claim(UNIT, 1) == -1
    assert booked(engine) == Counter()
    await store.close()


async def test_a_missing_database_fails_no_message(tmp_path: Path) -> None:
    database = Database(sa.create_engine(f"sqlite:///{tmp_path}/no-folder/database.sqlite"))
    store = _Store(database, book)
    with pytest.raises(StoreTroubleError):
        await store.claim(UNIT, 1)
    await store.close()


async def test_a_recreated_group_is_reported(mq: corgi.Corgi, name: str, engine: sa.Engine) -> None:
    await fill(mq, name)
    database = Database(engine)
    await run_until_booked(mq, database, name)
    with engine.begin() as connection:
        connection.execute(sa.update(database.table).values(owner_epoch=1_000))
    with pytest.raises(CorgiError) as refused:
        await asyncio.wait_for(database.run(mq, book, name, group=name), PATIENCE_S)
    assert (refused.value.code, "deleted" in refused.value.hint) == ("invalid-argument", True)
    assert database.forget(name) == PARTITIONS
    await run_until_booked(mq, database, name, 2 * COUNT)
    assert booked(engine) == everything() + everything()


async def test_invalid_arguments_are_refused(mq: corgi.Corgi, engine: sa.Engine) -> None:
    async def coroutine(connection: Any, messages: Any) -> None: ...

    for wrong in (coroutine, 5):
        with pytest.raises(CorgiError) as refused:
            await Database(engine).run(mq, wrong, "t", group="g")  # type: ignore[arg-type]
        assert refused.value.code == "invalid-argument"
    with pytest.raises(CorgiError) as no_engine:
        Database("sqlite://")  # type: ignore[arg-type]
    assert no_engine.value.code == "invalid-argument"
    for number in (-1, 1.5, True):
        with pytest.raises(CorgiError) as concurrency:
            Database(engine, concurrency=number)  # type: ignore[arg-type]
        assert concurrency.value.code == "invalid-argument"
    with pytest.raises(CorgiError) as batch:
        await Database(engine).run(mq, book, "t", group="g", batch=0)
    assert batch.value.code == "invalid-argument"
    with pytest.raises(CorgiError) as nowhere:
        await Database(engine).run(mq, book, "nowhere", group="g")
    assert nowhere.value.code == "unknown-topic"


async def test_typed_messages_are_stored_and_undecodable_ones_become_dead_letters(
    mq: corgi.Corgi, name: str, engine: sa.Engine
) -> None:
    await mq.topics.create(name)
    numbers = mq.topic(name, int)
    for value in (b"1", b"no number", b"3"):
        await mq.publish(name, value)
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    seen: list[int | None] = []

    def add(_: sa.Connection, messages: Sequence[Delivered[int]]) -> None:
        seen.extend(message.value for message in messages)
        if 3 in seen:
            loop.call_soon_threadsafe(stop.set)

    tries = {"attempts": 1_000_000, "backoff": "1ms"}  # one more of them would not help
    sums = await Database(engine).run(mq, add, numbers, group=name, start="earliest", stop=stop, **tries)
    assert (seen, sums.dead) == ([1, 3], 1)
    assert [message.value async for message in mq.replay(f"{name}.dead.{name}")] == [b"no number"]


@pytest.mark.parametrize(
    ("dialect", "collation"), [(mysql.dialect(), "utf8mb4_bin"), (mssql.dialect(), "Latin1_General_BIN2")]
)
def test_names_get_an_exact_collation_where_needed(dialect: Any, collation: str) -> None:
    table = str(CreateTable(Database(sa.create_engine("sqlite://")).table).compile(dialect=dialect))
    assert table.count(f"COLLATE {collation}") == 2


async def test_groups_whose_names_differ_by_case_have_checkpoints_of_their_own(engine: sa.Engine) -> None:
    database = Database(engine)
    database.create_table()
    store = _Store(database, book)
    await store.claim(UNIT, 1)
    await store.act(UNIT, 1, (), 7)
    assert await store.claim(UNIT._replace(group="G"), 1) == -1
    assert [row.next_offset for row in database.checkpoints("g")] == [7]
    await store.close()
