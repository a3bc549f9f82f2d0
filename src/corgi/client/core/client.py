"""The top level of the I/O-free client: dispatches events to its components and combines their deadlines.

    shell or simulator                               Client
    link_up, link_lost, dial_failed, link_drained ->  peers     links to all nodes
    pushed, responses                             ->  routing   nodes, leaders, topics
    publish, subscribe, ask                       ->  producer -> sender      consumer -> subscriber      requests
    advance(), flush(), next_deadline()           ->  all of them

The shell calls ``flush`` at the end of each loop iteration that delivered an event or called ``wake``. It calls
``advance`` and then ``flush`` when ``next_deadline`` is reached.
"""

import contextlib
from collections.abc import Callable, Sequence

from corgi.base import levels
from corgi.base.cluster.command import Buffer
from corgi.base.errors import BY_NUMBER, CorgiError, error_from_number, reworded
from corgi.base.ids import META, SYSTEM_TOPIC_NAMES, NodeId
from corgi.client.core.batch import Identity
from corgi.client.core.consumer import Consumer
from corgi.client.core.links import Address, Answer, Chance, Clock, Dialer, Link
from corgi.client.core.login import LOGIN_FAILED, Credentials
from corgi.client.core.membership import Memberships
from corgi.client.core.names import name_error, with_pattern_hint
from corgi.client.core.options import ClientOptions
from corgi.client.core.peers import Peers
from corgi.client.core.producer import Producer
from corgi.client.core.queue_workers import QueueWorkers
from corgi.client.core.requests import ErrorExtractor, PendingRequest, RequestTracker
from corgi.client.core.routing import NO_NODE, Routing, replaced_error
from corgi.wire.group_messages import GroupChanged
from corgi.wire.messages import (
    Deliver,
    HelloReply,
    InitProducer,
    InitProducerReply,
    LeaderChanged,
    Metadata,
    MetadataReply,
    SubscriptionEnded,
    TopicInfo,
    TopicsChanged,
    WireMessage,
)
from corgi.wire.queue_messages import Taken, WorkEnded
from corgi.wire.transaction_messages import CheckBack
from corgi.wire.user_messages import Throttled


class Client:
    """A client of one cluster. It calls ``wake`` to request a flush at the end of the loop iteration."""

    def __init__(
        self,
        options: ClientOptions,
        seeds: Sequence[Address],
        *,
        clock: Clock,
        chance: Chance,
        dialer: Dialer,
        wake: Callable[[], None],
        name: str = "",
    ) -> None:
        """``name`` is a human-readable name of the program."""
        self.options = options
        self.name = name
        self.routing = Routing()
        self.credentials = Credentials(options)
        self._refusal: CorgiError | None = None  # set once the client is closed or has failed
        self._flushed_at = clock.now()
        self._broken = False
        self.clock = clock
        self._wake = wake
        self._peers = Peers(options, self.routing, clock, chance, dialer, self._expects_pushes, self._unanswered_bytes)
        self._peers.know(seeds)
        self.refusals = self._peers.refusals
        self.other_cluster = self._peers.other_cluster
        self.requests = RequestTracker(options, self.routing, clock, chance)
        self.producer = Producer(options, self.routing, clock, chance, self.need_topic, self._need_identity, wake)
        self.consumer = Consumer(options, self.routing, clock, chance, self.requests, self.need_topic, wake)
        self.memberships = Memberships()
        self.queue_workers = QueueWorkers(options, self.routing, clock, chance, self.requests, wake)
        self.on_check: Callable[[CheckBack], None] = lambda _: None
        self.on_replaced: Callable[[CorgiError], None] = lambda _: None  # the cluster has a new incarnation
        self.on_nodes_changed: Callable[[], None] = lambda: None
        self._topics_wanted: dict[str, None] = {}  # topics whose metadata must be requested
        self._topics_asked: dict[str, None] = {}  # topics with a metadata request in flight
        self._topics_used: dict[str, None] = {}  # topics to refresh after a reconnect
        self._topic_waiters: dict[str, list[Callable[[CorgiError | None], None]]] = {}
        self._identity_wanted = False
        self._ready_waiters: list[Callable[[], None]] = []
        self._seeds_waiters: list[Callable[[], None]] = []

    # User calls (publishing and consuming go to the producer and the consumer)

    @property
    def ready(self) -> bool:
        """Whether a node is connected and the cluster metadata is known."""
        return bool(self.routing.links) and bool(self.routing.leaders)

    @property
    def refusal(self) -> CorgiError | None:
        """The error with which a closed or failed client rejects calls."""
        return None if self._refusal is None else self._refusal.copy()

    @property
    def closed(self) -> bool:
        return self._refusal is not None

    @property
    def connect_failed(self) -> bool:
        """Whether connecting should fail now instead of at the timeout.

        That is so if all known nodes have failed and one error is permanent, if the seeds belong to different clusters,
        or if the client is not ``patient`` and every address is unreachable.
        """
        if self._broken or self._peers.disagreement is not None or self._peers.worst_error() is not None:
            return True
        return not self.options.patient and self._peers.all_unreachable()

    @property
    def disagreement(self) -> CorgiError | None:
        """A "wrong-cluster" error if the seeds belong to different clusters. Only one cluster is ever used."""
        return self._peers.disagreement

    def when_ready(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once the client is ``ready`` or ``connect_failed``."""
        self._ready_waiters.append(callback)
        self._notify_ready()

    def when_seeds_answered(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once every seed has completed its handshake or failed."""
        self._seeds_waiters.append(callback)
        self._notify_ready()

    def ask(
        self,
        message: WireMessage,
        done: Callable[[PendingRequest, Answer, memoryview], None],
        *,
        group: int = 0,
        judge: ErrorExtractor = lambda _: None,
        timeout_s: float = 0.0,
        payload: Sequence[Buffer] = (),
        beside: Sequence[int] = (),
        patient: bool = False,
    ) -> None:
        """Send a request to a suitable node, with retries. See ``requests``."""
        self.requests.ask(
            message,
            done,
            group=group,
            judge=judge,
            timeout_s=timeout_s,
            payload=payload,
            beside=beside,
            patient=patient,
        )
        self._wake()

    def need_topic(self, name: str) -> None:
        """Request a topic's metadata. The producer and the consumer are notified of the result."""
        self._topics_wanted[name] = None
        self._wake()

    def when_topic(self, name: str, callback: Callable[[CorgiError | None], None]) -> None:
        """Call ``callback`` with None once the topic is known, or with the error of the lookup."""
        if name in self.routing.topics:
            callback(None)
            return
        if self._refusal is not None:
            callback(self._refusal.copy())
            return
        self._topic_waiters.setdefault(name, []).append(callback)
        self.need_topic(name)

    def topic_updated(self, info: TopicInfo) -> None:
        """Update the routing table with a topic returned by an admin request."""
        if self.routing.learn_topic(info):
            self._topic_changed(info.name, info.error)

    def unreachable(self) -> CorgiError:
        """Return the reason why the client is not ``ready``."""
        known = self._refusal if self._broken else self._peers.disagreement or self._peers.worst_error()
        if known is not None:
            return known
        reasons = "; ".join(self._peers.errors()) or "no node has answered yet"
        if self._peers.login_unconfirmed():  # programs that wait for their cluster rely on this code
            hint = "check the credentials, and that a majority of the nodes is running"
            return CorgiError("unreachable", f"no node accepts the login yet: {reasons}", hint=hint)
        return CorgiError("unreachable", f"no node can be reached: {reasons}")

    # Events

    def start(self) -> None:
        self._peers.follow()  # the routing table may have been copied from another client
        self.advance()

    def link_up(self, link: Link, hello: HelloReply, address: Address) -> None:
        """Handle a completed handshake."""
        first = not self.routing.links
        self.routing.link_failure = None
        if first and hello.cluster == self.routing.cluster and self.routing.is_foreign(hello.incarnation):
            self._start_over(replaced_error(hello.incarnation))
        if not self._peers.link_up(link, hello, address):
            self.routing.link_failure = self._peers.worst_error()
            self._notify_ready()
            return
        self._notify_ready()
        names = tuple(self._topics_used) if first else ()
        asked_at = self.clock.now()

        def on_answer(answer: Answer, payload: memoryview) -> None:
            self.routing.answered_s[hello.node] = self.clock.now() - asked_at
            self._on_metadata(answer, payload)

        link.request(Metadata(names, True), (), on_answer)
        self.producer.sender.unblock()

    def link_lost(self, link: Link, error: CorgiError) -> None:
        """Handle a broken connection. Its pending requests fail with "outcome-unknown" right after this call."""
        node = self._peers.link_lost(link, error)
        if node != NO_NODE:
            self.consumer.link_lost(node)
            self.queue_workers.link_lost(node)
            self.memberships.link_lost()
            self.producer.sender.unblock()
            self._check_login(error)

    def dial_failed(self, address: Address, error: CorgiError) -> None:
        self._peers.dial_failed(address, error)
        self._check_login(error)
        self._notify_ready()

    def _check_login(self, error: CorgiError) -> None:
        """Give up once most nodes refuse the login. A single node may only lag behind the user directory."""
        if error.message.startswith(LOGIN_FAILED):
            self.routing.link_failure = reworded(error, hint="see: corgi user denials")
        else:
            self.routing.link_failure = self._peers.worst_error() or self.routing.link_failure
        if error.code == "authentication-failed" and self._peers.login_refused():
            self.fail(error)

    def link_drained(self, link: Link) -> None:
        """Handle a socket's send buffer draining."""
        self.producer.sender.unblock()

    def pushed(self, link: Link, message: WireMessage, payload: memoryview) -> None:
        """Handle an unsolicited message from a node."""
        try:
            if isinstance(message, (Deliver, SubscriptionEnded)):
                self.consumer.pushed(message, payload)
            elif isinstance(message, (Taken, WorkEnded)):
                self.queue_workers.pushed(message, payload)
            elif isinstance(message, GroupChanged):
                self.memberships.pushed(message)
            elif isinstance(message, CheckBack):
                self.on_check(message)
            elif isinstance(message, LeaderChanged):
                self._on_leader_changed(message)
            elif isinstance(message, TopicsChanged):
                self._on_topics_changed(link, message.names)
            elif isinstance(message, Throttled):
                self.producer.sender.throttled(link)
        except CorgiError:
            link.close()  # a malformed push: the rest of this connection cannot be trusted

    def advance(self) -> None:
        """Run due timers. The caller then calls ``flush``."""
        if self.closed:
            return
        now = self.clock.now()
        self._peers.advance(now)
        self.requests.advance(now)
        self.memberships.advance(now)
        self.queue_workers.advance(now)
        self.producer.advance(now)

    def flush(self) -> None:
        """Send everything that is ready, at the end of a loop iteration."""
        if self.closed:
            return
        now = self._flushed_at = self.clock.now()
        if self._topics_wanted:
            self._ask_topics()
        if self.producer.sender.gathers(now):
            self._wake()
        else:
            self.producer.sender.flush(now)
        self.consumer.flush(now)
        self.queue_workers.flush(now)
        self.requests.flush(now)
        self._peers.flush(now)

    def next_deadline(self) -> float | None:
        """Return when ``advance`` is next due, in the clock's seconds."""
        times = [
            time
            for time in (
                self._peers.next_deadline(),
                self.requests.next_deadline(self._flushed_at),
                self.producer.next_deadline(),
                self.consumer.next_deadline(self._flushed_at),
                self.memberships.next_deadline(),
                self.queue_workers.next_deadline(),
            )
            if time is not None
        ]
        return min(times, default=None)

    def close(self, error: CorgiError | None = None) -> None:
        """Fail all pending operations and close the links. Later calls fail with ``error``."""
        if self._refusal is not None:
            self._peers.close()
            return
        error = self._refusal = error or CorgiError("closed", "the client is closed")
        self.producer.close(error)
        self.consumer.close(error)
        self.memberships.close(error)
        self.queue_workers.close(error)
        self.requests.close(error)
        self._end_topics(error)
        self._peers.close()

    def fail(self, error: CorgiError) -> None:
        """Shut down after an internal error. All pending operations and later calls fail with ``error``.

        Each component is closed independently, since the error may have left any of them inconsistent.
        """
        if self._refusal is not None:
            return
        self._refusal = error
        self._broken = True
        for end in (
            self.producer.fail,
            self.consumer.close,
            self.memberships.close,
            self.queue_workers.close,
            self.requests.close,
            self._end_topics,
        ):
            with contextlib.suppress(Exception):
                end(error)
        self._notify_ready()
        with contextlib.suppress(Exception):
            self._peers.close()

    def _start_over(self, error: CorgiError) -> None:
        """End all work with ``error``, because its offsets, sequences and leases belong to another history.

        The client stays usable. The cached topics go first, so that no callback can use them.
        """
        self.routing.forget()
        self._peers.disagreement = None
        self.on_replaced(error)
        self.producer.start_over(error)
        self.consumer.fail_all(error)
        self.memberships.close(error)
        self.queue_workers.close(error)
        self.requests.fail_all(error)
        self._end_topics(error)

    def _expects_pushes(self) -> bool:
        return self.consumer.subscribed or self.memberships.next_deadline() is not None

    def _unanswered_bytes(self, node: NodeId) -> int:
        return self.producer.sender.unanswered_bytes(node) + self.requests.unanswered_bytes(node)

    def _end_topics(self, error: CorgiError) -> None:
        for name in list(self._topic_waiters):
            self._notify_topic(name, error.copy())

    # Metadata

    def _on_metadata(self, answer: Answer, _: memoryview) -> None:
        if not isinstance(answer, MetadataReply):
            return
        if self.routing.is_foreign(answer.incarnation):  # the node had none when the link was opened
            if (link := self.routing.links.get(answer.node)) is not None:
                link.close()
            return
        if answer.time_ms:
            self.requests.epoch_s = answer.time_ms / 1000 - self.clock.now()
        before, replicas = list(self.routing.leaders), list(self.routing.replicas)
        addresses = self.routing.addresses
        changed = self.routing.learn(answer)
        if self.routing.addresses != addresses:
            self.on_nodes_changed()
        self._peers.follow()
        if moved := {group for group, nodes in enumerate(replicas) if nodes != self.routing.replicas[group]}:
            self.consumer.leaders_changed(moved)
        self._leaders_moved(before)
        for name in changed:
            self._topic_changed(name, 0)
        self._peers.advance(self.clock.now())
        self._notify_ready()

    def _on_topics_changed(self, link: Link, names: Sequence[str]) -> None:
        if SYSTEM_TOPIC_NAMES[META] in names:  # nodes or replica sets changed; other nodes may not know yet
            link.request(Metadata((), False), (), self._on_metadata)
        for name in names:
            if name in self._topics_used:
                self.need_topic(name)

    def _ask_topics(self) -> None:
        wanted = [name for name in self._topics_wanted if name not in self._topics_asked]
        self._topics_wanted.clear()
        errors = {name: name_error(name) for name in wanted}
        for name, error in errors.items():
            if error is not None:
                self._topic_missing(name, error)
        names = tuple([name for name in wanted if errors[name] is None])
        if not names:
            return
        for name in names:
            self._topics_asked[name] = None
            self._topics_used[name] = None
        self.requests.ask(Metadata(names, False), lambda ask, answer, _: self._on_topic_metadata(names, answer))

    def _on_topic_metadata(self, names: tuple[str, ...], answer: Answer) -> None:
        for name in names:
            self._topics_asked.pop(name, None)
        if isinstance(answer, MetadataReply) and self.routing.is_foreign(answer.incarnation):
            self._on_metadata(answer, memoryview(b""))
            answer = CorgiError("unreachable", "the node belongs to another incarnation of the cluster")
        if isinstance(answer, CorgiError):
            for name in names:
                if name not in self.routing.topics:
                    self._topic_lookup_failed(name, answer)
            return
        known = {name: self.routing.topics.get(name) for name in names}
        self._on_metadata(answer, memoryview(b""))
        if not isinstance(answer, MetadataReply):
            return
        by_name = {info.name: info for info in answer.topics}
        for name in names:
            route = self.routing.topics.get(name)
            if self.routing.is_cluster_outdated:
                self._topic_missing(name, levels.outdated_cluster(self.routing.level))
            elif route is None:
                number = by_name[name].error if name in by_name else 0
                error = error_from_number(number) if number in BY_NUMBER else CorgiError("unknown-topic")
                missing = CorgiError(error.code, f"the topic {name!r}: {error.message}")
                self._topic_missing(name, with_pattern_hint(missing, name))
            elif route is known[name]:
                self._topic_changed(name, 0)  # unchanged, but a caller is waiting for it

    def _topic_changed(self, name: str, error: int) -> None:
        self._topics_used[name] = None
        if name in self.routing.topics:
            self.producer.topic_known(name)
            self.consumer.topic_known(name)
            self._notify_topic(name, None)
        else:
            self._topic_missing(name, CorgiError("unknown-topic", f"the topic {name!r} does not exist"))

    def _topic_lookup_failed(self, name: str, error: CorgiError) -> None:
        """Handle a failed metadata request.

        After a retryable error, records keep waiting until their deadlines, and subscriptions indefinitely.
        """
        if self.closed or not error.retryable:
            self._topic_missing(name, error)
            return
        self._notify_topic(name, error)
        if self.producer.waits_for(name, error) or self.consumer.waits_for(name):
            self.need_topic(name)

    def _topic_missing(self, name: str, error: CorgiError) -> None:
        self._topics_used.pop(name, None)
        self.producer.topic_failed(name, error)
        self.consumer.topic_failed(name, error)
        self._notify_topic(name, error)

    def _notify_topic(self, name: str, error: CorgiError | None) -> None:
        for callback in self._topic_waiters.pop(name, ()):
            callback(error)

    def _notify_ready(self) -> None:
        if self._ready_waiters and (self.ready or self.connect_failed):
            waiters, self._ready_waiters = self._ready_waiters, []
            for callback in waiters:
                callback()
        if self._seeds_waiters and self._peers.seeds_answered():
            waiters, self._seeds_waiters = self._seeds_waiters, []
            for callback in waiters:
                callback()

    # Leaders and identities

    def _on_leader_changed(self, message: LeaderChanged) -> None:
        before = list(self.routing.leaders)
        for group, leader, term in message.leaders:
            self.routing.leader_changed(group, leader, term)
        self._leaders_moved(before)

    def _leaders_moved(self, before: Sequence[int]) -> None:
        moved = {group for group, leader in enumerate(before) if leader != self.routing.leaders[group]}
        if moved:
            self.consumer.leaders_changed(moved)
            self.queue_workers.leaders_changed()
            self.producer.sender.unblock()

    def _need_identity(self) -> None:
        if not self._identity_wanted:
            self._identity_wanted = True
            self.requests.ask(InitProducer(self.name), self._on_producer_id)
            self._wake()

    def _on_producer_id(self, _: PendingRequest, answer: Answer, __: memoryview) -> None:
        self._identity_wanted = False
        if isinstance(answer, InitProducerReply):
            self.producer.identity_known(Identity(answer.producer_id, answer.producer_epoch))
        else:
            self.producer.sender.unblock()  # batches that still need an identity will request it again
