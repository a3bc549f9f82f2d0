"""``corgi node safe-to-delete`` fails until the cluster no longer needs a data folder."""

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from founding_support import FixedCommandCluster, values

import corgi
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = [pytest.mark.long, pytest.mark.extended]


async def command(*words: object) -> tuple[int, Any]:
    arguments = [sys.executable, "-m", "corgi", *map(str, words), "--output", "json"]
    done = await asyncio.to_thread(subprocess.run, arguments, capture_output=True, timeout=PATIENCE_S, check=False)
    return done.returncode, json.loads(done.stdout or "null")


async def objection(cluster: ProcessCluster, folder: Path) -> str:
    """Return the reasons against deleting a folder, or "" if there are none."""
    code, document = await command("node", "safe-to-delete", folder, "--cluster", cluster.native)
    assert code == (0 if document["safe"] else 3)
    return "; ".join(document["reasons"])


async def until_safe(cluster: ProcessCluster, folder: Path) -> None:
    async def is_safe() -> bool:
        return not await objection(cluster, folder)

    await eventually(is_safe)


def add_spool(folder: Path) -> Path:
    (folder / "spool").mkdir(exist_ok=True)
    file = folder / "spool" / f"g0-{1:020d}-n3.spool"
    file.write_bytes(b"frames")
    return file


async def test_folder_of_a_node_is_needed_while_it_runs_or_has_a_spool(tmp_path: Path) -> None:
    async with FixedCommandCluster(tmp_path) as cluster:
        await cluster.publish(values("old"))
        folder = cluster.node(3).folder
        assert "in use by process" in await objection(cluster, folder)
        cluster.down(3)
        await until_safe(cluster, folder)
        spool = add_spool(folder)
        assert "may exist nowhere else" in await objection(cluster, folder)

        async with corgi.connect(cluster.native) as mq:
            await mq.nodes.drain(3, force=True)

            async def is_drained() -> bool:
                return not (await mq.nodes.list())[-1].groups

            await eventually(is_drained)
            assert await mq.nodes.remove(3) is None  # it cannot see the spool
        assert "may exist nowhere else" in await objection(cluster, folder)
        damaged = spool.rename(f"{spool}.damaged")
        assert "could not be read" in await objection(cluster, folder)
        damaged.unlink()
        (folder / "replaced-1").mkdir()
        assert "needs its own check" in await objection(cluster, folder)
        (folder / "replaced-1").rmdir()
        await until_safe(cluster, folder)


async def test_old_data_is_needed_until_a_recovery_has_made_its_replicas(tmp_path: Path) -> None:
    async with FixedCommandCluster(tmp_path / "cluster") as cluster:
        await cluster.publish(values("old"))
        cluster.down(1, 2, 3)
        cluster.node(1).folder.rename(tmp_path / "found-later")
        cluster.wipe(2)
        add_spool(cluster.node(3).folder)
        assert (await cluster.recover(3, "--accept-loss"))[0] == 0
        shutil.rmtree(cluster.node(3).folder / "spool")
        replaced = cluster.node(3).folder / "replaced-1"
        await cluster.up(2, 3)
        await cluster.read()
        assert "node 1" in await objection(cluster, replaced)
        assert (await command("node", "safe-to-stop", 3, "--cluster", cluster.native))[0] == 3
        await cluster.up(1)
        await until_safe(cluster, replaced)
        assert "another history" in await objection(cluster, tmp_path / "found-later")


async def test_old_data_is_needed_until_a_restored_cluster_is_resumed(tmp_path: Path) -> None:
    backups = tmp_path / "backups"
    async with FixedCommandCluster(tmp_path / "old", nodes=1) as old:
        await old.publish(values("old"))
        assert (await command("backup", backups, "--cluster", old.native, "--max-pause", 2000))[0] == 0
        async with FixedCommandCluster(tmp_path / "new", nodes=1) as new:
            assert "another cluster" in await objection(new, old.node(1).folder)
            new.down(1)
            assert (await command("backup", "restore", backups, "--replace", "--config", new.node(1).config))[0] == 0
            await new.up(1)
            await new.read()
            replaced = new.node(1).folder / "replaced-1"
            assert "another cluster" in await objection(old, replaced)
            assert "corgi backup resume" in await objection(new, replaced)
            assert (await command("backup", "resume", "--cluster", new.native))[0] == 0
            await until_safe(new, replaced)
