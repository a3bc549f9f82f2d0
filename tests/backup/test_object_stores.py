"""Object storage with node processes: a folder and an S3 server, Kafka clients, backups and recoveries."""

import shutil

import pytest
from backup_support import S3_CREDENTIALS, RestoredCluster, command, s3_server, succeeds
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, ConfigResource, NewTopic
from store_support import VALUES, call, cluster_with, contents, delete_topic, fill, objects, printed, remote_bytes

from corgi.base.batches.objects import slot_in
from corgi.cli.main import main
from corgi.server.backup.stores import FolderStore
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


def test_backup_is_complete_and_its_cluster_leaves_the_original_objects_alone(tmp_path):
    store, backups = tmp_path / "objects", tmp_path / "backups"
    with cluster_with(store, tmp_path / "old", nodes=1) as old:
        fill(old)
        eventually_sync(lambda: "in object storage" in printed(old, "status"))
        succeeds(backups, "--cluster", old.native, "--max-pause", 2000)
        again = succeeds(backups, "--cluster", old.native, "--max-pause", 2000)
        assert again["uploaded_bytes"] < 1_000_000
    original = objects(store)
    store.rename(tmp_path / "away")
    with cluster_with(store, tmp_path / "new", RestoredCluster, backups, "--id", again["id"]) as new:
        assert len(objects(store)) == len(original)
        assert contents(new) == VALUES
        shutil.copytree(tmp_path / "away", store, dirs_exist_ok=True)
        succeeds("resume", "--cluster", new.native)
        delete_topic(new)
        eventually_sync(lambda: objects(store) == original)
    config = tmp_path / "without.toml"
    config.write_text(f'node = 1\ndata = "{tmp_path / "without"}"\n')
    code, _, messages = command("restore", backups, "--id", again["id"], "--config", config)
    assert code != 0
    assert "set object_store" in messages


def test_recovered_cluster_reads_the_old_objects_and_deletes_only_its_own(tmp_path):
    store = tmp_path / "objects"
    with cluster_with(store, tmp_path / "nodes", nodes=1) as cluster:
        fill(cluster)
        cluster.kill(1)
        original = objects(store)
        assert main(["cluster", "recover", "--config", str(cluster.node(1).config), "--accept-loss"]) == 0
        cluster.start_nodes([cluster.node(1)])
        call(cluster, lambda mq: mq.topics.alter("log", local_retention_ms=0))
        eventually_sync(lambda: len(objects(store)) > len(original))
        assert contents(cluster) == VALUES
        delete_topic(cluster)
        eventually_sync(lambda: objects(store) == original)


@pytest.mark.integration("seaweedfs")
def test_history_in_s3_survives_a_lost_disk_and_a_failover(tmp_path, monkeypatch):
    for name, value in S3_CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    location = "s3://backups/history"
    with s3_server(tmp_path / "s3") as endpoint:
        monkeypatch.setenv("AWS_ENDPOINT_URL_S3", endpoint)
        with cluster_with(location, tmp_path / "nodes") as cluster:
            fill(cluster)
            assert len(objects(location)) == 2
            cluster.kill(3)
            shutil.rmtree(cluster.node(3).folder)
            cluster.start_nodes([cluster.node(3)])
            eventually_sync(lambda: call(cluster, lambda mq: mq.nodes.safe_to_stop(1)))
            cluster.kill(1)
            assert contents(cluster) == VALUES
            delete_topic(cluster)
            eventually_sync(lambda: not objects(location))


def test_kafka_clients_turn_it_on_and_read_both_isolation_levels(tmp_path):
    store = tmp_path / "objects"
    with cluster_with(store, tmp_path / "nodes", nodes=1, kafka_port=0) as cluster:
        servers = {"bootstrap.servers": cluster.kafka}
        admin = AdminClient(servers)
        tiered = {"remote.storage.enable": "true", "local.retention.ms": "1"}
        admin.create_topics([NewTopic("log", 1, config=tiered)])["log"].result(PATIENCE_S)
        (described,) = admin.describe_configs([ConfigResource("topic", "log")]).values()
        assert {key: described.result(PATIENCE_S)[key].value for key in tiered} == tiered
        producer = Producer(servers | {"transactional.id": "writer"})
        producer.init_transactions(PATIENCE_S)
        for number in range(9):
            producer.begin_transaction()
            producer.produce("log", b"%d" % number, timestamp=1_000 * (number + 1))
            producer.flush(PATIENCE_S)
            (producer.abort_transaction if number % 3 == 1 else producer.commit_transaction)(PATIENCE_S)
        eventually_sync(lambda: remote_bytes(cluster) > 500)
        for isolation, expected in (("read_committed", b"023568"), ("read_uncommitted", b"012345678")):
            consumer = Consumer(servers | {"group.id": "app", "isolation.level": isolation})
            consumer.assign([TopicPartition("log", 0, OFFSET_BEGINNING)])
            assert b"".join(message.value() for message in consumer.consume(len(expected), PATIENCE_S)) == expected
            assert consumer.offsets_for_times([TopicPartition("log", 0, 500)], PATIENCE_S)[0].offset == 0
            consumer.close()


def test_folder_lists_interrupted_writes_only_for_the_sweep(tmp_path):
    store = FolderStore(str(tmp_path))
    store.put("a/0/4000000100000001", b"whole")
    (tmp_path / "a/0/4000000100000002.0a1b2c3d.new").write_bytes(b"part")
    assert store.sizes("a") == {"a/0/4000000100000001": 5}
    assert sorted(slot_in(one.name) for one in store.listing("a")) == [0x4000000100000001, 0x4000000100000002]
