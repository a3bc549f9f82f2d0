"""Headers by which any client delays a message, on topics with ``delays``: Kafka's clients have nothing else for it.

    corgi-deliver-at   milliseconds since 1970
    corgi-delay-ms     milliseconds from the moment at which a node takes the message

Both are decimal text, and taken off a message that they have delayed: who copies it does not delay it again.

A batch of mixed times is divided: what is due stays a batch, and of each later time the records become a timer. The
parts are appended in one command, behind a claim in the name of the whole batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from corgi.base.batch import ATTRIBUTE_CODEC, ATTRIBUTE_TRANSACTIONAL, BatchHeader
from corgi.base.command import Buffer
from corgi.base.compiled_codec import DecodedRecord
from corgi.base.compression import CODEC_NAMES
from corgi.base.errors import CorgiError
from corgi.base.ids import DELAY, GroupId, TopicId
from corgi.base.limits import BATCH_BYTES_MAX, MIB
from corgi.base.records import Header, encode_batch, encode_claim, read_batch
from corgi.state.timers import timer_record

DELIVER_AT = "corgi-deliver-at"
DELAY_MS = "corgi-delay-ms"
TIMES_MAX = 2_000  # in one batch: dividing it takes 20 ms
TIMERS_TOGETHER = 50  # in one batch of `__delay`, which is read for each of them when it is due
_MARK = b"corgi-del"  # in both names
_DIGITS_MAX = 15  # any time that a date can name
_DELAY_MS_MAX = 10 * 366 * 24 * 3600 * 1000

Append = tuple[TopicId, int, Buffer]


def due_ms(headers: Iterable[Header], now_ms: int) -> int:
    """When a record is to be published, in ms since 1970; 0: it does not say. Raises CorgiError "invalid-record"."""
    due = 0
    for name, value in headers:
        if name not in (DELIVER_AT, DELAY_MS):
            continue
        if due:
            raise CorgiError("invalid-record", f"a record has one header {DELIVER_AT} or {DELAY_MS}, not several")
        text = value or b""
        if not text.isdigit() or len(text) > _DIGITS_MAX or (name == DELAY_MS and int(text) > _DELAY_MS_MAX):
            what = "milliseconds since 1970" if name == DELIVER_AT else "milliseconds, of ten years at most,"
            raise CorgiError("invalid-record", f"the header {name} is {what} as decimal text, not {text[:40]!r}")
        due = max(1, int(text) if name == DELIVER_AT else now_ms + int(text))
    return due


def is_sound(headers: Iterable[Header]) -> bool:
    """Whether they say when a record is to be published, or nothing of it."""
    try:
        due_ms(headers, 0)
    except CorgiError:
        return False
    return True


def may_delay(batch: Buffer, header: BatchHeader) -> bool:
    """Whether a record may have one of the headers: where they are compressed, it is not seen from outside."""
    return bool(header.attributes & ATTRIBUTE_CODEC) or _MARK in bytes(batch)


def check_undelayed(
    batch: Buffer, header: BatchHeader, now_ms: int, records: list[DecodedRecord] | None = None
) -> None:
    """Raises CorgiError "invalid-record" for a record that is to come later: what belongs to a transaction or a
    checkpoint is stored at once."""
    if not may_delay(batch, header):
        return
    if any(due_ms(record.headers, now_ms) > now_ms for record in records or read_batch(batch, checked=True)):
        raise CorgiError(
            "invalid-record",
            f"nothing of a transaction can be delayed: leave the header {DELIVER_AT} or {DELAY_MS} away, or publish the"
            " message outside of it",
        )


def divide(
    batch: Buffer,
    header: BatchHeader,
    place: tuple[GroupId, TopicId, int],
    now_ms: int,
    new_id: Callable[[], bytes],
    records: list[DecodedRecord] | None = None,
) -> list[Append] | None:
    """What is appended instead of a sound batch, or None if all of it is due.

    Raises CorgiError "invalid-record", and "record-too-large" for a batch that clients had better send in parts.
    """
    if not may_delay(batch, header):
        return None
    if header.attributes & ATTRIBUTE_TRANSACTIONAL:
        check_undelayed(batch, header, now_ms, records)
        return None
    by_time: dict[int, list[tuple[bytes | None, bytes | None, Sequence[Header], int]]] = {}
    for record in records or read_batch(batch, checked=True):
        due, headers = due_ms(record.headers, now_ms), record.headers
        if due <= now_ms:
            due = 0
        else:
            headers = [one for one in headers if one[0] not in (DELIVER_AT, DELAY_MS)]
        by_time.setdefault(due, []).append((record.key, record.value, headers, record.timestamp))
    present = by_time.pop(0, None)
    if not by_time:
        return None
    if len(by_time) > TIMES_MAX:
        raise CorgiError(
            "record-too-large",
            f"a batch of messages for {len(by_time)} different times, {TIMES_MAX} are taken: have the client make"
            f" smaller batches (librdkafka: batch.num.messages={TIMES_MAX})",
        )
    codec = CODEC_NAMES[header.attributes & ATTRIBUTE_CODEC]
    group, topic, partition = place
    appends: list[Append] = []
    if header.producer_id >= 0:
        appends.append((topic, partition, encode_claim(header)))
    if present is not None:
        appends.append((topic, partition, encode_batch(present, codec=codec)))
    timers = [
        timer_record(new_id(), due, topic, partition, encode_batch(some, codec=codec), now_ms)
        for due, some in by_time.items()
    ]
    appends += [(DELAY, int(group), encode_batch(some)) for some in _portions(timers)]
    if sum(len(part) for _, _, part in appends) > 2 * BATCH_BYTES_MAX:
        raise CorgiError("record-too-large", f"divided by its times, a batch has more than {2 * BATCH_BYTES_MAX} bytes")
    return appends


_Timer = tuple[bytes, bytes, tuple[()], int]


def _portions(records: list[_Timer]) -> Iterator[list[_Timer]]:
    """What is stored as one batch."""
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
