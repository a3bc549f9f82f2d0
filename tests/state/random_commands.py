"""Random Paxos values for tests of the state machine."""

from random import Random

from state_values import GROUPS, TOPIC, batch, data, encode_log_time

from corgi.base import levels
from corgi.base.cluster.command import ANY_WRITER, CommandKind, encode_command, encode_data, encode_value
from corgi.base.ids import META, Ballot, NodeId, TopicId, make_origin
from corgi.core.state.commands import (
    encode_epoch,
    encode_feature_level,
    encode_log_start,
    encode_partition_close,
    encode_partition_open,
    encode_producers_expired,
    guard_topic_absent,
    guard_topic_at,
)
from corgi.core.state.metadata.topics import TopicRecord, encode_topic_record


def random_batch(random: Random, time_ms: int) -> bytes:
    payload = bytes(random.choice([0, 0, 0, 50]))
    records, producer, epoch = random.randrange(1, 4), random.randrange(-1, 3), random.randrange(2)
    return batch(records, producer, epoch, random.randrange(12), time_ms=time_ms, payload=payload)


def random_body(random: Random) -> tuple[CommandKind, bytes]:
    """Return a random, realistic command. Some of the commands will be refused."""
    choice = random.random()
    name = random.choice(["orders", "bills", "flights"])
    version = random.randrange(20)
    if choice < 0.6:
        batches = [(random.choice([0, 8, 16]), random_batch(random, version)) for _ in range(random.randrange(1, 4))]
        return CommandKind.DATA, data(*batches)
    if choice < 0.8:
        create = random.random() < 0.7
        guard = guard_topic_absent(name) if create else guard_topic_at(name, TopicId(16 + version), version)
        topic = TopicRecord(0 if create else 16 + version, random.randrange(1, 5), 3, GROUPS, {"retention_ms": "5"})
        gone = random.random() < 0.3
        return CommandKind.DATA, encode_data(
            [(META, 0, encode_topic_record(name, None if gone else topic, 1))], [guard]
        )
    if choice < 0.9:
        partitions = random.sample([0, 8, 16, 24], 2)
        body = encode_partition_open(TOPIC, partitions, version, {"max_batch_bytes": "100", "cleanup": name})
        return CommandKind.PARTITION_OPEN, body
    if choice < 0.92:
        starts = [(random.choice([TOPIC, META]), random.choice([0, 8, 16]), random.randrange(30)) for _ in range(2)]
        return CommandKind.LOG_START, encode_log_start(starts)
    if choice < 0.93:
        return CommandKind.PARTITION_CLOSE, encode_partition_close(TOPIC, [16], version)
    if choice < 0.94:
        return CommandKind.FEATURE_LEVEL, encode_feature_level(levels.NEWEST)
    if choice < 0.95:
        return CommandKind.LOG_TIME, encode_log_time(random.randrange(1000), random.randrange(1000))
    if choice < 0.97:
        return CommandKind.EPOCH, encode_epoch(NodeId(random.randrange(1, 4)), Ballot(random.randrange(1, 2**20)))
    return CommandKind.PRODUCERS_EXPIRED, encode_producers_expired(random.randrange(3), random.randrange(100))


def random_values(seed: int, count: int = 60) -> list[bytes]:
    """Return a sequence of values, with duplicate commands from several boots of several nodes."""
    random = Random(seed)
    values, sent, counter = [], [], 0
    for slot in range(count):
        commands = []
        for _ in range(random.randrange(4)):
            if sent and random.random() < 0.2:
                commands.append(random.choice(sent))
                continue
            counter += 1
            origin = make_origin(NodeId(random.randrange(1, 4)), 1 + slot * 2 // count)
            kind, body = random_body(random)
            commands.append(encode_command(kind, origin, counter, max(0, counter - random.randrange(30)), body))
            sent.append(commands[-1])
        values.append(encode_value(random.randrange(1000), commands, random.randrange(1000), ANY_WRITER))
    return values
