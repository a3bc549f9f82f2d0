"""A promotion is one handover: the source stops, the target continues, and nothing crosses afterwards."""

import asyncio
import json
import shlex
import sys
from collections import Counter
from contextlib import AsyncExitStack, suppress
from functools import partial

import pytest
from aiokafka import AIOKafkaProducer
from aiokafka.errors import PolicyViolationError
from mirror_fixture import MirrorFixture, false_on_error, rows, two_clusters

import corgi
from corgi import CorgiError
from corgi.cli.copies import mirror as commands
from corgi.client.admin.mirrors import frozen_topics
from corgi.mirror import freezing, promotion
from corgi.mirror.comparison import compare_topics
from corgi.mirror.kafka.connection import Login
from corgi.mirror.opening import open_source
from corgi.mirror.plan import Selection
from corgi.mirror.target import Target
from corgi.mirror.user_directory import UserDirectory
from corgi.mirror.users import UserCopier
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

PASSWORD = "correct horse battery"


@pytest.fixture
async def world():
    async with two_clusters(native=True) as found:
        await found.source.topics.create("jobs", partitions=1, queues=True, keyless=True)
        await found.source.publish("jobs", b"first")
        yield found


async def frozen(mq):
    return [info.name for info in await frozen_topics(mq._shell)]


async def values(mq, topic="jobs"):
    return [row[4] for row in await rows(mq, topic)]


async def promote_unreachable(world):
    """Force a promotion that does not reach the source."""

    def unreachable(_address):
        raise CorgiError("unreachable")

    waits = promotion.Waits(partial(asyncio.sleep, 0), 0)
    return await promotion.promote_topics(Target(world.target._shell), Selection(), unreachable, waits, force=True)


async def test_busy_primary_loses_and_repeats_no_job(world):
    accepted, runs = [b"first"], Counter()

    async def produce():
        with suppress(CorgiError):
            for number in range(100_000):
                await world.source.publish("jobs", b"%d" % number, delay=number % 3 * 0.05 or None)
                accepted.append(b"%d" % number)
                await asyncio.sleep(0.005)

    async def work(mq):
        with suppress(CorgiError):
            async with mq.receiver("jobs", group="workers", prefetch=4) as receiver:
                while True:
                    for job in await receiver.receive(1, timeout=PATIENCE_S):
                        await asyncio.sleep(0.002)
                        if job.attempt == 1 and job.offset % 4 == 0:
                            await job.retry(after=0.05)
                        else:
                            runs[job.value] += 1
                            await job.ack()

    async with world.mirror() as mirror, asyncio.TaskGroup() as tasks:
        tasks.create_task(produce())
        tasks.create_task(work(world.source))
        await eventually(lambda: len(runs) > 20)
        await eventually(partial(false_on_error, partial(world.state, "jobs")))
        done = await world.promote(catch_up_s=PATIENCE_S, drain_s=PATIENCE_S)
        await mirror
    assert (done.frozen, done.missing, done.problems, done.warnings) == (["jobs"], [], [], [])
    await world.target.publish("jobs", b"last", delay=0.1)
    worker = asyncio.create_task(work(world.target))
    await eventually(lambda: runs.keys() >= {*accepted, b"last"})
    worker.cancel()
    assert runs == Counter([*accepted, b"last"])


async def test_kafka_transaction_that_stays_open_undoes_the_freeze(world, monkeypatch):
    async def miss_it(*_):
        return []

    await world.source.topics.create("events", partitions=1)
    await world.copy("events")
    async with AIOKafkaProducer(bootstrap_servers=world.source_broker.kafka_servers, transactional_id="t") as producer:
        await producer.begin_transaction()
        await producer.send_and_wait("events", b"open")
        with pytest.raises(CorgiError, match="events/0 has an open transaction"):
            await world.promote("events")
        assert not any("freezing" in line for line in world.said)
        monkeypatch.setattr(promotion, "await_promises", miss_it)  # as if it had begun just before the freeze
        with pytest.raises(CorgiError, match="events/0 has a transaction that has not ended"):
            await world.promote("events")
        assert (await frozen(world.source), world.said[-1]) == ([], "the source is no longer frozen")
        promoting = asyncio.create_task(world.promote("events", catch_up_s=PATIENCE_S))
        await eventually(partial(frozen, world.source))
        await producer.commit_transaction()
        assert (await promoting).frozen == ["events"]
    assert await values(world.target, "events") == [b"open"]
    async with AIOKafkaProducer(bootstrap_servers=world.source_broker.kafka_servers) as producer:
        with pytest.raises(PolicyViolationError):
            await producer.send_and_wait("events", b"late")


@pytest.mark.parametrize("names_max", [0, freezing.NAMES_MAX])
async def test_promotion_prints_the_command_that_undoes_only_its_freeze(world, monkeypatch, names_max):
    monkeypatch.setattr(freezing, "NAMES_MAX", names_max)
    for name in ("jobs.eu", "jobs-eu"):
        await world.source.topics.create(name, partitions=1)
        await world.copy(name)
    await world.promote("jobs-eu")
    await world.promote(r"jobs\.eu")
    _, *words = shlex.split(world.said[-1].removeprefix(f"{freezing.STAYS_FROZEN}: "))
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "corgi", *words)
    assert await process.wait() == 0
    assert await frozen(world.source) == ["jobs-eu"]


async def test_checked_unfreeze_needs_the_standby_and_its_following_copy(world):
    def unfreeze(standby):
        return asyncio.to_thread(commands.unfreeze, cluster=world.source_broker.servers, standby=standby.servers)

    await world.copy("jobs")
    await Target(world.source._shell).alter(
        "jobs", 0, {"freeze": "frozen", "freeze_for": Target(world.target._shell).history}
    )
    with pytest.raises(CorgiError, match="is for another cluster"):
        await unfreeze(world.source_broker)
    await unfreeze(world.target_broker)
    assert await frozen(world.source) == []
    await world.promote()
    with pytest.raises(CorgiError, match="has promoted or deleted jobs"):
        await unfreeze(world.target_broker)
    assert await frozen(world.source) == ["jobs"]


async def test_interrupted_promotion_undoes_the_freeze(world):
    await world.copy("jobs")
    await world.source.leases.receive("jobs", group="workers", lease="1h", wait=PATIENCE_S)
    promoting = asyncio.create_task(world.promote(drain_s=3_600))
    await eventually(partial(frozen, world.source))
    promoting.cancel()
    await asyncio.gather(promoting, return_exceptions=True)
    assert "corgi mirror unfreeze" in world.said[-2]
    assert await frozen(world.source) == []
    assert "workers still had 1 job of jobs" in (await world.promote(drain_s=0)).warnings[0]


async def test_promotion_in_doubt_keeps_the_freeze_and_can_be_repeated(world, monkeypatch):
    async def time_out(*_):
        raise CorgiError("timeout")

    await world.copy("jobs")
    with monkeypatch.context() as patch:
        patch.setattr(Target, "alter", time_out)
        with pytest.raises(CorgiError, match="timeout"):
            await world.promote()
    assert "repeat the promotion" in world.said[-1]
    assert await frozen(world.source) == ["jobs"]
    assert (await world.promote()).frozen == ["jobs"]


async def test_source_hands_over_to_only_one_cluster(world):
    await world.copy("jobs")
    await Target(world.source._shell).alter("jobs", 0, {"freeze": "frozen", "freeze_for": "another"})
    with pytest.raises(CorgiError, match="has handed jobs over to another cluster"):
        await world.promote()
    assert await frozen(world.source) == ["jobs"]


async def test_kafka_source_is_only_checked_for_quiet():
    async with two_clusters(native=False) as world:
        await world.source.topics.create("t", partitions=1)
        await world.copy("t")
        assert (await world.promote()).warnings == [freezing.KAFKA]
        await world.source.publish("t", b"still open")


async def test_rehearsal_never_freezes_the_source(world):
    async with world.mirror() as mirror:
        await world.caught_up("jobs")
        await world.promote(force=True, freeze=False)
        await mirror
    assert await frozen(world.source) == []


async def test_former_primary_is_frozen_compared_and_made_the_standby(world, capsys):
    async def run(command, cluster, **options):
        code = await asyncio.to_thread(command, cluster=cluster.servers, output="json", **options)
        return code, json.loads(capsys.readouterr().out)

    east, west = world.source, world.target
    await east.publish("jobs", b"reminder", delay="1h")
    async with world.mirror():
        await eventually(partial(false_on_error, partial(has_timers, west)))
        await world.caught_up("jobs")
    assert promotion.TO_BE_FROZEN in (await promote_unreachable(world)).warnings
    assert "not frozen yet" in (await world.state("jobs")).notes[0]
    await west.publish("jobs", b"in the west")
    await east.publish("jobs", b"in the east")
    await east.topics.create("late", partitions=1)
    assert (await run(commands.compare, world.target_broker, topics=["jobs"], check="frozen"))[0] == 3

    async with world.mirror() as mirror:
        await mirror
    assert [topic.name for topic in await west.topics.list()] == ["jobs"]
    assert await values(west) == [b"first", b"in the west"]
    assert (await world.state("jobs")).notes == ()
    assert (await run(commands.status, world.source_broker))[1]["frozen"] == [{"name": "jobs", "stage": "frozen"}]
    code, compared = await run(commands.compare, world.target_broker)
    assert (code, [topic["name"] for topic in compared["topics"]]) == (3, ["jobs", "late"])
    assert compared["topics"][0]["uncopied"] == [{"partition": 0, "first": 1, "end": 2, "stored_from": 1}]
    assert (await run(commands.compare, world.target_broker, check="frozen"))[0] == 3
    assert (await run(commands.compare, world.target_broker, topics=["jobs"], check="frozen"))[0] == 0

    assert (await run(commands.unfreeze, world.source_broker))[1] == {"topics": ["jobs"]}
    async with world.mirror() as mirror:  # the handover is complete, so the operator's decision stands
        await mirror
    assert await frozen(east) == []

    for topic in ("jobs", "late"):
        await east.topics.delete(topic)
    back = MirrorFixture([world.target_broker, world.source_broker], [west, east], native=True)
    await back.copy("jobs")
    assert (await back.promote()).frozen == ["jobs"]
    assert await values(east) == [b"first", b"in the west"]
    assert await has_timers(east)
    await east.publish("jobs", b"home again")


async def has_timers(mq):
    return (await mq.timers.list("jobs")).total == 1


async def test_recreated_topic_of_the_former_primary_is_not_frozen(world):
    await world.copy("jobs")
    await promote_unreachable(world)
    await world.source.topics.delete("jobs")
    await world.source.topics.create("jobs", partitions=1)
    async with world.mirror() as mirror:
        await mirror
    assert await frozen(world.source) == []
    [found] = await compare_topics(Target(world.target._shell), Selection(), partial(open_source, login=Login()))
    assert "recreated" in found.problem


@pytest.fixture
async def secured():
    async with AsyncExitStack() as stack:
        brokers = [await stack.enter_async_context(Broker(groups=1, admin_password=PASSWORD)) for _ in range(2)]
        connecting = [corgi.connect(broker.servers, user="admin", password=PASSWORD) for broker in brokers]
        found = MirrorFixture(brokers, [await stack.enter_async_context(one) for one in connecting], native=True)
        found.login = Login(None, "SCRAM-SHA-512", "admin", PASSWORD)
        for topic in "ab":
            await found.source.topics.create(topic, partitions=1)
        async with found.mirror():
            for topic in "ab":
                await found.caught_up(topic)
        yield found


async def test_users_are_fenced_with_the_last_topic(secured):
    copier = UserCopier(UserDirectory(secured.source._shell), UserDirectory(secured.target._shell), print)
    assert (await secured.promote("a")).warnings == []
    await secured.source.users.add("early", password=PASSWORD)
    await copier.copy()
    await secured.source.users.grant("early", publish=["b"])
    assert (await secured.promote("b")).warnings == [promotion.STALE_USERS]
    await secured.source.users.remove("early")
    with pytest.raises(CorgiError, match="mirror-fenced"):
        await copier.copy()
    assert "early" in [user.name for user in await secured.target.users.list()]


async def test_read_only_login_promotes_only_by_force(secured):
    await secured.source.users.add("reader", password=PASSWORD)
    await secured.source.users.grant("reader", consume=["a", "b"])
    secured.login = Login(None, "SCRAM-SHA-512", "reader", PASSWORD)
    async with secured.mirror() as mirror:
        with pytest.raises(CorgiError, match="only --force accepts"):
            await secured.promote()
        done = await secured.promote(force=True, freeze=True)
        await mirror
    assert "cannot freeze a, b (this login lacks AlterConfigs)" in " ".join(done.warnings)
    assert await frozen(secured.source) == []


async def test_hidden_topic_and_group_are_not_taken_for_deleted(secured):
    await secured.commit("hidden", 0, "a")
    async with secured.mirror():
        await secured.has_offsets("hidden", {0: 0})
    await secured.source.users.add("reader", password=PASSWORD)
    await secured.source.users.grant("reader", consume=["a"], groups=["seen"])
    await secured.commit("seen", 0, "a")
    secured.login = Login(None, "SCRAM-SHA-512", "reader", PASSWORD)
    async with secured.mirror(deletions=True):
        await secured.has_offsets("seen", {0: 0})
    await secured.has_offsets("hidden", {0: 0})
    assert [topic.name for topic in await secured.target.topics.list()] == ["a", "b"]
