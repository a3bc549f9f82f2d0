"""The summary and the findings of `corgi status`."""

from pathlib import Path

import pytest
from command_support import (
    Shell,
    corgi_fixture,  # noqa: F401 - a fixture
)
from msgspec.structs import replace

from corgi.base.ids import GroupId, NodeId
from corgi.client.admin.health import survey
from corgi.client.admin.nodes import Placement, Plan
from corgi.client.messages import NodeDescription
from corgi.wire.messages import GroupStatus, StatusReply


def test_status_summarizes_the_cluster(corgi: Shell) -> None:
    corgi("topic", "create", "t")  # afterwards, every Paxos group has a leader
    told = corgi.json("status")
    assert told["healthy"]
    (node,) = told["nodes"]
    assert (node["node"], node["reachable"], node["voting"], node["lag"]) == (1, True, True, 0)
    assert [group["leader"] for group in told["groups"]] == [1] * len(told["groups"])
    code, out, err = corgi("status")
    assert code == 0
    assert "127.0.0.1:" in out
    assert f"cluster {told['cluster']} is healthy" in err


def node(number: int) -> NodeDescription:
    return NodeDescription(number, "127.0.0.1", 7449 + number, "", connected=True)


def reply(
    number: int, leader: int = 1, *, voting: bool = True, applied: int = 10, term: int = 1, digest: int = 0
) -> StatusReply:
    group = GroupStatus(GroupId(0), NodeId(leader), term, "follower", 10, applied, 0, 0, 1, digest)
    peers = tuple((NodeId(other), True, 0.01, 0.0) for other in (1, 2) if other != number)
    return StatusReply("c", NodeId(number), "corgi", 1.0, voting, peers, (group,), {})


STATUS_REFERENCE = Path(__file__).resolve().parents[2] / "docs/reference/status.md"


@pytest.mark.parametrize(
    ("replies", "problem"),
    [
        ([reply(1)], "node 2 at 127.0.0.1:7451 is unreachable"),
        ([reply(1), reply(2, voting=False)], "node 2 does not vote"),
        ([reply(1, leader=0), reply(2, leader=0)], "no leader is known for Paxos group 0"),
        ([reply(1), reply(2, leader=3, term=2)], "no leader is known for Paxos group 0"),
        ([reply(1), StatusReply("c", NodeId(2), "", 1.0, True, ((NodeId(1), False, 9.0, 0.0),), reply(2).groups, {})],
         "node 2 has no connection to node 1"),
        ([reply(1, digest=7), reply(2, digest=8)], "nodes 1, 2 diverged in Paxos group 0"),
    ],
)  # fmt: skip
def test_status_names_each_problem(replies: list[StatusReply], problem: str) -> None:
    told = survey("c", [node(1), node(2)], replies)
    assert not told["healthy"]
    assert any(problem in words for words in told["problems"])
    assert [one["text"] for one in told["findings"] if one["severity"] == "problem"] == told["problems"]
    assert all(f"`{one['code']}`" in STATUS_REFERENCE.read_text() for one in told["findings"])


@pytest.mark.parametrize("level", [2, 3, 4])
def test_a_node_that_has_not_applied_the_feature_level_is_not_healthy(level: int) -> None:
    replies = [reply(1), reply(2)]
    for one, applied in zip(replies, (level, 1), strict=True):
        one.counters.update(feature_level=applied, feature_level_noted=level)
    assert [one["code"] for one in survey("c", [node(1), node(2)], replies)["findings"]] == ["starting"]


@pytest.mark.parametrize("counter", ["awaits_founding", "disk_new"])
def test_emptied_nodes_neither_lead_nor_lower_the_feature_level(counter: str) -> None:
    replies = [reply(1, leader=0, voting=False, term=0), reply(2, leader=0, voting=False, term=0), reply(3)]
    for one in replies:
        one.counters.update(feature_level=1, feature_level_known=11, feature_level_noted=11)
    for one in replies[:2]:
        one.counters[counter] = 1
    replies[2].counters["feature_level"] = 11
    report = survey("c", [node(1), node(2), node(3)], replies)
    codes = {one["code"] for one in report["findings"]}
    assert codes & {"majority-lost", "no-leader", "starting"} == {"majority-lost", "no-leader"}
    assert [one["leads"] for one in report["nodes"]] == [[], [], []]
    assert report["feature_level"]["level"] == 11


def after_a_power_loss(number: int, topics: int) -> StatusReply:
    roles = ("follower", "recovering")
    groups = [GroupStatus(GroupId(n), NodeId(1 - n), 1, role, 10, 10, 0, 0, 1) for n, role in enumerate(roles)]
    gauges = {"memory_groups": 1.0, "memory_groups_in_doubt": 1.0, "memory_topics": float(topics)}
    peers = ((NodeId(3 - number), True, 0.01, 0.0),)
    return StatusReply("c", NodeId(number), "corgi", 1.0, not topics, peers, tuple(groups), gauges)


def test_new_disk_beside_an_unreachable_node_advises_a_recovery() -> None:
    emptied = replace(after_a_power_loss(2, 0), voting=False)
    emptied.counters["disk_new"] = 1
    nodes = [node(1), node(2), node(3)]
    words = "\n".join(survey("c", nodes, [reply(1), emptied])["problems"])
    assert "start node 3. If that data is lost too, see corgi cluster recover" in words
    assert "--accept-loss memory" not in words
    for replies in ([reply(1), emptied, reply(3)], [reply(1)]):
        assert "cluster recover" not in "\n".join(survey("c", nodes, replies)["problems"])


def test_emptied_leader_does_not_define_the_replicas() -> None:
    def with_replicas(one: StatusReply, *replicas: int) -> StatusReply:
        return replace(one, groups=(replace(one.groups[0], replicas=tuple(map(NodeId, replicas))),))

    emptied = with_replicas(reply(2, leader=0, voting=False, term=0), 1, 2, 3)  # from its configuration
    emptied.counters["disk_new"] = 1
    report = survey("c", [node(1), node(2), node(4)], [with_replicas(reply(1, leader=2), 1, 2, 4), emptied])
    assert report["groups"][0]["replicas"] == [1, 2, 4]


@pytest.mark.parametrize(("count", "replicas", "codes"), [(1, 3, []), (2, 2, []), (2, 3, ["too-few-nodes"])])
def test_too_few_nodes_for_the_replicas_is_a_warning(count: int, replicas: int, codes: list[str]) -> None:
    ids = (1, 2)[:count]
    plan = Plan(replicas, False, 0, 1, 0.0, (), (Placement(0, ids, ids, replicas),))
    report = survey("c", list(map(node, ids)), list(map(reply, ids)), plan)
    assert report["healthy"]
    assert [one["code"] for one in report["findings"]] == codes


def test_memory_groups_without_a_majority_matter_only_with_memory_topics() -> None:
    told = survey("c", [node(1), node(2)], [after_a_power_loss(1, 1), after_a_power_loss(2, 1)])
    words = "\n".join(told["problems"])
    assert "node 1 does not vote for topics with durability memory" in words
    assert "--accept-loss memory" in words
    assert "no leader is known for Paxos group 1" in words
    assert survey("c", [node(1), node(2)], [after_a_power_loss(1, 0), after_a_power_loss(2, 0)])["healthy"]


def test_node_in_doubt_is_a_problem_if_memory_topics_lack_a_majority() -> None:
    def advised(nodes: int, replies: list[StatusReply]) -> bool:
        told = survey("c", [node(number) for number in range(1, nodes + 1)], replies)
        return "--accept-loss memory" in "\n".join(told["problems"])

    assert advised(2, [after_a_power_loss(1, 1), reply(2)])
    assert advised(3, [after_a_power_loss(1, 1), reply(2)])
    assert not advised(3, [after_a_power_loss(1, 1), reply(2), reply(3)])
    assert not advised(3, [reply(1), reply(2)])


@pytest.mark.parametrize(
    ("undecided", "in_doubt", "leader", "is_advised"),
    [(1, 1, 0, True), (0, 1, 0, False), (1, 0, 0, False), (1, 1, 3, False)],
)
def test_corrupt_vote_and_one_power_loss_advise_accepting_the_loss(
    undecided: int, in_doubt: int, leader: int, is_advised: bool
) -> None:
    replies = []
    for number in (1, 2, 3):
        one = after_a_power_loss(number, 1)
        is_in_doubt = number == 1 and bool(in_doubt)
        one.counters["memory_groups_in_doubt"] = float(is_in_doubt)
        one.counters["memory_groups_undecided"] = float(number == 2 and undecided)
        groups = (one.groups[0], replace(one.groups[1], leader=NodeId(leader)))
        replies.append(replace(one, voting=not is_in_doubt, groups=groups))
    findings = survey("c", [node(1), node(2), node(3)], replies)["findings"]
    assert ("memory-topics-unavailable" in [one["code"] for one in findings]) == is_advised


def test_log_pinned_by_stalled_topics_is_a_problem() -> None:
    held = after_a_power_loss(1, 1)
    held.counters["memory_log_bytes_held"] = 3.0 * 2**20
    told = survey("c", [node(1), node(2)], [held, reply(2)])
    assert any("node 1 cannot free 3 MiB of its log" in words for words in told["problems"])


def test_only_the_replicas_of_a_group_count_for_its_health() -> None:
    def told(number: int, role: str, applied: int, **counters: float) -> StatusReply:
        replicas = (NodeId(1), NodeId(2))
        group = GroupStatus(0, NodeId(1), 1, role, applied, applied, 0, 0, 1, 7 if number < 3 else 8, replicas)
        return StatusReply("c", NodeId(number), "corgi", 1.0, True, (), (group,), counters)

    nodes = [node(number) for number in range(1, 5)]
    others = [
        told(1, "leader", 9000),
        told(3, "absent", 0),
        told(4, "learner", 9000, values_to_come=5, values_moving=5),
    ]
    well = survey("c", nodes, [told(2, "follower", 9000), *others])
    assert well["problems"] == []
    assert [one["holds"] for one in well["nodes"]] == [[0], [0], [], []]
    assert survey("c", nodes, others)["problems"][1:] == [
        "a replica is missing in Paxos group 0",
        "Paxos group 0 has no majority and is unavailable: start 1 of the nodes 2",
    ]


def test_a_healthy_pair_has_no_problem() -> None:
    assert survey("c", [node(1), node(2)], [reply(1), reply(2)])["problems"] == []


def test_a_node_far_behind_is_a_problem() -> None:
    behind = [reply(1), reply(2, applied=10 - 5000)]
    assert survey("c", [node(1), node(2)], behind)["problems"] == ["node 2 lags by 5000 slots in a Paxos group"]
