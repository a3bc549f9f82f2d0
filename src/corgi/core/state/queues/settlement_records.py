"""Settlements as records of `__checkpoints`, in the form that each feature level stores.

``core/state/queues/settled_sets`` applies them to the settled sets.
"""

from collections.abc import Iterable
from typing import Annotated, NamedTuple

import msgspec
from msgspec import Meta

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs import legacy_settlements
from corgi.base.jobs.declarations import Origin, Takeover
from corgi.base.jobs.queue_controls import ControlChange, OwnLimitsChange
from corgi.base.jobs.retry_tracebacks import RetryTracebacks
from corgi.base.jobs.settlements import Cause
from corgi.base.levels import Level
from corgi.base.records import encode_batch
from corgi.base.support.decoding import decode_or_none
from corgi.core.state.commands import Natural
from corgi.core.state.consumers.cursors import NAME_MAX, SETTLEMENT, CheckpointKey

SUSPECT = 0  # the deadline of a message whose worker died
NO_WAIT = 1  # that of any other message that may be delivered at once
LEVEL_4_FIELDS = 15  # of a settlement; the later ones are written only if they are used
LEVEL_5_FIELDS = 17
LEVEL_6_FIELDS = 25
LEVEL_7_FIELDS = 26
LEVEL_8_FIELDS = 28
LEVEL_9_FIELDS = 29
LEVEL_11_FIELDS = 32
EXAMINED_MAX = 16_384  # offsets in one examination

Leased = tuple[int, int, int, int]  # the first offset of a run, its end, the deadline and the number of the attempt


class SettledKey(NamedTuple):
    group: str
    topic: TopicId
    partition: int


class Examination(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of applying a consumer group's filter to the offsets from ``first`` to before ``end``.

    Attributes:
        bitmap: The messages that do not match. It is little-endian, and bit 0 stands for ``first``.
        version: The version of the partition's settings that the filter was taken from.
    """

    first: Natural
    end: Natural
    bitmap: Annotated[bytes, Meta(max_length=EXAMINED_MAX // 8)]
    version: Natural

    @property
    def bits(self) -> int:
        return int.from_bytes(self.bitmap, "little")

    def leaves_out(self, offset: int) -> bool:
        return offset >= self.first and bool(self.bits >> offset - self.first & 1)


class Settlement(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The value of a `__checkpoints` record that changes a settled set. A null value deletes the set.

    Attributes:
        done: Sorted half-open ranges of offsets to settle.
        tries: (offset, not before, attempts) of messages that failed. A time of 0 marks a suspect. From level 4 on, an
            entry with another time and no attempts removes the message from the retry table. From level 5 on, only the
            time NO_WAIT does, and any other postpones the message.
        reopened: Settled offsets to deliver again.
        joined: Worker sessions to add, with their timeouts in ms.
        left: Worker sessions to remove.
        start: Where the group starts if it has no set yet; -1 means the log start.
        once: Refuse the whole settlement if any offset in ``done`` is already settled.
        given: ``leased``, message by message, as it is stored below level 5.
        by: The name of the client that settled, for traces.
        why: (offset, reason) for failed attempts and dead letters, for traces.
        reset: If not -1, settle everything below this offset, reopen the rest and clear the retry table (level 3).
        controls: A change of the group's pauses or limits (level 3).
        holder: The consumer that holds the leases (level 4).
        if_locked: Refuse the whole settlement unless each offset in ``done`` is settled, or locked for ``holder``.
        resets: If not -1, refuse the whole settlement unless the group has been reset this often (level 4).
        shift_ms: Stored deadlines are dates, which traces show. Adding this gives elapsed time (level 5).
        leased: (first, end, deadline, attempt) of runs of messages with timed leases (level 5).
        cause: A ``Cause``. Below level 6, it is stored only in ``by``; see ``base/jobs/legacy_settlements``.
        verdicts: (offset, ``Verdict``) of the entries in ``tries`` that count no attempt: RELEASE or POSTPONE. Below
            level 6, they are stored only in ``why``.
        exact_by: Only in the stored form: the client's name, if ``by`` or ``why`` is in its old form (level 6).
        cancelled: (offset, holder) of the session leases that this settlement cancels (level 6).
        cancelled_over: Offsets whose cancelled session leases have ended (level 6).
        keeps_leases: The timed leases of the messages in ``done`` last, as they do in a cancellation (level 6).
        tracebacks: The tracebacks of the failed attempts in ``tries``, for lists of jobs (level 6).
        postponements: (offset, ``Try.postponement``) of the entries in ``tries`` with the verdict POSTPONE (level 6).
        examination: What the group's filter leaves out. Only ``resets`` may accompany it (level 7).
        lease_flags: (first offset, ``Try.flags``) of the runs in ``leased`` that have any (level 8).
        partitions: The topic's partition count, if this is the start of a share group (level 8).
        stores_outcomes: The same command stores the results or errors of ``done`` in the results topic (level 9).
            From that level on, it is never None if the command has a consumer's messages.
        origin: Who makes the change in ``controls`` (level 11).
        takeover: A declaration that replaces the limits (level 11).
        own_limits: A change of the limits of one key (level 11).
    """

    done: tuple[tuple[Natural, Natural], ...] = ()
    tries: tuple[tuple[Natural, Natural, Natural], ...] = ()
    reopened: tuple[Natural, ...] = ()
    joined: tuple[tuple[Annotated[str, Meta(min_length=1, max_length=NAME_MAX)], Natural], ...] = ()
    left: tuple[str, ...] = ()
    start: Annotated[int, Meta(ge=-1, le=2**63 - 1)] = -1
    once: bool = False
    given: tuple[tuple[Natural, Natural, Natural], ...] = ()
    by: str = ""
    why: tuple[tuple[Natural, str], ...] = ()
    reset: Annotated[int, Meta(ge=-1, le=2**63 - 1)] = -1
    controls: ControlChange | None = None
    holder: Natural = 0
    if_locked: bool = False
    resets: int = -1
    shift_ms: int = 0
    leased: tuple[tuple[Natural, Natural, Natural, Natural], ...] = ()
    cause: int = Cause.CONSUMER
    verdicts: tuple[tuple[Natural, int], ...] = ()
    exact_by: str | None = None
    cancelled: tuple[tuple[Natural, Natural], ...] = ()
    cancelled_over: tuple[Natural, ...] = ()
    keeps_leases: bool = False
    tracebacks: RetryTracebacks = ()
    postponements: tuple[tuple[Natural, Natural], ...] = ()
    examination: Examination | None = None
    lease_flags: tuple[tuple[Natural, Natural], ...] = ()
    partitions: Natural = 0
    stores_outcomes: bool | None = None
    origin: Origin | None = None
    takeover: Takeover | None = None
    own_limits: OwnLimitsChange | None = None

    @property
    def has_deadlines(self) -> bool:
        return bool(self.tries or self.given or self.leased)


_encode = msgspec.msgpack.Encoder().encode
_settlement = msgspec.msgpack.Decoder(Settlement).decode


def encode_settlement(
    key: SettledKey, settlement: Settlement | None, timestamp_ms: int, level: Level = levels.NEWEST
) -> bytes:
    """Return the batch to append to `__checkpoints/i`, where i is the partition's Paxos group. None deletes the set."""
    name = _encode(CheckpointKey(SETTLEMENT, *key, 0))
    value = None
    if settlement is not None:
        stored = legacy_settlements.encode_record(settlement)
        fields = msgspec.structs.astuple(stored)
        value = _encode(fields[: _field_count(stored, level)])
    return encode_batch([(name, value, (), timestamp_ms)])


def _field_count(stored: Settlement, level: Level) -> int:
    if (stored.origin is not None or stored.takeover is not None) and level >= levels.DECLARATIONS:
        return LEVEL_11_FIELDS
    if stored.own_limits is not None and level >= levels.KEY_LIMITS:
        return LEVEL_11_FIELDS
    if stored.stores_outcomes is not None and level >= levels.RECORDED_ENDINGS:
        return LEVEL_9_FIELDS
    if (stored.lease_flags and level >= levels.LEASE_FLAGS) or (stored.partitions and level >= levels.SHARE_STARTS):
        return LEVEL_8_FIELDS
    if stored.examination is not None:
        return LEVEL_7_FIELDS
    if (stored.exact_by is not None or stored.tracebacks) and level >= levels.SETTLEMENT_FIELDS:
        return LEVEL_6_FIELDS
    return LEVEL_5_FIELDS if stored.shift_ms or stored.leased else LEVEL_4_FIELDS


def lease_runs(settlement: Settlement) -> list[Leased]:
    """Return the leases that a settlement grants, in either of their stored forms."""
    return [*[(at, at + 1, until, attempt) for at, until, attempt in settlement.given], *settlement.leased]


def stored_form(settlement: Settlement, shift_ms: int) -> Settlement:
    """Return a settlement with its deadlines as dates. ``shift_ms`` is the elapsed time minus the date."""
    return msgspec.structs.replace(_shifted(settlement, -shift_ms), shift_ms=shift_ms)


def read_settlement(value: bytes) -> Settlement | None:
    """Decode a stored settlement, or return None if this release does not understand it."""
    if (settlement := decode_or_none(_settlement, value)) is None:
        return None
    return legacy_settlements.decode_record(settlement)


def as_applied(value: bytes, level: Level) -> Settlement:
    """Decode a settlement with its deadlines in elapsed time, and without the fields that this level ignores."""
    stored = read_settlement(value)
    if stored is None:
        raise CorgiError("invalid-argument", "the settlement cannot be decoded")
    if not (stored.shift_ms or stored.leased or stored.lease_flags):
        return stored
    if level < levels.LEASE_FLAGS:
        stored = msgspec.structs.replace(stored, lease_flags=())
    if level < levels.LEASED_RUNS:
        stored = msgspec.structs.replace(stored, leased=())
    return _shifted(stored, stored.shift_ms) if level >= levels.ELAPSED_TIME else stored


def _shifted(settlement: Settlement, by_ms: int) -> Settlement:
    def moved(when: int) -> int:
        return when if when <= NO_WAIT else max(when + by_ms, NO_WAIT)

    return msgspec.structs.replace(
        settlement,
        tries=tuple([(at, moved(when), count) for at, when, count in settlement.tries]),
        given=tuple([(at, moved(when), count) for at, when, count in settlement.given]),
        leased=tuple([(first, end, moved(when), count) for first, end, when, count in settlement.leased]),
    )


def leases_by_offset(runs: Iterable[Leased]) -> tuple[tuple[int, int, int], ...]:
    return tuple([(at, until, attempt) for first, end, until, attempt in runs for at in range(first, end)])
