"""Barriers that write nothing, and the cases in which they become commands."""

import pytest

from corgi.base import errors
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId
from corgi.broker.service.fence import Unfenced
from corgi.core.paxos.messages import (
    Accept,
    Accepted,
    AskReadSlot,
    BallotConfirmed,
    ConfirmBallot,
    Forward,
    ReadSlotFound,
)
from corgi.core.state.outcomes import Outcome
from memory_cluster import Cluster

pytestmark = pytest.mark.long

GROUP = GroupId(0)
each_role = pytest.mark.parametrize("role", ["leader", "follower"])


class ReadCluster(Cluster):
    def __init__(self, nodes=3):
        super().__init__(nodes, groups=1, rise_after_s=0.0)
        self.run(1.5, 0.02)
        self.log.clear()

    def member(self, role):
        return self.leader() if role == "leader" else max(self.nodes.keys() - {self.leader()})

    def read(self, member, timeout_s=5.0, **options):
        """Start a barrier. Return a list that receives its error."""
        results = []
        self.nodes[member].barrier(GROUP, lambda outcome: results.append(outcome.error), timeout_s=timeout_s, **options)
        self.nodes[member].flush()
        return results

    def write(self, member, timeout_s=5.0):
        self.nodes[member].submit(
            GROUP, CommandKind.TICK, b"", lambda _: None, timeout_s=timeout_s, fence=Unfenced.COPY
        )

    def drop(self, *kinds):
        self.filter = lambda _sender, _to, message: not isinstance(message, kinds)

    def sent(self, kind):
        return [message for _, _, message in self.log if isinstance(message, kind)]

    def applied(self, member):
        return self.nodes[member].groups[GROUP].machine.applied

    def written(self, member):
        return self.nodes[member].counters.get("barriers_written", 0)


@pytest.mark.parametrize(("nodes", "role"), [(1, "leader"), (3, "leader"), (3, "follower"), (5, "follower")])
def test_barrier_writes_nothing(nodes, role):
    cluster = ReadCluster(nodes)
    positions = [wal.synced_position for wal in cluster.wals.values()]
    results = cluster.read(cluster.member(role))
    cluster.settle()
    assert results == [errors.OK]
    assert [wal.synced_position for wal in cluster.wals.values()] == positions


def test_barriers_of_one_iteration_share_a_question():
    cluster, outcomes = ReadCluster(), []
    for _ in range(100):
        cluster.nodes[cluster.member("follower")].barrier(GROUP, outcomes.append, timeout_s=5.0)
    cluster.nodes[cluster.member("follower")].flush()
    cluster.settle()
    assert (len(outcomes), len(cluster.sent(AskReadSlot)), len(cluster.sent(ConfirmBallot))) == (100, 1, 2)


def test_follower_learns_the_last_write_without_a_heartbeat():
    cluster = ReadCluster()
    cluster.write(cluster.leader())
    cluster.nodes[cluster.leader()].flush()
    cluster.settle()
    for follower in cluster.nodes.keys() - {cluster.leader()}:
        results = cluster.read(follower)
        cluster.settle()
        assert (results, cluster.applied(follower)) == ([errors.OK], cluster.applied(cluster.leader()))


@each_role
def test_barrier_waits_for_earlier_commands_of_its_node(role):
    cluster = ReadCluster()
    cluster.drop(Forward, Accepted)
    cluster.write(cluster.member(role))
    results = cluster.read(cluster.member(role))
    cluster.run(0.1)
    assert results == []
    cluster.drop()
    cluster.run(1.0)
    assert results == [errors.OK]


def test_barrier_is_a_command_once_after_a_command_has_timed_out():
    cluster = ReadCluster()
    follower = cluster.member("follower")
    before = cluster.written(follower)
    cluster.drop(Forward)
    cluster.write(follower, timeout_s=0.05)
    first = cluster.read(follower)
    cluster.settle()
    cluster.drop()
    cluster.run(0.2)
    second = cluster.read(follower)
    cluster.settle()
    assert (first, second, cluster.written(follower) - before) == ([errors.OK], [errors.OK], 1)


def test_full_disk_stops_no_barrier_after_a_command_has_timed_out():
    cluster = ReadCluster()
    follower = cluster.member("follower")
    cluster.drop(Forward)
    cluster.write(follower, timeout_s=0.05)
    cluster.run(0.2)
    node = cluster.nodes[follower]

    def refuse(_group, _kind, _body, done, **_options):
        node.later(lambda: done(Outcome(node.origin, 0, errors.DISK_FULL, (), -1)))

    node.replication.submitter.submit = refuse
    results = cluster.read(follower)
    cluster.run(0.02)
    assert results == [errors.OK]


def test_barrier_of_the_leader_follows_a_command_that_was_forwarded_to_it():
    cluster, slots = ReadCluster(), []
    leader, follower = cluster.member("leader"), cluster.member("follower")
    before = cluster.applied(leader)
    cluster.write(follower)
    cluster.nodes[follower].flush()
    sender, _, forward, payload = cluster.posted.pop()
    cluster.nodes[leader].peer_message(sender, forward, memoryview(payload))
    cluster.nodes[leader].barrier(GROUP, lambda _: slots.append(cluster.applied(leader)), timeout_s=5.0)
    cluster.nodes[leader].flush()
    cluster.settle()
    assert slots == [before + 1]


def test_barrier_hurries_a_command_that_waits_to_share_a_round():
    cluster = ReadCluster()
    cluster.nodes[cluster.leader()].submit(GROUP, CommandKind.TICK, b"", lambda _: None, timeout_s=5.0, wait_s=1.0)
    results = cluster.read(cluster.leader())
    cluster.settle()
    assert results == [errors.OK]


def test_refusal_of_a_former_leader_is_no_answer():
    cluster = ReadCluster()
    leader, follower = cluster.member("leader"), cluster.member("follower")
    cluster.drop(ConfirmBallot, Forward)
    results = cluster.read(follower)
    cluster.settle()
    [question] = cluster.sent(AskReadSlot)
    cluster.post(leader, follower, ReadSlotFound(GROUP, question.ballot, question.origin, question.number, 0, 0), b"")
    cluster.settle()
    assert results == []


def test_leader_in_doubt_does_not_confirm_itself():
    cluster = ReadCluster()
    cluster.nodes[cluster.leader()].groups[GROUP].replica.acceptor.voting = False
    cluster.read(cluster.leader())
    cluster.settle()
    assert cluster.sent(ConfirmBallot) == []


def test_answer_to_an_earlier_question_confirms_no_later_one():
    cluster = ReadCluster()
    leader, follower = cluster.member("leader"), cluster.member("follower")
    cluster.drop(BallotConfirmed)
    first = cluster.read(leader)
    second = cluster.read(leader)
    cluster.settle()
    question = cluster.sent(ConfirmBallot)[0]
    cluster.drop()
    cluster.post(follower, leader, BallotConfirmed(GROUP, question.ballot, question.origin, question.number), b"")
    cluster.settle()
    assert (first, second) == ([errors.OK], [])


def test_answer_to_an_earlier_process_is_ignored():
    cluster = ReadCluster()
    leader, follower = cluster.member("leader"), cluster.member("follower")
    cluster.drop(ReadSlotFound)
    results = cluster.read(follower)
    cluster.settle()
    [question] = cluster.sent(AskReadSlot)
    cluster.drop()
    cluster.post(leader, follower, ReadSlotFound(GROUP, question.ballot, question.origin - 1, 10**6, 1, 0), b"")
    cluster.settle()
    assert results == []


@each_role
def test_lost_question_becomes_a_command(role):
    cluster = ReadCluster()
    cluster.drop(ConfirmBallot, AskReadSlot)
    results = cluster.read(cluster.member(role))
    cluster.run(1.0)
    assert results == [errors.OK]


@each_role
def test_barrier_ends_at_its_deadline(role):
    cluster = ReadCluster()
    cluster.drop(ConfirmBallot, Accept)
    results = cluster.read(cluster.member(role), timeout_s=0.1)
    cluster.run(0.2)
    assert results == [errors.TIMEOUT]
    cluster.run(6.0, 0.05)
    assert not any(node.replication.reads.waiting for node in cluster.nodes.values())


def test_waiting_barrier_starts_a_takeover():
    cluster = ReadCluster()
    cluster.drop(AskReadSlot)
    results = cluster.read(cluster.member("follower"))
    cluster.settle()
    cluster.kill(cluster.leader())
    cluster.run(0.05)
    assert results == [errors.OK]


@pytest.mark.parametrize("is_waiting", [False, True])
def test_fenced_barrier_fails_after_a_handover(is_waiting):
    cluster = ReadCluster()
    old = cluster.leader()
    ballot = cluster.nodes[old].groups[GROUP].replica.ballot
    cluster.drop(BallotConfirmed)
    if not is_waiting:
        cluster.hand_over()
    results = cluster.read(old, fence=ballot)
    if is_waiting:
        cluster.hand_over()
    cluster.settle()
    assert results == [errors.NOT_LEADER]


def test_node_in_doubt_confirms_nothing():
    cluster = ReadCluster()
    for follower in cluster.nodes.keys() - {cluster.leader()}:
        cluster.nodes[follower].groups[GROUP].replica.acceptor.voting = False
    results = cluster.read(cluster.leader())
    cluster.settle()
    assert (results, cluster.sent(BallotConfirmed)) == ([], [])
