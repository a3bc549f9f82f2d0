"""Kafka's consumer protocol (KIP-848): three clients in one group, while members come and go and nodes are killed."""

import pytest
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic
from foreign import Member, follow, together
from group_support import coordinator_of, publish

from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

PARTITIONS = 3
RECORDS = 60


@pytest.mark.parametrize(
    "clients", [together("librdkafka", "librdkafka", "librdkafka"), together("librdkafka", "java", "franz-go")]
)
def test_group_survives_killed_members_and_coordinator(
    cluster: ProcessCluster, topic: str, clients: tuple[str, ...]
) -> None:
    publish(cluster.kafka, topic, range(RECORDS))
    first, second, third = (Member(client, cluster.kafka, topic, topic, "assigned") for client in clients)
    members = [first, second, third]
    with first, second, third:
        follow(members, lambda: [len(one.held) for one in members] == [1, 1, 1] and _read(members) == RECORDS)
        node = coordinator_of(cluster, topic)
        moved = [len(one.moves) for one in members]
        cluster.kill(node)
        try:
            publish(cluster.kafka, topic, range(RECORDS, 2 * RECORDS))
            follow(members, lambda: _read(members) == 2 * RECORDS)
        finally:
            cluster.start_nodes([cluster.node(node)])
        assert [len(one.moves) for one in members] == moved, "no member has to rejoin"
        second.kill()
        follow(members, lambda: len(first.held) + len(third.held) == PARTITIONS)
        publish(cluster.kafka, topic, range(2 * RECORDS, 3 * RECORDS))
        follow(members, lambda: _read(members) == 3 * RECORDS)
        third.leave()
        follow(members, lambda: len(first.held) == PARTITIONS)
        first.leave()
    _check_that_each_has_one_holder(members)
    assert _committed(cluster.kafka, topic) == [RECORDS] * PARTITIONS


def test_librdkafka_subscribes_by_pattern_with_the_range_assignor(cluster: ProcessCluster, topic: str) -> None:
    admin = AdminClient({"bootstrap.servers": cluster.kafka})
    settings = {"bootstrap.servers": cluster.kafka, "group.id": topic, "group.protocol": "consumer"}
    consumers = [Consumer({**settings, "group.remote.assignor": "range"}) for _ in range(2)]
    names: list[str] = []

    def held() -> list[list[tuple[str, int]]]:
        assert [consumer.poll(0) for consumer in consumers] == [None, None]
        return sorted([sorted((one.topic, one.partition) for one in each.assignment()) for each in consumers])

    try:
        for consumer in consumers:
            consumer.subscribe([f"^{topic}-(left|right)"])
        for side in ("left", "right"):  # both are created after the consumers have subscribed
            names.append(f"{topic}-{side}")
            for created in admin.create_topics([NewTopic(names[-1], 4), NewTopic(f"{names[-1]}-not", 1)]).values():
                created.result(PATIENCE_S)
            wanted = [[(name, partition) for name in names for partition in half] for half in ((0, 1), (2, 3))]
            eventually_sync(lambda wanted=wanted: held() == wanted, held)
    finally:
        for consumer in consumers:
            consumer.close()


def _read(members: list[Member]) -> int:
    return len({place for one in members for place in one.read})


def _check_that_each_has_one_holder(members: list[Member]) -> None:
    moves = sorted((*move, number) for number, one in enumerate(members) for move in one.moves)
    holders: dict[int, int] = {}
    for at, partition, gained, member in moves:
        if gained:
            assert partition not in holders, f"at {at} {member} gains {partition}, which {holders[partition]} holds"
            holders[partition] = member
        else:
            assert holders.pop(partition) == member


def _committed(servers: str, group: str) -> list[int]:
    consumer = Consumer({"bootstrap.servers": servers, "group.id": group})
    try:
        places = [TopicPartition(group, partition) for partition in range(PARTITIONS)]
        return [place.offset for place in consumer.committed(places, 30)]
    finally:
        consumer.close()
