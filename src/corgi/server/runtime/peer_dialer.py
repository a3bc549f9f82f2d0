"""Dialling the other nodes, and the addresses at which they may be.

The node with the lower id dials, so reconnecting needs no coordination. A node that is not
dialled asks for it with a knock, since the other node may have been down when it joined. A node without an incarnation
(``paxos.founding``) dials only to ask its peers for theirs.

A node may move. Its configured address, its address in `__meta` and the one from its last knock are tried in turn. So
is the IP address that the knock came from, because DNS may still have the old one. A PeerHello names the node that it
is meant for, so one that reaches another member cannot replace that member's link.
"""

import asyncio
import random
from collections.abc import Mapping
from typing import Protocol

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.support.backoff import Backoff
from corgi.client.tasks import start_task
from corgi.client.transport.dialing import Connector, hand_to_loop
from corgi.core.paxos.node_messages import Knock, PeerHello
from corgi.server.runtime.connection import FrameConnection
from corgi.server.runtime.handshake import FOUND, KNOCK, PURPOSES
from corgi.server.runtime.peer_end import OUTPUT_MAX, LinkTable, PeerEnd
from corgi.server.runtime.tls import NodeTls
from corgi.server.runtime.turn import Turn
from corgi.wire.receiver import Scratch

FIRST_RETRY_S = 0.002
RETRY_MAX_S = 0.200  # maximum redial interval for an unreachable node
REFUSED_RETRY_S = 2.0  # redial interval after a refused handshake
CONNECT_S = 2.0  # timeout for connecting plus the handshake


class DialledLinks(LinkTable, Protocol):
    """The node's links, as the dialer uses them. ``Peers`` documents the members."""

    tls: NodeTls

    def has_data_link(self, peer: NodeId) -> bool: ...

    def opened(self, end: PeerEnd) -> None: ...


class PeerDialer:
    """Keeps a task for each connection that this node must open."""

    follows_moves = True  # False where links must stay on the configured routes, such as fault-injecting proxies

    def __init__(self, peers: DialledLinks, turn: Turn, scratch: Scratch) -> None:
        self._peers = peers
        self._turn = turn
        self._scratch = scratch
        self._addresses: dict[NodeId, tuple[str, int]] = {}
        self._learned: dict[NodeId, dict[str, tuple[str, int]]] = {}  # further addresses, by their source
        self._worked: dict[NodeId, tuple[str, int]] = {}  # where each node last completed a handshake
        self._connector = Connector()
        self._begun = False
        self._dialling: dict[NodeId, list[asyncio.Task[None]]] = {}
        self._random = random.Random()

    def start(self, addresses: Mapping[NodeId, tuple[str, int]]) -> None:
        """Start dialling. ``addresses`` must include every member with a higher id.

        Raises CorgiError "invalid-configuration" if one is missing.
        """
        self._addresses = {**addresses, **self._addresses}
        self._begun = True
        for peer in self._peers.options.members:
            if peer > self._peers.options.node and peer not in self._addresses:
                raise CorgiError("invalid-configuration", f"the address of node {peer} is not known")
            self._start_dialling(peer)
        self._peers.gate.start([peer for peer in self._addresses if peer != self._peers.options.node], self._poll)

    def stop(self) -> list[asyncio.Task[None]]:
        """Cancel all tasks that dial, and return them."""
        tasks = [task for tasks in (*self._dialling.values(), self._peers.gate.stop()) for task in tasks]
        for task in tasks:
            task.cancel()
        return tasks

    def add_peer(self, peer: NodeId, address: tuple[str, int]) -> None:
        self._addresses[peer] = address
        if self._begun:
            self._start_dialling(peer)

    def forget(self, peer: NodeId) -> None:
        for task in self._dialling.pop(peer, []):
            task.cancel()

    def learn_address(self, peer: NodeId, source: str, address: tuple[str, int]) -> None:
        """Note another address at which a node may be. It replaces the last one from the same source."""
        if self.follows_moves:
            self._learned.setdefault(peer, {})[source] = address

    def unresolved(self) -> frozenset[NodeId]:
        """Return the nodes whose host names could not be resolved when they were last dialled."""
        return frozenset(peer for peer, address in self._addresses.items() if self._connector.is_unresolved(*address))

    async def ask(self, peer: NodeId, address: tuple[str, int]) -> PeerHello | CorgiError:
        """Exchange founding states with a member, and return its answer."""
        self._addresses.setdefault(peer, address)
        end = await self._reach(peer, FOUND)
        if isinstance(end, CorgiError):
            return end
        return end.hello or CorgiError("unreachable")

    def knock_if_unlinked(self) -> None:
        """Knock at each node that should have dialled this one and has not."""
        own = self._peers.options.node
        if own not in self._addresses or not self._peers.gate.found.is_set():
            return
        for peer in self._peers.options.members:
            should_have_dialled = peer < own and not self._peers.has_data_link(peer)
            if should_have_dialled and peer not in self._dialling and peer in self._addresses:
                self._dialling[peer] = [start_task(self._knock(peer), name=f"corgi knock {peer}")]

    async def _poll(self, peer: NodeId) -> CorgiError | None:
        answer = await self.ask(peer, self._addresses[peer])
        return answer if isinstance(answer, CorgiError) else None

    def _start_dialling(self, peer: NodeId) -> None:
        if peer > self._peers.options.node and peer not in self._dialling:
            self._dialling[peer] = [
                start_task(self._dial(peer, purpose), name=f"corgi dial {peer} {purpose}") for purpose in PURPOSES
            ]

    async def _dial(self, peer: NodeId, purpose: str) -> None:
        """Keep one connection to ``peer`` open, redialling indefinitely."""
        backoff = Backoff(FIRST_RETRY_S, RETRY_MAX_S, self._random.random)
        await self._peers.gate.found.wait()
        while True:
            end = await self._reach(peer, purpose)
            if isinstance(end, PeerEnd):
                await asyncio.shield(end.lost)  # close() cancels this task, but must not cancel the future
                backoff.reset()
            elif end.code != "unreachable":
                await asyncio.sleep(REFUSED_RETRY_S)
            await asyncio.sleep(backoff.next())

    async def _knock(self, peer: NodeId) -> None:
        end = await self._reach(peer, KNOCK)
        if isinstance(end, PeerEnd):
            end.put(Knock(*self._addresses[self._peers.options.node]))
            await asyncio.wait([end.lost], timeout=CONNECT_S)
            end.connection.abort()
        del self._dialling[peer]

    async def _reach(self, peer: NodeId, purpose: str) -> PeerEnd | CorgiError:
        """Try each address of a node. Return the link, or "unreachable" unless every address refused the handshake."""
        known = dict.fromkeys([self._addresses[peer], *self._learned.get(peer, {}).values()])
        errors = []
        for address in sorted(known, key=lambda candidate: candidate != self._worked.get(peer)):
            tried = 0
            while tried < self._connector.alternatives(*address):
                tried += 1
                end = PeerEnd(self._peers, FrameConnection(self._turn, self._scratch, OUTPUT_MAX), peer, purpose)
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
        protocol = self._peers.tls.dial(connection, end.secured, end.tls_failed)
        try:
            async with asyncio.timeout(CONNECT_S):
                sock = await self._connector.connect(host, port)
                await hand_to_loop(sock, protocol)
                self._peers.opened(end)
                end.put(self._peers.hello(end.purpose, end.peer))
                return await end.greeted
        except (OSError, TimeoutError, UnicodeError) as error:  # UnicodeError: an invalid DNS name
            connection.abort()
            return CorgiError("unreachable", str(error))
