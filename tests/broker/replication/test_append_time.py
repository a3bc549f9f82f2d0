"""LogAppendTime on three nodes: the leader's timestamps are replicated, whoever leads and whatever its clock says."""

import pytest

from corgi.base import levels
from corgi.base.batches.batch import ATTRIBUTE_LOG_APPEND_TIME, parse_header
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.records import decode_batch, encode_batch
from corgi.broker.service.fence import Unfenced
from corgi.core.state.fingerprint import fingerprint
from corgi.core.state.outcomes import Outcome
from corgi.wire.messages import CreateTopic
from fake_connection import Connection
from memory_cluster import Cluster

TOPIC = TopicId(16)
GROUP = GroupId(0)


class Stamping(Cluster):
    def __init__(self, wrong_ms: dict[NodeId, int] | None = None) -> None:
        super().__init__(nodes=3, groups=1, wrong_ms=wrong_ms, rise_after_s=0.0)
        self.outcomes: list[Outcome] = []
        while any(node.meta.level < levels.APPEND_TIME for node in self.nodes.values()):
            self.run(0.1, 0.02)

    def create(self) -> None:
        request = CreateTopic("t", 1, {"timestamp_type": "LogAppendTime"}, "", -1, 5000)
        self.nodes[self.leader()].client_request(Connection(), 1, request, memoryview(b""))

    def put(self, member: NodeId) -> None:
        body = encode_append(TOPIC, 0, encode_batch([(None, b"v", (), 5)]))
        node = self.nodes[member]
        node.submit(GROUP, CommandKind.DATA, body, self.outcomes.append, timeout_s=5.0, fence=Unfenced.REQUEST)

    def times(self, member: NodeId) -> list[int]:
        """Return the timestamp of each stored record, and check that the index and the batch header agree."""
        node, found = self.nodes[member], []
        log = node.groups[GROUP].machine.partitions[TOPIC, 0]
        for entry in map(log.entry, range(log.count)):
            read: list[bytes] = []
            value = node.values.read(GROUP, entry.slot, read.append)
            self.settle()
            batch = bytes(value or read[0])[entry.at : entry.at + entry.length]
            assert parse_header(batch).attributes == ATTRIBUTE_LOG_APPEND_TIME
            found += [record.timestamp for record in decode_batch(batch)]
            assert found[-1] == entry.max_timestamp
        return found


@pytest.mark.parametrize("wrong_ms", [-2000, 2000])
def test_timestamps_survive_a_failover_and_do_not_go_back(wrong_ms: int) -> None:
    world = Stamping({NodeId(1): wrong_ms})
    world.create()
    world.run(0.2, 0.02)
    for _ in range(2):
        for member in world.nodes:  # the leader, and followers that forward
            world.put(member)
            world.run(0.1, 0.02)
        old = world.leader()
        world.kill(old)
        world.put(min(world.nodes))
        world.run(0.6, 0.02)
        world.start(old)
        world.run(1.0, 0.02)
    reported = [outcome.timestamp_ms for outcome in world.outcomes if not outcome.error]
    assert len(reported) == 8
    assert [world.times(member) for member in world.nodes] == [sorted(reported)] * 3
    assert len({fingerprint(node.groups[GROUP].machine) for node in world.nodes.values()}) == 1


def test_a_batch_that_is_proposed_before_its_partition_is_open_is_stamped() -> None:
    world = Stamping()
    leader = world.leader()

    def put_until_open(_sender: NodeId, to: NodeId, _message: object) -> bool:
        state = world.nodes[leader].groups[GROUP].machine
        if leader == to and state.topics.get("t") and (TOPIC, 0) not in state.partitions:
            world.put(leader)
        return True

    world.filter = put_until_open
    world.create()
    world.run(0.2, 0.02)
    assert world.times(leader)
