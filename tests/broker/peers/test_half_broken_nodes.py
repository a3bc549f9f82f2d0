"""Half-broken nodes, as clients and operators see them. The focus ``limping`` measures the write gaps."""

import asyncio
from dataclasses import replace

import pytest
from msgspec import structs

import corgi
from corgi.base.cluster.impairments import Cause, Impairment
from corgi.base.ids import NodeId
from corgi.broker.kafka.context import KafkaContext, KafkaOptions
from corgi.broker.kafka.table import APIS
from corgi.broker.node.probes import unready_reasons, unsafe_to_stop_reasons
from corgi.broker.peers.progress import REST_GROWTH, REST_S, MachineReading
from corgi.client.admin.health import check_health, survey
from corgi.client.admin.progress_findings import progress_problems
from corgi.lab.sim.limping import Limp
from corgi.lab.sim.network import Defect, Trouble
from waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.virtual_cluster(nodes=3, groups=1)]

LARGE = bytes(3000)
DROPS_LARGE_PACKETS = Defect(packet_bytes_max=1400)


def node_of(cluster, number: int):
    return cluster.nodes.process_of(NodeId(number)).node


def leader(cluster) -> int:
    replicas = [node_of(cluster, number).groups[0].replica for number in cluster.nodes.up()]
    return max(replicas, key=lambda replica: replica.ballot).leader


def limp(cluster, kind: str, node: int = 1, seconds: float = 600.0) -> Limp:
    fault = Limp(cluster.nodes, NodeId(node), kind, cluster.world.stream("limp"), until=cluster.now + seconds)
    fault.begin()
    return fault


async def connect(cluster) -> corgi.Corgi:
    mq = await corgi.connect(cluster.servers)
    await mq.topics.create("orders", partitions=1)
    await mq.publish("orders", LARGE)
    assert leader(cluster) == 1
    return mq


async def publish_for(mq: corgi.Corgi, seconds: float) -> None:
    for _ in range(round(seconds / 0.25)):
        async with asyncio.timeout(2.0):
            await mq.publish("orders", LARGE)
        await asyncio.sleep(0.25)


async def findings(mq: corgi.Corgi) -> dict[str, str]:
    return {finding["code"]: finding["text"] for finding in (await check_health(mq))["findings"]}


@pytest.mark.parametrize(
    ("kind", "code", "cause"),
    [
        ("stalled-data", "node-cut-off", "data links are stalled"),
        ("mute", "node-cut-off", "cut off from nodes 2, 3"),
        ("hung-disk", "disk-hung", "hung disk"),
        ("no-files", "out-of-files", "file descriptors"),
    ],
)
async def test_status_probes_and_stop_checks_agree(virtual_cluster, kind: str, code: str, cause: str) -> None:
    mq = await connect(virtual_cluster)
    limp(virtual_cluster, kind)
    await publish_for(mq, 2.5)
    assert leader(virtual_cluster) != 1
    text = (await findings(mq))[code]
    assert text.startswith("node 1 ")
    assert cause in text
    assert not await mq.nodes.safe_to_stop(2)
    assert await mq.nodes.safe_to_stop(1)
    assert unsafe_to_stop_reasons(node_of(virtual_cluster, 2))
    assert not unsafe_to_stop_reasons(node_of(virtual_cluster, 1)) or kind == "mute"
    assert unready_reasons(node_of(virtual_cluster, 1))
    assert not unready_reasons(node_of(virtual_cluster, 2))


@pytest.mark.parametrize("kind", ["stalled-data", "stalled-output", "late-data", "hung-disk"])
async def test_kafka_clients_are_sent_to_the_new_leader_by_every_node(virtual_cluster, kind: str) -> None:
    mq = await connect(virtual_cluster)
    limp(virtual_cluster, kind)
    await publish_for(mq, 2)
    assert leader(virtual_cluster) != 1
    for number in (1, 2, 3):
        kafka = KafkaContext(node_of(virtual_cluster, number), KafkaOptions({}), APIS)
        assert kafka.lead(0, kafka.alive()).leader == leader(virtual_cluster)
        assert kafka.alive() - {number} == {2, 3} - {number}


async def test_slow_node_gives_up_leadership_but_still_counts(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    limp(virtual_cluster, "crawling-disk")
    await publish_for(mq, 7)
    assert leader(virtual_cluster) != 1
    assert (await findings(mq))["disk-slow"].startswith("node 1 ")
    assert "syncs-slow" not in await findings(mq)
    assert (await check_health(mq))["healthy"]
    assert await mq.nodes.safe_to_stop(2)


@pytest.mark.parametrize("nodes", [(1, 2), (1, 2, 3)], ids=["most", "all"])
async def test_slow_disks_of_a_majority_are_reported(virtual_cluster, nodes: tuple[int, ...]) -> None:
    mq = await connect(virtual_cluster)
    faults = [limp(virtual_cluster, "crawling-disk", node) for node in nodes]
    await publish_for(mq, 7)
    assert (await findings(mq))["syncs-slow"].startswith(f"the disks of nodes {', '.join(map(str, nodes))} take up to")
    assert leader(virtual_cluster) == 1
    for fault in faults:
        fault.end()
    await publish_for(mq, 3)
    assert not await findings(mq)


@pytest.mark.parametrize("nodes", [(1, 2), (1, 2, 3)], ids=["most", "all"])
async def test_starved_majority_is_reported(virtual_cluster, nodes: tuple[int, ...]) -> None:
    mq = await connect(virtual_cluster)
    for node in nodes:
        limp(virtual_cluster, "starved-cpu", node)
    await asyncio.sleep(20)
    assert "short-of-cpu" in await findings(mq)


async def test_unresolved_name_is_reported(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    limp(virtual_cluster, "unresolved-name", node=3)
    await publish_for(mq, 0.5)
    assert "host name of node 3" in (await findings(mq))["name-unresolved"]


async def test_blocked_log_output_is_a_warning(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    node_of(virtual_cluster, 2).election.progress.machine = MachineReading(output={"output_blocked": 1.0})
    assert "node 2" in (await findings(mq))["log-output-blocked"]


async def test_one_stalled_link_is_bypassed_through_the_third_node(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    virtual_cluster.nodes.network.defects[1, 2] = DROPS_LARGE_PACKETS
    await publish_for(mq, 2)
    assert leader(virtual_cluster) == 1
    assert node_of(virtual_cluster, 2).groups[0].replica.route() == 3
    assert "node-cut-off" not in await findings(mq)
    assert not await mq.nodes.safe_to_stop(3)
    assert await mq.nodes.safe_to_stop(2)


async def test_sound_node_does_not_rest_when_the_links_of_a_peer_recover_one_by_one(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    limp(virtual_cluster, "stalled-output")
    await publish_for(mq, 1)
    virtual_cluster.nodes.network.repair(NodeId(1), NodeId(3))
    await publish_for(mq, 2)
    assert [node_of(virtual_cluster, number).election.progress.vitals.resting for number in (1, 2, 3)] == [
        True,
        False,
        False,
    ]


async def test_slow_link_is_used_when_no_other_majority_exists(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    limp(virtual_cluster, "late-data")
    await publish_for(mq, 2)
    virtual_cluster.nodes.kill(NodeId(3))
    assert (await mq.publish("orders", LARGE)).offset == 9


@pytest.mark.parametrize("latency_s", [0.0, 0.05])
async def test_hung_disks_everywhere_cause_no_takeover(virtual_cluster, latency_s: float) -> None:
    mq = await connect(virtual_cluster)
    virtual_cluster.nodes.network.slow[1] = latency_s  # so that the leader's disk is the first to seem hung
    ballot = node_of(virtual_cluster, 1).groups[0].replica.ballot
    for node in (1, 2, 3):
        limp(virtual_cluster, "hung-disk", node, seconds=4.0)
    await mq.publish("orders", LARGE)
    await publish_for(mq, 1)
    assert node_of(virtual_cluster, 2).groups[0].replica.acceptor.promised == ballot


async def test_leader_stays_when_other_disks_were_almost_as_slow(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    ballot = node_of(virtual_cluster, 1).groups[0].replica.ballot
    for node, seconds in ((1, 1.6), (2, 1.0), (3, 1.0)):
        limp(virtual_cluster, "hung-disk", node, seconds)
    await mq.publish("orders", LARGE)
    await publish_for(mq, 2)
    assert node_of(virtual_cluster, 2).groups[0].replica.acceptor.promised == ballot


async def test_leader_is_replaced_when_its_proposals_vanish(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    for peer in (2, 3):
        virtual_cluster.nodes.network.trouble[1, peer] = Trouble(drop=1.0)
    async with asyncio.timeout(2.5):  # 1.8 to 2.1 s, depending on the phase of the nodes' checks
        await mq.publish("orders", LARGE)
    await publish_for(mq, 1)
    assert leader(virtual_cluster) == 2
    assert "node 1" in (await findings(mq))["node-resting"]
    assert node_of(virtual_cluster, 2).counters["leaders_lost_progress"] == 1


async def test_leadership_returns_later_after_each_relapse(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    for rest_s in (REST_S, REST_S * REST_GROWTH):
        fault = limp(virtual_cluster, "stalled-data")
        await publish_for(mq, 1)
        fault.end()
        repaired_at = virtual_cluster.now
        await eventually(lambda: leader(virtual_cluster) == 1)
        assert rest_s <= virtual_cluster.now - repaired_at < rest_s + 5
    assert not await findings(mq)


async def test_leadership_does_not_return_while_large_packets_are_lost(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    limp(virtual_cluster, "stalled-output")
    await publish_for(mq, 1)
    connections = node_of(virtual_cluster, 1).detector.peers[2].connected_at
    await asyncio.sleep(30)
    assert node_of(virtual_cluster, 1).detector.peers[2].connected_at > connections, "a dead connection is replaced"
    assert "sent_home" not in node_of(virtual_cluster, leader(virtual_cluster)).counters
    assert "node-cut-off" in await findings(mq)


@pytest.mark.parametrize("kind", ["stalled-data", "mute", "deaf", "no-files"])
async def test_only_the_impaired_node_strands_clients(virtual_cluster, kind: str) -> None:
    mq = await connect(virtual_cluster)
    network = virtual_cluster.nodes.network
    network.options = replace(network.options, break_after_max=1e6)  # silent links stay connected
    limp(virtual_cluster, kind)
    await publish_for(mq, 2.5)
    assert [node_of(virtual_cluster, node).election.progress.strands_clients for node in (1, 2, 3)] == [
        True,
        False,
        False,
    ]


async def test_shortage_of_descriptors_is_not_reported_as_a_full_disk(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)
    node_of(virtual_cluster, 2).election.progress.machine = MachineReading(out_of_files=True)
    await asyncio.sleep(1)
    replies = await mq.status()
    for reply in replies:
        reply.counters["disk_full"] = float(reply.node != 1)
    report = survey(mq.cluster, await mq.topics.nodes(), replies)
    (text,) = [finding["text"] for finding in report["findings"] if finding["code"] == "disk-full"]
    assert "node 3" in text


async def test_silent_links_of_a_late_node_are_blamed_on_its_processor(virtual_cluster) -> None:
    mq = await connect(virtual_cluster)

    async def after_the_start():
        replies = await mq.status()
        return None if any(reply.impairments for reply in replies) else replies

    first, *others = sorted(await eventually(after_the_start), key=lambda reply: reply.node)
    silent = structs.replace(first, impairments=tuple(Impairment(1, Cause.LINK_SILENT, peer) for peer in (2, 3)))
    assert {code for code, _ in progress_problems([silent, *others])} == {"node-cut-off", "link-silent"}
    silent.counters["late_percent"] = 90
    assert [code for code, _ in progress_problems([silent, *others])] == ["cpu-starved"]


async def test_survivor_of_two_crashes_keeps_its_clients(virtual_cluster) -> None:
    await connect(virtual_cluster)
    for node in (2, 3):
        virtual_cluster.nodes.kill(NodeId(node))
    await asyncio.sleep(2)
    assert not node_of(virtual_cluster, 1).election.progress.strands_clients
