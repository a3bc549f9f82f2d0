"""The journal of a flow, which is a job with steps: its entries and limits, and the tokens of its children (ADR 93).

Entries are only appended. Two attempts can both append one for the same step, and a leader can repeat a child's
outcome. Every reader therefore takes the first entry of each kind and name, and all agree.
"""

from collections.abc import Iterable
from enum import IntEnum
from hashlib import blake2b
from typing import Annotated, cast

import msgspec
from msgspec import Meta

from corgi.base.jobs.job_results import (
    FIRST_OFFSET,
    RESULT_BYTES_MAX,
    SUPPLEMENT_BYTES_MAX,
    TOKEN_CHARACTERS,
    offset_in,
)
from corgi.base.jobs.origin_headers import SCHEDULED_AT
from corgi.base.limits import MIB, PARTITIONS_MAX, TOPIC_NAME_MAX
from corgi.base.records import Header
from corgi.base.support.decoding import decode_or_none

STEPS_MAX = 10_000  # of one flow; each child counts as one
ENTRIES_MAX = 10 * STEPS_MAX  # also those that failed and repeated attempts have written
FLOW_BYTES_MAX = 64 * MIB  # of the values in one journal
VALUE_BYTES_MAX = RESULT_BYTES_MAX
SENT_MAX = 1_000  # values that are sent to one flow, and the latest IDs of values that it remembers
WAIT_MS_MAX = 1827 * 86_400_000  # five years, for a sleep or a timeout
NAME_CHARACTERS_MAX = 200
TEXT_CHARACTERS_MAX = 1_000
FIRST_TOKEN = "corgi-first-token"  # the header of a child that replaces a failed one: that one's token, ``masked``
TOO_LARGE = "too_large"  # the state of an outcome whose result did not fit into the journal

UNDONE = b"undone"  # the value of a failed OUTCOME whose job, or a descendant, has begun to undo a saga

BACKOFF = "backoff"  # the state of a failed try that its step repeats by itself
STORED = "stored"  # the state of a FAILURE that only the retry of a dead letter repeats
OF_WAIT = "wait"  # the state of a PASSED or a CANCELLED after which the leader refuses values
IN_TIME = "in time"  # the state of a SENT that the leader has compared with its wait's timeout
STAYS_OPEN = "stays open"  # the state of a MAILBOX whose later values are for the next life
BY_TIME = "by time"  # the state of a SLEEP that ends before the first entry which is later than it
FORMAT = 1  # of the journals that this release's workers understand: those with ``DECISIONS``

assert TOPIC_NAME_MAX <= TEXT_CHARACTERS_MAX


class EntryKind(IntEnum):
    """The numbers are stored on disk and never change. The comments name the fields that each kind uses."""

    STEP = 1  # name, value; number: its duration in ms
    FAILURE = 2  # name, text, generation: a retry repeats this try; number: the run of the failed attempt; state
    SLEEP = 3  # name, state; number: its duration in ms
    WAIT = 4  # name, generation; number: its timeout in ms, or -1; a call has one while retried children run
    # A second WAIT of one generation has the time that is left, and only lets the leader accept values again.
    # The WAIT for the next value of a mailbox has the mailbox's name as its text.
    ELAPSED = 5  # name, generation: the sleep or the timeout is over
    CALL = 6  # name, generation; text: the children's topic; number: their count; value: their places
    # The first CALL has its places in the order of the sorted arguments, and describes those in ``state``
    # and ``supplement``.
    SUBMITTED = 7  # name, generation; value: the children's offsets, by position
    SENT = 8  # name, value, state; text: its ID, by which the leader recognises a repetition
    OUTCOME = 9  # name: the child's token; state, text, value; number: its offset
    FAILED = 10  # name, generation, text, state; value: the exception of a step; number: its backoff in ms
    PASSED = 11  # name, generation, state: the function has gone past this failure, so nothing repeats the try
    CANCELLED = 12  # name, state; generation: the number of earlier uses of the name; number: a ``Cancellation``
    SET_ASIDE = 13  # name, text; generation: the number of earlier values; value: the ``digest_of`` one that is unfit
    PENDING = 14  # name, generation; number: the run. A retry repeats this call or wait if it has failed by then.
    MAILBOX = 15  # name; generation: the number of earlier openings; number: for how many ms it accepts values, or -1
    SAGA = 16  # as in ``saga_entry``, like the next four: a block with undos begins
    SAGA_END = 17  # it has completed, unless a CANCEL or an UNDOING precedes this
    CANCEL = 18  # from the leader: the job was cancelled inside the block
    UNDOING = 19  # text: the error that has ended the block
    UNDONE = 20
    ACTION = 21  # name; number: its saga; generation: twice the earlier actions of that name, plus 1 for a further try
    BEGINNING = 22  # value, text: the argument and its type; number: the entries of the earlier life. Always the first.
    PATCH = 23  # name; number: 1 if the flow takes the new path
    GENERATED = 24  # name: derived from a field; value: what its default factory gave; text: its class, unless JSON's


class SagaState(IntEnum):
    """That of a flow's latest saga."""

    CLOSED = 0
    OPEN = 1
    UNDOING = 2


class Cancellation(IntEnum):
    """What has become of an operation that the function has cancelled. Here the last entry counts, until PASSED."""

    SEEN = 0  # every replay waits until the function cancels it again
    PASSED = 1  # the function has also gone past it
    VOID = 2  # the attempt has failed before that, so a retry runs it


ARRIVALS = frozenset((EntryKind.SENT, EntryKind.OUTCOME, EntryKind.CANCEL))  # these come from outside
DECISIONS = frozenset([kind for kind in EntryKind if kind >= EntryKind.FAILED])  # from level FLOW_DECISIONS on
DIGEST_BYTES = 8


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One event of a flow. The leader sets ``time_ms``. A ``generation`` counts the earlier tries of a name."""

    kind: int
    name: Annotated[str, Meta(max_length=NAME_CHARACTERS_MAX)]
    value: Annotated[bytes, Meta(max_length=VALUE_BYTES_MAX)] | None = None
    number: int = 0
    text: Annotated[str, Meta(max_length=TEXT_CHARACTERS_MAX)] = ""
    generation: int = 0
    state: Annotated[str, Meta(max_length=NAME_CHARACTERS_MAX)] = ""
    time_ms: int = 0
    supplement: Annotated[bytes, Meta(max_length=SUPPLEMENT_BYTES_MAX)] = b""  # of the value; stored as a header

    @property
    def size(self) -> int:
        return len(self.value or b"") + len(self.supplement)


class Parent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The flow that waits for a child. It has the name of its topic, whose ID differs in a standby."""

    topic: Annotated[str, Meta(max_length=TOPIC_NAME_MAX)]
    partition: Annotated[int, Meta(ge=0, lt=PARTITIONS_MAX)]
    token: Annotated[bytes, Meta(min_length=TOKEN_CHARACTERS, max_length=TOKEN_CHARACTERS)]


_Number = Annotated[int, Meta(ge=0, le=max(STEPS_MAX, PARTITIONS_MAX))]
_PLACES = msgspec.msgpack.Decoder(Annotated[list[tuple[_Number, _Number]], Meta(max_length=STEPS_MAX)])
_OFFSETS = msgspec.msgpack.Decoder(list[int])


def derived_token(*parts: object) -> bytes:
    """Return a token that the same parts always give, and that does not reveal them."""
    return blake2b(msgspec.msgpack.encode(parts), digest_size=TOKEN_CHARACTERS // 2).hexdigest().encode()


def token_of_published(
    topic: str, partition: int, offset: int, key: bytes | None, value: bytes | None, headers: Iterable[Header]
) -> bytes:
    """Return the token of the journal of a job that has none. The copy of its dead letter gets the same."""
    fields = dict(headers)
    first = offset_in(fields.get(FIRST_OFFSET), offset)
    return derived_token(topic, partition, first, key, value, fields.get(SCHEDULED_AT))


def token_of_life(token: bytes, life: int) -> bytes:
    """Return what stands for a flow in its children's tokens and its idempotency keys. Each life has its own."""
    return derived_token(token, life) if life else token


def saga_entry(kind: EntryKind, number: int, text: str = "") -> Entry:
    """Return an entry about a flow's saga with this number, counted from 1."""
    return Entry(kind, f"saga {number} {kind.name.lower()}", None, number, text[:TEXT_CHARACTERS_MAX])


def child_token(parent: bytes, name: str, generation: int, position: int) -> bytes:
    return derived_token(parent, name, generation, position)


def masked(value: bytes, token: bytes) -> bytes:
    """Encode or decode a job's ``FIRST_TOKEN``. A header that is copied to another job decodes to another token."""
    try:
        number = int(value[:TOKEN_CHARACTERS], 16)
    except ValueError:
        return token
    return b"%0*x" % (TOKEN_CHARACTERS, number ^ int(derived_token(FIRST_TOKEN, token), 16))


def digest_of_name(name: str) -> bytes:
    return blake2b(name.encode(), digest_size=DIGEST_BYTES).digest()


def digest_of(sent: Entry) -> bytes:
    """Return the digest of a sent value's name, followed by that of the value."""
    return digest_of_name(sent.name) + blake2b((sent.value or b"") + sent.supplement, digest_size=DIGEST_BYTES).digest()


def digest_of_id(sent: Entry) -> bytes:
    return blake2b(msgspec.msgpack.encode((sent.name, sent.text)), digest_size=DIGEST_BYTES).digest()


def encode_places(places: Iterable[tuple[int, int]]) -> bytes:
    """Return the value of a CALL, from the position and the partition of each child."""
    return msgspec.msgpack.encode(list(places))


def places_of(call: Entry) -> list[tuple[int, int]]:
    """Return what ``encode_places`` was given. A malformed CALL has no places."""
    return cast("list[tuple[int, int]]", decode_or_none(_PLACES.decode, call.value or b"") or [])


def children_of(parent: bytes, call: Entry) -> list[tuple[int, int, bytes]]:
    """Return the position, the partition and the token of each child of a CALL, by position."""
    places = sorted(places_of(call))
    return [(at, partition, child_token(parent, call.name, call.generation, at)) for at, partition in places]


def offsets_of(submitted: Entry) -> list[int]:
    return decode_or_none(_OFFSETS.decode, submitted.value or b"") or []
