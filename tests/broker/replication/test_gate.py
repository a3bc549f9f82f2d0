"""A cluster serves only from ``levels.SERVED`` on, and rises to it. The simulator checks each applied value."""

import asyncio

import pytest

import corgi
from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.ids import EVENTS
from corgi.broker.membership.feature_levels import FeatureLevels
from corgi.broker.node.probes import unready_reasons
from corgi.broker.replication import gate
from corgi.broker.service.fence import Unfenced
from corgi.lab.sim.cluster import address_of
from corgi.wire.node_messages import JoinCluster
from memory_cluster import event
from virtual_cluster import VirtualCluster
from waiting import eventually

pytestmark = pytest.mark.long

OLD_LEVELS = [1, 4, 10]


def node_of(cluster, number):
    return cluster.nodes.process_of(number).node


def reached(cluster):
    return {group.reached_level for number in cluster.nodes.up() for group in node_of(cluster, number).groups}


def submit(cluster, number, value, fence=Unfenced.REQUEST):
    outcomes = []
    process = cluster.nodes.process_of(number)
    body = encode_append(EVENTS, 0, event(value))
    process.call(lambda: process.node.submit(0, CommandKind.DATA, body, outcomes.append, timeout_s=5.0, fence=fence))
    return outcomes


def events(cluster):
    return {node_of(cluster, number).groups[0].machine.partitions[EVENTS, 0].end for number in cluster.nodes.up()}


@pytest.fixture
def old_cluster(monkeypatch):
    """Return a function that leaves three killed nodes with one message, as a release of that level wrote it."""
    clusters = []

    def make(level, seed=1):
        cluster = VirtualCluster(seed, nodes=3, groups=2, memory_groups=1, rise_after_s=1e6)
        monkeypatch.setattr(cluster, "_is_ready", lambda: len(cluster.nodes.up()) == 3 and reached(cluster) == {level})
        with monkeypatch.context() as patch:
            patch.setattr(levels, "SERVED", level)
            patch.setattr(FeatureLevels, "_acquire_incarnation", lambda _: None)
            clusters.append(cluster.running())
            clusters[-1].__enter__()
            outcomes = submit(cluster, 1, b"old")
            cluster.run(asyncio.sleep(1.0))
            assert [outcome.error for outcome in outcomes] == [0]
            for number in cluster.nodes.members:
                cluster.nodes.kill(number)
        return cluster

    yield make
    for running in clusters:
        running.__exit__(None, None, None)


async def serves(cluster, name="orders", **settings):
    async with corgi.connect(cluster.servers) as mq:
        await mq.topics.create(name, partitions=4, **settings)
        for partition in range(4):
            await mq.publish(name, b"new", partition=partition)
        assert [message.value async for message in mq.replay(name)] == [b"new"] * 4


@pytest.mark.parametrize("level", OLD_LEVELS)
def test_old_data_rises_without_a_command_and_no_further(old_cluster, level):
    cluster = old_cluster(level)
    cluster.nodes.start_all()
    cluster.run(serves(cluster))
    cluster.run(serves(cluster, "cache", durability="memory"))
    cluster.run(asyncio.sleep(2.0))
    assert reached(cluster) == {levels.SERVED}
    assert min(events(cluster)) >= 1
    assert not unready_reasons(node_of(cluster, 1))


@pytest.mark.parametrize("seed", range(1, 9))
def test_kills_during_the_activation(old_cluster, seed):
    cluster = old_cluster(OLD_LEVELS[seed % 3], seed)
    chance = cluster.world.stream("kills")

    async def kill_until_risen():
        for _ in range(200):
            cluster.nodes.start_all()
            await asyncio.sleep(0.02 + chance.random() * 0.4)
            if reached(cluster) == {levels.SERVED}:
                return
            for number in chance.sample(cluster.nodes.members, chance.randint(1, 3)):
                cluster.nodes.kill(number)

    cluster.run(kill_until_risen())
    cluster.nodes.start_all()
    cluster.run(serves(cluster))
    cluster.run(asyncio.sleep(2.0))
    assert len(events(cluster)) == 1


def test_missing_member_is_awaited_until_it_is_named_as_gone(old_cluster):
    cluster = old_cluster(4)
    cluster.nodes.start(1)
    cluster.nodes.start(2)

    async def operate():
        await asyncio.sleep(30.0)
        assert [computer.level for computer in cluster.nodes.computers.values()] == [4] * 3, "each can still go back"
        assert f"feature level {levels.SERVED}" in unready_reasons(node_of(cluster, 1))[0]
        async with corgi.connect(cluster.servers, request_timeout=2) as mq:
            with pytest.raises(corgi.CorgiError, match="corgi cluster level --raise --gone") as refused:
                await mq.topics.create("orders")
            assert refused.value.retryable
            report = await mq.health()
            assert report["feature_level"]["awaited"] == [3]
            assert levels.not_served().message in report["problems"]
            await mq.raise_level(gone=[3])
        await serves(cluster)
        cluster.nodes.start(3)  # it returns after all
        await eventually(lambda: reached(cluster) == {levels.NEWEST})

    cluster.run(operate())


def test_commands_wait_in_order_or_are_refused_without_an_effect(old_cluster, monkeypatch):
    cluster = old_cluster(8)
    monkeypatch.setattr(gate, "WAITING_MAX", 3)
    cluster.nodes.start(1)
    cluster.nodes.start(2)
    cluster.run(asyncio.sleep(2.0))
    refused = [submit(cluster, 1, b"refused") for _ in range(4)]
    cluster.run(asyncio.sleep(2.0))
    assert [outcome.error for [outcome] in refused] == [errors.NO_QUORUM] * 3 + [errors.OVERLOADED]
    assert events(cluster) == {1}
    stored = [submit(cluster, 1, b"stored") for _ in range(3)]
    cluster.nodes.start(3)
    cluster.run(asyncio.sleep(2.0))
    assert [outcome.appends[0].base_offset for [outcome] in stored] == [1, 2, 3]


def test_restored_folders_record_the_newest_level_over_old_data(old_cluster):
    cluster = old_cluster(4)
    for computer in cluster.nodes.computers.values():
        computer.level = levels.NEWEST
    cluster.nodes.start_all()
    cluster.run(serves(cluster))
    cluster.run(eventually(lambda: reached(cluster) == {levels.NEWEST}))


def test_old_disk_that_is_put_back_rises_too(old_cluster):
    cluster = old_cluster(4)
    cluster.nodes.start(3)
    image = cluster.nodes.image(3)
    cluster.nodes.start_all()
    cluster.run(serves(cluster))
    cluster.run(asyncio.sleep(5.0))
    cluster.nodes.kill(3)
    cluster.nodes.put_back(3, image)
    cluster.nodes.start(3)
    cluster.run(eventually(lambda: reached(cluster) == {levels.SERVED} and cluster.nodes.trusted(3)))
    cluster.run(serves(cluster, "later"))


def test_new_node_and_added_groups_rise_while_a_member_is_down(old_cluster):
    cluster = old_cluster(4)
    cluster.nodes.sets_change = True
    cluster.nodes.start_all()

    async def grow():
        async with corgi.connect(cluster.servers) as mq:
            await mq.nodes.join(JoinCluster(await mq.nodes.invite(), bytes(16), address_of(4), address_of(4), "host-4"))
            cluster.nodes.join(4, bytes(16))
            await asyncio.sleep(2.0)
            await mq.nodes.set_groups(4)
            cluster.nodes.kill(3)
        await serves(cluster)
        await eventually(lambda: reached(cluster) == {levels.SERVED})
        assert len(node_of(cluster, 4).groups) == 5

    cluster.run(grow())
