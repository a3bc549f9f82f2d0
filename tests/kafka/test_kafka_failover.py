"""Leader failover with real Kafka clients."""

import time
from contextlib import ExitStack
from pathlib import Path

import foreign
import pytest
from steady_clients import CLIENTS, WITHOUT_IDEMPOTENCE, Steady, run_through_failover

from corgi import connect_sync
from process_cluster import ProcessCluster

pytestmark = pytest.mark.long


@pytest.mark.parametrize("client", foreign.each(CLIENTS))
def test_leader_kill_loses_and_duplicates_nothing(tmp_path: Path, client: str) -> None:
    with ProcessCluster(tmp_path, groups=4, kafka_port=0) as cluster:
        writer, reader, report = run_through_failover(cluster, client)
    assert report["failed"] == []
    numbers = list(range(report["sent"]))
    read = [number for number, _, _ in reader.seen]
    assert (list(dict.fromkeys(read)) if client in WITHOUT_IDEMPOTENCE else read) == numbers
    offsets = {number: offset for number, offset, _ in writer.seen}
    assert len(writer.seen) == len(offsets) == len(numbers)
    assert offsets == {number: offset for number, offset, _ in reader.seen}


@pytest.mark.parametrize("nodes", [pytest.param(nodes, marks=foreign.needs("kafkajs", "kafka-go")) for nodes in (3, 5)])
def test_kafkajs_loses_no_partition_of_a_send_when_each_node_stops(tmp_path: Path, nodes: int) -> None:
    with ProcessCluster(tmp_path, nodes=nodes, replicas=3, groups=nodes, kafka_port=0) as cluster, ExitStack() as stack:
        mq = stack.enter_context(connect_sync(cluster.native))
        mq.topics.create("orders", partitions=2 * nodes)
        mq.topics.create("numbers", partitions=1)
        writer = Steady("kafkajs", "scatter", cluster, "orders")
        stack.callback(writer.stop)
        reader = Steady("kafka-go", "read", cluster, "numbers")
        stack.callback(reader.stop)
        for node in cluster.nodes:
            writer.run_until(time.monotonic())
            mq.publish("numbers", str(node.node))
            cluster.kill(node.node)
            writer.run_until(time.monotonic())
            cluster.start_nodes([node])
        writer.end()
        mq.publish("numbers", "end")
        reader.end()
        stored = {message.value for message in mq.replay("orders")}
        assert {b"%d-%d" % (call, number) for call, _, _ in writer.seen for number in range(30)} <= stored
        assert [number for number, _, _ in reader.seen] == [node.node for node in cluster.nodes]
        mq.topics.create("copied", partitions=2 * nodes)
        assert len(foreign.run("kafkajs", "copy", cluster.kafka, "copied", "gzip", "100")["read"]) == 100
