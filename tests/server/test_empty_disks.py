"""Node processes that start with --bootstrap-if-empty after disks were lost, and `corgi cluster recover`."""

import asyncio
import contextlib
import json
import shutil
from itertools import combinations
from pathlib import Path

import pytest
from founding_support import FixedCommandCluster, values

import corgi
from corgi.base.errors import CorgiError
from waiting import PATIENCE_S

OLD, NEW = values("a"), values("b")
pytestmark = pytest.mark.long


def contents(folder: Path) -> dict[Path, tuple[int, int]]:
    files = (path for path in folder.rglob("*") if path.is_file() and path.name != "lock")
    return {path: (path.stat().st_size, path.stat().st_mtime_ns) for path in files}


async def test_empty_disks_never_replace_the_history(tmp_path: Path) -> None:
    async with FixedCommandCluster(tmp_path / "cluster") as cluster:
        await cluster.publish(OLD)
        first = cluster.incarnation(3)

        # Two volumes are not mounted. The empty nodes wait, alone and beside the third.
        cluster.down(1, 2, 3)
        for number in (1, 2):
            cluster.node(number).folder.rename(tmp_path / f"volume-{number}")
        await cluster.up(1, 2)
        await cluster.finding("awaiting-members")
        await cluster.up(3)
        await cluster.finding("majority-lost")
        assert (cluster.incarnation(1), cluster.incarnation(2)) == (None, None)

        # One volume returns, so the other node can recover without an operator.
        cluster.down(1)
        cluster.wipe(1)
        (tmp_path / "volume-1").rename(cluster.node(1).folder)
        await cluster.up(1)
        await cluster.health()
        assert await cluster.read() == OLD
        assert [cluster.incarnation(number) for number in (1, 2, 3)] == [first] * 3

        # An operator bootstraps two nodes again. The third keeps its data and stays apart.
        cluster.down(1, 2, 3)
        cluster.wipe(1, 2)
        cluster.flag = "--bootstrap"
        await cluster.up(1, 2)
        await cluster.publish(NEW)
        cluster.flag = "--bootstrap-if-empty"
        await cluster.up(3)
        await cluster.logged(3, "different histories")
        with pytest.raises(CorgiError, match="incarnation"):
            await cluster.read()
        cluster.down(1, 2, 3)
        code, out, _ = await cluster.recover(3, "-o", "json")
        assert (code, sum(one["end"] for one in json.loads(out)["partitions"])) == (0, len(OLD))


async def test_a_single_node_keeps_its_data_when_members_are_added(tmp_path: Path) -> None:
    async with FixedCommandCluster(tmp_path / "cluster") as cluster:
        cluster.down(1, 2, 3)
        cluster.wipe(1, 2, 3)
        config = cluster.node(1).config
        three = config.read_text()
        config.write_text("[[members]]".join(three.split("[[members]]")[:2]))
        await cluster.up(1)
        await cluster.publish(OLD)
        await cluster.up(2, 3)  # before node 1 lists them
        await cluster.logged(2, "waiting for all members")  # and it does not conclude that it was removed
        cluster.down(1)
        config.write_text(three)
        await cluster.up(1)
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            await cluster.health(lambda report: [node["voting"] for node in report["nodes"]] == [True] * 3)
            await mq.nodes.set_replicas(3)
        await cluster.health(lambda r: r["healthy"] and all(len(group["replicas"]) == 3 for group in r["groups"]))
        cluster.down(1)
        assert await cluster.read() == OLD


async def test_a_cluster_is_recovered_from_one_disk(tmp_path: Path) -> None:
    async with FixedCommandCluster(tmp_path / "cluster") as cluster, corgi.connect(cluster.native) as client:
        await cluster.publish(OLD)
        await client.topics.create("jobs", partitions=1)
        await client.publish("jobs", b"before")
        reader = aiter(client.subscribe("jobs", start="earliest"))
        await anext(reader)
        await cluster.health(lambda report: not any(node["lag"] for node in report["nodes"]))
        cluster.down(2)
        await client.topics.alter("jobs", retention_ms=86_400_000)  # needs node 3 to sync its log, with all of OLD
        await cluster.up(2)
        first, survivor = cluster.incarnation(3), cluster.node(3).folder

        assert "stop that node first" in (await cluster.recover(3))[2]
        cluster.down(3)
        code, _, messages = await cluster.recover(3, "--accept-loss")
        assert (code, "node 1, 2 is running with data" in messages) == (2, True)

        cluster.down(1, 2)
        cluster.node(1).folder.rename(tmp_path / "found-later")
        cluster.wipe(2)
        await cluster.up(2)
        before = contents(survivor)
        code, table, messages = await cluster.recover(3)
        assert (code, "nothing was changed" in messages, contents(survivor)) == (0, True, before)
        assert "orders" in table
        assert "writes after" in table

        code, out, messages = await cluster.recover(3, "--accept-loss", "-o", "json")
        assert code == 0, messages
        report = json.loads(out)
        assert (Path(report["replaced"]) / "node.json").exists()
        await cluster.up(3)
        assert await cluster.read() == OLD

        # The client discards what it knew, says so, and works again.
        with pytest.raises(CorgiError) as ended:
            await asyncio.wait_for(anext(reader), PATIENCE_S)
        assert ended.value.code == "cluster-replaced"
        assert (await client.publish("jobs", b"after")).offset == 1

        # An old disk is fenced, also after a restart. Emptied, the node rejoins.
        (tmp_path / "found-later").rename(cluster.node(1).folder)
        for _ in range(2):
            cluster.node(1).log.write_text("")
            with contextlib.suppress(CorgiError):  # it may be fenced before it is ready
                await cluster.up(1)
            assert await asyncio.to_thread(cluster.node(1).process.wait, PATIENCE_S) == 1
            assert "this node is fenced [cluster-replaced]" in cluster.node(1).log.read_text()
            cluster.ended()
        shutil.rmtree(cluster.node(1).folder)
        await cluster.up(1)
        await cluster.health(lambda r: r["healthy"] and all(len(group["replicas"]) == 3 for group in r["groups"]))
        assert {cluster.incarnation(number) for number in (1, 2, 3)} == {report["incarnation"]} != {first}
        cluster.down(3)
        await cluster.publish(NEW)
        assert await cluster.read() == OLD + NEW


@pytest.mark.extended
async def test_a_recovery_from_two_of_five_keeps_every_kind_of_state(tmp_path: Path) -> None:
    large = [value * 20_000 for value in values("c", 600)]  # more than a log segment
    async with FixedCommandCluster(tmp_path / "cluster", nodes=5) as cluster:
        async with corgi.connect(cluster.native, request_timeout=PATIENCE_S) as mq:
            await mq.topics.create("few", partitions=4, replicas=3)  # in added Paxos groups
            await mq.topics.create("jobs", partitions=1, queues=True)
            await mq.publish("jobs", b"done", key="a")
            async with mq.receiver(["jobs"], group="workers") as receiver:
                await (await receiver.receive(timeout=PATIENCE_S))[0].ack()
            await mq.publish("jobs", b"delayed", key="a", delay="3s")
            await cluster.publish(OLD, "few")
            await cluster.publish(large)
            report = await cluster.health(lambda report: not any(node["lag"] for node in report["nodes"]))
        sets = [set(group["replicas"]) for group in report["groups"]]
        first, second = next(pair for pair in combinations(range(1, 6), 2) if all(one & {*pair} for one in sets))
        others = [number for number in range(1, 6) if number != first]
        lost = [number for number in others if number != second]
        cluster.shut_down(first, second)
        cluster.down(*lost)
        cluster.node(second).folder.rename(tmp_path / "copy")
        cluster.wipe(*lost)
        code, _, messages = await cluster.recover(first, "--from", tmp_path / "copy", "--accept-loss")
        assert code == 0, messages
        await cluster.up(first, *others)
        assert (await cluster.read("few"), await cluster.read()) == (OLD, large)
        async with corgi.connect(cluster.native) as mq, mq.receiver(["jobs"], group="workers") as receiver:
            assert [one.value for one in await receiver.receive(timeout=PATIENCE_S)] == [b"delayed"]
        wanted = [len(one) for one in sets]
        await cluster.health(lambda r: r["healthy"] and [len(group["replicas"]) for group in r["groups"]] == wanted)


async def test_empty_node_that_requires_a_login_rejoins_without_first_admin(tmp_path: Path) -> None:
    async with FixedCommandCluster(tmp_path / "cluster") as cluster:
        async with corgi.connect(cluster.native) as mq:
            await mq.users.add("root", password="a long enough secret", admin=True)
        cluster.down(1)
        cluster.wipe(1)
        config = cluster.node(1).config
        config.write_text(f'authentication = "required"\n{config.read_text()}')
        await cluster.up(1)
        assert cluster.incarnation(1) == cluster.incarnation(2)
