"""The relay of a stored outbox: real databases, and a cluster in virtual time."""

import asyncio
import gc
import random
from contextlib import asynccontextmanager, suppress
from unittest.mock import AsyncMock

import pytest
import sqlalchemy as sa

import corgi
from corgi.base.topics.partitioners import partition_of
from corgi.client.job_ids import named
from corgi.client.publish.prepared import PreparedMessages
from corgi.client.results.outbox_jobs import OutboxValue
from corgi.contrib.jobs import Connection
from corgi.contrib.sqlalchemy import stored_outbox_table
from corgi.contrib.sqlalchemy.stored_table import StoredTable
from corgi.contrib.stored_outbox import journal, relay, statements
from corgi.contrib.stored_outbox.journal import Journal
from corgi.contrib.stored_outbox.relay import Relay
from corgi.contrib.stored_outbox.rows import ClaimPage, Lane, Position, columns_for, job_columns_for, value_columns_for
from corgi.contrib.stored_outbox.runs import Runs
from corgi.contrib.stored_outbox.statements import Statements
from databases.sql_servers import case
from effort import CAMPAIGN, cases
from waiting import eventually

pytestmark = pytest.mark.long

TABLE = stored_outbox_table(sa.MetaData())
DRIVERS = ("sqlite+pysqlite", "postgresql+psycopg", "mysql+pymysql")
JOURNAL = "corgi-outbox.shop"
METHODS = {"prepare": (PreparedMessages, "store"), "claim": (Journal, "claim"), "finish": (Runs, "finish")}
STEPS = ("before prepare", "before claim", "after claim", "before finish", "before delete")
FORGOTTEN_S = 150  # after which the cluster no longer knows how a batch has ended
every_database = pytest.mark.parametrize("driver", [case(name) for name in DRIVERS])


class Shop:
    def __init__(self, mq, url):
        self.mq = mq
        self.engine = sa.create_engine(url, isolation_level="AUTOCOMMIT")
        TABLE.create(self.engine)
        self.table = StoredTable(self.engine, TABLE, "shop")

    def execute(self, statement):
        with self.engine.connect() as connection:
            connection.execute(statement)

    def publish(self, *values, topic="orders", after_id=None, **options):
        """Insert messages whose key is their first letter."""
        for value in values:
            columns = columns_for("shop", topic, value, **{"key": value[0], **options})
            self.execute(sa.insert(TABLE).values(**columns, after_id=after_id))

    def rows(self):
        with self.engine.connect() as connection:
            return [row._asdict() for row in connection.execute(sa.select(TABLE))]

    def fail_over(self, rows):
        """Return to an earlier state of the table, as a replica that lags does."""
        self.execute(sa.delete(TABLE))
        for row in rows:
            self.execute(sa.insert(TABLE).values(row))

    async def transact(self, work):
        with self.engine.connect() as connection, self.table.begin(connection) as table:
            return work(table)

    async def status(self):
        return await self.transact(Statements.status)

    async def values(self, topic="orders"):
        return [message.value.decode() async for message in self.mq.replay(topic)]

    @asynccontextmanager
    async def relaying(self, transact=None):
        running = Relay(Connection(self.mq.servers, {}), transact or self.transact, "shop")
        yield running
        await running.close()

    async def flush(self):
        async with self.relaying():
            pass

    @asynccontextmanager
    async def stopped_at(self, step, *, dies=False):
        """Run a relay that stops at a step. It continues after the block, unless it dies."""
        reached, resumed = asyncio.Event(), asyncio.Event()
        when, name = step.split()

        async def stop(now):
            if now == when and not reached.is_set():
                reached.set()
                await resumed.wait()

        async def transact(work):
            if name == "delete" and name in getattr(work, "func", work).__code__.co_names:
                await stop("before")
            return await self.transact(work)

        async def stopping(*arguments):
            await stop("before")
            result = await original(*arguments)
            await stop("after")
            return result

        with pytest.MonkeyPatch.context() as patch:
            if name in METHODS:
                original = getattr(*METHODS[name])
                patch.setattr(*METHODS[name], stopping)
            async with self.relaying(transact) as running:
                await reached.wait()
                patch.undo()
                if dies:
                    await running.close()
                yield
                if not dies:
                    resumed.set()


@pytest.fixture
def driver():
    return DRIVERS[0]


@pytest.fixture
def shop(virtual_cluster, url):
    async def connect():
        mq = await corgi.connect(virtual_cluster.servers)
        await mq.topics.create("orders", partitions=1)
        return mq

    created = Shop(virtual_cluster.run(connect()), url)
    yield created
    created.engine.dispose()


@pytest.fixture
def forget(virtual_cluster):
    async def wait():
        await asyncio.sleep(1)
        virtual_cluster.leap(FORGOTTEN_S)
        await asyncio.sleep(5)

    return wait


@pytest.mark.parametrize("partitioner", ["crc32", "fnv1a"])
async def test_keys_follow_the_partitioner_of_their_topic(shop, partitioner):
    await shop.mq.topics.create("jobs", partitions=3, partitioner=partitioner)
    values = [f"{key}{number}" for number in range(3) for key in "abcdefgh"]
    shop.publish(*values, topic="jobs")
    shop.publish("z", topic="jobs", partition=2)
    await shop.flush()
    stored = [message async for message in shop.mq.replay("jobs")]
    expected = {key.encode(): partition_of(key.encode(), 3, partitioner) for key in "abcdefgh"} | {b"z": 2}
    assert {(message.key, message.partition) for message in stored} == set(expected.items())
    by_key = sorted(stored, key=lambda message: message.key)
    assert [message.value.decode() for message in by_key] == [*sorted(values), "z"]


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize(
    ("driver", "dies"),
    [case(name, False) for name in DRIVERS] + [case(name, True) for name in DRIVERS[: 3 if CAMPAIGN else 1]],
)
async def test_relay_that_stops_repeats_and_loses_nothing(shop, forget, step, dies):
    shop.publish("a1", "a2")
    async with shop.stopped_at(step, dies=dies):
        shop.publish("a3")
        await forget()
        async with shop.relaying():
            await asyncio.sleep(25)
            assert await shop.values() == ["a1", "a2", "a3"]
            assert await shop.mq.transactions() == []
        await forget()
        shop.publish("a4", "a5")
    await shop.flush()
    assert await shop.values() == ["a1", "a2", "a3", "a4", "a5"]
    assert ((await shop.status()).unsent, await shop.mq.transactions()) == (0, [])


@every_database
@pytest.mark.parametrize(("step", "abandoned"), [("before claim", True), ("after claim", False)])
async def test_check_fences_a_paused_relay(shop, forget, step, abandoned):
    shop.publish("a1", "a2")
    async with shop.stopped_at(step):
        await asyncio.sleep(15)
        assert len(await shop.mq.transactions()) == (0 if abandoned else 1)
        await forget()
    await shop.flush()
    assert await shop.values() == ["a1", "a2"]


async def test_check_leaves_the_batch_of_another_table(shop):
    await shop.mq.prepare("orders", "other", producer="shop", id="other-99-0-run", check_after="1s")
    async with shop.relaying():
        await asyncio.sleep(5)
    assert len(await shop.mq.transactions()) == 1


@every_database
@pytest.mark.parametrize("relay_has_run", [False, True])
async def test_rows_that_reappear_are_not_sent_again(shop, forget, relay_has_run):
    shop.publish("a1")
    if relay_has_run:
        await shop.flush()
    shop.publish("a2", "b1")
    replica = shop.rows()
    shop.publish("lost")
    lost_id = max(row["id"] for row in shop.rows())
    await shop.flush()
    await forget()
    shop.fail_over(replica)
    shop.execute(sa.insert(TABLE).values(id=lost_id, **columns_for("shop", "orders", "with a reused ID")))
    await shop.flush()
    assert await shop.values() == ["a1", "a2", "b1", "lost", "with a reused ID"]
    assert ((await shop.status()).unsent, await shop.mq.transactions()) == (0, [])


@pytest.mark.parametrize("step", STEPS)
@pytest.mark.parametrize("dies", [False, True])
@pytest.mark.parametrize("is_brief", [False, True])
async def test_failover_at_each_step_repeats_and_loses_nothing(shop, forget, step, dies, is_brief):
    shop.publish("a1")
    await shop.flush()
    shop.publish("a2", "a3")
    replica = shop.rows()
    async with shop.stopped_at(step, dies=dies):
        shop.fail_over(replica)
        shop.publish("a4")
        if is_brief:
            await shop.flush()
        else:
            await forget()
    async with shop.relaying():
        await asyncio.sleep(25)
    assert await shop.values() == ["a1", "a2", "a3", "a4"]
    assert ((await shop.status()).unsent, await shop.mq.transactions()) == (0, [])


@pytest.mark.parametrize("seed", range(cases(3)))
async def test_racing_relays_survive_repeated_failovers(shop, monkeypatch, seed):
    async def slow(work):
        await asyncio.sleep(chance.choice((0, 0, 0.01, 0.1, 12)) * chance.random() ** 4)
        return await shop.transact(work)

    chance = random.Random(seed)
    monkeypatch.setattr(relay, "RUN_ROWS_MAX", 3)
    monkeypatch.setattr(journal, "CACHED_MAX", 2)
    monkeypatch.setattr(journal, "PAGE_MAX", 2)
    await shop.mq.topics.create("wide", partitions=2)
    wanted = [f"{key}{number}" for key in "abcd" for number in range(8)]
    async with shop.relaying(slow), shop.relaying(slow), shop.relaying(slow):
        for number in range(8):
            shop.publish(*wanted[number::8], topic="wide")
            replica = shop.rows()
            await asyncio.sleep(chance.choice((0.02, 0.2, 2)))
            shop.fail_over(replica)
        await asyncio.sleep(60)
    await shop.flush()
    assert sorted(await shop.values("wide"), key=lambda value: value[0]) == wanted


@pytest.mark.parametrize("step", STEPS)
async def test_deleted_journal_repeats_and_loses_nothing(shop, step):
    shop.publish("a1", "a2")
    async with shop.stopped_at(step):
        await shop.mq.topics.delete(JOURNAL)
        shop.publish("a3")
        await shop.transact(Statements.confirm)
        await shop.flush()
    async with shop.relaying():
        await asyncio.sleep(25)
    assert await shop.values() == ["a1", "a2", "a3"]
    assert ((await shop.status()).unsent, await shop.mq.transactions()) == (0, [])


async def test_second_restore_finds_its_claimed_row_sent(shop, forget):
    shop.publish("a1")
    await shop.flush()
    early = shop.rows()
    shop.publish("a2")
    late = shop.rows()
    async with shop.stopped_at("before finish", dies=True):
        shop.fail_over(early)
    async with shop.relaying():
        await asyncio.sleep(25)
    await forget()
    shop.fail_over(late)
    await shop.flush()
    assert await shop.values() == ["a1", "a2"]


@pytest.mark.parametrize("loss", ["expired", "expired before any send", "deleted"])
async def test_restore_without_the_journal_waits_for_the_operator(shop, forget, loss):
    if loss != "expired before any send":
        shop.publish("a1")
        await shop.flush()
    shop.publish("a2")
    backup = shop.rows()
    await shop.flush()
    sent = await shop.values()
    if loss == "deleted":
        await shop.mq.topics.delete(JOURNAL)
    else:
        await shop.mq.topics.alter(JOURNAL, retention_ms=60_000)
    await forget()
    shop.fail_over(backup)
    await shop.flush()
    [error] = (await shop.status()).errors.values()
    assert ("confirm" in error, await shop.values()) == (True, sent)
    await shop.transact(Statements.confirm)
    await shop.flush()
    assert await shop.values() == [*sent, "a2"]
    assert {row["token"] for row in shop.rows()} == {0}, "a confirmation is used up"


@pytest.mark.parametrize("is_restored", [False, True])
async def test_running_relay_follows_a_new_journal_unless_the_table_went_back(shop, forget, is_restored):
    async with shop.relaying() as running:
        shop.publish("a1")
        await running.flush()
        shop.publish("a2")
        backup = shop.rows()
        await running.flush()
        await shop.mq.topics.delete(JOURNAL)
        await forget()
        if is_restored:
            shop.fail_over(backup)
        shop.publish("a3")
        await asyncio.sleep(25)
    assert await shop.values() == ["a1", "a2", "a3"][: 2 if is_restored else 3]


async def test_idle_relay_reports_no_gap_that_the_table_has_passed(shop, forget):
    shop.publish("a1")
    async with shop.relaying() as idle:
        await idle.flush()
        await shop.mq.topics.alter(JOURNAL, retention_ms=60_000)
        await asyncio.sleep(10)
        shop.publish("a2")
        await shop.flush()
        await forget()
        shop.publish("a3")
    assert await shop.values() == ["a1", "a2", "a3"]


async def test_journal_ignores_the_default_retention(shop):
    await shop.mq.nodes.configure(retention_ms=60_000)
    shop.publish("a1")
    await shop.flush()
    config = (await shop.mq.topics.describe(JOURNAL)).config
    assert (config.get("retention_ms", "-1"), config["retention_bytes"]) == ("-1", str(journal.RETENTION_BYTES))


@pytest.mark.parametrize("after_first_send", [False, True])
async def test_journal_that_refuses_holds_no_rows_and_few_batches(shop, after_first_send):
    await shop.mq.topics.create(JOURNAL)
    async with shop.relaying() as running:
        if after_first_send:
            shop.publish("a0")
            await running.flush()
        await shop.mq.topics.alter(JOURNAL, cleanup="compact")
        shop.publish("a1", "b1")
        await asyncio.sleep(5)
        assert (await shop.status()).refused == 2
        assert len(await shop.mq.transactions()) == after_first_send
        assert [row for row in shop.rows() if row["held_slot"] is not None] == []


@pytest.mark.parametrize("driver", [case("mysql+pymysql")])
async def test_mysql_ends_the_transaction_of_a_paused_relay(shop, monkeypatch):
    def wait_timeout_s():
        with shop.engine.connect() as connection:
            return connection.scalar(sa.text("SELECT @@session.wait_timeout"))

    before = wait_timeout_s()
    shop.publish("a1")
    await shop.flush()
    assert wait_timeout_s() == before
    shop.publish("a2")
    with shop.engine.connect() as paused, suppress(sa.exc.OperationalError), shop.table.begin(paused) as table:
        with monkeypatch.context() as patch:
            patch.setattr(statements, "PAUSE_S_MAX", 1)
            table.apply(ClaimPage(Position(), Position(), []), "", (), None)
        await shop.flush()
    assert await shop.values() == ["a1", "a2"]


async def test_sending_never_searches_the_whole_backlog_for_a_mark(shop):
    queries = []
    sa.event.listen(shop.engine, "before_cursor_execute", lambda _connection, _cursor, query, *_: queries.append(query))
    shop.publish("a1")
    await shop.flush()
    searches = [query for query in queries if query.startswith(f"SELECT 1 FROM {TABLE.name} WHERE run_id")]
    assert searches
    assert all("id IN" in query for query in searches)


async def test_foreign_message_in_the_journal_is_ignored(shop):
    shop.publish("a1")
    async with shop.stopped_at("before claim"):
        await shop.mq.publish(JOURNAL, "hello")
    assert await shop.values() == ["a1"]


async def test_run_has_a_limit_of_bytes(shop, monkeypatch):
    monkeypatch.setattr(statements, "RUN_BYTES_MAX", 7)
    shop.publish("a1", "a2", "a3", "a long one")
    assert len((await shop.transact(lambda table: table.next_run(Lane("orders", 1, 0), 9))).rows) == 2
    await shop.flush()
    assert await shop.values() == ["a1", "a2", "a3", "a long one"]


async def test_relay_starts_during_an_outage_and_survives_another(shop, virtual_cluster, forget):
    [node] = virtual_cluster.nodes.members
    virtual_cluster.cut_off(node)
    async with shop.relaying():
        for value in ("a1", "a2"):
            virtual_cluster.cut_off(node)
            shop.publish(value)
            await forget()
            status = await shop.status()
            assert (status.unsent, status.refused) == (1, 0)
            virtual_cluster.heal()
            await asyncio.sleep(15)
        assert await shop.values() == ["a1", "a2"]


@pytest.mark.virtual_cluster(nodes=3)
async def test_three_relays_keep_the_order_through_a_failover(shop, virtual_cluster, monkeypatch):
    monkeypatch.setattr(relay, "RUN_ROWS_MAX", 2)
    topic = await shop.mq.topics.create("jobs", partitions=3, queues=True)  # which checks each key's partition
    wanted = [f"{key}{number}" for key in "abcd" for number in range(10)]
    async with shop.relaying() as first, shop.relaying(), shop.relaying():
        for number in range(10):
            shop.publish(*wanted[number::10], topic="jobs")
            await asyncio.sleep(0.01)
            if number == 5:
                virtual_cluster.nodes.kill(topic.partitions[0].leader)
        await first.flush()
    assert sorted(await shop.values("jobs"), key=lambda value: value[0]) == wanted


@every_database
async def test_refused_message_holds_back_only_its_key(shop, forget):
    await shop.mq.topics.alter("orders", max_batch_bytes=2_000)
    large = "a" * 70_000
    shop.publish("a1", large, "a3", "b1")
    async with shop.relaying() as running:
        await running.flush()
        status = await shop.status()
        assert (await shop.values(), status.unsent, status.refused) == (["a1", "b1"], 2, 1)
        assert "2000" in status.errors[2]
        await shop.mq.topics.alter("orders", max_batch_bytes=100_000)
        await forget()
        assert await shop.values() == ["a1", "b1", large, "a3"]


@pytest.mark.parametrize("options", [{"partition": 1}, {"priority": 3}, {"key": None}], ids=str)
async def test_invalid_message_stays_in_its_row(shop, options):
    await shop.mq.topics.create("jobs", partitions=1, queues=True, priorities=2, keyless=False)
    shop.publish("a1", topic="jobs", **options)
    shop.publish("b1", topic="jobs")
    await shop.flush()
    assert (await shop.values("jobs"), list((await shop.status()).errors)) == (["b1"], [1])


@every_database
async def test_missing_topic_delays_only_its_rows_and_their_dependents(shop, monkeypatch):
    monkeypatch.setattr(statements, "RUN_ROWS_MAX", 1)
    shop.publish("a1", "a2", topic="Orders")
    shop.publish("dependent", after_id=1)
    shop.publish("a3")
    async with shop.relaying() as running:
        await running.flush()
        assert (await shop.values(), (await shop.status()).refused) == (["a3"], 2)
        await shop.mq.topics.create("Orders")
        await asyncio.sleep(10)
        assert (await shop.values("Orders"), await shop.values()) == (["a1", "a2"], ["a3", "dependent"])


async def test_stalled_partition_delays_no_other(shop, monkeypatch):
    store, attempts = PreparedMessages.store, []

    async def stalling(self, draft, *arguments):
        attempts.append(draft.partition)
        await asyncio.sleep(0 if draft.partition else 8)
        return await store(self, draft, *arguments)

    monkeypatch.setattr(PreparedMessages, "store", stalling)
    monkeypatch.setattr(statements, "RUN_ROWS_MAX", 1)
    await shop.mq.topics.create("wide", partitions=2)
    shop.publish("a1", "a2", topic="wide", partition=0)
    shop.publish("b1", topic="wide", partition=1)
    async with shop.relaying():
        await asyncio.sleep(5)
        assert await shop.values("wide") == ["b1"]
    assert attempts == [0, 1]


async def test_batch_that_an_operator_rolls_back_is_sent_again(shop):
    shop.publish("a1")
    async with shop.stopped_at("before finish"):
        await shop.mq.settle((await shop.mq.transactions())[0], commit=False)
    assert await shop.values() == ["a1"]


@pytest.mark.parametrize("replaced", ["topic", "cluster"])
async def test_batch_with_an_unknown_outcome_waits_for_the_operator(shop, replaced):
    shop.publish("a1")
    async with shop.stopped_at("before finish", dies=True):
        if replaced == "topic":
            await shop.mq.topics.delete("orders")
            await shop.mq.topics.create("orders", partitions=1)
        else:
            shop.execute(sa.update(TABLE).where(TABLE.c.id == 1).values(origin="another", run_id="lost"))
    shop.publish("a2", "b1")
    await shop.flush()
    assert "run_id" in (await shop.status()).errors[1]
    shop.execute(sa.update(TABLE).values(run_id=None))
    await shop.flush()
    assert await shop.values() == ["b1", "a1", "a2"]


async def test_running_relay_follows_a_recreated_topic(shop):
    shop.publish("a1")
    async with shop.relaying() as running:
        await running.flush()
        await shop.mq.topics.delete("orders")
        await shop.mq.topics.create("orders", partitions=3)
        shop.publish("a2")
        assert await eventually(shop.values) == ["a2"]


async def test_many_refused_messages_starve_no_other(shop, monkeypatch):
    async def slow(work):
        await asyncio.sleep(0.05)
        return await shop.transact(work)

    monkeypatch.setattr(relay, "RELEASE_S", 2)  # less than it takes to try them all
    shop.publish(*["refused"] * 40, key=None, partition=1)
    shop.publish("a1")
    async with shop.relaying(slow):
        await asyncio.sleep(30)
        assert await shop.values() == ["a1"]
        shop.execute(sa.update(TABLE).where(TABLE.c.id == 40).values(partition_number=0))
        await asyncio.sleep(30)
        assert await shop.values() == ["a1", "refused"]


@pytest.mark.parametrize("driver", [case("mysql+pymysql")])
async def test_names_keep_their_case_in_the_collation_of_django(shop):
    shop.execute(sa.text(f"ALTER TABLE {TABLE.name} CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_general_ci"))
    await shop.mq.topics.create("Orders", partitions=1)
    shop.publish("a1")
    shop.publish("a2", topic="Orders")
    shop.execute(sa.insert(TABLE).values(columns_for("Shop", "orders", "of another producer")))
    await shop.flush()
    assert (await shop.values(), await shop.values("Orders")) == (["a1"], ["a2"])


async def test_refused_message_holds_back_its_key_with_a_named_partition(shop):
    await shop.mq.topics.alter("orders", max_batch_bytes=2_000)
    shop.publish("a" * 3_000)
    shop.publish("a2", partition=0)
    await shop.flush()
    assert await shop.values() == []


def test_transaction_that_outlasts_its_caller_fails_silently(monkeypatch, caplog):
    """The loop is a real one, because the virtual loop keeps its tasks from being collected."""
    monkeypatch.setattr(relay, "CLOSE_S", 0.01)

    async def close_during_a_transaction():
        started, closed = asyncio.Event(), asyncio.Event()

        async def fail_late(_work):
            started.set()
            await closed.wait()
            raise ConnectionError

        running = Relay(AsyncMock(), fail_late, "shop")
        await started.wait()
        await running.close()
        closed.set()
        await asyncio.sleep(0)

    asyncio.run(close_during_a_transaction())
    gc.collect()
    assert "never retrieved" not in caplog.text


@every_database
async def test_value_without_a_job_is_held_beside_one_that_is_sent(shop):
    await shop.mq.topics.create("jobs", kind="tasks")
    for name in ("order", "nobody"):
        shop.execute(
            sa.insert(TABLE).values(value_columns_for("shop", OutboxValue.of(named("jobs", name), "paid", 1, None)))
        )
    shop.execute(sa.insert(TABLE).values(job_columns_for("shop", "jobs", b"", name="order")[1]))
    await shop.flush()
    status = await shop.status()
    assert (status.unsent, ["name=nobody" in error for error in status.errors.values()]) == (1, [True])
