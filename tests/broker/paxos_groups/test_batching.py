"""Small requests that arrive in one event loop iteration share a command, and each gets its own reply."""

import tracemalloc
from typing import Any

import pytest

from corgi.base import errors
from corgi.base.cluster.command import CommandKind
from corgi.broker.paxos_groups.batching import BATCHES_MAX
from corgi.broker.service.bounds import GATHERED_BYTES_MAX
from corgi.wire import messages as m
from fake_connection import Connection
from memory_cluster import Cluster
from one_node import a_batch


class BatchingFixture:
    def __init__(self) -> None:
        self.cluster = Cluster(groups=1)
        self.cluster.run(1.0)
        self.node = self.cluster.nodes[self.cluster.leader()]
        self.client = Connection()
        self.topic = self.cluster.create_topic("t", 2, run_s=0.2)
        assert not len(self.proposals)

    @property
    def proposals(self) -> Any:
        return self.node.groups[0].proposals

    def ask(self, number: int, message: Any, payload: bytes = b"") -> None:
        self.node.client_request(self.client, number, message, memoryview(payload))  # type: ignore[arg-type]

    def publish(self, number: int, batch: bytes, *, partition: int = 0, acks: int = 2, timeout_ms: int = 1000) -> None:
        self.ask(number, m.Produce(acks, timeout_ms, ((self.topic, partition, len(batch)),)), batch)

    def end_turn(self) -> int:
        """End the event loop iteration and return the number of pending commands."""
        self.node.flush()
        return len(self.proposals)

    def results(self) -> list[tuple[int, int]]:
        self.cluster.settle()
        return [self.client.answers[number].results[0][:2] for number in sorted(self.client.answers)]


def test_requests_of_one_iteration_share_a_command() -> None:
    world = BatchingFixture()
    for number in range(5):
        world.publish(number, a_batch(b"%d" % number), partition=number % 2)
    assert world.end_turn() == 1
    assert world.results() == [(0, 0), (0, 0), (0, 1), (0, 1), (0, 2)]
    world.publish(5, a_batch(b"next turn"))
    assert world.end_turn() == 1
    assert world.results()[-1] == (0, 3)


def test_a_batch_that_is_refused_leaves_the_others_alone() -> None:
    world = BatchingFixture()
    known = {"producer_id": 7, "producer_epoch": 0}
    world.publish(0, a_batch(b"0", **known, base_sequence=0))
    world.publish(1, a_batch(b"too far", **known, base_sequence=9))
    world.publish(2, a_batch(b"0", **known, base_sequence=0))
    world.publish(3, a_batch(b"1"))
    assert world.end_turn() == 1
    assert world.results() == [(0, 0), (errors.OUT_OF_ORDER_SEQUENCE, -1), (0, 0), (0, 1)]


def test_later_commands_do_not_overtake_gathered_requests() -> None:
    world = BatchingFixture()
    world.publish(0, a_batch(b"small"))
    world.publish(1, a_batch(b"x" * GATHERED_BYTES_MAX))
    world.publish(2, a_batch(b"behind the large one"))
    world.node.submit(world.node.groups[0].id, CommandKind.BARRIER, b"", lambda _: None, timeout_s=1.0)
    world.publish(3, a_batch(b"behind the barrier"))
    world.publish(4, a_batch(b"as soon as the leader has it"), acks=1)
    assert world.end_turn() == 6
    assert world.results() == [(0, 0), (0, 1), (0, 2), (0, 3), (0, -1)]


def test_each_request_keeps_its_own_timeout() -> None:
    world = BatchingFixture()
    world.cluster.cut = {(one, other) for one in world.cluster.members for other in world.cluster.members}
    world.publish(0, a_batch(b"short"), timeout_ms=100)
    world.publish(1, a_batch(b"long"), timeout_ms=400)
    world.publish(2, a_batch(b"as long"), timeout_ms=400)
    assert world.end_turn() == 2
    world.cluster.run(0.2)
    assert sorted(world.client.answers) == [0]
    world.cluster.run(0.5)
    assert {reply.results[0][0] for reply in world.client.answers.values()} <= {errors.TIMEOUT, errors.NO_QUORUM}
    assert sorted(world.client.answers) == [0, 1, 2]


def test_batches_per_command_are_limited() -> None:
    world = BatchingFixture()
    for number in range(BATCHES_MAX + 1):
        world.publish(number, a_batch(b"x"))
    assert world.end_turn() == 2
    assert world.results() == [(0, number) for number in range(BATCHES_MAX + 1)]


def test_refusal_is_reported_to_every_request() -> None:
    world = BatchingFixture()
    world.proposals.pending_bytes += 2**40
    world.publish(0, a_batch(b"0"))
    world.publish(1, a_batch(b"1"))
    assert world.end_turn() == 0
    assert world.results() == [(errors.OVERLOADED, -1)] * 2


@pytest.mark.parametrize("partitions", [1, 2])
def test_large_batches_are_copied_once_into_their_command(partitions: int) -> None:
    world = BatchingFixture()
    batch = a_batch(b"x" * 100_000)
    request = m.Produce(2, 1000, tuple([(world.topic, number, len(batch)) for number in range(partitions)]))
    payload = batch * partitions
    tracemalloc.start()
    try:
        world.ask(0, request, payload)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert round(peak / len(payload)) == 1
    assert world.end_turn() == 1
    assert world.results() == [(0, 0)]
