"""Classic groups on three in-memory nodes: checkpoints, fencing, other group types, and coordinator failover."""

from functools import partial
from typing import Any

import pytest

from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import BY_NUMBER
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.limits import PENDING_BYTES_MAX
from corgi.base.records import encode_batch
from corgi.broker.consumers.classic.commits import Committer, Entry, Found
from corgi.broker.consumers.classic.member import Join, Joined, Sync, Synced
from corgi.broker.consumers.classic.transfers import GENERATION_BITS
from corgi.broker.consumers.protocol import encode_assignment, encode_subscription
from corgi.core.paxos.messages import Forward
from corgi.core.state.consumers.coordinators import kept_in
from corgi.wire import group_messages as g
from corgi.wire import messages as m
from coroutines import start, without_error
from fake_connection import Connection
from memory_cluster import Cluster

pytestmark = pytest.mark.long

GROUP = "billing"
PARTITIONS = 4


def code(error: int) -> str:
    return BY_NUMBER[error].code if error else ""


class ClassicFixture:
    def __init__(self) -> None:
        self.cluster = Cluster(groups=4)
        self.cluster.run(0.5)
        self.client: Any = Connection()
        self.topic = TopicId(self.call(m.CreateTopic("t", PARTITIONS)).topic.topic)
        self.cluster.elect_leaders()
        for partition in range(PARTITIONS):
            batch = encode_batch([(None, b"x", (), 0)] * 10)
            assert parse_header(batch).record_count == 10
            self.call(m.Produce(1, 5_000, ((self.topic, partition, len(batch)),)), batch)

    @property
    def home(self) -> NodeId:
        return self.cluster.leader(kept_in(GROUP, 4))

    def call(self, message: Any, payload: bytes = b"") -> Any:
        """Send a request to the coordinator, and return its reply."""
        reply = self.cluster.call(message, payload, self.client, member=self.home)
        assert reply is not None, f"no answer to {message}"
        return reply

    def wait(self, answers: list[Any]) -> Any:
        self.cluster.nodes[self.home].flush()
        for _ in range(300):
            self.cluster.run(0.01)
            if answers:
                return answers[0]
        raise AssertionError("no answer")

    def ask_join(
        self, member: str = "", instance: str = "", *, group: str = GROUP, takes_ids: bool = False
    ) -> list[Joined]:
        answers: list[Joined] = []
        request = Join(
            member, instance, "c", "/h", 5_000, 10_000, "consumer", (("range", encode_subscription(["t"])),), takes_ids
        )
        node = self.cluster.nodes[self.home]
        start(
            node,
            node.services.classic.join(self.client, group, request),
            answers.append,
            partial(Joined, member=member),
        )
        return answers

    def ask_sync(self, member: str, generation: int, shares: dict[str, list[int]]) -> list[Synced]:
        answers: list[Synced] = []
        given = {name: encode_assignment([("t", number) for number in numbers]) for name, numbers in shares.items()}
        request = Sync(member, "", generation, "consumer", "range", given)
        node = self.cluster.nodes[self.home]
        start(node, node.services.classic.sync(self.client, GROUP, request), answers.append, Synced)
        return answers

    def beat(self, member: str, generation: int) -> str:
        answers: list[int] = []
        node = self.cluster.nodes[self.home]
        start(node, node.services.classic.heartbeat(self.client, GROUP, (member, ""), generation), answers.append)
        return code(self.wait(answers))

    def stable(self) -> tuple[str, str, int]:
        """Form a group of two members that share the partitions. Return the leader, the follower and the generation."""
        answers = [self.ask_join(), self.ask_join()]
        first, second = self.wait(answers[0]), self.wait(answers[1])
        assert first.generation == second.generation, "both members joined the same generation"
        leader, other = (first, second) if first.leader == first.member else (second, first)
        shares = {leader.member: [0, 1], other.member: [2, 3]}
        waiting = self.ask_sync(other.member, first.generation, {})
        assert not self.wait(self.ask_sync(leader.member, first.generation, shares)).error
        assert not self.wait(waiting).error
        return leader.member, other.member, first.generation

    def assign_and_leave(self) -> None:
        """Have a member assign itself all partitions, and leave without waiting for them."""
        joined = self.wait(self.ask_join())
        self.ask_sync(joined.member, joined.generation, {joined.member: list(range(PARTITIONS))})
        self.cluster.run(0.1)
        answers: list[list[int]] = []
        node = self.cluster.nodes[self.home]
        start(node, node.services.classic.leave(self.client, GROUP, [(joined.member, "")]), answers.append)
        assert self.wait(answers) == [0]
        self.cluster.run(0.1)

    def commit(
        self, member: str, generation: int, partition: int, offset: int, metadata: str = "", epoch: int = -1,
        *, at: NodeId | None = None,
    ) -> str:  # fmt: skip
        answers: list[list[int]] = []
        node = self.cluster.nodes[at or self.home]
        entry = Entry(self.topic, partition, offset, epoch, metadata)
        who = Committer(GROUP, member, "", generation)
        start(node, node.services.classic_commits.commit(self.client, who, [entry], 3.0), answers.append)
        return code(self.wait(answers)[0])

    def fetch(self) -> dict[int, Found]:
        answers: list[Any] = []
        node = self.cluster.nodes[self.home]
        fetching = node.services.classic_commits.fetch(self.client, GROUP, None, 3.0)
        start(node, without_error(fetching), answers.append, lambda error: (error, {}))
        error, found = self.wait(answers)
        assert not error, code(error)
        return {partition: one for (_, partition), one in found.items()}

    def owners(self) -> dict[int, tuple[str, int]]:
        """Return the (member, generation) of each partition, asserting that all nodes agree."""
        self.cluster.run(0.05)  # followers learn of the last transfer after the response
        self.cluster.run(0.1)  # for the spare follower
        found = [
            {
                key.partition: (cursor.member, cursor.owner_epoch >> GENERATION_BITS)
                for group in node.groups
                for key, cursor in sorted(group.machine.cursors.of_group(GROUP))
            }
            for node in self.cluster.nodes.values()
        ]
        assert all(one == found[0] for one in found)
        return found[0]


@pytest.fixture
def world() -> ClassicFixture:
    return ClassicFixture()


def test_partitions_are_transferred_for_their_assignees(world: ClassicFixture) -> None:
    leader, other, generation = world.stable()
    assert world.owners() == {
        0: (leader, generation), 1: (leader, generation), 2: (other, generation), 3: (other, generation),
    }  # fmt: skip


def test_commit_keeps_its_metadata_and_may_move_backwards(world: ClassicFixture) -> None:
    leader, _, generation = world.stable()
    assert world.commit(leader, generation, 0, 7, "here", 3) == ""
    assert world.fetch() == {0: Found(7, 3, "here", False, is_committed=True)}
    assert world.commit(leader, generation, 0, 2) == ""
    assert world.fetch() == {0: Found(2, -1, "", False, is_committed=True)}
    assert world.commit(leader, generation, 0, 2, "x" * 5_000) == "metadata-too-large"


def test_member_may_commit_another_members_partition(world: ClassicFixture) -> None:
    leader, other, generation = world.stable()
    assert world.commit(other, generation, 0, 4) == ""
    assert world.commit(leader, generation, 0, 5) == ""
    assert world.fetch()[0].offset == 5


def test_commits_of_old_generations_and_unknown_members_are_refused(world: ClassicFixture) -> None:
    leader, _, generation = world.stable()
    assert world.commit(leader, generation - 1, 0, 1) == "generation-over"
    assert world.commit("nobody", generation, 0, 1) == "unknown-member"
    assert world.commit("", -1, 0, 1) == "unknown-member"
    assert world.fetch() == {}


def test_empty_group_accepts_commits_resets_and_deletion(world: ClassicFixture) -> None:
    assert world.commit("", -1, 0, 6, "m") == ""
    assert world.fetch() == {0: Found(6, -1, "m", False, is_committed=True)}
    leader, other, generation = world.stable()
    assert code(world.call(g.ResetGroup(GROUP, ((world.topic, 0, 1),))).error) == "group-not-empty"
    assert code(world.call(g.DeleteGroup(GROUP)).error) == "group-not-empty"
    described = world.call(g.DescribeGroup(GROUP))
    assert (described.kind, described.state, described.epoch) == ("classic", "stable", generation)
    assert {(one.member, one.topics) for one in described.members} == {(leader, ("t",)), (other, ("t",))}
    assert {(one.partition, one.member, one.end - max(one.offset, 0)) for one in described.cursors} == {
        (0, leader, 4), (1, leader, 10), (2, other, 10), (3, other, 10),
    }  # fmt: skip
    assert [one.kind for one in world.call(g.ListGroups()).groups] == ["classic"]
    world.cluster.run(6.0)  # both sessions expire
    assert world.call(g.DescribeGroup(GROUP)).state == "empty"
    assert world.call(g.ResetGroup(GROUP, ((world.topic, 0, 1),))).error == 0
    assert world.commit("", -1, 1, 3) == ""
    assert {number: one.offset for number, one in world.fetch().items()} == {0: 1, 1: 3}
    assert world.call(g.DeleteGroup(GROUP)).error == 0
    assert world.fetch() == {}
    assert world.call(g.ListGroups()).groups == ()


def test_a_name_belongs_to_one_kind_of_group_while_it_has_members(world: ClassicFixture) -> None:
    world.stable()
    native = g.GroupHeartbeat(GROUP, "n", 0, ("t",), session_ms=2_000)
    assert code(world.call(native).error) == "inconsistent-protocol"
    world.cluster.run(6.0)
    assert world.call(native).error == 0
    world.cluster.run(0.5)
    assert {member for member, _ in world.owners().values()} == {"n"}
    assert code(world.wait(world.ask_join()).error) == "inconsistent-protocol"
    assert world.commit("", -1, 0, 1) == "unknown-member"
    epochs = max(generation for _, generation in world.owners().values())
    world.cluster.run(4.0)
    _, _, generation = world.stable()
    assert generation > epochs, "the new generation fences the previous owners"
    assert all(one == generation for _, one in world.owners().values())


def test_topic_deleted_during_a_commit_is_reported(world: ClassicFixture) -> None:
    leader, _, generation = world.stable()
    other = TopicId(world.call(m.CreateTopic("other", 4)).topic.topic)
    world.cluster.elect_leaders()
    node = world.cluster.nodes[world.home]
    answers: list[list[int]] = []
    held = Entry(world.topic, 0, 1, -1, "")
    transferred = [Entry(other, number, 0, -1, "") for number in range(4)]
    node.client_request(world.client, 0, m.DeleteTopic("t"), memoryview(b""))
    who = Committer(GROUP, leader, "", generation)
    start(node, node.services.classic_commits.commit(world.client, who, [held, *transferred], 3.0), answers.append)
    assert [code(error) for error in world.wait(answers)] == ["unknown-topic", "", "", "", ""]


def test_group_changes_kind_only_after_all_replies(world: ClassicFixture) -> None:
    node = world.cluster.nodes[world.home]
    joined = world.ask_join()
    node.flush()
    for _ in range(100):
        world.cluster.run(0.01)
        coordinated = node.services.terms.begun(GROUP).classic[GROUP]
        if coordinated.busy:
            break
    assert coordinated.busy, "the record of the first generation is being written"
    assert coordinated.group.leave(next(iter(coordinated.group.members)), "", node.clock.now()) == 0
    native = g.GroupHeartbeat(GROUP, "n", 0, ("t",), session_ms=2_000)
    node.client_request(world.client, 9_999, native, memoryview(b""))
    world.wait(joined)
    assert code(world.client.answers[9_999].error) == "unsettled"
    assert world.call(native).error == 0


def test_empty_group_does_not_count_against_the_limit(world: ClassicFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.broker.consumers.coordinator.GROUPS_MAX", 2)
    names = [name for name in map(str, range(100)) if kept_in(name, 4) == kept_in(GROUP, 4)]
    for name in names[:2]:
        assert code(world.wait(world.ask_join(group=name, takes_ids=True)).error) == "member-id-required"
    assert code(world.wait(world.ask_join(group=names[2], takes_ids=True)).error) == "too-many-groups"
    world.cluster.run(6.0)  # none of the clients rejoins with its ID
    for name in names[2:4]:
        assert not world.wait(world.ask_join(group=name)).error
    assert code(world.wait(world.ask_join(group=names[4])).error) == "too-many-groups"


def test_members_continue_with_a_new_coordinator(world: ClassicFixture) -> None:
    leader, other, generation = world.stable()
    assert world.commit(leader, generation, 0, 4) == ""
    world.cluster.kill(world.home)
    world.cluster.run(1.0)
    world.cluster.elect_leaders()
    assert world.beat(leader, generation) == world.beat(other, generation) == ""
    assert world.commit(other, generation, 2, 5) == ""
    assert {number: one.offset for number, one in world.fetch().items()} == {0: 4, 2: 5}
    late = world.ask_join()
    assert world.beat(leader, generation) == "rebalancing"
    again = [world.ask_join(leader), world.ask_join(other)]
    assert {world.wait(one).generation for one in (late, *again)} == {generation + 1}


def test_deposed_coordinator_commits_nothing(world: ClassicFixture) -> None:
    leader, _, generation = world.stable()
    assert world.commit(leader, generation, 0, 4) == ""
    old = world.home
    for other in world.cluster.members:  # isolate the coordinator, which still believes that it leads
        if other != old:
            world.cluster.partition(old, other)
    answers: list[list[int]] = []
    commits = world.cluster.nodes[old].services.classic_commits
    commit = commits.commit(
        world.client, Committer(GROUP, leader, "", generation), [Entry(world.topic, 0, 9, -1, "")], 30.0
    )
    start(world.cluster.nodes[old], commit, answers.append)
    world.cluster.nodes[old].flush()
    node = next(number for number in world.cluster.members if number != old)
    for group in range(4):
        world.cluster.nodes[node].submit(GroupId(group), CommandKind.BARRIER, b"", lambda _: None, timeout_s=5.0)
    world.cluster.run(1.0)
    assert world.home != old
    assert world.beat(leader, generation) == ""
    world.cluster.run(6.0)  # both sessions expire at the new coordinator, and new members join
    new_leader, _, new_generation = world.stable()
    assert new_generation > generation
    for other in world.cluster.members:
        if other != old:
            world.cluster.heal(old, other)
    world.cluster.run(3.0)
    assert world.fetch()[0].offset == 4
    assert not answers or code(answers[0][0]) != ""
    assert world.owners()[0] == (new_leader, new_generation)


def test_deletion_waits_for_a_transfer_in_flight(world: ClassicFixture) -> None:
    world.fetch()  # starts the coordinator's term
    world.cluster.filter = lambda _from, _to, message: not isinstance(message, Forward)
    world.assign_and_leave()
    assert code(world.call(g.DeleteGroup(GROUP)).error) == "unsettled"
    world.cluster.filter = lambda *_: True
    world.cluster.run(3.0, 0.05)
    assert len(world.owners()) == PARTITIONS
    assert world.call(g.DeleteGroup(GROUP)).error == 0
    assert world.owners() == {}


def test_refused_transfer_is_not_retried_after_its_member_has_left(world: ClassicFixture) -> None:
    world.fetch()  # starts the coordinator's term
    overloaded = world.cluster.nodes[world.home].groups[(kept_in(GROUP, 4) + 1) % 4].proposals
    overloaded.pending_bytes += PENDING_BYTES_MAX
    world.assign_and_leave()
    assigned = world.owners()
    assert len(assigned) == PARTITIONS - 1
    overloaded.pending_bytes -= PENDING_BYTES_MAX
    world.cluster.run(0.5)
    assert world.owners() == assigned, "a retry could cross a deletion"
    assert world.call(g.DeleteGroup(GROUP)).error == 0
    assert world.owners() == {}
