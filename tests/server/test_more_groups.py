"""Real nodes that get more Paxos groups: clients of earlier releases, backups, recovery, and growth under load."""

import asyncio
import json
import os
import sys
from collections import Counter
from pathlib import Path
from subprocess import PIPE

import pytest
from feature_checks import (
    NAMES,
    VALUES,
    arriving,
    groups,
    kafka_shares,
    kafka_transactions,
    prepared,
    queues,
    stored,
    timers,
    transactions,
)
from founding_support import FixedCommandCluster
from release_sources import RELEASES, SUPPORTED, source_of

import corgi
from backup.backup_support import RestoredCluster, succeeds
from corgi.cli.main import main
from corgi.client.transport.requests import info_of
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

ADDED = 4  # the first added Paxos group, after two original groups and two memory groups
ORDERS = sorted(b"%d" % number for number in range(8))


async def groups_of(mq: corgi.Corgi, topic: str) -> tuple[int, ...]:
    return (await info_of(mq._shell, topic)).groups


async def idle_warnings(mq: corgi.Corgi) -> list[str]:
    return [one["text"] for one in (await mq.health())["findings"] if one["code"] == "nodes-idle"]


def test_command_shows_and_raises_the_count(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    def command(*words: str) -> tuple[int, str, str]:
        return main(["cluster", "groups", *words, "--cluster", cluster.native]), *capsys.readouterr()

    with ProcessCluster(tmp_path, nodes=1, groups=2) as cluster:
        assert command()[:2] == (0, "2\n")
        assert command("5")[:2] == (0, "5\n")
        assert json.loads(command("-o", "json")[1]) == {"groups": 5}
        for count, reason in (("4", "none can be removed"), ("1023", "at most 1022"), ("0", "1024")):
            code, _, messages = command(count)
            assert (code, reason in messages.replace(",", "")) == (2, True), messages


async def test_all_features_work_in_added_groups(tmp_path: Path) -> None:
    async with FixedCommandCluster(tmp_path, kafka_port=0) as cluster, corgi.connect(cluster.native) as mq:
        await mq.topics.create("old", partitions=60)  # sends all later topics to the added groups
        async with mq.atomic("mover") as tx:
            tx.publish("old", b"early", partition=0)
        await mq.nodes.set_groups(4)
        await mq.topics.create("inbox", partitions=2, queues=True)
        await mq.topics.create("orders", partitions=2)
        for partition, value in enumerate(VALUES):
            await mq.publish("orders", value, partition=partition)
        await asyncio.gather(
            *[feature(mq) for feature in (groups, transactions, prepared, timers, queues, schedules)],
            *[asyncio.to_thread(kafka_transactions, cluster.kafka, name) for name in NAMES],
            asyncio.to_thread(kafka_shares, cluster.kafka, cluster.native),
        )
        assert await arriving(mq, "orders.dead.sharing") == VALUES
        for topic in ("inbox", "orders", "orders.dead.sharing", "invoices", "moves", "placed", "later", "ticks"):
            assert min(await groups_of(mq, topic)) >= ADDED, topic

        cluster.kill(1)
        async with mq.atomic("mover") as tx:
            tx.publish("old", b"late", partition=0)
            tx.publish("moves", b"late", partition=1)
        assert tx.receipt.two_phase
        assert (await stored(mq, "old"), await stored(mq, "moves")) == ([b"early", b"late"], [b"late"])
        await cluster.up(1)
        await cluster.health()


async def schedules(mq: corgi.Corgi) -> None:
    await mq.topics.create("ticks", partitions=2)
    await mq.schedules.put("tick", "ticks", b"now", cron="* * * * * *")
    await eventually(lambda: stored(mq, "ticks"))
    await mq.schedules.delete("tick")


@pytest.mark.integration("git-history")
@pytest.mark.parametrize("release", SUPPORTED)
async def test_released_client_uses_added_groups(tmp_path: Path, release: str) -> None:
    program, source = Path(__file__).with_name("growth_client.py"), source_of(RELEASES[release][0], tmp_path)
    async with FixedCommandCluster(tmp_path / "cluster") as cluster, corgi.connect(cluster.native) as mq:
        environment = {**os.environ, "PYTHONPATH": str(source)}
        client = await asyncio.create_subprocess_exec(
            sys.executable, program, cluster.native, env=environment, stdin=PIPE, stdout=PIPE
        )
        try:
            async with asyncio.timeout(PATIENCE_S):
                assert bytes(source) in await client.stdout.readline()
                await mq.nodes.set_groups(6)
                await client.communicate(b"\n")
        finally:
            if client.returncode is None:
                client.kill()
                await client.wait()
        assert client.returncode == 0
        assert sorted(await groups_of(mq, "after")) == [0, 1, *range(ADDED, ADDED + 4)]
        assert Counter(await stored(mq, "after")) == {b"plain": 6, b"atomic": 6}
        assert [(await mq.groups.describe(group)).lag for group in "abcd"] == [0] * 4


async def grow_and_fill(cluster: FixedCommandCluster) -> tuple[int, ...]:
    """Add two Paxos groups, and return those of a topic that has messages in all four."""
    async with corgi.connect(cluster.native) as mq:
        await mq.nodes.set_groups(4)
        await cluster.publish(ORDERS)
        return await groups_of(mq, "orders")


async def check_still_grown(servers: str, placed: tuple[int, ...], replicas: int) -> None:
    async def replicated() -> bool:
        return {len(group.nodes) for group in (await mq.nodes.plan()).groups} == {replicas}

    async with corgi.connect(servers, request_timeout=PATIENCE_S) as mq:
        assert (await groups_of(mq, "orders"), await stored(mq, "orders")) == (placed, ORDERS)
        assert await mq.nodes.groups() == 4
        await mq.nodes.set_groups(5)
        await mq.nodes.set_replicas(replicas)
        await mq.topics.create("next", partitions=5)
        assert sorted(await groups_of(mq, "next")) == [0, 1, *range(ADDED, ADDED + 3)]
        for partition in range(5):
            await mq.publish("next", b"more", partition=partition)
        await eventually(replicated)


@pytest.mark.extended
@pytest.mark.parametrize(("before", "after"), [(1, 3), (3, 1)])
def test_restored_cluster_keeps_added_groups(tmp_path: Path, before: int, after: int) -> None:
    with FixedCommandCluster(tmp_path / "old", nodes=before) as cluster:
        placed = asyncio.run(grow_and_fill(cluster))
        succeeds(tmp_path / "store", "--cluster", cluster.native, "--max-pause", 5000)
    with RestoredCluster(tmp_path / "new", tmp_path / "store", groups=2, nodes=after) as restored:
        asyncio.run(check_still_grown(restored.native, placed, after))


@pytest.mark.extended
async def test_recovered_cluster_keeps_added_groups(tmp_path: Path) -> None:
    async with FixedCommandCluster(tmp_path) as cluster:
        placed = await grow_and_fill(cluster)
        cluster.shut_down(3)
        cluster.down(1, 2)
        cluster.wipe(1, 2)
        code, _, messages = await cluster.recover(3, "--accept-loss")
        assert code == 0, messages
        await cluster.up(3, 1, 2)
        await cluster.health(lambda r: r["healthy"] and all(len(group["replicas"]) == 3 for group in r["groups"]))
        await check_still_grown(cluster.native, placed, 3)


@pytest.mark.extended
async def test_cluster_grows_from_three_to_nine_nodes_under_load(tmp_path: Path) -> None:
    sent: dict[tuple[str, int], int] = {}
    stop = asyncio.Event()

    async def publish(topic: str, partition: int) -> None:
        count = 0
        while not (stop.is_set() and count):
            await asyncio.gather(*[mq.publish(topic, b"%d" % (count + n), partition=partition) for n in range(5)])
            count = sent[topic, partition] = count + 5
            await asyncio.sleep(0.1)

    def load(topic: str, partitions: range) -> None:
        for partition in partitions:
            tasks.create_task(publish(topic, partition))

    async def all_lead() -> bool:
        leaders = {one.leader for topic in ("first", "second") for one in (await mq.topics.describe(topic)).partitions}
        return len(leaders) == 9

    async with (
        FixedCommandCluster(tmp_path) as cluster,
        corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq,
    ):
        async with asyncio.TaskGroup() as tasks:
            await mq.topics.create("first", partitions=2)
            load("first", range(2))
            await mq.nodes.set_groups(3)
            await mq.topics.alter("first", partitions=3)
            load("first", range(2, 3))
            await asyncio.to_thread(cluster.grow, 6)
            assert "corgi cluster groups 18" in (await idle_warnings(mq))[0]
            await mq.nodes.set_groups(9)
            await mq.topics.create("second", partitions=6)
            load("second", range(6))
            assert len({*await groups_of(mq, "first"), *await groups_of(mq, "second")}) == 9
            await asyncio.to_thread(cluster.await_moves)
            await asyncio.to_thread(cluster.kill_at_once, 7)
            await cluster.up(7)
            await eventually(all_lead)
            stop.set()
        assert not await idle_warnings(mq)
        for (topic, partition), count in sent.items():
            values = [int(one.value) async for one in mq.replay(topic) if one.partition == partition]
            assert values == list(range(count)), (topic, partition)
