"""Requests about flows: reading and extending their journals, submitting their children, and sending them values."""

from typing import ClassVar, override

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.flows import ENTRIES_MAX, STEPS_MAX, Entry, EntryKind, Parent
from corgi.base.jobs.job_results import TOKEN_CHARACTERS
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.outcome_messages import AwaitJobs, JobQuery
from corgi.wire.ranges import I64, check_batches, check_partition, check_range

FLOWS_MAX = 500  # in one request
ENTRIES_PER_REQUEST = 2_000
CHILDREN_PER_REQUEST = 500
WAIT_MS_MAX = 30_000
LINGER_MS_MAX = 1_000
_WRITTEN_BY_WORKERS = frozenset(EntryKind) - {EntryKind.SENT, EntryKind.CANCEL, EntryKind.BEGINNING}


def _check_token(token: bytes) -> None:
    check_range("the length of a job's token", len(token), TOKEN_CHARACTERS, TOKEN_CHARACTERS)


class FlowUpdate(WireMessage, frozen=True, array_like=True, gc=False):
    """What one attempt asks of its journal.

    Attributes:
        offset: The offset of the message that it runs.
        known: The number of entries that it has, of the journal that began at ``born_ms``.
        entries: The entries to append.
        awaits: End the job's postponement after this many further entries, unless the reply has entries of others.
        attempt: Its number.
        format: The newest ``flows.FORMAT`` that it understands. A newer journal is refused as "job-over".
        life: How often its function has continued as new, or -1 before it has read that. Another is refused likewise.
    """

    token: bytes
    offset: Offset
    known: int = 0
    born_ms: int = 0
    entries: tuple[Entry, ...] = ()
    awaits: int = 0
    attempt: int = 1
    format: int = 0
    life: int = -1


class FlowState(WireMessage, frozen=True, array_like=True, gc=False):
    """A journal's entries from ``first`` on. It has ``count`` in all, but a large reply omits the last ones.

    The new entries of the request come last, and have no values here.

    Attributes:
        run: How often the job was reopened.
        forgiven: The number of attempts in this run that have failed before the last step was stored.
        format: The newest ``flows.FORMAT`` that the leader stores.
        is_handled: The job is a child, and its caller has gone past its failure.
        life: How often it has continued as new.
        saga: The number of its latest saga, which is in the ``flows.SagaState`` ``saga_state``.
    """

    error: int = 0
    message: str = ""
    first: int = 0
    entries: tuple[Entry, ...] = ()
    count: int = 0
    born_ms: int = 0
    run: int = 0
    forgiven: int = 0
    format: int = 0
    is_handled: bool = False
    life: int = 0
    saga: int = 0
    saga_state: int = 0


class UpdateFlows(WireRequest, frozen=True, array_like=True, gc=False):
    """Appends to the journals of running jobs in one partition, and returns the entries that each attempt lacks.

    With ``wait_ms`` it stores nothing, and waits that long until any journal has the entries that its flow ``awaits``.
    """

    TYPE: ClassVar[int] = 372
    topic: TopicId
    partition: int
    flows: tuple[FlowUpdate, ...]
    wait_ms: int = 0

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        check_range("the number of flows", len(self.flows), 1, FLOWS_MAX)
        check_range("wait_ms", self.wait_ms, 0, LINGER_MS_MAX)
        count = sum([len(flow.entries) for flow in self.flows])
        check_range("the number of entries", count, 0, 0 if self.wait_ms else ENTRIES_PER_REQUEST)
        for flow in self.flows:
            is_in_range = 0 <= flow.offset <= I64 and 0 <= flow.known <= I64 and 1 <= flow.attempt <= I64
            if not (is_in_range and len(flow.token) == TOKEN_CHARACTERS and 0 <= flow.awaits <= STEPS_MAX):
                raise CorgiError("invalid-argument", "a flow's token, offset, known, attempt or awaits is out of range")
            begins = bool(flow.entries) and flow.entries[0].kind == EntryKind.BEGINNING  # then its unread values follow
            for entry in flow.entries[begins:]:
                if entry.kind not in ((EntryKind.SENT,) if begins else _WRITTEN_BY_WORKERS):
                    raise CorgiError("invalid-argument", "a worker cannot write this kind of entry")


class UpdateFlowsReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``now_ms`` is the leader's time, by which sleeps and timeouts end."""

    TYPE: ClassVar[int] = 500
    error: int
    message: str = ""
    flows: tuple[FlowState, ...] = ()
    now_ms: int = 0


class SubmitChildren(WireRequest, frozen=True, array_like=True, gc=False):
    """Stores those jobs of the payload's batch whose tokens are new. Their outcomes will go to the parent's journal.

    Attributes:
        mark: The ``mark`` of a reply that preceded the parent's last UpdateFlows, or 0.
        stores: If False, this only reports which of the jobs are known.
        handles: The parent goes past the failures of these jobs, or undoes them, so they are cancelled and must not
            run again. It needs no ``mark``.
        parents: The parent of each job, if they are several flows of the topic of ``parent``.
    """

    TYPE: ClassVar[int] = 373
    topic: TopicId
    partition: int
    parent: Parent
    length: int
    mark: int = 0
    stores: bool = True
    handles: bool = False
    parents: tuple[Parent, ...] = ()

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        if any(one.topic != self.parent.topic for one in self.parents):
            raise CorgiError("invalid-argument", "the parents of one request must be in one topic")

    @override
    def check_payload(self, payload: memoryview) -> None:
        check_batches([self.length], payload)


class SubmitChildrenReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``offsets`` has each job's offset, -1 if that is not known, or None if the job is unknown and was not stored.

    It is empty if the request's mark was too old. The caller must then update the parent's journal, and ask again.
    """

    TYPE: ClassVar[int] = 501
    error: int
    message: str = ""
    offsets: tuple[int | None, ...] = ()
    mark: int = 0


class SendValue(WireRequest, frozen=True, array_like=True, gc=False):
    """Appends a SENT entry to the journal of an unfinished or dead job, unless it is repeated or its wait is over."""

    TYPE: ClassVar[int] = 374
    topic: TopicId
    partition: int
    job: JobQuery
    entry: Entry

    @override
    def check(self) -> None:
        AwaitJobs(self.topic, self.partition, (self.job,)).check()
        _check_token(self.job.token)
        check_range("the kind of the entry", self.entry.kind, EntryKind.SENT, EntryKind.SENT)


class SendValueReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``counts`` is False if the wait has another value, or if it, the mailbox or the job has ended.

    ``has_ended`` tells the last case apart, for a sender that may not ask for the job's status.
    """

    TYPE: ClassVar[int] = 502
    error: int
    message: str = ""
    counts: bool = False
    has_ended: bool = False


class ReadFlow(WireRequest, frozen=True, array_like=True, gc=False):
    """Returns a journal's entries from ``first`` on, without the values of steps, senders and children.

    A running attempt passes ``wait_ms``, to wait that long for the entry ``first``. With ``is_idle``, it only waits.
    """

    TYPE: ClassVar[int] = 375
    topic: TopicId
    partition: int
    token: bytes
    first: int = 0
    wait_ms: int = 0
    is_idle: bool = False

    @override
    def check(self) -> None:
        check_partition(self.topic, self.partition)
        _check_token(self.token)
        check_range("first", self.first, 0, 2 * ENTRIES_MAX)
        check_range("wait_ms", self.wait_ms, 0, WAIT_MS_MAX)


class ReadFlowReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``is_waiting``: the job is postponed or stays. ``is_busy``: the partition has notices or wake-ups left."""

    TYPE: ClassVar[int] = 503
    error: int
    message: str = ""
    flow: FlowState | None = None
    is_waiting: bool = False
    is_busy: bool = False
