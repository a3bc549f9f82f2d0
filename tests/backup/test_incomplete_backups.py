"""Backups of a cluster whose object store lacks objects."""

import asyncio
import contextlib
import io
import json
import shutil

import pytest
from backup_support import RestoredCluster, command, succeeds

import corgi
from corgi.base.batches.objects import FIRST_OBJECT, slot_in
from corgi.base.errors import CorgiError
from corgi.cli.main import main
from corgi.core.state.machine import Machine
from corgi.server.backup import layout, upload
from corgi.server.backup.layout import GroupBackup, Manifest, Stored
from corgi.server.backup.memory_groups import encode_state
from corgi.server.backup.source import Cut
from corgi.server.backup.stores import FolderStore
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

KINDS = {
    "c": {},  # complete
    "i": {"lost": (FIRST_OBJECT,)},  # incomplete; release 0.5.0 wrote the same
    "d": {"lost": (FIRST_OBJECT,), "declared": (FIRST_OBJECT,)},
    "l": {"lost": (5,)},  # a value was corrupt on every replica
    "x": {},  # its snapshot has gone missing
    "b": {},  # its snapshot has the right size, and wrong bytes
    "j": {"lost": (FIRST_OBJECT,)},  # incomplete, with wrong bytes
}


def write_backups(folder, kinds):
    """Write a manifest and an empty snapshot for each letter, and return the ids."""
    store = FolderStore(str(folder))
    ids, state = [], encode_state(Machine(0, 1))
    for cut, kind in enumerate(kinds, 1):
        snapshot = Stored.of(layout.object_name(0, cut, ".snapshot"), state)
        if kind != "x":
            store.put(snapshot.name, bytes(len(state)) if kind in "bj" else state)
        manifest = Manifest(cut, cut * 1000, "ab", 1, 0, 5, 5, 5, (GroupBackup(0, 0, snapshot, (), **KINDS[kind]),))
        store.put(layout.manifest_name(manifest.id), layout.encode_manifest(manifest))
        ids.append(manifest.id)
    return ids


@pytest.mark.parametrize(
    ("kinds", "keep", "kept"),
    [
        ("ccii", 1, [1, 3]),
        ("ccici", 2, [1, 3, 4]),
        ("ciic", 1, [3]),
        ("iii", 2, [1, 2]),
        ("ccxc", 2, [1, 2, 3]),
        ("ccbc", 2, [1, 2, 3]),
        ("cij", 1, [0, 1, 2]),
        ("cd", 1, [1]),
        ("cl", 1, [1]),
    ],
)
def test_prune_keeps_complete_backups(tmp_path, kinds, keep, kept):
    ids = write_backups(tmp_path, kinds)
    succeeds("prune", tmp_path, "--keep", keep)
    assert [one["id"] for one in succeeds("list", tmp_path)["backups"]] == [ids[at] for at in kept]
    snapshots = sorted(map(layout.cut_of, FolderStore(str(tmp_path)).sizes(layout.GROUPS)))
    assert snapshots == [at + 1 for at in kept if kinds[at] != "x"]


def test_prune_finishes_an_interrupted_prune_and_spares_a_running_backup(tmp_path):
    pruned, _, running = write_backups(tmp_path, "ccc")
    store = FolderStore(str(tmp_path))
    for backup in (pruned, running):
        store.delete(layout.manifest_name(backup))
    assert succeeds("prune", tmp_path, "--keep", 1)["deleted"] == []
    assert sorted(map(layout.cut_of, store.sizes(layout.GROUPS))) == [2, 3]


@pytest.mark.parametrize("kinds", ["cb", "cx"])
def test_prune_keeps_everything_while_the_newest_backup_is_damaged(tmp_path, kinds):
    write_backups(tmp_path, kinds)
    code, _, messages = command("prune", tmp_path, "--keep", 1)
    assert (code, "nothing was deleted" in messages) == (1, True)
    assert len(succeeds("list", tmp_path)["backups"]) == 2


def test_list_marks_incomplete_backups(tmp_path, capsys):
    write_backups(tmp_path, "cidl")
    assert [one["complete"] for one in succeeds("list", tmp_path)["backups"]] == [True, False, True, True]
    main(["backup", "list", str(tmp_path)])
    assert capsys.readouterr().out.count("incomplete") == 1


def test_restore_does_not_choose_an_incomplete_backup(tmp_path):
    ids = write_backups(tmp_path / "backups", "ii")
    config = tmp_path / "node.toml"
    config.write_text(f'node = 1\ndata = "{tmp_path / "data"}"\n')
    code, _, messages = command("restore", tmp_path / "backups", "--config", config)
    assert code == 1
    assert f"--id {ids[-1]}" in messages


def call(cluster, work):
    async def connected():
        async with corgi.connect(cluster.native) as mq:
            return await work(mq)

    return asyncio.run(connected())


def run(cluster, *words):
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
        code = main([*words, "--cluster", cluster.native, "-o", "json"])
    return code, json.loads(out.getvalue() or "null")


async def publish(mq):
    await mq.topics.create("log", partitions=1)
    await mq.publish("log", b"old")
    await mq.topics.alter("log", local_retention_ms=0)
    await mq.publish("log", b"new")


async def replay(mq):
    async with asyncio.timeout(PATIENCE_S):
        return [message.value async for message in mq.replay("log")]


def is_uploaded(cluster):
    return any((node["object_storage"] or {}).get("remote_bytes") for node in run(cluster, "status")[1]["nodes"])


@pytest.mark.extended
def test_backup_of_a_cluster_that_misses_an_object(tmp_path, monkeypatch):
    store, backups = tmp_path / "objects", tmp_path / "backups"
    options = {"nodes": 1, "groups": 1, "configuration": f'object_store = "{store}"\nobject_hold_ms = 0'}
    monkeypatch.setattr(upload, "OUTAGE_POLL_S", 0.05)
    values = Cut.values
    with ProcessCluster(tmp_path / "old", **options) as cluster:
        call(cluster, publish)
        eventually_sync(lambda: is_uploaded(cluster))
        cluster.kill(1)
        cluster.start_nodes([cluster.node(1)])  # with an empty cache
        take = (backups, "--full", "--cluster", cluster.native, "--max-pause", 2000)
        first = min(path for path in store.rglob("*") if slot_in(str(path)))
        content = first.read_bytes()
        first.unlink()

        async def ending_the_outage(cut, part, slots):
            try:
                return await values(cut, part, slots)
            except CorgiError:
                first.write_bytes(content)
                raise

        with monkeypatch.context() as patch:
            patch.setattr(Cut, "values", ending_the_outage)
            complete = succeeds(*take)
        assert complete["complete"]
        assert first.exists()

        first.unlink()
        cluster.kill(1)
        cluster.start_nodes([cluster.node(1)])
        monkeypatch.setattr(upload, "OUTAGE_S", 0.2)
        code, _, messages = command(*take)
        assert code == 1
        assert "--allow-incomplete" in messages
        assert len(succeeds("list", backups)["backups"]) == 1

        incomplete = succeeds(*take, "--allow-incomplete")
        assert (incomplete["complete"], incomplete["omitted_objects"]) == (False, 1)
        code, verdict, _ = command("verify", backups)
        assert (code, verdict["ok"], verdict["problems"]) == (1, False, [])
        assert succeeds("prune", backups, "--keep", 1)["deleted"] == []

        assert run(cluster, "store", "accept-loss", "--yes")[0] == 0
        declared = succeeds(tmp_path / "later", *take[1:])
        assert (declared["complete"], declared["lost_values"]) == (True, 1)
        assert succeeds("verify", tmp_path / "later")["ok"]

        rotated = shutil.copytree(backups, tmp_path / "rotated")
        succeeds(rotated, *take[1:])
        code, _, messages = command("prune", rotated, "--keep", 1)
        assert (code, f"only {complete['id']} has messages" in messages) == (1, True)
        assert complete["id"] in succeeds("prune", rotated, "--keep", 1, "--accept-loss")["deleted"]
        succeeds(rotated, *take[1:])
        assert len(succeeds("prune", rotated, "--keep", 1)["deleted"]) == 1

    with RestoredCluster(tmp_path / "default", backups, **options) as restored:
        assert call(restored, replay) == [b"old", b"new"]
    with RestoredCluster(tmp_path / "named", backups, "--id", incomplete["id"], **options) as restored:
        with pytest.raises(CorgiError) as raised:
            call(restored, replay)
        assert raised.value.code == "record-lost"


def test_prune_does_not_advise_removing_the_backup_of_a_newer_release(tmp_path):
    _, newest = write_backups(tmp_path, "cc")
    path = tmp_path / layout.manifest_name(newest)
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": layout.FORMAT + 1}))
    code, _, messages = command("prune", tmp_path, "--keep", 1)
    assert code != 0
    assert "nothing was deleted; prune with that release" in messages
