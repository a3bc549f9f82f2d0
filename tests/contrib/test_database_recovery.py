"""Offsets in a database after the cluster was restored or recovered, and uses its offsets again."""

import asyncio
import re
import shutil
import sys

import pytest
import sqlalchemy as sa
from tests.mirror.mirror_fixture import MirrorFixture
from tests.server.founding_support import FixedCommandCluster

import corgi
from corgi import CorgiError
from corgi.client.core.routing import Routing
from corgi.contrib.sqlalchemy import Database
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


async def command(*words):
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "corgi", *words)
    assert await process.wait() == 0


async def publish(servers, topic, *values):
    async with corgi.connect(servers, request_timeout=PATIENCE_S) as mq:
        await mq.topics.create(topic, partitions=1, exist_ok=True)
        for value in values:
            await mq.publish(topic, value)


async def handle(servers, database, topic, *, last, start="earliest"):
    """Return the values that a run handles, up to ``last``."""
    stop, loop, values = asyncio.Event(), asyncio.get_running_loop(), []

    def note(_connection, messages):
        values.extend(message.value for message in messages)
        if last in values:
            loop.call_soon_threadsafe(stop.set)

    async with asyncio.timeout(PATIENCE_S), corgi.connect(servers, request_timeout=PATIENCE_S) as mq:
        await database.run(mq, note, topic, group=topic, start=start, stop=stop)
    return values


async def force_commit(servers, database, topic):
    """Leave the mark of a forced commit at the topic's first message."""

    def commit_and_fail(connection, _messages):
        connection.connection.dbapi_connection.commit()
        raise ValueError("bad")

    async with corgi.connect(servers, request_timeout=PATIENCE_S) as mq:
        with pytest.raises(CorgiError, match="only partly written"):
            await database.run(mq, commit_and_fail, topic, group=topic, start="earliest")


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
        for _ in range(4):  # the database gets a higher owner epoch than the survivor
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


async def test_restored_cluster_continues_from_the_offsets_of_the_original(tmp_path, engine):
    database, backup, topics = Database(engine), tmp_path / "backup", ("idle", "refused", "set", "given")
    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        servers, config = cluster.native, cluster.node(1).config
        for topic in topics:
            await publish(servers, topic, b"kept")
            await handle(servers, database, topic, last=b"kept")
            await publish(servers, topic, b"backlog")
        await publish(servers, "forced", b"partly written")
        await force_commit(servers, database, "forced")
        await command("backup", str(backup), "--cluster", servers)
        for topic in topics[1:]:
            await publish(servers, topic, b"lost")
            await handle(servers, database, topic, last=b"lost")
        cluster.down(1)
        cluster.wipe(1)
        config.write_text(config.read_text().replace(cluster.cluster_id, "ab" * 16))
        await command("backup", "restore", str(backup), "--config", str(config))
        await cluster.up(1)
        for topic in topics:
            await publish(servers, topic, b"new")

        assert await handle(servers, database, "idle", last=b"new", start="latest") == [b"backlog", b"new"]
        with pytest.raises(CorgiError, match="only partly written"):
            await handle(servers, database, "forced", last=b"partly written")
        assert await handle(servers, database, "given", last=b"new", start={0: 2}) == [b"new"]
        with pytest.raises(CorgiError, match="set_offset") as refusal:
            await handle(servers, database, "refused", last=b"new")
        assert refusal.value.code == "cluster-replaced"
        for topic in ("refused", "set"):
            database.set_offset(topic, topic, 0, 2)
            assert await handle(servers, database, topic, last=b"new") == [b"new"]


async def restore(cluster, backup, cluster_id):
    config = cluster.node(1).config
    await command("backup", str(backup), "--cluster", cluster.native)
    cluster.down(1)
    cluster.wipe(1)
    config.write_text(re.sub(r'cluster_id = "\w+"', f'cluster_id = "{cluster_id * 16}"', config.read_text()))
    await command("backup", "restore", str(backup), "--config", str(config))
    await cluster.up(1)


async def test_restore_keeps_a_later_dead_letter_of_a_passed_message(tmp_path, engine):
    database, backup = Database(engine), tmp_path / "backup"

    async def letters():
        async with corgi.connect(servers, request_timeout=PATIENCE_S) as mq:
            return [letter.value async for letter in mq.dead_letters("t", group="t").unresolved()]

    def fail(_connection, _messages):
        raise ValueError("bad")

    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        servers, config = cluster.native, cluster.node(1).config
        await publish(servers, "t", b"kept")
        await handle(servers, database, "t", last=b"kept")
        await publish(servers, "t", b"bad")
        await command("backup", str(backup), "--cluster", servers)
        async with corgi.connect(servers, request_timeout=PATIENCE_S) as mq:
            stop = asyncio.Event()
            run = asyncio.create_task(database.run(mq, fail, "t", group="t", attempts=1, stop=stop))
            await mq.publish("t", b"bad, and lost")
            await eventually(lambda: database.checkpoints("t")[0].next_offset == 3)
            stop.set()
            await run
        cluster.down(1)
        cluster.wipe(1)
        config.write_text(config.read_text().replace(cluster.cluster_id, "ab" * 16))
        await command("backup", "restore", str(backup), "--config", str(config))
        await cluster.up(1)
        await publish(servers, "t", b"new")

        with pytest.raises(CorgiError, match="set_offset"):
            await handle(servers, database, "t", last=b"new")
        database.set_offset("t", "t", 0, 3)  # past "new", which has the offset of a lost letter
        await publish(servers, "t", b"next")
        assert await handle(servers, database, "t", last=b"next") == [b"next"]
        assert await letters() == [b"bad"]
        await publish(servers, "t", b"last")
        assert await handle(servers, database, "t", last=b"last") == [b"last"]
        assert await letters() == [b"bad"]


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
async def test_forced_commit_stops_the_run_in_a_cluster_that_continues_its_topic(engine):
    database = Database(engine)
    async with Broker(groups=1) as source, Broker(groups=1) as standby, Broker(groups=1) as unrelated:
        await publish(source.servers, "t", b"partly written", b"next")
        await force_commit(source.servers, database, "t")
        await promote(source, standby, "t")
        with pytest.raises(CorgiError, match="only partly written"):
            await handle(standby.servers, database, "t", last=b"next")
        await publish(unrelated.servers, "t", b"other")
        assert await handle(unrelated.servers, database, "t", last=b"other") == [b"other"]
        database.set_offset("t", "t", 0, 1)
        assert await handle(standby.servers, database, "t", last=b"next") == [b"next"]


async def recreate(servers, topic, *values):
    async with corgi.connect(servers, request_timeout=PATIENCE_S) as mq:
        await mq.topics.delete(topic)
    await publish(servers, topic, *values)


async def test_restored_topic_inherits_only_its_own_offset(tmp_path, engine):
    database = Database(engine)
    async with FixedCommandCluster(tmp_path / "cluster", nodes=1) as cluster:
        servers = cluster.native
        for topic in ("before", "after", "twice"):
            await publish(servers, topic, b"old", b"older")
            await handle(servers, database, topic, last=b"older")
        await recreate(servers, "before", b"handled")
        await handle(servers, database, "before", last=b"handled")
        await restore(cluster, tmp_path / "first", "ab")

        await publish(servers, "before", b"new")
        assert await handle(servers, database, "before", last=b"new") == [b"new"]
        database.set_offset("after", "after", 0, 2)
        await recreate(servers, "after", b"1", b"2", b"3")
        assert await handle(servers, database, "after", last=b"3") == [b"1", b"2", b"3"]

        await publish(servers, "twice", b"kept", b"lost")
        await handle(servers, database, "twice", last=b"lost")
        with engine.begin() as connection:  # the database is restored too
            rows = database.table.update().filter_by(cluster="ab" * 16, topic="twice")
            connection.execute(rows.values(next_offset=3))
        await restore(cluster, tmp_path / "second", "cd")
        with pytest.raises(CorgiError, match=r"offsets \[2, 3\]"):
            await handle(servers, database, "twice", last=b"lost")
        database.set_offset("twice", "twice", 0, 3)
        assert await handle(servers, database, "twice", last=b"lost") == [b"lost"]


@pytest.mark.parametrize("is_standby", [True, False])
async def test_only_a_promoted_topic_inherits_the_offset_of_another_cluster(engine, is_standby):
    database = Database(engine)
    async with Broker(groups=1) as first, Broker(groups=1) as second:
        await publish(first.servers, "t", b"of a", b"deleted", b"topic")
        await handle(first.servers, database, "t", last=b"topic")
        await recreate(first.servers, "t", b"handled")
        await handle(first.servers, database, "t", last=b"handled")
        if is_standby:
            await promote(first, second, "t")
        else:
            await publish(second.servers, "t", b"other")
        await publish(second.servers, "t", b"new")
        expected = [b"new"] if is_standby else [b"other", b"new"]
        assert await handle(second.servers, database, "t", last=b"new") == expected


async def test_promoted_topic_inherits_nothing_from_a_deleted_one(engine):
    database = Database(engine)
    async with Broker(groups=1) as first, Broker(groups=1) as second:
        await publish(first.servers, "t", b"old")
        await handle(first.servers, database, "t", last=b"old")
        database.set_offset("t", "t", 0, 1)
        await recreate(first.servers, "t", b"1", b"2")
        await promote(first, second, "t")
        assert await handle(second.servers, database, "t", last=b"2") == [b"1", b"2"]


async def promote(source, standby, topic):
    async with corgi.connect(source.servers) as first, corgi.connect(standby.servers) as second:
        world = MirrorFixture([source, standby], [first, second], native=True)
        async with world.mirror(topic):
            await world.caught_up(topic)
            await world.promote()


@pytest.fixture
def resettable(monkeypatch):
    """Let a reset stand in for a committed offset that lags behind the database's."""
    monkeypatch.setattr("corgi.client.consume.handlers.database_source.DATABASE_NOTE", "")


@pytest.mark.parametrize("engine", ["sqlite"], indirect=True)
@pytest.mark.parametrize("copied", ["t", "t.*"])
async def test_promoted_standby_has_each_dead_letter_once(engine, copied, resettable):
    """A mirror copies committed offsets later than messages."""
    database, stop = Database(engine), asyncio.Event()
    database.create_table()

    def fail(_connection, _messages):
        raise ValueError("bad")

    async with Broker(groups=1) as source, Broker(groups=1) as standby:
        await publish(source.servers, "first")  # so that the copy has another topic ID
        await publish(source.servers, "t", b"bad")
        async with corgi.connect(source.servers) as first, corgi.connect(standby.servers) as second:
            run = asyncio.create_task(
                database.run(first, fail, "t", group="t", start="earliest", attempts=1, stop=stop)
            )
            await eventually(lambda: [one.next_offset for one in database.checkpoints("t")] == [1])
            stop.set()
            await run
            await first.groups.reset("t", "t", "earliest")
            world = MirrorFixture([source, standby], [first, second], native=True)
            async with world.mirror(copied):
                await world.caught_up("t")
                await world.caught_up("t" if copied == "t" else "t.dead.t")
                await world.promote()
            await publish(standby.servers, "t", b"new")
            with pytest.raises(CorgiError, match="set_offset"):
                await handle(standby.servers, database, "t", last=b"new")
            database.set_offset("t", "t", 0, 1)
            assert await handle(standby.servers, database, "t", last=b"new") == [b"new"]
            assert [letter.value async for letter in second.replay("t.dead.t")] == [b"bad"]


async def test_promoted_topic_refuses_an_offset_that_was_set_for_an_unrelated_cluster(engine):
    database = Database(engine)
    async with Broker(groups=1) as unrelated, Broker(groups=1) as source, Broker(groups=1) as standby:
        await publish(unrelated.servers, "t", b"other")
        await handle(unrelated.servers, database, "t", last=b"other")
        database.set_offset("t", "t", 0, 1)
        await publish(source.servers, "t", b"1", b"2")
        await promote(source, standby, "t")
        with pytest.raises(CorgiError, match="set_offset"):
            await handle(standby.servers, database, "t", last=b"2")
        database.set_offset("t", "t", 0, 0)
        assert await handle(standby.servers, database, "t", last=b"2") == [b"1", b"2"]


async def test_standby_of_an_unused_standby_continues_from_the_first_cluster(engine):
    database = Database(engine)
    async with Broker(groups=1) as first, Broker(groups=1) as second, Broker(groups=1) as third:
        await publish(first.servers, "t", b"handled")
        await handle(first.servers, database, "t", last=b"handled")
        await publish(first.servers, "t", b"backlog")
        await promote(first, second, "t")
        await promote(second, third, "t")
        assert await handle(third.servers, database, "t", last=b"backlog", start="latest") == [b"backlog"]


async def test_offset_ahead_of_the_committed_one_is_accepted_only_in_its_history(
    servers, name, engine, monkeypatch, resettable
):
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
