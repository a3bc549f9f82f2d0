"""A client that reads one queue, over one connection to its partition's leader.

A full client keeps a connection to every node and wakes ten times a second while it has a worker. A gateway that serves
thousands of inboxes, each with its own token, can afford neither. This client takes a quarter of the memory, and wakes
only for heartbeats. In exchange, a change of leader costs it a new connection.
"""

import asyncio
import logging
import os
import random
import secrets
import socket
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from corgi.base.errors import BY_NUMBER, UNKNOWN_TOPIC, CorgiError
from corgi.base.ids import META, SYSTEM_TOPIC_NAMES, NodeId
from corgi.base.support.backoff import Backoff
from corgi.client.consume.leases.lender import LeaseTerms, Lender, Settle
from corgi.client.core.links import Address, Answer, Link
from corgi.client.core.login import Credentials
from corgi.client.core.names import name_error
from corgi.client.core.options import ClientOptions
from corgi.client.core.queue_workers import HEARTBEATS_PER_SESSION, QueueWorkers
from corgi.client.core.requests import RequestTracker
from corgi.client.core.routing import NO_NODE, Routing, TopicRoute, replaced_error
from corgi.client.tasks import start_task
from corgi.client.transport import known_nodes
from corgi.client.transport.connection import Connection
from corgi.client.transport.dialing import Connector, hand_to_loop
from corgi.client.transport.encryption import Encryption
from corgi.client.transport.endpoint import Endpoint
from corgi.client.transport.faults import error_of, guarded
from corgi.client.transport.known_nodes import KnownNodes
from corgi.client.transport.shell import introduce
from corgi.wire.messages import HelloReply, LeaderChanged, Metadata, MetadataReply, TopicsChanged, WireMessage
from corgi.wire.queue_messages import Taken, WorkEnded
from corgi.wire.receiver import Scratch

logger = logging.getLogger("corgi.client")
SESSION_MS = 30_000  # of its workers; long, because the heartbeats of thousands of these clients add up
SILENCE_S = SESSION_MS / 1000 / HEARTBEATS_PER_SESSION + 4.0  # then the node is given up
REDIAL_MAX_S = 5.0
AVOID_S = 1.0  # a leader that could not be reached is tried again after this time
HINTS_MAX = 1_000
_PROCESS = f"{socket.gethostname()}-{os.getpid()}".encode(errors="replace").decode()[:40]


class QueueClients:
    """What the queue clients of one cluster share. It belongs to one event loop.

    Attributes:
        hints: By topic, the routing table of a recent client. It tells a new one which node to try first.
    """

    def __init__(self, endpoint: Endpoint, *, connect_timeout_s: float, request_timeout_s: float) -> None:
        self.loop = asyncio.get_running_loop()
        self.now = self.loop.time
        self.seeds = endpoint.addresses
        self.options = ClientOptions(connect_timeout_s=connect_timeout_s, request_timeout_s=request_timeout_s)
        self.hints: dict[str, Routing] = {}
        self._encryption = None if endpoint.tls is None else Encryption(endpoint.tls)
        self._connector = Connector()
        self._scratch = Scratch()

    async def open(
        self, token: str, topic: str, terms: LeaseTerms, settle: Settle
    ) -> tuple[Lender, Callable[[], None]]:
        """Connect for the queue `terms.key`. Return its lender, and a function that closes it and disconnects.

        Raises:
            CorgiError: `unreachable`, `authentication-failed`, `unknown-topic` or `invalid-argument`.
        """
        assert terms.key is not None, "this client reads one queue"
        if (invalid := name_error(topic)) is not None:
            raise invalid
        attempt = partial(self._open, token, topic, terms.key, terms, settle)
        known, hint = known_nodes.lookup(self.seeds), self.hints.get(topic)
        if known is not None and hint is not None and hint.cluster == known.cluster:
            try:
                return await attempt(known)  # it starts at the queue's leader
            except CorgiError as error:
                if error.code not in known_nodes.OF_STRANGERS:
                    raise
        return await known_nodes.follow(self.seeds, attempt, hurries=True)

    async def _open(
        self, token: str, topic: str, key: bytes, terms: LeaseTerms, settle: Settle, known: KnownNodes | None
    ) -> tuple[Lender, Callable[[], None]]:
        client = QueueClient(self, token, topic, key, known)
        try:
            name = f"{_PROCESS}-{secrets.token_hex(8)}"
            lender = Lender(
                client, settle, await client.start(), terms, name, session_ms=SESSION_MS, keeps_leases=False
            )
        except BaseException:
            client.close()
            raise

        def close() -> None:
            lender.close()
            client.close()

        return lender, close

    def remember(self, topic: str, routing: Routing) -> None:
        """Keep a routing table as a hint. To save memory, it shares the immutable parts that equal the last one's."""
        if (last := self.hints.get(topic)) is not None and topic in last.topics:
            if last.topics[topic].info == routing.topics[topic].info:
                routing.topics[topic] = last.topics[topic]
            if last.addresses == routing.addresses:
                routing.addresses = last.addresses
        elif len(self.hints) >= HINTS_MAX:
            self.hints.clear()
        self.hints[topic] = routing

    async def dial(self, client: QueueClient, address: Address) -> None:
        """Open a connection. The client's ``link_up`` or ``dial_failed`` follows."""
        connection = Connection(client, address, self._scratch)
        try:
            protocol = connection if self._encryption is None else self._encryption.wrap(connection, address.host)
            async with asyncio.timeout(self.options.connect_timeout_s):
                sock = await self._connector.connect(address.host, address.port)
                await hand_to_loop(sock, protocol)
        except (OSError, UnicodeError) as error:
            if client.connection is connection:
                connection.abandon()
            else:
                client.dial_failed(address, CorgiError("unreachable", str(error) or "the connection attempt timed out"))


class QueueClient:
    """See the module. It is both the ``Owner`` and the ``Core`` of its connection.

    Attributes:
        refusal: Why the client has ended, if it has.
    """

    __slots__ = (
        "_avoid_until", "_avoided", "_backoff", "_dial", "_dial_at", "_key", "_last_error", "_moving",
        "_other_cluster", "_refusals", "_requests", "_rotation", "_shared", "_started", "_timer", "_timer_at", "_topic",
        "_woken", "connection", "credentials", "dirty", "loop", "options", "queue_workers", "refusal", "routing",
    )  # fmt: skip

    tokens = None  # its token is never renewed

    def __init__(self, shared: QueueClients, token: str, topic: str, key: bytes, known: KnownNodes | None) -> None:
        self.loop = shared.loop
        self.options = replace(shared.options, token=token, cluster="" if known is None else known.cluster)
        self.credentials = Credentials(self.options)
        self.routing = Routing()
        if known is not None:
            self.routing.addresses = known.addresses
        self.refusal: CorgiError | None = None
        self.connection: Connection | None = None
        self.dirty: dict[Connection, None] = {}
        self._requests = RequestTracker(self.options, self.routing, shared, random.random)
        self.queue_workers = QueueWorkers(self.options, self.routing, shared, random.random, self._requests, self.wake)
        introduce(self.queue_workers)
        self._shared, self._topic, self._key = shared, topic, key
        self._backoff = Backoff(self.options.redial_min_s, REDIAL_MAX_S, random.random)
        self._started: asyncio.Future[None] | None = None
        self._dial: asyncio.Task[None] | None = None
        self._dial_at: float | None = 0.0  # None while there is a connection or an attempt
        self._avoided: Address | None = None
        self._avoid_until = self._timer_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._last_error: CorgiError | None = None
        self._other_cluster: CorgiError | None = None  # from an address that another cluster has taken
        self._rotation, self._refusals = random.randrange(256), 0
        self._moving = self._woken = False

    @property
    def core(self) -> QueueClient:
        return self

    async def start(self) -> TopicRoute:
        """See ``QueueClients.open``."""
        self._started = self.loop.create_future()
        self._advance()
        await asyncio.wait([self._started], timeout=self.options.request_timeout_s)
        self._started = None
        if self.refusal is not None:
            raise self.refusal.copy()
        if self._topic not in self.routing.topics:
            reason = self._last_error.message if self._last_error else "no node has answered yet"
            raise self._other_cluster or CorgiError("unreachable", f"no node can be reached: {reason}")
        return self.routing.topics[self._topic]

    def close(self, error: CorgiError | None = None) -> None:
        """Send what is pending, and disconnect. Workers that remain fail with ``error``."""
        if self.refusal is not None:
            return
        self.refusal = error or CorgiError("closed", "the client is closed")
        self.queue_workers.close(self.refusal)
        self._requests.close(self.refusal)
        self._report_start()
        for pending in (self._timer, self._dial):
            if pending is not None:
                pending.cancel()
        if self.connection is not None:
            self.connection.write()
            self.connection.close()

    # Events of the connection

    def opened(self, connection: Connection) -> None:
        self.connection, self._dial = connection, None
        if self.refusal is not None:
            connection.close()

    def greeted(self) -> None:
        """Do nothing, because ``link_up`` has checked the cluster."""

    def lost(self, connection: Connection) -> None:
        self.connection = None
        self.dirty.clear()

    def link_up(self, link: Link, hello: HelloReply, address: Address) -> None:
        if self.routing.cluster not in ("", hello.cluster) or (hello.incarnation is None and self.routing.topics):
            link.close()
            return
        if self.routing.is_foreign(hello.incarnation):
            self.close(replaced_error(hello.incarnation))
            return
        self.routing.links[hello.node] = link
        self._refusals = 0
        link.request(Metadata((self._topic,), True), (), self._on_metadata)

    def link_lost(self, link: Link, error: CorgiError) -> None:
        node = next(iter(self.routing.links), NO_NODE)
        self.routing.links.clear()
        self.queue_workers.link_lost(node)
        if self._moving:
            self._moving, self._dial_at = False, 0.0
        else:
            self.dial_failed(self.routing.addresses.get(node), error)

    def dial_failed(self, address: Address | None, error: CorgiError) -> None:
        """Try another node. Give up once most have refused, because a single one may only lag behind."""
        self._dial, self._last_error = None, error
        self._dial_at = self.loop.time() + self._backoff.next()
        self._avoided, self._avoid_until = address, self._dial_at + AVOID_S
        self._refusals += not error.retryable
        if error.code == "wrong-cluster":
            self._other_cluster = error
        if 2 * self._refusals > len(self._addresses()):
            self.close(error)
        self.wake()

    def link_drained(self, link: Link) -> None:
        """Do nothing, because this client writes little."""

    def pushed(self, link: Link, message: WireMessage, payload: memoryview) -> None:
        if isinstance(message, (Taken, WorkEnded)):
            try:
                self.queue_workers.pushed(message, payload)
            except CorgiError:
                link.close()  # a malformed batch
        elif isinstance(message, LeaderChanged):
            for group, leader, term in message.leaders:
                self.routing.leader_changed(group, leader, term)
        elif isinstance(message, TopicsChanged) and SYSTEM_TOPIC_NAMES[META] in message.names:
            link.request(Metadata((self._topic,)), (), self._on_metadata)

    def fail(self, fault: Exception) -> None:
        logger.critical("the client failed with an internal error; please report this", exc_info=fault)
        self.close(error_of(fault))

    def wake(self) -> None:
        if not self._woken and self.refusal is None:
            self._woken = True
            self.loop.call_soon(self._flush)

    # Following the leader

    def _on_metadata(self, answer: Answer, _: memoryview) -> None:
        if not isinstance(answer, MetadataReply):
            if self.connection is not None:
                self.connection.close()
            return
        addresses = self.routing.addresses
        self.routing.learn(answer)
        if self.routing.addresses != addresses:
            known_nodes.record(self._shared.seeds, self.routing)
        if self._topic in self.routing.topics:
            self._shared.remember(self._topic, self.routing)
            self._report_start()
        else:
            kind = BY_NUMBER.get(next((info.error for info in answer.topics), 0) or UNKNOWN_TOPIC)
            code = "unknown-topic" if kind is None else kind.code
            self.close(CorgiError(code, f"the topic {self._topic!r}: {CorgiError(code).message}"))

    def _report_start(self) -> None:
        if self._started is not None and not self._started.done():
            self._started.set_result(None)

    def _addresses(self) -> Sequence[Address]:
        return list(dict.fromkeys([*self.routing.addresses.values(), *self._shared.seeds]))

    def _leader(self, routing: Routing) -> NodeId:
        """Return the leader of the queue's partition, or NO_NODE if it is unknown or has just failed."""
        route = routing.topics.get(self._topic)
        group = len(routing.leaders) if route is None else route.groups[route.keyed[self._key]]
        leader = routing.leaders[group] if group < len(routing.leaders) else NO_NODE
        address = routing.addresses.get(leader)
        failed = address == self._avoided and self.loop.time() < self._avoid_until
        return NO_NODE if address is None or failed else leader

    def _next_address(self) -> Address:
        hint = self._shared.hints.get(self._topic, self.routing)
        routing = hint if not self.routing.topics and hint.cluster == self.options.cluster else self.routing
        if leader := self._leader(routing):
            return routing.addresses[leader]
        addresses = [address for address in self._addresses() if address != self._avoided] or self._addresses()
        self._rotation += 1
        return addresses[self._rotation % len(addresses)]

    # Flushing and timers

    @guarded
    def _flush(self) -> None:
        self._woken = False
        if self.refusal is not None:
            return
        now = self.loop.time()
        if self.connection is not None and self.routing.links and (leader := self._leader(self.routing)):
            if leader in self.routing.links:
                self._backoff.reset()
            else:
                self._moving = True
                self.connection.close()
        self.queue_workers.flush(now)
        self._requests.flush(now)
        self.dirty.clear()
        if self.connection is not None:
            self.connection.write()
        times = (self._dial_at, self._requests.next_deadline(now), self.queue_workers.next_request_at())
        deadline = min([now + SILENCE_S / 2, *[time for time in times if time is not None]])
        if self._timer is None or deadline < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer, self._timer_at = self.loop.call_at(deadline, self._advance), deadline

    @guarded
    def _advance(self) -> None:
        now = self.loop.time()
        stalled, self._timer = now - self._timer_at > SILENCE_S / 8, None  # then silence says nothing about the node
        if self._dial_at is not None and now >= self._dial_at:
            self._dial_at = None
            self._dial = start_task(self._shared.dial(self, self._next_address()), loop=self.loop)
        elif self.connection is not None and now - self.connection.heard_at() > SILENCE_S and not stalled:
            self.connection.close()
        self._requests.advance(now)
        self.queue_workers.advance(now)
        self.wake()
