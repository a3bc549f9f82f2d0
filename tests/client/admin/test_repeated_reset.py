"""A reset whose reply is lost takes effect once, although consumers have continued before the request is repeated."""

import asyncio
from functools import partial

import pytest

import corgi
from corgi.base.errors import NOT_LEADER, OK
from corgi.broker.consumers import reset_writes, resets
from corgi.broker.consumers.classic.commits import Committer, Entry
from corgi.broker.consumers.classic.member import Join
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.protocol import encode_subscription
from corgi.broker.service.futures import Future
from corgi.client.admin import groups
from corgi.core.state.delays import dedup
from corgi.wire.group_messages import ResetGroup
from fake_connection import Connection

pytestmark = [pytest.mark.long, pytest.mark.parametrize("queues", [False, True], ids=["plain", "queues"])]

NON_MEMBER = Committer("g", "", "", -1)


async def consume(mq):
    handled = []

    async def handle(message):
        handled.append(message.value)

    await mq.run(handle, "t", group="g", start="earliest", until_idle=True)
    return sorted(handled)


def schedule_restart(cluster):
    for node in cluster.nodes.members:
        cluster.world.after(0, partial(cluster.nodes.kill, node, power=False))
        cluster.world.after(1, cluster.nodes.start, node)


async def consumed_topic(cluster, queues):
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create("t", partitions=2, queues=queues)
    for key in "abcd":
        await mq.publish("t", key, key=key)
    assert len(await consume(mq)) == 4
    return mq


@pytest.mark.parametrize("restarts", [False, True], ids=["same coordinator", "new coordinator"])
async def test_repeated_request_does_not_rewind_again(virtual_cluster, monkeypatch, queues, restarts):
    async def send_twice(shell, request, *arguments, **options):
        if isinstance(request, ResetGroup):
            await ask_for(shell, request, *arguments, **options)
            assert len(await consume(mq)) == 4
            if restarts:
                schedule_restart(virtual_cluster)
                await asyncio.sleep(5)
        return await ask_for(shell, request, *arguments, **options)

    ask_for = groups.ask_for
    async with await consumed_topic(virtual_cluster, queues) as mq:
        with monkeypatch.context() as patch:
            patch.setattr(groups, "ask_for", send_twice)
            await mq.groups.reset("g", "t", "earliest")
        assert await consume(mq) == []
        await mq.groups.reset("g", "t", "earliest")
        assert len(await consume(mq)) == 4


async def test_reset_works_with_a_full_deduplication_table(virtual_cluster, monkeypatch, queues):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        monkeypatch.setattr(dedup, "IDS_MAX", 0)
        monkeypatch.setattr(dedup, "RESERVED_MAX", 0)
        await mq.groups.reset("g", "t", "earliest")
        assert len(await consume(mq)) == 4


def after_next_round(monkeypatch, wait):
    """Write one target in each round, and await ``wait()`` after the next one. Return a list that then has an item."""
    waited = []

    async def write_and_wait(*arguments):
        failures = await reset_writes.write_round(*arguments)
        if not waited:
            waited.append(True)
            await wait()
        return failures

    monkeypatch.setattr(reset_writes, "ROUND_UNITS_MAX", 1)
    monkeypatch.setattr(resets, "write_round", write_and_wait)
    return waited


async def test_reset_that_is_interrupted_between_rounds_is_completed(virtual_cluster, monkeypatch, queues):
    def restart():
        schedule_restart(virtual_cluster)
        return Future()

    async with await consumed_topic(virtual_cluster, queues) as mq:
        waited = after_next_round(monkeypatch, restart)
        await mq.groups.reset("g", "t", "earliest")
        assert waited
        assert len(await consume(mq)) == 4


def slow_down_next_round(cluster, monkeypatch, delay_s):
    def sleep():
        delay = Future()
        cluster.world.after(delay_s, delay.resolve, None)
        return delay

    after_next_round(monkeypatch, sleep)


async def time_out_between_rounds(mq, cluster, monkeypatch, to):
    slow_down_next_round(cluster, monkeypatch, 6)
    with pytest.raises(corgi.CorgiError):
        await mq.groups.reset("g", "t", to, timeout="2s")


async def test_reset_that_has_begun_is_completed_after_its_timeout(virtual_cluster, monkeypatch, queues):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        await time_out_between_rounds(mq, virtual_cluster, monkeypatch, "earliest")
        await asyncio.sleep(10)
        assert len(await consume(mq)) == 4


async def test_timed_out_reset_does_not_undo_a_later_reset(virtual_cluster, monkeypatch, queues):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        await time_out_between_rounds(mq, virtual_cluster, monkeypatch, "latest")
        await mq.groups.reset("g", "t", "earliest")
        await asyncio.sleep(10)
        assert len(await consume(mq)) == 4


async def test_timed_out_reset_holds_its_partitions_after_another_reset_ends(virtual_cluster, monkeypatch, queues):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        await mq.topics.create("other", partitions=1, queues=queues)
        slow_down_next_round(virtual_cluster, monkeypatch, 1)
        other = asyncio.create_task(mq.groups.reset("g", "other", "latest"))
        await asyncio.sleep(0.3)
        await time_out_between_rounds(mq, virtual_cluster, monkeypatch, "latest")
        await other
        await mq.groups.reset("g", "t", "earliest")
        await asyncio.sleep(10)
        assert len(await consume(mq)) == 4


async def join(services, client, topic):
    protocols = (("range", encode_subscription(["t"])),)
    request = Join("", "", "kafka", "host", 60_000, 60_000, "consumer", protocols, takes_ids=False)
    return [(await services.classic.join(client, "g", request)).error]


def commit(services, client, topic):
    return services.classic_commits.commit(client, NON_MEMBER, [Entry(topic, 1, 1, -1, "")], 5)


def delete_offset(services, client, topic):
    return services.classic_commits.forget(client, NON_MEMBER, [(topic, 1, 0)], 5)


async def fetch_offsets(services, client, topic):
    await services.classic_commits.fetch(client, "g", None, 5)
    return [OK]


async def send_during_reset(mq, cluster, monkeypatch, kafka_request, client):
    """Start a request while a reset that has timed out still runs. Return the node and the request's future."""
    topic = (await mq.topics.describe("t")).id
    await time_out_between_rounds(mq, cluster, monkeypatch, "earliest")
    node = cluster.nodes.process_of(1).node
    request = node.driver.start(kafka_request(node.services, client, topic))
    await asyncio.sleep(1)
    assert not request.done
    return node, request


@pytest.mark.parametrize("kafka_request", [join, commit, delete_offset, fetch_offsets])
async def test_kafka_request_waits_until_a_timed_out_reset_has_ended(
    virtual_cluster, monkeypatch, queues, kafka_request
):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        _, request = await send_during_reset(mq, virtual_cluster, monkeypatch, kafka_request, Connection())
        await asyncio.sleep(10)
        if queues and kafka_request is join:  # it has waited, and then finds the group of queue workers
            with pytest.raises(corgi.CorgiError, match="has queue workers"):
                request.result()
        else:
            assert request.result() == [OK]


@pytest.mark.parametrize(("disconnects", "offset"), [(False, 1), (True, 0)])
async def test_waiting_commit_follows_the_reset_unless_its_client_has_gone(
    virtual_cluster, monkeypatch, queues, disconnects, offset
):
    client = Connection()
    async with await consumed_topic(virtual_cluster, queues) as mq:
        node, _ = await send_during_reset(mq, virtual_cluster, monkeypatch, commit, client)
        client.closed = disconnects
        await asyncio.sleep(10)
        fetch = node.driver.start(node.services.classic_commits.fetch(Connection(), "g", None, 5))
        await asyncio.sleep(1)
        assert max([found.offset for found in fetch.result().values()], default=0) == offset


async def test_waiting_request_ends_with_the_term_of_its_coordinator(virtual_cluster, monkeypatch, queues):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        node, request = await send_during_reset(mq, virtual_cluster, monkeypatch, commit, Connection())
        node.services.terms.discard()
        assert request.result() == [NOT_LEADER]


def slow_down_next_query(cluster, monkeypatch, delay_s):
    async def query_slowly(coordinator, client, name):
        if client is None:
            monkeypatch.setattr(Coordinator, "query_progress", query_progress)
            delay = Future()
            cluster.world.after(delay_s, delay.resolve, None)
            await delay
        return await query_progress(coordinator, client, name)

    query_progress = Coordinator.query_progress
    monkeypatch.setattr(Coordinator, "query_progress", query_slowly)


async def test_resent_reset_does_not_undo_a_later_reset(virtual_cluster, monkeypatch, queues):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        slow_down_next_query(virtual_cluster, monkeypatch, 8)
        resolve_offsets = mq.groups._resolve_offsets

        async def resolve_before_an_outage(*arguments):
            monkeypatch.setattr(mq.groups, "_resolve_offsets", resolve_offsets)
            offsets = await resolve_offsets(*arguments)
            virtual_cluster.outage(6)
            return offsets

        monkeypatch.setattr(mq.groups, "_resolve_offsets", resolve_before_an_outage)
        with pytest.raises(corgi.CorgiError):
            await mq.groups.reset("g", "t", "latest")
        await mq.groups.reset("g", "t", "earliest")
        await asyncio.sleep(10)
        assert len(await consume(mq)) == 4


async def test_slow_reset_succeeds_after_a_reset_of_another_topic(virtual_cluster, monkeypatch, queues):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        await mq.topics.create("other", partitions=1, queues=queues)
        slow_down_next_query(virtual_cluster, monkeypatch, 2)
        slow = asyncio.create_task(mq.groups.reset("g", "t", "earliest"))
        await asyncio.sleep(0.5)
        await mq.groups.reset("g", "other", "latest")
        await slow
        assert len(await consume(mq)) == 4


async def test_reset_that_times_out_before_its_first_write_has_no_effect(virtual_cluster, monkeypatch, queues):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        slow_down_next_query(virtual_cluster, monkeypatch, 3)
        with pytest.raises(corgi.CorgiError):
            await mq.groups.reset("g", "t", "earliest", timeout="500ms")
        await asyncio.sleep(10)
        assert await consume(mq) == []


async def test_timed_out_reset_does_not_undo_a_later_deletion(virtual_cluster, monkeypatch, queues):
    async with await consumed_topic(virtual_cluster, queues) as mq:
        await time_out_between_rounds(mq, virtual_cluster, monkeypatch, "latest")
        await mq.groups.delete("g")
        await asyncio.sleep(10)
        assert await mq.groups.list() == []
        assert len(await consume(mq)) == 4


async def test_reset_covers_more_than_a_thousand_partitions(virtual_cluster, queues):
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("t", partitions=1_001, queues=queues)
        await mq.publish("t", "a", key="a")
        assert await consume(mq) == [b"a"]
        assert len(await mq.groups.reset("g", "t", "earliest")) == 1_001
        assert await consume(mq) == [b"a"]
