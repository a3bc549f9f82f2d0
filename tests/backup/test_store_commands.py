"""``corgi store`` with node processes: copies of a disk, nodes that join, missing objects and moves."""

import json
import shutil
import subprocess
import sys

import pytest
from store_support import VALUES, cluster_with, contents, fill, objects, store_command

import corgi
from corgi.server.ports import reserve_free
from waiting import PATIENCE_S, eventually_sync

pytestmark = [pytest.mark.long, pytest.mark.extended]


def standing(cluster):
    return {group["state"] for group in store_command(cluster, "status")[1]["groups"]}


def test_copy_of_a_disk_leaves_the_objects_of_its_original_alone(tmp_path):
    store = tmp_path / "objects"
    with cluster_with(store, tmp_path / "original", nodes=1) as original:
        fill(original)
    shutil.copytree(tmp_path / "original", tmp_path / "copy")
    with cluster_with(store, tmp_path / "original", nodes=1) as original:
        fill(original, "later")
        needed = objects(store)
        with cluster_with(store, tmp_path / "copy", nodes=1) as copy:
            eventually_sync(lambda: standing(copy) == {"displaced"})
            assert store_command(copy, "status")[0] == 3
            assert contents(copy) == VALUES
            assert store_command(copy, "detach")[0] == 0
            fill(copy, "own")
            with corgi.connect_sync(copy.native) as mq:
                for topic in ("log", "own"):
                    mq.topics.delete(topic)
            eventually_sync(lambda: objects(store) == needed)
        assert contents(original) == contents(original, "later") == VALUES
        assert store_command(original, "verify", "--checksums")[1]["checked"] == len(needed)
        assert store_command(original, "detach")[0] == 2
        assert store_command(original, "take-over")[:2] == (0, {"groups": [0]})


def test_missing_object_is_listed_and_declared_lost_only_on_request(tmp_path):
    store = tmp_path / "objects"
    with cluster_with(store, tmp_path / "nodes", nodes=1) as cluster:
        fill(cluster)
        name = objects(store)[0]
        (store / name).unlink()
        code, document, _ = store_command(cluster, "verify")
        (missing,) = document["objects"]
        assert (code, missing["name"], missing["state"], missing["first"]) == (1, name, "missing", 0)
        code, document, messages = store_command(cluster, "accept-loss")
        assert (code, document["declared"], "--yes" in messages) == (2, False, True)
        assert store_command(cluster, "accept-loss", "--yes")[:2] == (0, {"declared": True, "objects": [missing]})
        with pytest.raises(corgi.CorgiError) as raised:
            contents(cluster)
        assert raised.value.code == "record-lost"
        code, _, messages = store_command(cluster, "verify")
        assert (code, "except for 1" in messages) == (0, True)


def test_verify_fails_until_a_move_has_ended_and_a_replica_replaces_its_target(tmp_path):
    store, target, replica = tmp_path / "objects", tmp_path / "target", tmp_path / "replica"
    with cluster_with(store, tmp_path / "nodes", nodes=1) as cluster:
        fill(cluster)
        guard = "verify", "--checksums", "--location", str(target)
        assert store_command(cluster, *guard)[0] == 1
        obstacle = target / objects(store)[-1]
        obstacle.mkdir(parents=True)
        assert store_command(cluster, "move", str(target), "--no-wait")[0] == 0
        code, document, messages = store_command(cluster, "verify")
        assert (code, document["ok"], "all are" in messages) == (1, False, False)
        obstacle.rmdir()
        eventually_sync(lambda: store_command(cluster, *guard)[0] == 0)
        shutil.rmtree(store)
        assert contents(cluster) == VALUES

        shutil.copytree(target, replica)
        (replica / objects(replica)[-1]).unlink()
        shutil.rmtree(target)
        assert store_command(cluster, "fail-over", str(tmp_path / "misspelled"))[0] == 1
        code, document, _ = store_command(cluster, "fail-over", str(replica))
        assert (code, document["missing_objects"]) == (0, 1)
        assert store_command(cluster, "verify", "--location", str(replica))[0] == 1
        assert store_command(cluster, "accept-loss", "--checksums", "--yes")[0] == 0
        assert store_command(cluster, "verify", "--location", str(replica))[0] == 0


def test_node_without_the_setting_serves_the_objects_also_after_a_move(tmp_path):
    store, target = tmp_path / "objects", tmp_path / "target"
    reserved = reserve_free(1)
    with cluster_with(store, tmp_path / "nodes", nodes=1) as cluster, corgi.connect_sync(cluster.native) as mq:
        fill(cluster)
        words = ["--join", cluster.native, "--token", mq.nodes.invite(), "--listen", f"127.0.0.1:{reserved.ports[0]}"]
        words += ["--data", str(tmp_path / "joined"), "--output", "json", "--stop-with-stdin"]
        reserved.release()
        command = [sys.executable, "-m", "corgi", "server", *words]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as joined:
            assert json.loads(joined.stdout.readline())["node"] == 2
            mq.nodes.drain(1, force=True)
            eventually_sync(lambda: mq.topics.describe("log").partitions[0].leader == 2)
            assert [message.value for message in mq.replay("log")] == VALUES
            assert store_command(cluster, "move", str(target))[:2] == (0, {"location": str(target), "finished": True})
            shutil.rmtree(store)
            assert store_command(cluster, "verify", "--checksums")[0] == 0
            joined.stdin.close()
            joined.wait(PATIENCE_S)
