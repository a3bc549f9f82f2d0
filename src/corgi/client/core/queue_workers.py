"""Queue workers on the client: attaches them to partition leaders and renews their leases with heartbeats.

A worker attaches to the leader of its partition, and reattaches when the leader changes. It keeps its in-flight
messages while a leader has confirmed a heartbeat within the session timeout. After that it drops them, because they may
have been redelivered.

A new leader delivers nothing until it knows which messages each client holds. That must survive this race:

1. An attach request is delayed.
2. The worker attaches to another node and receives a message.
3. The delayed request reaches a node that has since become leader, and claims that the worker holds nothing.

A client therefore reports when all its workers are attached, and from then on accepts nothing from older leaders.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.base.limits import HEADER_BYTES_MAX
from corgi.client.core.backoff import Backoff
from corgi.client.core.links import Answer, Chance, Clock
from corgi.client.core.options import ClientOptions
from corgi.client.core.requests import PendingRequest, RequestTracker
from corgi.client.core.routing import NO_NODE, Routing
from corgi.wire.messages import WireMessage
from corgi.wire.queue_bounds import KEY_BYTES_MAX
from corgi.wire.queue_messages import (
    StillWorking,
    StillWorkingReply,
    StopWork,
    Taken,
    Work,
    WorkEnded,
    WorkReply,
)

HEARTBEATS_PER_SESSION = 3  # heartbeats per session timeout
SESSION_CHARACTERS = 230
LEASE_CHECK_S = 0.1  # interval between checks for expired leases
HELD_SHARE = 0.95  # share of the session for which the client trusts a lease; a margin for clock drift
HELD_CLOSED_S = 2.5  # lease after a disconnect; the leader waits 3 s
ATTACH_S = 5.0
NAMED_BYTES_MAX = HEADER_BYTES_MAX // 2  # keys in one attach request; the leader asks again for the others


Where: TypeAlias = tuple[TopicId, int, str, int]  # topic, partition, consumer group and session timeout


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

    @property
    def where(self) -> Where:
        return self.topic, self.partition, self.group, self.session_ms


class Listener(Protocol):
    """The worker's callbacks."""

    def held(self) -> Sequence[Offset]:
        """Return the offsets of the in-flight messages."""
        ...

    def queue_of(self, offset: Offset) -> tuple[bytes | None, int]:
        """Return the key and priority of an in-flight message. The key is None if nothing has to wait for it."""
        ...

    def taken(self, message: Taken, payload: memoryview) -> None: ...

    def lost(self) -> None:
        """The lease expired, so the in-flight messages may have been redelivered."""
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

    Attributes:
        node: The leader that it is attached to, in ``term``.
        confirmed_at: The time of the last heartbeat that a leader confirmed.
        known_as: The node and number of its latest attachment.
        unnamed: In-flight messages that were deleted, and whose keys the leader has asked for.
    """

    __slots__ = (
        "backoff",
        "confirmed_at",
        "ended",
        "known_as",
        "listener",
        "node",
        "number",
        "retry_at",
        "spec",
        "term",
        "unnamed",
        "worker_set",
    )  # fmt: skip

    def __init__(
        self, spec: WorkerSpec, listener: Listener, worker_set: WorkerSet, backoff: Backoff, now: float
    ) -> None:
        self.spec = spec
        self.listener = listener
        self.worker_set = worker_set
        self.term = 0
        self.backoff = backoff
        self.number = -1
        self.node = NO_NODE
        self.known_as = NO_NODE, -1
        self.confirmed_at = now
        self.retry_at = now  # time of the next attach attempt
        self.unnamed: tuple[Offset, ...] = ()
        self.ended = False

    @property
    def held_s(self) -> float:
        """How long after a confirmed heartbeat it keeps its in-flight messages."""
        return self.spec.session_ms / 1000 * HELD_SHARE - LEASE_CHECK_S

    def trusted_at(self, now: float) -> bool:
        """Return whether the lease is valid at this time. This only reads, so any thread may call it."""
        return now - self.confirmed_at <= self.held_s


class QueueWorkers:
    """All queue workers of a client."""

    def __init__(
        self,
        options: ClientOptions,
        routing: Routing,
        clock: Clock,
        chance: Chance,
        requests: RequestTracker,
        wake: Callable[[], None],
    ) -> None:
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
        self._due: dict[Attachment, None] = {}  # workers waiting to attach
        self._check_at = 0.0
        self._room_min = 0  # 1 after a node of release 0.2.0 has refused a credit of 0
        self._session = ""  # this client's session name, taken from its first worker

    def begin(self, spec: WorkerSpec, listener: Listener) -> Attachment:
        backoff = Backoff(self._options.retry_min_s, self._options.retry_max_s, self._chance)
        worker_set = self._worker_sets.setdefault(spec.where, WorkerSet())
        worker_set.count += 1
        work = Attachment(spec, listener, worker_set, backoff, self._clock.now())
        self._session = self._session or spec.worker[:SESSION_CHARACTERS]
        self._all[work] = self._due[work] = None
        self._wake()
        return work

    def end(self, work: Attachment) -> None:
        """Stop a worker. Its in-flight messages are redelivered to others."""
        if work.ended:
            return
        self._drop(work)
        self._stop(*work.known_as)

    def renew(self, work: Attachment) -> None:
        """Reattach a worker to report its in-flight messages, in case the leader's view differs."""
        if not work.ended:
            self._reattach(work)

    def begun(self, work: Attachment, offset: Offset, then: Callable[[bool], None]) -> None:
        """Notify the leader before handling a message whose previous worker died.

        ``then`` receives whether the leader confirmed. If not, the caller must repeat this after reattaching.
        """
        link = self._routing.links.get(work.node)
        if link is None:
            then(False)
            return
        message = StillWorking((), (), ((work.number, offset),))
        link.request(message, (), lambda answer, _: then(isinstance(answer, StillWorkingReply)))
        self._wake()

    def holds(self, work: Attachment) -> bool:
        """Return whether the lease is still valid.

        Call this before using messages: the process may have been paused.
        """
        now = self._clock.now()
        if now - work.confirmed_at <= work.held_s:
            return True
        self._lose(work, now)
        return False

    # Events

    def pushed(self, message: Taken | WorkEnded, payload: memoryview) -> None:
        work = self._by_number.get(message.number)
        if work is None:
            return  # a push for an earlier attachment
        if isinstance(message, Taken):
            if self.holds(work):
                work.listener.taken(message, payload)
            return
        error = error_from_number(message.error, message.message)
        taken_over = error.code == "consumer-fenced" and work.spec.queue is not None
        if taken_over:
            self.end(work)
            work.listener.failed(error)
        elif error.retryable or error.code == "consumer-fenced":
            if error.code == "consumer-fenced":
                work.listener.lost()
            work.unnamed = message.unnamed
            self._reattach(work)
        else:
            self._drop(work)
            work.listener.failed(error)

    def link_lost(self, node: NodeId) -> None:
        self._heartbeat_at.pop(node, None)
        latest = self._clock.now() + HELD_CLOSED_S
        for work in list(self._all):
            if work.node == node:
                work.confirmed_at = min(work.confirmed_at, latest - work.held_s)
                self._reattach(work)

    def advance(self, now: float) -> None:
        """Expire leases and send the heartbeats that are due."""
        if now >= self._check_at:
            self._check_at = now + LEASE_CHECK_S
            for work in [one for one in self._all if now - one.confirmed_at > one.held_s]:
                self._lose(work, now)
        for node, at in list(self._heartbeat_at.items()):
            if now >= at:
                self._heartbeat(node, now)

    def flush(self, now: float) -> None:
        """Attach the workers that are due."""
        if self._due:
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

    # Attaching

    def _attach(self, work: Attachment) -> None:
        self._number += 1
        number = work.number = self._number
        self._by_number[number] = work
        spec = work.spec
        message = Work(
            number, spec.topic, spec.partition, spec.group, spec.worker, max(spec.room, self._room_min), spec.queue,
            tuple(work.listener.held()), spec.session_ms, spec.start, f"{self._session}-{spec.session_ms}",
            unordered=True, delegated=spec.delegated, named=_names(work) if work.unnamed else (),
        )  # fmt: skip

        def on_answer(ask: PendingRequest, answer: Answer, _: memoryview) -> None:
            if work.ended and isinstance(answer, WorkReply):
                self._stop(ask.node, number)
            if work.ended or work.number != number:
                return
            error = answer if isinstance(answer, CorgiError) else _error_of(answer)
            if isinstance(answer, WorkReply) and error is None and answer.term < work.worker_set.term:
                error = CorgiError("not-leader")  # a newer leader exists
            if error is not None:
                self._by_number.pop(number, None)
                zero_refused = error.code == "invalid-argument" and not message.room
                self._room_min |= zero_refused
                if error.retryable or error.code == "outcome-unknown" or zero_refused:
                    work.retry_at = self._clock.now() + work.backoff.next()
                    self._due[work] = None
                    self._wake()
                else:
                    self._drop(work)
                    work.listener.failed(error)
                return
            work.backoff.reset()
            work.unnamed = ()
            assert isinstance(answer, WorkReply), "any other response is an error"
            work.confirmed_at = ask.sent_at - answer.led_before_ms / 1000
            work.node, work.term, work.known_as = ask.node, answer.term, (ask.node, number)
            self._attached(work, awaited=answer.awaited)
            if ask.node not in self._routing.links:
                self._reattach(work)
                return
            self._report_attached(work.worker_set)
            heartbeat_at = ask.sent_at + work.spec.session_ms / 1000 / HEARTBEATS_PER_SESSION
            self._heartbeat_at[ask.node] = min(self._heartbeat_at.get(ask.node, heartbeat_at), heartbeat_at)
            work.listener.attached()

        self._requests.ask(message, on_answer, group=spec.home, judge=_error_of, timeout_s=ATTACH_S)

    def _attached(self, work: Attachment, *, awaited: bool) -> None:
        worker_set = work.worker_set
        if work.term > worker_set.term:
            worker_set.term, worker_set.attached, worker_set.awaited = work.term, 0, False
            for other in [one for one in self._all if one.worker_set is worker_set and one.node != NO_NODE]:
                if other is not work:  # its leader has been replaced
                    self._reattach(other)
        worker_set.attached += 1
        worker_set.awaited |= awaited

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
        work.confirmed_at = now
        attached = work.node != NO_NODE or bool(work.listener.held())
        work.listener.lost()
        if attached:  # an attach in flight may list messages that it no longer holds
            self._reattach(work)

    def _reattach(self, work: Attachment) -> None:
        self._by_number.pop(work.number, None)
        self._detached(work)
        work.number = -1
        work.retry_at = self._clock.now()
        self._due[work] = None
        self._wake()

    def _stop(self, node: NodeId, number: int) -> None:
        link = self._routing.links.get(node)
        if link is not None:
            link.request(StopWork((number,)), (), _nothing)
            self._wake()

    def _drop(self, work: Attachment) -> None:
        if work.ended:
            return
        work.ended = True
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
        self._heartbeat_at[node] = now + min(work.spec.session_ms for work in here) / 1000 / HEARTBEATS_PER_SESSION

        def on_answer(answer: Answer, _: memoryview) -> None:
            if not isinstance(answer, StillWorkingReply):
                return
            for work in here:
                if work.node == node and not work.ended:
                    work.confirmed_at = max(work.confirmed_at, now)
                    if work.number in answer.ended:
                        self._reattach(work)

        link.request(StillWorking(tuple([work.number for work in here])), (), on_answer)
        self._wake()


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
