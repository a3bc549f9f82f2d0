"""Connections to the nodes. All are kept open, so that failover needs no new connection.

A node gets one link, even if it is known by several addresses (a seed and its advertised address). A silent link is
pinged, and closed if it stays silent for longer than its own data explains (``congestion``). The ping comes soon if an
answer or a push is expected, and rarely otherwise. All
links go to one cluster, that of the first node to complete a handshake.
``disagreement`` is set if a seed belongs to another. The same holds for incarnations of the cluster, as long as a link
to the current one is open.
"""

from collections.abc import Callable, Iterable

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.support.backoff import Backoff
from corgi.client.core.congestion import grace_s
from corgi.client.core.links import Address, Answer, Chance, Clock, Dialer, Link
from corgi.client.core.options import ClientOptions
from corgi.client.core.routing import NO_NODE, Routing
from corgi.wire.messages import HelloReply, Ping

LAG_S = 0.5  # after a local stall this long, silence says nothing about the nodes
UNUSED_PINGS = 30  # a link on which nothing is expected is pinged after this many ping intervals


class Peer:
    """One address, and its node if known."""

    __slots__ = ("address", "backoff", "cluster", "dial_at", "dialing", "error", "node", "seed")

    def __init__(self, address: Address, backoff: Backoff, *, seed: bool) -> None:
        self.address = address
        self.backoff = backoff
        self.seed = seed
        self.cluster = ""  # the cluster id from its last handshake
        self.node = NO_NODE
        self.dialing = False
        self.dial_at = 0.0
        self.error: CorgiError | None = None


class LinkMonitor:
    """Liveness state of an open link: when it was last pinged, and which suspicion was last followed up."""

    __slots__ = ("asked_at", "node", "peer", "suspected_at")

    def __init__(self, node: NodeId, peer: Peer | None) -> None:
        self.node = node
        self.peer = peer
        self.asked_at = -1.0  # no ping is pending
        self.suspected_at = -1.0


class Peers:
    """Connects to the nodes, reconnects with backoff, and monitors the links."""

    def __init__(
        self,
        options: ClientOptions,
        routing: Routing,
        clock: Clock,
        chance: Chance,
        dialer: Dialer,
        expects_pushes: Callable[[], bool],
        unanswered_bytes: Callable[[NodeId], int],
    ) -> None:
        self._unanswered_bytes = unanswered_bytes
        self._expects_pushes = expects_pushes
        self._resting = False  # nothing is expected on any link
        self._options = options
        self._routing = routing
        self._clock = clock
        self._chance = chance
        self._dialer = dialer
        self._peers: dict[Address, Peer] = {}
        self._links: dict[Link, LinkMonitor] = {}
        self._advanced_at = clock.now()
        self._cluster = options.cluster
        self._closed = False
        self.disagreement: CorgiError | None = None  # set if two seeds belong to different clusters

    def know(self, addresses: Iterable[Address], node: NodeId = NO_NODE) -> None:
        """Add seed addresses or, if ``node`` is given, that node's advertised address."""
        for address in addresses:
            peer = self._peers.get(address)
            if peer is None:
                backoff = Backoff(self._options.redial_min_s, self._options.redial_max_s, self._chance)
                peer = self._peers[address] = Peer(address, backoff, seed=not node)
            if node:
                peer.node = node
                self._note_failure(peer)

    def follow(self) -> None:
        """Update the addresses to dial: the seeds and the cluster's current nodes."""
        advertised = self._routing.addresses
        wanted = set(advertised.values())
        self._peers = {address: peer for address, peer in self._peers.items() if peer.seed or address in wanted}
        for node, address in advertised.items():
            self.know((address,), node)

    def link_up(self, link: Link, hello: HelloReply, address: Address) -> bool:
        """Handle a completed handshake. If the link is not wanted, close it and return False."""
        peer = self._peers.get(address)
        if peer is not None:
            peer.dialing = False
            peer.cluster = hello.cluster
            peer.error = None
        if (error := self._refusal(hello, address)) is not None:
            if peer is not None:
                peer.error = error
                peer.dial_at = self._clock.now() + peer.backoff.next()
                self._compare(peer, hello)
            link.close()
            return False
        if peer is not None and peer.node != hello.node and self._routing.addresses.get(peer.node) == address:
            peer.dial_at = self._clock.now() + peer.backoff.next()  # a stale DNS answer: keep looking for its node
            peer = None
        if peer is not None:
            peer.node = hello.node
        if self._closed or hello.node in self._routing.links:
            link.close()
            return False
        self._cluster = hello.cluster
        self._routing.learn_incarnation(hello.incarnation)
        if peer is not None:
            peer.backoff.reset()
        self._links[link] = LinkMonitor(hello.node, peer)
        self._routing.links[hello.node] = link
        self._routing.suspected.pop(hello.node, None)
        self._routing.unreachable.discard(hello.node)
        return True

    def link_lost(self, link: Link, error: CorgiError) -> NodeId:
        """Handle a broken link. Return its node, or NO_NODE if the link was not in use."""
        monitor = self._links.pop(link, None)
        if monitor is None:
            return NO_NODE
        self._routing.links.pop(monitor.node, None)
        self._routing.suspected.pop(monitor.node, None)
        self._routing.unreachable.add(monitor.node)
        if monitor.peer is not None:
            monitor.peer.error = _peer_error(error)
            monitor.peer.dial_at = self._clock.now() + monitor.peer.backoff.next()
        return monitor.node

    def dial_failed(self, address: Address, error: CorgiError) -> None:
        peer = self._peers.get(address)
        if peer is not None:
            peer.dialing = False
            peer.error = _peer_error(error)
            peer.dial_at = self._clock.now() + peer.backoff.next()
            self._note_failure(peer)

    def advance(self, now: float) -> None:
        """Dial addresses that are due, ping idle links, and close silent ones."""
        if self._closed:
            return
        for peer in self._peers.values():
            if not peer.dialing and peer.node not in self._routing.links and peer.dial_at <= now:
                peer.dialing = True
                self._dialer.dial(peer.address)
        lagged = now - self._advanced_at > LAG_S + self._options.ping_s
        self._advanced_at = now
        pushes = self._expects_pushes()
        for link, monitor in list(self._links.items()):
            self._listen(link, monitor, now, lagged=lagged, expected=pushes or link.awaits_answer())
        self._resting = not self._expects_anything()

    def flush(self, now: float) -> None:
        """Watch the links closely again once something is expected."""
        if self._resting and self._expects_anything():
            self._resting, self._advanced_at = False, now

    def _expects_anything(self) -> bool:
        return any(link.awaits_answer() for link in self._links) or self._expects_pushes()

    def next_deadline(self) -> float | None:
        if self._closed:
            return None
        times = [
            peer.dial_at for peer in self._peers.values() if not peer.dialing and peer.node not in self._routing.links
        ]
        if self._links and self._resting:
            times.append(min([link.heard_at() for link in self._links]) + UNUSED_PINGS * self._options.ping_s)
        elif self._links:
            times.append(self._advanced_at + self._options.ping_s / 2)
        return min(times, default=None)

    def errors(self) -> list[str]:
        """Return the connection errors, one line per address."""
        return [f"{peer.address}: {peer.error.message}" for peer in self._peers.values() if peer.error]

    def worst_error(self) -> CorgiError | None:
        """Return a non-retryable error, if there is one and every address has failed."""
        errors = [peer.error for peer in self._peers.values() if peer.error is not None]
        if len(errors) < len(self._peers):
            return None
        return next((error for error in errors if not error.retryable), None)

    def login_refused(self) -> bool:
        """Return whether no link is open, and most addresses have refused the credentials."""
        errors = [peer.error for peer in self._peers.values()]
        refusals = sum(error is not None and error.code == "authentication-failed" for error in errors)
        return not self._links and 2 * refusals > len(errors)

    def login_unconfirmed(self) -> bool:
        """Return whether a node has answered that it can neither accept nor refuse the credentials."""
        return any(peer.error is not None and peer.error.code == "unsettled" for peer in self._peers.values())

    def refusals(self) -> list[CorgiError]:
        """Return the errors of the nodes that refuse this client's credentials or TLS settings."""
        unlinked = self._routing.addresses.keys() - self._routing.links.keys()
        errors = [peer.error for peer in self._peers.values() if peer.node in unlinked]
        return [error for error in errors if error and error.code in ("authentication-failed", "tls-failed")]

    def other_cluster(self) -> CorgiError | None:
        """Return the error of an address that belongs to another cluster, if there is one."""
        errors = [peer.error for peer in self._peers.values()]
        return next((error for error in errors if error and error.code == "wrong-cluster"), None)

    def all_unreachable(self) -> bool:
        """Return whether every address was tried and is unreachable."""
        errors = [peer.error for peer in self._peers.values()]
        return all(error is not None and error.code == "unreachable" for error in errors)

    def seeds_answered(self) -> bool:
        """Return whether every seed has completed a handshake or failed."""
        return all(peer.cluster or peer.error is not None for peer in self._peers.values() if peer.seed)

    def close(self) -> None:
        self._closed = True
        for link in list(self._links):
            link.close()

    def _note_failure(self, peer: Peer) -> None:
        if peer.error is not None and peer.node and peer.node not in self._routing.links:
            self._routing.unreachable.add(peer.node)

    def _refusal(self, hello: HelloReply, address: Address) -> CorgiError | None:
        """Return why a node must not be used."""
        routing = self._routing
        cluster = self._cluster or routing.cluster  # the routing table may have been copied from another client
        if cluster and hello.cluster != cluster:
            return CorgiError("wrong-cluster", f"{address} belongs to cluster {hello.cluster}, not {cluster}")
        if routing.is_foreign(hello.incarnation):
            return CorgiError("unreachable", f"it belongs to incarnation {hello.incarnation} of the cluster")
        if hello.incarnation is None and routing.topics:  # it may found another history, with the same topic ids
            return CorgiError("unreachable", "it is waiting to found or rejoin the cluster")
        return None

    def _compare(self, stranger: Peer, hello: HelloReply) -> None:
        """Handle a node of another cluster. If it and one of ours are both seeds, the intended cluster is ambiguous."""
        if self._routing.is_foreign(hello.incarnation) and hello.cluster == self._cluster:
            stranger.cluster = f"its incarnation {hello.incarnation}"
        elif hello.cluster == self._cluster:
            return
        ours = next((peer for peer in self._peers.values() if peer.seed and peer.cluster == self._cluster), None)
        if stranger.seed and ours is not None and self.disagreement is None:
            self.disagreement = CorgiError(
                "wrong-cluster",
                f"the addresses belong to different clusters: {ours.address} to {ours.cluster}, "
                f"{stranger.address} to {stranger.cluster}",
                hint="give the addresses of one cluster only",
            )

    def _listen(self, link: Link, monitor: LinkMonitor, now: float, *, lagged: bool, expected: bool) -> None:
        silent = now - link.heard_at()
        suspected_at = self._routing.suspected.get(monitor.node)
        if suspected_at is not None and suspected_at > monitor.suspected_at:
            monitor.suspected_at = suspected_at
            # Ping now: it may be the next leader, and only traffic clears a suspicion.
            link.request(Ping(), (), _ignore)
        if silent < self._options.ping_s * (1 if expected else UNUSED_PINGS):
            monitor.asked_at = -1.0
        elif monitor.asked_at < 0.0 or lagged:
            monitor.asked_at = now
            link.request(Ping(), (), _ignore)
        elif (overdue_s := now - monitor.asked_at - (self._options.silence_s - self._options.ping_s)) >= 0:
            allowed_s = grace_s(self._routing, monitor.node, self._unanswered_bytes(monitor.node))
            if overdue_s >= allowed_s:
                link.close()


def _peer_error(error: CorgiError) -> CorgiError:
    """Count a node that shuts down as unreachable. It says "closed", which to a caller is a permanent error."""
    return CorgiError("unreachable", error.message) if error.code == "closed" else error


def _ignore(_: Answer, __: memoryview) -> None:
    """Discard a ping response. Its arrival is all that matters."""
