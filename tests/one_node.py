"""A single node for request tests: real state machines, no consensus. The test controls time and the value cache."""

import random
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any

from corgi.base.cluster.command import Buffer, CommandKind, encode_append, encode_command
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, TopicId, make_origin
from corgi.base.levels import SERVED, Level, not_active
from corgi.base.limits import SUSPICION_S
from corgi.base.ports import Message
from corgi.base.records import Record, decode_batch, encode_batch
from corgi.broker.links.links import Links
from corgi.broker.membership.feature_levels import FeatureLevels
from corgi.broker.membership.loads import GroupLoads
from corgi.broker.node.requests import Requests
from corgi.broker.node.services import Services
from corgi.broker.node.status import status_reply
from corgi.broker.options import NodeOptions
from corgi.broker.paxos_groups.object_cache import ObjectCache
from corgi.broker.paxos_groups.object_stores import ObjectStores
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.peers.progress import Progress
from corgi.broker.service.changes import GroupChanges
from corgi.broker.service.driver import CoroutineDriver
from corgi.broker.service.host import AppendReceiver
from corgi.broker.service.scopes import Scopes
from corgi.broker.service.steps import Steps
from corgi.core.paxos.messages import PeerMessage
from corgi.core.paxos.quorum import Members
from corgi.core.state.commands import encode_epoch, encode_feature_level
from corgi.core.state.machine import Machine
from corgi.core.state.outcomes import Outcome
from corgi.wire import messages as m
from corgi.wire.messages import StatusReply
from timed_values import value_at

START_MS = 1_700_000_000_000
ALL = 2**20


class Client:
    """A connection that records replies and pushes. ``backlog`` simulates output that the client has not read."""

    def __init__(self, node: OneNode) -> None:
        self.node = node
        self.closed = False
        self.backlog = 0
        self.replies: dict[int, list[tuple[Any, bytes]]] = {}
        self.pushes: list[tuple[Any, bytes]] = []
        self.holds: list[str] = []
        self.correlation = 0
        self.keep_backlog = False

    def reply(self, correlation: int, response: Message, payload: Sequence[Buffer] = ()) -> None:
        assert not self.closed
        self._buffer(payload)
        self.replies.setdefault(correlation, []).append((response, b"".join(payload)))

    def push(self, message: Message, payload: Sequence[Buffer]) -> None:
        assert not self.closed
        self._buffer(payload)
        self.pushes.append((message, b"".join(payload)))

    def _buffer(self, payload: Sequence[Buffer]) -> None:
        if self.keep_backlog:
            self.backlog += sum(len(buffer) for buffer in payload)

    def buffered(self) -> int:
        return self.backlog

    def fail(self, error: CorgiError) -> None:
        raise AssertionError(f"the connection was failed: {error}")

    def pause(self) -> None:
        self.holds.append("pause")

    def resume(self) -> None:
        self.holds.append("resume")

    def ask(self, message: Message, payload: bytes = b"") -> int:
        """Send a request and return its correlation ID."""
        self.correlation += 1
        self.node.requests.received(self, self.correlation, message, memoryview(payload))
        return self.correlation

    def answer(self, correlation: int) -> Any:
        """Return the reply to a request, asserting that there is exactly one."""
        answers = self.replies.get(correlation, [])
        assert len(answers) == 1, f"{len(answers)} answers to {correlation}"
        return answers[0][0]

    def body(self, correlation: int) -> bytes:
        return self.replies[correlation][0][1]

    def call(self, message: Message, payload: bytes = b"") -> Any:
        """Send a request, run the node until it is idle, and return the reply."""
        correlation = self.ask(message, payload)
        self.node.turns()
        return self.answer(correlation)

    def close(self) -> None:
        self.closed = True
        self.node.requests.session_closed(self)

    def take(self, kind: type) -> list[Any]:
        """Remove and return the pushed messages of one type."""
        found = [message for message, _ in self.pushes if isinstance(message, kind)]
        self.pushes = [push for push in self.pushes if not isinstance(push[0], kind)]
        return found

    def delivered(self, subscription: int) -> list[Record]:
        """Return all records pushed to a subscription."""
        records: list[Record] = []
        for message, payload in self.pushes:
            if isinstance(message, m.Deliver) and message.subscription == subscription:
                assert sum(message.lengths) == len(payload)
                records += records_of(payload, message.lengths)
        return records


class Replica:
    """A stub of the consensus state that request handlers read."""

    def __init__(self, node: NodeId, replicas: tuple[NodeId, ...]) -> None:
        self.leader = node
        self.replicas = replicas
        self.ballot = Ballot(1 << 16 | node)
        self.leading = True
        self.role = "leader"
        self.prefix = Slot(0)
        self.applied = Slot(0)
        self.open_slots = 0
        self.leadership_changes = 1

    def route(self) -> NodeId:
        return self.leader


START_S = 100.0


class ServingGroup(SimpleNamespace):
    """A Paxos group that is hosted on this node."""

    is_serving = True
    backlog = SimpleNamespace(limited_until=0.0, admits=lambda *_: True)
    is_gated = False
    level = reached_level = property(lambda self: self.machine.level)
    epoch = property(lambda self: self.machine.epoch)


class RightDates:
    """The ``Dates`` of a node whose clock everyone agrees with."""

    def __init__(self, node):
        self._node = node

    def date_ms(self):
        return self._node.wall_ms()

    confirmed_ms = deletion_ms = date_ms

    def bounds_ms(self):
        return self.date_ms(), self.date_ms()

    def steady_s(self):
        return self._node.time - START_S

    def unknown_s(self):
        return 0.0

    def gauges(self):
        return {}


class OneNode:
    """A node that applies submitted commands only when ``turn`` is called."""

    def __init__(self, groups: int = 4, node: int = 1, members: tuple[int, ...] = (1, 2, 3)) -> None:
        self.options = NodeOptions(
            NodeId(node),
            b"c" * 16,
            b"i" * 16,
            1,
            tuple(NodeId(member) for member in members),
            groups,
            addresses={NodeId(member): ("127.0.0.1", 9000 + member) for member in members},
            labels={NodeId(member): f"host-{member}" for member in members},
            software="corgi test",
            chunking_bytes=0,
        )
        self.time = START_S
        self.counters: dict[str, float] = {}
        self.stopping = False
        self.turns_ended = 0
        self.clock = self
        self.timekeeper = RightDates(self)
        self.origin = make_origin(self.options.node, 1)
        self.slots: dict[tuple[int, int], bytes] = {}
        self.object_stores = ObjectStores(None, self.clock, "", dict, 1)
        self.values = SimpleNamespace(
            objects=ObjectCache(None, self.clock, 1),
            dropped_objects=[],
            counting=False,
            read=self.read_value,
            read_many=None,
            read_cached=lambda _group, _slot: None,
            in_memory=self.value_in_memory,
        )
        self.cold: set[tuple[int, int]] = set()
        self.reads: list[tuple[tuple[int, int], Callable[[bytes | CorgiError], None]]] = []
        self.submitted: list[tuple[GroupId, int, bytes, Callable[[Outcome], None], Callable[[], None] | None]] = []
        self.answer_instead: Callable[[GroupId, int], int] = lambda group, kind: 0
        self.sent: list[tuple[NodeId, PeerMessage, bytes]] = []
        self.counter = 0
        self.calls: list[Callable[[], None]] = []
        self.groups: list[Any] = [
            ServingGroup(
                id=GroupId(number),
                machine=Machine(GroupId(number), groups),
                replica=Replica(self.options.node, Members(self.options.members).order(GroupId(number))),
                proposals=(),
                written_bytes=0,
                slots=SimpleNamespace(
                    missing=0,
                    live_bytes=0,
                    live_values=0,
                    length=lambda slot, number=number: len(self.slots[number, slot]),
                ),
                stopped_at=0,
            )
            for number in range(groups)
        ]
        self.changes = GroupChanges(self.groups)
        self.meta: Any = self.groups[0].machine
        self.incarnations: dict[NodeId, bytes] = {}
        self.set_changes: list[tuple[GroupId, tuple[NodeId, ...]]] = []
        self.disk_space = SimpleNamespace(
            restricted=set(), spent=lambda _: False, is_full=lambda _: False, full=False, history_limits=dict
        )
        self.recorded_level = max(self.options.level, SERVED)
        self.storage = SimpleNamespace(
            snapshots=SimpleNamespace(gauges=dict), repairs=SimpleNamespace(wanted=0, lost=[], lost_ranges=list)
        )
        self.membership = SimpleNamespace(
            replica_sets=SimpleNamespace(change=lambda *change: self.set_changes.append(change)),
            loads=GroupLoads(self, bool),  # type: ignore[arg-type]
            roster=SimpleNamespace(preferred_of=Members(self.options.members).preferred),
            levels=FeatureLevels(self, self, None, bool),  # type: ignore[arg-type]
        )
        self.detector = FailureDetector(self.options.node, self.options.members, SUSPICION_S, self)
        self.network = Links(SimpleNamespace(bytes_queued=lambda _: 0), self, self.options)
        self.election = SimpleNamespace(progress=Progress(self, self.detector, list))  # type: ignore[arg-type]
        self.random = random.Random(1)
        self.scopes = Scopes(self)
        self.recovery = SimpleNamespace(
            stopped_groups=SimpleNamespace(causes={}), identity=SimpleNamespace(voting=True)
        )
        self.steps = Steps(self.later, self.scopes)
        self.driver = CoroutineDriver(self.later, self.scopes)
        self.services = Services(self)  # type: ignore[arg-type]
        self.services.users.copy.is_confirmed = lambda _: True  # type: ignore[method-assign]  # it has no real peers
        services = self.services
        self.requests = Requests(services.registered, services.supervisor, self, services.router, self.counters)
        for group in self.groups:
            epoch = self.command(CommandKind.EPOCH, encode_epoch(self.options.node, Ballot(1)))
            self.apply(group, [epoch, self.command(CommandKind.FEATURE_LEVEL, encode_feature_level(SERVED))])
            group.machine.take_appended()
            self.requests.leader_changed(group)
        self.wait(1.0)

    # ---- the Node interface

    def is_answered(self, peer, sent_at, group) -> bool:
        return True

    def linked(self, peer: NodeId) -> bool:
        return self.detector.linked(peer)

    def now(self) -> float:
        return self.time

    def wall_ms(self) -> int:
        return START_MS + int(self.time * 1000)

    def elapsed_ms(self, group: GroupId) -> int:
        return max(self.wall_ms(), self.groups[group].machine.log_time_ms)

    def count(self, name: str, by: int = 1) -> None:
        self.counters[name] = self.counters.get(name, 0) + by

    def heartbeat_soon(self, apart_s: float = 0.0) -> None:
        """Do nothing: no peer receives heartbeats."""

    def status(self) -> StatusReply:
        return status_reply(self, self.time - START_S, self.requests.counters())  # type: ignore[arg-type]

    def require_level(self, active: Level, needed: Level, feature: str) -> None:
        if active < needed:
            raise not_active(feature, needed)

    def note(self, name: str, group: GroupId, detail: str = "") -> None:
        """Discard the event."""

    def send(self, peer: NodeId, message: PeerMessage, payload: Buffer = b"") -> None:
        """Record a message to a peer in ``sent``."""
        self.sent.append((peer, message, bytes(payload)))

    def peer_status(self) -> list[tuple[NodeId, bool, float, float]]:
        return [(NodeId(2), True, 0.01, 1.5), (NodeId(3), False, 9.0, 0.0)]

    def append(
        self,
        group: GroupId,
        topic: TopicId,
        partition: int,
        batch: memoryview,
        receiver: AppendReceiver,
        *,
        timeout_s: float,
    ) -> None:
        """Submit the batch as a separate command."""
        body = encode_append(topic, partition, batch)
        self.submit(group, CommandKind.DATA, body, lambda outcome: receiver.appended(outcome, 0), timeout_s=timeout_s)

    def barrier(self, group: GroupId, done: Callable[[Outcome], None], **options: Any) -> None:
        self.submit(group, CommandKind.BARRIER, b"", done, **options)

    def submit(
        self,
        group: GroupId,
        kind: CommandKind,
        body: Buffer,
        done: Callable[[Outcome], None],
        *,
        timeout_s: float,
        leader_ack: Callable[[], None] | None = None,
        frees_space: bool = False,
        fence: object = None,
    ) -> None:
        assert 0 < timeout_s <= 600
        self.submitted.append((group, int(kind), bytes(body), self.scopes.bind(done), leader_ack))

    def later(self, call: Callable[[], None]) -> None:
        self.calls.append(self.scopes.bind(call))

    def group_of(self, topic: TopicId, partition: int) -> GroupId:
        topics = self.groups[0].machine.topics
        return topics.group_of(topic, partition)

    def value_in_memory(self, group: GroupId, slot: Slot) -> Buffer | None:
        return None if (group, slot) in self.cold else self.slots[group, slot]

    def read_value(self, group: GroupId, slot: Slot, done: Callable[[bytes | CorgiError], None]) -> Buffer | None:
        if (group, slot) in self.cold:
            self.reads.append(((group, slot), done))
            return None
        return self.slots[group, slot]

    # ---- test controls

    def client(self) -> Client:
        return Client(self)

    def command(self, kind: int, body: bytes) -> bytes:
        self.counter += 1
        return encode_command(kind, self.origin, self.counter, 0, body)

    def apply(self, group: Any, commands: Sequence[bytes]) -> list[Outcome]:
        """Choose and apply one value that contains these commands."""
        value = value_at(group.machine, self.wall_ms(), commands)
        slot = Slot(group.machine.applied + 1)
        self.slots[group.id, slot] = value
        group.replica.prefix = slot
        self.changes.recent.add(group.id)
        return group.machine.apply(slot, value)

    def turn(self) -> None:
        """Run one event loop iteration: apply the submitted commands, one value per group, then finish it."""
        self.turns_ended += 1
        submitted, self.submitted = self.submitted, []
        by_group: dict[int, list[tuple[bytes, Callable[[Outcome], None]]]] = {}
        for group, kind, body, done, _ in submitted:
            error = self.answer_instead(group, kind)
            if error:
                done(Outcome(self.origin, 0, error, (), -1))
            else:
                by_group.setdefault(group, []).append((self.command(kind, body), done))
        for number, waiting in by_group.items():
            group = self.groups[number]
            outcomes = self.apply(group, [command for command, _ in waiting])
            for outcome, (_, done) in zip(outcomes, waiting, strict=True):
                done(outcome)
            self.requests.applied(group)
        calls, self.calls = self.calls, []
        for call in calls:
            call()
        self.services.metadata.wake()  # tests change the options and the feature level directly
        forgotten = self.requests.agenda.forgotten()
        assert not forgotten, f"not woken: {forgotten}"
        self.requests.agenda.patrol_at = self.time
        self.requests.advance(self.time)
        self.requests.agenda.flush()

    def turns(self, most: int = 200) -> None:
        """Run event loop iterations until the node is idle."""
        for _ in range(most):
            self.turn()
            if self.requests.agenda.next_deadline() > self.time and not self.submitted and not self.calls:
                return
        raise AssertionError("the node does not come to rest")

    def wait(self, seconds: float) -> None:
        """Advance time and run the node until it is idle."""
        self.time += seconds
        self.turns()

    def create(self, name: str = "t", partitions: int = 1, **fields: Any) -> TopicId:
        """Create a topic and wait until it is open."""
        client = self.client()
        correlation = client.ask(m.CreateTopic(name, partitions, **fields))
        for _ in range(10):
            self.turns()
            if correlation in client.replies:
                break
            self.time += 0.1
        reply = client.answer(correlation)
        assert reply.error == 0, reply
        return reply.topic.topic

    def log(self, topic: TopicId, partition: int) -> Any:
        return self.groups[self.group_of(topic, partition)].machine.partitions[topic, partition]

    def produce(self, topic: TopicId, partition: int, *values: bytes) -> None:
        """Append one batch."""
        batch = a_batch(*values)
        reply = self.client().call(m.Produce(2, 1000, ((topic, partition, len(batch)),)), batch)
        assert reply.results[0][0] == 0, reply

    def chill(self) -> None:
        """Evict all stored values from memory, so that reading them needs the disk."""
        self.cold |= set(self.slots)

    def thaw(self, count: int = 1, *, last: bool = False) -> None:
        """Complete ``count`` disk reads, oldest first, or newest first if ``last`` is set."""
        for _ in range(count):
            key, done = self.reads.pop(-1 if last else 0)
            done(self.slots[key])
        self.turns()


def a_batch(*values: bytes, **fields: Any) -> bytes:
    return encode_batch([(None, value, (), START_MS) for value in values], **fields)


def produce_of(acks: int, *entries: tuple[TopicId, int, bytes], timeout_ms: int = 1000) -> tuple[m.Produce, bytes]:
    """Return the message and payload of a produce request."""
    message = m.Produce(
        acks, timeout_ms, tuple([(topic, partition, len(batch)) for topic, partition, batch in entries])
    )
    return message, b"".join([batch for _, _, batch in entries])


def records_of(payload: bytes, lengths: Sequence[int]) -> list[Record]:
    """Decode served batches."""
    records: list[Record] = []
    at = 0
    for length in lengths:
        records += decode_batch(payload[at : at + length])
        at += length
    return records


def values_of(payload: bytes, lengths: Sequence[int]) -> list[bytes | None]:
    return [record.value for record in records_of(payload, lengths)]
