"""Mirroring a topic whose history is in object storage."""

import pytest
from mirror_fixture import Copying, false_on_error, rows

import corgi
from corgi.testing.embedded import Broker
from process_cluster import ProcessCluster
from waiting import eventually

pytestmark = pytest.mark.long


@pytest.fixture
def cluster(tmp_path):
    setting = f'object_store = "{tmp_path / "objects"}"'
    with ProcessCluster(tmp_path / "nodes", nodes=1, groups=1, kafka_port=0, configuration=setting) as running:
        yield running


async def test_target_without_a_store_gets_the_whole_history(cluster):
    async with corgi.connect(cluster.native) as source, Broker() as broker, corgi.connect(broker.servers) as target:
        await source.topics.create("log", partitions=1, local_retention_bytes=0)
        for number in range(160):
            await source.publish("log", b"%06d" % number * 10_000)

        async def is_remote():
            return (await source.status())[0].counters["tiered_remote_bytes"]

        async def is_copied():
            return await target.topics.offsets("log") == {0: 160}

        await eventually(is_remote)
        async with Copying(cluster.kafka, target).mirror():
            await eventually(lambda: false_on_error(is_copied))
        assert await rows(target, "log") == await rows(source, "log")
