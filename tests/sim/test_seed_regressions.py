"""Bugs found by seeds, as small tests. Unlike a seed, they keep their meaning when the simulator changes."""

from dataclasses import replace
from random import Random
from types import SimpleNamespace
from typing import Any, ClassVar

import msgspec
import pytest

from corgi.base.cluster.command import Buffer, CommandKind, encode_command, encode_value
from corgi.base.cluster.replica_sets import ReplicaSet
from corgi.base.ids import Ballot, GroupId, NodeId, Position, Slot, make_ballot, make_origin, next_boot, origin_boot
from corgi.base.limits import IDLE_PAUSE_S
from corgi.base.ports import Hole, LogRecord, RecordKind
from corgi.broker.node.node import Node
from corgi.broker.options import NodeOptions
from corgi.broker.paxos_groups.known_sets import KnownSets
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.recovery.identity import Identity
from corgi.broker.recovery.node_records import NodeRecord
from corgi.broker.recovery.peer_disks import PeerDisks
from corgi.broker.recovery.unsynced_votes import A_HOLE
from corgi.broker.recovery.witness import Witness
from corgi.core.log.record import NO_GROUP
from corgi.core.paxos.leader import Candidate
from corgi.core.paxos.messages import (
    Accept,
    Accepted,
    Commit,
    Handover,
    LeaderLives,
    Learned,
    Promise,
    Recall,
    Remembered,
)
from corgi.core.paxos.node_messages import Heartbeat, Lead
from corgi.core.paxos.quorum import Members
from corgi.core.paxos.replica import Replica
from corgi.lab.sim.cluster import Cluster, ClusterOptions
from corgi.lab.sim.world import SimClock, World
from idle_links import IdleLinks

ME, LEADER, OTHER = NodeId(1), NodeId(2), NodeId(3)
G = GroupId(0)
OLD, NEW = make_ballot(1, LEADER), make_ballot(2, OTHER)
CHOSEN, REJECTED, EPOCH = (encode_value(number, []) for number in (1, 2, 3))


class Host(IdleLinks):
    """A stub node around one replica. It records the replica's requests and trusts every peer."""

    def __init__(self) -> None:
        self.records: list[LogRecord] = []
        self.sent: list[Any] = []
        self.spares: set[NodeId] = set()
        self.active: set[GroupId] = set()
        self.hedges: dict[GroupId, float] = {}
        self.spared_bytes = 1000
        self.values: dict[Slot, Buffer] = {}

    def now(self) -> float:
        return 1.0

    def persist(self, record: LogRecord) -> None:
        self.records.append(record)

    def send(self, peer: NodeId, message: Any, payload: Buffer = b"") -> None:
        self.sent.append(message)

    send_accept = send

    def chosen(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        self.values[slot] = value

    def may_lead(self, group: GroupId) -> bool:
        return True

    def may_copy(self) -> bool:
        return True

    def may_learn(self, value: Buffer) -> bool:
        return True

    def jitter(self) -> float:
        return 0.5

    def round_s(self) -> float:
        return 0.0

    def epoch_value(self, group: GroupId, ballot: Ballot) -> bytes:
        return EPOCH

    def in_memory(self, group: GroupId, slot: Slot) -> Buffer | None:
        return self.values.get(slot)

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: None


@pytest.fixture
def host() -> Host:
    return Host()


@pytest.fixture
def replica(host: Host) -> Replica:
    return Replica(G, ME, Members((ME, LEADER, OTHER)), host)


def test_segment_claims_only_a_prefix_stored_before_it(replica: Replica, host: Host) -> None:
    replica.on_accept(LEADER, Accept(G, OLD, Slot(1), Slot(0)), CHOSEN)
    replica.on_accept(LEADER, Accept(G, OLD, Slot(2), Slot(1)), CHOSEN)
    assert replica.prefix == 1
    assert replica.state_record().slot == 0, "neither vote has a position in the log yet"
    for record in host.records:
        replica.durable(record)
    assert replica.state_record().slot == 1, "the second vote records that the first slot is chosen"


def test_acceptor_never_votes_against_a_chosen_value(replica: Replica, host: Host) -> None:
    """An isolated leader proposes in a slot that a higher ballot has since chosen without this node."""
    replica.learner.choose(Slot(1), CHOSEN)
    replica.on_accept(LEADER, Accept(G, OLD, Slot(1), Slot(0)), REJECTED)
    assert host.records == []
    assert not [message for message in host.sent if isinstance(message, Accepted)]
    replica.on_accept(OTHER, Accept(G, NEW, Slot(1), Slot(0)), CHOSEN)
    assert [record.slot for record in host.records] == [1], "a vote for the chosen value is allowed"


def test_leader_steps_down_on_learning_another_value(replica: Replica, host: Host) -> None:
    """Its commit index would make followers choose the values that they accepted in its ballot."""
    replica.on_handover(LEADER, Handover(G, Ballot(0)))
    ballot = replica.acceptor.promised
    replica.durable(host.records.pop())
    replica.on_promise(LEADER, Promise(G, ballot, Slot(0), ()), memoryview(b""))
    assert replica.tenure is not None
    replica.proposer.propose(REJECTED)
    assert replica.tenure.next_slot == 3
    host.sent.clear()
    learned = Learned(G, Slot(1), (len(EPOCH), len(CHOSEN)), Slot(2))
    replica.on_learned(OTHER, learned, memoryview(EPOCH + CHOSEN))
    replica.proposer.send_commit()
    assert replica.prefix == 2
    assert replica.tenure is None
    assert not [message for message in host.sent if isinstance(message, Commit)]


def test_live_leaders_ballot_overrides_a_dead_higher_one(replica: Replica, host: Host) -> None:
    """Regression: forwards named the higher ballot of a dead leader, and the live leader refused them forever."""
    replica.on_heartbeat_entry(OTHER, NEW, Slot(0), lives=True)
    assert (replica.leader, replica.ballot) == (OTHER, NEW)
    replica.prepare_fresh_ballot()
    replica.peer_lost(OTHER)
    replica.proposer.candidate = Candidate(make_ballot(3, ME), Slot(1), replica.members, forced=False, now=1.0)
    replica.on_leader_lives(LEADER, LeaderLives(G, make_ballot(3, ME), OLD, Slot(0)))
    assert (replica.leader, replica.ballot) == (LEADER, OLD)


@pytest.mark.parametrize("lives", [True, False])
def test_leader_steps_down_on_a_higher_ballot(replica: Replica, host: Host, lives: bool) -> None:
    """Followers of the higher ballot would refuse its Accepts, but without writes it would never find out."""
    replica.on_handover(LEADER, Handover(G, Ballot(0)))
    replica.durable(host.records.pop())
    replica.on_promise(LEADER, Promise(G, replica.acceptor.promised, Slot(0), ()), memoryview(b""))
    assert replica.tenure is not None
    higher = make_ballot(9, OTHER)
    replica.on_heartbeat_entry(LEADER, higher, Slot(0), lives=lives)
    assert replica.tenure is None
    assert (replica.takeover.at is None) == lives, "it prepares again unless that leader is alive"
    if lives:
        assert (replica.leader, replica.view.relay) == (OTHER, LEADER)


def test_leader_continues_after_learning_its_own_proposal(replica: Replica, host: Host) -> None:
    """Later slots may already have a majority, and no further message would trigger their commit."""
    replica.on_handover(LEADER, Handover(G, Ballot(0)))
    ballot = replica.acceptor.promised
    replica.durable(host.records.pop())
    replica.on_promise(LEADER, Promise(G, ballot, Slot(0), ((Slot(1), OLD, len(CHOSEN)),)), memoryview(CHOSEN))
    for record in host.records:
        replica.durable(record)
    replica.on_accepted(OTHER, Accepted(G, ballot, Slot(2)))
    assert replica.prefix == 0, "the first slot lacks a vote"
    replica.on_learned(OTHER, Learned(G, Slot(1), (len(CHOSEN),), Slot(1)), memoryview(CHOSEN))
    assert replica.prefix == 2
    assert replica.leading


class Clock:
    def __init__(self) -> None:
        self.time = 10.0

    def now(self) -> float:
        return self.time

    def wall_ms(self) -> int:
        return 1_000_000


def told(detector: FailureDetector, peer: NodeId, ballot: Ballot = OLD) -> None:
    detector.connected(peer)
    detector.on_heartbeat(peer, Heartbeat(1, 0, 1_000_000, 0, (Lead(G, ballot, Slot(0), 1),)))


def test_heartbeat_with_a_lower_ballot_ends_the_leadership() -> None:
    clock = Clock()
    detector = FailureDetector(ME, (ME, LEADER, OTHER), 0.15, clock)
    higher = make_ballot(9, LEADER)
    told(detector, LEADER)
    assert detector.leader_age_ms(G, higher, self_leads=False, heard_at=clock.time) >= 0, "it may just have won"
    assert detector.leader_age_ms(G, higher, self_leads=False, heard_at=clock.time - 1.0) == -1
    assert detector.leader_age_ms(G, higher, self_leads=False, heard_at=float("-inf")) == -1


class LoneNode:
    """A stub of the node as an Identity sees it during log recovery."""

    options = NodeOptions(ME, bytes(16), bytes(16), 1, (ME, LEADER, OTHER), groups=1)
    local_groups = SimpleNamespace(here=(), absent=set())
    snapshots = SimpleNamespace(void_before=(0, 0))
    groups: tuple[Any, ...] = ()

    def __getattr__(self, name: str) -> Any:
        return lambda *_, **__: None


def identity_of(ctx: Any) -> Identity:
    """Build an Identity on a stub context, for a node that has no snapshots."""
    stub: Any = LoneNode()
    return Identity(ctx, stub, stub.snapshots, KnownSets(ctx), stub.local_groups, PeerDisks(ctx), stub, stub, stub)


def test_last_node_record_decides_whether_it_is_in_doubt() -> None:
    identity = identity_of(LoneNode())
    for doubt in (True, False):
        body = msgspec.msgpack.encode(NodeRecord(0, bytes(16), recovering=doubt))
        identity.recover(LogRecord(RecordKind.NODE, NO_GROUP, Ballot(0), Slot(0), Slot(0), body))
    identity.start()
    assert identity.state == "asking"


def test_repeated_identity_query_reports_the_disk_at_startup() -> None:
    """Values learned since the start extend its log, which would make an old disk look up to date."""
    node = LoneNode()
    sent: list[Recall] = []
    node.network = SimpleNamespace(send=lambda _peer, message: sent.append(message))  # type: ignore[attr-defined]
    node.durable_to = 100  # type: ignore[attr-defined]
    identity = identity_of(node)
    identity.start()
    identity.peer_connected(LEADER)
    node.durable_to = 500  # type: ignore[attr-defined]
    identity.peer_connected(LEADER)
    assert [message.durable_to for message in sent] == [100, 100]


@pytest.mark.parametrize("doubtful", [(ME,), (ME, LEADER), (ME, LEADER, OTHER)])
def test_leader_in_doubt_recovers_through_its_own_ballot(doubtful: tuple[NodeId, ...]) -> None:
    """This also holds if the others formed a majority without it: they follow it, so there is no other ballot."""
    members, nonce, epoch = Members((ME, LEADER, OTHER)), 77, Slot(5)
    candidate = Candidate(make_ballot(3, ME), epoch, members, forced=False, now=0.0)
    candidate.own_promise(ME, Slot(4), {}, lossy=nonce)
    for node in (LEADER, OTHER):
        told = Promise(GroupId(0), candidate.ballot, Slot(4), (), lossy=88 if node in doubtful else 0)
        candidate.on_promise(node, told, memoryview(b""))
    assert candidate.has_quorum()
    tenure = candidate.won(epoch)
    tenure.epoch_slot = epoch
    acceptor = SimpleNamespace(voting=False, lazy=True, lossy=nonce, promised=candidate.ballot)
    replica = SimpleNamespace(acceptor=acceptor, tenure=tenure, prefix=epoch, members=members, me=ME)
    node = LoneNode()
    node.options = replace(node.options, groups=0, memory_groups=1, memory_lost="x", accept_lost_memory=True)
    node.meta = SimpleNamespace(nodes=SimpleNamespace(view=SimpleNamespace(is_removed=lambda _: False)))
    node.wal = SimpleNamespace(append=lambda _: None)  # type: ignore[attr-defined]
    node.random = SimpleNamespace(getrandbits=lambda _: nonce)  # type: ignore[attr-defined]
    first = {
        "founders": members.nodes,
        "newest_set": ReplicaSet(),
        "machine": SimpleNamespace(replica_set=ReplicaSet()),
    }
    node.groups = (SimpleNamespace(id=GroupId(0), replica=replica, is_absent=False, **first),)
    identity = identity_of(node)
    identity.state = "voting"
    identity.unsynced_votes.doubt("the computer lost its power")
    assert identity.recovers(GroupId(0))
    identity.on_remembered(LEADER, Remembered(True, "", (Ballot(0),)))
    assert not identity.recovers(GroupId(0))
    assert acceptor.voting


BEGUN, REPEATED, ENDED, HOLE, NAMED = "begun", "repeated", "ended", "hole", "named"


@pytest.mark.parametrize(
    ("log", "doubted"),
    [
        ([HOLE, BEGUN, ENDED], False),
        ([HOLE, BEGUN, REPEATED, ENDED], False),
        ([HOLE, BEGUN, HOLE, ENDED], True),
        ([HOLE, BEGUN, HOLE, REPEATED, ENDED], True),  # repeated at the start of a segment
        ([HOLE, BEGUN, HOLE, BEGUN, ENDED], False),
        ([HOLE, BEGUN, ENDED, HOLE], True),
        ([HOLE, ENDED], True),
        ([BEGUN, ENDED], False),
        ([BEGUN], True),
    ],
)
def test_recovery_covers_only_holes_before_its_start(log: list[str], doubted: bool) -> None:
    """A group votes as soon as it has recovered, so a hole before the end of the whole recovery can hide votes."""
    identity = identity_of(LoneNode())
    for what in log:
        if what is HOLE:
            identity.recover_hole(Hole(1, 4096, 8192, "nothing can be read"))
            continue
        told = NodeRecord(0, bytes(16), recovering=what is not ENDED, repeated=what is REPEATED)
        body = msgspec.msgpack.encode(told)
        identity.recover(LogRecord(RecordKind.NODE, NO_GROUP, Ballot(0), Slot(0), Slot(0), body))
    assert bool(identity._doubted) == doubted


class MemoryNode(LoneNode):
    """A stub node with one durable group and one memory group, after a power loss named "the loss"."""

    options = replace(LoneNode.options, memory_groups=1, memory_lost="the loss")

    def __init__(self) -> None:
        self.groups = (_Member(), _Member())


class _Member:
    class replica:  # noqa: N801
        class learner:  # noqa: N801
            recover_hole = staticmethod(lambda alone=False: None)

        class acceptor:  # noqa: N801
            lazy = False


@pytest.mark.parametrize("lazy", [True, False])
@pytest.mark.parametrize(
    ("log", "doubted", "settled"),
    [
        ([HOLE, BEGUN, ENDED], False, False),
        ([HOLE, BEGUN, REPEATED, ENDED], False, False),
        ([HOLE, BEGUN, HOLE, ENDED], True, False),
        ([HOLE, BEGUN, HOLE, REPEATED, ENDED], True, False),
        ([HOLE, BEGUN, HOLE, BEGUN, ENDED], False, False),
        ([HOLE, BEGUN, ENDED, HOLE], True, False),
        ([HOLE, ENDED], True, False),
        ([BEGUN], True, False),
        ([BEGUN, NAMED], False, True),
        ([NAMED, BEGUN], True, True),
        ([BEGUN, NAMED, HOLE], True, True),
        ([], False, False),
    ],
)
def test_a_lazy_hole_puts_memory_groups_in_doubt_until_they_have_recovered(
    log: list[str], doubted: bool, settled: bool, lazy: bool
) -> None:
    """Only memory groups are affected. A power loss is not in the log, so only a recovery that names it resolves it."""
    identity = identity_of(MemoryNode())
    for what in log:
        if what is HOLE:
            identity.recover_hole(Hole(1, 4096, 8192, "nothing can be read", lazy=lazy))
            continue
        name = "the loss" if what is NAMED else A_HOLE
        told = NodeRecord(0, bytes(16), recovering=what in (BEGUN, REPEATED), repeated=what is REPEATED, memory=name)
        body = msgspec.msgpack.encode(told)
        identity.recover(LogRecord(RecordKind.NODE, NO_GROUP, Ballot(0), Slot(0), Slot(0), body))
    assert bool(identity.unsynced_votes.reason) == doubted
    assert identity.unsynced_votes._recovered == settled
    assert bool(identity._doubted) == (HOLE in log and not lazy)


def test_restarted_node_still_rejects_a_peers_old_disk() -> None:
    """Regression: the same old disk came back twice, and the peer that could detect it had restarted in between."""
    appended: list[LogRecord] = []
    answers: list[Remembered] = []

    class Node:
        options, local_groups = LoneNode.options, LoneNode.local_groups

        class wal:  # noqa: N801
            append = staticmethod(appended.append)

        class network:  # noqa: N801
            @staticmethod
            def send(_: NodeId, message: Remembered) -> None:
                answers.append(message)

        clock = Clock()
        groups = ()
        incarnations: ClassVar[dict[NodeId, bytes]] = {}

    def life() -> Identity:
        identity = identity_of(Node())
        for record in appended:
            identity.recover(record)
        return identity

    def asked(identity: Identity, durable_to: int) -> bool:
        Witness(identity._ctx, Node.local_groups, identity).on_recall(
            LEADER, Recall(b"disk", ((G, OLD, Slot(1)),), durable_to)
        )
        return answers[-1].trusted

    first = life()
    assert asked(first, 100)
    first.peer_disks.on_heartbeat(LEADER, 5_000)
    first.peer_disks.on_heartbeat(LEADER, 6_000)
    assert len(appended) == 2, "the peer's identity, and one mark per second"
    assert not asked(life(), 4_000)
    assert asked(life(), 5_500), "newer than the mark, so it cannot be detected"


def test_resumed_process_writes_its_pending_records() -> None:
    """Regression: the disk finished during the pause, and the simulator waited for an append that never came.

    The window was full, so the node had nothing more to append.
    """
    world = World(1)
    cluster = Cluster(world, ClusterOptions(nodes=1))
    cluster.start(ME)
    world.run(0.5)
    process = cluster.process_of(ME)
    assert process is not None
    journal = process.wal.journal
    assert journal is not None
    mark = msgspec.msgpack.encode(NodeRecord(0, bytes(16)))
    for _ in range(2):  # the first is being written, the second waits
        process.wal.append(LogRecord(RecordKind.NODE, NO_GROUP, Ballot(0), Slot(0), Slot(0), mark))
        process.wal.turn_ended()
    assert journal.pending
    cluster.pause(ME)
    world.run(1.0)
    assert journal.pending
    cluster.resume(ME)
    world.run(1.5)
    assert not journal.pending


def lone_node(boot: int, chance: int = 1) -> Node:
    """Return a node with stub ports, whose messages go nowhere."""
    world = World(chance)
    options = NodeOptions(node=ME, cluster=bytes(16), incarnation=bytes(16), boot=boot, members=(ME, LEADER), groups=1)
    ports = LoneNode()
    return Node(options, SimClock(world), world.stream("node"), ports, ports)  # type: ignore[arg-type]


def of_earlier_life(boot: int) -> bytes:
    """Return a value that contains a command from the given boot of this node."""
    return encode_value(1, [encode_command(CommandKind.BARRIER, make_origin(ME, boot), 1, 1, b"")])


def test_two_wiped_disks_get_different_boot_numbers() -> None:
    """Regression: a second wiped disk reused command IDs of the first, so a delete was confirmed but not executed."""
    lives = [lone_node(100, chance) for chance in (1, 2)]
    for node in lives:
        node.start()
        node.groups[G].replica.host.chosen(G, Slot(1), of_earlier_life(900))
    first, second = (origin_boot(node.origin) for node in lives)
    assert first != second
    assert min(first, second) > 900


@pytest.mark.parametrize(("seen", "goes_on_above"), [(100, True), (101, True), (99, False)])
def test_reused_boot_number_is_replaced(seen: int, goes_on_above: bool) -> None:
    node = lone_node(100)
    node.recover(LogRecord(RecordKind.LEARNED, G, Ballot(0), Slot(1), Slot(0), of_earlier_life(seen)))
    node.start()
    assert node.groups[0].machine.applied == 1
    assert (origin_boot(node.origin) > max(seen, 100)) == goes_on_above


def test_a_boot_number_is_above_the_last_one_and_above_those_of_a_lost_disk() -> None:
    assert next_boot(0, 1_700_000_000_000, Random(1)) == 1_700_000_000_000
    assert next_boot(1_700_000_000_005, 1_700_000_000_000, Random(1)) > 1_700_000_000_005


def test_restarts_with_a_slow_clock_get_different_boot_numbers() -> None:
    """Regression: the second start acknowledged a batch with the offset of one that the first start had stored.

    The acknowledged batch was lost.
    """
    world = World(1)
    cluster = Cluster(world, ClusterOptions(nodes=1))
    computer = cluster.computers[ME]
    cluster.start(ME)
    computer.clock.jump(-60_000)
    world.run(0.1)
    image = cluster.image(ME)
    boots = [computer.boot]
    for _ in range(2):
        cluster.kill(ME)
        cluster.put_back(ME, image)
        cluster.start(ME)
        boots.append(computer.boot)
        world.run(world.now + 0.1)
    assert len(set(boots)) == 3
    assert min(boots) == boots[0]


@pytest.mark.parametrize("deaf", [True, False])
def test_partly_isolated_leader_is_replaced(deaf: bool) -> None:
    """The leader is partitioned in one direction.

    Either it receives nothing while its heartbeats still report the age of its last majority, or the reverse. Another
    node takes over after 400 ms plus the delay of idle nodes, without waiting for the partition to heal.
    """
    world = World(1)
    cluster = Cluster(world, ClusterOptions(nodes=3, groups=1))
    cluster.start_all()
    world.run(2.0)

    def leaders() -> set[NodeId]:
        processes = [cluster.process_of(node) for node in cluster.members]
        return {p.id for p in processes if p is not None and p.node.groups[G].replica.leading}

    (leader,) = leaders()
    for other in cluster.members:
        if other != leader:
            cluster.network.block(*((other, leader) if deaf else (leader, other)))
    world.run(2.4 + 2 * IDLE_PAUSE_S)  # the leader notices after one pause, and reports it after another
    assert leaders() - {leader}


@pytest.mark.parametrize("kind", [RecordKind.STORE, RecordKind.LEARNED])
def test_moved_value_positions_reach_the_next_snapshot(kind: RecordKind) -> None:
    """Regression: an idle group kept a snapshot with outdated value positions.

    After a restart, the node found the new positions of moved values in the log. It then reused the old snapshot for a
    scan that began after those records.
    """
    node = lone_node(boot=1)
    node.values.space.segment_bytes = 64 * 1024
    node.values.begin_from(GroupId(0), Slot(9), [])
    node.values.covered[GroupId(0)] = node.groups[0].replica.learner.prefix = Slot(9)
    node.groups[0].slots.put(Slot(3), Position(4096), 5)
    node.groups[0].slots.hold(Slot(3), 1)
    record = LogRecord(kind, GroupId(0), Ballot(0), Slot(3), Slot(0), b"value")
    record.position = Position(70_000)
    assert not node.storage.snapshots._moved[0]
    node.recover(record)
    assert node.groups[0].slots.position(Slot(3)) == 70_000
    assert node.storage.snapshots._moved[0], "the next snapshot is rewritten"
