"""TCP links to the other nodes: the implementation of the ``Network`` port.

Each pair of nodes has two connections: one for data, and one for heartbeats and gossip, which must not queue behind
data. ``peer_dialer`` opens them, and ``peer_end`` performs the handshake. A node's new connection replaces its old one.
Links exist only between nodes of the same incarnation (``paxos.founding``).

Nothing is buffered for a disconnected node. The node bounds the data that it queues on a link (``broker.links``).
A node that reads nothing for several seconds is disconnected.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from corgi.base import levels
from corgi.base.cluster.command import Buffer
from corgi.base.cluster.gossip import Kind
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.levels import Level
from corgi.base.ports import Message
from corgi.broker.membership.node_names import NodeNames
from corgi.broker.options import NodeOptions
from corgi.core.paxos.founding import Founding
from corgi.core.paxos.node_messages import Gossip, Heartbeat, PeerHello
from corgi.core.state.metadata.nodes import Nodes
from corgi.server.runtime.connection import FrameConnection
from corgi.server.runtime.founding import FoundingDriver
from corgi.server.runtime.handshake import DATA, FOUND, KNOCK, make_hello, same_process
from corgi.server.runtime.peer_dialer import PeerDialer
from corgi.server.runtime.peer_end import PeerEnd, PeerEvents
from corgi.server.runtime.tls import NodeTls
from corgi.server.runtime.turn import Turn
from corgi.wire.frame import Frame
from corgi.wire.receiver import Scratch

WATCH_S = 1.0
SILENT_WATCHES = 5  # checks without a response, or without any pending output being read, before disconnecting
LOG_AGAIN_S = 60.0  # a repeated refusal is logged at this interval
LOGGED_MAX = 1000

logger = logging.getLogger("corgi.peers")


@dataclass(frozen=True, slots=True)
class LinkStatistics:
    """One peer's links. ``output_bytes`` is unsent data; ``dropped`` counts messages sent while disconnected."""

    peer: NodeId
    data: bool
    beat: bool
    output_bytes: int
    connects: int
    dropped: int


class Peers:
    """All peer links of a node. ``start`` begins dialling, and ``accept`` takes over inbound connections."""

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
        self.dialer = PeerDialer(self, turn, scratch)
        self._turn = turn
        self._data: dict[NodeId, PeerEnd] = {}
        self._beat: dict[NodeId, PeerEnd] = {}
        self._ends: set[PeerEnd] = set()
        self._watching: asyncio.TimerHandle | None = None
        self._logged_until: dict[tuple[NodeId | None, str, bool], float] = {}
        self._connects: dict[NodeId, int] = {}
        self._dropped: dict[NodeId, int] = {}

    def start(self, addresses: Mapping[NodeId, tuple[str, int]]) -> None:
        """Start dialling, and watching the links. Raises the errors of ``PeerDialer.start``."""
        self.dialer.start(addresses)
        self._watching = self._turn.loop.call_later(WATCH_S, self._watch)

    def hello(self, purpose: str, target: int = 0) -> PeerHello:
        return make_hello(self.options, purpose, self.level, target=target, founding=self.gate.founding.shown)

    def add_peer(self, peer: NodeId, address: tuple[str, int]) -> None:
        """Add a node that has joined, or update a node's address."""
        self.options = replace(self.options, members=tuple(sorted({*self.options.members, peer})))
        self.dialer.add_peer(peer, address)

    def forget(self, peer: NodeId) -> None:
        """Drop a node that was removed from the cluster."""
        self.options = replace(self.options, members=tuple(node for node in self.options.members if node != peer))
        self.dialer.forget(peer)
        for end in list(self._ends):
            if end.peer == peer:
                end.connection.abort()

    async def close(self) -> None:
        """Stop dialling and close all links."""
        if self._watching is not None:
            self._watching.cancel()
        await asyncio.gather(*self.dialer.stop(), return_exceptions=True)
        ends = list(self._ends)
        for end in ends:
            end.connection.flush()
            end.connection.abort()
        await asyncio.gather(*[end.lost for end in ends])

    def abort(self) -> None:
        """Abort all links, because the node has failed."""
        if self._watching is not None:
            self._watching.cancel()
        self.dialer.stop()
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

    def bytes_received(self, peer: NodeId) -> int:
        """Return the bytes that have arrived on the current data connection, or 0 if there is none."""
        end = self._data.get(peer)
        return 0 if end is None else end.connection.bytes_received

    def is_reading(self, peer: NodeId) -> bool:
        """Return whether there is a data connection, and its input is read as it arrives."""
        end = self._data.get(peer)
        return end is not None and end.connection.reading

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

    # Called by the listener, the dialer and the connections

    def accept(self, connection: FrameConnection, frame: Frame) -> None:
        """Take over an inbound connection whose first frame, ``frame``, is a PeerHello."""
        end = PeerEnd(self, connection, None, None)
        self.opened(end)
        end.frame_received(frame)

    def authenticate(self, connection: FrameConnection, hello: PeerHello) -> None:
        """Verify that an inbound connection may speak for the node in its PeerHello.

        A node that was down while others joined cannot know their names. It accepts the knock of an invited node only
        while it is cut off from a majority, since otherwise the members will tell it. Raises CorgiError
        "certificate-refused" or "node-removed".
        """
        if hello.cluster != self.options.cluster:
            return  # check_hello refuses it
        if self.names.is_removed(hello.node):
            raise CorgiError("node-removed", f"node {hello.node} was removed from the cluster")
        if not connection.secure:
            return
        members = self.options.members
        if hello.purpose == KNOCK and max(members) < hello.node < 2**16 and 1 + len(self._data) <= len(members) // 2:
            self.names.assume(hello.node, connection.certificate)
        self.names.check(hello.node, connection.certificate)

    def plaintext_peers(self) -> tuple[NodeId, ...]:
        """Return the nodes to which a link is not encrypted."""
        links = [*self._data.items(), *self._beat.items()]
        return tuple(sorted({peer for peer, end in links if not end.connection.secure}))

    def of_other_process(self, hello: PeerHello) -> list[PeerEnd]:
        """Return the links to a different process with the node id in ``hello``, the heartbeat link first."""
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
        end.connection.retransmit_soon()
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
        named = end.hello.node if end.hello is not None else end.peer
        key = (named, error.code, by_other)
        now = self._turn.loop.time()
        if now < self._logged_until.get(key, 0.0) or len(self._logged_until) > LOGGED_MAX:
            return
        self._logged_until[key] = now + LOG_AGAIN_S
        who = f"node {named}" if named is not None else "a node"
        text = "%s at %s refused this node: %s [%s]" if by_other else "%s at %s was refused: %s [%s]"
        severity = logging.INFO if error.code == "node-removed" else logging.WARNING  # how a node learns of its removal
        logger.log(severity, text, who, end.connection.remote, error.message, error.code)

    def on_knock(self, peer: NodeId, address: tuple[str, int], origin: str) -> None:
        """Handle a node's request to be dialled, sent from the IP address ``origin``. Raises CorgiError to refuse."""
        self.knocked(peer, address)
        self.dialer.learn_address(peer, KNOCK, address)
        _, port = address
        self.dialer.learn_address(peer, "origin", (origin, port))

    def has_data_link(self, peer: NodeId) -> bool:
        return peer in self._data

    def opened(self, end: PeerEnd) -> None:
        self._ends.add(end)

    def ended(self, end: PeerEnd) -> None:
        self._ends.discard(end)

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
        self.dialer.knock_if_unlinked()
        self._watching = self._turn.loop.call_later(WATCH_S, self._watch)
