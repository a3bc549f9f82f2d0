"""An object that cannot be read: readers wait for it, others are served, and only an operator declares a loss."""

import asyncio
from collections import Counter

import pytest
from object_support import (  # noqa: F401 - two are fixtures
    MESSAGES,
    OBJECT_BYTES,
    accept_loss,
    change,
    connected_client,
    finding_codes,
    first_values,
    group_of,
    history,
    nodes,
    offloaded,
    place,
    publish,
    report,
    restart_all,
    shared_bucket,
    stored,
    sweep_now,
    verified,
)

import corgi
from corgi.client.admin.health import check_health
from corgi.client.transport.fetching import FetchTarget, fetch_each
from corgi.client.transport.requests import ask
from corgi.lab.sim.object_store import Contents
from corgi.wire.messages import Fetch
from corgi.wire.store_messages import StoreAction
from waiting import eventually

THREE_NODES = pytest.mark.virtual_cluster(nodes=3, groups=2, object_bytes=OBJECT_BYTES)

pytestmark = [
    pytest.mark.long,
    pytest.mark.extended,
    pytest.mark.virtual_cluster(nodes=1, groups=1, object_bytes=OBJECT_BYTES),
]


def second_object(cluster, bucket):
    """Return its name, and its offsets."""
    entry = place(cluster)[1].entry(1)
    return bucket.numbered()[group_of(cluster), entry.slot], range(entry.base_offset, entry.end_offset)


def spoil(bucket, name, harm):
    content = bucket.objects[name]
    match harm:
        case "missing":
            del bucket.objects[name]
        case "damaged":
            middle = len(content) * 2 // 3
            bucket.objects[name] = content[:middle] + bytes([content[middle] ^ 1]) + content[middle + 1 :]
        case "swapped":
            bucket.objects[name] = bucket.objects[min(bucket.numbered().values())]
        case _:
            getattr(bucket, harm).add(name)
    return content


async def work(mq, seconds, group="app"):
    """Run a worker for a while, and return how often it handled each offset."""
    handled, stop = Counter(), asyncio.Event()

    async def handle(message):
        await asyncio.sleep(0.01)
        handled[message.offset] += 1

    asyncio.get_running_loop().call_later(seconds, stop.set)
    try:
        await mq.run(handle, "log", group=group, start="earliest", stop=stop)
    except corgi.CorgiError as error:
        handled[error.code] += 1
    return handled


@pytest.mark.parametrize("harm", ["missing", "damaged", "swapped", "hung", "forbidden"])
async def test_readers_wait_for_one_object_and_others_are_served(mq, virtual_cluster, bucket, harm):
    messages = await history(mq, virtual_cluster)
    name, offsets = second_object(virtual_cluster, bucket)
    content = spoil(bucket, name, harm)
    waiting = asyncio.create_task(first_values(mq, MESSAGES))
    await asyncio.sleep(1)
    began = virtual_cluster.now
    assert await stored(mq, {0: offsets.stop}) == messages[offsets.stop :]
    assert virtual_cluster.now - began < 1
    with pytest.raises(corgi.CorgiError, match="could not read the messages in time") as raised:
        await stored(mq)
    assert (raised.value.code, "corgi store status" in raised.value.hint) == ("timeout", True)
    (bad,) = (await report(mq, virtual_cluster)).bad
    state = {"swapped": "damaged", "hung": "unreadable", "forbidden": "unreadable"}.get(harm, harm)
    assert (bad.name, bad.state, bad.topic, bad.first, bad.last) == (name, state, "log", offsets[0], offsets[-1])
    assert await finding_codes(mq) == {"object-store-failing" if state == "unreadable" else "objects-lost"}
    assert not waiting.done()
    bucket.heal()
    bucket.objects[name] = content
    assert await waiting == [value for _, _, value, _ in messages]
    assert await finding_codes(mq) == set()


async def test_declared_loss_is_reported_with_its_offsets_until_the_object_is_back(mq, virtual_cluster, bucket):
    messages = await history(mq, virtual_cluster)
    name, offsets = second_object(virtual_cluster, bucket)
    content = spoil(bucket, name, "missing")
    await accept_loss(mq, virtual_cluster)
    await restart_all(virtual_cluster)
    with pytest.raises(corgi.CorgiError, match=f"{name} is missing.*resume at {offsets.stop}") as raised:
        await anext(mq.subscribe("log", start=offsets.start))
    assert raised.value.code == "record-lost"
    (lost,) = [one for node in (await check_health(mq))["nodes"] for one in node["damage"]["lost_ranges"]]
    assert (lost["first"], lost["last"]) == (offsets[0], offsets[-1])
    assert await finding_codes(mq) == {"offsets-lost"}
    bucket.objects[name] = content
    await verified(mq, virtual_cluster)
    assert await stored(mq) == messages
    assert await finding_codes(mq) == set()


@pytest.mark.parametrize("fault", ["unmounted", "forbidden", "intact"])
async def test_no_loss_is_declared_without_evidence(mq, virtual_cluster, bucket, fault):
    await history(mq, virtual_cluster)
    slot = place(virtual_cluster)[1].entry(1).slot
    bucket.mounted = {1: Contents(bucket.now_ms)} if fault == "unmounted" else {}
    bucket.forbidden = {f"{slot:x}"} if fault == "forbidden" else set()
    results = await asyncio.gather(
        change(mq, virtual_cluster, StoreAction.ACCEPT_LOSS, objects=(slot,)), return_exceptions=True
    )
    assert [getattr(result, "code", None) for result in results] == [None if fault == "intact" else "store-unusable"]
    assert not nodes(virtual_cluster)[0].groups[0].machine.store.lost


async def test_sweep_finds_a_missing_object_before_any_reader(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    spoil(bucket, second_object(virtual_cluster, bucket)[0], "missing")
    sweep_now(virtual_cluster)
    await asyncio.sleep(3)
    assert await finding_codes(mq) == {"objects-lost"}


@pytest.mark.parametrize("harm", ["missing", "forbidden"])
async def test_finding_ends_although_the_reader_has_left(mq, virtual_cluster, bucket, harm):
    await history(mq, virtual_cluster)
    name, offsets = second_object(virtual_cluster, bucket)
    content = spoil(bucket, name, harm)
    with pytest.raises(corgi.CorgiError):
        await mq.trace("log", at=(0, offsets.start))
    await asyncio.sleep(60)
    assert await finding_codes(mq)
    with pytest.raises(corgi.CorgiError, match=name):  # the search for it does not keep readers from their attempts
        await mq.trace("log", at=(0, offsets.start))
    bucket.heal()
    bucket.objects[name] = content
    await asyncio.sleep(10)
    assert await finding_codes(mq) == set()


async def test_verification_finds_damage_only_with_checksums(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    name, _ = second_object(virtual_cluster, bucket)
    spoil(bucket, name, "damaged")
    quick = await verified(mq, virtual_cluster)
    assert (quick.bad, quick.checked, quick.total) == ((), len(bucket.numbered()), len(bucket.numbered()))
    thorough = await verified(mq, virtual_cluster, checksums=True)
    assert [(one.name, one.state) for one in thorough.bad] == [(name, "damaged")]


@pytest.mark.parametrize("declared", [False, True])
async def test_worker_handles_each_message_before_a_missing_object_once(mq, virtual_cluster, bucket, declared):
    await history(mq, virtual_cluster)
    name, offsets = second_object(virtual_cluster, bucket)
    spoil(bucket, name, "missing")
    if declared:
        await accept_loss(mq, virtual_cluster)
    handled = await work(mq, 10) + await work(mq, 10)
    assert handled == Counter(range(offsets.start)) + Counter({"record-lost": 2 * declared})


@pytest.mark.parametrize("keyed", [True, False])
async def test_queue_worker_gets_every_job_that_does_not_wait_behind_a_missing_object(
    mq, virtual_cluster, bucket, keyed
):
    await mq.topics.create("log", partitions=1, queues=True, keyless=True)
    for number in range(MESSAGES):
        await mq.publish("log", b"job", key=f"k{number // 5}" if keyed else None)
    await offloaded(mq, virtual_cluster)
    name, offsets = second_object(virtual_cluster, bucket)
    content = spoil(bucket, name, "missing")
    await restart_all(virtual_cluster)
    blocked = range(offsets.start, -(-offsets.stop // 5) * 5 if keyed else offsets.stop)
    assert await work(mq, 20) == Counter(set(range(MESSAGES)) - set(blocked))
    bucket.objects[name] = content
    assert await work(mq, 20) == Counter(blocked)


@pytest.mark.parametrize("keyed", [True, False])
async def test_queue_worker_passes_over_jobs_that_are_declared_lost(mq, virtual_cluster, bucket, keyed):
    await mq.topics.create("log", partitions=1, queues=True, keyless=True)
    for number in range(MESSAGES):
        await mq.publish("log", b"job", key=f"k{number % 7}" if keyed else None)
    await offloaded(mq, virtual_cluster)
    name, offsets = second_object(virtual_cluster, bucket)
    spoil(bucket, name, "missing")
    await accept_loss(mq, virtual_cluster)
    assert await work(mq, 20) == Counter(set(range(MESSAGES)) - set(offsets))
    assert nodes(virtual_cluster)[0].counters["queue_messages_lost"] == len(offsets)
    assert (await mq.groups.describe("app")).lag == 0


async def test_many_hung_objects_delay_a_healthy_one_only_briefly(mq, virtual_cluster, bucket):
    messages = await history(mq, virtual_cluster, 500)
    _, log = place(virtual_cluster)
    hung = [log.entry(i) for i in range(18)]
    bucket.hung = {f"{entry.slot:x}" for entry in hung}
    for entry in hung:
        await mq.subscribe("log", start=entry.base_offset).ready()
    for offset, pause_s in ((log.entry(18).base_offset, 0), (log.entry(19).base_offset, 30)):
        await asyncio.sleep(pause_s)
        began = virtual_cluster.now
        assert await stored(mq, {0: offset}, end={0: offset + 1}) == [messages[offset]]
        assert virtual_cluster.now - began < (0.5 if pause_s else 2)


@THREE_NODES
async def test_follower_that_was_down_indexes_the_jobs_that_it_has_missed(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster, queues=True)
    leader, log = place(virtual_cluster)
    follower = next(node for node in virtual_cluster.nodes.members if node != leader.options.node)
    virtual_cluster.nodes.kill(follower)
    await publish(mq)
    await offloaded(mq, virtual_cluster)
    virtual_cluster.nodes.start(follower)
    await asyncio.sleep(10)
    (indexer,) = virtual_cluster.nodes.process_of(follower).node.services.key_indexes.indexers.values()
    assert indexer.index.covered_to(MESSAGES) == log.end


async def test_long_poll_returns_the_jobs_that_can_be_read(mq, virtual_cluster, bucket):
    await mq.topics.create("log", partitions=1, queues=True, keyless=True)
    for _ in range(60):
        await mq.publish("log", b"job")
    await offloaded(mq, virtual_cluster)
    bucket.failing = 1.0
    await mq.publish("log", b"new")
    received = []
    for _ in range(10):
        received += [one.message.value for one in await mq.leases.receive("log", group="app", limit=10, wait=1)]
    assert b"new" in received


@pytest.mark.parametrize("same_group", [False, True])
async def test_new_jobs_run_after_a_restart_while_the_store_is_down(mq, virtual_cluster, bucket, same_group):
    await history(mq, virtual_cluster, queues=True)
    async with mq.queue("log", "k0", group="audit") as queue:
        (await anext(aiter(queue))).ack()
    if not same_group:
        assert len(await work(mq, 10)) == MESSAGES
    bucket.failing = 1.0
    await restart_all(virtual_cluster)
    await mq.publish_many("log", [(f"new-{number}", b"job") for number in range(10)])
    assert await work(mq, 20) == Counter(range(MESSAGES, MESSAGES + 10))


@THREE_NODES
async def test_replaced_replica_indexes_old_jobs_when_they_are_wanted(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster, queues=True)
    cluster = virtual_cluster.nodes
    for node in cluster.members:
        cluster.kill(node)
        cluster.wipe(node)
        cluster.start(node)
        await eventually(lambda node=node: cluster.trusted(node))
        await asyncio.sleep(8)
    assert len(await mq.trace("log", key="k3", limit=100)) == len(range(3, MESSAGES, 7))
    assert await work(mq, 20) == Counter(range(MESSAGES))


async def test_fetch_ends_at_its_deadline_and_reports_no_message_as_deleted(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    _, log = place(virtual_cluster)
    bucket.hung.add("/")
    began = virtual_cluster.now
    reply, _ = await ask(mq._shell, Fetch(1_000, 1, 10_000, ((log.topic, 0, 0, 10_000),), False))
    assert virtual_cluster.now - began == pytest.approx(1, abs=0.1)
    assert reply.partitions[0][0] == corgi.CorgiError("timeout").kind.number
    target = FetchTarget("log", log.topic, 0, 0)
    reading = asyncio.create_task(fetch_each(mq._shell, lambda _: target, [(0, 3)], bytes_max=1))
    await asyncio.sleep(3)
    bucket.heal()
    assert (await reading)[0, 3].value == b"3"


async def test_trace_fails_instead_of_skipping_an_object(mq, virtual_cluster, bucket):
    await history(mq, virtual_cluster)
    name, offsets = second_object(virtual_cluster, bucket)
    spoil(bucket, name, "missing")
    with pytest.raises(corgi.CorgiError, match=f"{name} is missing") as raised:
        await mq.trace("log", at=(0, offsets.start))
    assert raised.value.code == "object-unavailable"


@THREE_NODES
@pytest.mark.parametrize("everyone", [False, True])
async def test_leader_without_the_store_hands_over_only_to_a_replica_that_has_it(mq, virtual_cluster, bucket, everyone):
    messages = await history(mq, virtual_cluster)
    leader, _ = place(virtual_cluster)
    group = leader.groups[group_of(virtual_cluster)]
    epoch = group.machine.epoch
    for node in virtual_cluster.nodes.members if everyone else [leader.options.node]:
        bucket.mounted[node] = Contents(bucket.now_ms)
    replay = asyncio.create_task(first_values(mq, MESSAGES))
    await asyncio.sleep(90)
    assert (group.machine.epoch - epoch, replay.done()) == ((0, False) if everyone else (1, True))
    assert (await report(mq, virtual_cluster)).problem
    bucket.heal()
    assert await replay == [value for _, _, value, _ in messages]
    await asyncio.sleep(40)
    assert place(virtual_cluster)[0] is leader
    assert group.machine.epoch - epoch == (0 if everyone else 2)
