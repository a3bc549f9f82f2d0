"""Queries of Paxos group state: the leader answers, on any node, and includes every earlier acknowledged write."""

from typing import Any

import pytest

from corgi.base import errors
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import GROUPS, GroupId, NodeId
from corgi.broker.consumers.queries import NAMES, NamesOf
from corgi.broker.service.answers import PART_BYTES
from corgi.broker.service.new_producers import LOG_TIME
from corgi.broker.service.producer_ids import COUNTER_BITS, EPOCH_MS, NODE_BITS
from corgi.broker.service.queries import ASKED_MAX, QueryResults
from corgi.core.paxos.node_messages import Answer, Question
from corgi.core.state.consumers.consumer_groups import encode_group
from corgi.lab.sim.injected import InjectedError
from corgi.wire import messages as m
from fake_connection import Connection
from memory_cluster import Cluster
from one_node import OneNode, a_batch

pytestmark = pytest.mark.long


ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
ALL = NamesOf(2)


class Heard:
    """The results of a query."""

    def __init__(self) -> None:
        self.all: list[QueryResults[Any]] = []

    @property
    def names(self) -> list[str]:
        (told,) = self.all
        assert not told.errors
        return [row.name for row in told.all()]


class Caller(Connection):
    """A client of one node that sends one request at a time."""

    def __init__(self, cluster: Cluster, node: NodeId) -> None:
        super().__init__()
        self.cluster = cluster
        self.node = node

    def call(self, message: Any, payload: bytes = b"") -> Any:
        self.cluster.nodes[self.node].client_request(self, 1, message, memoryview(payload))
        for _ in range(100):
            self.cluster.run(0.01)
            if self.replies:
                return self.replies.pop()
        raise AssertionError(f"no answer to {message}")


def ask(cluster: Cluster, node: NodeId, group: int = 0, timeout_s: float = 5.0, *, current: bool = True) -> Heard:
    told = Heard()
    queries = cluster.nodes[node].services.queries
    queries.ask(None, NAMES, {GroupId(group): ALL}, timeout_s, told.all.append, current=current)
    return told


def keep(cluster: Cluster, name: str, group: int = 0, body: bytes = b"") -> None:
    """Record a consumer group in this Paxos group."""
    out = cluster.submit(ONE, encode_group(name, body, 1), group, GROUPS)
    cluster.run(0.1)
    assert [outcome.error for outcome in out] == [0]


def started(**options: Any) -> Cluster:
    cluster = Cluster(**options)
    cluster.run(0.5)
    assert cluster.leader() == ONE
    return cluster


def sent(cluster: Cluster, kind: type) -> list[tuple[NodeId, NodeId]]:
    return [(sender, to) for sender, to, message in cluster.log if isinstance(message, kind)]


def test_followers_query_the_group_leader() -> None:
    cluster = started()
    keep(cluster, "billing")
    told = [ask(cluster, node) for node in (ONE, TWO, THREE)]
    cluster.run(0.05)
    assert [one.names for one in told] == [["billing"]] * 3
    assert sent(cluster, Question) == [(TWO, ONE), (THREE, ONE)], "the leader sends no query"


def test_answer_includes_all_writes_acknowledged_before_the_query() -> None:
    """This also holds if the queried leader has been replaced and does not know it yet."""
    cluster = started()
    keep(cluster, "billing")
    cluster.partition(ONE, TWO)
    cluster.partition(ONE, THREE)
    out = cluster.submit(TWO, encode_group("mail", b"", 1), 0, GROUPS)
    cluster.run(1.0)
    assert [outcome.error for outcome in out] == [0]
    assert cluster.nodes[ONE].groups[0].replica.leading
    told = ask(cluster, ONE)
    cluster.run(0.3)
    assert not told.all, "the old leader cannot confirm its leadership"
    cluster.heal(ONE, TWO)
    cluster.run(1.0)
    assert told.names == ["billing", "mail"]


def test_query_times_out_without_a_majority() -> None:
    cluster = started()
    cluster.kill(ONE)
    cluster.kill(THREE)
    cluster.run(0.5)
    certain, applied = ask(cluster, TWO, timeout_s=1.0), ask(cluster, TWO, current=False)
    assert applied.names == []
    cluster.run(0.9)
    assert not certain.all
    cluster.run(0.3)
    assert [told.errors for told in certain.all] == [{0: errors.NO_QUORUM}]


def test_query_follows_the_leader() -> None:
    cluster = started()
    keep(cluster, "billing")
    cluster.filter = lambda sender, to, message: not isinstance(message, Question)
    told = ask(cluster, THREE)
    cluster.run(0.02)
    assert not told.all
    cluster.filter = lambda *_: True
    cluster.kill(ONE)
    cluster.run(0.5)
    assert cluster.leader() == TWO
    assert told.names == ["billing"]


def test_follower_redirects_to_the_leader() -> None:
    cluster = started()
    keep(cluster, "billing")
    replica = cluster.nodes[THREE].groups[0].replica
    leader, replica.view.leader = replica.view.leader, TWO
    told = ask(cluster, THREE)
    cluster.settle()
    replica.view.leader = leader
    cluster.run(0.05)
    assert told.names == ["billing"]
    assert sent(cluster, Question) == [(THREE, TWO), (THREE, ONE)]


def test_chunked_answer_is_requested_again_after_a_loss() -> None:
    cluster = started()
    body = b""
    names = [f"{number}-{'x' * 200}" for number in range(2 * PART_BYTES // 200)]
    for name in names:
        cluster.submit(ONE, encode_group(name, body, 1), 0, GROUPS)
    cluster.run(0.5)
    lost = []

    def lose_one(_sender: NodeId, _to: NodeId, message: Any) -> bool:
        if isinstance(message, Answer) and message.part == 1 and not lost:
            lost.append(message)
            return False
        return True

    cluster.filter = lose_one
    told = ask(cluster, TWO)
    cluster.run(0.2)
    assert lost
    assert not told.all
    cluster.run(0.5)
    assert told.names == names


def test_queries_of_one_iteration_share_a_barrier() -> None:
    node = OneNode()
    found: list[QueryResults[Any]] = []
    for _ in range(3):
        node.services.queries.ask(None, NAMES, {GroupId(1): ALL, GroupId(2): ALL}, 5.0, found.append)
    assert [(group, kind) for group, kind, *_ in node.submitted] == [(1, CommandKind.BARRIER), (2, CommandKind.BARRIER)]
    node.turn()
    assert [sorted(told.rows) for told in found] == [[1, 2]] * 3
    node.services.queries.ask(None, NAMES, {GroupId(1): ALL}, 5.0, found.append)
    assert len(node.submitted) == 1, "the earlier barrier has completed and cannot be reused"


def test_client_queries_are_limited_and_end_with_the_client() -> None:
    node = OneNode()
    client, found = node.client(), []
    queries = node.services.queries
    for _ in range(ASKED_MAX):
        queries.ask(client, NAMES, {GroupId(1): ALL}, 5.0, found.append)
    with pytest.raises(CorgiError, match="pending queries") as refused:
        queries.ask(client, NAMES, {GroupId(1): ALL}, 5.0, found.append)
    assert refused.value.code == "overloaded"
    client.close()
    node.turns()
    assert not found


@pytest.mark.parametrize("payload", [b"", b"\xc1", b"\x91\xa1x", b"\x92\x02\x91\xa1x"])
def test_invalid_query_is_a_malformed_frame(payload: bytes) -> None:
    cluster = started()
    with pytest.raises(CorgiError) as refused:
        cluster.nodes[ONE].peer_message(TWO, Question(1, GroupId(0), NAMES.number, 1000), memoryview(payload))
    assert refused.value.code == "malformed-frame"


def test_unknown_query_kind_falls_back_to_a_local_read() -> None:
    cluster = started()
    keep(cluster, "billing")
    del cluster.nodes[ONE].services.answers._kinds[NAMES.number]
    told = ask(cluster, TWO)
    cluster.run(0.1)
    assert told.names == ["billing"]


def test_producer_ids_begin_above_the_log_times_of_groups_that_others_lead() -> None:
    """Log times bound the IDs issued before a restart, even if this node's clock was set back and its disk is new."""
    cluster = started(groups=2)
    for group in cluster.nodes[TWO].groups:
        group.machine.log_time_ms = 0
    ahead_ms = cluster.clock.wall_ms() + 60_000
    for group in cluster.nodes[ONE].groups:
        group.machine.log_time_ms = ahead_ms
    asker = Caller(cluster, TWO)
    first, second = [asker.call(m.InitProducer()).producer_id for _ in range(2)]
    assert first >> (NODE_BITS + COUNTER_BITS) > ahead_ms - EPOCH_MS
    assert second > first
    assert len(sent(cluster, Question)) == 1, "only one query, for the group that node 1 leads"


def test_any_node_reports_the_end_of_a_partition_it_does_not_know_yet() -> None:
    cluster = started(groups=2)
    asker = Caller(cluster, TWO)
    topic = asker.call(m.CreateTopic("t", 2)).topic.topic
    cluster.run(0.3)
    partition = next(p for p in range(2) if cluster.leader(cluster.nodes[TWO].group_of(topic, p)) == ONE)
    group = cluster.nodes[TWO].group_of(topic, partition)
    cluster.filter = lambda _, to, message: to != TWO or getattr(message, "group", None) != group
    batch = a_batch(b"one", b"two")
    produced = Caller(cluster, ONE).call(m.Produce(2, 1000, ((topic, partition, len(batch)),)), batch)
    assert produced.results[0][0] == 0
    assert not cluster.nodes[TWO].groups[group].machine.partitions[topic, partition].end
    assert asker.call(m.ListOffsets(((topic, partition, -1),))).partitions == ((0, 2, -1),)


def test_answer_from_before_a_restart_is_ignored() -> None:
    cluster = started()
    keep(cluster, "billing")
    cluster.wals[ONE].held = cluster.wals[THREE].held = True  # stalls the barrier that the answer waits for
    ask(cluster, TWO)
    cluster.settle()
    cluster.kill(TWO)
    cluster.start(TWO)
    cluster.run(0.05)
    told: list[QueryResults[Any]] = []
    cluster.nodes[TWO].services.queries.ask(None, LOG_TIME, {GroupId(0): None}, 5.0, told.append)
    cluster.settle()
    cluster.wals[ONE].held = cluster.wals[THREE].held = False
    cluster.run(0.5)
    ((time_ms,),) = told[0].rows.values()
    assert time_ms > EPOCH_MS
    numbers = [message.number for _, _, message in cluster.log if isinstance(message, Question)]
    assert len(set(numbers)) == len(numbers)


def test_each_query_keeps_its_own_timeout() -> None:
    cluster = Cluster(groups=1)
    cluster.run(0.5)
    cluster.kill(2)
    cluster.kill(3)
    answers, patient, hasty = cluster.nodes[1].services.queries._answers, [], []
    answers.confirm(0, 5.0, patient.append)
    answers.confirm(0, 0.5, hasty.append)
    cluster.run(0.7)
    assert (len(patient), len(hasty)) == (0, 1)


@pytest.mark.parametrize("cause", ["refusal", "lost leader"])
def test_exception_in_a_later_attempt_disconnects_the_caller(cause: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise InjectedError("read")

    cluster, client, failures = started(), Connection(), []
    node = cluster.nodes[TWO]
    cluster.filter = lambda _, __, message: not isinstance(message, Question)
    assert cluster.request(m.ListOffsets(((GROUPS, 0, -1),)), client=client, member=TWO, run_s=0.01) is None
    queries = node.services.queries
    (number,) = queries._sent
    node.scopes.admit = lambda _: None  # as in a server
    monkeypatch.setattr(type(queries._answers), "read", fail)
    monkeypatch.setattr(client, "fail", failures.append)
    if cause == "refusal":
        node.peer_message(ONE, Answer(number, errors.NOT_LEADER, ONE), memoryview(b""))
    else:
        cluster.partition(ONE, TWO)
    assert [error.code for error in failures] == ["invariant-failed"]
