"""The relay of an outbox, in virtual time, with a table in memory."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import corgi
from corgi._internal import prepared_messages_of
from corgi.contrib.outbox import lanes, messages, relay
from corgi.contrib.outbox.relay import Relay
from corgi.contrib.outbox.rows import row_for

pytestmark = pytest.mark.long


class MemoryTable:
    """``rows`` are committed, and the IDs in ``open`` belong to transactions that have not ended."""

    def __init__(self):
        self.rows = []
        self.open = set()
        self.is_down = False

    async def oldest(self, _producer, limit):
        self._check()
        return self.rows[:limit]

    async def delete(self, message_ids):
        self._check()
        self.rows = [row for row in self.rows if row.message_id not in message_ids]

    async def is_abandoned(self, message_id):
        self._check()
        return message_id not in self.open | {row.message_id for row in self.rows}

    def _check(self):
        if self.is_down:
            raise OSError("the database is down")


@pytest.fixture
def mq(virtual_cluster):
    async def connect():
        client = await corgi.connect(virtual_cluster.servers)
        await client.topics.create("orders", partitions=1)
        return client

    return virtual_cluster.run(connect())


@pytest.fixture
def table():
    return MemoryTable()


async def prepare(mq, value, *, topic="orders", key=None):
    draft = await prepared_messages_of(mq).draft(topic, value, key=key)
    row = row_for(mq, draft, "identity", "shop")
    await messages.prepare(mq, draft, row)
    return row


@asynccontextmanager
async def relaying(mq, table):
    async with corgi.connect(mq.servers) as client:
        running = Relay(client, table, "shop")
        task = asyncio.create_task(running.run())
        yield
        running.finish()
        await task


async def values(mq, topic="orders"):
    return [message.value async for message in mq.replay(topic)]


async def test_only_committed_transactions_send(mq, table):
    slow, _rolled_back = await prepare(mq, b"slow"), await prepare(mq, b"rolled back")
    table.open.add(slow.message_id)
    async with relaying(mq, table):
        await asyncio.sleep(35)
        assert [one.id for one in await mq.transactions()] == [slow.message_id]
        table.rows.append(slow)
    assert (await values(mq), table.rows, await mq.transactions()) == ([b"slow"], [], [])


@pytest.mark.virtual_cluster(nodes=3)
async def test_several_relays_send_each_message_once_and_in_order(mq, table, virtual_cluster, monkeypatch):
    monkeypatch.setattr(relay, "PAGE_ROWS", 7)
    wanted = [b"%d" % number for number in range(30)]
    table.rows = [await prepare(mq, value, key="ada") for value in wanted]
    leader = (await mq.topics.describe("orders")).partitions[0].leader
    async with relaying(mq, table), relaying(mq, table), relaying(mq, table):
        virtual_cluster.nodes.kill(leader)
        await asyncio.sleep(30)
    assert (await values(mq), table.rows) == (wanted, [])


async def test_a_database_that_is_down_decides_nothing(mq, table, caplog):
    table.rows, table.is_down = [await prepare(mq, b"order")], True
    async with relaying(mq, table):
        await asyncio.sleep(45)
        assert len(await mq.transactions()) == 1
        table.is_down = False
    assert await values(mq) == [b"order"]
    assert caplog.text.count("the database is down") == 1


async def test_a_row_that_outlives_its_sent_message_repeats_nothing(mq, table, caplog):
    table.rows = [await prepare(mq, b"order")]
    await messages.commit(mq, table.rows[0])
    await asyncio.sleep(150)
    async with relaying(mq, table):
        pass
    assert (await values(mq), table.rows, caplog.text) == ([b"order"], [], "")


async def test_a_row_of_another_cluster_is_kept_and_blocks_nothing(mq, table, caplog, monkeypatch):
    monkeypatch.setattr(relay, "PAGE_ROWS", 1)
    row = await prepare(mq, b"order", key="ada")
    foreign = row._replace(message_id="identity-foreign", origin="another")
    table.rows = [foreign, row]
    async with relaying(mq, table):
        await asyncio.sleep(5)
    assert (await values(mq), table.rows) == ([b"order"], [foreign])
    assert caplog.text.count("prepared in another cluster") == 1


@pytest.mark.parametrize("differs", ["unused ID", "ID of another topic", "partition", "name"])
async def test_foreign_row_with_other_topic_ids_blocks_nothing(mq, table, caplog, differs):
    await mq.topics.create("audit", partitions=1)
    row = await prepare(mq, b"order", key="ada")
    changes = {
        "unused ID": {"topic_id": row.topic_id + 9},
        "ID of another topic": {"topic_id": row.topic_id + 1, "partition_number": 3},
        "partition": {"partition_number": 3},
        "name": {"topic": "missing", "topic_id": row.topic_id + 9},
    }
    foreign = row._replace(message_id="identity-foreign", origin="another", **changes[differs])
    table.rows = [foreign, row]
    async with relaying(mq, table):
        await asyncio.sleep(1)
        assert (await values(mq), table.rows) == ([b"order"], [foreign])
    assert caplog.text.count("prepared in another cluster") == 1


async def test_message_that_survived_a_restore_is_sent(mq, table, caplog):
    table.rows = [(await prepare(mq, b"order"))._replace(origin="before the restore")]
    async with relaying(mq, table):
        pass
    assert (await values(mq), table.rows, caplog.text) == ([b"order"], [], "")


async def test_stalled_lane_delays_no_other_and_is_not_repeated(mq, table, monkeypatch):
    table.rows = [await prepare(mq, value, key="a") for value in (b"a1", b"a2")]
    stalled, commit, attempts = table.rows[0], messages.commit, []

    async def stalling(client, row):
        if row == stalled:
            attempts.append(row)
            await asyncio.sleep(20)
        return await commit(client, row)

    monkeypatch.setattr(messages, "commit", stalling)
    async with relaying(mq, table):
        await asyncio.sleep(3)
        table.rows += [await prepare(mq, b"a3", key="a"), await prepare(mq, b"b1", key="b")]
        await asyncio.sleep(2)
        assert await values(mq) == [b"b1"]
    assert (await values(mq), table.rows, attempts) == ([b"b1", b"a1", b"a2", b"a3"], [], [stalled])


async def test_stalled_partition_has_a_limit_of_requests(mq, table, monkeypatch):
    monkeypatch.setattr(lanes, "PARTITION_LANES_MAX", 2)
    await mq.topics.create("audit", partitions=1)
    table.rows = [await prepare(mq, b"", topic=topic) for topic in ("orders", "orders", "orders", "audit")]
    attempts = []

    async def timing_out(_client, row):
        attempts.append(row.topic)
        await asyncio.sleep(20)
        raise corgi.CorgiError("timeout")

    monkeypatch.setattr(messages, "commit", timing_out)
    async with relaying(mq, table):
        await asyncio.sleep(5)
        assert attempts == ["orders", "orders", "audit"]


async def test_a_refused_message_holds_back_only_its_key(mq, table, monkeypatch):
    monkeypatch.setattr(relay, "PAGE_ROWS", 2)
    table.rows = [await prepare(mq, value, key=value[:1]) for value in (b"a1", b"a2", b"a3", b"b1")]
    refused, commit = {table.rows[0]}, messages.commit

    async def refusing(client, row):
        if row in refused:
            raise corgi.CorgiError("overloaded")
        return await commit(client, row)

    monkeypatch.setattr(messages, "commit", refusing)
    async with relaying(mq, table):
        await asyncio.sleep(5)
        refused.clear()
        await asyncio.sleep(5)
    assert await values(mq) == [b"b1", b"a1", b"a2", b"a3"]


@pytest.mark.parametrize(("cause", "text"), [("operator", "it was rolled back"), ("deletion", "was deleted")])
async def test_a_message_that_cannot_be_sent_is_reported(mq, table, caplog, cause, text):
    table.rows = [await prepare(mq, b"order")]
    if cause == "operator":
        await mq.settle((await mq.transactions())[0], commit=False)
    else:
        await mq.topics.delete("orders")
    async with relaying(mq, table):
        await asyncio.sleep(5)
    assert (table.rows, caplog.text.count(text)) == ([], 1)


async def test_message_is_discarded_although_the_checks_have_ended(mq, table, monkeypatch):
    monkeypatch.setattr(messages, "CHECK_LIMIT_MAX", 0)
    monkeypatch.setattr(relay, "REVIEW_S", 20)
    slow, _rolled_back = await prepare(mq, b"slow"), await prepare(mq, b"rolled back")
    table.open.add(slow.message_id)
    async with relaying(mq, table):
        await asyncio.sleep(50)
        assert [one.id for one in await mq.transactions()] == [slow.message_id]
