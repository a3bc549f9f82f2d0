"""The reply to a publisher does not wait for the key index of a topic with queues."""

from corgi.base.records import encode_batch
from corgi.broker.key_index.service import UNUSED_LAG
from corgi.wire.messages import Produce
from fake_connection import Connection
from memory_cluster import Cluster


def test_large_batch_is_indexed_in_the_next_iteration():
    cluster = Cluster(nodes=1, groups=1, rise_after_s=0.0)
    cluster.run(2.0, 0.05)
    topic, client = cluster.create_topic("jobs", config={"queues": "true"}), Connection()
    batch = encode_batch([(b"key", b"", (), cluster.clock.wall_ms())] * UNUSED_LAG)
    request = Produce(2, 1000, ((topic, 0, len(batch)),))
    cluster.ask(request, batch)
    node = cluster.nodes[1]
    (indexer,) = node.services.key_indexes.indexers.values()
    node.client_request(client, 1, request, memoryview(batch))
    node.flush()
    cluster.wals[1].sync()
    node.flush()
    assert (len(client.replies), indexer.index.tail.end, node.unflushed) == (1, UNUSED_LAG, True)
    node.flush()
    assert indexer.index.tail.end == 2 * UNUSED_LAG
