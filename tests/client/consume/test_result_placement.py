"""Where the results of an exactly-once handler go, and that each is stored once wherever that is."""

import asyncio
import logging
from collections import Counter

import pytest

import corgi
from corgi import CorgiError, Message
from corgi.client.publish.transactions import TwoPhases
from corgi.client.transport.requests import ask_for, route_of
from corgi.core.state.metadata.topics import Topics
from corgi.wire.messages import CreateTopic, TopicReply
from corgi.wire.transaction_messages import Acknowledgement
from queue_transaction_support import GROUP, OpenTransaction, create_placed, ready, run_until_drained, take_all

pytestmark = pytest.mark.long

COUNT = 20
KEY = "customer-1"


async def pay_all(mq, target, **result):
    """Publish orders under many keys, and return each order's partition with that of its result."""
    sent = {b"%d" % n: await mq.publish("orders", b"%d" % n, key=f"order-{n}") for n in range(COUNT)}
    handled, stop = set(), asyncio.Event()

    async def pay(order):
        handled.add(order.value)
        if len(handled) == COUNT:
            stop.set()
        return Message(topic=target, value=order.value, **{"key": KEY} | result)

    await mq.run(pay, "orders", group=GROUP, semantics="exactly_once", start="earliest", stop=stop)
    results = [message async for message in mq.replay(target)]
    assert Counter(message.value for message in results) == Counter(sent.keys())
    return [(sent[message.value].partition, message.partition) for message in results]


async def partition_of_key(mq, topic):
    return (await route_of(mq._shell, topic)).keyed[KEY.encode()]


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("together", [True, False], ids=["same groups", "other groups"])
@pytest.mark.parametrize("to_queues", [False, True], ids=["to plain", "to queues"])
@pytest.mark.parametrize("from_queues", [False, True], ids=["from plain", "from queues"])
async def test_result_goes_to_the_partition_of_its_key(mq, caplog, from_queues, to_queues, together):
    await mq.topics.create("orders", partitions=4, queues=from_queues)
    payments = await create_placed(mq, "orders", together=together, queues=to_queues)
    assert {partition for _, partition in await pay_all(mq, payments)} == {await partition_of_key(mq, payments)}
    assert not warnings_in(caplog)


@pytest.mark.parametrize("from_queues", [False, True])
async def test_colocated_result_with_a_new_key_goes_to_its_partition(mq, caplog, from_queues):
    await mq.topics.create("orders", partitions=4, queues=from_queues)
    await mq.topics.create("payments", partitions=4, colocate_with="orders")
    assert {partition for _, partition in await pay_all(mq, "payments")} == {await partition_of_key(mq, "payments")}
    assert not warnings_in(caplog)


async def test_result_for_a_colocated_queue_goes_to_that_queue(mq):
    await mq.topics.create("orders", partitions=4, queues=True)
    await mq.topics.create("payments", partitions=4, queues=True, colocate_with="orders")
    assert {partition for _, partition in await pay_all(mq, "payments")} == {await partition_of_key(mq, "payments")}


async def test_colocated_table_keeps_its_partitions_after_its_input_has_grown(mq, caplog):
    await mq.topics.create("readings", partitions=2)
    await mq.topics.create("state", kind="table", partitions=2, colocate_with="readings")
    await mq.topics.alter("readings", partitions=3)
    for partition in range(2):
        await mq.publish("readings", b"%d" % partition, partition=partition)

    async def store(reading):
        return Message(topic="state", key="total", value=reading.value, partition=reading.partition)

    await mq.run(store, "readings", group=GROUP, semantics="exactly_once", start="earliest", until_idle=True)
    assert {(one.partition, one.value) async for one in mq.replay("state")} == {(0, b"0"), (1, b"1")}
    assert not warnings_in(caplog)


async def test_get_finds_the_newest_result_after_the_input_has_grown(mq, monkeypatch):
    await mq.topics.create("readings", partitions=2)
    await mq.topics.create("state", kind="table", partitions=2, colocate_with="readings")
    keys = [f"meter-{n}" for n in range(COUNT)]

    async def store(reading):
        return Message(topic="state", key=reading.key, value=reading.value)

    async def values_after(value):
        await mq.publish_many("readings", [(key, value) for key in keys])
        await mq.run(store, "readings", group=GROUP, semantics="exactly_once", start="earliest", until_idle=True)
        return {(await mq.get("state", key)).value for key in keys}

    assert await values_after(b"before") == {b"before"}
    monkeypatch.setattr(Topics, "relatives", lambda *_: [])  # as an earlier release, which let the input grow
    await mq.topics.alter("readings", partitions=3)
    assert await values_after(b"after") == {b"after"}


async def older_topics(mq, monkeypatch):
    for name in ("orders", "payments"):
        await ask_for(mq._shell, CreateTopic(name, 4, {}, anchor=1), TopicReply)
    return "payments"


async def memory_topics(mq):
    await mq.topics.create("orders", partitions=4, durability="memory")
    return await create_placed(mq, "orders", together=True, durability="memory")


async def test_result_with_a_new_key_follows_it_in_older_topics(mq, caplog, monkeypatch):
    payments = await older_topics(mq, monkeypatch)
    assert {partition for _, partition in await pay_all(mq, payments)} == {await partition_of_key(mq, payments)}
    assert not warnings_in(caplog)


@pytest.mark.virtual_cluster(memory_groups=2)
async def test_worker_that_succeeds_by_coincidence_continues_and_warns_once(mq, caplog):
    payments = await memory_topics(mq)
    assert all(source == target for source, target in await pay_all(mq, payments))
    [warning] = warnings_in(caplog)
    assert "not to that of their key" in warning


@pytest.mark.virtual_cluster(memory_groups=2)
@pytest.mark.parametrize("together", [True, False])
async def test_memory_topics_without_colocation_warn_or_fail(mq, caplog, together):
    await mq.topics.create("orders", partitions=1, durability="memory")
    payments = await create_placed(mq, "orders", together=together, durability="memory")
    if together:
        await pay_all(mq, payments)
        [warning] = warnings_in(caplog)
        assert "happen to share a Paxos group" in warning
    else:
        await mq.publish("orders", b"")
        with pytest.raises(CorgiError, match="durability memory"):
            await mq.run(
                lambda _: (payments, b""),
                "orders",
                group=GROUP,
                semantics="exactly_once",
                start="earliest",
                threads=False,
            )


@pytest.fixture
def far(virtual_cluster, mq):
    """The name of a topic with queues in another Paxos group than "jobs", which has one job."""
    virtual_cluster.run(mq.topics.create("jobs", partitions=1, queues=True))
    virtual_cluster.run(mq.publish("jobs", b"job", key="a"))
    return virtual_cluster.run(create_placed(mq, "jobs", together=False, queues=True, max_batch_bytes=2_000))


async def test_jobs_of_one_key_keep_their_order_across_paxos_groups(mq, far):
    await mq.publish_many("jobs", [(b"a", b"%d" % n) for n in range(COUNT)])

    async def forward(job):
        return far, job.value, job.key

    assert (await run_until_drained(mq, forward, "jobs")).two_phase == COUNT + 1
    assert await take_all(mq, far) == [b"job", *[b"%d" % n for n in range(COUNT)]]
    [trace] = await mq.trace("jobs", at=(0, 0))
    assert trace.events[-1].kind == "done"


async def test_results_above_one_batch_are_split(mq, far):
    async def expand(job):
        return [(far, bytes(900), "a")] * 10

    await run_until_drained(mq, expand, "jobs")
    assert len(await take_all(mq, far)) == 10


@pytest.mark.parametrize("committed", [True, False])
@pytest.mark.usefixtures("step_by_step")
async def test_unknown_outcome_stores_the_result_once(mq, far, monkeypatch, committed):
    commit = TwoPhases.commit

    async def lose_the_reply(self, identity, *, timeout_s):
        monkeypatch.setattr(TwoPhases, "commit", commit)
        if committed:
            await commit(self, identity, timeout_s=timeout_s)
        raise CorgiError("outcome-unknown")

    async def forward(job):
        return far, job.value, job.key

    monkeypatch.setattr(TwoPhases, "commit", lose_the_reply)
    statistics = await run_until_drained(mq, forward, "jobs")
    assert (statistics.handled, await take_all(mq, far)) == (1, [b"job"])


async def stage_acknowledgement(mq, far, life_s=600.0):
    """Leave the transaction of a worker that has died before its decision."""
    await mq.groups.create(GROUP, "jobs")
    transaction = OpenTransaction(mq, life_s)
    job = Acknowledgement(GROUP, (await route_of(mq._shell, "jobs")).topic, 0, 0)
    await transaction.publish(far, b"a", value=b"of the dead worker", acknowledgements=(job,))
    return transaction


@pytest.mark.parametrize("commits", [True, False])
@pytest.mark.parametrize("in_one_round", [True, False])
async def test_successor_of_a_dead_worker_waits_for_its_outcome(mq, far, commits, in_one_round):
    await mq.topics.create("near", partitions=1, queues=True, colocate_with="jobs")
    transaction = await stage_acknowledgement(mq, far)

    async def forward(job):
        return "near" if in_one_round else far, b"of the successor", job.key

    run = asyncio.ensure_future(run_until_drained(mq, forward, "jobs"))
    await asyncio.sleep(3)
    assert not run.done()
    await (transaction.commit() if commits else transaction.abort())
    await run
    results = await take_all(mq, far) + await take_all(mq, "near")
    assert results == [b"of the dead worker" if commits else b"of the successor"]


async def test_commit_settles_the_job_without_its_worker(mq, far):
    await (await stage_acknowledgement(mq, far)).commit()
    assert (await ready(mq, "jobs"), await take_all(mq, "jobs")) == (0, [])


async def test_reset_during_a_commit_counts_as_later(mq, far):
    transaction = await stage_acknowledgement(mq, far)
    await mq.groups.reset(GROUP, "jobs", to="earliest")
    await transaction.commit()
    assert await take_all(mq, "jobs") == [b"job"]


async def test_job_that_is_purged_while_it_runs_stores_no_result(mq, far):
    async def forward(job):
        await mq.queues.purge("jobs", "a", group=GROUP)
        return far, job.value, job.key

    await run_until_drained(mq, forward, "jobs")
    assert await take_all(mq, far) == []


async def test_deleting_the_input_leaves_the_commit_possible(mq, far):
    transaction = await stage_acknowledgement(mq, far)
    await mq.topics.delete("jobs")
    await transaction.commit()
    assert await take_all(mq, far) == [b"of the dead worker"]


@pytest.mark.virtual_cluster(nodes=3)
async def test_results_are_stored_once_through_failovers(virtual_cluster, mq, far):
    await mq.publish_many("jobs", [(b"%d" % (n % 5), b"%d" % n) for n in range(60)])
    worker = await corgi.connect(virtual_cluster.servers)

    async def forward(job):
        await asyncio.sleep(0.5)
        return far, job.value, job.key

    run = asyncio.ensure_future(run_until_drained(worker, forward, "jobs"))
    for node in (1, 2, 3):
        await asyncio.sleep(1.003)
        virtual_cluster.nodes.kill(node)
        await asyncio.sleep(1)
        virtual_cluster.nodes.start(node)
    await run
    assert Counter(await take_all(mq, far)) == Counter([b"job", *[b"%d" % n for n in range(60)]])
