"""Each call that writes more than once is refused, crashes after each write, and races with its opposite."""

import asyncio
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from interrupted_calls import RECOVERY_S, after_each_write, each_call, prepared
from several_writes import (
    CALLS,
    GROUP,
    KEYS,
    code_of,
    freeze,
    ignore,
    progress,
    put,
    queue,
    schedules,
    start_worker,
    used_group,
)

import corgi
from corgi.broker.consumers.changes import GroupChanges
from corgi.broker.kafka.apis import delete_share_group_offsets
from corgi.broker.kafka.errors import Code
from corgi.broker.service.futures import Future
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.schedules import Schedule


@cache
def in_sequence(case, *calls):
    """Return the error codes of calls that run one after the other, and the state afterwards."""
    with prepared(case.prepare) as scene:
        codes = [scene.cluster.run(code_of(call(scene.mq))) for call in calls]
        return codes, scene.cluster.run(case.observe(scene.mq))


def check_one_of(found, first, second, *, as_a_whole):
    if as_a_whole:
        assert found in (first, second)
    assert all(place in allowed for place, *allowed in zip(found, first, second, strict=True)), (found, first, second)


def test_each_call_is_documented():
    page = (Path(__file__).parents[3] / "docs/internals/several-writes.md").read_text(encoding="utf-8")
    assert not [name for name in CALLS if f"`{name}`" not in page]


@pytest.mark.long
@each_call
def test_refusal_changes_nothing(name):
    case = CALLS[name]

    async def check(mq):
        if case.obstruct:
            await case.obstruct(mq)
        before = await case.observe(mq)
        assert await code_of((case.refused or case.call)(mq)) == case.refusal
        await asyncio.sleep(0.5)
        assert await case.observe(mq) == before

    with prepared(case.prepare) as scene:
        scene.cluster.run(check(scene.mq))


@pytest.mark.long
@each_call
def test_crash_after_each_write(name):
    case = CALLS[name]
    _, before = in_sequence(case)
    codes, after = in_sequence(case, case.call)
    assert codes == [None]
    assert before != after

    async def check(scene, task):
        await scene.crash(task)
        scene.check_nothing_is_left()
        check_one_of(await case.observe(scene.mq), before, after, as_a_whole=case.is_atomic)
        await code_of(case.call(scene.mq))
        assert await case.observe(scene.mq) == after

    after_each_write(case.prepare, case.call, check)


@pytest.mark.long
@each_call
def test_race_with_the_opposite_after_each_write(name):
    case = CALLS[name]
    codes, first = in_sequence(case, case.call, case.opposite)
    other_codes, second = in_sequence(case, case.opposite, case.call)

    async def check(scene, task):
        opposite = asyncio.create_task(code_of(case.opposite(await scene.connect())))
        await asyncio.wait([opposite], timeout=0.5)
        scene.release()
        assert {await task, await opposite} <= {*codes, *other_codes, case.lost_race}
        check_one_of(await case.observe(scene.mq), first, second, as_a_whole=case.is_ordered)

    after_each_write(case.prepare, case.call, check)


@pytest.mark.long
@pytest.mark.parametrize("topic", ["jobs", "events"])
def test_join_during_a_deletion_finds_all_progress_or_none(topic):
    outcomes = set()

    async def check(scene, task):
        runs = []

        async def handle(message):
            runs.append(message.key)

        other = await scene.connect()
        worker = asyncio.create_task(other.run(handle, topic, group=GROUP, start="earliest"))
        await asyncio.sleep(0.5)
        scene.release()
        code = await task
        await asyncio.sleep(RECOVERY_S)
        assert not worker.done()
        *offsets, filters = await progress(other)
        outcomes.add((code, len(runs), sum(offsets), len(filters)))

    after_each_write(used_group, CALLS["groups.delete"].call, check)
    assert outcomes == {("group-not-empty", 0, 4, 1), (None, 2, 2, 0)}


@pytest.mark.long
def test_repeated_deletion_is_refused_only_if_nothing_was_deleted():
    async def check(scene, task):
        scene.cluster.nodes.kill(1)
        scene.cluster.nodes.start(1)
        worker = scene.cluster.spawn(join(scene))
        scene.cluster.stall(RECOVERY_S + 2)
        await worker
        if await task == "group-not-empty":
            assert (await progress(scene.mq))[:4] == [1, 1, 1, 1]

    async def join(scene):
        await start_worker(await scene.connect())

    after_each_write(used_group, CALLS["groups.delete"].call, check)


@pytest.mark.long
def test_reset_during_a_deletion_applies_to_all_partitions_or_none():
    async def check(scene, task):
        reset = asyncio.create_task(code_of((await scene.connect()).groups.reset(GROUP, "jobs", 1)))
        await asyncio.sleep(0.5)
        scene.release()
        assert await task is None
        assert await reset in (None, "unknown-group")
        assert await progress(scene.mq) == [0, 0, 0, 0, {}]

    after_each_write(used_group, CALLS["groups.delete"].call, check)


@pytest.mark.long
def test_freeze_during_a_deletion_reports_what_was_deleted():
    async def check(scene, task):
        freezing = asyncio.create_task(freeze(await scene.connect()))
        await asyncio.sleep(0.5)
        scene.release()
        await freezing
        if await task == "topic-frozen":
            assert (await progress(scene.mq))[:4] == [1, 1, 1, 1]

    after_each_write(used_group, CALLS["groups.delete"].call, check)


@pytest.mark.parametrize("topic", ["jobs", "events"])
async def test_frozen_topic_refuses_a_whole_deletion(virtual_cluster, topic):
    mq = await corgi.connect(virtual_cluster.servers)
    await used_group(mq)
    before = await progress(mq)
    await freeze(mq, topic)
    assert await code_of(mq.groups.delete(GROUP)) == "topic-frozen"
    assert await progress(mq) == before


@pytest.mark.virtual_cluster(memory_groups=1)
async def test_deletion_fences_a_memory_group(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("events", durability="memory")
    await mq.publish("events", b"")
    await mq.run(ignore, "events", group=GROUP, start="earliest", until_idle=True)
    await mq.groups.delete(GROUP)
    assert await mq.groups.list() == []


@pytest.mark.long
def test_refusal_lets_the_sessions_of_dead_workers_expire():
    async def check(scene):
        await scene.crash(scene.mq.worker)
        assert await code_of(scene.mq.groups.delete(GROUP)) == "group-not-empty"
        await asyncio.sleep(60)
        await scene.mq.groups.delete(GROUP)

    with prepared(start_worker) as scene:
        scene.cluster.run(check(scene))


def test_share_offset_is_altered_with_one_write():
    def alter(node):
        return node.services.share_offsets.reset(GROUP, node.meta.topics.get("jobs").topic, 0, 1)

    async def check(scene):
        assert await (await scene.interrupt(lambda _: scene.on_node(alter), 1)) is None
        assert await progress(scene.mq) == [0, 0, 1, 0, {}]

    with prepared(queue) as scene:
        scene.cluster.run(check(scene))


def test_reader_of_one_partition_keeps_all_share_offsets():
    def delete(node):
        context = SimpleNamespace(node=node, services=node.services, topic=node.meta.topics.get, uuid_of=bytes)
        call = SimpleNamespace(context=context, request=SimpleNamespace(group=GROUP), refusal=lambda *_: 0)
        return delete_share_group_offsets._delete(call, "jobs")

    async def check(scene):
        before = await progress(scene.mq)
        async with scene.mq.queue("jobs", KEYS[0], group=GROUP) as reader:
            await scene.mq.publish("jobs", b"", key=KEYS[0], headers={"task": "x"})
            await anext(reader)
            assert (await scene.on_node(delete)).error == Code.NON_EMPTY_GROUP
            assert await progress(scene.mq) == before

    with prepared(used_group) as scene:
        scene.cluster.run(check(scene))


@pytest.mark.long
@pytest.mark.virtual_cluster(nodes=3)
async def test_successor_completes_a_deletion(virtual_cluster, monkeypatch):
    mq = await corgi.connect(virtual_cluster.servers)
    await used_group(mq)
    (summary,) = await mq.groups.list()
    client = await corgi.connect(virtual_cluster.servers)
    stalled = Future()
    with monkeypatch.context() as patch:
        patch.setattr(GroupChanges, "erase", lambda *_: stalled)  # it stops after the decision
        task = asyncio.create_task(client.groups.delete(GROUP))
        await asyncio.sleep(1)
    task.cancel()
    client._shell.kill()
    virtual_cluster.cut_off(summary.coordinator)
    await asyncio.sleep(15)
    assert await mq.groups.list() == []
    await mq.run(ignore, "jobs", group=GROUP, until_idle=True)
    virtual_cluster.heal()
    virtual_cluster.nodes.process_of(summary.coordinator).call(stalled.finish)
    await asyncio.sleep(5)
    assert await progress(mq) == [0, 0, 1, 1, {}]


async def test_two_puts_leave_one_schedule(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await queue(mq)
    for _ in range(5):
        await asyncio.gather(*[put(mq, key) for key in KEYS])
        assert len(*await schedules(mq)) == 1


def test_schedule_below_level_8_has_the_released_fields():
    _, body = data_record(Schedule(1, "report", 0, "@daily", "UTC", "once", b"", next_ms=1))
    assert len(msgspec.msgpack.decode(body)) == 11


def put_ticks(mq, key, cron="* * * * * *"):
    return mq.schedules.put("tick", "ticks", b"", key=key, cron=cron, missed="all")


async def ticking(mq):
    await mq.topics.create("ticks", partitions=2)
    await put_ticks(mq, KEYS[0])
    await asyncio.sleep(1.5)


async def check_each_second_once(mq, cluster):
    seconds = []

    async def note(message):
        seconds.append(int(dict(message.headers)["corgi-scheduled-at"]) // 1000)

    ended = cluster.wall()
    await asyncio.sleep(1.5)
    await mq.schedules.delete("tick")
    await mq.run(note, "ticks", group="audit", start="earliest", until_idle=True)
    assert sorted(seconds) == list(range(min(seconds), max(seconds) + 1))
    assert max(seconds) > ended


@pytest.mark.long
def test_interrupted_move_fires_each_time_once():
    async def check(scene, task):
        await scene.crash(task)
        await check_each_second_once(scene.mq, scene.cluster)

    after_each_write(ticking, partial(put_ticks, key=KEYS[1]), check)


@pytest.mark.parametrize("key", KEYS)
def test_slow_change_of_expression_fires_each_time_once(key):
    async def check(scene):
        task = await scene.interrupt(partial(put_ticks, key=key, cron="*/1 * * * * *"), 0)
        change = scene.held.pop(0)
        scene.release()
        await asyncio.sleep(3)
        scene.held = [change]
        scene.release()
        assert await task is None
        await check_each_second_once(scene.mq, scene.cluster)

    with prepared(ticking) as scene:
        scene.cluster.run(check(scene))


@pytest.mark.long
@pytest.mark.virtual_cluster(nodes=3)
async def test_racing_moves_fire_each_time_once(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await ticking(mq)
    for lead_ms in range(0, 60, 4):
        await asyncio.sleep(-(virtual_cluster.wall() + lead_ms / 1000) % 1)
        await asyncio.gather(*[put_ticks(mq, key) for key in KEYS])
        await put_ticks(mq, KEYS[0], "*/1 * * * * *")
    await check_each_second_once(mq, virtual_cluster)
