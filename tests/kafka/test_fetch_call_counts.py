"""Python function calls per Kafka fetch. They must not grow with the number of quiet partitions."""

import cProfile
from pathlib import Path

import pytest
from fetch_world import FETCH, Consumer, Position, partitions_of
from kafka_world import KafkaNode

import corgi

SOURCE = str(Path(corgi.__file__).parent)
PARTITIONS = 6
CALLS_MAX = 155


def calls_per_fetch(topics: int, *, sessions: bool) -> int:
    """Count the calls of a fetch that names a new offset in one partition, and gets a batch from another."""
    world = KafkaNode()
    ids = [world.node.create(f"t{number}", PARTITIONS) for number in range(topics)]
    consumer = Consumer(world.client(), sessions=sessions)
    names = [(consumer.key(f"t{number}"), partition) for number in range(topics) for partition in range(PARTITIONS)]
    positions = dict.fromkeys(names, Position(0))
    world.node.produce(ids[0], 0, b"first")
    consumer.fetch(positions)
    del positions[names[0]]
    positions[names[0]] = Position(1)  # which also rotates the request, as librdkafka does
    world.node.produce(ids[0], 1, b"second")
    body = consumer.body(positions, wait_ms=500, isolation_level=0)
    with cProfile.Profile(builtins=False) as profile:
        consumer.client.send(FETCH, consumer.version, body)
        world.node.services.delivering.schedule.run(world.node.time)
    assert b"second" in partitions_of(consumer.receive())[names[1]].records
    functions = [row for row in profile.getstats() if not isinstance(row.code, str)]  # 3.14 adds built-ins
    return sum(row.callcount for row in functions if row.code.co_filename.startswith(SOURCE))


@pytest.mark.parametrize("sessions", [False, True])
def test_quiet_partitions_cost_no_calls(sessions: bool) -> None:
    few = calls_per_fetch(2, sessions=sessions)
    assert calls_per_fetch(20, sessions=sessions) == few
    assert few <= CALLS_MAX
