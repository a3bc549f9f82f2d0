"""Offsets in a database after the cluster was restored or recovered, and uses its offsets again."""

import asyncio
import shutil

import pytest
import sqlalchemy as sa
from tests.server.founding_support import FixedCommandCluster

import corgi
from corgi import CorgiError
from corgi.client.core.routing import Routing
from corgi.contrib.sqlalchemy import Database
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


async def publish(servers, topic, *values):
    async with corgi.connect(servers, request_timeout=PATIENCE_S) as mq:
        await mq.topics.create(topic, partitions=1, exist_ok=True)
        for value in values:
            await mq.publish(topic, value)


async def handle(servers, database, topic, *, last):
    """Return the values that a run handles, up to ``last``."""
    stop, loop, values = asyncio.Event(), asyncio.get_running_loop(), []

    def note(_connection, messages):
        values.extend(message.value for message in messages)
        if last in values:
            loop.call_soon_threadsafe(stop.set)

    async with asyncio.timeout(PATIENCE_S), corgi.connect(servers, request_timeout=PATIENCE_S) as mq:
        await database.run(mq, note, topic, group=topic, start="earliest", stop=stop)
    return values


async def test_offset_of_lost_messages_is_refused_until_it_is_set(tmp_path, engine):
    database, survivor = Database(engine), tmp_path / "survivor"
    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        servers = cluster.native
        for topic in ("busy", "idle"):
            await publish(servers, topic, b"kept")
            await handle(servers, database, topic, last=b"kept")
        cluster.down(1)
        shutil.copytree(cluster.node(1).folder, survivor)
        await cluster.up(1)
        await publish(servers, "busy", b"lost")
        await handle(servers, database, "busy", last=b"lost")
        cluster.down(1)
        cluster.wipe(1)
        code, _, messages = await cluster.recover(1, "--from", survivor, "--accept-loss")
        assert code == 0, messages
        await cluster.up(1)
        for topic in ("busy", "idle"):
            await publish(servers, topic, b"first", b"second")

        for _ in range(2):
            with pytest.raises(CorgiError, match="set_offset") as refusal:
                await handle(servers, database, "busy", last=b"second")
            assert refusal.value.code == "cluster-replaced"
        database.set_offset("busy", "busy", 0, 1)
        for topic in ("busy", "idle"):
            assert await handle(servers, database, topic, last=b"second") == [b"first", b"second"]


async def test_offset_ahead_of_the_committed_one_is_accepted_only_in_its_history(servers, name, engine, monkeypatch):
    database = Database(engine)

    async def continue_ahead(value):
        async with corgi.connect(servers) as mq:
            await mq.groups.reset(name, name, "earliest")
        await publish(servers, name, value)
        return await handle(servers, database, name, last=value)

    await publish(servers, name, b"first")
    await handle(servers, database, name, last=b"first")
    assert await continue_ahead(b"second") == [b"second"]
    monkeypatch.setattr(Routing, "history", "another")
    with pytest.raises(CorgiError, match="restored or recovered"):
        await continue_ahead(b"third")


async def test_user_who_may_not_create_tables_runs_with_a_warning(servers, name, engine, caplog):
    database = Database(engine)
    database.table.create(engine)

    @sa.event.listens_for(engine, "before_cursor_execute")
    def deny(_connection, _cursor, statement, *_):
        if "CREATE TABLE" in statement:
            raise sa.exc.ProgrammingError(statement, None, PermissionError("permission denied"))

    await publish(servers, name, b"value")
    assert await handle(servers, database, name, last=b"value") == [b"value"]
    assert "corgi_checkpoints_history" in caplog.text
    assert database.set_offset(name, name, 0, 0) == 1
