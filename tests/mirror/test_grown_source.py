"""Mirroring between clusters to which Paxos groups were added."""

import pytest
from mirror_fixture import two_clusters

from corgi.client.transport.requests import info_of

pytestmark = pytest.mark.long

TOPICS = ("t", "results")


@pytest.mark.parametrize("target_groups", [2, 5])
async def test_copies_of_colocated_topics_stay_colocated(target_groups: int) -> None:
    async with two_clusters(native=True) as world:
        source, target = world.source, world.target
        await source.topics.create("t", partitions=2)
        await source.topics.create("results", partitions=2, colocate_with="t")
        await world.fill("t", 2)
        async with world.mirror():
            for topic in TOPICS:
                await world.caught_up(topic)
            await source.nodes.set_groups(6)
            await target.nodes.set_groups(target_groups)
            await source.topics.create("jobs", partitions=4, queues=True)
            await source.topics.trim("t", before="latest")  # colocated topics grow only while they are empty
            for topic in TOPICS:
                await source.topics.alter(topic, partitions=5)
                await world.fill(topic, 2, partition=4)
            for number in range(8):
                await source.publish("jobs", b"job", key=str(number))
            async with source.queue("jobs", "0", group="workers") as queue:
                (await anext(queue)).ack()
            for topic in (*TOPICS, "jobs"):
                await world.caught_up(topic)
                await world.assert_same(topic)
        await world.promote()
        first, second = [(await info_of(target._shell, topic)).groups for topic in TOPICS]
        assert (first, len(set(first))) == (second, target_groups)
        assert (await target.queues.list("jobs", group="workers")).total == 7


async def test_copy_of_a_table_grows_with_its_source() -> None:
    async with two_clusters(native=True) as world:
        await world.source.topics.create("t")
        await world.source.publish("t", b"state", key="k")
        async with world.mirror():
            await world.caught_up("t")
        await world.source.topics.alter("t", partitions=3)
        await world.source.topics.alter("t", cleanup="compact")
        await world.source.publish("t", b"state", key="other", partition=2)
        async with world.mirror():
            await world.caught_up("t")
        assert [(await world.target.get("t", key)).value for key in ("k", "other")] == [b"state"] * 2
