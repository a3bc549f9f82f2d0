"""The records of ``TOPIC.steps``, a compacted topic that is colocated with the jobs.

| Key | Value |
|---|---|
| ``TOKEN`` | The ``Head`` of a flow or a child, or under a name's digest that of the name (``names``) |
| ``TOKEN/N`` | The entry N of its journal |
| ``watch/N`` | One of BUCKETS lists of ``Watched`` jobs, so that a new leader need not read all heads |
| ``notice/…`` | A ``Notice`` from the leader of another partition, until it is applied |
| ``cursors`` | The ``Cursors`` |

Only the partition's leader writes all but the notices. A user with the right to publish could too, so a record that
cannot be decoded counts as absent.
"""

from collections.abc import Sequence

import msgspec

from corgi.base.jobs.flows import Entry, Parent, SagaState
from corgi.base.jobs.job_results import SUPPLEMENT, TOKEN_CHARACTERS, supplement_in
from corgi.base.records import Header, RecordFields
from corgi.base.support.decoding import decode_or_none
from corgi.wire.outcome_messages import JobQuery

BUCKETS = 1024
BUCKET_RUN = 32  # consecutive offsets share a bucket, so that a batch of jobs rewrites few
CURSORS_KEY = b"cursors"
NOTICE_PREFIX = b"notice/"


class NameHolder(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The job that has a name, with the fields of its ID. ``submitter`` is the digest of the user who has named it."""

    token: bytes
    offset: int = -1
    timer: bytes = b""
    due_ms: int = 0
    submitter: bytes = b""

    @property
    def query(self) -> JobQuery:
        return JobQuery(self.token, self.offset, self.timer, self.due_ms)


class Head(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """What the leader knows about one token.

    Attributes:
        origin: The job's offset when this head was created, or if that was not known a lower one. It never changes.
        offset: The offset of the job's current message, or -1 while that is not known.
        count: The number of its entries, whose values have ``size`` bytes.
        version: The number of times that this head was written.
        run: How often the job was reopened after it had ended.
        is_finished: The job has ended, and its parent and its children have their notices.
        is_cancelled: The leader is to cancel it. If it ``is_finished`` without a ``parent``, it must not be submitted.
        wake_at: The ``count`` at which to end its postponement, or 0.
        wake: The ``version`` in which a wake-up became due, or 0 once it is done.
        sent: The ``digest_of`` each SENT entry that was not set aside, except in open mailboxes.
        timer: The ID of a delayed job's timer, which is due at ``due_ms``.
        letter: The offset of its dead letter, or -1 if none has been found.
        format: The ``flows.FORMAT`` that its entries need.
        forgiven: The number of attempts in this run that have failed before the last step was stored.
        deadlines: By the digest of its name, until when a wait without a value accepts one. It is 0 if that has ended.
        is_handled: Its parent has gone past its failure.
        holder: In the head of a name, its job. Until it has one, the head has a ``reservation``.
        values: The number of its SENT entries with an ID. ``ids`` has the ``digest_of_id`` of the latest ones.
        mailboxes: The digests of their names.
        saga: The number of its latest saga, which is in ``saga_state``.
        cancelled_by: Who has cancelled it inside a saga. It ``is_cancelled`` once that is undone.
        has_undone: It or a descendant has begun to undo a saga.
        patch: In the head of a patch, its name. The head stays, to record when a flow first met it.
        life: How often it has continued as new. ``longest`` is the highest ``count`` of the earlier lives.
    """

    born_ms: int
    origin: int
    offset: int = -1
    count: int = 0
    size: int = 0
    version: int = 0
    run: int = 0
    parent: Parent | None = None
    has_children: bool = False
    is_finished: bool = False
    is_cancelled: bool = False
    wake_at: int = 0
    wake: int = 0
    sent: tuple[bytes, ...] = ()
    timer: bytes = b""
    due_ms: int = 0
    letter: int = -1
    format: int = 0
    forgiven: int = 0
    deadlines: dict[bytes, int] | None = None
    is_handled: bool = False
    holder: NameHolder | None = None
    reservation: bytes = b""
    values: int = 0
    ids: tuple[bytes, ...] = ()
    mailboxes: tuple[bytes, ...] = ()
    saga: int = 0
    saga_state: int = SagaState.CLOSED.value
    cancelled_by: str | None = None
    life: int = 0
    longest: int = 0
    patch: str = ""
    has_undone: bool = False

    def with_wake_up(self) -> Head:
        """Return this head with a new wake-up, for its next version."""
        return msgspec.structs.replace(self, wake=self.version + 1)

    @property
    def watched(self) -> Watched | None:
        """What the leader must keep in memory, if it has to act when the job ends or its journal grows."""
        needs_leader = self.parent or self.has_children or self.wake or self.is_cancelled or self.saga_state
        if self.is_finished or not needs_leader:
            return None
        must_undo = self.cancelled_by is not None and self.saga_state == SagaState.OPEN
        return Watched(self.origin, self.offset, self.wake, self.is_cancelled, bool(self.saga_state), must_undo)


class Watched(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """Some fields of a ``Head``. A job that ``must_undo`` was cancelled, and has not begun to undo its saga."""

    origin: int
    offset: int
    wake: int
    is_cancelled: bool
    has_saga: bool = False
    must_undo: bool = False

    @property
    def bucket(self) -> int:
        return self.origin // BUCKET_RUN % BUCKETS


class Notice(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """For the flow with this token: a child's outcome, or without one the order to cancel it."""

    token: bytes
    outcome: Entry | None = None

    @property
    def key(self) -> bytes:
        return NOTICE_PREFIX + self.token + (b"" if self.outcome is None else self.outcome.name.encode())

    def record(self, now_ms: int) -> RecordFields:
        outcome, headers = (None, ()) if self.outcome is None else stored_form(self.outcome)
        return self.key, encode((self.token, outcome)), headers, now_ms


class Cursors(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The notices before the offset ``applied`` are applied. No head at or after ``swept`` has been deleted."""

    applied: int = 0
    swept: int = 0


HEAD = msgspec.msgpack.Decoder(Head)
ENTRY = msgspec.msgpack.Decoder(Entry)
BUCKET = msgspec.msgpack.Decoder(dict[bytes, Watched])
NOTICE = msgspec.msgpack.Decoder(Notice)
CURSORS = msgspec.msgpack.Decoder(Cursors)
encode = msgspec.msgpack.Encoder().encode


def decoded[T](decoder: msgspec.msgpack.Decoder[T], value: bytes | None) -> T | None:
    return decode_or_none(decoder.decode, value) if value else None


def stored_form(entry: Entry) -> tuple[tuple[object, ...], tuple[Header, ...]]:
    """Return the fields of an entry to encode, and the headers of their record, which need no feature level."""
    return msgspec.structs.astuple(entry)[:-1], ((SUPPLEMENT, entry.supplement),) if entry.supplement else ()


def with_headers(entry: Entry, headers: Sequence[Header]) -> Entry:
    """Return a decoded entry with the supplement that its record has."""
    return msgspec.structs.replace(entry, supplement=supplement_in(headers)) if headers else entry


def is_head_key(key: bytes | None) -> bool:
    return key is not None and len(key) == TOKEN_CHARACTERS and b"/" not in key


def entry_key(token: bytes, number: int) -> bytes:
    return b"%b/%d" % (token, number)


def bucket_key(number: int) -> bytes:
    return b"watch/%d" % number
