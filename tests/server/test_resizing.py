"""A cluster of processes grows and shrinks."""

from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient

from corgi.client.blocking.corgi import connect
from process_cluster import ProcessCluster
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


def test_local_cluster_grows_and_restarts_smaller_on_other_ports(tmp_path: Path) -> None:
    with ProcessCluster(tmp_path, nodes=1, groups=2, kafka_port=0) as cluster, connect(cluster.native) as mq:
        mq.topics.create("t", partitions=4)
        mq.publish_many("t", [b"%d" % number for number in range(400)]).raise_first()
        assert [node.node for node in cluster.grow(2)] == [2, 3]
        assert [one.groups for one in mq.nodes.list()] == [4, 4, 4]
        told = AdminClient({"bootstrap.servers": cluster.node(1).kafka}).list_topics(timeout=PATIENCE_S).brokers
        assert {(one.id, one.port) for one in told.values()} == {(n.node, n.kafka_port) for n in cluster.nodes}
    with ProcessCluster(tmp_path, nodes=2, groups=2, kafka_port=0) as cluster, connect(cluster.native) as mq:
        assert [one.address for one in mq.nodes.list()] == [node.native for node in cluster.nodes]
        assert not (tmp_path / "node-3").exists()
        assert sum(1 for _ in mq.replay("t")) == 400
