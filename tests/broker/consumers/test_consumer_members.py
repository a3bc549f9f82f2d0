"""Kafka's consumer protocol on three in-memory nodes, with members that behave like Kafka's clients.

A member reports its partitions only after it has acquired or released one, and its subscription only when it joins.
Responses may be lost. In every case, no partition has two holders, and a new holder resumes from the checkpoint.
"""

import random
from typing import Any

import pytest
from consumer_fixture import GROUP, PARTITIONS, ConsumerFixture, Member

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import BY_NUMBER
from corgi.base.ids import NodeId, Offset
from corgi.base.records import encode_batch
from corgi.broker.consumers.classic.commits import Committer, Entry
from corgi.broker.consumers.classic.member import Join, Joined
from corgi.broker.consumers.consumer_members import (
    INTERVAL_MS,
    JOINS,
    LEAVES,
    PAUSES,
    SESSION_MS,
    ConsumerHeartbeat,
    ConsumerHeartbeatResult,
)
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.wire import group_messages as g
from corgi.wire.messages import AlterTopic
from coroutines import start, without_error
from effort import cases
from fake_connection import Connection

pytestmark = pytest.mark.long

FENCED = ("unknown-member", "member-epoch-over")


def code(error: int) -> str:
    return BY_NUMBER[error].code if error else ""


class Asking(Connection):
    """A Kafka-protocol connection, which sends requests to the node like any other client."""

    def __init__(self, world: ConsumerFixture, node: NodeId) -> None:
        super().__init__()
        self.world = world
        self.node = node
        self.waiting: dict[int, Any] = {}
        self.asked: Any = None

    def reply(self, correlation: int, response: Any, payload: Any = ()) -> None:
        self.waiting.pop(correlation)(response)

    def ask(self, message: Any, then: Any) -> None:
        self.asked = message
        correlation = self.next_correlation()
        self.waiting[correlation] = then
        self.world.cluster.nodes[self.node].client_request(self, correlation, message, memoryview(b""))  # type: ignore[arg-type]


class KafkaMember:
    """A Kafka consumer. ``held`` maps each partition to its next offset. While ``busy``, it releases nothing."""

    def __init__(self, world: ConsumerFixture, name: str, instance: str | None = None) -> None:
        self.world = world
        self.name = name
        self.instance = instance
        self.topics = ("t",)
        self.busy = False
        self.epoch = JOINS
        self.held: dict[int, int] = {}
        self.target: frozenset[int] | None = None  # assigned, but not yet applied
        self.changed = False  # whether `held` has changed since the last report
        self.error = ""
        self.heard_at = world.cluster.clock.time
        self.connections: dict[NodeId, Asking] = {}

    # client requests

    def beat(self, epoch: int | None = None, *, lost: bool = False) -> None:
        """Send a heartbeat to the coordinator and apply the response. If ``lost`` is set, drop the response."""
        epoch = self.epoch if epoch is None else epoch
        joins = epoch == JOINS
        owned = [(self.world.topic, partition) for partition in self.held] if joins or self.changed else None
        beat = ConsumerHeartbeat(
            self.name,
            epoch,
            self.instance,
            60_000 if joins else -1,
            self.topics if joins else None,
            owned,
            "client",
            "host",
        )
        told = self._at_coordinator(lambda node, done: self._heartbeat(node, beat, done))
        if told is None or lost or epoch < JOINS:
            return
        self.heard_at = self.world.cluster.clock.time
        if owned is not None:
            self.changed = False
        self.error = code(told.error)
        if self.error in FENCED:
            self.epoch, self.held, self.target, self.changed = JOINS, {}, None, False
        if self.error:
            self.changed = True  # the next heartbeat carries a full report
            return
        assert 0 < told.interval_ms <= INTERVAL_MS
        self.epoch = told.epoch
        if told.assignment is not None:
            self.target = frozenset(partition for _, partition, _ in told.assignment)
        self.work()

    def work(self) -> None:
        """Commit and release the revoked partitions, then acquire the new ones."""
        if self.target is None or (self.busy and self.held.keys() - self.target):
            return
        for partition in self.held.keys() - self.target:
            self.commit(partition)
            del self.held[partition]
            self.changed = True
        for partition in sorted(self.target - self.held.keys()):
            self.held[partition] = self.committed(partition)
            self.changed = True
        self.target = None

    def commit(self, partition: int, epoch: int | None = None, *, in_transaction: bool = False) -> str:
        who = Committer(GROUP, self.name, self.instance or "", self.epoch if epoch is None else epoch, in_transaction)
        entry = Entry(self.world.topic, partition, max(self.held.get(partition, 0), 0), -1, "")

        def commit(number: NodeId, done: Any) -> None:
            node = self.world.cluster.nodes[number]
            start(node, node.services.classic_commits.commit(self._connection(number), who, [entry], 2.0), done)

        errors = self._at_coordinator(commit)
        return code(errors[0]) if errors else "timeout"

    def committed(self, partition: int) -> int:
        """Return the committed offset, or -1 if there is none or no coordinator responds."""
        unit = self.world.topic, partition

        def fetch(number: NodeId, done: Any) -> None:
            node = self.world.cluster.nodes[number]
            commits = node.services.classic_commits
            fetching = commits.fetch(self._connection(number), GROUP, [unit], 2.0, self.name, self.epoch)
            start(node, without_error(fetching), done, lambda error: (error, {}))

        told = self._at_coordinator(fetch)
        return told[1][unit].offset if told and unit in told[1] else -1

    def _heartbeat(self, node: NodeId, beat: ConsumerHeartbeat, done: Any) -> None:
        connection = self._connection(node)
        coordinator = self.world.cluster.nodes[node]

        async def ask(message: Any) -> Any:
            reply = Future()
            connection.ask(message, reply.resolve)
            return await reply

        heartbeat = coordinator.services.consumer_members.heartbeat(connection, GROUP, beat, ask)
        start(coordinator, heartbeat, done, ConsumerHeartbeatResult)

    def _connection(self, node: NodeId) -> Any:
        return self.connections.setdefault(node, Asking(self.world, node))

    def _at_coordinator(self, ask: Any) -> Any:
        """Try each node, and return the first response that is not a "not-leader" error."""
        for node in sorted(self.world.cluster.nodes):
            answers: list[Any] = []
            ask(node, answers.append)
            for _ in range(200):
                self.world.cluster.nodes[node].flush()
                self.world.cluster.run(0.01)
                if answers:
                    break
            if answers and _error(answers[0]) != "not-leader":
                return answers[0]
        return None


def _error(answer: Any) -> str:
    if isinstance(answer, ConsumerHeartbeatResult):
        return code(answer.error)
    return code(answer[0])


def rounds(count: int, *members: KafkaMember | Member) -> None:
    for _ in range(count):
        for member in members:
            member.beat()
            check(*members)


def check(*members: KafkaMember | Member) -> None:
    held = [partition for member in members for partition in member.held]
    assert len(held) == len(set(held)), f"in two hands: {[(member.name, sorted(member.held)) for member in members]}"


def vanish(member: KafkaMember | Member) -> None:
    """Close the member's connections, as if its process were killed."""
    for node, connection in member.connections.items():
        connection.closed = True
        if node in member.world.cluster.nodes:
            member.world.cluster.nodes[node].client_closed(connection)  # type: ignore[arg-type]


def even(*members: KafkaMember | Member) -> bool:
    held = sorted(partition for member in members for partition in member.held)
    return held == list(range(PARTITIONS)) and len({len(member.held) for member in members}) == 1


def a_world() -> ConsumerFixture:
    """Return a world with records in every partition, because a checkpoint must be within the log."""
    world = ConsumerFixture()
    batch = encode_batch([(None, b"x", (), 0)] * 100)
    for partition in range(PARTITIONS):
        answered: list[Any] = []
        places = (CommandKind.DATA, encode_data([(world.topic, partition, batch)]), answered.append)
        group = world.cluster.nodes[world.any()].groups[0].machine.topics.group_of(world.topic, partition)  # type: ignore[union-attr]
        world.cluster.nodes[world.any()].submit(group, *places, timeout_s=5.0, fence=Unfenced.REQUEST)
        world.cluster.run(0.2)
        assert not answered[0].error
    return world


@pytest.fixture
def world() -> ConsumerFixture:
    return a_world()


def test_partitions_move_after_their_owner_releases_them(world: ConsumerFixture) -> None:
    one, two = KafkaMember(world, "one"), KafkaMember(world, "two")
    rounds(2, one)
    assert len(one.held) == PARTITIONS
    one.busy = True
    rounds(4, two, one)
    assert not two.held
    one.held = dict.fromkeys(one.held, 0)
    assert {one.commit(partition) for partition in one.held} == {""}, "it can commit until it releases them"
    one.busy = False
    one.work()
    rounds(2, one, two)
    assert even(one, two)
    assert set(two.held.values()) == {0}, "the next holder resumes from that commit"
    assert {one.commit(partition) for partition in two.held} == {"unknown-member"}


def test_unchanged_heartbeat_names_no_partition(world: ConsumerFixture) -> None:
    """The cost of such a heartbeat is therefore independent of the group's size."""
    one = KafkaMember(world, "one")
    rounds(4, one)
    connection = one.connections[world.cluster.leader(world.home)]
    assert connection.asked.owned is None
    assert one.target is None


def test_members_of_both_protocols_share_a_group(world: ConsumerFixture) -> None:
    kafka, native = KafkaMember(world, "kafka"), Member(world, "native")
    rounds(5, kafka, native)
    assert even(kafka, native)
    assert not [partition for partition in kafka.held if kafka.commit(partition)]
    assert not [partition for partition in native.held if native.commit(partition)]


def test_coordinator_failover_moves_nothing(world: ConsumerFixture) -> None:
    one, two = KafkaMember(world, "one"), KafkaMember(world, "two")
    rounds(5, one, two)
    before, held = world.owners(), (set(one.held), set(two.held))
    world.cluster.kill(world.cluster.leader(world.home))
    world.cluster.run(0.5)
    assert not [partition for partition in one.held if one.commit(partition)], "even before its first heartbeat there"
    rounds(4, one, two)
    assert (one.error, two.error) == ("", "")
    assert (world.owners(), (set(one.held), set(two.held))) == (before, held)


@pytest.mark.parametrize("event", ["join", "failover"])
def test_earlier_epoch_commits_for_a_kept_partition(world: ConsumerFixture, event: str) -> None:
    """A transaction names the epoch in which its consumer polled, and cannot retry with a later one."""
    one = KafkaMember(world, "one")
    rounds(3, one)
    polled = one.epoch
    if event == "join":
        rounds(5, KafkaMember(world, "two"), one)
    else:
        world.cluster.kill(world.cluster.leader(world.home))
        world.cluster.run(0.5)
        rounds(4, one)
    assert one.epoch > polled
    assert {one.commit(partition, polled) for partition in one.held} == {""}


@pytest.mark.parametrize("rejoins", [False, True])
def test_earlier_epoch_cannot_commit_for_a_regained_partition(world: ConsumerFixture, rejoins: bool) -> None:
    """Clients keep their member id when they join again."""
    one, two = KafkaMember(world, "one"), KafkaMember(world, "two")
    rounds(3, one)
    polled = one.epoch
    if rejoins:
        one.beat(LEAVES)
        rounds(3, two)
        one = KafkaMember(world, "one")
    else:
        rounds(5, two, one)
    two.beat(LEAVES)
    rounds(4, one)
    assert len(one.held) == PARTITIONS
    assert {one.commit(partition, polled) for partition in two.held} == {"member-epoch-over"}


def test_transaction_waits_for_the_first_heartbeat_after_a_failover(world: ConsumerFixture) -> None:
    """Only the heartbeat tells the new coordinator which epochs are stale."""
    one, two = KafkaMember(world, "one"), KafkaMember(world, "two")
    rounds(3, one)
    stale = one.epoch
    rounds(5, two, one)
    two.beat(LEAVES)
    rounds(4, one)
    regained, current = min(two.held), one.epoch
    world.cluster.kill(world.cluster.leader(world.home))
    world.cluster.run(0.5)
    assert one.commit(regained) == ""
    assert one.commit(regained, stale, in_transaction=True) == "unsettled"
    one.beat()
    assert one.commit(regained, stale, in_transaction=True) == "member-epoch-over"
    assert one.commit(regained, current, in_transaction=True) == ""


def finish_ahead(world: ConsumerFixture, native: Member, ranges: g.Ranges) -> None:
    entry = g.CommitEntry(world.topic, 0, 0, native.held[0].owner_epoch, -1, Offset(3), ranges)
    assert not any(world.call(world.any(), g.Commit(GROUP, native.name, 2_000, (entry,))).entries)


@pytest.mark.parametrize("is_classic", [False, True])
def test_kafka_consumer_cannot_succeed_a_member_that_finished_ahead(world: ConsumerFixture, is_classic: bool) -> None:
    def refusal() -> str:
        kafka = KafkaMember(world, "kafka")
        if is_classic:
            return code(kafka._at_coordinator(lambda node, done: _join(world, node, done)).error)
        for _ in range(3):
            kafka.beat()
            if kafka.error:
                assert 0 not in kafka.held
                return kafka.error
        assert kafka.held[0] == 3
        return ""

    for ranges, expected in ((((4, 10),), "inconsistent-protocol"), ((), "")):
        native = Member(world, f"native-{len(ranges)}")
        rounds(3, native)
        finish_ahead(world, native, ranges)
        vanish(native)
        world.cluster.run(5.0)
        assert refusal() == expected


@pytest.mark.parametrize("kafka_is_first", [False, True])
def test_kafka_consumers_do_not_mix_with_members_out_of_order(world: ConsumerFixture, kafka_is_first: bool) -> None:
    native, kafka = Member(world, "native", out_of_order=True), KafkaMember(world, "kafka")
    first, second = (kafka, native) if kafka_is_first else (native, kafka)
    rounds(3, first)
    rounds(3, second, first)
    assert (len(first.held), second.error) == (PARTITIONS, "inconsistent-protocol")
    vanish(first)
    second.beat()
    assert second.error == "unsettled"
    world.cluster.run(5.0)
    rounds(3, second)
    assert len(second.held) == PARTITIONS


def test_reset_reaches_active_members(world: ConsumerFixture) -> None:
    one = KafkaMember(world, "one")
    rounds(3, one)
    one.held = dict.fromkeys(one.held, 0)
    reply = world.call(world.cluster.leader(world.home), g.ResetGroup(GROUP, ((world.topic, 2, 0),)))  # type: ignore[arg-type]
    assert reply.error == 0
    one.held[2] = 0
    assert one.commit(2) == "unknown-member", "a stale commit does not undo the reset"
    one.held[2] = 77  # its position before the reset
    rounds(4, one)
    assert one.held[2] == 0
    assert one.commit(2) == ""


def reset_and_fail_over(world: ConsumerFixture, partition: int) -> None:
    request = g.ResetGroup(GROUP, ((world.topic, partition, 0),))  # type: ignore[arg-type]
    assert world.call(world.cluster.leader(world.home), request).error == 0
    world.cluster.run(0.5)
    world.cluster.kill(world.cluster.leader(world.home))
    world.cluster.run(0.5)


@pytest.mark.parametrize("reports", [False, True])
def test_reset_survives_a_coordinator_failover(world: ConsumerFixture, reports: bool) -> None:
    one = KafkaMember(world, "one")
    rounds(3, one)
    one.held[2] = 77
    reset_and_fail_over(world, 2)
    one.changed = reports
    rounds(5, one)
    assert one.held[2] == 0


@pytest.mark.parametrize("reports", [False, True])
def test_reset_partition_waits_for_its_holder_after_a_failover(world: ConsumerFixture, reports: bool) -> None:
    one, two = KafkaMember(world, "one"), KafkaMember(world, "two")
    rounds(3, one)
    one.busy = True
    rounds(2, one, two)
    assert one.target is not None
    partition = min(one.held.keys() - one.target)
    reset_and_fail_over(world, partition)
    one.changed = reports
    rounds(4, one, two)
    assert (partition in one.held, partition in two.held) == (True, False)
    one.busy = False
    one.work()
    rounds(5, one, two)
    assert even(one, two)


def test_static_member_continues_after_a_restart(world: ConsumerFixture) -> None:
    old, other = KafkaMember(world, "old", "i"), KafkaMember(world, "other")
    rounds(5, old, other)
    held = set(old.held)
    double = KafkaMember(world, "double", "i")
    double.beat()
    assert double.error == "instance-fenced"
    old.beat(PAUSES)
    rounds(2, other)
    assert not held & set(other.held), "the partitions are reserved for the instance's next process"
    heir = KafkaMember(world, "heir", "i")
    rounds(3, heir, other)
    assert set(heir.held) == held


def test_static_member_returns_to_a_topic_that_has_grown(world: ConsumerFixture) -> None:
    old, other = KafkaMember(world, "old", "i"), KafkaMember(world, "other")
    rounds(5, old, other)
    old.beat(PAUSES)
    assert not world.call(world.any(), AlterTopic("t", partitions=PARTITIONS + 2)).error
    rounds(2, other)
    successor = KafkaMember(world, "successor", "i")
    rounds(5, successor, other)
    assert sorted([*successor.held, *other.held]) == list(range(PARTITIONS + 2))
    assert len(successor.held) == len(other.held)


def test_static_member_returns_with_another_subscription(world: ConsumerFixture) -> None:
    world.cluster.create_topic("refunds", 1, run_s=0.5)
    old, other = KafkaMember(world, "old", "i"), KafkaMember(world, "other")
    rounds(5, old, other)
    old.beat(PAUSES)
    successor = KafkaMember(world, "successor", "i")
    successor.topics = ("refunds",)
    for _ in range(5):
        successor.beat()
        other.beat()
    assert (len(successor.held), len(other.held)) == (1, PARTITIONS)


def test_kinds_do_not_mix_but_an_empty_group_may_change_its_kind(world: ConsumerFixture) -> None:
    new = KafkaMember(world, "new")
    rounds(2, new)
    classic = new._at_coordinator(lambda node, done: _join(world, node, done))
    assert code(classic.error) == "inconsistent-protocol"
    new.beat(LEAVES)
    world.cluster.run(0.1)
    classic = new._at_coordinator(lambda node, done: _join(world, node, done))
    assert code(classic.error) == ""
    late = KafkaMember(world, "late")
    late.beat()
    assert late.error == "inconsistent-protocol"


def test_static_member_waits_for_static_classic_members(world: ConsumerFixture) -> None:
    """They do not leave when they stop, and "inconsistent-protocol" would end their successors."""
    new, dynamic = KafkaMember(world, "new", "i"), KafkaMember(world, "dynamic")
    assert not new._at_coordinator(lambda node, done: _join(world, node, done, "i")).error
    new.beat()
    dynamic.beat()
    assert (new.error, dynamic.error) == ("unsettled", "inconsistent-protocol")
    world.cluster.run(7.0)
    rounds(3, new)
    assert len(new.held) == PARTITIONS


def test_classic_member_waits_for_stopped_static_members(world: ConsumerFixture) -> None:
    old = KafkaMember(world, "old", "i")
    rounds(2, old)

    def join() -> str:
        return code(old._at_coordinator(lambda node, done: _join(world, node, done, "i")).error)

    assert join() == "inconsistent-protocol"
    old.beat(PAUSES)
    assert join() == "unsettled"
    world.cluster.run(SESSION_MS / 1000 + 1)
    assert join() == ""


def _join(world: ConsumerFixture, node: NodeId, done: Any, instance: str = "") -> None:
    request = Join("", instance, "client", "host", 6_000, 6_000, "consumer", (("range", b""),), takes_ids=False)
    coordinator = world.cluster.nodes[node]
    joining = coordinator.services.classic.join(Asking(world, node), GROUP, request)
    start(coordinator, joining, done, lambda error: Joined(error, ""))


@pytest.mark.parametrize("seed", range(cases(4)))
def test_no_partition_ever_has_two_owners(seed: int) -> None:
    """About half of the members are native ones. A committed offset is never lost."""
    world, chance = a_world(), random.Random(seed)
    members: list[KafkaMember | Member] = [KafkaMember(world, f"{seed}-0")]
    committed = dict.fromkeys(range(PARTITIONS), -1)
    killed: NodeId | None = None
    gone: set[str] = set()
    for turn in range(1, 60):
        what = chance.random()
        if what < 0.1 and len(members) < 4:
            members.append((KafkaMember, Member)[turn % 2](world, f"{seed}-{turn}"))
        elif what < 0.15 and len(members) > 1:
            leaving = members.pop(chance.randrange(len(members)))
            gone.add(leaving.name)
            if isinstance(leaving, KafkaMember) and chance.random() < 0.5:
                leaving.beat(LEAVES)
            else:
                vanish(leaving)
        elif what < 0.2 and killed is None:
            killed = world.cluster.leader(world.home)
            world.cluster.kill(killed)
            world.cluster.run(0.5)
        elif what < 0.3 and killed is not None:
            world.cluster.start(killed)
            killed = None
            world.cluster.run(0.5)
        member = chance.choice(members)
        member.busy = chance.random() < 0.3
        if isinstance(member, KafkaMember):
            member.beat(lost=chance.random() < 0.2)
            for partition, offset in member.held.items():
                assert offset >= committed[partition], "the holder resumes from the checkpoint"
                member.held[partition] = offset + 1
                if not member.commit(partition):
                    committed[partition] = offset + 1
        for other in members:  # no session may expire
            if isinstance(other, Member) or world.cluster.clock.time > other.heard_at + SESSION_MS / 3000:
                other.beat()
        check(*members)
    kafka = [member for member in members if isinstance(member, KafkaMember)]
    for _ in range(12):
        for member in members:
            member.busy = False
        for one in kafka:
            one.changed = True  # without a report, the coordinator would wait for the rebalance timeout
        world.cluster.run(0.4)
        rounds(1, *members)
    held = {partition for member in members for partition in member.held}
    late = {partition for partition, (owner, _) in world.owners().items() if owner in gone}
    assert held | late == set(range(PARTITIONS)), "a member killed along with the coordinator expires after 45 s"
    assert not [partition for member in kafka for partition in member.held if member.commit(partition)]
