"""Headers with which any client can delay a message on a topic with ``delays``. Kafka clients have no other way.

- ``corgi-deliver-at``: milliseconds since 1970.
- ``corgi-delay-ms``: milliseconds from the time at which a node accepts the message.

Both are decimal text. They are removed from a delayed message, so that a copy of it is not delayed again.

A batch with mixed times is split. The records that are due stay a batch, and those of each later time become a timer.
That is split into one timer for each message. All of this is one command, which begins with a
placeholder that stands for the whole batch.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter

from corgi.base.batches.batch import ATTRIBUTE_CODEC, ATTRIBUTE_TRANSACTIONAL, BatchHeader
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.batches.compression import CODEC_NAMES
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import DELAY, GroupId, TopicId
from corgi.base.limits import BATCH_BYTES_MAX, MIB
from corgi.base.records import Header, encode_batch, encode_placeholder, read_batch
from corgi.broker.service.dates import required
from corgi.broker.service.expiring_cache import ExpiringCache
from corgi.core.state.delays.timers import encode_split, timer_record

DELIVER_AT = "corgi-deliver-at"
DELAY_MS = "corgi-delay-ms"
TIMES_MAX = 2_000  # distinct times per batch, which bounds the time that one command takes
TIMERS_TOGETHER = 50  # per batch of `__delay`, which is read again whenever one of its timers fires
MESSAGES_TOGETHER = 200  # per record of `__delay`, which is decoded whenever one of its messages is read
_MARK = b"corgi-del"  # the common prefix of both names
_DIGITS_MAX = 15  # enough for any representable date
_DELAY_MS_MAX = 10 * 366 * 24 * 3600 * 1000

OVERDUE_MS = 60_000  # how long after their due time timers are assumed to be possibly pending

Append = tuple[TopicId, int, Buffer]
_ByTime = dict[int, list[tuple[bytes | None, bytes | None, Sequence[Header], int]]]
DelayedTimes = ExpiringCache[
    tuple[TopicId, int, int], bool
]  # the due times of the timers that this node made, by partition


def due_ms(headers: Iterable[Header], date_ms: int | None) -> int:
    """Return when a record is due, in ms since 1970, or 0 without a header.

    Raises CorgiError "invalid-record", or "unsettled" for a header while the date is unknown.
    """
    due = 0
    for name, value in headers:
        if name not in (DELIVER_AT, DELAY_MS):
            continue
        if due:
            raise CorgiError("invalid-record", f"a record may have only one {DELIVER_AT} or {DELAY_MS} header")
        text = value or b""
        if not text.isdigit() or len(text) > _DIGITS_MAX or (name == DELAY_MS and int(text) > _DELAY_MS_MAX):
            what = "milliseconds since 1970" if name == DELIVER_AT else "milliseconds (at most ten years)"
            raise CorgiError("invalid-record", f"the header {name} must be {what} as decimal text, not {text[:40]!r}")
        now_ms = required(date_ms)
        due = max(1, int(text) if name == DELIVER_AT else now_ms + int(text))
    return due


def is_sound(headers: Iterable[Header]) -> bool:
    """Return whether the delay headers are valid or absent."""
    try:
        due_ms(headers, 0)
    except CorgiError:
        return False
    return True


def may_delay(batch: Buffer, header: BatchHeader) -> bool:
    """Return whether a record may have a delay header. A compressed batch always may."""
    return bool(header.attributes & ATTRIBUTE_CODEC) or _MARK in bytes(batch)


def check_undelayed(
    batch: Buffer, header: BatchHeader, date_ms: int | None, records: list[DecodedRecord] | None = None
) -> None:
    """Raise CorgiError "invalid-record" for a delayed record, since transactions and checkpoints are stored at once.

    ``records`` are the batch's records, if the caller has decoded them already.
    """
    if not may_delay(batch, header):
        return
    now_ms = date_ms or 0
    if any(due_ms(record.headers, date_ms) > now_ms for record in records or read_batch(batch, checked=True)):
        raise CorgiError(
            "invalid-record",
            f"a message in a transaction cannot be delayed: remove the header {DELIVER_AT} or {DELAY_MS}, or publish"
            " the message outside the transaction",
        )


def divide(
    batch: Buffer,
    header: BatchHeader,
    place: tuple[GroupId, TopicId, int],
    date_ms: int | None,
    new_id: Callable[[], bytes],
    delayed: DelayedTimes,
    records: list[DecodedRecord] | None = None,
) -> list[Append] | None:
    """Return the appends that replace a verified batch, or None if all its records are due.

    ``records`` are the batch's records, if the caller has decoded them already. Raises CorgiError "invalid-record", or
    "record-too-large" if the client should send smaller batches.
    """
    if not may_delay(batch, header):
        return None
    if header.attributes & ATTRIBUTE_TRANSACTIONAL:
        check_undelayed(batch, header, date_ms, records)
        return None
    group, topic, partition = place
    now_ms = date_ms or 0
    by_time: _ByTime = {}
    for headers, neighbours in groupby(records or read_batch(batch, checked=True), attrgetter("headers")):
        due = due_ms(headers, date_ms)
        kept = headers
        # A record that arrives just after its due time must not overtake earlier ones that wait for the same time.
        if due <= now_ms and (due < now_ms - OVERDUE_MS or not delayed.get((topic, partition, due))):
            due = 0
        else:
            kept = [header for header in headers if header[0] not in (DELIVER_AT, DELAY_MS)]
        messages = by_time.setdefault(due, [])
        messages += [(record.key, record.value, kept, record.timestamp) for record in neighbours]
    present = by_time.pop(0, None)
    if not by_time:
        return None
    if len(by_time) > TIMES_MAX:
        raise CorgiError(
            "record-too-large",
            f"the batch has {len(by_time)} different times, but the limit is {TIMES_MAX}: configure the client to send"
            f" smaller batches (librdkafka: batch.num.messages={TIMES_MAX})",
        )
    codec = CODEC_NAMES[header.attributes & ATTRIBUTE_CODEC]
    for due in by_time:
        delayed.put((topic, partition, due), True)
    appends: list[Append] = []
    if header.producer_id >= 0:
        appends.append((topic, partition, encode_placeholder(header)))
    if present is not None:
        appends.append((topic, partition, encode_batch(present, codec=codec)))
    appends += [(DELAY, int(group), part) for part in _timer_batches(by_time, place, codec, now_ms, new_id)]
    bytes_max = BATCH_BYTES_MAX + max(BATCH_BYTES_MAX, len(batch))
    if sum(len(part) for _, _, part in appends) > bytes_max:
        raise CorgiError("record-too-large", f"after splitting by delivery time, the batch exceeds {bytes_max} bytes")
    return appends


_Timer = tuple[bytes, bytes, tuple[Header, ...], int]


def _timer_batches(
    by_time: _ByTime,
    place: tuple[GroupId, TopicId, int],
    codec: str,
    now_ms: int,
    new_id: Callable[[], bytes],
) -> list[bytes]:
    """Return the batches for `__delay` that start the timers of these messages."""
    _, topic, partition = place
    timers: list[_Timer] = []
    shared: list[tuple[bytes, int]] = []
    for due, messages in by_time.items():
        for first in range(0, len(messages), MESSAGES_TOGETHER):
            id_ = new_id()
            together = messages[first : first + MESSAGES_TOGETHER]
            timers.append(timer_record(id_, due, topic, partition, encode_batch(together, codec=codec), now_ms))
            if len(together) > 1:
                shared.append((id_, len(together)))
    batches = [encode_batch(some) for some in _portions(timers)]
    if shared:
        batches.append(encode_split(shared, now_ms))
    return batches


def _portions(records: list[_Timer]) -> Iterator[list[_Timer]]:
    """Yield the timer records in groups that are each stored as one batch."""
    some: list[_Timer] = []
    size = 0
    for record in records:
        if some and (len(some) == TIMERS_TOGETHER or size + len(record[1]) > MIB):
            yield some
            some, size = [], 0
        some.append(record)
        size += len(record[1])
    if some:
        yield some
