"""A Paxos group that stops because applying a command raises an exception."""

import asyncio

import pytest

from corgi.base.errors import CorgiError
from corgi.broker.node.probes import unready_reasons, unsafe_to_stop_reasons
from corgi.broker.paxos_groups.group import ReplicaState
from corgi.core.state.machine import Machine
from corgi.lab.sim.injected import InjectedError
from injection import connect, findings, leader_of, node_of, nodes_of, raise_injected, topic_in
from waiting import eventually

pytestmark = pytest.mark.long

GROUP = 1
POISON = b"this value cannot be applied"
SEGMENT_BYTES = 256 * 1024


def poison(patch, machines=None):
    """Make the poisoned command raise after it has changed the state: in these machines, or in all."""
    command = Machine._command

    def poisoned(machine, value, at, end, header):
        outcome = command(machine, value, at, end, header)
        if POISON in bytes(value[at:end]) and (machines is None or machine in machines):
            raise InjectedError
        return outcome

    patch.setattr(Machine, "_command", poisoned)


async def stop_everywhere(mq, cluster, topic):
    with pytest.raises((CorgiError, TimeoutError)):
        await asyncio.wait_for(mq.publish(topic, POISON), 2)
    await eventually(lambda: all(node.groups[GROUP].stopped_at for node in nodes_of(cluster)))


async def restart_all(cluster):
    for number in cluster.nodes.up():
        cluster.nodes.kill(number, power=True)
    cluster.nodes.start_all()
    await leader_of(cluster, 0)


async def values_of(mq, topic):
    return [message.value async for message in mq.replay(topic)]


@pytest.mark.virtual_cluster(nodes=3, groups=2)
async def test_stopped_replica_is_not_healthy_until_a_snapshot_replaces_it(virtual_cluster, monkeypatch):
    mq = await connect(virtual_cluster)
    topic = await topic_in(mq, virtual_cluster, GROUP)
    leader = await leader_of(virtual_cluster, GROUP)
    follower = next(node for node in nodes_of(virtual_cluster) if node is not leader)
    group = follower.groups[GROUP]
    poison(monkeypatch, [group.machine])
    await mq.publish(topic, POISON)
    await eventually(lambda: group.state is ReplicaState.STOPPED)
    await eventually(lambda: unsafe_to_stop_reasons(leader))
    assert not (await mq.nodes.safe_to_stop(leader.options.node)).safe
    assert "group-stopped" in await findings(mq)
    await mq.publish(topic, b"after")
    await eventually(virtual_cluster.nodes.replicas_equal)
    assert follower.counters["snapshot_installs"] == 1
    await eventually(lambda: not unsafe_to_stop_reasons(leader))
    assert await findings(mq) == {"internal-errors"}
    assert await values_of(mq, topic) == [POISON, b"after"]


@pytest.mark.virtual_cluster(nodes=3, groups=2)
async def test_deterministic_bug_stops_one_group_until_it_is_fixed(virtual_cluster):
    mq = await connect(virtual_cluster)
    topic, other = await topic_in(mq, virtual_cluster, GROUP), await topic_in(mq, virtual_cluster, 0)
    await mq.publish(topic, b"before")
    with pytest.MonkeyPatch.context() as patch:
        poison(patch)
        await stop_everywhere(await connect(virtual_cluster), virtual_cluster, topic)
        await mq.publish(other, b"while stopped")
        await restart_all(virtual_cluster)
        await eventually(lambda: all(node.groups[GROUP].stopped_at for node in nodes_of(virtual_cluster)))
        await mq.publish(other, b"after a restart")
        assert {"group-stopped", "no-leader"} <= await findings(mq)
        await eventually(lambda: not unready_reasons(node_of(virtual_cluster, 1)))
    virtual_cluster.nodes.kill(1)
    virtual_cluster.nodes.start(1)  # with a fixed release; the others take its snapshot
    await mq.publish(topic, b"after")
    await eventually(lambda: all(node.groups[GROUP].is_serving for node in nodes_of(virtual_cluster)))
    assert await values_of(mq, topic) == [b"before", POISON, b"after"]
    assert await values_of(mq, other) == [b"while stopped", b"after a restart"]


@pytest.mark.parametrize("has_snapshot", [False, True])
@pytest.mark.virtual_cluster(nodes=1, groups=2, segment_bytes=SEGMENT_BYTES, value_bytes_max=SEGMENT_BYTES // 4)
async def test_stopped_group_retains_a_bounded_log(virtual_cluster, has_snapshot):
    mq = await connect(virtual_cluster)
    topic = await topic_in(mq, virtual_cluster, GROUP)
    other = await topic_in(mq, virtual_cluster, 0, retention_bytes=1)
    node = node_of(virtual_cluster, 1)
    await mq.publish(topic, b"first")
    if has_snapshot:
        node.storage.snapshots.demand(GROUP)
        await eventually(lambda: node.storage.snapshots.durable[GROUP])
    await mq.publish(topic, b"second")
    assert (node.storage.snapshots.durable[GROUP] is not None) == has_snapshot
    with pytest.MonkeyPatch.context() as patch:
        poison(patch)
        await stop_everywhere(await connect(virtual_cluster), virtual_cluster, topic)
        stopped_at = node.groups[GROUP].stopped_at
        most_segments = 0
        while node.wal.segment < 40:
            await mq.publish(other, bytes(SEGMENT_BYTES // 5))
            await asyncio.sleep(0.1)
            most_segments = max(most_segments, len(node.wal.segments()))
        assert most_segments < 20
        assert node.storage.snapshots.durable[GROUP].slot < stopped_at
        await restart_all(virtual_cluster)
        assert node_of(virtual_cluster, 1).groups[GROUP].stopped_at == stopped_at
    await restart_all(virtual_cluster)
    await mq.publish(topic, b"after")
    assert await values_of(mq, topic) == [b"first", b"second", POISON, b"after"]


@pytest.mark.virtual_cluster(groups=2)
async def test_metadata_group_stops_the_node(virtual_cluster, monkeypatch):
    node = node_of(virtual_cluster, 1)
    with monkeypatch.context() as patch:
        patch.setattr(node.groups[0].machine, "apply", raise_injected)
        with pytest.raises(InjectedError):
            node.replication.applier.apply(0, node.groups[0].machine.applied + 1, b"")
