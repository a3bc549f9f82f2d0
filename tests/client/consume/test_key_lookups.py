"""mq.get and mq.history in virtual time."""

import asyncio

import pytest

import corgi
from corgi.broker.key_index import key_search, lookups
from corgi.broker.service.futures import Future
from corgi.broker.transactions import decisions
from corgi.client.consume.partitions.committer import Committer
from queue_transaction_support import OpenTransaction, create_placed, paxos_groups
from waiting import eventually

pytestmark = pytest.mark.long

KINDS = [{"cleanup": "compact"}, {"queues": True}]


async def pending(mq):
    return (await mq.status())[0].counters["key_lookups_pending"]


async def until_pending(mq, count):

    async def has_count() -> bool:
        return await pending(mq) == count

    await eventually(has_count, timeout_s=1)


@pytest.mark.parametrize("settings", KINDS)
async def test_get_returns_the_newest_value_of_a_key(mq, name, settings):
    await mq.topics.create(name, partitions=3, **settings)
    await mq.publish(name, b"early", key="old", headers={"h": b"v"})
    await mq.publish_many(name, [(f"k{n % 7}", b"%d" % n) for n in range(30_000)])
    assert [(await mq.get(name, f"k{n}")).value for n in (0, 4)] == [b"29995", b"29999"]
    old = await mq.get(name, "old")
    assert (old.key, old.value, old.header("h"), old.offset) == (b"old", b"early", b"v", 0)
    assert await mq.get(name, "absent") is None
    assert await mq.get(name, "old", after=old.offset) is None
    await mq.publish(name, None, key="old")
    assert await mq.get(name, "old") is None
    assert [message.value for message in await mq.history(name, "old")] == [b"early", None]


@pytest.mark.parametrize("settings", KINDS)
async def test_many_waiting_calls_each_get_their_own_key(mq, name, settings):
    await mq.topics.create(name, **settings)
    waiting = asyncio.gather(*[mq.get(name, f"task-{n}", wait="1m") for n in range(2_000)])
    await until_pending(mq, 2_000)
    await mq.publish(name, None, key="task-0")  # a tombstone is not a value
    await mq.publish_many(name, [(f"task-{n}", b"%d" % n) for n in range(2_000)])
    assert [int(message.value) for message in await waiting] == list(range(2_000))
    assert await pending(mq) == 0


async def test_a_wait_ends_with_none_and_after_waits_for_a_change(virtual_cluster, mq, name):
    await mq.topics.create(name, cleanup="compact")
    began = virtual_cluster.now
    assert await mq.get(name, "k", wait="25s") is None
    assert virtual_cluster.now - began == pytest.approx(25, abs=0.1)
    first = await mq.publish(name, b"started", key="k")
    change = asyncio.ensure_future(mq.history(name, "k", after=first.offset, wait="1m"))
    await until_pending(mq, 1)
    await mq.publish(name, b"done", key="k")
    assert [message.value for message in await change] == [b"done"]


async def test_history_continues_over_replies_that_reach_the_size_limit(mq, name, monkeypatch):
    monkeypatch.setattr(key_search, "REPLY_BYTES_MAX", 100)
    await mq.topics.create(name, queues=True)
    await mq.publish_many(name, [(f"k{n % 2}", b"%040d" % n) for n in range(100)])
    assert [int(message.value) for message in await mq.history(name, "k0")] == list(range(0, 100, 2))
    assert [message.offset for message in await mq.history(name, "k1", after=10, limit=7)] == list(range(11, 25, 2))


async def test_deleted_messages_are_not_found(mq, name):
    await mq.topics.create(name, queues=True)
    await mq.publish_many(name, [("a", b"1"), ("b", b"2")])
    assert await mq.get(name, "a") is not None
    await mq.topics.trim(name, {0: 1})
    assert (await mq.get(name, "a"), (await mq.get(name, "b")).value) == (None, b"2")


async def test_only_committed_transactions_are_visible(mq, name):
    await mq.topics.create(name, cleanup="compact")
    await mq.publish(name, b"plain", key="k")
    for commit, expected in ((False, b"plain"), (True, b"prepared")):
        prepared = await mq.prepare(name, b"prepared", key="k", producer=name)
        assert (await mq.get(name, "k")).value == b"plain"
        await (prepared.commit() if commit else prepared.rollback())
        assert (await mq.get(name, "k")).value == expected


@pytest.mark.parametrize("settings", KINDS)
async def test_open_transaction_hides_only_its_own_messages_from_get(mq, name, settings):
    await mq.topics.create(name, **settings)
    await mq.publish_many(name, [("a", b"old"), ("b", b"old")])
    transaction = OpenTransaction(mq)
    await transaction.publish(name, b"a", b"c")
    await mq.publish(name, b"new", key="b")
    waiting = asyncio.ensure_future(mq.get(name, "c", wait="1m"))
    await until_pending(mq, 1)
    assert [(await mq.get(name, key)).value for key in "ab"] == [b"old", b"new"]
    await transaction.commit()
    assert (await waiting).value == (await mq.get(name, "a")).value == b"in a transaction"


async def test_history_ends_at_an_open_transaction(mq, name):
    """Otherwise a reader that continues with ``after`` would skip the transaction's message."""
    await mq.topics.create(name, cleanup="compact")
    await mq.publish(name, b"old", key="a")
    await OpenTransaction(mq).publish(name, b"a")
    await mq.publish(name, b"new", key="a")
    assert [message.value for message in await mq.history(name, "a")] == [b"old"]


@pytest.mark.parametrize("kind", ["events", "stream"])
@pytest.mark.parametrize("is_colocated", [True, False])
async def test_exactly_once_handler_gets_the_previous_result_of_its_key(mq, name, kind, is_colocated):
    table = f"{name}.totals"
    await mq.topics.create(name, kind=kind, partitions=1)
    placement = {"partitions": 1, "colocate_with": name} if is_colocated else {"partitions": 4}
    await mq.topics.create(table, kind="table", **placement)
    keys = [f"van-{number}" for number in range(10)]
    await mq.publish_many(name, [(key, b"") for key in keys] * 10)

    async def add(message):
        stored = await mq.get(table, message.key)
        await asyncio.sleep(message.offset % 7 / 10_000)
        return corgi.Message(topic=table, key=message.key, value=b"%d" % (int(stored.value if stored else 0) + 1))

    totals = await mq.run(add, name, group=name, semantics="exactly_once", until_idle=True)
    assert {(await mq.get(table, key)).value for key in keys} == {b"10"}
    assert bool(totals.two_phase) is not is_colocated


def delay_markers(monkeypatch, virtual_cluster, paxos_group, seconds):
    """Let the transaction markers for one Paxos group time out for a while."""
    real_write, until = decisions.write_marker, virtual_cluster.now + seconds

    def write_marker(host, group, body, timeout_s):
        if group != paxos_group or virtual_cluster.now > until:
            return real_write(host, group, body, timeout_s)
        outcome = Future()
        virtual_cluster.world.after(0.5, outcome.fail, corgi.CorgiError("outcome-unknown"))
        return outcome

    monkeypatch.setattr(decisions, "write_marker", write_marker)


@pytest.mark.parametrize("kind", ["stream", "events"])
@pytest.mark.parametrize("is_colocated", [True, False])
async def test_next_owner_gets_the_previous_result(virtual_cluster, mq, name, monkeypatch, is_colocated, kind):
    await mq.topics.create(name, kind=kind, partitions=1)
    table = await create_placed(mq, name, together=is_colocated, kind="table")
    [table_group] = await paxos_groups(mq, table)

    async def work():
        async def add(message):
            stored = await worker.get(table, message.key)
            return corgi.Message(topic=table, key=message.key, value=b"%d" % (int(stored.value if stored else 0) + 1))

        async with corgi.connect(mq.servers) as worker:
            await worker.run(add, name, group=name, semantics="exactly_once", start="earliest")

    first = asyncio.create_task(work())
    await mq.publish(name, b"", key="van")
    await mq.get(table, "van", wait="1m")
    delay_markers(monkeypatch, virtual_cluster, table_group, 30)
    await mq.publish(name, b"", key="van")
    await asyncio.sleep(1)
    first.cancel()
    await asyncio.wait([first])
    await mq.publish(name, b"", key="van")
    second = asyncio.create_task(work())
    await asyncio.sleep(120)
    second.cancel()
    await asyncio.wait([second])
    assert (await mq.groups.describe(name)).lag == 0
    assert (await mq.get(table, "van")).value == b"3"


@pytest.mark.parametrize("commits", [True, False])
async def test_open_transaction_delays_only_exactly_once_handlers_that_read_its_keys(mq, name, commits):
    table = f"{name}.totals"
    await mq.topics.create(name, partitions=1)
    await mq.topics.create(table, kind="table", partitions=1)
    transaction = OpenTransaction(mq)
    await transaction.publish(table, b"van")
    await mq.publish_many(name, [("van", b""), ("truck", b"")])
    read = {}

    async def handle(message):
        read[message.key] = await mq.get(table, message.key) is not None

    await mq.run(handle, name, group="other", until_idle=True)
    read.clear()
    run = asyncio.create_task(mq.run(handle, name, group=name, semantics="exactly_once", until_idle=True))
    await asyncio.sleep(60)
    assert read == {b"truck": False}
    await (transaction.commit() if commits else transaction.abort())
    await run
    assert read == {b"truck": False, b"van": commits}


async def test_stalled_commit_delays_only_handlers_that_read_its_keys(mq, name, monkeypatch):
    table = f"{name}.totals"
    await mq.topics.create(name, partitions=1)
    await mq.topics.create(table, kind="table", partitions=1, colocate_with=name)
    await mq.publish_many(name, [("van", b""), ("van", b""), ("truck", b"")])
    monkeypatch.setattr(Committer, "_send", lambda *_: None)
    handled, stop = [], asyncio.Event()

    async def add(message):
        await mq.get(table, message.key)
        handled.append(message.offset)
        return corgi.Message(topic=table, key=message.key, value=b"1")

    run = asyncio.create_task(mq.run(add, name, group=name, semantics="exactly_once", start="earliest", stop=stop))
    await asyncio.sleep(60)
    assert sorted(handled) == [0, 2]
    assert await mq.get(table, "van") is None
    stop.set()
    await run


def test_handler_in_a_thread_gets_the_previous_result_of_its_key(servers, name):
    table = f"{name}.totals"
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name, partitions=1)
        mq.topics.create(table, kind="table", partitions=1, colocate_with=name)
        keys = [f"van-{number}" for number in range(10)]
        mq.publish_many(name, [(key, b"") for key in keys] * 20)

        def add(message):
            stored = mq.get(table, message.key)
            return corgi.Message(topic=table, key=message.key, value=b"%d" % (int(stored.value if stored else 0) + 1))

        mq.run(add, name, group=name, semantics="exactly_once", until_idle=True, concurrency=10)
        assert {mq.get(table, key).value for key in keys} == {b"20"}


async def test_waiting_ends_when_the_topic_is_deleted_or_the_client_leaves(mq, name):
    await mq.topics.create(name, cleanup="compact")
    async with corgi.connect(mq.servers) as other:
        left = asyncio.ensure_future(other.get(name, "k", wait="1m"))
        await until_pending(mq, 1)
    with pytest.raises(corgi.CorgiError, match="closed"):
        await left
    await until_pending(mq, 0)
    waiting = asyncio.ensure_future(mq.get(name, "k", wait="1m"))
    await until_pending(mq, 1)
    await mq.topics.delete(name)
    with pytest.raises(corgi.CorgiError) as error:
        await waiting
    assert error.value.code == "unknown-topic"


async def test_calls_beyond_the_limit_wait_for_their_turn(mq, name, monkeypatch):
    monkeypatch.setattr(lookups, "LOOKUPS_PER_CLIENT", 3)
    await mq.topics.create(name, queues=True)
    await mq.publish(name, b"v", key="k")
    assert {message.value for message in await asyncio.gather(*[mq.get(name, "k") for _ in range(10)])} == {b"v"}


def test_the_synchronous_client_and_typed_topics(servers, name):
    with corgi.connect_sync(servers) as mq:
        mq.topics.create(name, cleanup="compact")
        mq.topics.create(f"{name}-plain")
        mq.publish(name, b"7", key="k")
        assert (mq.topic(name, int).get("k").value, mq.history(name, b"k")[0].value) == (7, b"7")
        with pytest.raises(corgi.CorgiError, match="cleanup=compact or queues=true"):
            mq.get(f"{name}-plain", "k")


async def test_waiting_get_sees_a_publish_after_an_open_transaction(mq, name):
    await mq.topics.create(name, cleanup="compact")
    await OpenTransaction(mq).publish(name, b"other")
    waiting = asyncio.ensure_future(mq.get(name, "k", wait="5s"))
    await until_pending(mq, 1)
    await mq.publish(name, b"new", key="k")
    assert (await waiting).value == b"new"


async def test_full_output_makes_no_dead_letter_of_a_handler_that_reads_its_results(mq, name):
    table, output = f"{name}.totals", f"{name}.output"
    await mq.topics.create(name, partitions=1)
    await mq.topics.create(table, kind="table", partitions=1, colocate_with=name)
    await mq.topics.create(output, partitions=1, colocate_with=name, max_bytes=1_000_000)
    await mq.publish(output, bytes(600_000))
    await mq.publish(output, bytes(600_000))
    await asyncio.sleep(5)
    await mq.publish_many(name, [("van", b"")] * 3)

    async def add(message, tx):
        stored = await mq.get(table, message.key)
        tx.publish(table, b"%d" % (int(stored.value if stored else 0) + 1), key=message.key)
        tx.publish(output, b"")

    run = asyncio.create_task(mq.run(add, name, group=name, semantics="exactly_once", until_idle=True))
    await asyncio.sleep(600)
    assert not run.done()
    await mq.topics.alter(output, max_bytes=-1)
    await run
    assert (await mq.get(table, "van")).value == b"3"
