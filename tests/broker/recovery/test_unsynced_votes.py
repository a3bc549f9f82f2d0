"""Recovery of memory groups: the ballots in which a node with a lost disk votes, and the return of an old disk."""

import pytest

from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.ports import Hole, LogRecord, RecordKind, SnapshotName
from corgi.broker.paxos_groups.group import Group
from corgi.core.paxos.node_messages import Heartbeat
from corgi.core.state.snapshots.snapshot import Capture
from memory_cluster import Cluster, event

pytestmark = pytest.mark.long

MEMORY = GroupId(1)


def cluster() -> tuple[Cluster, NodeId, NodeId, NodeId]:
    """Return three nodes with one durable and one memory group: the cluster, the memory group's leader, the others."""
    made = Cluster(nodes=3, groups=1, memory_groups=1, retention_interval_s=1e9)
    made.run(2.0)
    leader = made.leader(MEMORY)
    first, second = [node for node in made.members if node != leader]
    return made, leader, first, second


def put(made: Cluster, node: NodeId, value: bytes, seconds: float = 0.5) -> bool:
    """Submit a value and return whether it was acknowledged within ``seconds``."""
    outcomes = made.submit(node, event(value), MEMORY)
    made.nodes[node].flush()
    made.run(seconds)
    return [outcome.error for outcome in outcomes] == [0]


def replace_disk(made: Cluster, node: NodeId) -> None:
    made.incarnations[node] = b"new incarnation!"
    made.start(node, wiped=True, recovering=True)


def test_lossy_vote_avoids_ballots_below_a_possibly_lost_promise() -> None:
    """The leader was isolated. The value acknowledged since was only on the lost disk and on an unreachable node."""
    made, leader, other, lost = cluster()
    for node in (other, lost):
        made.partition(leader, node)
    assert put(made, other, b"acknowledged in a higher ballot", 2.0)
    late = made.submit(leader, event(b"proposed in the old ballot"), MEMORY)
    made.nodes[leader].flush()
    made.settle()
    made.kill(lost)
    away = made.nodes.pop(other)
    made.links = {pair for pair in made.links if other not in pair}
    made.cut = {(other, lost), (lost, other), (other, leader), (leader, other)}
    made.accepting.add(lost)
    replace_disk(made, lost)
    made.run(1.0)
    assert not late, "two values were chosen for one slot"
    made.nodes[other] = away
    made.cut.clear()
    made.links.clear()
    for one, two in ((leader, other), (other, lost), (leader, lost)):
        made.connect(one, two)
    made.run(5.0)
    assert len(made.prefixes(MEMORY)) == 1
    assert put(made, lost, b"and goes on")
    assert [outcome.error for outcome in late] == [0]
    assert len(made.prefixes(MEMORY)) == 1


@pytest.mark.parametrize("lost", [1, 2])
def test_members_with_lost_disks_continue_with_the_others(lost: int) -> None:
    """This also holds if no majority has kept its data."""
    made, leader, first, second = cluster()
    assert put(made, leader, b"before")
    replaced = (first, second)[:lost]
    for node in replaced:
        made.kill(node)
    made.accepting.update(made.members)
    for node in replaced:
        made.incarnations[node] = b"new incarnation%d" % node
        made.start(node, wiped=True, recovering=True)
    made.run(5.0)
    assert all(node.groups[MEMORY].replica.acceptor.voting for node in made.nodes.values())
    for node in replaced:
        (loss,) = made.nodes[node].recovery.identity.given_up
        assert "the disk was replaced" in loss
    assert put(made, first, b"after")
    assert len(made.prefixes(MEMORY)) == 1


def snapshot_of(made: Cluster, group: Group) -> dict[SnapshotName, bytes]:
    capture = Capture(group.machine)
    pieces = made.nodes[group.replica.me].storage.snapshots._pieces(group, capture, group.machine.level, None)
    content = b"".join(bytes(chunk) for piece in pieces if piece is not None for chunk in piece)
    capture.end()
    return {SnapshotName(group.id, group.machine.applied, 1): content}


def test_discarded_slots_are_not_applied_after_a_later_snapshot() -> None:
    """The log still records the abandoned slots as chosen, and their values are still readable."""
    made, one = Cluster(nodes=1, groups=1, memory_groups=1), NodeId(1)
    made.run(0.5)
    for number in range(8):
        assert put(made, one, b"before %d" % number)
    wal = made.wals[one]
    replica = made.nodes[one].groups[MEMORY].replica
    prefix = replica.prefix
    wal.append(LogRecord(RecordKind.PROMISE, MEMORY, replica.acceptor.promised, Slot(0), prefix))  # marks all chosen
    wal.sync()
    made.kill(one)

    lost = next(
        record for record in wal.durable if (record.kind, record.group, record.slot) == (RecordKind.ACCEPT, 1, 4)
    )
    wal.durable[wal.durable.index(lost)] = Hole(1, 4096, 8192, "nothing can be read", lazy=True)
    made.accepting.add(one)
    made.start(one)
    made.run(1.0)
    assert put(made, one, b"after")
    group = made.nodes[one].groups[MEMORY]
    assert 3 < group.machine.applied < prefix
    snapshot, digest = snapshot_of(made, group), group.machine.digest
    assert put(made, one, b"and one that the snapshot does not cover")
    expected = (group.machine.applied, group.machine.digest)
    made.kill(one)

    made.accepting.clear()
    machine = made.start(one, snapshots=snapshot).groups[MEMORY].machine
    assert (machine.applied, machine.digest) in (expected, (expected[0] - 1, digest))
    made.run(1.0)
    assert put(made, one, b"and goes on")


def values(made: Cluster, node: NodeId) -> list[bytes]:
    """Return the memory group's messages that this node has applied and still holds in memory."""
    group = made.nodes[node].groups[MEMORY]
    told = [bytes(group.values.in_memory(MEMORY, Slot(slot)) or b"") for slot in range(1, group.machine.applied + 1)]
    return [value[value.rindex(b"<") : value.rindex(b">")] for value in told if b">" in value]


@pytest.mark.parametrize(("longer", "crash"), [(False, False), (True, False), (True, True)])
def test_replaced_members_old_memory_group_state_is_discarded(longer: bool, crash: bool) -> None:
    """An old disk returns after the cluster, with a replacement disk, continued without data that only it has.

    With ``longer``, it has more slots than the others, which could make them mistake its data for slots that they
    missed.
    """
    made, a, b, c = cluster()
    made.partition(a, c)
    made.partition(b, c)
    known = made.nodes[c].groups[MEMORY].replica.prefix
    for number in range(12 if longer else 2):
        assert put(made, a, b"<old %d>" % number, 0.1)
    snapshot = snapshot_of(made, made.nodes[a].groups[MEMORY])
    for node in (a, b, c):
        made.kill(node)
    # Power loss: one node loses its unsynced records, another never had them, and the disk of the third fails.
    old, incarnation = list(made.wals[a].durable), made.incarnations[a]
    made.wals[b].durable = [
        record
        for record in made.wals[b].durable
        if isinstance(record, Hole) or record.group != MEMORY or max(record.slot, record.commit) <= known
    ]
    made.cut.clear()
    made.accepting.update((a, b, c))
    made.memory_lost.update({b: "loss at b", c: "loss at c"})
    made.start(b)
    made.start(c)
    replace_disk(made, a)
    made.run(5.0)
    assert put(made, b, b"<new>")
    told = values(made, b)
    assert told == [b"<new"]

    # The old disk is reinstalled with its remaining data.
    made.accepting.clear()
    made.memory_lost.clear()
    made.kill(a)
    made.incarnations[a], made.wals[a].durable = incarnation, old
    made.start(a, snapshots=snapshot)
    if crash:
        made.filter = lambda _sender, _to, message: type(message).__name__ != "Rejoined"
        made.run(1.0)
        assert made.nodes[a].recovery.identity.unsynced_votes.suspects
        made.filter = lambda *_: True
        made.kill(a)
        made.start(a, snapshots=snapshot)
    made.run(5.0)
    assert made.nodes[a].groups[MEMORY].replica.acceptor.voting
    assert put(made, a, b"<newer>")
    told.append(b"<newer")
    made.run(0.5)
    assert len(made.prefixes(MEMORY)) == 1
    assert values(made, a) == values(made, b) == values(made, c) == told

    # Later restarts find the old records, together with the old snapshot or a newer one.
    for found in (snapshot, {}, snapshot_of(made, made.nodes[a].groups[MEMORY]), {}):
        made.kill(a)
        made.start(a, snapshots=found)
        made.run(3.0)
        assert put(made, a, b"<again>")
        assert len(made.prefixes(MEMORY)) == 1
        assert made.nodes[a].groups[MEMORY].replica.acceptor.voting
        assert len(made.prefixes(0)) == 1


def test_disk_keeps_its_state_until_the_others_no_longer_need_it() -> None:
    """The peer that remembers a different disk may itself be running on an old disk."""
    made, a, b, c = cluster()
    for number in range(3):
        assert put(made, a, b"<old %d>" % number)
    made.run(0.5)
    made.kill(a)
    made.kill(c)
    made.nodes[b].recovery.identity.peer_disks.of[c].incarnation = b"another one"
    made.start(c)
    made.run(2.0)
    assert not made.nodes[c].groups[MEMORY].replica.acceptor.voting
    assert len(values(made, c)) == 2
    assert all(lead.prefix == 0 for lead in last_beat(made, c).leads if lead.group == MEMORY)
    made.start(a)
    made.run(3.0)
    assert made.nodes[c].groups[MEMORY].replica.acceptor.voting
    assert put(made, c, b"<new>")
    assert len(made.prefixes(MEMORY)) == 1
    assert len(values(made, c)) == 4


def last_beat(made: Cluster, node: NodeId) -> Heartbeat:
    return next(
        message for sender, _, message in reversed(made.log) if sender == node and isinstance(message, Heartbeat)
    )


def test_another_node_leads_memory_groups_while_their_leader_is_in_doubt() -> None:
    _, two, _ = members = [NodeId(number) for number in (1, 2, 3)]
    made = Cluster(nodes=3, groups=1, memory_groups=1)
    made.run(2.0)
    assert made.leader(MEMORY) == two
    assert put(made, two, b"before")
    made.kill(two)
    made.memory_lost[two] = "a loss of power"
    made.start(two)
    made.run(2.0)
    assert put(made, two, b"behind")
    assert [made.nodes[node].recovery.identity.unsynced_votes.bars for node in members] == [False] * 3
    made.run(6.0)
    assert made.leader(MEMORY) == two, "it has recovered, and the interim leader has handed over"


@pytest.mark.parametrize("lost", [(1, 2, 3), (1, 3)])
def test_wrong_clock_does_not_move_log_time_after_an_accepted_loss(
    lost: tuple[int, ...],
) -> None:
    one, two, three = (NodeId(number) for number in (1, 2, 3))
    made = Cluster(nodes=3, groups=1, memory_groups=1, wrong_ms={two: 60_000})
    made.run(2.0)
    assert put(made, one, b"before")
    for node in map(NodeId, lost):
        made.kill(node)
        made.memory_lost[node] = "a loss of power"
        made.accepting.add(node)
    for node in map(NodeId, lost):
        made.start(node)
    made.run(3.0)
    assert put(made, three, b"behind")
    for node in made.nodes.values():
        assert node.groups[MEMORY].machine.log_time_ms <= made.clock.wall_ms()


def test_a_trusted_member_whose_disk_lacks_the_group_takes_part_once_the_loss_is_accepted() -> None:
    """The group moved to the node after its old disk was copied, and only its durable groups have recovered since."""
    made, leader, other, lacking = cluster()
    assert put(made, leader, b"before")
    for node in made.members:
        made.kill(node)
        made.memory_lost[node] = "power loss"
    made.accepting.update(made.members)
    for node in (leader, other):
        made.start(node)
    made.cut = {(lacking, leader), (lacking, other), (leader, lacking), (other, lacking)}
    restarted = made.start(lacking)
    restarted.local_groups.set_absent(restarted.groups[MEMORY], absent=True)
    for node in (leader, other):
        made.heal(lacking, node)
    made.run(5.0)
    assert all(node.groups[MEMORY].replica.acceptor.voting for node in made.nodes.values())
    assert put(made, lacking, b"after")
    assert len(made.prefixes(MEMORY)) == 1


def test_a_leader_does_not_reuse_the_ballot_of_its_lost_disk_after_its_durable_groups_have_recovered() -> None:
    made, leader, *others = cluster()
    assert put(made, leader, b"before")
    used = made.nodes[leader].groups[MEMORY].replica.ballot
    made.kill(leader)
    for node in others:
        made.kill(node)
        made.memory_lost[node] = "power loss"
    for node in others:
        made.start(node)
    replace_disk(made, leader)
    made.run(3.0)
    assert made.nodes[leader].recovery.identity.voting
    assert made.nodes[leader].recovery.identity.recovers(MEMORY)
    made.accepting.update(made.members)
    made.kill(leader)
    acceptor = made.start(leader).groups[MEMORY].replica.acceptor
    made.run(1.0)
    assert acceptor.lossy
    assert not acceptor.takes(used)
    for node in others:
        made.kill(node)
        made.start(node)
    made.run(5.0)
    assert put(made, leader, b"after")


def test_a_group_resumes_when_its_silent_member_is_removed_after_the_loss_was_accepted(monkeypatch) -> None:
    made, leader, other, gone = cluster()
    for node in made.members:
        made.kill(node)
        made.memory_lost[node] = "power loss"
    made.accepting.update(made.members)
    for node in (leader, other):
        made.start(node)
    assert not put(made, leader, b"stalled", 3.0)
    monkeypatch.setattr("corgi.core.state.metadata.nodes.View.is_removed", lambda _view, node: node == gone)
    made.run(5.0)
    assert put(made, leader, b"after")
