"""A mirror between two nodes. Each test of ``world`` runs with both kinds of source."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import count
from unittest.mock import Mock

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from aiokafka.errors import PolicyViolationError
from aiokafka.structs import OffsetAndMetadata
from mirror_fixture import Copying, MirrorFixture, committed, false_on_error, kafka_rows, rows, transact, two_clusters

import corgi
from corgi import CorgiError
from corgi.base.mirroring.mirrors import MirrorEntry
from corgi.client.blocking.loop_thread import LoopThread
from corgi.mirror import copier
from corgi.mirror.batches import empty_batch
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.kafka.connection import Login
from corgi.mirror.pace import Pace
from corgi.mirror.promotion import Missing
from corgi.mirror.target import Target, Write
from corgi.testing.embedded import Broker, embedded
from tiny_chunks import shrink_chunks, wait_for_chunks
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

_numbers = count(1)


@pytest.fixture(scope="module")
def brokers() -> Iterator[list[Broker]]:
    with ExitStack() as stack:
        thread, found = LoopThread(), [Broker(groups=2, kafka=True) for _ in range(2)]
        stack.callback(thread.close)
        for broker in found:
            thread.call(broker.start)
            stack.callback(thread.call, broker.stop)
        yield found


@pytest.fixture
def group() -> str:
    """A consumer group that no other test has left members or a protocol in."""
    return f"group-{next(_numbers)}"


@pytest.fixture(params=["kafka", "native"])
async def world(request: pytest.FixtureRequest, brokers: list[Broker]) -> AsyncIterator[MirrorFixture]:
    async with two_clusters(native=request.param == "native", brokers=brokers) as found:
        await found.source.topics.create("t", partitions=2)
        yield found


@pytest.fixture
async def standby(brokers: list[Broker]) -> AsyncIterator[MirrorFixture]:
    async with two_clusters(native=True, brokers=brokers) as found:
        await found.source.topics.create("t", partitions=2)
        yield found


async def test_messages_keep_everything_and_are_followed(world: MirrorFixture) -> None:
    await world.source.publish("t", None, key="gone", partition=1, headers={"a": b"1"}, timestamp=1234)
    async with corgi.connect(world.source_broker.servers, compression="zstd") as packing:
        await packing.publish_many("t", [(f"k{n}", "x" * 100) for n in range(200)])
    async with world.mirror():
        await world.caught_up("t")
        await world.fill("t", 3)
        await world.caught_up("t")
    await world.assert_same("t")
    state = await world.state("t")
    assert (state.copied, state.lag, state.source) == (204, 0, world.address)


async def test_aborted_messages_stay_invisible_and_markers_keep_their_offsets(world: MirrorFixture, group: str) -> None:
    await transact(world.source_broker.kafka_servers, "t", False, True, False, False, True, False)
    await world.commit(group, 15)
    async with world.mirror():
        await world.caught_up("t")
        await world.has_offsets(group, {0: 15})
    assert [row[1] for row in await rows(world.target, "t")] == [3, 4, 12, 13]
    assert await kafka_rows(world.target_broker.kafka_servers, "t", 2) == await rows(world.source, "t")
    assert (await world.target.groups.describe(group)).lag == 0
    assert len((await world.target.search("t")).items) == 4
    assert (await world.target.topics.offsets("t", 2**42))[0] == 18
    assert len(await world.target.trace("t", at=(0, 12))) == 1
    await world.promote()
    assert (await world.target.publish("t", "next", partition=0)).offset == 18
    async with world.target.subscribe("t", start="earliest") as subscription:
        messages = aiter(subscription)
        assert [(await anext(messages)).offset for _ in range(5)] == [3, 4, 12, 13, 18]


@pytest.mark.parametrize("native", [False, True])
async def test_chunks_on_both_sides_keep_offsets_and_gaps(native: bool) -> None:
    async with two_clusters(native=native) as world:
        source, target = [broker._driver.node for broker in (world.source_broker, world.target_broker)]
        await world.source.topics.create("t", partitions=1)
        async with world.mirror():
            for _ in range(3):  # each round ends in a gap, which the copy fills with an empty batch
                await world.fill("t", 5)
                await transact(world.source_broker.kafka_servers, "t", True, False)
                await world.caught_up("t")
        await world.fill("t", 20)
        expected = await rows(world.source, "t")
        for node in (source, target):
            shrink_chunks(node)
            await wait_for_chunks(node, "t")
        await world.copy("t")
        await world.promote()
        assert await rows(world.target, "t") == expected
        assert await kafka_rows(world.target_broker.kafka_servers, "t", 1) == expected
        assert [one.offset async for one in world.target.replay("t", 9, 12)] == [11]
        assert (await world.target.publish("t", "next")).offset == 53


async def test_an_open_transaction_holds_back_the_copy_and_the_promotion(world: MirrorFixture) -> None:
    await world.fill("t", 1)
    async with AIOKafkaProducer(bootstrap_servers=world.source_broker.kafka_servers, transactional_id="x") as producer:
        await producer.begin_transaction()
        await producer.send_and_wait("t", b"undecided", partition=0)
        async with world.mirror():
            await eventually(partial(false_on_error, lambda: rows(world.target, "t")))
            with pytest.raises(CorgiError, match="t/0 has an open transaction"):
                await world.promote()
            assert len(await rows(world.target, "t")) == 1
            await producer.commit_transaction()
            await world.caught_up("t")
    await world.assert_same("t")


async def test_the_log_start_is_followed_even_inside_a_batch(world: MirrorFixture) -> None:
    await asyncio.gather(*(world.source.publish("t", "v", partition=0) for _ in range(10)))
    await world.fill("t", 4, partition=1)
    await world.source.topics.trim("t", {0: 3, 1: 4})
    async with world.mirror():
        await world.caught_up("t")
        await world.assert_same("t")
        await world.source.topics.trim("t", {0: 7})
        await world.fill("t", 1, partition=1)
        await world.caught_up("t")
    assert [row[:2] for row in await rows(world.target, "t")] == [(0, 7), (0, 8), (0, 9), (1, 4)]


async def test_new_topics_partitions_and_settings_are_picked_up(world: MirrorFixture) -> None:
    async with world.mirror("t|later"):
        await world.caught_up("t")
        await world.source.topics.create("other")
        await world.source.topics.create("later", cleanup="compact", delete_retention_ms=77_000_000)
        await world.source.topics.alter("t", partitions=3, retention_ms=99_000_000)
        await world.fill("t", 2, partition=2)
        await world.caught_up("t")
        await world.caught_up("later")

        async def has_retention() -> bool:
            return (await world.target.topics.describe("t")).config.get("retention_ms") == "99000000"

        await eventually(partial(false_on_error, has_retention))
    configs = {topic.name: topic.config for topic in await world.target.topics.list()}
    assert configs.keys() == {"t", "later"}
    assert (configs["later"]["cleanup"], configs["later"]["delete_retention_ms"]) == ("compact", "77000000")


async def test_two_mirrors_that_are_killed_again_and_again_copy_each_message_once(world: MirrorFixture) -> None:
    for _ in range(4):
        async with world.mirror(), world.mirror():
            await eventually(partial(false_on_error, lambda: world.state("t")))
            await asyncio.gather(world.fill("t", 12), world.fill("t", 12, partition=1))
    await world.copy("t")
    await world.assert_same("t")


async def test_a_mirrored_topic_refuses_every_other_writer(standby: MirrorFixture) -> None:
    await standby.copy("t")
    mq = standby.target

    async def atomically() -> None:
        async with mq.atomic() as tx:
            tx.publish("t", "v", partition=0)
            tx.publish("t", "v", partition=1)

    for write in (
        lambda: mq.publish("t", "v"),
        lambda: mq.publish("t", "v", acks="leader"),
        lambda: mq.publish("t", "v", delay="1h"),
        lambda: mq.publish("t", "v", dedup_id="once"),
        lambda: mq.prepare("t", "v", producer="p"),
        lambda: mq.schedules.put("s", "t", "v", cron="* * * * *"),
        atomically,
    ):
        with pytest.raises(CorgiError, match="topic-mirrored"):
            await write()
    async with AIOKafkaProducer(bootstrap_servers=standby.target_broker.kafka_servers) as producer:
        with pytest.raises(PolicyViolationError):
            await producer.send_and_wait("t", b"v")
    assert await mq.topics.offsets("t") == {0: 0, 1: 0}


async def test_a_recreated_topic_is_stopped(world: MirrorFixture) -> None:
    await world.fill("t", 2)
    await world.copy("t")
    before = await rows(world.target, "t")
    await world.source.topics.delete("t")
    await world.source.topics.create("t", partitions=2)
    await world.fill("t", 5)
    async with world.mirror():
        assert "recreated" in await world.stopped("t")
        assert await rows(world.target, "t") == before
        with pytest.raises(CorgiError, match="recreated"):
            await world.promote()
        await world.target.topics.delete("t")
        await world.caught_up("t")
    await world.assert_same("t")


@pytest.mark.parametrize("start", [4, 5])
async def test_copy_continues_where_the_source_has_deleted_ahead_of_it(world: MirrorFixture, start: int) -> None:
    await world.fill("t", 2)
    await world.copy("t")
    await world.fill("t", 3)
    await world.source.topics.trim("t", {0: start})
    async with world.mirror():
        await world.heard(f"deleted the offsets 2 to {start - 1} of t/0 before they were copied")
        await world.fill("t", 1)
        await world.caught_up("t")
    await world.assert_same("t")
    assert (await world.promote()).problems == []


async def test_a_topic_that_is_not_a_copy_is_left_alone(standby: MirrorFixture) -> None:
    await standby.target.topics.create("t")
    await standby.source.topics.create("u")
    await standby.fill("t", 1)
    async with standby.mirror():
        await standby.heard("t cannot be copied: this cluster has a topic of that name")
        await standby.caught_up("u")
    assert await rows(standby.target, "t") == []
    with pytest.raises(CorgiError, match="the source's t has no copy"):
        await standby.promote()
    assert (await standby.promote("u")).topics == ["u"]


async def test_a_consumer_continues_where_it_was(world: MirrorFixture, group: str) -> None:
    await world.fill("t", 6)
    place = TopicPartition("t", 0)
    async with AIOKafkaConsumer(
        bootstrap_servers=world.source_broker.kafka_servers, group_id=group, enable_auto_commit=False
    ) as consumer:
        consumer.assign([place])
        await consumer.commit({place: OffsetAndMetadata(5, "")})
        async with world.mirror():
            await world.has_offsets(group, {0: 5})
            await world.caught_up("t")
        await consumer.commit({place: OffsetAndMetadata(4, "stream time")})
    await world.promote()
    async with AIOKafkaConsumer(
        "t", bootstrap_servers=world.target_broker.kafka_servers, group_id=group, fetch_max_wait_ms=20
    ) as consumer:
        assert (await consumer.getone()).offset == 4


async def test_offset_of_an_emptied_partition_is_copied(world: MirrorFixture, group: str) -> None:
    await world.fill("t", 3)
    await world.commit(group, 3)
    await world.source.topics.trim("t", before="latest")
    async with world.mirror():
        await world.has_offsets(group, {0: 3})
        await world.caught_up("t")


async def test_only_selected_groups_are_copied(standby: MirrorFixture) -> None:
    await standby.fill("t", 2)
    for group in ("wanted", "other"):
        await standby.commit(group, 1)
    async with standby.mirror(groups="want.*"):
        await standby.caught_up("t")
    await standby.promote()
    assert {one.name for one in await standby.target.groups.list()} & {"wanted", "other"} == {"wanted"}


async def test_an_unreadable_group_blocks_only_the_promotion(
    standby: MirrorFixture, group: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cursors = CorgiSource.cursors

    async def some(self: CorgiSource, name: str, *, stable: bool) -> object:
        if name == "denied":
            raise CorgiError("permission-denied", "no access to denied")
        return await cursors(self, name, stable=stable)

    monkeypatch.setattr(CorgiSource, "cursors", some)
    for name in ("denied", group):
        await standby.commit(name, 0)
    async with standby.mirror():
        await standby.has_offsets(group, {0: 0})
        with pytest.raises(CorgiError, match="no access to denied"):
            await standby.promote()


async def test_a_group_that_has_moved_is_never_set_back(standby: MirrorFixture, group: str) -> None:
    await standby.fill("t", 5)
    await standby.commit(group, 2)
    async with standby.mirror():
        await standby.has_offsets(group, {0: 2})
        await standby.caught_up("t")
        seen, done = [], asyncio.Event()

        async def handle(message: corgi.Delivered[bytes]) -> None:
            seen.append(message.offset)
            if len(seen) == 3:
                done.set()

        await standby.target.run(handle, "t", group=group, stop=done)
        await standby.promote()
    assert sorted(seen) == [2, 3, 4]
    assert (await committed(standby.target, group))[0] == 5


async def test_a_group_with_members_is_left_alone_until_they_leave(standby: MirrorFixture, group: str) -> None:
    await standby.fill("t", 5)
    await standby.commit(group, 1)
    async with standby.mirror():
        await standby.has_offsets(group, {0: 1})
        async with standby.target.subscribe("t", group=group) as subscription:
            await anext(aiter(subscription))
            await standby.commit(group, 4)
            await standby.heard(f"the consumer group {group} has members in this cluster")
            with pytest.raises(CorgiError, match=f"{group} has members here"):
                await standby.promote(catch_up_s=PATIENCE_S)
        await standby.promote(catch_up_s=PATIENCE_S)
    assert (await committed(standby.target, group))[0] == 4


async def test_promotion_is_refused_until_the_source_is_quiet_and_copied(world: MirrorFixture, group: str) -> None:
    await world.copy("t")
    await world.commit(group, 0)
    with pytest.raises(CorgiError, match="the source's t still grows"):
        await world.promote(meanwhile=lambda: world.fill("t", 2))
    with pytest.raises(CorgiError, match=f"{group} still commits"):
        await world.promote(meanwhile=lambda: world.commit(group, 1))
    with pytest.raises(CorgiError, match="t/0 lags by 2 offsets"):
        await world.promote()
    async with world.mirror() as running:
        done = await world.promote(catch_up_s=PATIENCE_S, freeze=False)
        await running
    assert (done.topics, done.missing, done.problems) == (["t"], [], [])
    assert (await world.promote()).topics == []
    await world.fill("t", 1)
    async with world.mirror() as running:
        await running
    assert (await world.target.publish("t", "new", partition=0)).offset == 2
    with pytest.raises(CorgiError, match="mirror-fenced"):
        await world.target.topics.alter("t", mirror="following")  # type: ignore[arg-type]


async def test_a_forced_promotion_reports_what_is_missing(world: MirrorFixture, group: str) -> None:
    await world.fill("t", 2)
    await world.copy("t")
    await world.fill("t", 3)
    await world.commit(group, 4)
    done = await world.promote(force=True)
    assert done.missing == [Missing("t", 0, 2, 5)]
    assert await committed(world.target, group) == {0: 2}


@pytest.mark.parametrize("native", [False, True])
async def test_a_lost_source_needs_force(native: bool) -> None:
    async with two_clusters(native=native) as world:
        await world.source.topics.create("t", partitions=2)
        await world.fill("t", 2)
        await world.copy("t")
        await world.source_broker.stop()
        with pytest.raises(CorgiError, match="could not be verified"):
            await world.promote()
        done = await world.promote(force=True)
        assert "anything written there since is missing" in " ".join(done.warnings)
        assert (await world.target.publish("t", "new", partition=0)).offset == 2


async def test_a_standby_serves_its_queues_after_the_promotion(standby: MirrorFixture) -> None:
    source = standby.source
    await source.topics.create("jobs", partitions=2, queues=True, priorities=3, keyless=True)
    await source.topics.create("results", partitions=2, colocate_with="jobs")
    await source.publish_many("jobs", [(f"k{n}", "old") for n in range(6)])
    await source.topics.trim("jobs", "latest")
    await source.publish_many("jobs", [(f"k{n}", "job") for n in range(6)])
    async with standby.mirror("jobs|results"):
        await standby.caught_up("jobs")
        await standby.caught_up("results")
    await standby.promote()
    jobs, results = [await standby.target.topics.describe(name) for name in ("jobs", "results")]
    assert [p.group for p in jobs.partitions] == [p.group for p in results.partitions]
    assert jobs.config["priorities"] == "3"
    await standby.target.publish("jobs", "new", key="k0")
    seen, done = [], asyncio.Event()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        seen.append(message.value)
        if len(seen) == 7:
            done.set()

    await standby.target.run(handle, "jobs", group="workers", stop=done)
    assert sorted(seen) == [b"job"] * 6 + [b"new"]


async def test_a_source_with_sasl() -> None:
    mechanism = "SCRAM-SHA-256"  # the others are tested against Kafka
    password = "correct horse battery"
    async with (
        Broker(groups=1, kafka=True, admin_password=password) as source,
        corgi.connect(source.servers, user="admin", password=password) as admin,
        embedded() as target,
    ):
        await admin.topics.create("t")
        await admin.publish("t", "v")
        copying = Copying(source.kafka_servers, target)
        copying.login = Login(None, mechanism, "admin", "wrong")
        with pytest.raises(ExceptionGroup) as raised:
            async with copying.mirror() as running:
                await running
        assert raised.group_contains(CorgiError, match="authentication-failed")
        copying.login = Login(None, mechanism, "admin", password)
        async with copying.mirror():
            await eventually(partial(false_on_error, lambda: rows(target, "t")))


async def test_append_times_are_kept_and_the_targets_default_retention_is_not_added(standby: MirrorFixture) -> None:
    await standby.source.topics.create("stamped", timestamp_type="LogAppendTime")
    await standby.fill("stamped", 2)
    await standby.target.nodes.configure(retention_ms=1000)
    try:
        await standby.copy("stamped")
    finally:
        await standby.target.nodes.configure(retention_ms=None)
    await standby.assert_same("stamped")
    assert "retention_ms" not in (await standby.target.topics.describe("stamped")).config


async def test_the_rate_limit_delays_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    waits: list[float] = []

    async def record(seconds: float) -> None:
        waits.append(seconds)

    limited = copier.Copier(Mock(), Mock(), Pace(bytes_per_s=1000), print)
    monkeypatch.setattr(copier, "asyncio", Mock(sleep=record))
    monkeypatch.setattr(copier, "monotonic", lambda: 50.0)
    for size in (500, 2000, 0, 1):
        await limited._throttle(size)
    assert waits == [0, 0.5, 2.5]


async def test_written_batches_are_freed_without_the_garbage_collector(standby: MirrorFixture) -> None:
    class Batches(bytearray):
        """Can be referenced weakly."""

    target = Target(standby.target._shell)
    await target.create("t", 1, {"mirror": "following"}, -1)
    info, data = (await target.topics())["t"], Batches(empty_batch(0))
    alive = weakref.ref(data)
    gc.disable()
    try:
        assert await target.write([Write(info.groups[0], MirrorEntry(info.topic, 0, 0, len(data)), data, 1)]) == [None]
        del data
        await target.topics()
        assert alive() is None
    finally:
        gc.enable()
