"""Request-response calls with retries: each goes to a suitable node, and to another after a loss or retryable error.

Requests must be safe to repeat. For one that is not idempotent, such as a create or delete, the caller uses
``repeated`` to see whether an earlier attempt may have taken effect. Some publishes are idempotent only while the
cluster remembers them. They fail with "outcome-unknown" before it may have forgotten, whatever their timeout.
A late retry also states that limit in the cluster's time, because the nodes' clocks may have stepped past it.

Callers that would repeat a request after its timeout make it ``patient``. It then outlasts its timeout while the leader
has it and is alive. So does a fetch or poll whose node is sending data: the response is then on its way.
A delayed or deduplicated publish keeps its timeout, but its first attempt may use all of it at the leader.

A request that has ended is never sent again. Its error keeps the code of its last failure, and is ``in_doubt`` if it is
a write of which any attempt may take effect. ``transport.write_calls`` turns that into the error for the caller.
"""

from collections.abc import Callable, Sequence
from functools import partial
from math import inf

from msgspec.structs import replace

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.limits import MIB, REPEAT_S
from corgi.base.support.backoff import Backoff
from corgi.client.core.congestion import LAST_ANSWER_S, PATIENCE_S, REQUEST_BYTES
from corgi.client.core.links import Answer, Chance, Clock
from corgi.client.core.options import ClientOptions
from corgi.client.core.routing import NO_NODE, Routing
from corgi.wire.debounce_messages import SubmitDebounced
from corgi.wire.dedup_messages import PublishEach, PublishEachLater, PublishOnce
from corgi.wire.delay_messages import CancelTimer, PublishLater
from corgi.wire.frame import size_error
from corgi.wire.group_messages import Commit, GroupHeartbeat
from corgi.wire.lookup_messages import PublishFirst
from corgi.wire.messages import Fetch, InitProducer, Metadata, WireMessage
from corgi.wire.poll_messages import Poll
from corgi.wire.queue_messages import SettleMessages, Work
from corgi.wire.together_messages import PublishTogether
from corgi.wire.transaction_messages import Atomic, EndTransaction, OpenTransaction, Prepare, Settle, Transact
from corgi.wire.writes import is_write

ErrorExtractor = Callable[[WireMessage], CorgiError | None]  # extracts the error from a response, if any
# The cluster recognises their retries for a limited time.
_Remembered = PublishLater | PublishOnce | PublishEach | PublishEachLater | PublishTogether | SubmitDebounced
_NO_LEADER = frozenset(("not-leader", "outcome-unknown", "recovering", "timeout"))  # errors that a lost quorum causes
_FORGOTTEN = "the message may be stored or not, and the cluster would no longer recognise a retry"
EXTENSION_S = 1.0  # by which a timeout is extended at a time
NARROW_BYTES = 4 * MIB  # if a link carries less in a second, a worker's deliveries can delay a response for long
ANY_GROUP = 0  # requests that concern no partition go to the metadata group
# Writes, and the requests that they wait for, that leave no state on their connection. When their node is silent and
# another has replaced it as leader, they are sent again without waiting for the connection to time out.
_HEDGED = frozenset({
    PublishLater, PublishOnce, PublishTogether, CancelTimer, Metadata, InitProducer, Commit, SettleMessages,
    Atomic, Transact, OpenTransaction, EndTransaction, Prepare, Settle, PublishFirst, SubmitDebounced, PublishEach,
    PublishEachLater,
})  # fmt: skip
_CONSUMING = (Work, GroupHeartbeat, SettleMessages, Commit)  # consumers repeat these, so no caller may see their errors
WAITING_WARNING_S = 60.0  # between warnings that consumers wait for disk space, or at a limit


class PendingRequest:
    """One request.

    Attributes:
        repeated: An earlier attempt was lost, so the cluster may have acted on it.
        in_doubt: An attempt has neither succeeded nor been refused. Unlike ``repeated``, this includes the last one.
        is_overdue: Its deadline has passed, and it only waits for the answer to its last attempt.
    """

    __slots__ = (
        "backoff",
        "beside",
        "deadline",
        "done",
        "epoch_s",
        "group",
        "in_doubt",
        "is_overdue",
        "judge",
        "last_error",
        "message",
        "node",
        "patient",
        "payload",
        "repeat_until",
        "repeated",
        "retry_at",
        "sent_at",
        "terms",
    )

    def __init__(
        self,
        message: WireMessage,
        group: int,
        deadline: float,
        judge: ErrorExtractor,
        done: Callable[[PendingRequest, Answer, memoryview], None],
        backoff: Backoff,
        payload: Sequence[Buffer],
        beside: Sequence[int],
        patient: bool = False,
    ) -> None:
        self.patient = patient
        self.message = message
        self.beside = beside
        self.payload = payload
        self.group = group
        self.deadline = deadline
        self.judge = judge
        self.done = done
        self.backoff = backoff
        self.node = NO_NODE  # the node of the latest attempt
        self.repeated = False
        self.in_doubt = False
        self.is_overdue = False
        self.repeat_until = inf
        self.epoch_s: float | None = None  # that of the tracker, at the first attempt that may have been stored
        self.retry_at = 0.0
        self.sent_at = 0.0
        self.terms: dict[int, int] = {}  # of its Paxos groups, as known when the request was last sent
        self.last_error: CorgiError | None = None


class RequestTracker:
    """All pending requests of a client."""

    def __init__(self, options: ClientOptions, routing: Routing, clock: Clock, chance: Chance) -> None:
        self._options = options
        self._routing = routing
        self._clock = clock
        self._chance = chance
        self._waiting: dict[PendingRequest, None] = {}  # not yet sent, or awaiting a retry
        self._out: dict[PendingRequest, None] = {}
        self._hedged: dict[PendingRequest, None] = {}  # those of ``_out`` that may be sent again
        self._timeout_at = inf  # no request times out earlier; thousands of long polls must not be scanned each time
        self._refusal: CorgiError | None = None  # set once the client is closed or has failed
        self.epoch_s: float | None = None  # the cluster's time minus this client's clock
        self.on_consumer_waits: Callable[[CorgiError], None] = lambda _: None
        self._warned_at = -inf

    def ask(
        self,
        message: WireMessage,
        done: Callable[[PendingRequest, Answer, memoryview], None],
        *,
        group: int = ANY_GROUP,
        judge: ErrorExtractor = lambda _: None,
        timeout_s: float = 0.0,
        payload: Sequence[Buffer] = (),
        beside: Sequence[int] = (),
        patient: bool = False,
    ) -> None:
        """Queue a request for the next flush. ``done`` is called once, with the response or the final error.

        ``beside`` lists other Paxos groups that the request involves as much as ``group``, to choose a coordinator.
        A ``patient`` request must have the field ``timeout_ms``.
        """
        backoff = Backoff(self._options.retry_min_s, self._options.retry_max_s, self._chance)
        deadline = self._clock.now() + (timeout_s or self._options.request_timeout_s)
        ask = PendingRequest(message, group, deadline, judge, done, backoff, payload, beside, patient)
        refusal = self._refusal or size_error(message, sum(map(len, payload)))
        if refusal is not None:
            self._finish(ask, refusal, memoryview(b""))
        else:
            self._waiting[ask] = None
            self._timeout_at = min(self._timeout_at, deadline)

    def flush(self, now: float) -> None:
        """Send the requests that are due and have a link."""
        for ask in [ask for ask in self._waiting if ask.retry_at <= now < ask.repeat_until]:
            if ask.beside:
                node = self._routing.coordinator((ask.group, *ask.beside))
            else:
                node = self._routing.preferred(ask.group)
            if node == ask.node and ask.last_error is not None:
                node = self._routing.other_than(ask.group, (ask.node,))
            if node == NO_NODE:
                continue
            del self._waiting[ask]
            self._out[ask] = None
            if type(ask.message) in _HEDGED:
                self._hedged[ask] = None
                for group in (ask.group, *ask.beside):
                    ask.terms[group] = self._routing.term(group)
            ask.node = node
            ask.sent_at = now
            if not ask.repeated:
                ask.epoch_s = self.epoch_s
            message = _attempt(ask)
            if (timeout_ms := _leader_timeout_ms(ask)) and self._routing.is_worth_waiting_for(node, ask.group):
                message = replace(message, timeout_ms=timeout_ms)
            self._routing.links[node].request(message, ask.payload, partial(self._answered, ask, now))

    def unanswered_bytes(self, node: NodeId) -> int:
        """Return the size of the requests whose responses are awaited from a node."""
        return sum([REQUEST_BYTES + sum(map(len, ask.payload)) for ask in self._out if ask.node == node])

    def advance(self, now: float) -> None:
        """Fail requests that are past their deadline, and resend those whose leader was replaced."""
        if now >= self._timeout_at:
            for ask in [ask for ask in (*self._waiting, *self._out) if ask.deadline <= now]:
                if self._is_on_its_way(ask, now):
                    ask.deadline = now + EXTENSION_S
                elif self._expects_refusal(ask):
                    ask.is_overdue = True
                    ask.deadline = now + LAST_ANSWER_S
                else:
                    self._time_out(ask)
            self._timeout_at = min([ask.deadline for ask in (*self._waiting, *self._out)], default=inf)
        for ask in [ask for ask in self._hedged if self._hedge_at(ask) <= now]:
            self._in_doubt(ask)
            del self._out[ask], self._hedged[ask]
            self._waiting[ask] = None

    def next_deadline(self, flushed_at: float) -> float | None:
        """Return the next retry or timeout. Retries that the last flush left wait for a link, and need no timer."""
        if not self._waiting and not self._out:
            return None
        retries = [ask.retry_at for ask in self._waiting if ask.retry_at > flushed_at]
        return min([self._timeout_at, *retries, *map(self._hedge_at, self._hedged)])

    def close(self, error: CorgiError) -> None:
        """Fail all pending and future requests with ``error``."""
        self._refusal = error
        self.fail_all(error)

    def fail_all(self, error: CorgiError) -> None:
        """Fail the pending requests with ``error``."""
        for ask in (*self._waiting, *self._out):
            ask.in_doubt |= ask in self._out
            self._finish(ask, error, memoryview(b""))

    def _expects_refusal(self, ask: PendingRequest) -> bool:
        """Return whether only the attempt in flight is in doubt. Otherwise, chance would decide the write's error."""
        if ask.in_doubt or ask.is_overdue or ask.last_error is None:
            return False
        return ask in self._out and is_write(ask.message, ask.payload)

    def _time_out(self, ask: PendingRequest) -> None:
        ask.in_doubt |= ask in self._out
        self._finish(ask, self._routing.with_link_failure(self._timeout_error(ask)), memoryview(b""))

    def _is_on_its_way(self, ask: PendingRequest, now: float) -> bool:
        """Return whether a request is probably only slow. ``peers`` closes the link if its node is dead.

        Only a first attempt counts, so that refusals still end in a timeout.
        """
        link = self._routing.links.get(ask.node)
        if link is None or ask not in self._out or ask.last_error is not None or now >= ask.sent_at + PATIENCE_S:
            return False
        if ask.patient:
            return self._routing.is_worth_waiting_for(ask.node, ask.group)
        is_heard = link.heard_at() > max(ask.sent_at, now - 2 * self._options.ping_s)
        if type(ask.message) is Work:  # its response waits behind earlier deliveries, and a repetition would add more
            is_narrow = self._routing.downlink.ahead_bytes(now) < NARROW_BYTES
            return is_heard and is_narrow and self._routing.is_worth_waiting_for(ask.node, ask.group)
        return type(ask.message) in (Fetch, Poll) and is_heard

    def _hedge_at(self, ask: PendingRequest) -> float:
        """Return when to send the request to the new leader; infinity if there is no reason to."""
        link = self._routing.links.get(ask.node)
        for group, term in ask.terms.items():
            if link is not None and self._routing.replaced(group, ask.node, term):
                return max(ask.sent_at, link.heard_at()) + self._options.hedge_s
        return inf

    def _answered(self, ask: PendingRequest, sent_at: float, answer: Answer, payload: memoryview) -> None:
        if ask not in self._out or sent_at != ask.sent_at:
            return  # timed out or sent again meanwhile
        error = answer if isinstance(answer, CorgiError) else ask.judge(answer)
        if error is None:
            self._finish(ask, answer, payload)
            return
        ask.in_doubt |= error.in_doubt
        if error.code == "timer-over" and isinstance(ask.message, _Remembered):
            ask.in_doubt = True
            self._finish(ask, CorgiError("outcome-unknown", _FORGOTTEN, hint="check the nodes' clocks"), payload)
            return
        lost = error.code == "outcome-unknown"
        if not lost and not error.retryable:
            self._finish(ask, error, payload)
            return
        if error.code in ("outcome-unknown", "timeout"):
            self._in_doubt(ask)
        is_overloaded = error.code == "overloaded" and ask.last_error is not None and ask.last_error.code == error.code
        if (error.code in ("disk-full", "topic-full") or is_overloaded) and isinstance(ask.message, _CONSUMING):
            self._warn(error)
        was_full = ask.last_error is not None and ask.last_error.code == "disk-full"
        if not (was_full and error.code == "not-leader"):  # a retry goes to another node, which only redirects it
            ask.last_error = error
        if error.code == "not-leader" and self._clock.now() - sent_at > self._options.retry_max_s:
            ask.backoff.reset()  # a leader has served this long poll, so its earlier failures are over
        ask.retry_at = 0.0 if lost else self._clock.now() + ask.backoff.next()
        del self._out[ask]
        self._hedged.pop(ask, None)
        self._waiting[ask] = None
        if ask.is_overdue:
            self._time_out(ask)

    def _warn(self, error: CorgiError) -> None:
        if self._clock.now() - self._warned_at >= WAITING_WARNING_S:
            self._warned_at = self._clock.now()
            self.on_consumer_waits(error)

    def _in_doubt(self, ask: PendingRequest) -> None:
        """Record that the cluster may have acted on the latest attempt."""
        ask.repeated = ask.in_doubt = True
        ask.repeat_until = min(ask.repeat_until, ask.sent_at + _repeatable_s(ask.message))
        ask.deadline = min(ask.deadline, ask.repeat_until)
        self._timeout_at = min(self._timeout_at, ask.deadline)

    def _finish(self, ask: PendingRequest, answer: Answer, payload: memoryview) -> None:
        self._waiting.pop(ask, None)
        self._out.pop(ask, None)
        self._hedged.pop(ask, None)
        if not self._waiting and not self._out:
            self._timeout_at = inf
        if isinstance(answer, CorgiError):
            answer = answer.copy()
            answer.in_doubt = ask.in_doubt and is_write(ask.message, ask.payload)
        ask.done(ask, answer, payload)

    def _timeout_error(self, ask: PendingRequest) -> CorgiError:
        if ask.deadline >= ask.repeat_until:
            return CorgiError("outcome-unknown", _FORGOTTEN, hint="publish with a dedup_id to retry for longer")
        last_error = ask.last_error
        if (last_error is None or last_error.code in _NO_LEADER) and (
            alone := self._routing.no_majority(ask.group, "the request timed out")
        ):
            return alone
        if last_error is not None and last_error.code != "outcome-unknown":
            return CorgiError(
                last_error.code, f"{last_error.message} (retried until the timeout)", hint=last_error.hint
            )
        if ask.node == NO_NODE or not self._routing.links:
            return CorgiError("unreachable")
        return CorgiError("timeout", f"node {ask.node} did not answer in time")


def _attempt(ask: PendingRequest) -> WireMessage:
    """Return the message to send. For REPEAT_S, the cluster recognises a retry whatever its clocks do."""
    message = ask.message
    if ask.repeated and ask.epoch_s is not None and isinstance(message, _Remembered):
        first_at = ask.repeat_until - _repeatable_s(message)
        if ask.sent_at > first_at + REPEAT_S:
            return replace(message, repeat_until_ms=int((ask.repeat_until + ask.epoch_s) * 1000))
    return message


def _leader_timeout_ms(ask: PendingRequest) -> int:
    """Return how long a leader may work on this attempt, or 0 for the request's own ``timeout_ms``.

    A publish must not be stored after the cluster has forgotten another attempt of it, hence REPEAT_S.
    """
    if ask.patient:
        return int(PATIENCE_S * 1000)
    if ask.repeated or not isinstance(ask.message, _Remembered):
        return 0
    return max(ask.message.timeout_ms, int(min(ask.deadline - ask.sent_at, REPEAT_S) * 1000))


def _repeatable_s(message: WireMessage) -> float:
    """Return how long after a request the cluster is certain to recognise its repetition."""
    if isinstance(message, PublishLater):
        return REPEAT_S + message.delay_ms / 1000
    if isinstance(message, PublishOnce):
        return REPEAT_S + message.window_ms / 1000
    if isinstance(message, PublishEach | PublishEachLater):
        return min(map(_repeatable_s, message.items))
    return REPEAT_S if isinstance(message, Prepare | PublishTogether | SubmitDebounced) else inf
