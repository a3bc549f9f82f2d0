"""Backups of real clusters, restored onto new ones."""

import asyncio
import contextlib
import itertools
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from backup_support import S3_CREDENTIALS, RestoredCluster, command, s3_server, succeeds

import corgi
from corgi.base.errors import CorgiError
from corgi.client.admin.health import check_health
from corgi.server.backup.stores import FolderStore
from corgi.server.backup.upload import Progress, Upload
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

GROUPS = 2


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("source"), groups=GROUPS) as cluster:
        fill(cluster, "base", 200)
        yield cluster


def fill(cluster: ProcessCluster, topic: str, count: int) -> list[bytes]:
    values = [b"%06d" % number * 200 for number in range(count)]

    async def work() -> None:
        async with corgi.connect(cluster.native) as mq:
            await mq.topics.create(topic, partitions=GROUPS)
            await asyncio.gather(*[mq.publish(topic, value, key=value[:6]) for value in values])

    asyncio.run(work())
    return values


async def read_all(mq: corgi.Corgi, topic: str) -> list[bytes]:
    return sorted([message.value or b"" async for message in mq.replay(topic)])


def contents(cluster: ProcessCluster, topic: str) -> list[bytes]:
    async def work() -> list[bytes]:
        async with corgi.connect(cluster.native) as mq:
            return await read_all(mq, topic)

    return asyncio.run(work())


async def until_safe_to_stop(cluster: ProcessCluster, node: int) -> None:
    async with corgi.connect(cluster.native) as mq:
        await eventually(lambda: mq.nodes.safe_to_stop(node))


def take(cluster: ProcessCluster, *words: object) -> dict[str, Any]:
    document: dict[str, Any] = succeeds(*words, "--cluster", cluster.native, "--max-pause", 2000)
    return document


@pytest.mark.smoke("backup")
def test_an_incremental_backup_restores_and_a_lost_disk_rejoins(source: ProcessCluster, tmp_path: Path) -> None:
    store = tmp_path / "store"
    first = take(source, store)
    values = fill(source, "later", 20)
    second = take(source, store)
    assert second["uploaded_bytes"] < first["uploaded_bytes"] / 2 < second["bytes"]
    assert take(source, store, "--full")["uploaded_bytes"] > 0.9 * second["bytes"]
    assert succeeds("prune", store, "--keep", 2)["deleted"] == [first["id"]]
    assert succeeds("verify", store, "--id", second["id"])["ok"]
    with RestoredCluster(tmp_path / "new", store, "--id", second["id"], groups=GROUPS) as restored:
        assert contents(restored, "later") == values
        more = fill(restored, "new", 5)
        asyncio.run(until_safe_to_stop(restored, 3))  # a start waits only for a majority
        restored.kill(3)
        shutil.rmtree(restored.node(3).folder)
        restored.start_nodes([restored.node(3)])
        asyncio.run(until_safe_to_stop(restored, 1))
        restored.kill(1)
        assert (contents(restored, "later"), contents(restored, "new")) == (values, more)


def test_retention_and_timers_wait_until_they_are_resumed(source: ProcessCluster, tmp_path: Path) -> None:
    async def prepare() -> None:
        async with corgi.connect(source.native) as mq:
            await mq.topics.create("jobs", queues=True)
            await mq.topics.create("old")
            await mq.publish("old", b"kept")
            await mq.publish("jobs", b"waiting", key="a")

    async def observe(address: str) -> None:
        async with corgi.connect(address) as mq, asyncio.timeout(PATIENCE_S):
            await mq.topics.alter("old", retention_ms=1)
            await mq.publish("jobs", b"due", key="a", delay=0.001)
            await asyncio.sleep(2.5)  # nothing may happen for more than two retention intervals
            assert ((await mq.timers.list()).total, await read_all(mq, "old")) == (1, [b"kept"])
            assert any("corgi backup resume" in warning for warning in (await check_health(mq))["warnings"])
            await asyncio.to_thread(succeeds, "resume", "--cluster", address)
            kept = [b"kept"]
            while kept or (await mq.timers.list()).total:
                with contextlib.suppress(CorgiError):  # the message may expire during the read
                    kept = await read_all(mq, "old")
            assert [message.value for message in await mq.history("jobs", "a")] == [b"waiting", b"due"]

    asyncio.run(prepare())
    take(source, tmp_path / "store")
    with RestoredCluster(tmp_path / "new", tmp_path / "store", nodes=1, groups=GROUPS) as restored:
        asyncio.run(observe(restored.native))


def test_an_interrupted_backup_is_invisible_and_is_continued(source: ProcessCluster, tmp_path: Path) -> None:
    class Failing(FolderStore):
        def put(self, name: str, content: bytes) -> None:
            if name.startswith("backups/"):
                raise CorgiError("backup-store-failed", "the disk is full")
            super().put(name, content)

    async def interrupted() -> None:
        async with corgi.connect(source.native) as mq:
            await Upload(mq._shell, Failing(str(tmp_path)), pause_ms=2000).run()

    with pytest.raises(CorgiError, match="the disk is full"):
        asyncio.run(interrupted())
    assert succeeds("list", tmp_path)["backups"] == []
    assert "unknown-backup" in command("verify", tmp_path)[2]
    done = take(source, tmp_path)
    assert done["uploaded_bytes"] < done["bytes"] / 4
    assert succeeds("verify", tmp_path)["ok"]


def test_a_backup_survives_the_loss_of_the_node_that_it_reads(source: ProcessCluster, tmp_path: Path) -> None:
    killed: list[int] = []

    async def work() -> Progress:
        async with corgi.connect(source.native) as mq:

            def report(_: Progress) -> None:
                if not killed:
                    killed.append(mq._shell.core.routing.leaders[0])
                    source.kill_at_once(killed[0])

            upload = Upload(mq._shell, FolderStore(str(tmp_path)), pause_ms=2000, report=report)
            await upload.run()
            return upload.progress

    try:
        progress = asyncio.run(work())
    finally:
        source.start_nodes([source.node(node) for node in killed])
    assert progress.cuts > 1
    assert progress.copied == progress.values
    assert succeeds("verify", tmp_path)["ok"]


@pytest.mark.parametrize("pattern", ["*.pack", "*.index", "*.snapshot", "*.json"])
@pytest.mark.parametrize("damage", ["flipped", "truncated", "deleted"])
def test_damage_is_found(source: ProcessCluster, tmp_path: Path, pattern: str, damage: str) -> None:
    store, config = tmp_path / "store", tmp_path / "node.toml"
    take(source, store)
    victim = min(store.rglob(pattern))
    content = bytearray(victim.read_bytes())
    content[len(content) // 2] ^= 1
    victim.write_bytes(content[:-9] if damage == "truncated" else content)
    if damage == "deleted":
        victim.unlink()
    config.write_text(f'node = 1\ndata = "{tmp_path / "data"}"\n')
    for words in (("verify", store), ("restore", store, "--config", config)):
        code, _, messages = command(*words)
        assert code == 1
        assert victim.name in messages or (pattern, damage) == ("*.json", "deleted")
    assert not (tmp_path / "data" / "node.json").exists()
    reported = [victim.relative_to(store).as_posix()] if pattern in ("*.pack", "*.index") else []
    assert take(source, store)["damaged"] == reported
    assert take(source, store)["damaged"] == []
    newest = succeeds("list", store)["backups"][-1]["id"]
    assert succeeds("restore", store, "--config", config, "--id", newest)["node"] == 1


def test_unsafe_restores_are_refused(source: ProcessCluster, tmp_path: Path) -> None:
    store, config = tmp_path / "store", tmp_path / "node.toml"
    take(source, store)
    config.write_text(f'node = 1\ndata = "{tmp_path / "data"}"\ncluster_id = "{source.cluster_id}"\n')
    assert "cluster that was backed up" in command("restore", store, "--config", config)[2]
    config.write_text(f'node = 1\ndata = "{store}"\n')
    assert "is not empty" in command("restore", store, "--config", config)[2]
    assert "is not empty" in command("restore", store, "--config", config, "--replace")[2], "it holds no node"
    assert "data-folder-in-use" in command("restore", store, "--config", source.node(1).config, "--replace")[2]
    assert "cannot be combined" in command("restore", store, "--config", config, "--replace", "--if-empty")[2]
    config.write_text(f'node = 1\ndata = "{tmp_path / "data"}"\n')
    succeeds("restore", store, "--config", config)
    assert "--replace" in command("restore", store, "--config", config)[2]
    inside = store.rename(tmp_path / "data" / "backups")
    assert "inside the data folder" in command("restore", inside, "--config", config, "--replace")[2]


def test_no_verify_checks_only_the_size_of_reused_packs(source: ProcessCluster, tmp_path: Path) -> None:
    take(source, tmp_path)
    flipped, truncated = sorted(tmp_path.rglob("*.pack"))[:2]
    flipped.write_bytes(bytes(flipped.stat().st_size))
    truncated.write_bytes(b"")
    assert take(source, tmp_path, "--no-verify")["damaged"] == [truncated.relative_to(tmp_path).as_posix()]
    assert flipped.name in command("verify", tmp_path)[2]


@pytest.mark.parametrize("mistake", ["no id", "unknown id", "misspelled location", "damaged"])
def test_no_cluster_is_founded_after_a_failed_restore(
    source: ProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mistake: str
) -> None:
    store = tmp_path / "store"
    newest = [take(source, store)["id"] for _ in range(2)][-1]
    if mistake == "damaged":
        max(store.rglob("*.pack")).unlink()
    words, expected = {
        "no id": ((store,), "same one"),
        "unknown id": ((store, "--id", "yesterday"), "has no backup"),
        "misspelled location": ((tmp_path / "stor", "--id", newest), "does not exist"),
        "damaged": ((store, "--id", newest), "is missing"),
    }[mistake]
    monkeypatch.setenv("CORGI_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("CORGI_CLUSTER_ID", "ab" * 16)
    config = source.node(1).config
    assert expected in command("restore", *words, "--config", config)[2]
    server = [sys.executable, "-m", "corgi", "server", "--config", config, "--bootstrap-if-empty"]
    refused = subprocess.run(server, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert refused.returncode != 0
    assert "has failed or is unfinished" in refused.stderr


def files_in(folder: Path) -> dict[str, bytes]:
    """Return the start of each file; the rest of a new segment is zeros."""
    found = {}
    for path in folder.rglob("*"):
        if path.is_file() and path.name != "lock":
            with path.open("rb") as file:
                found[path.relative_to(folder).as_posix()] = file.read(65536)
    return found


def old_node(source: ProcessCluster, folder: Path) -> tuple[tuple[object, ...], dict[str, bytes]]:
    """Put a node in ``folder / "data"``. Return the arguments that replace it, and its files."""
    take(source, folder / "store")
    (folder / "node.toml").write_text(f'node = 1\ndata = "{folder / "data"}"\n')
    words = ("restore", folder / "store", "--config", folder / "node.toml", "--replace")
    assert succeeds(*words)["replaced"] is None
    return words, files_in(folder / "data")


def test_replace_keeps_the_old_data_in_subfolders(source: ProcessCluster, tmp_path: Path) -> None:
    words, old = old_node(source, tmp_path)
    first, second = (Path(succeeds(*words)["replaced"]) for _ in range(2))
    assert (first.name, second.name) == ("replaced-1", "replaced-2")
    assert files_in(first) == old
    assert files_in(second).keys() == old.keys()


def test_a_damaged_backup_replaces_nothing(source: ProcessCluster, tmp_path: Path) -> None:
    words, old = old_node(source, tmp_path)
    max((tmp_path / "store").rglob("*.pack")).write_bytes(b"")
    assert "backup-damaged" in command(*words)[2]
    assert files_in(tmp_path / "data") == old
    assert not (tmp_path / "data" / "restoring").exists()


def test_a_replacement_survives_interruption_at_every_step(source: ProcessCluster, tmp_path: Path) -> None:
    words, old = old_node(source, tmp_path)
    data, rename = tmp_path / "data", Path.rename
    for step in itertools.count():
        moves = itertools.count()

        def interrupted(path: Path, target: Path, step: int = step, moves: Iterator[int] = moves) -> Path:
            if data in (path.parent, target.parent) and next(moves) == step:
                raise OSError("interrupted")
            return rename(path, target)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Path, "rename", interrupted)
            if command(*words)[0] == 0:
                break
        assert files_in(data) == old or ((data / "restoring").exists() and not (data / "node.json").exists())
        succeeds(*words)
        assert files_in(data / "replaced-1") == old
        for aside in list(data.glob("replaced-*")):
            shutil.rmtree(aside)
        old = files_in(data)
    assert step == 7


@pytest.mark.integration("seaweedfs")
def test_a_backup_in_s3(source: ProcessCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in S3_CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with s3_server(tmp_path / "s3") as endpoint:
        where = ("s3://backups/corgi", "--endpoint", endpoint)
        first, second = take(source, *where), take(source, *where)
        assert second["uploaded_bytes"] < first["uploaded_bytes"] / 4
        assert succeeds("prune", *where, "--keep", 1)["deleted"] == [first["id"]]
        assert succeeds("verify", *where)["ok"]
        with RestoredCluster(tmp_path / "new", *where, nodes=1, groups=GROUPS) as restored:
            assert contents(restored, "base") == contents(source, "base")
        assert "does not exist" in command("list", "s3://backups/corg", "--endpoint", endpoint)[2]
        monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
        assert "backup-store-failed" in command("list", *where)[2]
