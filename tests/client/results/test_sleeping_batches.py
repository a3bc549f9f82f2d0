"""An open batch sleeps, and its leader wakes it when one of its jobs ends."""

import asyncio

import pytest
from hypothesis import given
from hypothesis import strategies as st

import corgi
from corgi.base.jobs import awaited_jobs
from corgi.base.jobs.awaited_jobs import BLOCK, awaited_key, decode_awaited, encode_awaited
from corgi.broker.queues.job_counts import JobCensus
from corgi.broker.queues.outcomes import wake_ups
from corgi.broker.trace.submitted_jobs import Ending
from corgi.client.consume.handlers import batch_callbacks
from corgi.client.consume.handlers.batch_callbacks import BatchCallbacks
from corgi.client.results import batch_states
from corgi.client.results.watch import ask_about
from corgi.client.transport.requests import route_of
from corgi.core.state.queues.settled import PIECE, Settled, with_ranges
from results_support import GROUP, TOPIC, connected, upper, working

pytestmark = pytest.mark.long

BATCHES = TOPIC + ".batches"


@pytest.fixture
def turns(monkeypatch):
    """The offset of each batch that a worker takes."""
    taken = []
    take_turn = BatchCallbacks._take_turn

    async def counting(self, message, job):
        taken.append(message.offset)
        return await take_turn(self, message, job)

    monkeypatch.setattr(BatchCallbacks, "_take_turn", counting)
    return taken


async def asleep(mq, *keys):
    """Return a batch with a paused job for each key, which a worker has put to sleep."""
    for key in keys:
        await mq.queues.pause(TOPIC, group=GROUP, key=key)
    batch = await mq.submit_batch(TOPIC, [(key, b"x") for key in keys])
    async with working(mq, upper):
        await asyncio.sleep(0.5)
    return batch


def nodes_of(cluster):
    return [process.node for process in map(cluster.nodes.process_of, cluster.nodes.members) if process]


def callbacks_due(cluster):
    """Return what the query of the autoscaling guide counts for batches."""
    due = 0
    for node in nodes_of(cluster):
        census = JobCensus(node, node.services.led_partitions)
        list(census.count())
        jobs = census.jobs[BATCHES, GROUP]
        due += sum(jobs.by_state[state] for state in ("ready", "running", "retrying"))
    return due


async def test_open_batches_take_one_turn_each(virtual_cluster, turns, monkeypatch):
    monkeypatch.setattr(batch_callbacks, "CONCURRENCY", 1)
    mq = await connected(virtual_cluster, partitions=2)
    await mq.queues.pause(TOPIC, group=GROUP, key="paused")
    for _ in range(40):
        await mq.submit_batch(TOPIC, [("paused", b"x")])
    for _ in range(2):  # a restart wakes none
        async with working(mq, upper):
            await asyncio.sleep(15)
    assert len(turns) == 40
    async with working(mq, upper):
        assert (await (await mq.submit_batch(TOPIC, [b"x"])).result("500ms")).failed == {}


@pytest.mark.parametrize("ending", ["resume", "cancel", "purge", "trim", "reset"])
async def test_every_ending_wakes_the_batch(virtual_cluster, ending):
    mq = await connected(virtual_cluster, partitions=1)
    batch = await asleep(mq, "a")
    end = {
        "resume": lambda: mq.queues.resume(TOPIC, group=GROUP, key="a"),
        "cancel": mq.job(batch.jobs[0]).cancel,
        "purge": lambda: mq.queues.purge_all(TOPIC, group=GROUP),
        "trim": lambda: mq.topics.trim(TOPIC, {0: 1}),
        "reset": lambda: mq.groups.reset(GROUP, TOPIC, to="latest"),
    }
    await end[ending]()
    async with working(mq, upper):
        assert len((await batch.result("1s")).failed) == (ending != "resume")


async def test_open_batch_is_not_retrying(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    batch = await asleep(mq, "a")
    assert (await batch.status()).state == "ready"
    async with working(mq, upper):
        await asyncio.sleep(0.5)
        assert (await batch.status()).state == "running"
    await mq.job(batch.jobs[0]).cancel()
    await asyncio.sleep(2)
    assert callbacks_due(virtual_cluster) == 1
    assert (await batch.status()).state == "ready"


async def test_progress_follows_any_job(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    batch = await asleep(mq, "a", "b", "c")
    async with working(mq, upper):
        for ended, key in enumerate("cb", 1):
            await mq.queues.resume(TOPIC, group=GROUP, key=key)
            await asyncio.sleep(1.5)
            assert (await batch.status()).progress == {"ended": ended, "total": 3}


async def test_batch_finds_endings_after_many_unfinished_jobs(virtual_cluster, turns, monkeypatch):
    monkeypatch.setattr("corgi.client.results.batch_states.JOBS_MAX", 2)
    monkeypatch.setattr("corgi.client.results.batch_states.REQUESTS_MAX", 1)
    mq = await connected(virtual_cluster, partitions=1)
    batch = await asleep(mq, *"aaaab")
    await mq.queues.resume(TOPIC, group=GROUP, key="b")
    async with working(mq, upper):
        await asyncio.sleep(12)
        assert (await batch.status()).progress == {"ended": 1, "total": 5}
        turns.clear()
        await asyncio.sleep(5)
    assert turns == []


async def test_batch_sleeps_until_the_copy_of_a_dead_job_ends(virtual_cluster, turns):
    mq = await connected(virtual_cluster, partitions=1, cleanup="settled", cleanup_groups=[GROUP])
    await mq.queues.pause(TOPIC, group=GROUP, key="slow")
    batch = await mq.submit_batch(TOPIC, [("broken", b"x"), ("slow", b"x")])
    async with working(mq, lambda message: message.reject()):
        await asyncio.sleep(15)
    assert (await mq.topics.describe(TOPIC)).partitions[0].start > 0
    await mq.queues.pause(TOPIC, group=GROUP, key="broken")
    await mq.dead_letters(TOPIC, group=GROUP).retry()
    await mq.queues.resume(TOPIC, group=GROUP, key="slow")
    async with working(mq, upper):
        await asyncio.sleep(2)
        turns.clear()
        await asyncio.sleep(5)
        assert turns == []
        await mq.queues.resume(TOPIC, group=GROUP, key="broken")
        assert (await batch.result("1s")).failed == {}


async def test_outcome_has_the_result_of_a_purged_job_that_ran_again(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    batch = await asleep(mq, "a", "b")
    await mq.queues.purge(TOPIC, "a", group=GROUP)
    async with working(mq, upper):
        await asyncio.sleep(2)
    assert (await batch.status()).progress == {"ended": 1, "total": 2}
    await mq.groups.reset(GROUP, TOPIC, to="earliest")
    async with working(mq, upper):
        for key in "ba":
            await mq.queues.resume(TOPIC, group=GROUP, key=key)
            await asyncio.sleep(1)
        assert (await batch.result("1s")).failed == {}


async def test_due_callback_counts_as_a_job_without_workers(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    batch = await asleep(mq, "a")
    await asleep(mq, "b")
    assert callbacks_due(virtual_cluster) == 0
    await mq.job(batch.jobs[0]).cancel()
    await asyncio.sleep(0.5)
    assert callbacks_due(virtual_cluster) == 1


@pytest.mark.virtual_cluster(nodes=3, groups=2)
async def test_new_leader_wakes_only_the_finished_batch(virtual_cluster, turns):
    mq = await connected(virtual_cluster, partitions=2)
    batch = await asleep(mq, "a", "d")
    await asleep(mq, "other")
    turns.clear()
    home = (await mq.topics.describe(BATCHES)).partitions[batch._address.partition]
    virtual_cluster.nodes.kill(home.leader)
    async with working(mq, upper):
        await mq.queues.purge(TOPIC, "a", group=GROUP)
        await mq.queues.resume(TOPIC, group=GROUP, key="d")
        assert (await batch.result("2s")).failed == {0: "purged"}
        await asyncio.sleep(3)
    assert len(turns) == 1


@pytest.mark.virtual_cluster(nodes=3, groups=3)
async def test_jobs_on_other_nodes_wake_the_batch(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=3)
    await mq.nodes.set_replicas(1)
    await asyncio.sleep(20)
    route = await route_of(mq._shell, TOPIC)
    keys = {route.keyed[b"%d" % key]: str(key) for key in range(50)}
    batch = await asleep(mq, *keys.values())
    partitions = (await mq.topics.describe(TOPIC)).partitions
    leader = partitions[batch._address.partition].leader
    last = next(one.partition for one in partitions if leader not in one.replicas)
    async with working(mq, upper):
        for partition in sorted(keys, key=last.__eq__):
            await asyncio.sleep(2 * (partition == last))
            await mq.queues.resume(TOPIC, group=GROUP, key=keys[partition])
        assert (await batch.result("1s")).failed == {}


@pytest.mark.parametrize("record", [None, b"malformed"])
async def test_batch_without_its_record_is_woken(virtual_cluster, record):
    mq = await connected(virtual_cluster, partitions=1)
    batch = await asleep(mq, "a")
    await mq.publish(TOPIC + ".results", record, key=awaited_key(batch._address.query.offset), partition=0)
    await mq.jobs.run_now(batch.id, group=GROUP)
    async with working(mq, upper):
        await asyncio.sleep(0.5)
        await mq.queues.resume(TOPIC, group=GROUP, key="a")
        assert (await batch.result("2s")).failed == {}


async def test_nothing_remains_after_the_last_callback(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1)
    [node] = nodes_of(virtual_cluster)
    routines = len(node.driver.unfinished)
    batch = await asleep(mq, "a")
    await mq.queues.resume(TOPIC, group=GROUP, key="a")
    async with working(mq, upper):
        await batch.result()
    await asyncio.sleep(1)
    assert len(node.driver.unfinished) == routines
    assert not any(part.timed for part in node.services.led_partitions.partitions.values())


OFFSETS = st.sets(st.integers(PIECE - 2 * BLOCK, PIECE + 2 * BLOCK))


@given(OFFSETS, OFFSETS, st.integers(PIECE - 3 * BLOCK, PIECE + BLOCK))
def test_blocks_agree_with_the_settled_set(awaited, done, floor):
    settled = with_ranges(Settled(), [(offset, offset + 1) for offset in sorted(done)], floor=floor)
    blocks = decode_awaited(encode_awaited({3: awaited}))
    ended = [bits & settled.bits(number * BLOCK, BLOCK) for (_, number), bits in blocks.items()]
    assert sum(map(int.bit_count, ended)) == sum(map(settled.has, awaited))


def test_record_of_a_scattered_batch_is_cut():
    offsets = range(0, 2 * awaited_jobs.BLOCKS_MAX * BLOCK, BLOCK)
    assert len(decode_awaited(encode_awaited({0: offsets}))) == awaited_jobs.BLOCKS_MAX


@pytest.fixture
def no_history(monkeypatch):
    """A busy cluster, whose traces no longer tell how a job has ended."""
    monkeypatch.setattr("corgi.broker.trace.submitted_jobs._ending_of", lambda *_: Ending("result_expired"))


@pytest.fixture
def asked(monkeypatch):
    """The offset of each job that a batch asks about."""
    offsets = []

    async def counting(shell, topic, partition, queries, *arguments, **options):
        offsets.extend([query.offset for query in queries])
        return await ask_about(shell, topic, partition, queries, *arguments, **options)

    monkeypatch.setattr(batch_states, "ask_about", counting)
    return offsets


async def test_steady_progress_does_not_hide_later_jobs(virtual_cluster, no_history, monkeypatch):
    monkeypatch.setattr(batch_states, "JOBS_MAX", 4)
    monkeypatch.setattr(batch_states, "REQUESTS_MAX", 1)
    mq = await connected(virtual_cluster, partitions=1, results="1m")
    batch = await mq.submit_batch(TOPIC, [("slow", b"x")] * 30 + [(None, b"x")] * 10)

    async def handle(message):
        await asyncio.sleep(4 if message.key else 0)

    async with working(mq, handle):
        await asyncio.sleep(15)
        assert (await batch.status()).progress == {"ended": 13, "total": 40}
        assert (await batch.result("3m")).failed == {}


async def test_success_of_a_retried_job_outlasts_its_result(virtual_cluster):
    mq = await connected(virtual_cluster, partitions=1, results="20s", cleanup="settled", cleanup_groups=[GROUP])
    await mq.queues.pause(TOPIC, group=GROUP, key="slow")
    batch = await mq.submit_batch(TOPIC, [("broken", b"x"), ("slow", b"x")])
    async with working(mq, lambda message: message.reject()):
        await asyncio.sleep(3)
    await mq.dead_letters(TOPIC, group=GROUP).retry()
    async with working(mq, upper):
        await asyncio.sleep(120)
        await mq.queues.resume(TOPIC, group=GROUP, key="slow")
        assert (await batch.result()).failed == {}


async def test_many_failed_jobs_are_checked_less_often(virtual_cluster, asked, monkeypatch):
    monkeypatch.setattr(batch_callbacks, "FAILED_JOB_S", 30)
    mq = await connected(virtual_cluster, partitions=1)
    batch = await mq.submit_batch(TOPIC, [("broken", b"x")] + [("slow", b"x")] * 20)

    async def handle(message):
        if message.key == b"broken":
            message.reject()
        else:
            await asyncio.sleep(4)

    async with working(mq, handle):
        await asyncio.sleep(3)
        asked.clear()
        await asyncio.sleep(60)
        assert asked.count(0) == 1
        assert (await batch.result()).failed == {0: "dead"}


async def test_shortened_retention_wakes_the_batch(virtual_cluster, no_history, turns):
    mq = await connected(virtual_cluster, partitions=1)
    await mq.queues.pause(TOPIC, group=GROUP, key="a")
    batch = await mq.submit_batch(TOPIC, [("a", b"x"), ("b", b"x")])
    async with working(mq, upper):
        await asyncio.sleep(3)
        await mq.topics.alter(TOPIC + ".results", retention_ms=30_000)
        await asyncio.sleep(150)
        assert len(turns) < 20
        await mq.queues.resume(TOPIC, group=GROUP, key="a")
        assert (await batch.result("5s")).failed == {}


async def test_refused_saves_leave_slots_for_callbacks(virtual_cluster, monkeypatch):
    monkeypatch.setattr(batch_callbacks, "CONCURRENCY", 6)
    mq = await connected(virtual_cluster, partitions=1)
    last = await asleep(mq, "last")
    await mq.queues.pause(TOPIC, group=GROUP, key="a")
    batches = [await mq.submit_batch(TOPIC, [("a", b"x")]) for _ in range(20)]
    [node] = nodes_of(virtual_cluster)
    memory = node.services.router.memory

    def refuse(*_):
        raise corgi.CorgiError("overloaded", "near its memory limit")

    monkeypatch.setattr(type(memory), "check", refuse)
    monkeypatch.setattr(memory, "full_nodes", {0})
    async with working(mq, upper):
        await asyncio.sleep(12)
        await mq.queues.resume(TOPIC, group=GROUP, key="last")
        assert (await last.result("2s")).failed == {}
        memory.full_nodes.clear()
        await mq.queues.resume(TOPIC, group=GROUP, key="a")
        for batch in batches:
            assert (await batch.result("12s")).failed == {}


async def test_partition_without_a_leader_leaves_slots_for_callbacks(virtual_cluster, monkeypatch):
    monkeypatch.setattr(batch_callbacks, "CONCURRENCY", 6)
    mq = await connected(virtual_cluster, partitions=2)
    route = await route_of(mq._shell, TOPIC)
    keys = {route.keyed[b"%d" % key]: str(key) for key in range(20)}
    last = await asleep(mq, keys[0])
    for _ in range(20):
        await mq.submit_batch(TOPIC, [(keys[1], b"x")])

    async def unanswered(shell, topic, partition, *arguments, **options):
        if partition == 1:
            await asyncio.sleep(shell.options.request_timeout_s)
            raise corgi.CorgiError("no-quorum")
        return await ask_about(shell, topic, partition, *arguments, **options)

    monkeypatch.setattr(batch_states, "ask_about", unanswered)
    async with working(mq, upper):
        await asyncio.sleep(12)
        await mq.queues.resume(TOPIC, group=GROUP, key=keys[0])
        assert (await last.result("2s")).failed == {}


async def test_wake_up_keeps_the_session_of_a_late_worker(virtual_cluster, monkeypatch):
    async def wake_none(*_):
        pass

    mq = await connected(virtual_cluster, partitions=1)
    batch = await asleep(mq, "a")
    topic = (await mq.topics.describe(BATCHES)).id
    async with working(mq, upper):
        await asyncio.sleep(1)
        nodes = list(virtual_cluster.nodes.up())
        with monkeypatch.context() as until_the_restart:
            until_the_restart.setattr(wake_ups._Waker, "_end_postponements", wake_none)
            await mq.job(batch.jobs[0]).cancel()
            for node in nodes:
                virtual_cluster.nodes.kill(node)
        virtual_cluster._connections.unreachable.update(nodes)
        virtual_cluster.nodes.start_all()
        await asyncio.sleep(20)
        led = [node.services.led_partitions.partitions.get((topic, 0)) for node in nodes_of(virtual_cluster)]
        awaited = [len(part.works[GROUP].absent) for part in led if part is not None]
        virtual_cluster.heal()
        assert list((await batch.result("30s")).failed) == [0]
    assert awaited == [1]
