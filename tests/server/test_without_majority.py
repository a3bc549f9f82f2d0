"""A topic with availability=available keeps accepting messages when a cluster of real processes loses its majority."""

import asyncio
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from corgi.base.errors import CorgiError
from corgi.base.exit_codes import Exit, exit_of
from corgi.base.limits import CLIENT_PENDING_BYTES, MIB
from corgi.client.corgi import Corgi, connect
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


def corgi(cluster: ProcessCluster, *words: str, lines: str = "") -> Any:
    command = [sys.executable, "-m", "corgi", *words, "--cluster", cluster.native, "--output", "json"]
    done = subprocess.run(command, input=lines, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.stdout, done.stderr
    return json.loads(done.stdout)


async def drained(mq: Corgi, nodes: int) -> bool:
    return [one.counters["spool_bytes"] for one in await mq.status()] == [0] * nodes


def test_a_node_that_does_not_hold_the_group_spools_and_another_one_can_drain_its_files(tmp_path: Path) -> None:
    async def outage() -> None:
        async with connect(cluster.native, publish_timeout=PATIENCE_S) as mq:
            before = await mq.publish("t", b"0")
            assert (before.offset, before.spooled_on) == (0, 0)
            cluster.kill(*replicas)
            receipts = [await mq.publish("t", value) for value in (b"1", b"2")]
            assert {(one.offset, one.spooled_on) for one in receipts} == {(-1, last.node)}
            with pytest.raises(CorgiError, match=f"in the spool of node {last.node}"):
                await mq.nodes.remove(last.node)

    async def afterwards() -> list[bytes]:
        async with connect(cluster.native) as mq:
            await eventually(lambda: drained(mq, 4))
            return [message.value async for message in mq.replay("t")]

    with ProcessCluster(tmp_path, nodes=4, groups=1, replicas=3) as cluster:
        replicas = corgi(cluster, "topic", "create", "t", "--availability", "available")["partitions"][0]["replicas"]
        others = [cluster.node(number) for number in replicas]
        (last,) = [node for node in cluster.nodes if node not in others]
        asyncio.run(outage())
        assert corgi(cluster, "pub", "t", lines="3\n4\n")["spooled"] == {str(last.node): 2}
        assert f"the spool of node {last.node} holds 4 messages" in " ".join(corgi(cluster, "status")["problems"])
        cluster.kill(last.node)
        shutil.copytree(last.folder / "spool", others[0].folder / "spool", dirs_exist_ok=True)
        cluster.start_nodes(cluster.nodes)
        assert asyncio.run(afterwards()) == [b"0", b"1", b"2", b"3", b"4"]
        assert not list(tmp_path.glob("*/spool/*"))


@pytest.mark.parametrize("bulk_topic", ["available", "consistent"])
def test_unanswered_publishes_do_not_keep_a_leader_from_spooling(tmp_path: Path, bulk_topic: str) -> None:
    async def outage() -> None:
        async with connect(cluster.native, publish_timeout=PATIENCE_S) as mq:
            for name in ("available", "consistent"):
                await mq.topics.create(name, partitions=1, availability=name, max_batch_bytes=len(bulk) + MIB)
                await mq.publish(name, b"before")
            leader = (await mq.topics.describe("available")).partitions[0].leader
            cluster.kill(*{1, 2, 3} - {leader})
            waiting = mq.publish_nowait(bulk_topic, bulk)
            assert (await mq.publish("available", b"during")).spooled_on == leader
            await asyncio.to_thread(cluster.start_nodes, [node for node in cluster.nodes if node.node != leader])
            await waiting
            await eventually(lambda: drained(mq, 3))
            values = [message.value for name in ("consistent", "available") async for message in mq.replay(name)]
            assert [value for value in values if value != b"before"] == [bulk, b"during"]

    bulk = os.urandom(CLIENT_PENDING_BYTES + 1)
    with ProcessCluster(tmp_path, groups=1) as cluster:
        asyncio.run(outage())


def test_unconfirmed_login_keeps_its_code_and_points_to_the_password(tmp_path: Path) -> None:
    password = "a long password"
    (tmp_path / "password").write_text(password)
    configuration = f"""
        first_admin = "admin"
        first_admin_password_file = "{tmp_path}/password"
    """

    async def doubted() -> CorgiError | None:
        with pytest.raises(CorgiError) as raised:
            await connect(cluster.native, user="admin", password="wrong", connect_timeout="1s")
        return raised.value if "cannot confirm the credentials" in raised.value.message else None

    with ProcessCluster(tmp_path / "cluster", nodes=3, groups=1, configuration=configuration) as cluster:
        cluster.kill_at_once(2, 3)
        error = asyncio.run(eventually(doubted))
    assert (error.code, error.retryable, exit_of(error)) == ("unreachable", True, Exit.UNREACHABLE)
    assert error.message.startswith("no node accepts the login yet")
    assert "check the credentials" in error.hint
