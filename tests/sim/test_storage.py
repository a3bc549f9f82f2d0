"""Log storage on simulated nodes: retention, freeing of segments, and catch-up of lagging nodes."""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace

import pytest
from storage_scene import BUSY, GROUPS, Scene

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Position, Slot
from corgi.base.ports import SnapshotName
from corgi.base.records import encode_batch
from corgi.broker.paxos_groups.group import Group
from corgi.broker.recovery import snapshot_install as installs
from corgi.broker.recovery.snapshot_install import ASK_AGAIN_S, SnapshotInstaller
from corgi.broker.storage import segment_rewriting
from corgi.broker.storage.segment_rewriting import SegmentRewriter
from corgi.core.paxos.node_messages import AskSnapshot, SnapshotPart
from corgi.lab.sim.snapshots import SimSnapshots
from corgi.wire.messages import CreateTopic

pytestmark = pytest.mark.long


def test_idle_groups_do_not_pin_segments() -> None:
    """Idle groups pin no segment and lose no promise or vote. The checkers verify this after each restart."""
    scene = Scene()
    scene.write(1, 300, trim=True)
    scene.run(1.0)
    for node in scene.cluster.members:
        disk = scene.cluster.computers[node].disk
        assert min(disk.segments) > 3, "the first segments were freed after their live values were moved"
        assert len(disk.segments) <= 8
        assert len(disk.snapshots) == GROUPS
    assert scene.cluster.coverage["snapshots"] == 0, "counted when a process ends"
    for node in scene.cluster.members:
        scene.cluster.kill(node)
        scene.run(0.5)
        scene.cluster.start(node)
        scene.until(scene.equal)
    assert scene.cluster.coverage["snapshots_anchored"] > 0
    assert all(len(prints) == 1 for prints in scene.prints())
    assert scene.stored(1) == scene.stored(2) == scene.stored(3)
    assert scene.stored(1)[-1] == 300


def test_a_node_that_was_away_catches_up_by_snapshot() -> None:
    scene = Scene()
    scene.write(1, 50, trim=False)
    scene.cluster.kill(NodeId(3))
    scene.write(1, 300, trim=True)
    assert not any({2, 3} & set(scene.cluster.computers[NodeId(node)].disk.segments) for node in (1, 2))
    scene.cluster.start(NodeId(3))
    scene.until(scene.equal)
    assert scene.log(3).start > 0
    scene.until(lambda: not scene.missing(3))
    assert scene.stored(3) == scene.stored(1)
    assert all(len(prints) == 1 for prints in scene.prints())
    scene.write(2, 30, trim=True)
    scene.cluster.kill(NodeId(3))
    assert scene.cluster.coverage["snapshot_installs"] >= 1
    scene.cluster.start(NodeId(3))
    scene.until(scene.equal)
    assert scene.stored(3) == scene.stored(1)


def test_fetched_values_survive_a_restart() -> None:
    """The positions of fetched values must also survive when an idle group's snapshot is only renamed."""
    scene = Scene()
    scene.cluster.kill(NodeId(3))
    scene.write(1, 300, trim=True)
    scene.cluster.start(NodeId(3))
    scene.until(lambda: scene.missing(3) > 0)
    scene.until(lambda: not scene.missing(3))
    for batches in (0, 200):
        scene.write(2, batches, trim=True)
        scene.cluster.kill(NodeId(3))
        scene.run(0.2)
        scene.cluster.start(NodeId(3))
        scene.until(scene.equal)
        scene.run(1.0)
        assert scene.missing(3) == 0
        process = scene.cluster.process_of(NodeId(3))
        assert process is not None
        assert "repaired_values" not in process.node.counters, "nothing had to be fetched again"
    assert scene.stored(3) == scene.stored(1)


def test_refetched_segment_survives_a_restart() -> None:
    """The snapshot still has the old positions, and only the log records where the fetched values are.

    Regression: the values were fetched again after each restart, and were lost if the peers had lost their copies.
    """
    scene = Scene()
    scene.write(1, 200, trim=False)
    node = scene.cluster.process_of(NodeId(3)).node
    first = node.storage.snapshots.first_segment(BUSY)
    covered = node.values.covered[BUSY]
    positions = [node.groups[BUSY].slots.position(Slot(slot)) for slot in range(1, covered + 1)]
    old = [position // node.values.space.segment_bytes for position in positions if position >= 0]
    lost = min(segment for segment in old if segment < first)
    scene.cluster.kill(NodeId(3))
    del scene.cluster.computers[NodeId(3)].disk.segments[lost]
    scene.cluster.start(NodeId(3))
    scene.until(lambda: scene.cluster.process_of(NodeId(3)).node.counters.get("repaired_values", 0) > 5)
    for life in range(3):
        scene.run(1.0 if life else 0.05)
        scene.until(lambda: scene.equal() and not scene.missing(3))
        node = scene.cluster.process_of(NodeId(3)).node
        assert not node.storage.repairs.wanted
        assert ("repaired_values" in node.counters) == (life == 0), "nothing has to be fetched twice"
        scene.cluster.kill(NodeId(3))
        scene.run(0.2)
        scene.cluster.start(NodeId(3))
    scene.until(lambda: scene.equal() and not scene.missing(3))
    assert scene.stored(3) == scene.stored(1)


def test_backfill_resumes_after_a_crash() -> None:
    scene = Scene()
    scene.cluster.kill(NodeId(3))
    scene.write(1, 300, trim=True)
    scene.cluster.start(NodeId(3))
    scene.until(lambda: scene.missing(3) > 0)
    scene.cluster.kill(NodeId(3))
    scene.run(0.2)
    scene.cluster.start(NodeId(3))
    assert scene.log(3).count > 0, "the snapshot was durable before it took effect"
    scene.until(lambda: scene.equal() and not scene.missing(3))
    assert scene.stored(3) == scene.stored(1)


def test_a_wiped_node_gets_the_state_and_the_values() -> None:
    scene = Scene()
    scene.write(1, 200, trim=True)
    scene.cluster.kill(NodeId(2))
    scene.cluster.wipe(NodeId(2))
    scene.cluster.start(NodeId(2))
    scene.until(lambda: scene.equal() and not scene.missing(2))
    assert scene.stored(2) == scene.stored(1)


def test_far_behind_replica_gets_a_snapshot() -> None:
    """Peers still have all values, but the node would have to learn and apply each one before it could vote."""
    scene = Scene(far_slots=50)
    scene.write(1, 200, trim=False)
    scene.cluster.kill(NodeId(2))
    scene.cluster.wipe(NodeId(2))
    scene.cluster.start(NodeId(2))
    scene.until(scene.equal)
    counters = scene.cluster.process_of(NodeId(2)).node.counters
    assert counters["snapshot_installs"] == 1
    assert counters["learned_slots"] < 100
    scene.until(lambda: not scene.missing(2))
    assert scene.stored(2) == scene.stored(1) == list(range(1, 201))
    assert all(len(prints) == 1 for prints in scene.prints())


class _Parts:
    """Routes the snapshot parts for node 2 through ``come``, and counts its requests."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, come: Callable[[int, Callable[[], None]], None]) -> None:
        self.asked: Counter[int] = Counter()
        self.came = 0
        on_part, on_ask = SnapshotInstaller.on_part, SnapshotInstaller.on_ask

        def count(installs: SnapshotInstaller, sender: NodeId, message: AskSnapshot, group: Group) -> None:
            self.asked[message.offset] += 1
            on_ask(installs, sender, message, group)

        def take(installs: SnapshotInstaller, sender: NodeId, message: SnapshotPart, payload: memoryview) -> None:
            self.came += 1
            content = bytes(payload)
            come(self.came, lambda: on_part(installs, sender, message, memoryview(content)))

        monkeypatch.setattr(installs, "PART_BYTES", 512)
        monkeypatch.setattr(SnapshotInstaller, "on_ask", count)
        monkeypatch.setattr(SnapshotInstaller, "on_part", take)


def _wiped_and_far(scene: Scene) -> None:
    scene.write(1, 200, trim=False)
    scene.cluster.kill(NodeId(2))
    scene.cluster.wipe(NodeId(2))
    scene.cluster.start(NodeId(2))


def test_snapshot_chunks_may_be_lost_and_duplicated(monkeypatch: pytest.MonkeyPatch) -> None:
    def come(number: int, deliver: Callable[[], None]) -> None:
        for _ in range((0, 1, 1, 2, 1)[number % 5]):
            deliver()

    scene = Scene(far_slots=50)
    parts = _Parts(monkeypatch, come)
    _wiped_and_far(scene)
    scene.until(scene.equal, limit=60.0)
    assert scene.cluster.process_of(NodeId(2)).node.counters["snapshot_installs"] == 1
    assert parts.asked.total() == parts.came
    assert parts.asked.total() <= len(parts.asked) + parts.came / 5 + 1, "only lost parts are requested again"


def test_slow_chunks_are_not_requested_repeatedly(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part takes longer than the request timeout, and a repeated part queues up after the others."""
    scene = Scene(far_slots=50)
    free_at = 0.0

    def come(number: int, deliver: Callable[[], None]) -> None:
        nonlocal free_at
        free_at = max(free_at, scene.world.now) + 1.5 * ASK_AGAIN_S
        scene.world.at(free_at, scene.call, 2, deliver)

    parts = _Parts(monkeypatch, come)
    _wiped_and_far(scene)
    scene.until(scene.equal, limit=200.0)
    assert scene.cluster.process_of(NodeId(2)).node.counters["snapshot_installs"] == 1
    assert len(parts.asked) > 4
    assert max(parts.asked.values()) <= 3, parts.asked


def test_replica_learns_values_if_no_snapshot_is_available(monkeypatch: pytest.MonkeyPatch) -> None:
    def unreadable(
        self: SimSnapshots, name: SnapshotName, offset: int, length: int, done: Callable[[bytes | CorgiError], None]
    ) -> None:
        self._later(lambda: done(CorgiError("disk-failed", "the disk cannot be read here")))

    scene = Scene(far_slots=50)
    scene.write(1, 200, trim=False)
    scene.cluster.kill(NodeId(2))
    scene.cluster.wipe(NodeId(2))
    monkeypatch.setattr(SimSnapshots, "read", unreadable)
    scene.cluster.start(NodeId(2))
    scene.until(scene.equal, limit=60.0)
    assert "snapshot_installs" not in scene.cluster.process_of(NodeId(2)).node.counters
    assert scene.stored(2) == scene.stored(1)


def test_retention_bounds_the_disk() -> None:
    """Retention by size keeps the requested amount, and the disk holds little more."""
    scene = Scene(config={"retention_bytes": str(40 * 2048)})
    scene.write(1, 400, trim=False)
    scene.run(2.0)
    for node in (1, 2, 3):
        log = scene.log(node)
        assert 40 * 2048 - 2200 < log.bytes <= 40 * 2048
        assert log.end == 400
        disk = scene.cluster.computers[NodeId(node)].disk
        assert len(disk.segments) <= 8
    assert scene.stored(2)[-1] == 400


@pytest.mark.parametrize("batches", [70, 100])
def test_an_emptied_log_keeps_no_dead_segment(batches: int) -> None:
    scene = Scene(config={"retention_ms": "2000"})
    for node in scene.cluster.members:
        process = scene.cluster.process_of(node)
        assert process is not None
        process.node.options = replace(process.node.options, snapshot_segments=4)
    scene.write(1, batches, trim=False)
    scene.run(6.0)
    process = scene.cluster.process_of(NodeId(1))
    assert process is not None
    assert scene.log(1).count == 0
    assert min(process.node.wal.segments()) == process.node.wal.segment > 1


def test_retention_by_age_empties_a_quiet_partition() -> None:
    """Without writes, the leader's clock advances log time."""
    scene = Scene(config={"retention_ms": "4000"})
    scene.write(1, 20, trim=False)
    assert scene.log(1).count == 20
    scene.run(6.0)
    for node in (1, 2, 3):
        assert (scene.log(node).count, scene.log(node).start) == (0, 20)
    scene.write(2, 1, trim=False)
    assert scene.stored(2) == [21]


def create_lasting(scene: Scene) -> int:
    """Create a topic without retention in the busy Paxos group, and return its ID."""
    replies = scene.administer(1, CreateTopic("lasting", 1, {}, anchor=BUSY))
    scene.until(lambda: bool(replies))
    [(_, _, info)] = replies
    return info.topic


def test_small_values_are_moved_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    move = SegmentRewriter._move
    in_flight = []

    def counting(rewriter: SegmentRewriter, *place: int) -> None:
        move(rewriter, *place)
        in_flight.append(len(rewriter._in_flight))

    monkeypatch.setattr(SegmentRewriter, "_move", counting)
    monkeypatch.setattr(segment_rewriting, "IN_FLIGHT_VALUES", 3)
    scene = Scene(config={"retention_bytes": str(20 * 2048)})
    lasting = create_lasting(scene)
    for _ in range(12):
        scene.submit(1, BUSY, CommandKind.DATA, encode_data([(lasting, 0, encode_batch([(None, b"small", (), 1)]))]))
    scene.write(1, 150, trim=False)
    scene.until(lambda: all(min(one.disk.segments) > 2 for one in scene.cluster.computers.values()))
    assert max(in_flight) == 3


def test_sparse_segments_are_rewritten_and_survive_a_restart() -> None:
    """A few long-lived batches among many short-lived ones outlast freed segments, restarts and snapshot installs."""
    scene = Scene(config={"retention_bytes": str(20 * 2048)})
    lasting = create_lasting(scene)
    for number in range(12):
        batch = encode_batch([(None, b"lasting %d" % number, (), 1)])
        scene.submit(1, BUSY, CommandKind.DATA, encode_data([(lasting, 0, batch)]))
        scene.write(1, 40, trim=False)
    scene.run(3.0)
    for node in (1, 2, 3):
        disk = scene.cluster.computers[NodeId(node)].disk
        assert min(disk.segments) > 5
        assert len(disk.segments) <= 8
    for node in (3, 2, 1):
        scene.cluster.kill(NodeId(node))
        if node == 2:
            scene.cluster.wipe(NodeId(2))
        scene.run(0.3)
        scene.cluster.start(NodeId(node))
        scene.until(lambda: scene.equal() and not any(scene.missing(n) for n in (1, 2, 3)))
    assert scene.cluster.coverage["values_moved"] > 12
    for node in (1, 2, 3):
        log = scene.cluster.process_of(NodeId(node)).node.groups[BUSY].machine.partitions[lasting, 0]
        assert log.count == 12
        found = scene.read(node, log)
        assert [batch.partition(b"lasting ")[2].rstrip(b"\0") for batch in found] == [b"%d" % n for n in range(12)]


def dead_below_the_snapshot(scene: Scene, node: int) -> dict[Slot, Position]:
    """Return the busy group's unreferenced slots that a snapshot covers and that are still in the node's log."""
    held = scene.cluster.process_of(NodeId(node)).node
    slots = held.groups[BUSY].slots
    return {
        Slot(slot): slots.position(Slot(slot))
        for slot in range(1, held.values.covered[BUSY] + 1)
        if not slots.count(Slot(slot)) and held.values.space.holds(slots.position(Slot(slot)))
    }


def test_damaged_unreferenced_value_is_no_loss() -> None:
    """Regression: a damaged, unreferenced value below the snapshot was requested and reported as lost forever.

    It must not be requested, but must not appear to be present either: a lagging node waits for it or for a snapshot.
    """
    scene = Scene()
    scene.write(1, 30, trim=True)
    prefix = scene.cluster.process_of(NodeId(3)).node.groups[BUSY].replica.prefix
    scene.cluster.kill(NodeId(3))
    scene.write(1, 60, trim=True)
    dead = {node: dead_below_the_snapshot(scene, node) for node in (1, 2)}
    slot = max(set(dead[1]) & set(dead[2]))
    assert slot > prefix, "the third node has yet to learn it"
    for node in (1, 2):
        disk = scene.cluster.computers[NodeId(node)].disk
        segment, offset = divmod(dead[node][slot], disk.segment_bytes)
        disk.segments[segment][offset + 20] ^= 1
        values = scene.cluster.process_of(NodeId(node)).node.values
        values.tail.discard(BUSY, slot)
        scene.call(node, lambda values=values: values.read_here(BUSY, slot, lambda _: None))
    scene.run(0.5)
    for node in (1, 2):
        values = scene.cluster.process_of(NodeId(node)).node.values
        assert not values.is_local(BUSY, slot)
        assert scene.cluster.process_of(NodeId(node)).node.storage.repairs.wanted == 0
    scene.cluster.start(NodeId(3))
    scene.until(lambda: scene.equal() and not scene.missing(3))
    assert scene.stored(3) == scene.stored(1)
    assert scene.cluster.process_of(NodeId(3)).node.counters["snapshot_installs"] >= 1


@pytest.mark.parametrize("restarted", [False, True])
def test_vote_overtaken_by_a_snapshot_still_repairs_a_peer(restarted: bool) -> None:
    """Two nodes hold a value, one of them only as a vote.

    That node installs a snapshot, and the other node's copy is damaged before the values have been backfilled.
    """
    scene = Scene()
    one = scene.cluster.process_of(NodeId(1)).node
    scene.cluster.kill(NodeId(3))
    scene.write(1, 200, trim=True)
    scene.cluster.kill(NodeId(2))
    offer, one.storage.catch_up.absent = one.storage.catch_up.absent, lambda *_: None
    repairs = one.storage.repairs
    answers = repairs.on_read_slot, repairs.on_read_slots
    repairs.on_read_slot = repairs.on_read_slots = lambda *_: None
    scene.cluster.start(NodeId(3))
    scene.write(1, 100, trim=False)
    three = scene.cluster.process_of(NodeId(3)).node
    votes = three.groups[BUSY].replica.acceptor.votes
    voted = [slot for slot in votes if slot <= one.values.covered[BUSY] and one.groups[BUSY].slots.count(slot)]
    assert len(voted) > 10
    one.storage.catch_up.absent = offer
    scene.until(lambda: three.values.covered[BUSY] >= max(voted))
    lie = {vote.position // three.values.space.segment_bytes for vote in three.values.faulty[BUSY].values()}
    assert min(lie) >= three.storage.snapshots.first_segment(BUSY), "a restart finds them again"
    if restarted:
        scene.cluster.kill(NodeId(3))
        scene.run(0.2)
    for slot in voted[::3]:
        position = one.groups[BUSY].slots.position(slot)
        segment, offset = divmod(position, one.values.space.segment_bytes)
        scene.cluster.computers[NodeId(1)].disk.segments[segment][offset + 40] ^= 1
        one.values.tail.discard(BUSY, slot)
    repairs.on_read_slot, repairs.on_read_slots = answers
    if restarted:
        scene.cluster.start(NodeId(3))
    scene.until(
        lambda: scene.log(3).end == scene.log(1).end and not scene.missing(3) and not one.storage.repairs.wanted
    )
    assert scene.stored(1) == scene.stored(3)
    assert scene.stored(3)[-1] == 300
