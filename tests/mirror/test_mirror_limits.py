"""Changes that a copy refuses, and messages that a dry run finds uncopyable."""

import pytest
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions
from aiokafka.admin.config_resource import ConfigResource, ConfigResourceType
from aiokafka.errors import PolicyViolationError
from mirror_fixture import two_clusters

import corgi
from corgi import CorgiError
from corgi.mirror.corgi_source import CorgiSource
from corgi.mirror.plan import Selection
from corgi.mirror.report import survey
from corgi.mirror.runner import Mirror
from corgi.mirror.target import Target
from corgi.testing.embedded import Broker

pytestmark = pytest.mark.long


async def test_only_a_mirror_alters_a_copy() -> None:
    async with Broker(groups=1, kafka=True) as broker, corgi.connect(broker.servers) as mq:
        target = Target(mq._shell)
        await target.create("t", 1, {"mirror": "following", "retention_ms": "5000"}, -1)
        for change in ({"retention_ms": 9000}, {"retention_ms": None}, {"partitions": 2}):
            with pytest.raises(CorgiError, match=r"alter it in the source.*topic-mirrored"):
                await mq.topics.alter("t", **change)
        await mq.topics.alter("t", retention_ms=5000)

        admin = AIOKafkaAdminClient(bootstrap_servers=broker.kafka_servers)
        await admin.start()
        try:
            [reply] = await admin.alter_configs([ConfigResource(ConfigResourceType.TOPIC, "t", {"retention.ms": "9"})])
            assert reply.resources[0][0] == PolicyViolationError.errno
            with pytest.raises(PolicyViolationError):
                await admin.create_partitions({"t": NewPartitions(2)}, validate_only=True)
        finally:
            await admin.close()

        await target.alter("t", 2, {"mirror": "following", "retention_ms": "7000"})
        await target.alter("t", 0, {"mirror": "promoted"})
        assert (await mq.topics.alter("t", retention_ms=9000)).config["retention_ms"] == "9000"


async def test_dry_run_reports_an_old_message_format() -> None:
    class OldSource(CorgiSource):
        async def fetch(self, lane, positions, bytes_max, wait_s):
            found = await super().fetch(lane, positions, bytes_max, wait_s)
            if (old := found.get(("old", 1))) and old.records:
                records = bytes(old.records)
                found["old", 1] = old._replace(records=records[:16] + b"\x01" + records[17:])
            return found

    async with two_clusters(native=True) as world:
        for name in ("new", "old"):
            await world.source.topics.create(name, partitions=2)
            await world.fill(name, 2, partition=1)
        source = OldSource(world.source, world.address)
        plans = await Mirror(source, Target(world.target._shell), Selection(), print).plan()
        new, old = (await survey(source, plans, Selection())).topics
    assert (new.action, old.action) == ("create", "stop")
    assert old.reason == "partition 1: the message at offset 0 has a format from before Kafka 0.11"
