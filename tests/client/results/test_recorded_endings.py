"""The state of a job that has ended at feature level 9 does not depend on the history of traces."""

import asyncio

import pytest
from ending_steps import ENDINGS, acknowledge, cancel, reject, trim

from corgi.base.ids import CHECKPOINTS
from corgi.broker.key_index.newest import NewestMessages
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.topics import retention
from corgi.broker.trace.submitted_jobs import JobHistory
from corgi.core.state.queues import ending_ranges
from corgi.lab.sim.checks import log_starts
from results_support import GROUP, TOPIC, connected, stored

pytestmark = pytest.mark.long


@pytest.fixture
def without_traces(monkeypatch):
    monkeypatch.delattr(JobHistory, "endings")


async def trim_history(cluster, mq, monkeypatch):
    """Shrink the history to one later record, also for the simulator's check of retention."""
    node = cluster.nodes.process_of(1).node
    group = node.groups[node.meta.topics.get(TOPIC).group_of(0)]
    history = group.machine.partitions[CHECKPOINTS, int(group.id)]
    end = history.end
    await mq.groups.create("auditors", TOPIC)
    await mq.queues.pause(TOPIC, group="auditors")
    system_bytes = retention.system_bytes
    for module in (retention, log_starts):
        monkeypatch.setattr(module, "system_bytes", lambda topic, *_: system_bytes(topic, 0))
    await asyncio.sleep(30)
    assert history.start >= end > 0


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize(("end", "state"), ENDINGS)
async def test_state_needs_no_trace(virtual_cluster, without_traces, end, state, is_deleted):
    mq = await connected(virtual_cluster)
    job = await mq.submit(TOPIC, b"x")
    await end(mq, job)
    if is_deleted and state != "deleted":
        await trim(mq, job)
    assert (await mq.job(job.id).status()).state == state


@pytest.mark.parametrize(("end", "state"), [ending for ending in ENDINGS if ending[1] != "deleted"])
async def test_status_outlasts_the_trace_and_a_restart(virtual_cluster, monkeypatch, end, state):
    mq = await connected(virtual_cluster, partitions=1)
    await mq.queues.resume(TOPIC, group=GROUP)
    job = await mq.submit(TOPIC, b"x")
    await end(mq, job)
    before = await mq.job(job.id).status()
    await trim_history(virtual_cluster, mq, monkeypatch)
    virtual_cluster.nodes.kill(1)
    virtual_cluster.nodes.start(1)
    assert (await mq.job(job.id).status(), before.state) == (before, state)


async def test_results_topic_keeps_what_the_ranges_have_forgotten(virtual_cluster, without_traces, monkeypatch):
    monkeypatch.setattr(ending_ranges, "CHUNK_ENTRIES", 2)
    monkeypatch.setattr(ending_ranges, "ENTRIES_MAX", 4)
    mq = await connected(virtual_cluster, partitions=1)
    jobs = []
    for end in (acknowledge, cancel, reject) * 3:
        jobs.append(await mq.submit(TOPIC, b"x"))
        await end(mq, jobs[-1])
    statuses = [await mq.job(job.id).status() for job in jobs[:3]]
    assert [(one.state, one.error) for one in statuses] == [
        ("result_expired", ""),
        ("cancelled", ""),
        ("dead", "Rejected: no such image"),
    ]


async def test_callback_of_cancelled_jobs_looks_up_none_of_them(virtual_cluster, without_traces, monkeypatch):
    def counted(search):
        def count(self, index, group, key, *arguments):
            keys.append(key)
            return search(self, index, group, key, *arguments)

        return count

    keys = []
    mq = await connected(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [b"x"] * 300)
    await batch.cancel_jobs()
    monkeypatch.setattr(NewestMessages, "_newest", counted(NewestMessages._newest))
    await mq.run(lambda _: None, TOPIC, group=GROUP, results=True, until_idle=True)
    assert (await batch.result()).failed == dict.fromkeys(range(300), "cancelled")
    assert 0 < len(keys) < 30


async def test_output_topic_with_the_suffix_of_results_gives_no_result(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    await mq.topics.create("exam.results", partitions=1, colocate_with=TOPIC)
    batch = await mq.submit_batch(TOPIC, [b"x"])
    await mq.run(lambda _: ("exam.results", b"passed"), TOPIC, group=GROUP, semantics="exactly_once", until_idle=True)
    await mq.run(lambda _: None, TOPIC, group=GROUP, results=True, until_idle=True)
    assert (await batch.result()).failed == {0: "no_result"}


async def test_dead_job_without_a_stored_error_does_not_get_its_earlier_ending(virtual_cluster, monkeypatch):
    mq = await connected(virtual_cluster, partitions=1)
    job = await mq.submit(TOPIC, b"x")
    await job.cancel()
    await mq.groups.reset(GROUP, TOPIC, to="earliest")
    monkeypatch.setattr(DeadLetters, "_endings", lambda *_: [])
    await reject(mq, job)
    status = await job.status()
    assert (status.state, status.error) == ("dead", "Rejected: no such image")


async def test_purge_keeps_the_ending_of_a_job_that_cleanup_has_removed(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1, cleanup="settled", cleanup_groups=[GROUP])
    await mq.publish(TOPIC, b"holds the start of the log")
    await mq.leases.receive(TOPIC, group=GROUP, lease="1h")
    jobs = [await mq.submit(TOPIC, bytes(400_000)) for _ in range(20)]
    for job in jobs:
        await job.cancel()
    await asyncio.sleep(400)
    assert 1 not in [message.offset for message in await stored(mq, TOPIC)]
    await mq.groups.reset(GROUP, TOPIC, to="earliest")
    await mq.queues.purge_all(TOPIC, group=GROUP)
    assert (await jobs[0].status()).state == "cancelled"
