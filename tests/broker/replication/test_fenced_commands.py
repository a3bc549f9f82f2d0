"""Commands take effect only under the leader that submitted them, unless they opt out."""

import pytest

from corgi.base import levels
from corgi.base.cluster.command import (
    FENCE,
    FLAG_FENCED,
    CommandKind,
    encode_command,
    encode_data,
    encode_value,
    is_atomic,
    iter_commands,
    iter_data,
)
from corgi.base.errors import NOT_LEADER, OK
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, TopicId, make_origin
from corgi.base.levels import Level
from corgi.base.records import encode_batch
from corgi.broker.replication.fencing import seal
from corgi.broker.service.fence import Fence, Unfenced
from corgi.core.paxos.messages import Forward
from corgi.core.state.commands import encode_feature_level, encode_partition_open
from corgi.core.state.machine import Machine
from corgi.core.state.outcomes import Outcome
from corgi.core.state.rules import UNSUPPORTED
from memory_cluster import Cluster

pytestmark = pytest.mark.long


GROUP, TOPIC = GroupId(0), TopicId(16)
BATCH = encode_batch([(b"k", b"v", (), 0)])
APPEND = encode_data([(TOPIC, 0, BATCH)])


class Nodes(Cluster):
    """Three nodes. ``old`` is the first leader."""

    def __init__(self) -> None:
        super().__init__(groups=1, rise_after_s=3_600.0)
        self.run(0.6, 0.02)
        self.old = self.leader()
        self.others = [member for member in self.members if member != self.old]
        body = encode_partition_open(TOPIC, [0], 0, {})
        self.nodes[self.old].submit(GROUP, CommandKind.PARTITION_OPEN, body, lambda _: None, timeout_s=1.0)
        self.run(0.1, 0.02)

    def write(self, node: NodeId, fence: Fence = None, kind: CommandKind = CommandKind.DATA) -> list[Outcome]:
        outcomes: list[Outcome] = []
        body = APPEND if kind is CommandKind.DATA else b""
        self.nodes[node].submit(GROUP, kind, body, outcomes.append, timeout_s=30.0, fence=fence)
        self.run(0.06, 0.02)
        return outcomes

    def end(self) -> int:
        return self.nodes[self.leader()].groups[GROUP].machine.partitions[TOPIC, 0].end


def errors_of(*outcomes: list[Outcome]) -> list[int]:
    return [outcome.error for some in outcomes for outcome in some]


def test_a_follower_refuses_a_command_unless_it_opts_out() -> None:
    nodes = Nodes()
    follower = nodes.others[0]
    assert errors_of(nodes.write(follower)) == [NOT_LEADER]
    assert errors_of(nodes.write(follower, Unfenced.REQUEST), nodes.write(nodes.old)) == [OK, OK]
    assert errors_of(nodes.write(follower, kind=CommandKind.BARRIER)) == [OK]
    assert nodes.end() == 2


def test_a_deposed_leader_forwards_no_fenced_command() -> None:
    nodes = Nodes()
    ballot = nodes.nodes[nodes.old].groups[GROUP].replica.ballot
    nodes.isolate_leader()
    fenced = [nodes.write(nodes.old) for _ in range(20)]  # some are proposed, and the others wait for a slot
    barrier, request = nodes.write(nodes.old, ballot, CommandKind.BARRIER), nodes.write(nodes.old, Unfenced.REQUEST)
    nodes.reconnect(nodes.old)
    assert errors_of(*fenced, barrier) == [NOT_LEADER] * 21
    assert errors_of(request) == [OK]
    assert nodes.end() == 1
    assert not len(nodes.nodes[nodes.old].groups[GROUP].proposals)


def test_commands_that_wait_during_a_handover_are_not_forwarded() -> None:
    nodes = Nodes()
    nodes.nodes[nodes.old].groups[GROUP].replica.handover(nodes.others[0])
    assert errors_of(nodes.write(nodes.old)) == [NOT_LEADER]
    assert nodes.leader() == nodes.others[0]
    assert not any(isinstance(message, Forward) for _, _, message in nodes.log)


def test_an_earlier_ballot_of_the_same_leader_is_fenced() -> None:
    nodes = Nodes()
    replica = nodes.nodes[nodes.old].groups[GROUP].replica
    first = replica.ballot
    replica.prepare_fresh_ballot()
    nodes.run(0.1)
    assert errors_of(nodes.write(nodes.old, first), nodes.write(nodes.old, replica.ballot)) == [NOT_LEADER, OK]


def test_a_vote_that_a_third_leader_finds_has_no_effect() -> None:
    nodes = Nodes()
    nodes.isolate_leader()
    second = nodes.leader()
    for _ in range(4):
        nodes.write(nodes.old)
    last_vote = max(nodes.nodes[nodes.old].groups[GROUP].replica.acceptor.votes)
    assert last_vote > nodes.nodes[second].groups[GROUP].replica.prefix
    nodes.kill(second)
    nodes.reconnect(nodes.old)
    leader = nodes.nodes[nodes.leader()]
    [command] = iter_commands(leader.values.in_memory(GROUP, last_vote))
    assert command.origin == nodes.nodes[nodes.old].origin
    assert nodes.end() == 0
    assert len(nodes.prefixes()) == 1


def test_sealing_keeps_the_body_and_the_independence_of_batches() -> None:
    body = encode_data([(TOPIC, 0, BATCH)] * 2)
    assert seal(body, Ballot(7), levels.LEADER_GUARDS) == (0, body)
    flags, sealed = seal(body, Ballot(7), levels.FENCED_WRITES)
    command = encode_command(CommandKind.DATA, make_origin(1, 1), 1, 1, sealed, flags)
    assert not is_atomic(command)
    assert [bytes(batch) for _, _, batch in iter_data(command)] == [BATCH] * 2
    assert [bytes(one.body) for one in iter_commands(encode_value(0, [command]))] == [body]


@pytest.mark.parametrize(
    ("level", "fence", "error"),
    [(3, FENCE.pack(9), UNSUPPORTED), (4, b"", UNSUPPORTED), (4, FENCE.pack(8), NOT_LEADER), (4, FENCE.pack(9), OK)],
)
def test_the_state_machine_checks_the_fence_of_any_command(level: int, fence: bytes, error: int) -> None:
    machine, origin = Machine(GROUP, 1), make_origin(1, 1)
    machine.leader_ballot = 9
    commands = [
        encode_command(CommandKind.FEATURE_LEVEL, origin, 1, 1, encode_feature_level(Level(level))),
        encode_command(CommandKind.TICK, origin, 2, 1, fence, FLAG_FENCED),
    ]
    assert errors_of(machine.apply(Slot(1), encode_value(0, commands))) == [OK, error]
