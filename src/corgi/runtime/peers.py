"""TCP links to the other nodes: the implementation of the ``Network`` port.

Each pair of nodes has two connections: one for data, and one for heartbeats and gossip, which must not queue behind
data. The node with the lower id dials, so reconnecting needs no coordination. Both sides send a PeerHello and reject a
mismatch with an error message. A node's new connection replaces its old one.

Links exist only between nodes of the same incarnation (``paxos.founding``). A node that has none dials only to ask its
peers for theirs.

From feature level 2 on, a node that is not dialled asks for it with a knock, since the other node may have been down
when it joined. A second process with the same node id is detected as follows:

1. It dials or knocks, and its PeerHello shows a different process than the existing link's.
2. It is kept waiting while the existing link is pinged.
3. If that link closes, the node has simply restarted.
4. If it answers, both processes are running. The new one is refused and stops.

On a TLS connection, each side's certificate must have the name that is bound to its node id. The dialling side checks
that before it sends anything.

A node may move. Its configured address, its address in `__meta` and the one from its last knock are tried in turn. A
PeerHello names the node that it is meant for, so one that reaches another member cannot replace that member's link.

Nothing is buffered for a disconnected node. Senders bound the data queued on a link by waiting for acknowledgements
(``paxos.followers``, ``broker.replication.outgoing``). A node that reads nothing for several seconds is disconnected.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Protocol

import msgspec

from corgi.base import levels
from corgi.base.command import Buffer
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.gossip import Kind
from corgi.base.ids import NodeId
from corgi.base.incarnation import EARLIER_RELEASE
from corgi.base.levels import Level
from corgi.base.limits import FRAME_BYTES_MAX, MIB
from corgi.base.ports import Message
from corgi.broker.membership.node_names import NodeNames
from corgi.broker.options import NodeOptions
from corgi.client.transport.dialing import Connector, hand_to_loop
from corgi.paxos.founding import Founding
from corgi.paxos.messages import PEER_TYPES, Accept, Accepted, Gossip, Heartbeat, Knock, PeerHello, PeerMessage, Round
from corgi.runtime.connection import FrameConnection
from corgi.runtime.founding import FoundingDriver
from corgi.runtime.handshake import DATA, FOUND, KNOCK, PURPOSES, check_hello, make_hello, same_process
from corgi.runtime.tls import NodeTls
from corgi.runtime.turn import Turn
from corgi.state.nodes import Nodes
from corgi.wire.codec import Codec
from corgi.wire.frame import Frame, encode_frame
from corgi.wire.messages import ErrorReply, Ping, Pong
from corgi.wire.receiver import Receiver, Scratch
from corgi.wire.session import encode_error

FIRST_RETRY_S = 0.002
RETRY_MAX_S = 0.200  # maximum redial interval for an unreachable node
REFUSED_RETRY_S = 2.0  # redial interval after a refused handshake
CONNECT_S = 2.0  # timeout for connecting plus the handshake
WATCH_S = 1.0
SILENT_WATCHES = 5  # checks without a response, or without any pending output being read, before disconnecting
OUTPUT_MAX = 2**62  # effectively unlimited: a peer that reads is never disconnected
EAGER_BYTES = 4 * MIB  # a peer's frame is allocated in full up to this size
LOG_AGAIN_S = 60.0  # a repeated refusal is logged at this interval
LOGGED_MAX = 1000

logger = logging.getLogger("corgi.peers")
_CODEC: Codec[msgspec.Struct] = Codec({**PEER_TYPES, ErrorReply.TYPE: ErrorReply, Ping.TYPE: Ping, Pong.TYPE: Pong})
_USUAL = frozenset({Accept, Accepted, Round})


class PeerEvents(Protocol):
    """Receives peer events. Implemented by the driver."""

    def peer_connected(self, peer: NodeId, incarnation: bytes, version: int) -> None: ...

    def peer_lost(self, peer: NodeId) -> None: ...

    def peer_message(self, peer: NodeId, message: PeerMessage, payload: memoryview) -> None:
        """Raises CorgiError for an invalid message, which closes the link."""
        ...

    def heartbeat(self, peer: NodeId, message: Heartbeat) -> None: ...


@dataclass(frozen=True, slots=True)
class LinkStatistics:
    """One peer's links. ``output_bytes`` is unsent data; ``dropped`` counts messages sent while disconnected."""

    peer: NodeId
    data: bool
    beat: bool
    output_bytes: int
    connects: int
    dropped: int


class PeerEnd:
    """This node's end of one peer connection, and the owner of its frames."""

    __slots__ = (
        "_peers",
        "_rivals",
        "_sent",
        "_stuck",
        "asked",
        "connection",
        "greeted",
        "hello",
        "lost",
        "peer",
        "purpose",
        "silent",
        "up",
    )

    def __init__(self, peers: Peers, connection: FrameConnection, peer: NodeId | None, purpose: str | None) -> None:
        """``peer`` and ``purpose`` are None for an inbound connection until its PeerHello arrives."""
        self._peers = peers
        self.connection = connection
        self.peer = peer
        self.purpose = purpose
        self.hello: PeerHello | None = None
        self.up = False
        self.asked = False  # a heartbeat or ping was sent, and nothing has arrived since
        self.silent = 0  # checks since then
        self._sent = 0  # bytes sent as of the last check
        self._stuck = 0
        self._rivals: deque[PeerEnd] = deque()  # competing connections, each waiting for a Pong on this link
        loop = asyncio.get_running_loop()
        self.greeted: asyncio.Future[CorgiError | None] = loop.create_future()
        self.lost: asyncio.Future[None] = loop.create_future()

    def put(self, message: Message, payload: Buffer = b"") -> None:
        """Queue a message, to be sent at the end of this loop iteration."""
        size = len(payload)
        frame = encode_frame(message.TYPE, message, 0, size)  # type: ignore[arg-type]
        self.connection.outbox.put(frame, (payload,) if size else ())
        self.connection.written()

    def frame_received(self, frame: Frame) -> None:
        try:
            message = _CODEC.decode(frame)
            if type(message) in _USUAL and self.up and self.peer is not None:
                self.asked, self.silent = False, 0
                self._peers.events.peer_message(self.peer, message, frame.payload)  # type: ignore[arg-type]
            elif type(message) is ErrorReply:
                self._on_refusal(message)
            elif self.up:
                self._message(message, frame.payload)
            elif type(message) is Knock and self.hello is not None and self.purpose == KNOCK:
                self._peers.knocked(self.hello.node, (message.host, message.port))
                self._peers.learn_address(self.hello.node, KNOCK, (message.host, message.port))
                self.connection.abort()
            elif type(message) is PeerHello and self.hello is None:
                self._greet(message)
            else:
                raise CorgiError("malformed-frame", "a peer connection must start with a PeerHello")
        except CorgiError as error:
            self.protocol_failed(error)

    def protocol_failed(self, error: CorgiError) -> None:
        """Send the error and close the connection."""
        self._peers.refused(self, error)
        self.connection.outbox.put(encode_error(0, error))
        self.connection.close()
        self._down(error)

    def secured(self, certificate: str) -> None:
        """Verify the certificate of the node that was dialled, before the PeerHello is sent."""
        assert self.peer is not None
        self.connection.secured(certificate)
        try:
            self._peers.names.check(self.peer, certificate)
        except CorgiError as error:
            self.tls_failed(error)

    def tls_failed(self, error: CorgiError) -> None:
        """Close a dialled connection whose TLS handshake failed."""
        self._peers.refused(self, error)
        self.connection.abort()
        self._down(error)

    def output_drained(self) -> None: ...

    def output_overflowed(self) -> None: ...

    def count_stalls(self) -> int:
        """Return the number of consecutive checks in which the peer read none of the pending output."""
        sent, before = self.connection.sent(), self._sent
        self._sent = sent
        self._stuck = self._stuck + 1 if sent == before and self.connection.waiting() else 0
        return self._stuck

    def connection_lost(self) -> None:
        self._down(None)
        if not self.lost.done():
            self.lost.set_result(None)
        self._peers.ended(self)

    def contest(self, rival: PeerEnd) -> None:
        """Hold back another process with this link's node id until a ping shows whether this one is alive."""
        self._rivals.append(rival)
        self.asked = True
        self.put(Ping())

    def resume(self) -> None:
        """Continue a handshake that was held back."""
        if self.hello is not None and not (self.connection.closed or self.connection.ending):
            try:
                self._greet(self.hello)
            except CorgiError as error:
                self.protocol_failed(error)

    def _greet(self, message: PeerHello) -> None:
        options = self._peers.options
        dialled = self.peer is not None
        self.hello = message
        level = self._peers.level
        if not dialled:
            self._peers.authenticate(self.connection, message)
        version = check_hello(options, message, expected=self.peer, purpose=self.purpose, level=level)
        self._peers.gate.heard(message)
        if message.purpose == FOUND:
            if not dialled:
                self.put(self._peers.hello(FOUND))
            if not self.greeted.done():  # it is cancelled if the node is stopping
                self.greeted.set_result(None)
            self.connection.close()
            return
        self._check_history(message, dialled=dialled)
        for link in self._peers.of_other_process(message):
            if not dialled:
                link.contest(self)
                return
            link.connection.abort()  # another process now has its address
        self.peer, self.purpose = message.node, message.purpose
        if not dialled:
            self.put(self._peers.hello(message.purpose))
        self.up = message.purpose != KNOCK
        if not self.greeted.done():
            self.greeted.set_result(None)
        if self.up:
            self._peers.established(self, message, version)

    def _check_history(self, message: PeerHello, *, dialled: bool) -> None:
        """Refuse a node of another incarnation. It first receives this node's, which may fence it."""
        try:
            self._peers.gate.founding.check_link(message.node, message.founding or EARLIER_RELEASE)
        except CorgiError:
            if not dialled and message.version_max >= levels.PEER_VERSIONS[levels.CLUSTER_INCARNATIONS]:
                self.put(self._peers.hello(message.purpose))
            raise

    def _message(self, message: msgspec.Struct, payload: memoryview) -> None:
        assert self.peer is not None
        self.asked, self.silent = False, 0
        if isinstance(message, Heartbeat):
            self._peers.events.heartbeat(self.peer, message)
        elif isinstance(message, PeerMessage) and not isinstance(message, PeerHello):
            self._peers.events.peer_message(self.peer, message, payload)
        elif type(message) is Ping:
            self.put(Pong())
        elif type(message) is Pong and self._rivals:
            here, there = self._peers.options.node, self.connection.remote
            what = f"node {self.peer} is already running: node {here} has a link to it at {there}"
            if not (rival := self._rivals.popleft()).connection.closed:
                rival.protocol_failed(CorgiError("node-id-in-use", what))
        else:
            raise CorgiError("malformed-frame", "unexpected message after the handshake")

    def _on_refusal(self, reply: ErrorReply) -> None:
        """Handle a refusal from the peer, which then closes the connection."""
        error = error_from_number(reply.error, reply.message)
        self._peers.refused(self, error, by_other=True)
        self.connection.abort()
        if error.code == "node-id-in-use" and self.hello is None:
            self._peers.displaced(error)
        if error.code == "node-removed" and self.hello is None:
            self._peers.removed = True
        self._down(error)

    def _down(self, error: CorgiError | None) -> None:
        if not self.greeted.done():
            self.greeted.set_result(error or CorgiError("unreachable", "the connection broke before the handshake"))
        if self.up:
            self.up = False
            self._peers.broken(self)
        while self._rivals:
            self._rivals.popleft().resume()


class Peers:
    """All peer links of a node. ``start`` begins dialling, and ``accept`` takes over inbound connections."""

    follows_moves = True  # False where links must stay on the configured routes, such as fault-injecting proxies

    def __init__(
        self,
        events: PeerEvents,
        turn: Turn,
        scratch: Scratch,
        options: NodeOptions,
        founding: Founding | None = None,
    ) -> None:
        self.events = events
        self.gate = FoundingDriver(founding or Founding(options.node, options.incarnation))
        self.options = options
        self.level = options.level
        self.knocked: Callable[[NodeId, tuple[str, int]], None] = lambda *_: None  # raises CorgiError to refuse
        self.introduced: Callable[[PeerHello], None] = lambda _: None  # a data link was established
        self.displaced: Callable[[CorgiError], None] = lambda _: None  # another process has this node's id, so stop
        self.tls = NodeTls()
        self.names = NodeNames(options, lambda: Nodes().view)
        self.removed = False  # a member has reported that this node was removed from the cluster
        self._turn = turn
        self._scratch = scratch
        self._addresses: dict[NodeId, tuple[str, int]] = {}
        self._learned: dict[NodeId, dict[str, tuple[str, int]]] = {}  # further addresses, by their source
        self._worked: dict[NodeId, tuple[str, int]] = {}  # where each node last completed a handshake
        self._connector = Connector()
        self._begun = False
        self._data: dict[NodeId, PeerEnd] = {}
        self._beat: dict[NodeId, PeerEnd] = {}
        self._ends: set[PeerEnd] = set()
        self._dialling: dict[NodeId, list[asyncio.Task[None]]] = {}
        self._watching: asyncio.TimerHandle | None = None
        self._logged_until: dict[tuple[NodeId | None, str, bool], float] = {}
        self._connects: dict[NodeId, int] = {}
        self._dropped: dict[NodeId, int] = {}
        self._random = random.Random()

    def start(self, addresses: Mapping[NodeId, tuple[str, int]]) -> None:
        """Start dialling. ``addresses`` must include every member with a higher id.

        Raises CorgiError "invalid-configuration" if one is missing.
        """
        self._addresses = {**addresses, **self._addresses}
        self._begun = True
        for peer in self.options.members:
            if peer > self.options.node and peer not in self._addresses:
                raise CorgiError("invalid-configuration", f"the address of node {peer} is not known")
            self._start_dialling(peer)
        self._watching = self._turn.loop.call_later(WATCH_S, self._watch)
        self.gate.start([peer for peer in self._addresses if peer != self.options.node], self._poll)

    def hello(self, purpose: str, target: int = 0) -> PeerHello:
        return make_hello(self.options, purpose, self.level, target=target, founding=self.gate.founding.shown)

    async def ask(self, peer: NodeId, address: tuple[str, int]) -> PeerHello | CorgiError:
        """Exchange founding states with a member, and return its answer."""
        self._addresses.setdefault(peer, address)
        end = await self._reach(peer, FOUND)
        return end if isinstance(end, CorgiError) else end.hello or CorgiError("unreachable")

    async def _poll(self, peer: NodeId) -> CorgiError | None:
        answer = await self.ask(peer, self._addresses[peer])
        return answer if isinstance(answer, CorgiError) else None

    def add_peer(self, peer: NodeId, address: tuple[str, int]) -> None:
        """Add a node that has joined, or update a node's address."""
        self._addresses[peer] = address
        self.options = replace(self.options, members=tuple(sorted({*self.options.members, peer})))
        if self._begun:
            self._start_dialling(peer)

    def learn_address(self, peer: NodeId, source: str, address: tuple[str, int]) -> None:
        """Note another address at which a node may be. It replaces the last one from the same source."""
        if self.follows_moves:
            self._learned.setdefault(peer, {})[source] = address

    def forget(self, peer: NodeId) -> None:
        """Drop a node that was removed from the cluster."""
        self.options = replace(self.options, members=tuple(node for node in self.options.members if node != peer))
        for task in self._dialling.pop(peer, []):
            task.cancel()
        for end in list(self._ends):
            if end.peer == peer:
                end.connection.abort()

    def _start_dialling(self, peer: NodeId) -> None:
        if peer > self.options.node and peer not in self._dialling:
            self._dialling[peer] = [
                asyncio.create_task(self._dial(peer, purpose), name=f"corgi dial {peer} {purpose}")
                for purpose in PURPOSES
            ]

    async def close(self) -> None:
        """Stop dialling and close all links."""
        if self._watching is not None:
            self._watching.cancel()
        tasks = [task for tasks in (*self._dialling.values(), self.gate.stop()) for task in tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        ends = list(self._ends)
        for end in ends:
            end.connection.flush()
            end.connection.abort()
        await asyncio.gather(*[end.lost for end in ends])

    def abort(self) -> None:
        """Abort all links, because the node has failed."""
        if self._watching is not None:
            self._watching.cancel()
        for task in [task for tasks in (*self._dialling.values(), self.gate.stop()) for task in tasks]:
            task.cancel()
        for end in list(self._ends):
            end.connection.abort()

    # The Network port

    def send(self, peer: NodeId, message: Message, payload: Buffer = b"") -> None:
        """Queue a message on the data link, or drop it if the link is down."""
        end = self._data.get(peer)
        if end is None:
            self._dropped[peer] = self._dropped.get(peer, 0) + 1
        else:
            end.put(message, payload)

    def watch_output(self, peer: NodeId) -> Callable[[], bool]:
        """Return a function that tells whether anything sent to the peer before this call is still queued."""
        if (end := self._data.get(peer)) is None:
            return lambda: False
        position = end.connection.sent() + end.connection.waiting()
        return lambda: self._data.get(peer) is end and end.connection.sent() < position

    def beat(self, peer: NodeId, message: Message) -> None:
        """Queue a message on the heartbeat link, or drop it if the link is down."""
        end = self._beat.get(peer)
        if end is not None:
            end.put(message)
            if type(message) is Heartbeat or (type(message) is Gossip and message.packet.kind == Kind.PING):
                end.asked = True

    def bytes_queued(self, peer: NodeId) -> int:
        """Return the bytes that were given to the current data connection, or 0 if there is none."""
        end = self._data.get(peer)
        return 0 if end is None else end.connection.bytes_queued + end.connection.outbox.bytes

    def bytes_received(self, peer: NodeId) -> int | None:
        """Return the bytes that have arrived on the current data connection, or None if it is not being read."""
        end = self._data.get(peer)
        return end.connection.bytes_received if end is not None and end.connection.reading else None

    def reconnect(self, peer: NodeId) -> None:
        """Close the data connection, so that a new one replaces it."""
        if (end := self._data.get(peer)) is not None:
            logger.warning("the data link to node %d delivers nothing: connecting again", peer)
            end.connection.abort()

    def require(self, level: Level) -> None:
        """Require this feature level of all peers from now on, and disconnect those that do not support it."""
        self.level = level
        for end in [*self._data.values(), *self._beat.values()]:
            if end.hello is not None and end.hello.version_max < levels.PEER_VERSIONS[level]:
                end.connection.abort()

    def statistics(self) -> tuple[LinkStatistics, ...]:
        return tuple(
            LinkStatistics(
                peer=peer,
                data=peer in self._data,
                beat=peer in self._beat,
                output_bytes=self._data[peer].connection.waiting() if peer in self._data else 0,
                connects=self._connects.get(peer, 0),
                dropped=self._dropped.get(peer, 0),
            )
            for peer in self.options.members
            if peer != self.options.node
        )

    # Called by the listener and the connections

    def accept(self, connection: FrameConnection, frame: Frame) -> None:
        """Take over an inbound connection whose first frame, ``frame``, is a PeerHello."""
        end = PeerEnd(self, connection, None, None)
        self._own(connection, end)
        self._ends.add(end)
        end.frame_received(frame)

    def authenticate(self, connection: FrameConnection, hello: PeerHello) -> None:
        """Verify that an inbound connection may speak for the node in its PeerHello.

        A node that was down while others joined cannot know their names. It accepts the knock of an invited node only
        while it is cut off from a majority, since otherwise the members will tell it. Raises CorgiError
        "certificate-refused" or "node-removed".
        """
        if hello.cluster != self.options.cluster:
            return  # check_hello refuses it
        if self.level >= levels.NODE_NAMES and self.names.is_removed(hello.node):
            raise CorgiError("node-removed", f"node {hello.node} was removed from the cluster")
        if not connection.secure:
            return
        members = self.options.members
        if hello.purpose == KNOCK and max(members) < hello.node < 2**16 and 1 + len(self._data) <= len(members) // 2:
            self.names.assume(hello.node, connection.certificate)
        self.names.check(hello.node, connection.certificate)

    def unresolved(self) -> frozenset[NodeId]:
        """Return the nodes whose host names could not be resolved when they were last dialled."""
        return frozenset(peer for peer, address in self._addresses.items() if self._connector.is_unresolved(*address))

    def plaintext_peers(self) -> tuple[NodeId, ...]:
        """Return the nodes to which a link is not encrypted."""
        links = [*self._data.items(), *self._beat.items()]
        return tuple(sorted({peer for peer, end in links if not end.connection.secure}))

    def of_other_process(self, hello: PeerHello) -> list[PeerEnd]:
        """Return the links to a different process with the node id in ``hello``, the heartbeat link first."""
        if self.level < levels.REPLICA_SETS:
            return []
        links = [table[hello.node] for table in (self._beat, self._data) if hello.node in table]
        return [link for link in links if link.hello is not None and not same_process(link.hello, hello)]

    def established(self, end: PeerEnd, hello: PeerHello, version: int) -> None:
        """Activate a link whose handshake is complete."""
        peer = hello.node
        table = self._table(end)
        old = table.get(peer)
        if old is not None:
            old.connection.abort()
            old.connection_lost()
        table[peer] = end
        self.tls.prioritise(end.connection.host)
        self._connects[peer] = self._connects.get(peer, 0) + 1
        if end.purpose == DATA:
            logger.info("connected to node %d", peer)
            self.introduced(hello)
            self.events.peer_connected(peer, hello.incarnation, version)

    def broken(self, end: PeerEnd) -> None:
        """Handle an established link going down."""
        table = self._table(end)
        if end.peer is not None and table.get(end.peer) is end:
            del table[end.peer]
            if end.purpose == DATA:
                logger.info("lost node %d", end.peer)
                self.events.peer_lost(end.peer)

    def refused(self, end: PeerEnd, error: CorgiError, *, by_other: bool = False) -> None:
        """Log a refusal. Refused nodes retry quickly, so each reason is logged once per LOG_AGAIN_S."""
        if error.code == "unreachable" or (end.purpose == FOUND and end.peer is not None):
            return  # the founding driver reports what it is waiting for
        claimed = end.hello.node if end.hello is not None else end.peer
        key = (claimed, error.code, by_other)
        now = self._turn.loop.time()
        if now < self._logged_until.get(key, 0.0) or len(self._logged_until) > LOGGED_MAX:
            return
        self._logged_until[key] = now + LOG_AGAIN_S
        who = f"node {claimed}" if claimed is not None else "a node"
        text = "%s at %s refused this node: %s [%s]" if by_other else "%s at %s was refused: %s [%s]"
        severity = logging.INFO if error.code == "node-removed" else logging.WARNING  # how a node learns of its removal
        logger.log(severity, text, who, end.connection.remote, error.message, error.code)

    def ended(self, end: PeerEnd) -> None:
        self._ends.discard(end)

    # Dialling

    async def _dial(self, peer: NodeId, purpose: str) -> None:
        """Keep one connection to ``peer`` open, redialling indefinitely."""
        delay = FIRST_RETRY_S
        await self.gate.found.wait()
        while True:
            end = await self._reach(peer, purpose)
            if isinstance(end, PeerEnd):
                await asyncio.shield(end.lost)  # close() cancels this task, but must not cancel the future
                delay = FIRST_RETRY_S
            elif end.code != "unreachable":
                delay = REFUSED_RETRY_S
            await asyncio.sleep(delay * (0.5 + self._random.random()))
            delay = min(delay * 2, RETRY_MAX_S)

    def _start_knocking(self) -> None:
        """Knock at each node that should have dialled this one and has not."""
        own = self.options.node
        if self.level < levels.REPLICA_SETS or own not in self._addresses or not self.gate.found.is_set():
            return
        for peer in self.options.members:
            if peer < own and peer not in self._data and peer not in self._dialling and peer in self._addresses:
                self._dialling[peer] = [asyncio.create_task(self._knock(peer), name=f"corgi knock {peer}")]

    async def _knock(self, peer: NodeId) -> None:
        end = await self._reach(peer, KNOCK)
        if isinstance(end, PeerEnd):
            end.put(Knock(*self._addresses[self.options.node]))
            await asyncio.wait([end.lost], timeout=CONNECT_S)
            end.connection.abort()
        del self._dialling[peer]

    async def _reach(self, peer: NodeId, purpose: str) -> PeerEnd | CorgiError:
        """Try each address of a node. Return the link, or "unreachable" unless every address refused the handshake."""
        known = dict.fromkeys([self._addresses[peer], *self._learned.get(peer, {}).values()])
        errors = []
        for address in sorted(known, key=lambda one: one != self._worked.get(peer)):
            tried = 0
            while tried < self._connector.alternatives(*address):
                tried += 1
                end = PeerEnd(self, FrameConnection(self._turn, self._scratch, OUTPUT_MAX), peer, purpose)
                if (error := await self._connect(end, address)) is None:
                    self._worked[peer] = address
                    return end
                errors.append(error)
                if error.code == "unreachable":
                    break
        return min(errors, key=lambda error: error.code != "unreachable", default=CorgiError("unreachable"))

    async def _connect(self, end: PeerEnd, address: tuple[str, int]) -> CorgiError | None:
        """Connect and perform the handshake. Return None on success, else the error."""
        assert end.peer is not None
        assert end.purpose is not None
        connection = end.connection
        host, port = address
        self._own(connection, end)
        protocol = self.tls.dial(connection, end.secured, end.tls_failed)
        try:
            async with asyncio.timeout(CONNECT_S):
                sock = await self._connector.connect(host, port)
                await hand_to_loop(sock, protocol)
                self._ends.add(end)
                end.put(self.hello(end.purpose, end.peer))
                return await end.greeted
        except (OSError, TimeoutError, UnicodeError) as error:  # UnicodeError: an invalid DNS name
            connection.abort()
            return CorgiError("unreachable", str(error))

    def _own(self, connection: FrameConnection, end: PeerEnd) -> None:
        connection.owner = end
        connection.output_max = OUTPUT_MAX
        receiver = connection.receiver
        assert isinstance(receiver, Receiver)
        receiver.eager_bytes = EAGER_BYTES
        receiver.header_bytes_max = FRAME_BYTES_MAX

    def _table(self, end: PeerEnd) -> dict[NodeId, PeerEnd]:
        return self._data if end.purpose == DATA else self._beat

    def _watch(self) -> None:
        """Disconnect nodes that are silent or not reading, since a machine that loses power sends no FIN.

        This counts checks instead of seconds. After a local stall, one check runs late, before the heartbeats are read.
        """
        for peer, end in [*self._beat.items(), *self._data.items()]:
            end.silent += end.asked
            if end.silent > SILENT_WATCHES:
                logger.warning("node %d is not responding: closing its links", peer)
                end.connection.abort()
                if peer in self._data:
                    self._data[peer].connection.abort()
        for peer, end in list(self._data.items()):
            if end.count_stalls() > SILENT_WATCHES:
                logger.warning(
                    "node %d is not reading: closing its link with %d bytes unsent", peer, end.connection.waiting()
                )
                end.connection.abort()
        self._start_knocking()
        self._watching = self._turn.loop.call_later(WATCH_S, self._watch)
