"""A chosen value that every node lacks, except as a vote that it cannot prove."""

import pytest

from corgi.base.command import CommandKind, encode_append, encode_command, encode_value
from corgi.base.records import encode_batch
from corgi.broker.groups.values import NOWHERE, Faulty
from corgi.wire.messages import CreateTopic
from fake_connection import Connection
from memory_cluster import Cluster

GROUP, TOPIC = 0, 16


def batch(text: bytes, timestamp_ms: int) -> bytes:
    return encode_batch([(b"key", text, (), timestamp_ms)])


def rival(text: bytes, timestamp_ms: int) -> bytes:
    body = encode_append(TOPIC, GROUP, batch(text, timestamp_ms))
    return encode_value(1, [encode_command(CommandKind.DATA, 1, 1, 0, body)])


class World(Cluster):
    def __init__(self) -> None:
        super().__init__(groups=1)
        self.run(0.3)
        self.nodes[1].client_request(Connection(), 1, CreateTopic("t", 1), memoryview(b""))
        self.run(0.3)
        for timestamp_ms in (2**50, 2**50 + 10):
            self.submit(1, batch(b"right", timestamp_ms), topic=TOPIC)
            self.run(0.3)
        log = self.nodes[1].groups[GROUP].machine.partitions[TOPIC, GROUP]
        self.slot = log.entry(log.count - 1).slot
        self.chosen = bytes(self.nodes[1].values.in_memory(GROUP, self.slot))

    def keep_only(self, votes: dict[int, tuple[int, bytes]]) -> None:
        for number, node in self.nodes.items():
            table, faulty = node.values.tables[GROUP], Faulty(NOWHERE, len(self.chosen), 0)
            if number in votes:
                ballot, value = votes[number]
                assert len(value) == len(self.chosen)
                faulty = Faulty(table.position(self.slot), len(value), ballot, proven=False)
                self.wals[number].bytes[faulty.position] = value
            node.values.tail.discard(GROUP, self.slot)
            node.values.faulty[GROUP][self.slot] = faulty
            table.put(self.slot, NOWHERE, faulty.length)

    def read(self, number: int, seconds: float = 1.5):
        found = []
        assert self.nodes[number].values.read(GROUP, self.slot, found.append) is None
        self.run(seconds, 0.02)
        [outcome] = found
        return getattr(outcome, "code", outcome)


@pytest.mark.parametrize("reader", [1, 2, 3])
@pytest.mark.parametrize("older_vote", [False, True])
def test_the_highest_vote_is_the_chosen_value(reader: int, older_vote: bool) -> None:
    world = World()
    world.keep_only({2: (7, world.chosen)} | ({1: (6, rival(b"wrong", 2**50 + 10))} if older_vote else {}))
    assert [world.read(number) for number in (reader, 1, 2, 3)] == [world.chosen] * 4


def test_no_vote_is_used_until_every_member_has_answered() -> None:
    world = World()
    world.keep_only({1: (6, rival(b"wrong", 2**50 + 10)), 2: (7, world.chosen)})
    world.partition(1, 2)
    assert world.read(1, 7.0) == "record-damaged"
    world.heal(1, 2)
    assert world.read(1) == world.chosen


@pytest.mark.parametrize("reader", [1, 2])
@pytest.mark.parametrize("timestamp_ms", [2**50 + 9, 2**50 + 11])
def test_a_vote_that_contradicts_the_index_is_not_used(reader: int, timestamp_ms: int) -> None:
    world = World()
    world.keep_only({1: (6, rival(b"wrong", timestamp_ms))})
    assert world.read(reader) == "record-lost"
