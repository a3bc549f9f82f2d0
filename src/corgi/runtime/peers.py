"""Links to the other nodes: the ``Network`` port on TCP.

Between two nodes there are two connections, one for data and one for heartbeats and gossip, which must not wait.
The node with the lower id dials, the other one listens; whoever lost a connection needs no agreement to get it back.
Both sides introduce themselves with a PeerHello and refuse, in words, what does not belong together. A new connection
of a node replaces its old one.

From feature level 2 on a node that is not dialled knocks: the other may have been away when it joined. And a second
process under one node id is found out, as a story: (1) it dials or knocks, and its introduction is of another start
than that of the present link; (2) it waits, and that link is pinged; (3) if the link ends, the node has restarted;
(4) an answer proves that both run, so the one that waits is refused, and stops.

Nothing is kept for a node that is not connected. What waits on a link is bounded by those who send: they go on when
they are answered (``paxos.followers``, ``broker.replication.outgoing``). A node that reads nothing for seconds loses
its links.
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
from corgi.base.levels import Level
from corgi.base.limits import FRAME_BYTES_MAX, MIB
from corgi.base.ports import Message
from corgi.broker.options import NodeOptions
from corgi.paxos.messages import PEER_TYPES, Gossip, Heartbeat, Knock, PeerHello, PeerMessage
from corgi.runtime.connection import FrameConnection
from corgi.runtime.handshake import DATA, KNOCK, PURPOSES, check_introduction, introduction, same_process
from corgi.runtime.turn import Turn
from corgi.wire.codec import Codec
from corgi.wire.frame import Frame, encode_frame
from corgi.wire.messages import ErrorReply, Ping, Pong
from corgi.wire.receiver import Receiver, Scratch
from corgi.wire.session import encode_error

FIRST_RETRY_S = 0.002
RETRY_MAX_S = 0.200  # between attempts to reach a node that does not answer
REFUSED_RETRY_S = 2.0  # … that answered, and refused or was refused
CONNECT_S = 2.0  # for a connection and its handshake
WATCH_S = 1.0
SILENT_WATCHES = 5  # so many looks without an answer, or without a byte read of what waits, and the links are cut
OUTPUT_MAX = 2**62  # however much waits: a node that reads is not cut off
EAGER_BYTES = 4 * MIB  # a node's frame is given its memory at once, up to this
TELL_AGAIN_S = 60.0  # a refusal that repeats itself is logged so often
TOLD_MAX = 1000

logger = logging.getLogger("corgi.peers")
_CODEC: Codec[msgspec.Struct] = Codec({**PEER_TYPES, ErrorReply.TYPE: ErrorReply, Ping.TYPE: Ping, Pong.TYPE: Pong})


class PeerFacts(Protocol):
    """Whom the links tell: the driver, which hands it to the node."""

    def peer_connected(self, peer: NodeId, incarnation: bytes, version: int) -> None: ...

    def peer_lost(self, peer: NodeId) -> None: ...

    def peer_message(self, peer: NodeId, message: PeerMessage, payload: memoryview) -> None:
        """Raises CorgiError when the message makes no sense: the link is cut."""
        ...

    def heartbeat(self, peer: NodeId, message: Heartbeat) -> None: ...


@dataclass(frozen=True, slots=True)
class LinkStatistics:
    """One peer's links. ``output_bytes`` wait to be sent; ``dropped`` messages found no connection."""

    peer: NodeId
    data: bool
    beat: bool
    output_bytes: int
    connects: int
    dropped: int


class PeerEnd:
    """This node's end of one connection to a peer: owner of the connection from the first frame to the last."""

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
        """``peer`` and ``purpose`` are None when the other side dialled: its introduction tells them."""
        self._peers = peers
        self.connection = connection
        self.peer = peer
        self.purpose = purpose
        self.hello: PeerHello | None = None
        self.up = False
        self.asked = False  # for a heartbeat or an answer, and nothing has come since
        self.silent = 0  # looks since then
        self._sent = 0  # at the last look
        self._stuck = 0
        self._rivals: deque[PeerEnd] = deque()  # each waits for the answer to a Ping on this link
        loop = asyncio.get_running_loop()
        self.greeted: asyncio.Future[CorgiError | None] = loop.create_future()
        self.lost: asyncio.Future[None] = loop.create_future()

    def put(self, message: Message, payload: Buffer = b"") -> None:
        """Queue a message; it leaves at the end of this turn."""
        size = len(payload)
        frame = encode_frame(message.TYPE, message, 0, size)  # type: ignore[arg-type]
        self.connection.outbox.put(frame, (payload,) if size else ())
        self.connection.written()

    def frame_received(self, frame: Frame) -> None:
        try:
            message = _CODEC.decode(frame)
            if type(message) is ErrorReply:
                self._told(message)
            elif self.up:
                self._message(message, frame.payload)
            elif type(message) is Knock and self.hello is not None and self.purpose == KNOCK:
                self._peers.knocked(self.hello.node, (message.host, message.port))
                self.connection.abort()
            elif type(message) is PeerHello and self.hello is None:
                self._greet(message)
            else:
                raise CorgiError("malformed-frame", "a node begins with a PeerHello")
        except CorgiError as error:
            self.protocol_failed(error)

    def protocol_failed(self, error: CorgiError) -> None:
        """Say what is wrong, and be done with this connection."""
        self._peers.refused(self, error)
        self.connection.outbox.put(encode_error(0, error))
        self.connection.close()
        self._down(error)

    def output_drained(self) -> None: ...

    def output_overflowed(self) -> None: ...

    def look(self) -> int:
        """At how many looks in a row the other side had read nothing of what waits."""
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
        """Let another process of this link's node wait until it is known whether this one still runs."""
        self._rivals.append(rival)
        self.asked = True
        self.put(Ping())

    def resume(self) -> None:
        """Go on with an introduction that had to wait."""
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
        version = check_introduction(options, message, expected=self.peer, purpose=self.purpose, level=level)
        for link in self._peers.of_other_process(message):
            if not dialled:
                link.contest(self)
                return
            link.connection.abort()  # its address is another's now
        self.peer, self.purpose = message.node, message.purpose
        if not dialled:
            self.put(introduction(options, message.purpose, level))
        self.up = message.purpose != KNOCK
        if not self.greeted.done():
            self.greeted.set_result(None)
        if self.up:
            self._peers.established(self, message, version)

    def _message(self, message: msgspec.Struct, payload: memoryview) -> None:
        assert self.peer is not None
        self.asked, self.silent = False, 0
        if isinstance(message, Heartbeat):
            self._peers.facts.heartbeat(self.peer, message)
        elif isinstance(message, PeerMessage) and not isinstance(message, PeerHello):
            self._peers.facts.peer_message(self.peer, message, payload)
        elif type(message) is Ping:
            self.put(Pong())
        elif type(message) is Pong and self._rivals:
            here, there = self._peers.options.node, self.connection.remote
            what = f"node {self.peer} runs already: node {here} has a link to it, at {there}"
            if not (rival := self._rivals.popleft()).connection.closed:
                rival.protocol_failed(CorgiError("node-id-in-use", what))
        else:
            raise CorgiError("malformed-frame", "a second introduction")

    def _told(self, reply: ErrorReply) -> None:
        """The other side refuses, and closes."""
        error = error_from_number(reply.error, reply.message)
        self._peers.refused(self, error, by_other=True)
        self.connection.abort()
        if error.code == "node-id-in-use" and self.hello is None:
            self._peers.displaced(error)
        self._down(error)

    def _down(self, error: CorgiError | None) -> None:
        if not self.greeted.done():
            self.greeted.set_result(error or CorgiError("unreachable", "the connection broke before the introduction"))
        if self.up:
            self.up = False
            self._peers.broken(self)
        while self._rivals:
            self._rivals.popleft().resume()


class Peers:
    """All links of one node. ``start`` dials, ``accept`` takes what dialled here, ``close`` ends everything."""

    def __init__(
        self,
        facts: PeerFacts,
        turn: Turn,
        scratch: Scratch,
        options: NodeOptions,
    ) -> None:
        self.facts = facts
        self.options = options
        self.level = options.level
        self.knocked: Callable[[NodeId, tuple[str, int]], None] = lambda *_: None  # raises CorgiError to refuse
        self.displaced: Callable[[CorgiError], None] = lambda _: None  # another process is this node: it has to stop
        self._turn = turn
        self._scratch = scratch
        self._addresses: dict[NodeId, tuple[str, int]] = {}
        self._begun = False
        self._data: dict[NodeId, PeerEnd] = {}
        self._beat: dict[NodeId, PeerEnd] = {}
        self._ends: set[PeerEnd] = set()
        self._dialling: dict[NodeId, list[asyncio.Task[None]]] = {}
        self._watching: asyncio.TimerHandle | None = None
        self._told: dict[tuple[NodeId | None, str, bool], float] = {}
        self._connects: dict[NodeId, int] = {}
        self._dropped: dict[NodeId, int] = {}
        self._random = random.Random()

    def start(self, addresses: Mapping[NodeId, tuple[str, int]]) -> None:
        """Begin to dial. ``addresses``: host and port of the other members, at least of those with a higher id.

        Raises CorgiError "invalid-configuration" when one is missing.
        """
        self._addresses = {**addresses, **self._addresses}
        self._begun = True
        for peer in self.options.members:
            if peer > self.options.node and peer not in self._addresses:
                raise CorgiError("invalid-configuration", f"the address of node {peer} is not known")
            self._begin_to_dial(peer)
        self._watching = self._turn.loop.call_later(WATCH_S, self._watch)

    def meet(self, peer: NodeId, address: tuple[str, int]) -> None:
        """A node has joined the cluster, or is reached elsewhere than the configuration tells."""
        self._addresses[peer] = address
        self.options = replace(self.options, members=tuple(sorted({*self.options.members, peer})))
        if self._begun:
            self._begin_to_dial(peer)

    def forget(self, peer: NodeId) -> None:
        """It was removed: it is no peer any more."""
        self.options = replace(self.options, members=tuple(node for node in self.options.members if node != peer))
        for task in self._dialling.pop(peer, []):
            task.cancel()
        for end in list(self._ends):
            if end.peer == peer:
                end.connection.abort()

    def _begin_to_dial(self, peer: NodeId) -> None:
        if peer > self.options.node and peer not in self._dialling:
            self._dialling[peer] = [
                asyncio.create_task(self._dial(peer, purpose), name=f"corgi dial {peer} {purpose}")
                for purpose in PURPOSES
            ]

    async def close(self) -> None:
        """Dial no more and end all links."""
        if self._watching is not None:
            self._watching.cancel()
        tasks = [task for tasks in self._dialling.values() for task in tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        ends = list(self._ends)
        for end in ends:
            end.connection.flush()
            end.connection.abort()
        await asyncio.gather(*[end.lost for end in ends])

    def abort(self) -> None:
        """End all links at once: the node has failed."""
        if self._watching is not None:
            self._watching.cancel()
        for task in [task for tasks in self._dialling.values() for task in tasks]:
            task.cancel()
        for end in list(self._ends):
            end.connection.abort()

    # the Network port

    def send(self, peer: NodeId, message: Message, payload: Buffer = b"") -> None:
        """Queue on the data link; dropped when there is none."""
        end = self._data.get(peer)
        if end is None:
            self._dropped[peer] = self._dropped.get(peer, 0) + 1
        else:
            end.put(message, payload)

    def beat(self, peer: NodeId, message: Message) -> None:
        """Queue on the heartbeat link; dropped when there is none."""
        end = self._beat.get(peer)
        if end is not None:
            end.put(message)
            if type(message) is Heartbeat or (type(message) is Gossip and message.packet.kind == Kind.PING):
                end.asked = True

    def require(self, level: Level) -> None:
        """From here on only nodes that know this feature level are peers; links to others are cut."""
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

    # what the listener and the connections call

    def accept(self, connection: FrameConnection, frame: Frame) -> None:
        """Take over a connection whose first frame, ``frame``, says that a node dialled."""
        end = PeerEnd(self, connection, None, None)
        self._own(connection, end)
        self._ends.add(end)
        end.frame_received(frame)

    def of_other_process(self, hello: PeerHello) -> list[PeerEnd]:
        """The links to another process of the node that introduces itself, the quicker one first."""
        if self.level < levels.REPLICA_SETS:
            return []
        links = [table[hello.node] for table in (self._beat, self._data) if hello.node in table]
        return [link for link in links if link.hello is not None and not same_process(link.hello, hello)]

    def established(self, end: PeerEnd, hello: PeerHello, version: int) -> None:
        """Both introductions are done: the link carries messages from here on."""
        peer = hello.node
        table = self._table(end)
        old = table.get(peer)
        if old is not None:
            old.connection.abort()
            old.connection_lost()
        table[peer] = end
        self._connects[peer] = self._connects.get(peer, 0) + 1
        if end.purpose == DATA:
            logger.info("connected to node %d", peer)
            self.facts.peer_connected(peer, hello.incarnation, version)

    def broken(self, end: PeerEnd) -> None:
        """A link that carried messages is down."""
        table = self._table(end)
        if end.peer is not None and table.get(end.peer) is end:
            del table[end.peer]
            if end.purpose == DATA:
                logger.info("lost node %d", end.peer)
                self.facts.peer_lost(end.peer)

    def refused(self, end: PeerEnd, error: CorgiError, *, by_other: bool = False) -> None:
        """Log a refusal, each reason once in TELL_AGAIN_S: those who are refused come back soon."""
        claimed = end.hello.node if end.hello is not None else end.peer
        key = (claimed, error.code, by_other)
        now = self._turn.loop.time()
        if now < self._told.get(key, 0.0) or len(self._told) > TOLD_MAX:
            return
        self._told[key] = now + TELL_AGAIN_S
        who = f"node {claimed}" if claimed is not None else "a node"
        text = "%s at %s refuses this node: %s [%s]" if by_other else "%s at %s is refused: %s [%s]"
        logger.warning(text, who, end.connection.remote, error.message, error.code)

    def ended(self, end: PeerEnd) -> None:
        self._ends.discard(end)

    # dialling

    async def _dial(self, peer: NodeId, purpose: str) -> None:
        """Keep one connection to ``peer`` up, for ever."""
        delay = FIRST_RETRY_S
        while True:
            end = PeerEnd(self, FrameConnection(self._turn, self._scratch, OUTPUT_MAX), peer, purpose)
            refusal = await self._connect(end)
            if refusal is None:
                await asyncio.shield(end.lost)  # close cancels this task, not the fact it waits for
                delay = FIRST_RETRY_S
            elif refusal.code != "unreachable":
                delay = REFUSED_RETRY_S
            await asyncio.sleep(delay * (0.5 + self._random.random()))
            delay = min(delay * 2, RETRY_MAX_S)

    def _begin_to_knock(self) -> None:
        """At each node that should dial this one, and has not."""
        own = self.options.node
        if self.level < levels.REPLICA_SETS or own not in self._addresses:
            return
        for peer in self.options.members:
            if peer < own and peer not in self._data and peer not in self._dialling and peer in self._addresses:
                self._dialling[peer] = [asyncio.create_task(self._knock(peer), name=f"corgi knock {peer}")]

    async def _knock(self, peer: NodeId) -> None:
        end = PeerEnd(self, FrameConnection(self._turn, self._scratch, OUTPUT_MAX), peer, KNOCK)
        if await self._connect(end) is None:
            end.put(Knock(*self._addresses[self.options.node]))
            await asyncio.wait([end.lost], timeout=CONNECT_S)
            end.connection.abort()
        del self._dialling[peer]

    async def _connect(self, end: PeerEnd) -> CorgiError | None:
        """Connect and introduce; None when the link is up."""
        assert end.peer is not None
        assert end.purpose is not None
        connection = end.connection
        host, port = self._addresses[end.peer]
        self._own(connection, end)
        try:
            async with asyncio.timeout(CONNECT_S):
                await self._turn.loop.create_connection(lambda: connection, host, port)
                self._ends.add(end)
                end.put(introduction(self.options, end.purpose, self.level))
                return await end.greeted
        except (OSError, TimeoutError, UnicodeError) as error:  # the last: of a name that the DNS cannot hold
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
        """Cut the links of nodes that fell silent or read nothing, also when no close ever comes (a machine that lost
        its power).

        Looks are counted, not seconds: after a stall of this process one look comes late, and the beats behind it.
        """
        for peer, end in [*self._beat.items(), *self._data.items()]:
            end.silent += end.asked
            if end.silent > SILENT_WATCHES:
                logger.warning("node %d has been silent: its links are cut", peer)
                end.connection.abort()
                if peer in self._data:
                    self._data[peer].connection.abort()
        for peer, end in list(self._data.items()):
            if end.look() > SILENT_WATCHES:
                logger.warning("node %d does not read: its link is cut, %d bytes wait", peer, end.connection.waiting())
                end.connection.abort()
        self._begin_to_knock()
        self._watching = self._turn.loop.call_later(WATCH_S, self._watch)
