"""Two-phase transactions on topics with queues: an aborted job never runs, is never counted, and blocks no key."""

import asyncio

import pytest

from corgi import CorgiError
from corgi.broker.service import validation
from corgi.client.admin import dead_letters
from corgi.client.publish.atomic import AtomicBlocks
from queue_transaction_support import GROUP, OpenTransaction, aborted, create_placed, ready, take_all
from waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def jobs(virtual_cluster, mq):
    virtual_cluster.run(mq.topics.create("jobs", partitions=1, queues=True, keyless=True, priorities=2))
    return "jobs"


@pytest.mark.parametrize("together", [True, False])
async def test_atomic_block_works_wherever_its_queues_are(mq, jobs, together):
    mail = await create_placed(mq, jobs, together=together, queues=True)
    async with mq.atomic() as tx:
        tx.publish(jobs, b"bill", key="17")
        tx.publish(mail, b"confirm", key="17")
    assert tx.receipt.two_phase != together
    assert [await ready(mq, topic) for topic in (jobs, mail)] == [1, 1]
    assert [await take_all(mq, topic) for topic in (jobs, mail)] == [[b"bill"], [b"confirm"]]
    assert [await ready(mq, topic) for topic in (jobs, mail)] == [0, 0]


@pytest.mark.parametrize("has_started", [False, True], ids=["new group", "known group"])
async def test_aborted_job_is_not_run_counted_or_listed(mq, jobs, has_started):
    if has_started:
        await take_all(mq, jobs)
    await aborted(mq, jobs, b"a", b"b", None)
    await mq.publish(jobs, b"next", key="a")
    assert await ready(mq, jobs) == 1
    assert [job.message.key for job in (await mq.jobs.list(jobs, group=GROUP, state="ready")).items] == [b"a"]
    assert [(queue.key, queue.length) for queue in (await mq.queues.list(jobs, group=GROUP)).longest] == [(b"a", 1)]
    assert [message.value for message in await mq.queues.peek(jobs, "a", group=GROUP)] == [b"next"]
    if has_started:
        assert [unit.lag for unit in (await mq.groups.describe(GROUP)).units] == [1]
    assert await take_all(mq, jobs) == [b"next"]


async def test_open_transaction_is_invisible_until_it_commits(mq, jobs):
    await take_all(mq, jobs)
    transaction = OpenTransaction(mq)
    await transaction.publish(jobs, b"a", value=b"first")
    await mq.publish(jobs, b"second", key="a")
    assert await ready(mq, jobs) == 1
    assert [unit.lag for unit in (await mq.groups.describe(GROUP)).units] == [1]
    assert [job.message.offset for job in (await mq.jobs.list(jobs, group=GROUP, state="ready")).items] == [1]
    assert [message.value for message in await mq.queues.peek(jobs, "a", group=GROUP)] == [b"second"]
    assert await mq.leases.receive(jobs, group=GROUP, wait=0) == []
    async with mq.receiver(jobs, group=GROUP) as receiver:
        assert await receiver.receive(10, 5) == []
        await transaction.commit()
        for expected in (b"first", b"second"):
            [job] = await receiver.receive(1, 5)
            assert job.value == expected
            await job.ack()


async def test_jobs_before_an_open_transaction_run(mq, jobs):
    await mq.publish(jobs, b"before", key="a")
    await OpenTransaction(mq).publish(jobs, b"a")
    assert await take_all(mq, jobs) == [b"before"]


async def test_abandoned_transaction_frees_its_key_at_its_timeout(mq, jobs):
    await OpenTransaction(mq, life_s=5).publish(jobs, b"a")
    await mq.publish(jobs, b"next", key="a")
    async with mq.receiver(jobs, group=GROUP) as receiver:
        assert [job.value for job in await receiver.receive(10, 30)] == [b"next"]


@pytest.mark.parametrize("commits", [True, False])
async def test_reader_of_one_queue_is_woken_by_the_outcome(mq, commits):
    jobs = (await mq.topics.create("inboxes", partitions=1, queues=True)).name
    transaction = OpenTransaction(mq)
    async with mq.queue(jobs, "a", group=GROUP) as inbox:
        reading = asyncio.ensure_future(anext(aiter(inbox)))
        await asyncio.sleep(1)
        await transaction.publish(jobs, b"a", value=b"first")
        await mq.publish(jobs, b"second", key="a")
        await asyncio.sleep(5)
        assert not reading.done()
        await (transaction.commit() if commits else transaction.abort())
        assert (await reading).value == (b"first" if commits else b"second")


async def test_reset_and_reopening_revive_no_aborted_job(mq, jobs):
    await mq.publish(jobs, b"kept", key="a")
    offset = await aborted(mq, jobs, b"a")
    assert await take_all(mq, jobs) == [b"kept"]
    await mq.groups.reset(GROUP, jobs, to="earliest")
    await mq.queues.reopen(jobs, 0, [offset], group=GROUP)
    assert await ready(mq, jobs) == 1
    assert await take_all(mq, jobs) == [b"kept"]


async def test_purge_and_cancellation_leave_an_open_transaction(mq, jobs):
    await mq.publish(jobs, b"before", key="a")
    transaction = OpenTransaction(mq)
    offset = await transaction.publish(jobs, b"a", value=b"open")
    await aborted(mq, jobs, b"a")
    await mq.publish(jobs, b"after", key="a")
    await mq.publish(jobs, b"after", key="b")
    await mq.groups.create(GROUP, jobs)
    with pytest.raises(CorgiError) as refusal:
        await mq.jobs.cancel(f"{jobs}/0@{offset}", group=GROUP)
    assert refusal.value.code == "job-over"
    assert await mq.queues.purge(jobs, "b", group=GROUP) == 1
    assert await mq.queues.purge_all(jobs, group=GROUP) == 2
    await transaction.commit()
    assert await take_all(mq, jobs) == [b"open"]


async def test_length_limit_counts_only_committed_jobs(mq):
    await mq.topics.create("jobs", partitions=1, queues=True, queue_messages_max=1)
    await take_all(mq, "jobs")
    await mq.publish("jobs", b"kept", key="a")
    await aborted(mq, "jobs", b"a", b"a")
    transaction = OpenTransaction(mq)
    await transaction.publish("jobs", b"a", b"a")
    await asyncio.sleep(5)
    await transaction.abort()
    await asyncio.sleep(5)
    assert await take_all(mq, "jobs") == [b"kept"]


@pytest.mark.parametrize("commits", [True, False])
async def test_only_committed_jobs_expire_into_dead_letters(mq, commits):
    await mq.topics.create("jobs", partitions=1, queues=True, queue_age_ms=1_000, queue_dead_letters=True)
    await take_all(mq, "jobs")
    transaction = OpenTransaction(mq)
    await transaction.publish("jobs", b"a")
    await asyncio.sleep(10)
    assert (await mq.queues.stats("jobs", group=GROUP)).dead == 0
    await (transaction.commit() if commits else transaction.abort())
    await asyncio.sleep(10)
    assert (await mq.queues.stats("jobs", group=GROUP)).dead == commits


async def test_cleanup_passes_aborted_jobs_without_a_worker(mq):
    settings = {"cleanup": "settled", "cleanup_groups": [GROUP], "min_compaction_lag_ms": 0}
    await mq.topics.create("jobs", partitions=1, queues=True, **settings)
    await take_all(mq, "jobs")
    await aborted(mq, "jobs", b"a", b"b")
    kept = await mq.publish("jobs", b"kept", key="a")

    async def starts_at_the_kept_job():
        await asyncio.sleep(1)
        return await mq.topics.offsets("jobs", at="earliest") == {0: kept.offset}

    await eventually(starts_at_the_kept_job)
    assert await take_all(mq, "jobs") == [b"kept"]


async def test_busiest_queues_leave_out_aborted_jobs(mq, jobs):
    await mq.queues.top(jobs)
    await aborted(mq, jobs, b"a", b"a", b"a")
    await mq.publish(jobs, b"", key="b")
    await asyncio.sleep(1)
    assert [queue.key for queue in (await mq.queues.top(jobs)).highest] == [b"b"]


async def test_trace_shows_an_aborted_job_as_aborted(mq, jobs):
    await take_all(mq, jobs)
    offset = await aborted(mq, jobs, b"a")
    [trace] = await mq.trace(jobs, at=(0, offset))
    assert [event.kind for event in trace.events] == ["published", "aborted"]


@pytest.mark.virtual_cluster(nodes=3)
async def test_outcomes_hold_through_a_restart_of_every_node(virtual_cluster, mq, jobs):
    await aborted(mq, jobs, b"a")
    committing, aborting = OpenTransaction(mq), OpenTransaction(mq)
    await committing.publish(jobs, b"a", value=b"committed")
    await aborting.publish(jobs, b"a", value=b"aborted")
    for node in (1, 2, 3):
        virtual_cluster.nodes.kill(node)
        await asyncio.sleep(3)
        virtual_cluster.nodes.start(node)
        await asyncio.sleep(3)
    assert await ready(mq, jobs) == 0
    await committing.commit()
    await aborting.abort()
    assert await ready(mq, jobs) == 1
    assert await take_all(mq, jobs) == [b"committed"]


@pytest.mark.virtual_cluster(memory_groups=2)
@pytest.mark.parametrize("declared", [True, False])
async def test_memory_topics_that_are_together_by_chance_cause_one_warning(mq, caplog, declared):
    await mq.topics.create("fast", partitions=1, durability="memory")
    if declared:
        other = (await mq.topics.create("beside", partitions=1, durability="memory", colocate_with="fast")).name
    else:
        other = await create_placed(mq, "fast", together=True, durability="memory")
    for _ in range(2):
        async with mq.atomic() as tx:
            tx.publish("fast", b"")
            tx.publish(other, b"")
    assert caplog.text.count("happen to share a Paxos group") == (not declared)


async def test_interrupted_replay_to_a_distant_queue_publishes_nothing(mq, monkeypatch):
    await mq.topics.create("jobs", partitions=2, queues=True)
    await mq.publish("jobs", b"failed", key="a")
    async with mq.receiver("jobs", group=GROUP) as receiver:
        [job] = await receiver.receive(1, 5)
        await job.reject()
    monkeypatch.setattr(dead_letters, "_partition_for", lambda *_: 1 - job.partition)
    monkeypatch.setattr(validation, "_check_queues", lambda *_, **__: None)  # as after the topic was recreated

    async def fail(*_):
        raise CorgiError("invalid-argument")

    with monkeypatch.context() as interrupted:
        interrupted.setattr(AtomicBlocks, "commit", fail)
        with pytest.raises(CorgiError):
            await mq.dead_letters("jobs", group=GROUP).replay()
    assert await ready(mq, "jobs") == 0
    await mq.dead_letters("jobs", group=GROUP).replay()
    assert await take_all(mq, "jobs") == [b"failed"]
