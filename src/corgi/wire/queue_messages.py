"""Requests, responses and pushes for topics with queues. The protocol reference describes how they interact.

A **worker** receives a partition's messages from the leader of its Paxos group, either from any ready queue or from one
specific queue. The leader leases each message to one worker, and each queue to one worker at a time, in order.
"""

from typing import ClassVar, override

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.declarations import Declaration, Origin
from corgi.base.jobs.queue_controls import ControlChange, Controls, OwnLimitsChange, check_change, check_own_limits
from corgi.base.jobs.retry_tracebacks import RetryTracebacks
from corgi.base.jobs.settlements import Cause, Mode
from corgi.wire.declaration_messages import check_declaration
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.queue_bounds import (
    FOUND_MAX,
    HOT_MAX,
    KEY_BYTES_MAX,
    NUMBERS_MAX,
    ROOM_MAX,
    SESSION_MS_MAX,
    SESSION_MS_MIN,
    SETTLED_MAX,
    TOKEN_BYTES_MAX,
)
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, U32, check_batches, check_partition, check_range

Continuing = tuple[Offset, int, bool]  # a job's offset, the ms since its start, and whether it was cancelled
Crashes = tuple[Offset, int, int]  # a job's offset, the workers that died while it ran, and its longest such run in ms
ALONE_FROM_CRASHES = 2  # from then on a suspect runs alone, and each further crash uses an attempt


class Work(WireRequest, frozen=True, array_like=True, gc=False):
    """Attaches a worker to a partition for a consumer group, until StopWork.

    Attributes:
        number: Identifies this attachment on the connection.
        worker: Chosen by the client, and unique to one run of the worker.
        room: The maximum number of messages in flight.
        queue: The key of the only queue to read. Its previous exclusive reader is fenced.
        held: The worker's in-flight messages, when it reattaches.
        session_ms: The silence after which its messages are redelivered.
        start: The start offset of a group with no state yet, or -1 for the log start.
        session: A name shared by one client's workers, so that they are recorded in the log once.
        unordered: Ignored. Every client handles messages that are leased one by one (see Taken).
        delegated: Other connections settle its messages, with ``SettleMessages.holder``. The leader then reports what
            became of those in ``held``, in a Taken without batches.
        named: (offset, key, priority) of the messages in ``WorkEnded.unnamed``. The key is None if the message has
            none, or is no longer held.
        sleeps: It may stop renewing its lease while it holds nothing (see ``StillWorking.asleep``).
        withdrawn: Whether ``held`` has only messages that have started, as ``WorkEnded.revoked`` demands.
        continuing: All jobs that it has acknowledged and still runs.
        held_unordered: Those of ``held`` that it has received in ``Taken.unordered``.
        attempts_max: If the worker dies in this attempt of a message, the leader writes the dead letter. With 0, the
            next consumer decides.
        spent: The messages that it has started and given up. The others that it returns are refunded to the rates.
        host: The name of its machine, for operators.
        declaration: That of the function which it runs. Only partition 0 needs it.
        resets: That of the ``WorkReply`` under which it received ``held``, or -1.
    """

    TYPE: ClassVar[int] = 34
    number: int
    topic: TopicId
    partition: int
    group: str
    worker: str
    room: int
    queue: bytes | None = None
    held: tuple[Offset, ...] = ()
    session_ms: int = 10_000
    start: Offset = Offset(-1)
    session: str = ""
    unordered: bool = False
    delegated: bool = False
    named: tuple[tuple[Offset, bytes | None, int], ...] = ()
    sleeps: bool = False
    withdrawn: bool = False
    continuing: tuple[Continuing, ...] = ()
    held_unordered: tuple[Offset, ...] = ()
    attempts_max: int = 0
    spent: tuple[int, ...] | None = None
    host: str = ""
    release: str = ""
    declaration: Declaration | None = None
    resets: int = -1

    @override
    def check(self) -> None:
        if self.declaration is not None:
            check_declaration(self.declaration)
        check_range("the length of a host's name", len(self.host), 0, NAME_CHARS_MAX)
        check_range("the length of a release", len(self.release), 0, NAME_CHARS_MAX)
        check_range("number", self.number, 0, U32)
        check_partition(self.topic, self.partition)
        _check_group(self.group)
        _check_group(self.worker)
        _check_group(self.session or self.worker)
        _check_key(self.queue)
        check_range("room", self.room, 0, ROOM_MAX)
        check_range("messages held", len(self.held), 0, ROOM_MAX)
        check_range("continuing jobs", len(self.continuing), 0, ROOM_MAX)
        check_range("unordered messages held", len(self.held_unordered), 0, ROOM_MAX)
        check_range("attempts_max", self.attempts_max, 0, U32)
        check_range("messages named", len(self.named), 0, ROOM_MAX)
        for _, key, _ in self.named:
            _check_key(key)
        check_range("session_ms", self.session_ms, SESSION_MS_MIN, SESSION_MS_MAX)
        check_range("start", self.start, -1, I64)


class WorkReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The node was certain to lead in ``term`` at ``led_before_ms`` before the request arrived.

    ``awaited`` means that nothing is delivered until the client reports all its workers as attached (StillWorking).
    ``resets`` is how often the consumer group has been reset.
    ``sleeps`` grants ``Work.sleeps``. ``cancelled`` is as in
    WorkEnded.
    """

    TYPE: ClassVar[int] = 162
    error: int
    message: str = ""
    led_before_ms: int = 0
    term: int = 0
    awaited: bool = False
    resets: int = -1
    sleeps: bool = False
    cancelled: tuple[Offset, ...] = ()


class SettleMessages(WireRequest, frozen=True, array_like=True, gc=False):
    """Reports the results of messages.

    Attributes:
        done: Acknowledged offsets.
        again: (offset, delay in ms) of messages to retry.
        results: (topic, partition, length) of batches in the payload, all in the partition's Paxos group. They are
            stored atomically with the settlement, and only if none of the messages was already settled.
        reopened: Settled offsets to process again.
        worker: The worker's name, for traces.
        reasons: Error texts, for traces. A reason for an offset in ``done`` marks it as dead-lettered.
        holder: The ``Work.worker`` on whose behalf this is sent, from any connection. The messages that this worker
            has in flight are released, and it is notified with ``Taken.settled``.
        attempts: (offset, number of the attempt that failed) of messages in ``again``. An attempt counts only once.
        token: Random bytes that identify a call with ``reopened``, so that a repeated request reopens nothing.
        resets: ``WorkReply.resets`` of the deliveries. The request is refused if the group has been reset since.
        dead: (offset, reason) of messages that the leader shall move to the dead-letter topic.
        extended: (offset, ms) of messages whose lease shall end after that time, whatever becomes of their worker.
        attempts_max: The receipts' limit of attempts. It is 0 in a request without receipts.
        polled: The receipts are from a Poll. An extension then applies to its own message only, and an expiry never
            dead-letters the message.
        patient: Nothing on the client waits for the reply, so the write may be delayed by a few tens of milliseconds.
        history: The ``history_id`` in the receipts. The request is refused if the cluster has another. Receipts of
            release 0.4.0 have none, and settle only the messages that their ``holder`` still has.
        postponed: The offsets in ``again`` whose attempt does not count.
        cause: ``Cause.CONSUMER``, or ``Cause.PURGE`` for a request that has only ``done``. None: the request is in the
            form of ``base/jobs/legacy_settlements``, which the SDK of 0.11.0 may send.
        tracebacks: (offset, traceback) for the dead letters of messages in ``dead``.
        mode: A ``Mode``; it needs ``cause``. With receipts, the request names the ``holder``, and ``attempts`` has an
            entry for each message.
        retry_tracebacks: The tracebacks of messages in ``again``.
        postponement_ids: (offset, a number above 1 that identifies this postponement) of messages in ``postponed``.
        waits: The offsets in ``postponed`` whose handlers check by themselves whether they must still wait. If the
            sender's lease has lapsed or is from an earlier leader, such a message is postponed without a delay.
    """

    TYPE: ClassVar[int] = 35
    topic: TopicId
    partition: int
    group: str
    done: tuple[Offset, ...]
    again: tuple[tuple[Offset, int], ...] = ()
    results: tuple[tuple[TopicId, int, int], ...] = ()
    timeout_ms: int = 10_000
    reopened: tuple[Offset, ...] = ()
    worker: str = ""
    reasons: tuple[tuple[Offset, str], ...] = ()
    holder: str = ""
    attempts: tuple[tuple[Offset, int], ...] = ()
    token: bytes | None = None
    resets: int = -1
    dead: tuple[tuple[Offset, str], ...] = ()
    extended: tuple[tuple[Offset, int], ...] = ()
    attempts_max: int = 0
    polled: bool = False
    patient: bool = False
    history: str = ""
    postponed: tuple[Offset, ...] = ()
    cause: int | None = None
    tracebacks: tuple[tuple[Offset, str], ...] = ()
    mode: int = Mode.SESSION
    retry_tracebacks: RetryTracebacks = ()
    postponement_ids: tuple[tuple[Offset, int], ...] = ()
    waits: tuple[Offset, ...] = ()

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        _check_group(self.group)
        entries = (self.done, self.again, self.reopened, self.dead, self.extended)
        check_range("messages settled", sum(map(len, entries)), 1, SETTLED_MAX)
        check_range("resets", self.resets, -1, U32)
        check_range("attempts_max", self.attempts_max, 0, U32)
        if (self.dead or self.extended or self.attempts_max) and (self._has_unfit_results() or self.reopened):
            text = "a request with receipts reopens no messages, and stores results only with a single acknowledgement"
            raise CorgiError("invalid-argument", text)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)
        check_range("reasons", len(self.reasons), 0, SETTLED_MAX)  # the leader validates each entry
        check_range("messages postponed", len(self.postponed), 0, SETTLED_MAX)
        check_range("waits", len(self.waits), 0, len(self.postponed))
        check_range("attempts", len(self.attempts), 0, SETTLED_MAX)
        check_range("the length of a token", len(self.token or b""), 0, TOKEN_BYTES_MAX)
        check_range("the length of a worker's name", len(self.worker), 0, NAME_CHARS_MAX)
        check_range("tracebacks", len(self.tracebacks), 0, len(self.dead))
        if self.cause is not None and (self.mode or self.dead or self.extended or self.attempts_max):
            self._check_mode()
        for offset, id_ in self.postponement_ids:
            check_range("a postponed offset", offset, 0, I64 - 1)
            check_range("the ID of a postponement", id_, 2, I64 - 1)
        if self.retry_tracebacks:
            traced = sum([len(offsets) for _, offsets in self.retry_tracebacks])
            check_range("retries with tracebacks", traced, 0, len(self.again))
        if self.cause == Cause.PURGE:
            if any(entries[1:]) or self.results or self.mode:
                raise CorgiError("invalid-argument", "a purge can only settle the messages in `done`")
        elif self.cause not in (None, Cause.CONSUMER):
            raise CorgiError("invalid-argument", f"a client cannot settle messages with the cause {self.cause}")

    def _has_unfit_results(self) -> bool:
        """Results are stored with all entries or none, but each receipt can be stale. So they need a single one."""
        is_single = (
            self.mode == Mode.RECEIPTS and len(self.done) == 1 and not (self.again or self.dead or self.extended)
        )
        return bool(self.results) and not (is_single and self.cause is not None)

    def _check_mode(self) -> None:
        if self.mode not in (Mode.HOLDER, Mode.RECEIPTS) or self._has_unfit_results() or self.reopened:
            raise CorgiError("invalid-argument", f"the fields of the request do not fit the mode {self.mode}")
        if bool(self.attempts_max) != (self.mode == Mode.RECEIPTS):
            raise CorgiError("invalid-argument", "attempts_max is required with receipts, and not allowed without")

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([length for _, _, length in self.results], payload)


class SettleMessagesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``stored`` has the offset of each result, and ``timestamp_ms`` their common timestamp.

    The messages in ``refused`` are not stored. Those in ``stale`` were left alone, because their lease has ended
    or, in a purge, because a consumer may still start them. If results are
    refused with "checkpoint-moved", it has the messages that were settled before.
    """

    TYPE: ClassVar[int] = 163
    error: int
    message: str = ""
    stored: tuple[Offset, ...] = ()
    timestamp_ms: int = -1
    refused: tuple[int, ...] = ()
    stale: tuple[int, ...] | None = None


class StopWork(WireRequest, frozen=True, array_like=True, gc=False):
    """Detaches these workers. Their unsettled messages are redelivered to others. For ``spent``, see ``Work``."""

    TYPE: ClassVar[int] = 36
    numbers: tuple[int, ...]
    spent: tuple[int, ...] | None = None

    @override
    def check(self) -> None:
        _check_numbers(self)


class StopWorkReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 164


class StillWorking(WireRequest, frozen=True, array_like=True, gc=False):
    """A heartbeat for the workers in ``numbers``.

    Attributes:
        whole: For each, all the client's workers for that partition and group are attached, and accept nothing from
            leaders of earlier terms.
        begun: (number, offset) of suspects that start once this request is answered.
        started: (number, offsets) of other messages that have started.
        asleep: Workers that hold nothing. They stay attached, but their leases are not renewed.
        dated: The client subtracts ``StillWorkingReply.led_before_ms``, so a recent proof of leadership is enough.
        ages: (number, offset, ms since its start) of messages in ``started`` that were reported before.
        continuing: (number, jobs) of the workers whose ``Work.continuing`` has changed.
    """

    TYPE: ClassVar[int] = 37
    numbers: tuple[int, ...]
    whole: tuple[int, ...] = ()
    begun: tuple[tuple[int, Offset], ...] = ()
    started: tuple[tuple[int, tuple[Offset, ...]], ...] = ()
    asleep: tuple[int, ...] = ()
    dated: bool = False
    ages: tuple[tuple[int, Offset, int], ...] = ()
    continuing: tuple[tuple[int, tuple[Continuing, ...]], ...] = ()

    @override
    def check(self) -> None:
        _check_numbers(self)
        check_range("numbers", len(self.whole) + len(self.asleep), 0, NUMBERS_MAX)
        check_range("continuing jobs", sum([1 + len(jobs) for _, jobs in self.continuing]), 0, 2 * ROOM_MAX)
        check_range("ages", len(self.ages), 0, ROOM_MAX)
        check_range("messages begun", len(self.begun), 0, NUMBERS_MAX)
        check_range("messages started", sum([1 + len(offsets) for _, offsets in self.started]), 0, 2 * ROOM_MAX)


class StillWorkingReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``ended`` lists the attachments that this node no longer serves. ``led_before_ms`` is as in WorkReply."""

    TYPE: ClassVar[int] = 165
    ended: tuple[int, ...] = ()
    led_before_ms: int = 0


class FindQueues(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists a partition's longest queues for a consumer group, or describes the single ``queue``.

    With ``after``, it lists a page of all queues instead: empty for the first, and then the reply's ``resume``.
    With ``stored``, it passes over messages that cleanup has removed and the key index still lists.
    """

    TYPE: ClassVar[int] = 38
    topic: TopicId
    partition: int
    group: str
    most: int = 100
    queue: bytes | None = None
    timeout_ms: int = 10_000
    budget_ms: int = 0
    after: bytes | None = None
    stored: bool = False

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        _check_group(self.group)
        _check_key(self.queue)
        check_range("queues wanted", self.most, 1, FOUND_MAX)
        check_range("budget_ms", self.budget_ms, 0, TIMEOUT_MS_MAX)
        check_range("timeout_ms", self.timeout_ms, 1, TIMEOUT_MS_MAX)


class QueueInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """One queue.

    Attributes:
        count: The number of unsettled messages.
        first: The offset of the oldest one.
        attempts: Its number of failed attempts.
        not_before_ms: When it is retried, or 0 if it is not delayed.
        worker: The worker that holds the queue.
    """

    count: int
    first: Offset
    attempts: int = 0
    not_before_ms: int = 0
    worker: str = ""
    offsets: tuple[Offset, ...] = ()  # for a single queue: its next messages


class FindQueuesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``queues`` is the number of queues with unsettled messages."""

    TYPE: ClassVar[int] = 166
    error: int
    message: str = ""
    queues: int = 0
    found: tuple[QueueInfo, ...] = ()
    exact: bool = True
    resume: bytes | None = None  # only in a page; empty in the last one


class FindHotQueues(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists the queues of a partition that received the most messages in the last few seconds."""

    TYPE: ClassVar[int] = 42
    topic: TopicId
    partition: int
    most: int = 20

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("queues wanted", self.most, 1, HOT_MAX)


class HotQueue(WireMessage, frozen=True, array_like=True, gc=False):
    """``count`` messages were published to the queue ``key``."""

    key: bytes
    count: int
    tier: str = "log"


class FindHotQueuesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``over_ms`` is the length of the measured period, and ``total`` the message count of all queues."""

    TYPE: ClassVar[int] = 170
    error: int
    message: str = ""
    over_ms: int = 0
    total: int = 0
    found: tuple[HotQueue, ...] = ()


class CountQueues(WireRequest, frozen=True, array_like=True, gc=False):
    """Asks for a consumer group's counts and controls in a partition.

    ``paused_keys``: include the keys that are paused or have limits of their own. ``list_from``: unless it is -1, also
    list the unsettled offsets from there on. ``succeeded``: also count the succeeded jobs of a ``results_group``.
    """

    TYPE: ClassVar[int] = 57
    topic: TopicId
    partition: int
    group: str
    paused_keys: bool = False
    list_from: int = -1
    succeeded: bool = False

    @override
    def check(self) -> None:
        _check_consumers(self)


class CountQueuesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``delayed`` counts the topic's timers in the partition's Paxos group, which other partitions may share.

    ``unsettled`` has half-open ranges of offsets, and ``more`` says that others follow. ``postponed`` is a part
    of ``retrying``, and ``due`` of ``postponed``.
    """

    TYPE: ClassVar[int] = 185
    error: int
    message: str = ""
    ready: int = 0
    running: int = 0
    retrying: int = 0
    delayed: int = 0
    controls: Controls | None = None
    unsettled: tuple[tuple[int, int], ...] = ()
    more: bool = False
    postponed: int = 0
    has_workers_state: bool | None = None
    has_offsets: bool = False
    has_other_groups: bool = False
    due: int = 0
    succeeded: tuple[int, bool] | None = None  # their number, and whether it is exact


class PurgeQueues(WireRequest, frozen=True, array_like=True, gc=False):
    """Settles a partition's messages that are not in flight, for a consumer group.

    Attributes:
        timers: Cancel the topic's timers in the partition's Paxos group instead.
        before: The value from the previous reply; later messages or timers stay. A request with -1 only returns that
            value, so a late copy of any request purges nothing that was published after the call.
        by: The client's name, for traces.
        leased: End the timed leases, and count their messages. Otherwise they are settled, and the leases last.
    """

    TYPE: ClassVar[int] = 58
    topic: TopicId
    partition: int
    group: str
    timers: bool = False
    before: Offset = Offset(-1)
    by: str = ""
    leased: bool = False

    @override
    def check(self) -> None:
        _check_consumers(self)
        check_range("before", self.before, -1, I64)
        check_range("the length of a client's name", len(self.by), 0, NAME_CHARS_MAX)


class PurgeQueuesReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``count`` messages or timers were purged. If ``more`` is set, repeat the request with ``before``."""

    TYPE: ClassVar[int] = 186
    error: int
    message: str = ""
    count: int = 0
    before: Offset = Offset(-1)
    more: bool = False


class ControlQueues(WireRequest, frozen=True, array_like=True, gc=False):
    """Changes a consumer group's pauses or limits in a partition. ``by`` is the client's name, for traces."""

    TYPE: ClassVar[int] = 59
    topic: TopicId
    partition: int
    group: str
    change: ControlChange
    by: str = ""
    origin: Origin = Origin.UNKNOWN

    @override
    def check(self) -> None:
        _check_consumers(self)
        check_change(self.change)
        check_range("the length of a client's name", len(self.by), 0, NAME_CHARS_MAX)


class ControlQueuesReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 187
    error: int
    message: str = ""


class LimitKey(WireRequest, frozen=True, array_like=True, gc=False):
    """Changes the limits that one key has instead of its consumer group's, in the key's partition."""

    TYPE: ClassVar[int] = 295
    topic: TopicId
    partition: int
    group: str
    change: OwnLimitsChange
    by: str = ""

    @override
    def check(self) -> None:
        _check_consumers(self)
        check_own_limits(self.change)
        check_range("the length of a client's name", len(self.by), 0, NAME_CHARS_MAX)


class LimitKeyReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 423
    error: int
    message: str = ""


class Taken(WireMessage, frozen=True, array_like=True, gc=False):
    """Pushes batches in the payload to a worker. All their records are leased to it.

    ``tries`` has (offset, failed attempts) for messages that have failed. ``orphans`` are the suspects: their previous
    worker died. A worker reports each of them as ``begun`` before it starts it. ``crashes`` describes those
    that were running then.
    ``settled`` lists messages of this worker that a request with ``SettleMessages.holder`` has released.

    Messages without a key, and those in ``unordered``, are leased one by one: they may run at the same time as other
    messages of their key, and none returns with them when they fail.
    """

    TYPE: ClassVar[int] = 246
    number: int
    lengths: tuple[int, ...]
    tries: tuple[tuple[Offset, int], ...] = ()
    orphans: tuple[Offset, ...] = ()
    settled: tuple[Offset, ...] = ()
    unordered: tuple[Offset, ...] = ()
    crashes: tuple[Crashes, ...] | None = None


class WorkEnded(WireMessage, frozen=True, array_like=True, gc=False):
    """Notifies a worker that this attachment has ended.

    ``unnamed`` lists its in-flight messages that were deleted, so that the leader needs their keys (``Work.named``).
    ``timed_out`` means that the worker was silent for too long. It may still settle the messages that it has started.
    With ``revoked``, it drops the messages that it has not started, and attaches again with ``Work.withdrawn``.
    The messages in ``cancelled`` are settled. It stops their handlers, and releases each when its handler has ended.
    """

    TYPE: ClassVar[int] = 247
    number: int
    error: int
    message: str = ""
    unnamed: tuple[Offset, ...] = ()
    timed_out: bool = False
    revoked: bool = False
    cancelled: tuple[Offset, ...] = ()


def _check_group(name: str) -> None:
    if not 1 <= len(name) <= NAME_CHARS_MAX:
        raise CorgiError("invalid-argument", f"a consumer group needs a name of 1 to {NAME_CHARS_MAX} characters")


def _check_key(key: bytes | None) -> None:
    if key is not None and len(key) > KEY_BYTES_MAX:
        raise CorgiError("invalid-argument", f"a queue's key may have at most {KEY_BYTES_MAX} bytes")


def _check_numbers(message: StopWork | StillWorking) -> None:
    check_range("numbers", len(message.numbers), 0, NUMBERS_MAX)


def _check_consumers(message: CountQueues | PurgeQueues | ControlQueues | LimitKey) -> None:
    check_partition(message.topic, message.partition)
    _check_group(message.group)
