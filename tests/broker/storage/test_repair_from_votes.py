"""A chosen value that every node lacks, except perhaps as a vote: only its checksum or the operator can accept that."""

from dataclasses import replace

import pytest

from corgi.base.cluster.command import CommandKind, encode_append, encode_command, encode_value
from corgi.base.records import encode_batch
from corgi.broker.paxos_groups.values import NOWHERE, Faulty
from corgi.core.log.slots import NO_CHECKSUM
from memory_cluster import Cluster

pytestmark = pytest.mark.long


GROUP, TOPIC = 0, 16


def batch(text: bytes, timestamp_ms: int) -> bytes:
    return encode_batch([(b"key", text, (), timestamp_ms)])


def rival(text: bytes, timestamp_ms: int) -> bytes:
    body = encode_append(TOPIC, GROUP, batch(text, timestamp_ms))
    return encode_value(1, [encode_command(CommandKind.DATA, 1, 1, 0, body)])


class DamagedCluster(Cluster):
    def __init__(self) -> None:
        super().__init__(groups=1)
        self.run(0.3)
        self.create_topic("t", run_s=0.3)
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

    def forget_checksums(self, *, guess: bool) -> None:
        """Leave the nodes as a snapshot from before feature level 5 would."""
        for node in self.nodes.values():
            node.values.tables[GROUP].identify(self.slot, NO_CHECKSUM)
            node.options = replace(node.options, accept_lost_values=guess)

    def read(self, number: int, seconds: float = 1.5):
        found = []
        assert self.nodes[number].values.read(GROUP, self.slot, found.append) is None
        self.run(seconds, 0.02)
        [outcome] = found
        return getattr(outcome, "code", outcome)


LOOKALIKE = rival(b"wrong", 2**50 + 10)  # the same length, offsets and timestamp as the chosen value


@pytest.mark.parametrize("reader", [1, 2, 3])
@pytest.mark.parametrize("rival_ballot", [0, 6, 8])
def test_vote_with_the_checksum_is_restored(reader: int, rival_ballot: int) -> None:
    world = DamagedCluster()
    world.keep_only({2: (7, world.chosen)} | ({1: (rival_ballot, LOOKALIKE)} if rival_ballot else {}))
    assert [world.read(number) for number in (reader, 1, 2, 3)] == [world.chosen] * 4


@pytest.mark.parametrize("reader", [1, 2])
def test_vote_with_the_checksum_needs_no_other_member(reader: int) -> None:
    world = DamagedCluster()
    world.keep_only({2: (7, world.chosen)})
    world.kill(3)
    assert world.read(reader) == world.chosen


@pytest.mark.parametrize("reader", [1, 2])
@pytest.mark.parametrize("guess", [False, True])
def test_losing_vote_is_never_served(reader: int, guess: bool) -> None:
    world = DamagedCluster()
    world.keep_only({1: (6, LOOKALIKE)})
    for node in world.nodes.values():
        node.options = replace(node.options, accept_lost_values=guess)
    assert world.read(reader) == "record-lost"


def test_wrong_guess_of_a_peer_is_refused() -> None:
    world = DamagedCluster()
    world.keep_only({})
    world.nodes[1].values.tail.put(GROUP, world.slot, LOOKALIKE)
    assert world.read(2) == "record-lost"


@pytest.mark.parametrize("reader", [1, 2])
def test_vote_without_a_checksum_waits_for_the_operator(reader: int) -> None:
    world = DamagedCluster()
    world.keep_only({2: (7, world.chosen)})
    world.forget_checksums(guess=False)
    assert world.read(reader) == "record-lost"
    assert not world.nodes[2].values.faulty[GROUP][world.slot].proven, "the vote is kept"


def test_unconfirmed_vote_is_given_up_on_a_full_disk() -> None:
    world = DamagedCluster()
    world.keep_only({2: (7, world.chosen)})
    world.forget_checksums(guess=False)
    world.wals[2].unused_bytes = world.wals[2].segment_bytes
    world.nodes[2].log_full(True)
    assert world.read(2) == "record-lost"
    assert not world.nodes[2].values.damaged_segments()


@pytest.mark.parametrize("reader", [1, 2, 3])
def test_guess_takes_the_highest_vote(reader: int) -> None:
    world = DamagedCluster()
    world.keep_only({1: (6, LOOKALIKE), 2: (7, world.chosen)})
    world.forget_checksums(guess=True)
    assert [world.read(number) for number in (reader, 1, 2, 3)] == [world.chosen] * 4
    assert world.nodes[reader].counters["guessed_values"] == 1


def test_guess_waits_for_every_member() -> None:
    world = DamagedCluster()
    world.keep_only({1: (6, LOOKALIKE), 2: (7, world.chosen)})
    world.forget_checksums(guess=True)
    world.partition(1, 2)
    assert world.read(1, 7.0) == "record-damaged"
    world.heal(1, 2)
    assert world.read(1) == world.chosen
