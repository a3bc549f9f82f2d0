"""A reset that is decided is completed by the nodes, in one order with the other changes of its consumer group."""

import asyncio
from functools import partial

import pytest
from interrupted_calls import RECOVERY_S, after_each_write, prepared
from several_writes import GROUP, code_of, freeze, ignore, progress, queue, used_group

import corgi
from corgi.broker.consumers import resets
from corgi.broker.service.futures import Future
from corgi.client.transport.requests import ask_for, info_of
from corgi.wire.group_messages import ResetGroup, ResetGroupReply

pytestmark = pytest.mark.long
each_topic = pytest.mark.parametrize("topic", ["events", "jobs"])


async def offsets(mq, topic):
    events_0, events_1, jobs_0, jobs_1, _ = await progress(mq)
    return [events_0, events_1] if topic == "events" else [jobs_0, jobs_1]


def groups_of(scene):
    return scene.cluster.nodes.process_of(1).node.groups


def rewind(topic, mq):
    return mq.groups.reset(GROUP, topic, 0, timeout="60s")


async def send_reset(mq, topic, offset, token):
    info = await info_of(mq._shell, topic)
    request = ResetGroup(GROUP, ((info.topic, 0, offset), (info.topic, 1, offset)), token=token)
    await ask_for(mq._shell, request, ResetGroupReply, group=mq._shell.core.routing.home(GROUP))


@each_topic
def test_death_of_client_and_node_leaves_all_or_nothing(topic):
    outcomes = []

    async def check(scene, task):
        await scene.crash(task)
        scene.check_nothing_is_left()  # before a request reaches the coordinator
        outcomes.append(await offsets(scene.mq, topic))

    after_each_write(used_group, partial(rewind, topic), check)
    assert outcomes == [[1, 1]] + [[0, 0]] * (len(outcomes) - 1)


@each_topic
def test_two_resets_around_a_crash_end_in_one_order(topic):
    outcomes = []

    async def check(scene, task):
        await scene.crash(task)
        await send_reset(scene.mq, topic, 1, "second")
        await send_reset(scene.mq, topic, 0, "first")
        outcomes.append(await offsets(scene.mq, topic))

    after_each_write(used_group, lambda mq: send_reset(mq, topic, 0, "first"), check)
    assert outcomes == [[0, 0]] + [[1, 1]] * (len(outcomes) - 1)


def test_job_that_ends_during_an_interrupted_reset_runs_once():
    async def work(mq):
        return (await mq.run(ignore, "jobs", group=GROUP, until_idle=True)).handled

    async def prepare(mq):
        await queue(mq)
        await work(mq)

    async def check(scene, task):
        is_decided = task.done() or any(group.machine.consumer_groups.open_resets for group in groups_of(scene))
        runs = await work(await scene.connect())
        await scene.crash(task)
        assert runs + await work(scene.mq) == (2 if is_decided else 0)

    after_each_write(prepare, partial(rewind, "jobs"), check)


@each_topic
def test_freeze_during_a_reset_is_reported_truly_and_blocks_nothing(topic):
    async def check(scene, task):
        await freeze(await scene.connect(), topic)
        scene.release()
        expected = {None: [[0, 0]], "topic-frozen": [[1, 1]], "outcome-unknown": [[0, 1], [1, 0]]}[await task]
        assert await offsets(scene.mq, topic) in expected

    after_each_write(used_group, partial(rewind, topic), check)


@each_topic
def test_freeze_during_a_reset_leaves_all_or_nothing(topic):
    outcomes = []

    async def check(scene, task):
        await freeze(await scene.connect(), topic)
        scene.release()
        await task
        outcomes.append(await offsets(scene.mq, topic))

    after_each_write(used_group, partial(rewind, topic), check)
    assert {tuple(outcome) for outcome in outcomes} == {(0, 0), (1, 1)}


@each_topic
def test_deletion_of_the_topic_ends_its_reset(topic):
    async def check(scene, task):
        await (await scene.connect()).topics.delete(topic)
        scene.release()
        assert await task is None

    after_each_write(used_group, partial(rewind, topic), check)


def test_deletion_during_a_reset_follows_it_and_frees_the_numbers():
    async def check(scene, task):
        deletion = asyncio.create_task(code_of((await scene.connect()).groups.delete(GROUP)))
        await asyncio.sleep(0.5)
        scene.release()
        assert (await task, await deletion) == (None, None)
        assert await scene.mq.groups.list() == []
        for group in groups_of(scene):
            assert not group.machine.cursors.reset_numbers
            assert not group.machine.consumer_groups.by_name

    after_each_write(used_group, partial(rewind, "events"), check)


def test_reset_waits_for_a_transaction_that_locks_an_offset_after_the_decision():
    async def check(scene):
        task = await scene.interrupt(partial(rewind, "events"), 1)
        cursors = [group.machine.cursors for group in groups_of(scene)]
        key, cursor = next(cursors[0].of_group(GROUP))
        cursors[0].hold(key, 700, cursor)
        scene.release()
        await asyncio.sleep(5)
        assert not task.done()
        cursors[0].release(key, 700)
        assert await task is None
        assert await offsets(scene.mq, "events") == [0, 0]

    with prepared(used_group) as scene:
        scene.cluster.run(check(scene))


@pytest.mark.virtual_cluster(nodes=3)
@each_topic
async def test_successor_completes_a_reset_and_fences_its_predecessor(virtual_cluster, monkeypatch, topic):
    async def append_late(*arguments):
        await stalled
        await append(*arguments)

    mq = await corgi.connect(virtual_cluster.servers)
    await used_group(mq)
    (summary,) = await mq.groups.list()
    client = await corgi.connect(virtual_cluster.servers)
    append, stalled = resets.append, Future()
    with monkeypatch.context() as patch:
        patch.setattr(resets, "append", append_late)
        task = asyncio.create_task(rewind(topic, client))
        await asyncio.sleep(1)
    task.cancel()
    client._shell.kill()
    virtual_cluster.cut_off(summary.coordinator)
    await asyncio.sleep(15)
    assert await offsets(mq, topic) == [0, 0]
    await mq.groups.delete(GROUP)
    virtual_cluster.heal()
    await asyncio.sleep(5)
    virtual_cluster.nodes.process_of(summary.coordinator).call(stalled.finish)
    await asyncio.sleep(5)
    assert await mq.groups.list() == []


async def test_decision_that_has_timed_out_is_completed(virtual_cluster, monkeypatch):
    async def time_out(*arguments):
        monkeypatch.setattr(resets.GroupResets, "_write_record", write_record)
        await write_record(*arguments)
        client._shell.kill()
        return corgi.CorgiError("timeout")

    mq, client = [await corgi.connect(virtual_cluster.servers) for _ in range(2)]
    await used_group(mq)
    write_record = resets.GroupResets._write_record
    monkeypatch.setattr(resets.GroupResets, "_write_record", time_out)
    task = asyncio.create_task(code_of(rewind("events", client)))
    await asyncio.sleep(RECOVERY_S)
    task.cancel()
    assert await offsets(mq, "events") == [0, 0]


def test_reset_that_loses_against_a_deletions_fence_is_repeated():
    async def check(scene):
        other = await scene.connect()
        scene.allowed = 0
        deletion = asyncio.create_task(code_of(other.groups.delete(GROUP)))
        await asyncio.sleep(0.5)
        reset = await scene.interrupt(partial(rewind, "events"), 0)
        scene.release()  # the fence, and then the decision
        assert await deletion is None
        assert await reset in (None, "unknown-group")

    with prepared(used_group) as scene:
        scene.cluster.run(check(scene))
