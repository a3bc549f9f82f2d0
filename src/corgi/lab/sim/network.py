"""Simulated links between nodes, with delays, blocked directions, reconnects and a datagram mode.

In stream mode a link behaves like TCP: messages arrive in order, a blocked direction holds them, and they are lost only
with the connection. When a process dies, its earlier messages still arrive and the peer sees the close later. In
datagram mode single messages are dropped, duplicated and reordered, which is harsher than a real deployment and
stresses the core. Only the parts of a large message keep their order, or else hardly any such message would arrive.
``trouble`` applies the same faults to one direction in either mode, also to parts. Heartbeats have their own
connection.

A link may have limited bandwidth. ``waiting`` counts the bytes in transit to a node, including held ones, which senders
must keep bounded. A ``Defect`` affects only the data of one direction, so heartbeats still arrive.

Messages travel as objects and payloads as bytes. Neither may be mutated.
"""

from dataclasses import dataclass
from math import log

from corgi.base.cluster.command import Buffer
from corgi.base.ids import NodeId
from corgi.core.paxos.messages import PeerMessage
from corgi.core.paxos.node_messages import Gossip, Heartbeat, LinkProbe, Part
from corgi.lab.sim.process import Process
from corgi.lab.sim.world import World

BEATS_BUFFERED = 64  # heartbeats that a blocked direction buffers
FRAME_BYTES = 32  # counted for each message, besides its payload


@dataclass(slots=True)
class NetworkOptions:
    """Link properties. Times are in seconds, probabilities per message, and ``bytes_per_s`` per direction."""

    delay_min: float = 0.000_1
    delay_mean: float = 0.000_3
    spike_chance: float = 0.002
    spike_max: float = 0.030
    close_delay_max: float = 0.025  # a killed process's sockets are closed late
    reconnect_max: float = 0.060
    break_after_max: float = 3.0  # the longest time until a blocked connection breaks
    datagrams: bool = False
    drop: float = 0.0
    duplicate: float = 0.0
    bytes_per_s: float = float("inf")


@dataclass(frozen=True, slots=True)
class Trouble:
    """Extra faults of one direction of a link in either mode, as probabilities per message."""

    drop: float = 0.0
    duplicate: float = 0.0
    overtake: float = 0.0  # the message waits up to ``overtake_max`` seconds, and later ones pass it
    overtake_max: float = 0.050


NO_TROUBLE = Trouble()


@dataclass(frozen=True, slots=True)
class Defect:
    """A lasting fault of one direction of a data link."""

    packet_bytes_max: float = float("inf")  # a larger payload stalls the connection, as after a wrong MTU setting
    bytes_per_s: float = float("inf")
    delay_s: float = 0.0


NO_DEFECT = Defect()


class End:
    """One end of a connection, with the messages in transit to it."""

    __slots__ = (
        "arrival",
        "buffered",
        "free_at",
        "heard",
        "opened",
        "peer",
        "process",
        "queued",
        "received",
        "seen",
        "sending",
        "waiting",
    )

    def __init__(self, process: Process, peer: NodeId, opened: float) -> None:
        self.process = process
        self.peer = peer
        self.opened = opened  # when the process learns of the connection; nothing arrives earlier
        self.heard = False  # the process knows that the connection is open
        self.arrival = opened  # arrival time of the last message in transit, which keeps the order
        self.free_at = opened  # when the link has transmitted everything sent so far
        self.waiting = 0  # payload bytes in transit
        self.buffered: list[tuple[PeerMessage, Buffer]] = []  # sent into a blocked or stalled direction
        self.queued = 0  # all bytes that were sent to this end
        self.received = 0  # those that have arrived or were dropped
        self.seen = 0  # the same, with the part of a message that has arrived
        self.sending = (0, float("inf"))  # the bytes that have entered the link, and its bandwidth


class Connection:
    """A connection of two processes, until it breaks."""

    __slots__ = ("broken", "ends")

    def __init__(self, ends: dict[NodeId, End]) -> None:
        self.ends = ends
        self.broken = False


class SimNetwork:
    """All links between the nodes of a cluster."""

    def __init__(self, world: World, options: NetworkOptions) -> None:
        self.world = world
        self.options = options
        self.chance = world.stream("network")
        self.processes: dict[NodeId, Process] = {}
        self.slow: dict[NodeId, float] = {}  # extra delay (s) of everything that a node sends
        self.loss: dict[NodeId, float] = {}  # a node's drop probability, if above the usual one
        self.trouble: dict[tuple[NodeId, NodeId], Trouble] = {}  # source and target
        self.defects: dict[tuple[NodeId, NodeId], Defect] = {}  # source and target
        self.blocked: set[tuple[NodeId, NodeId]] = set()
        self._connections: dict[tuple[NodeId, NodeId], Connection] = {}
        self._closing: dict[tuple[NodeId, NodeId], float] = {}  # (node, peer) -> when the last close is reported
        self._beats_buffered: dict[tuple[NodeId, NodeId], list[Heartbeat | Gossip]] = {}
        self.delivered_bytes = 0  # the payloads that have arrived, except probes
        self.waiting_max = 0  # the most bytes that were ever in transit from one node to another

    # ---- called by nodes

    def send(self, process: Process, peer: NodeId, message: PeerMessage, payload: Buffer) -> None:
        """Send a message. It is dropped unless the sender's end of the connection is open."""
        source = process.id
        connection = self._open_connection(process, peer)
        if connection is None:
            return
        target = connection.ends[peer]
        target.queued += FRAME_BYTES + len(payload)
        if payload:
            target.waiting += len(payload)
            self.waiting_max = max(self.waiting_max, target.waiting)
        if (source, peer) in self.blocked:
            if self.options.datagrams:
                _leave(target, payload)
            else:
                target.buffered.append((message, payload))
        else:
            self._carry(connection, target, message, payload)

    def bytes_queued(self, process: Process, peer: NodeId) -> int:
        connection = self._open_connection(process, peer)
        return 0 if connection is None else connection.ends[peer].queued

    def bytes_received(self, process: Process, peer: NodeId) -> int | None:
        connection = self._open_connection(process, peer)
        if connection is None:
            return None
        end = connection.ends[process.id]
        entered, bytes_per_s = end.sending
        if bytes_per_s < float("inf"):
            end.seen = max(end.seen, entered - int(max(end.arrival - self.world.now, 0.0) * bytes_per_s))
        return max(end.seen, end.received)

    def beat(self, process: Process, peer: NodeId, message: Heartbeat | Gossip) -> None:
        """Send a heartbeat or gossip on their separate connection."""
        source = process.id
        if isinstance(message, Heartbeat) and process.beaten != message.number:
            process.beaten = message.number
            process.check_heartbeat()
        target = self.processes.get(peer)
        if target is None or _pair(source, peer) not in self._connections:
            return
        if (source, peer) in self.blocked:
            buffered = self._beats_buffered.setdefault((source, peer), [])
            if not self.options.datagrams and len(buffered) < BEATS_BUFFERED:
                buffered.append(message)
            return
        if self.options.drop and self.chance.random() < self.options.drop:
            return
        self._carry_beat(process, target, message)

    # ---- process lifecycle

    def process_up(self, process: Process) -> None:
        """Connect a newly started process to each reachable peer."""
        self.processes[process.id] = process
        for other in sorted(self.processes):
            if other != process.id:
                self._reconnect_later(process.id, other)

    def process_down(self, process: Process) -> None:
        """Break the connections of a dead process. Its peers notice when the kernel has closed its sockets."""
        if self.processes.get(process.id) is process:
            del self.processes[process.id]
        delay = self.chance.random() * self.options.close_delay_max
        for pair, connection in list(self._connections.items()):
            if process.id in pair and connection.ends[process.id].process is process:
                self._break(pair, connection, delay)

    # ---- faults

    def block(self, source: NodeId, target: NodeId, *, reset: bool = False) -> None:
        """Block the traffic from ``source`` to ``target``. With ``reset`` the connection breaks immediately."""
        self.blocked.add((source, target))
        pair = _pair(source, target)
        connection = self._connections.get(pair)
        if connection is not None:
            patience = 0.0 if reset else self.chance.random() * self.options.break_after_max
            self.world.after(patience, self._break_if_blocked, pair, connection)

    def unblock(self, source: NodeId, target: NodeId) -> None:
        """Unblock a direction, delivering the held messages first."""
        self.blocked.discard((source, target))
        self._release(source, target)
        for beat in self._beats_buffered.pop((source, target), ()):
            receiver = self.processes.get(target)
            if receiver is not None:
                self._carry_beat(self.processes[source], receiver, beat)

    def unblock_all(self) -> None:
        for source, target in sorted(self.blocked):
            self.unblock(source, target)

    def repair(self, source: NodeId, target: NodeId) -> None:
        """End the defect of a direction. Messages that are already in transit keep their times."""
        if self.defects.pop((source, target), None) is not None and (source, target) not in self.blocked:
            self._release(source, target)

    def lag(self, source: NodeId, target: NodeId, seconds: float) -> None:
        """Hold back the data messages of one direction, in order, for this long. Heartbeats overtake them."""
        connection = self._connections.get(_pair(source, target))
        if connection is not None:
            end = connection.ends[target]
            end.arrival = max(end.arrival, self.world.now + seconds)

    def cut(self, one: NodeId, other: NodeId) -> None:
        """Break the connection between two nodes. They reconnect."""
        pair = _pair(one, other)
        connection = self._connections.get(pair)
        if connection is not None:
            self._break(pair, connection, 0.0)

    def connected(self, one: NodeId, other: NodeId) -> bool:
        return _pair(one, other) in self._connections

    def backlog_s(self, source: NodeId, target: NodeId) -> float:
        """Return how long a direction needs for the messages that are in transit; infinity without a connection."""
        connection = self._connections.get(_pair(source, target))
        return float("inf") if connection is None else connection.ends[target].arrival - self.world.now

    # ---- internals

    def _open_connection(self, process: Process, peer: NodeId) -> Connection | None:
        """Return the connection to a peer if the process knows that it is open."""
        connection = self._connections.get(_pair(process.id, peer))
        if connection is None:
            return None
        own = connection.ends[process.id]
        return connection if own.process is process and own.heard else None

    def _release(self, source: NodeId, target: NodeId) -> None:
        """Send the held messages of a direction."""
        connection = self._connections.get(_pair(source, target))
        if connection is not None:
            end = connection.ends[target]
            buffered, end.buffered = end.buffered, []
            for message, payload in buffered:
                self._carry(connection, end, message, payload)

    def _delay(self, source: NodeId) -> float:
        options, chance = self.options, self.chance
        delay = options.delay_min - log(1.0 - chance.random()) * options.delay_mean
        if chance.random() < options.spike_chance:
            delay += chance.random() * options.spike_max
        return delay + self.slow.get(source, 0.0)

    def _carry(self, connection: Connection, end: End, message: PeerMessage, payload: Buffer) -> None:
        """Schedule the arrival of a message, in stream mode after all earlier ones."""
        options, chance = self.options, self.chance
        source = end.peer
        trouble = self.trouble.get((source, end.process.id), NO_TROUBLE)
        defect = self.defects.get((source, end.process.id), NO_DEFECT)
        if end.buffered or len(payload) > defect.packet_bytes_max:
            end.buffered.append((message, payload))
            return
        bytes_per_s = min(options.bytes_per_s, defect.bytes_per_s)
        end.sending = (end.sending[0] + FRAME_BYTES + len(payload), bytes_per_s)
        end.free_at = max(end.free_at, self.world.now) + len(payload) / bytes_per_s
        arrival = end.free_at + self._delay(source) + defect.delay_s
        drop, duplicate = trouble.drop, trouble.duplicate
        ordered = not options.datagrams or isinstance(message, Part)
        if options.datagrams:
            drop = max(drop, options.drop, self.loss.get(source, 0.0))
            duplicate = max(duplicate, options.duplicate)
        if drop and chance.random() < drop:
            _leave(end, payload)
            return
        if trouble.overtake and chance.random() < trouble.overtake:
            ordered = False
            arrival += chance.random() * trouble.overtake_max
        if ordered:
            arrival = end.arrival = max(arrival, end.arrival)
        else:
            arrival = max(arrival, end.opened)
        if duplicate and chance.random() < duplicate:
            self.world.at(arrival + self._delay(source), self._deliver, end, message, payload)
        self.world.at(arrival, self._arrive, end, message, payload)

    def _carry_beat(self, sender: Process, target: Process, message: Heartbeat | Gossip) -> None:
        self.world.after(self._delay(sender.id), self._deliver_beat, sender, target, message)

    def _deliver_beat(self, sender: Process, target: Process, message: Heartbeat | Gossip) -> None:
        """Deliver it, unless the sender's successor has connected. The runtime never has links to both processes."""
        connection = self._open_connection(target, sender.id)
        if connection is not None and connection.ends[sender.id].process is not sender:
            return
        if isinstance(message, Heartbeat):
            target.fact("heartbeat", sender.id, message)
        else:
            target.fact("peer_message", sender.id, message, memoryview(b""))

    def _arrive(self, end: End, message: PeerMessage, payload: Buffer) -> None:
        _leave(end, payload)
        if type(message) is not LinkProbe:
            self.delivered_bytes += len(payload)
        self._deliver(end, message, payload)

    def _deliver(self, end: End, message: PeerMessage, payload: Buffer) -> None:
        if end.heard:
            end.process.fact("peer_message", end.peer, message, memoryview(payload))

    def _reconnect_later(self, one: NodeId, other: NodeId) -> None:
        delay = 0.001 + self.chance.random() * self.options.reconnect_max
        self.world.after(delay, self._try_connect, one, other)

    def _try_connect(self, one: NodeId, other: NodeId) -> None:
        pair = _pair(one, other)
        if pair in self._connections or one not in self.processes or other not in self.processes:
            return
        if (one, other) in self.blocked or (other, one) in self.blocked:
            self._reconnect_later(one, other)
            return
        now = self.world.now
        ends: dict[NodeId, End] = {}
        for node, peer in ((pair[0], pair[1]), (pair[1], pair[0])):
            opened = now + 0.000_2 + self.chance.random() * 0.002
            ends[node] = End(self.processes[node], peer, max(opened, self._closing.get((node, peer), 0.0)))
        connection = self._connections[pair] = Connection(ends)
        for end in ends.values():
            self.world.at(end.opened, self._open, connection, end)

    def _open(self, connection: Connection, end: End) -> None:
        if connection.broken:
            return
        end.heard = True
        incarnation = connection.ends[end.peer].process.incarnation
        end.process.fact("peer_connected", end.peer, incarnation)
        if end.peer > end.process.id and end.peer not in end.process.node.detector.peers:
            end.process.call(end.process.knocked, end.peer)

    def _break_if_blocked(self, pair: tuple[NodeId, NodeId], connection: Connection) -> None:
        still = pair in self.blocked or (pair[1], pair[0]) in self.blocked
        if still and self._connections.get(pair) is connection:
            self._break(pair, connection, self.chance.random() * 0.2)

    def _break(self, pair: tuple[NodeId, NodeId], connection: Connection, delay: float) -> None:
        """Close a connection. Each end is notified at its own time, after the messages in transit to it."""
        connection.broken = True
        del self._connections[pair]
        self._beats_buffered.pop(pair, None)
        self._beats_buffered.pop((pair[1], pair[0]), None)
        for node, end in connection.ends.items():
            when = self.world.now + delay + self.chance.random() * 0.002
            when = self._closing[node, end.peer] = max(when, end.arrival)
            self.world.at(when, self._close, end)
        self._reconnect_later(*pair)

    def _close(self, end: End) -> None:
        if end.heard:
            end.heard = False
            end.process.fact("peer_lost", end.peer)


def _leave(end: End, payload: Buffer) -> None:
    """Record that a message is no longer in transit."""
    end.waiting -= len(payload)
    end.received += FRAME_BYTES + len(payload)


def _pair(one: NodeId, other: NodeId) -> tuple[NodeId, NodeId]:
    return (one, other) if one < other else (other, one)
