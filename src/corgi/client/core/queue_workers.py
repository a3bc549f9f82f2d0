"""Queue workers on the client: attaches them to partition leaders and renews their leases with heartbeats.

A worker attaches to the leader of its partition, and reattaches when the leader changes. It keeps its in-flight
messages while a leader has confirmed a heartbeat within the session timeout. After that its leases lapse: the messages
may have been redelivered, so none of them starts any more.

Workers that hold nothing need no lease, so they *sleep*: their heartbeats become rare. A delivery to a sleeping worker
waits here until a heartbeat has renewed the lease. A large idle fleet therefore costs the nodes almost nothing.

A new leader delivers nothing until it knows which messages each client holds. That must survive this race:

1. An attach request is delayed.
2. The worker attaches to another node and receives a message.
3. The delayed request reaches a node that has since become leader, and says that the worker holds nothing.

A client therefore reports when all its workers are attached, and from then on accepts nothing from older leaders.
"""

from collections.abc import Callable, Sequence
from math import inf
from typing import NamedTuple, Protocol

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.base.jobs.declarations import Declaration
from corgi.base.limits import HEADER_BYTES_MAX
from corgi.base.support.backoff import Backoff
from corgi.client.core.attachment_states import Event, State, next_state
from corgi.client.core.continuations import Continuations
from corgi.client.core.isolation import Isolation
from corgi.client.core.links import Answer, Chance, Clock, Link
from corgi.client.core.options import ClientOptions
from corgi.client.core.requests import PendingRequest, RequestTracker
from corgi.client.core.routing import NO_NODE, Routing
from corgi.wire.messages import WireMessage
from corgi.wire.queue_bounds import KEY_BYTES_MAX, ROOM_MAX, SLEEP_SESSIONS
from corgi.wire.queue_messages import StillWorking, StillWorkingReply, StopWork, Taken, Work, WorkEnded, WorkReply

HEARTBEATS_PER_SESSION = 3  # heartbeats per session timeout
SESSION_CHARACTERS = 230
LEASE_CHECK_S = 0.1  # interval between checks for expired leases, while a worker holds messages or a heartbeat is late
LATE_SHARE = 0.45  # of the session timeout: a lease of this age shows that a heartbeat is late
HELD_SHARE = 0.95  # share of the session for which the client trusts a lease; a margin for clock drift
HELD_CLOSED_S = 2.5  # lease after a disconnect; the leader waits 3 s
ATTACH_S = 5.0
NO_NUMBER = -1  # of an attachment whose attach request has yet to be sent
UNKNOWN_RESETS = -1  # before the first attach
ALIGN_S = 0.25  # sleeping workers send their heartbeats at multiples of this on the wall clock
NAMED_BYTES_MAX = HEADER_BYTES_MAX // 2  # keys in one attach request; the leader asks again for the others


type Where = tuple[TopicId, int, str, int]  # topic, partition, consumer group and session timeout


class WorkerSpec(NamedTuple):
    """A worker's settings. ``home`` is the partition's Paxos group. ``queue`` limits it to the queue with that key."""

    topic: TopicId
    partition: int
    home: int
    group: str
    worker: str
    room: int
    queue: bytes | None
    session_ms: int
    start: Offset = Offset(-1)  # of a consumer group that is new in this partition
    delegated: bool = False  # other connections settle its messages
    sleeps: bool = False  # it may sleep while ``Listener.held`` is empty
    attempts_max: int = 0  # see ``Work``
    declaration: Declaration | None = None  # likewise

    @property
    def where(self) -> Where:
        return self.topic, self.partition, self.group, self.session_ms


class Listener(Protocol):
    """The worker's callbacks."""

    def held(self) -> Sequence[Offset]:
        """Return the offsets of the in-flight messages. Any thread may call this."""
        ...

    def held_unordered(self) -> Sequence[Offset]:
        """Return those that have a key, but were delivered without order. Any thread may call this."""
        ...

    def queue_of(self, offset: Offset) -> tuple[bytes | None, int]:
        """Return a message's key and priority. The key is None if it has none, or is no longer in flight."""
        ...

    def taken(self, message: Taken, payload: memoryview) -> None: ...

    def started(self, *, unreported: bool) -> Sequence[Offset]:
        """Return the messages that have started. With ``unreported``, return each only once for each attachment."""
        ...

    def lapsed(self) -> None:
        """No leader has confirmed the leases in time, so the in-flight messages may have been redelivered."""
        ...

    def withdraw(self) -> None:
        """Drop all messages that have not started."""
        ...

    def cancel(self, offsets: Sequence[Offset]) -> None:
        """An operator has cancelled these messages. This is repeated until they are released."""
        ...

    def lost(self) -> None:
        """The leases were revoked, and their messages must not be settled any more."""
        ...

    def attached(self) -> None: ...

    def failed(self, error: CorgiError) -> None:
        """The worker has ended with an error."""
        ...


class WorkerSet:
    """A client's workers for one partition and consumer group.

    ``attached`` of the ``count`` workers are attached to the leader of the latest ``term``. ``awaited`` means that the
    leader is waiting for all of them.
    """

    __slots__ = ("attached", "awaited", "count", "term")

    def __init__(self) -> None:
        self.count = self.attached = self.term = 0
        self.awaited = False


class Attachment:
    """One worker's attachment to a leader.

    ``has_started`` and ``kept`` are signals from other threads, so they cannot be part of ``state``.

    Attributes:
        state: See ``attachment_states``.
        node: The leader that it is attached to, in ``term``.
        confirmed_at: The time of the last heartbeat that a leader confirmed.
        held_s: How long after that it keeps its in-flight messages.
        known_as: The node and number of its latest attachment.
        known_on: The link of that attachment.
        unnamed: In-flight messages that were deleted, and whose keys the leader has asked for.
        revoked: The leader has asked for the messages that have not started, and has not received the answer yet.
        spent: The started messages that it has given up, until the leader knows that.
        resets: How often the consumer group had been reset when it last attached, or ``UNKNOWN_RESETS``.
        history: The history of the cluster in which it receives its messages, once it has attached.
        has_started: Messages may have started that the leader has not heard of. Any thread may set this.
        started_at: When each start was first reported, for the next leader. Entries may be stale.
        continuations: The jobs that it has acknowledged and still runs.
        kept: Another thread has taken it over, because the event loop was blocked; see ``QueueWorkers.reclaim``.
        unanswered: Its attach and stop requests without a reply.
        may_sleep: Its leader allows it to sleep.
        early: The deliveries that have arrived while it sleeps.
    """

    __slots__ = (
        "backoff", "confirmed_at", "continuations", "early", "has_started", "held_s", "history", "kept", "known_as",
        "known_on", "listener", "may_sleep", "node", "number", "on_stopped", "resets", "retry_at", "revoked", "spec",
        "spent", "started_at", "state", "term", "unanswered", "unnamed", "worker_set",
    )  # fmt: skip

    def __init__(
        self, spec: WorkerSpec, listener: Listener, worker_set: WorkerSet, backoff: Backoff, now: float
    ) -> None:
        self.state = State.DUE
        self.spec = spec
        self.listener = listener
        self.worker_set = worker_set
        self.term = 0
        self.backoff = backoff
        self.number = NO_NUMBER
        self.node = NO_NODE
        self.known_as = NO_NODE, NO_NUMBER
        self.known_on: object = None
        self.confirmed_at = now
        self.held_s = spec.session_ms / 1000 * HELD_SHARE - LEASE_CHECK_S
        self.retry_at = now  # time of the next attach attempt
        self.unnamed: tuple[Offset, ...] = ()
        self.resets = UNKNOWN_RESETS
        self.history = ""
        self.has_started = False
        self.continuations = Continuations()
        self.kept = False
        self.revoked = False
        self.spent: set[int] = set()
        self.may_sleep = False
        self.early: list[tuple[Taken, bytes]] = []
        self.started_at: dict[Offset, float] = {}
        self.unanswered = 0
        self.on_stopped: Callable[[], None] | None = None

    def note(self, event: Event) -> None:
        self.state = next_state(self.state, event)

    @property
    def ended(self) -> bool:
        return self.state is State.ENDED

    @property
    def attach_due(self) -> bool:
        """Whether it must attach, and has not sent the request yet."""
        return self.state is State.DUE

    def trusted_at(self, now: float) -> bool:
        """Return whether the lease is valid at this time. This only reads, so any thread may call it."""
        return now - self.confirmed_at <= self.held_s and not self.kept


class QueueWorkers:
    """All queue workers of a client.

    Attributes:
        isolation: The suspects that they are running.
        advanced_at: When the event loop last called ``advance``.
        wall_offset_s: The wall clock minus the client's clock.
        on_kept: Called when this object finds an attachment that is ``kept``. It must call ``reclaim`` for all of them.
    """

    def __init__(
        self,
        options: ClientOptions,
        routing: Routing,
        clock: Clock,
        chance: Chance,
        requests: RequestTracker,
        wake: Callable[[], None],
    ) -> None:
        self.isolation = Isolation()
        self.advanced_at = clock.now()
        self.wall_offset_s = 0.0
        self.host = self.release = ""  # of this process, for operators
        self.on_kept: Callable[[], None] = lambda: None
        self._options = options
        self._routing = routing
        self._clock = clock
        self._chance = chance
        self._requests = requests
        self._wake = wake
        self._all: dict[Attachment, None] = {}
        self._by_number: dict[int, Attachment] = {}
        self._worker_sets: dict[Where, WorkerSet] = {}
        self._number = 0
        self._heartbeat_at: dict[NodeId, float] = {}
        self._spoke_at: dict[NodeId, float] = {}  # when each node last received a heartbeat or an attach request
        self._due: dict[Attachment, None] = {}  # workers waiting to attach
        self._check_at = 0.0
        self._session = ""  # this client's session name, taken from its first worker

    def begin(self, spec: WorkerSpec, listener: Listener) -> Attachment:
        backoff = Backoff(self._options.retry_min_s, self._options.retry_max_s, self._chance)
        worker_set = self._worker_sets.setdefault(spec.where, WorkerSet())
        worker_set.count += 1
        work = Attachment(spec, listener, worker_set, backoff, self._clock.now())
        self._session = self._session or spec.worker[:SESSION_CHARACTERS]
        self._all[work] = self._due[work] = None
        self._check_soon()
        self._wake()
        return work

    def end(self, work: Attachment, then: Callable[[], None] | None = None) -> None:
        """Stop a worker. Its in-flight messages are redelivered to others. ``then`` is called once leaders know."""
        if work.kept:
            self.on_kept()
        work.on_stopped = then
        work.unanswered += 1
        if not work.ended:
            self._drop(work)
            work.listener.withdraw()
            work.spent.update(work.listener.held(), work.listener.started(unreported=False))
            self._stop(work, *work.known_as)
        self._answered(work)

    def renew(self, work: Attachment) -> None:
        """Reattach a worker to report its in-flight messages, in case the leader's view differs."""
        if not work.ended:
            self._reattach(work)

    def begun(self, work: Attachment, offset: Offset, then: Callable[[bool], None]) -> None:
        """Notify the leader that a suspect is about to start.

        ``then`` receives whether the leader confirmed. If not, the caller must repeat this after reattaching.
        """
        link = self._routing.links.get(work.node)
        if link is None:
            then(False)
            return
        message = StillWorking((), (), ((work.number, offset),))
        link.request(message, (), lambda answer, _: then(isinstance(answer, StillWorkingReply)))
        self._wake()

    def report_starts(self, work: Attachment, *, again: bool = False) -> None:
        """Notify the leader of the messages that have started. A message that ends quickly is never reported.

        ``again``: the worker has just attached, so the report repeats earlier ones, with the age of each start.
        """
        link = self._routing.links.get(work.node)
        if link is not None:  # otherwise all are reported after the next attach
            work.has_started = False
            now = self._clock.now()
            offsets = tuple(work.listener.started(unreported=True))[:ROOM_MAX]
            continuing = ((work.number, work.continuations.report(now)),) if work.continuations.changed else ()
            if offsets or continuing:
                ages = _note_starts(work, offsets, now, again=again)
                started = ((work.number, offsets),)
                link.request(StillWorking((), (), (), started, ages=ages, continuing=continuing), (), _nothing)
                self._wake()

    def check(self, work: Attachment) -> None:
        """Expire the lease if it has lapsed, and otherwise report the messages that have started."""
        if work in self._all and self.holds(work) and work.state is not State.ASLEEP:
            self.report_starts(work)

    def holds(self, work: Attachment) -> bool:
        """Return whether the lease is still valid.

        Call this before using messages: the process may have been paused.
        """
        if work.kept:
            self.on_kept()
            return False
        now = self._clock.now()
        if now - work.confirmed_at <= work.held_s or work.state is State.ASLEEP:
            return True
        self._lose(work, now)
        return False

    # Events

    def pushed(self, message: Taken | WorkEnded, payload: memoryview) -> None:
        work = self._by_number.get(message.number)
        if work is None:
            return  # a push for an earlier attachment
        if work.kept:
            self.on_kept()
            return
        if isinstance(message, Taken):
            if work.state is State.ASLEEP:
                work.early.append((message, bytes(payload)))
                if len(work.early) == 1:
                    self._heartbeat(work.node, self._clock.now())
            else:
                if work.state is State.QUIET:
                    work.note(Event.DELIVERED)
                self._deliver(work, message, payload)
        else:
            self._ended_by_leader(work, message)

    def _ended_by_leader(self, work: Attachment, message: WorkEnded) -> None:
        error = error_from_number(message.error, message.message)
        if message.timed_out:
            self._lose(work, self._clock.now())
        elif error.code == "consumer-fenced" and work.spec.queue is not None:  # a newer reader has taken over
            self.end(work)
            work.listener.failed(error)
        elif error.retryable or error.code == "consumer-fenced":
            if error.code == "consumer-fenced":
                work.listener.lost()
            if message.revoked:
                work.revoked = True
                work.listener.withdraw()
            work.unnamed = message.unnamed
            self._reattach(work)
            if message.cancelled:
                work.continuations.cancel(message.cancelled)
                work.listener.cancel(message.cancelled)
        else:
            self._drop(work)
            work.listener.failed(error)

    def _deliver(self, work: Attachment, message: Taken, payload: memoryview) -> None:
        if self.holds(work):
            self._check_soon()
            work.listener.taken(message, payload)

    def leaders_changed(self) -> None:
        """Leave the leaders that have been replaced. A node that has hung or lost its network does not say so."""
        for work in list(self._all):
            if work.node != NO_NODE and not work.kept and self._routing.replaced(work.spec.home, work.node, work.term):
                self._reattach(work)

    def link_lost(self, node: NodeId) -> None:
        """Shorten the leases that the node may hold. While a worker attaches again, any node may hold its lease."""
        self._heartbeat_at.pop(node, None)
        for work in list(self._all):
            if work.kept:
                self.on_kept()
            elif work.node == node:
                self._disconnected(work, work.confirmed_at)
            elif work.node == NO_NODE:
                self._shorten_lease(work, work.confirmed_at)

    def _disconnected(self, work: Attachment, confirmed_at: float) -> None:
        self._shorten_lease(work, confirmed_at)
        self._reattach(work)

    def _shorten_lease(self, work: Attachment, confirmed_at: float) -> None:
        work.confirmed_at = min(confirmed_at, self._clock.now() + HELD_CLOSED_S - work.held_s)
        self._check_soon()

    def advance(self, now: float) -> None:
        """Expire leases, report starts and send the heartbeats that are due."""
        self.advanced_at = now
        if now >= self._check_at:
            for work in [
                one for one in self._all if one.has_started or one.continuations.active or not one.trusted_at(now)
            ]:
                self.check(work)
            self._check_at = max(now + LEASE_CHECK_S, min(map(_needs_check_at, self._all), default=now))
        for node, at in list(self._heartbeat_at.items()):
            if now >= at:
                self._heartbeat(node, now)

    def _check_soon(self) -> None:
        self._check_at = min(self._check_at, self._clock.now() + LEASE_CHECK_S)

    def flush(self, now: float) -> None:
        """Attach the workers that are due."""
        if self._due:
            if any(work.kept for work in self._due):
                self.on_kept()
            for work in [work for work in self._due if work.retry_at <= now]:
                del self._due[work]
                self._attach(work)

    def next_deadline(self) -> float | None:
        if not self._all:
            return None
        return min([self._check_at, *[work.retry_at for work in self._due], *self._heartbeat_at.values()])

    def next_request_at(self) -> float | None:
        """Like ``next_deadline``, for a caller that relies on ``holds`` to notice an expired lease."""
        return min([*[work.retry_at for work in self._due], *self._heartbeat_at.values()], default=None)

    def close(self, error: CorgiError) -> None:
        for work in list(self._all):
            self._drop(work)
            work.listener.failed(error.copy())

    # Standing in for a client whose event loop is blocked

    def attachments(self) -> list[Attachment]:
        """Return all workers. Any thread may call this."""
        return list(self._all)

    def stand_in_for(self, blocked: QueueWorkers) -> None:
        """Continue another client's session, with numbers above those of the attach requests that it may be sending."""
        self._session, self._number = blocked._session, blocked._number + len(blocked._all)

    def reclaim(self, work: Attachment, stand_in: QueueWorkers | None, twin: Attachment | None) -> None:
        """Take back an attachment from the ``twin`` that kept it, whose connection is now closed."""
        self._number = max(self._number, 0 if stand_in is None else stand_in._number)
        if not work.ended:
            self._disconnected(work, work.confirmed_at if twin is None else twin.confirmed_at)
            if twin is not None:
                self._learn_term(work, twin.worker_set.term)
                work.unnamed = twin.unnamed
        work.kept = False

    # Attaching

    def _attach(self, work: Attachment) -> None:
        self._number += 1
        number = self._number
        work.number = number
        work.note(Event.ATTACH_SENT)
        self._by_number[number] = work
        spec, spent = work.spec, frozenset(work.spent)
        message = Work(
            number, spec.topic, spec.partition, spec.group, spec.worker, spec.room, spec.queue,
            tuple(work.listener.held()), spec.session_ms, spec.start, f"{self._session}-{spec.session_ms}",
            unordered=True, delegated=spec.delegated, named=_names(work) if work.unnamed else (), sleeps=spec.sleeps,
            withdrawn=work.revoked, continuing=work.continuations.report(self._clock.now()),
            held_unordered=tuple(work.listener.held_unordered()), attempts_max=spec.attempts_max,
            spent=None if spec.delegated or len(spent) > ROOM_MAX else tuple(spent),  # a lender may start unlisted ones
            host=self.host, release=self.release, declaration=spec.declaration, resets=work.resets,
        )  # fmt: skip

        def on_answer(ask: PendingRequest, answer: Answer, _: memoryview) -> None:
            if work.kept:
                self.on_kept()
            if work.ended and isinstance(answer, WorkReply):
                self._stop(work, ask.node, number)
            self._answered(work)
            if work.ended or work.number != number:
                return
            error = answer if isinstance(answer, CorgiError) else _error_of(answer)
            if isinstance(answer, WorkReply) and error is None and answer.term < work.worker_set.term:
                error = CorgiError("not-leader")  # a newer leader exists
            if error is not None:
                self._by_number.pop(number, None)
                if error.retryable or error.code == "outcome-unknown":
                    work.retry_at = self._clock.now() + work.backoff.next()
                    self._due[work] = None
                    self._wake()
                else:
                    self._drop(work)
                    work.listener.failed(error)
                return
            work.backoff.reset()
            work.note(Event.ATTACH_ACCEPTED)
            work.unnamed = ()
            work.revoked = False
            work.spent -= spent.difference(message.held)
            assert isinstance(answer, WorkReply), "any other response is an error"
            work.confirmed_at = ask.sent_at - answer.led_before_ms / 1000
            work.node = ask.node
            work.term = answer.term
            work.known_as = (ask.node, number)
            work.known_on = self._routing.links.get(ask.node)
            work.may_sleep = answer.sleeps
            self._spoke_at[ask.node] = ask.sent_at
            self._learn_term(work, work.term)
            work.worker_set.attached += 1
            work.worker_set.awaited |= answer.awaited
            both = answer.resets, work.resets
            was_reset = answer.resets != work.resets and UNKNOWN_RESETS not in both and message.held
            work.resets = answer.resets
            work.history = work.history or self._routing.history
            if was_reset:
                work.listener.lost()
            if was_reset or ask.node not in self._routing.links:
                self._reattach(work)
                return
            self._report_attached(work.worker_set)
            heartbeat_at = ask.sent_at + work.spec.session_ms / 1000 / HEARTBEATS_PER_SESSION
            self._heartbeat_at[ask.node] = min(self._heartbeat_at.get(ask.node, heartbeat_at), heartbeat_at)
            work.listener.attached()
            if message.held:
                self.report_starts(work, again=True)
            if answer.cancelled:
                work.continuations.cancel(answer.cancelled)
                work.listener.cancel(answer.cancelled)

        work.unanswered += 1
        self._requests.ask(message, on_answer, group=spec.home, judge=_error_of, timeout_s=ATTACH_S)

    def _learn_term(self, work: Attachment, term: int) -> None:
        worker_set = work.worker_set
        if term > worker_set.term:
            worker_set.term, worker_set.attached, worker_set.awaited = term, 0, False
            for other in [one for one in self._all if one.worker_set is worker_set and one.node != NO_NODE]:
                if other is not work:  # its leader has been replaced
                    self._reattach(other)

    def _report_attached(self, worker_set: WorkerSet) -> None:
        """Report that all workers are attached, if the leader is waiting for that."""
        if not worker_set.awaited or worker_set.attached < worker_set.count:
            return
        worker_set.awaited = False
        work = next(work for work in self._all if work.worker_set is worker_set)
        link = self._routing.links.get(work.node)
        if link is not None:  # otherwise they will all reattach
            link.request(StillWorking((), (work.number,)), (), _nothing)
            self._wake()

    def _detached(self, work: Attachment) -> None:
        if work.node != NO_NODE and work.term == work.worker_set.term:
            work.worker_set.attached -= 1
        work.node = NO_NODE

    def _lose(self, work: Attachment, now: float) -> None:
        attached = work.node != NO_NODE or bool(work.listener.held())
        work.listener.lapsed()
        work.confirmed_at = now  # only now, or another thread could start a lapsed message
        if attached:  # an attach in flight may list messages that it no longer holds
            self._reattach(work)

    def _reattach(self, work: Attachment) -> None:
        self._by_number.pop(work.number, None)
        self._detached(work)
        if work.state is State.ASLEEP:  # it has no lease that could lapse
            work.early = []  # the leader takes these deliveries back
            work.confirmed_at = self._clock.now()
        work.note(Event.DETACHED)
        self._check_soon()
        work.number = NO_NUMBER
        work.retry_at = self._clock.now()
        self._due[work] = None
        self._wake()

    def _stop(self, work: Attachment, node: NodeId, number: int) -> None:
        link = self._routing.links.get(node)
        if link is not None:
            work.unanswered += 1
            link.request(StopWork((number,), tuple(work.spent)), (), lambda *_: self._answered(work))
            self._wake()

    @staticmethod
    def _answered(work: Attachment) -> None:
        work.unanswered -= 1
        if not work.unanswered and work.on_stopped is not None:
            then, work.on_stopped = work.on_stopped, None
            then()

    def _drop(self, work: Attachment) -> None:
        if work.ended:
            return
        work.note(Event.STOPPED)
        self._all.pop(work, None)
        self._detached(work)
        work.worker_set.count -= 1
        if work.worker_set.count:
            self._report_attached(work.worker_set)
        else:
            del self._worker_sets[work.spec.where]
        self._due.pop(work, None)
        self._by_number.pop(work.number, None)

    def _heartbeat(self, node: NodeId, now: float) -> None:
        here = [work for work in self._all if work.node == node]
        link = self._routing.links.get(node)
        if not here or link is None:
            self._heartbeat_at.pop(node, None)
            return
        busy = any(map(_needs_lease, here))
        for work in here:
            work.note(Event.HEARTBEAT_BUSY if busy else Event.HEARTBEAT_IDLE)
        session_s = min([work.spec.session_ms for work in here]) / 1000
        renewed = {work: work.number for work in here} if busy else {}
        if not renewed and now < (due := self._sleep_until(self._spoke_at[node], session_s)):
            self._heartbeat_at[node] = due
            return
        self._spoke_at[node] = now
        renew_at = now + session_s / HEARTBEATS_PER_SESSION
        self._heartbeat_at[node] = renew_at if renewed else self._sleep_until(now, session_s)

        def on_answer(answer: Answer, _: memoryview) -> None:
            if not isinstance(answer, StillWorkingReply):
                return
            for work in here:
                if work.node != node or work.ended:
                    continue
                if work in renewed:
                    work.confirmed_at = max(work.confirmed_at, now - answer.led_before_ms / 1000)
                if work.number in answer.ended:
                    self._reattach(work)
                elif work.state is State.ASLEEP and renewed.get(work) == work.number:
                    self._wake_up(work, link)

        asleep = tuple([work.number for work in here if work not in renewed])
        link.request(StillWorking(tuple(renewed.values()), asleep=asleep, dated=True), (), on_answer)
        self._wake()

    def _sleep_until(self, spoke_at: float, session_s: float) -> float:
        """Return the time of the next heartbeat. A fleet's heartbeats coincide, so that many share a node's wake-up."""
        due = spoke_at + SLEEP_SESSIONS * session_s
        return due - (due + self.wall_offset_s) % min(ALIGN_S, session_s)

    def _wake_up(self, work: Attachment, link: Link) -> None:
        """Pass on the deliveries that have waited for the lease."""
        early = work.early
        number = work.number
        work.early = []
        work.note(Event.WOKEN)
        try:
            for message, payload in early:
                if work.number == number and not work.ended:
                    self._deliver(work, message, memoryview(payload))
        except CorgiError:
            link.close()  # a malformed batch


def _needs_lease(work: Attachment) -> bool:
    """Return whether a worker must stay awake, or wake up."""
    if work.state is State.BUSY or work.kept or not work.may_sleep:
        return True
    return bool(work.early or work.listener.held() or work.continuations.active)


def _needs_check_at(work: Attachment) -> float:
    """Return the time until which a worker has no start to report and no lease that could be in danger."""
    if work.state is State.ASLEEP:
        return inf
    if not work.may_sleep or work.listener.held() or work.continuations.active:
        return -inf
    return work.confirmed_at + LATE_SHARE * work.spec.session_ms / 1000


def _note_starts(
    work: Attachment, offsets: Sequence[Offset], now: float, *, again: bool
) -> tuple[tuple[int, Offset, int], ...]:
    """Remember when these starts were first reported, and return the ``StillWorking.ages`` of a repeated report."""
    known = work.started_at
    if again:
        work.started_at = {offset: known.get(offset, now) for offset in offsets}
        return tuple([(work.number, offset, int((now - at) * 1000)) for offset, at in work.started_at.items()])
    known.update(dict.fromkeys(offsets, now))
    if len(known) > 2 * len(held := work.listener.held()):
        work.started_at = {offset: known[offset] for offset in held if offset in known}
    return ()


def _names(work: Attachment) -> tuple[tuple[Offset, bytes | None, int], ...]:
    """Return the queues of the messages that the leader has asked about, as far as they fit into a request."""
    names, size = [], 0
    for offset in work.unnamed:
        key, priority = work.listener.queue_of(offset)
        if len(key or b"") <= min(KEY_BYTES_MAX, NAMED_BYTES_MAX - size):
            names.append((offset, key, priority))
            size += len(key or b"")
    return tuple(names)


def _error_of(answer: WireMessage) -> CorgiError | None:
    if not isinstance(answer, WorkReply):
        return CorgiError("malformed-frame", f"unexpected response of type {type(answer).__name__}")
    return error_from_number(answer.error, answer.message) if answer.error else None


def _nothing(_answer: Answer, _payload: memoryview) -> None:
    """Discard a response."""
