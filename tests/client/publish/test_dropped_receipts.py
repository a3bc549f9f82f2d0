"""The failure of a message whose receipt nobody holds fails its attempt, its step, ``flush`` or ``close``."""

import asyncio
import gc
import sqlite3
from contextlib import closing

import pytest
import sqlalchemy as sa

import corgi
from corgi.contrib.sqlalchemy import Database

pytestmark = pytest.mark.long

ONCE = {"group": "g", "until_idle": True, "attempts": 1}


async def values_in(mq, topic):
    return [message.value async for message in mq.replay(topic)]


async def with_input(mq, kind="events", count=1):
    await mq.topics.create("in", kind=kind, partitions=1)
    await mq.publish_many("in", [(str(number), str(number)) for number in range(count)])


@pytest.fixture
def no_collections():
    gc.disable()
    yield
    gc.enable()


def drop_in_a_cycle(mq, topic):
    """An exception in a variable refers to its own frame, as does a nested function that calls itself."""
    _receipt = mq.publish_nowait(topic, b"")
    try:
        raise KeyError
    except KeyError as error:
        _problem = error


async def test_flush_raises_each_failure_once(mq):
    await mq.topics.create("rows")
    for topic, value in [("rows", b"first"), ("missing", b""), ("rows", b"last"), ("missing", b"")]:
        mq.publish_nowait(topic, value)
    with pytest.raises(corgi.CorgiError, match="2 messages of publish_nowait failed") as raised:
        await mq.flush()
    assert (raised.value.code, raised.value.in_doubt) == ("unknown-topic", False)
    await mq.flush()
    assert await values_in(mq, "rows") == [b"first", b"last"]


async def test_held_receipt_reports_only_its_own_message(mq):
    await mq.topics.create("rows", partitions=1)
    await mq.publish("rows", b"")
    await mq.topics.delete("rows")
    read, unread = mq.publish_nowait("rows", b""), mq.publish_nowait("rows", b"")
    mq.publish_nowait("rows", b"")
    with pytest.raises(corgi.CorgiError, match="unknown-topic"):
        await read
    with pytest.raises(corgi.CorgiError, match="1 message of"):
        await mq.flush()
    del read
    await mq.flush()
    del unread
    with pytest.raises(corgi.CorgiError, match="1 message of"):
        await mq.flush()


@pytest.mark.virtual_cluster(nodes=3)
async def test_failure_in_an_outage_is_in_doubt(mq, virtual_cluster):
    await mq.topics.create("rows", partitions=1)
    await mq.publish("rows", b"")
    mq.publish_nowait("rows", b"")
    await asyncio.sleep(0)
    for node in virtual_cluster.nodes.members:
        virtual_cluster.nodes.kill(node)
    with pytest.raises(corgi.CorgiError, match="1 message of") as raised:
        await mq.flush()
    assert raised.value.in_doubt


async def test_close_raises_and_still_closes(mq):
    mq.publish_nowait("missing", b"")
    with pytest.raises(corgi.CorgiError, match="unknown-topic"):
        await mq.close()
    assert mq.closed
    await mq.close()


async def test_close_replaces_no_exception(mq):
    async def program():
        try:
            mq.publish_nowait("missing", b"")
            raise KeyError
        finally:
            await mq.close()

    with pytest.raises(KeyError) as raised:
        await program()
    assert "1 message of publish_nowait failed" in raised.value.__notes__[0]


async def test_block_that_raises_gets_a_note(mq):
    async def program():
        async with mq:
            mq.publish_nowait("missing", b"")
            await asyncio.sleep(60)
            raise KeyError

    with pytest.raises(KeyError) as raised:
        await program()
    assert "1 message of publish_nowait failed" in raised.value.__notes__[0]


@pytest.mark.usefixtures("no_collections")
async def test_garbage_holds_no_receipt_of_a_client(mq):
    for end in (mq.flush, mq.flush, mq.close):
        drop_in_a_cycle(mq, "missing")
        with pytest.raises(corgi.CorgiError, match="1 message of"):
            await end()


async def test_held_failure_costs_one_collection(mq, monkeypatch):
    collections = []
    monkeypatch.setattr(gc, "collect", lambda: collections.append(None))
    held = mq.publish_nowait("missing", b"")
    for _ in range(3):
        await asyncio.gather(mq.flush(), mq.flush())
    assert len(collections) == 1
    with pytest.raises(corgi.CorgiError, match="unknown-topic"):
        await held


@pytest.mark.usefixtures("no_collections")
async def test_garbage_holds_no_receipt_of_an_attempt(mq, monkeypatch):
    async def handle(message):
        drop_in_a_cycle(mq, "missing" if int(message.value) % 2 else "out")

    collections, collect = [], gc.collect
    monkeypatch.setattr(gc, "collect", lambda: collections.append(collect()))
    await with_input(mq, count=40)
    await mq.topics.create("out")
    totals = await mq.run(handle, "in", **ONCE)
    assert (totals.handled, totals.dead) == (20, 20)
    assert len(collections) < 10
    await mq.flush()


@pytest.mark.parametrize("kind", ["stream", "events"])
@pytest.mark.parametrize("way", ["plain", "acknowledged", "returned", "in a task", "exactly once", "batch"])
async def test_attempt_fails_with_its_dropped_receipt(mq, kind, way):
    async def publish():
        mq.publish_nowait("missing", b"")

    async def handle(message):
        if way == "returned":
            return mq.publish_nowait("missing", b"")
        await (asyncio.create_task(publish()) if way == "in a task" else publish())
        if way == "acknowledged":
            message.ack()
        return None

    await with_input(mq, kind)
    options = {"semantics": "exactly_once"} if way == "exactly once" else {}
    totals = await (mq.run_batches if way == "batch" else mq.run)(handle, "in", **ONCE, **options)
    assert (totals.handled, totals.dead) == (0, 1)
    await mq.flush()


async def test_only_the_attempt_that_published_fails(mq):
    async def handle(message):
        mq.publish_nowait("missing" if message.value == b"3" else "out", message.value)
        await asyncio.sleep(1)
        if message.value != b"3":
            await mq.flush()

    await with_input(mq, count=8)
    await mq.topics.create("out")
    mq.publish_nowait("missing", b"")
    totals = await mq.run(handle, "in", **ONCE)
    assert (totals.handled, totals.dead, len(await values_in(mq, "out"))) == (7, 1, 7)
    with pytest.raises(corgi.CorgiError, match="1 message of"):
        await mq.flush()


async def test_attempt_does_not_wait_for_a_held_receipt(mq):
    held = []

    async def handle(_):
        assert not any(receipt.done for receipt in held)
        held.append(mq.publish_nowait("missing", b""))

    await with_input(mq, count=3)
    assert (await mq.run(handle, "in", concurrency=1, **ONCE)).handled == 3
    await mq.flush()
    held.clear()
    with pytest.raises(corgi.CorgiError, match="3 messages of"):
        await mq.flush()


async def test_receipts_of_a_failed_attempt_are_not_raised_again(mq):
    async def handle(message):
        for receipt in [mq.publish_nowait("missing" if message.attempt == 1 else "out", b"") for _ in range(3)]:
            await receipt

    await with_input(mq)
    await mq.topics.create("out")
    assert (await mq.run(handle, "in", group="g", until_idle=True)).handled == 1
    await mq.flush()


async def test_task_that_outlives_its_attempt_publishes_for_the_client(mq):
    tasks = []

    async def later():
        await asyncio.sleep(5)
        mq.publish_nowait("missing", b"")

    await with_input(mq)
    assert (await mq.run(lambda _: tasks.append(asyncio.create_task(later())), "in", **ONCE)).handled == 1
    await tasks[0]
    with pytest.raises(corgi.CorgiError, match="1 message of"):
        await mq.flush()


async def test_step_is_stored_only_with_its_messages(mq, virtual_cluster):
    app, runs = corgi.App("shop", connection=corgi.connect(virtual_cluster.servers)), []

    async def announce() -> None:
        runs.append(None)
        mq.publish_nowait("missing" if len(runs) == 1 else "out", b"paid")

    @app.job()
    async def pay(job: corgi.Context) -> None:
        await job.step("announce", announce)
        await job.sleep("rest", "2m")

    await mq.topics.create("out")
    await pay.submit()
    await app.run(until_idle=True)
    assert (len(runs), await values_in(mq, "out")) == (2, [b"paid"])


async def test_flow_continues_as_new_only_with_its_messages(mq, virtual_cluster):
    app, runs = corgi.App("shop", connection=corgi.connect(virtual_cluster.servers)), []

    @app.job(continues=True)
    async def bill(month: int, job: corgi.Context) -> None:
        runs.append(month)
        mq.publish_nowait("missing" if len(runs) == 1 else "out", str(month))
        if month == 1:
            await job.continue_as_new(2)

    await mq.topics.create("out", partitions=1)
    await bill.submit(1)
    await app.run(until_idle=True)
    assert (runs, await values_in(mq, "out")) == ([1, 1, 2], [b"1", b"2"])


def test_synchronous_flush_and_close_raise(servers):
    mq = corgi.connect_sync(servers)
    for end in (mq.flush, mq.close):
        held = mq.publish_nowait("missing", b"")
        mq.publish_nowait("missing", b"")
        with pytest.raises(corgi.CorgiError, match="1 message of"):
            end()
        with pytest.raises(corgi.CorgiError, match="unknown-topic"):
            held.result()
    assert mq.closed


@pytest.mark.parametrize("client", ["the worker's", "another"])
def test_thread_fails_with_its_dropped_receipt(servers, name, client):
    with corgi.connect_sync(servers) as mq, corgi.connect_sync(servers) as other:
        mq.topics.create(name, kind="events")
        mq.publish_many(name, [(str(number), "") for number in range(20)])
        publisher = other if client == "another" else mq
        totals = mq.run(lambda _: publisher.publish_nowait("missing", b""), name, **ONCE)
    assert (totals.handled, totals.dead) == (0, 20)


async def test_database_commits_only_with_its_messages(servers, name, tmp_path):
    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    with closing(sqlite3.connect(tmp_path / "db")) as plain:
        plain.execute("CREATE TABLE attempts (number INTEGER)")

    def insert(connection, messages):
        attempt = messages[0].attempt
        connection.execute(sa.text("INSERT INTO attempts VALUES (:attempt)"), {"attempt": attempt})
        publisher.publish_nowait("missing" if attempt == 1 else f"{name}.out", b"")
        if attempt > 1:
            loop.call_soon_threadsafe(stop.set)

    engine = sa.create_engine(f"sqlite:///{tmp_path}/db")
    with corgi.connect_sync(servers) as publisher:
        async with corgi.connect(servers) as mq:
            for topic in (name, f"{name}.out"):
                await mq.topics.create(topic)
            await mq.publish(name, b"")
            await Database(engine).run(mq, insert, name, group="g", backoff="1ms", stop=stop)
    with engine.connect() as connection:
        assert connection.scalars(sa.text("SELECT number FROM attempts")).all() == [2]
    engine.dispose()
