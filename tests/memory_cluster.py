"""The cluster harness of the broker's tests: FIFO links, virtual time, and disks that sync at once or on demand."""

import random
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from corgi.base import levels
from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Position, Slot, TopicId
from corgi.base.levels import Level
from corgi.base.limits import CLOCK_HOLD_S, RISE_AFTER_S
from corgi.base.ports import Hole, LogRecord, RecordKind, SnapshotName
from corgi.base.records import Record, encode_batch, read_batch
from corgi.broker.node.node import Node
from corgi.broker.options import NodeOptions
from corgi.broker.service.fence import Unfenced
from corgi.core.paxos.catalog import PEER_VERSION
from corgi.core.paxos.node_messages import Heartbeat
from corgi.core.state.metadata.producer_names import key_of
from corgi.core.state.outcomes import Outcome
from corgi.lab.sim.disk import read_each
from corgi.lab.sim.rounds import messages_in
from corgi.wire.messages import CreateTopic
from fake_connection import Connection

REPLY_WAIT_S = 5.0


class TestClock:
    __test__ = False

    def __init__(self) -> None:
        self.time = 100.0
        self.offset_ms = 0

    def now(self) -> float:
        return self.time

    def wall_ms(self) -> int:
        return int(self.time * 1000) + 1_700_000_000_000 + self.offset_ms


class WrongClock(TestClock):
    """A node's clock that runs at the shared rate, with its wall time offset by ``wrong_ms``."""

    def __init__(self, clock: TestClock, wrong_ms: int) -> None:
        self._clock = clock
        self._wrong_ms = wrong_ms

    def now(self) -> float:
        return self._clock.now()

    def wall_ms(self) -> int:
        return self._clock.wall_ms() + self._wrong_ms


class MemoryWal:
    """An in-memory write-ahead log. Setting ``held`` suspends syncing."""

    def __init__(self) -> None:
        self.node: Node | None = None
        self.waiting: list[LogRecord] = []
        self.durable: list[LogRecord | Hole] = []
        self.bytes: dict[int, bytes] = {}
        self.held = False
        self.reads: deque[tuple[int, int, Callable[[bytes | CorgiError], None]]] = deque()
        self._position = 0

    def append(self, record: LogRecord) -> None:
        self.waiting.append(record)

    def read(self, position: Position, length: int, done: Callable[[bytes | CorgiError], None]) -> None:
        self.reads.append((position, length, done))

    def read_cached(self, position: Position, length: int) -> bytes | None:
        return None

    def read_many(
        self, places: Sequence[tuple[Position, int]], done: Callable[[list[bytes | CorgiError]], None]
    ) -> None:
        read_each(self.read, places, done)

    def repair(self, position: Position, payload: bytes, done: Callable[[CorgiError | None], None]) -> None:
        named = self.bytes.get(position) == payload  # nothing is corrupt here, so the stored bytes are the reference
        done(None if named else CorgiError("record-damaged"))

    def unsynced_age(self) -> float:
        return 0.0

    def sync_totals(self) -> tuple[int, float]:
        return 0, 0.0

    segment_bytes = 2**40
    segment = 0
    unused_bytes = 2**40

    @property
    def synced_position(self) -> Position:
        return Position(self._position)

    def segments(self) -> list[int]:
        return []

    def free(self, segments: Sequence[int]) -> None:
        raise AssertionError("nothing is freed without snapshots")

    def end_segment(self) -> None:
        raise AssertionError("nothing is rewritten without snapshots")

    def sync(self) -> bool:
        if self.held or not self.waiting:
            return False
        records, self.waiting = self.waiting, []
        for record in records:
            record.payload = bytes(record.payload)
            record.position = Position(self._position)
            self.bytes[self._position] = record.payload
            self._position += len(record.payload) + 1
        self.durable.extend(records)
        assert self.node is not None
        self.node.log_synced(records)
        return True


class Link:
    def __init__(self, cluster: Cluster, me: NodeId) -> None:
        self.cluster = cluster
        self.me = me

    def send(self, peer: NodeId, message: Any, payload: Buffer = b"") -> None:
        self.cluster.post(self.me, peer, message, bytes(payload))

    def is_reading(self, peer: NodeId) -> bool:
        return True

    def beat(self, peer: NodeId, message: Any) -> None:
        self.cluster.post(self.me, peer, message, b"")

    def bytes_queued(self, peer: NodeId) -> int:
        return 0

    def bytes_received(self, peer: NodeId) -> int:
        return 0


class Cluster:
    """A cluster of in-memory nodes.

    ``cut`` holds the (sender, receiver) pairs whose messages are dropped. ``dead`` nodes neither run nor receive.
    """

    def __init__(
        self,
        nodes: int = 3,
        groups: int = 2,
        seed: int = 1,
        memory_groups: int = 0,
        wrong_ms: Mapping[NodeId, int] | None = None,
        versions: Mapping[NodeId, int] | None = None,
        rise_after_s: float = RISE_AFTER_S,
        founders: int = 0,
        retention_interval_s: float = 1.0,
        level: Level | None = None,
    ) -> None:
        """Start the nodes. Messages that tests store in `__events` are kept for at most ``retention_interval_s``."""
        self.clock = TestClock()
        self.clock_hold_s = CLOCK_HOLD_S
        self.wrong_ms = wrong_ms or {}
        self.versions = dict(versions or {})  # the versions that nodes on an older release present to their peers
        self.levels: dict[NodeId, tuple[Level, frozenset[NodeId]]] = {}  # the feature level in each data folder
        self.first_level = level or levels.SERVED  # in a data folder that has recorded no other
        self.rise_after_s = rise_after_s
        self.members = tuple(NodeId(n) for n in range(1, nodes + 1))
        self.founders = self.members[:founders]
        self.retention_interval_s = retention_interval_s
        self.group_count = groups
        self.memory_groups = memory_groups
        self.accepting: set[NodeId] = set()  # nodes started with accept_lost_memory
        self.accept_lost_votes = False
        self.warm_up_s = 0.0
        self.memory_lost: dict[NodeId, str] = {}  # the power loss recorded in each data folder
        self.random = random.Random(seed)
        self.nodes: dict[NodeId, Node] = {}
        self.wals: dict[NodeId, MemoryWal] = {}
        self.boots: dict[NodeId, int] = dict.fromkeys(self.members, 0)
        self.incarnations = {n: bytes([n]) * 16 for n in self.members}
        self.cut: set[tuple[NodeId, NodeId]] = set()
        self.links: set[tuple[NodeId, NodeId]] = set()
        self.posted: deque[tuple[NodeId, NodeId, Any, bytes]] = deque()
        self.log: list[tuple[NodeId, NodeId, Any]] = []
        self.filter: Callable[[NodeId, NodeId, Any], bool] = lambda *_: True
        for member in self.members:
            self.start(member)

    def post(self, sender: NodeId, to: NodeId, message: Any, payload: bytes) -> None:
        if (sender, to) in self.links and (sender, to) not in self.cut:
            self.posted.append((sender, to, message, payload))

    def start(
        self,
        member: NodeId,
        *,
        wiped: bool = False,
        recovering: bool = False,
        snapshots: Mapping[SnapshotName, bytes] | None = None,
    ) -> Node:
        old = [] if wiped or member not in self.wals else self.wals[member].durable
        wal = MemoryWal()
        self.boots[member] += 1
        options = NodeOptions(
            node=member,
            cluster=b"c" * 16,
            incarnation=self.incarnations[member],
            boot=self.boots[member],
            members=self.members,
            founders=self.founders,
            addresses={node: (f"node-{node}", 1) for node in self.members},
            retention_interval_s=self.retention_interval_s,
            groups=self.group_count,
            recovering=recovering,
            memory_groups=self.memory_groups,
            level=self.levels.get(member, (self.first_level, ()))[0],
            gone=tuple(self.levels.get(member, (self.first_level, ()))[1]),
            rise_after_s=self.rise_after_s,
            clock_hold_s=self.clock_hold_s,
            memory_lost=self.memory_lost.get(member, ""),
            accept_lost_memory=member in self.accepting,
            accept_lost_votes=self.accept_lost_votes,
            warm_up_s=self.warm_up_s,
        )
        clock = WrongClock(self.clock, self.wrong_ms[member]) if member in self.wrong_ms else self.clock
        node = Node(options, clock, random.Random(self.random.random()), wal, Link(self, member))
        wal.node = node
        node.membership.levels.note = lambda level, gone: self.levels.update({member: (level, gone)})
        found = snapshots or {}
        node.storage.snapshots.restore(list(found), lambda name: memoryview(found[name]), lambda *_: None)
        for record in old:
            node.recover(record)
        old = [record for record in old if not isinstance(record, Hole)]
        wal.durable = list(old)
        wal.bytes = {int(r.position): bytes(r.payload) for r in old}
        wal._position = max((int(r.position) + len(r.payload) + 1 for r in old), default=0)
        self.nodes[member] = node
        self.wals[member] = wal
        node.start()
        for other in list(self.nodes):
            if other != member:
                self.connect(member, other)
        return node

    def kill(self, member: NodeId) -> None:
        del self.nodes[member]
        self.wals[member].waiting.clear()
        self.links = {pair for pair in self.links if member not in pair}
        self.posted = deque(p for p in self.posted if member not in p[:2])
        for other, node in self.nodes.items():
            if (other, member) not in self.cut:
                node.peer_lost(member)

    def connect(self, a: NodeId, b: NodeId) -> None:
        if (a, b) in self.cut:
            return
        self.links |= {(a, b), (b, a)}
        version = min(self.versions.get(node, PEER_VERSION) for node in (a, b))
        self.nodes[a].peer_connected(b, self.incarnations[b], version)
        self.nodes[b].peer_connected(a, self.incarnations[a], version)

    def partition(self, a: NodeId, b: NodeId) -> None:
        """Break the link between two nodes in both directions."""
        self.cut |= {(a, b), (b, a)}
        self.links -= {(a, b), (b, a)}
        self.posted = deque(p for p in self.posted if {p[0], p[1]} != {a, b})
        self.nodes[a].peer_lost(b)
        self.nodes[b].peer_lost(a)

    def heal(self, a: NodeId, b: NodeId) -> None:
        self.cut -= {(a, b), (b, a)}
        self.connect(a, b)

    def isolate_leader(self) -> NodeId:
        """Cut off the leader of Paxos group 0 until another node has taken over, and return it."""
        old = self.leader()
        for other in self.nodes.keys() - {old}:
            self.partition(old, other)
        self.run(0.6, 0.02)
        assert self.leader() != old
        return old

    def reconnect(self, member: NodeId) -> None:
        for other in self.nodes.keys() - {member}:
            self.heal(member, other)
        self.run(1.0, 0.02)

    def hand_over(self, to: NodeId | None = None) -> NodeId:
        """Move the leadership of Paxos group 0 gracefully, and return the previous leader."""
        old = self.leader()
        self.nodes[old].groups[0].replica.handover(to or min(self.nodes.keys() - {old}))
        self.run(0.1, 0.02)
        assert self.leader() != old
        return old

    def settle(self) -> None:
        """Deliver messages and sync disks until the cluster is idle, without advancing time."""
        for _ in range(10_000):
            moved = False
            while self.posted:
                sender, to, message, payload = self.posted.popleft()
                moved = True
                if to in self.nodes:
                    self._deliver(sender, to, message, payload)
            for member, wal in list(self.wals.items()):
                if member not in self.nodes:
                    continue
                while wal.reads:
                    position, length, done = wal.reads.popleft()
                    moved = True
                    done(wal.bytes[position][:length])
                moved = wal.sync() or moved
                self.nodes[member].flush()
            if not moved:
                return
        raise AssertionError("the cluster does not come to rest")

    def _deliver(self, sender: NodeId, to: NodeId, message: Any, payload: bytes) -> None:
        """Deliver a frame. ``filter`` and ``log`` see each message of a round on its own."""
        parts = messages_in(message, payload)
        passed = [(part, content) for part, content in parts if self.filter(sender, to, part)]
        self.log += [(sender, to, part) for part, _ in passed]
        node = self.nodes[to]
        for part, content in [(message, payload)] if len(passed) == len(parts) else passed:
            if isinstance(part, Heartbeat):
                node.heartbeat(sender, part)
            else:
                node.peer_message(sender, part, memoryview(content))
            node.flush()

    def run(self, seconds: float, step: float = 0.005) -> None:
        end = self.clock.time + seconds
        self.settle()
        while self.clock.time < end:
            self.clock.time += step
            for node in list(self.nodes.values()):
                deadline = node.next_deadline()
                if deadline is not None and deadline <= self.clock.time:
                    node.advance()
                node.flush()
            self.settle()

    def leader(self, group: int = 0) -> NodeId:
        leaders = [m for m, n in self.nodes.items() if n.groups[group].replica.leading]
        assert leaders, "the group has no leader"
        return max(leaders, key=lambda m: self.nodes[m].groups[group].replica.ballot)

    def submit(self, member: NodeId, batch: bytes, group: int = 0, topic: int = 5) -> list[Outcome]:
        """Append a batch to a system partition. Return a list that receives the outcome once it is known."""
        out: list[Outcome] = []
        body = encode_data([(topic, group, batch)])  # type: ignore[list-item]
        self.nodes[member].submit(
            GroupId(group), CommandKind.DATA, body, out.append, timeout_s=30.0, fence=Unfenced.REQUEST
        )
        return out

    def elect_leaders(self) -> None:
        """Submit a barrier to every Paxos group, so that each has a leader."""
        node = self.nodes[min(self.nodes)]
        for group in range(self.group_count):
            node.submit(GroupId(group), CommandKind.BARRIER, b"", lambda _: None, timeout_s=5.0)
        self.run(0.3)

    def raise_level(self) -> None:
        """Activate the newest feature level without the usual wait."""
        self.nodes[min(self.nodes)].membership.levels.raise_now(())
        self.run(3.0)
        assert all(group.reached_level == levels.NEWEST for node in self.nodes.values() for group in node.groups)

    def request(
        self,
        message: Any,
        payload: bytes = b"",
        client: Connection | None = None,
        *,
        member: NodeId | None = None,
        run_s: float = 0.1,
        step: float = 0.005,
    ) -> Any:
        """Send a request, run for ``run_s``, and return the client's first reply in that time, or None.

        The request goes to ``member``, or to the leader of Paxos group 0. The client forgets its earlier ``replies``.
        """
        client = client or Connection()
        client.replies.clear()
        self.nodes[member or self.leader()].client_request(client, 1, message, memoryview(payload))
        self.run(run_s, step)
        return client.replies[0] if client.replies else None

    def ask(self, message: Any, payload: bytes = b"", client: Connection | None = None) -> Any:
        """Like ``request``, but assert that the request is not refused."""
        reply = self.request(message, payload, client)
        assert not getattr(reply, "error", 0), reply
        return reply

    def call(
        self,
        message: Any,
        payload: bytes = b"",
        client: Connection | None = None,
        *,
        member: NodeId | None = None,
        wait_s: float = REPLY_WAIT_S,
        step: float = 0.01,
    ) -> Any:
        """Send a request, and run until its reply comes. Return None if the node dies or ``wait_s`` passes first."""
        client = client or Connection()
        member = member or self.leader()
        correlation = client.next_correlation()
        self.nodes[member].client_request(client, correlation, message, memoryview(payload))
        self.nodes[member].flush()
        for _ in range(round(wait_s / step)):
            self.run(step)
            if correlation in client.answers or member not in self.nodes:
                break
        return client.answers.get(correlation)

    def disconnect(self, member: NodeId, client: Connection) -> None:
        client.closed = True
        self.nodes[member].client_closed(client)

    def create_topic(
        self,
        name: str,
        partitions: int = 1,
        config: Mapping[str, str] | None = None,
        *,
        run_s: float = 0.1,
        **fields: Any,
    ) -> TopicId:
        """Create a topic, which must succeed within ``run_s``. ``fields`` are those of ``CreateTopic``."""
        message = CreateTopic(name, partitions, dict(config or {}), **fields)
        reply = self.request(message, member=min(self.nodes), run_s=run_s)
        assert reply is not None
        assert not reply.error, reply
        return TopicId(reply.topic.topic)

    def stored_records(self, name: str) -> list[Record]:
        """Return the records of all partitions of a topic, as the leader of Paxos group 0 has them."""
        node = self.nodes[self.leader()]
        topic = node.meta.topics.by_name[name]
        records: list[Record] = []
        for partition in range(topic.partitions):
            group = topic.group_of(partition)
            log = node.groups[group].machine.partitions[topic.topic, partition]
            for entry in map(log.entry, range(log.count)):
                value = self.read_value(node, group, entry.slot)
                for batch in entry.batches(value):
                    records += read_batch(batch.data(value), checked=True)
        return records

    def read_value(self, node: Node, group: GroupId, slot: Slot) -> Any:
        """Return a chosen value, from the node's memory or its disk."""
        arrived: list[Any] = []
        value = node.values.read(group, slot, arrived.append)
        if value is None:
            self.settle()
            [value] = arrived
        assert not isinstance(value, CorgiError)
        return value

    def prefixes(self, group: int = 0) -> set[tuple[int, int]]:
        return {(n.groups[group].replica.prefix, n.groups[group].machine.digest) for n in self.nodes.values()}


def records_of(wal: MemoryWal, kind: RecordKind) -> Sequence[LogRecord]:
    return [r for r in wal.durable if r.kind is kind]


def event(value: bytes = b"v", **producer: int) -> bytes:
    """Return a batch that `__events` accepts, for ``Cluster.submit``."""
    return encode_batch([(key_of(0, 0), value, (), 1)], **producer)
