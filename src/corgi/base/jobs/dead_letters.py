"""The format of dead letters: headers, size limits and encoding, shared by the broker and the SDK.

A dead letter is the original key, value, headers and timestamp, plus headers that say where the message came from and
why it failed. Records in retry topics have the same format.

Invariant: every message that a topic has accepted has a dead letter of at most ``letter_bytes_max`` bytes.
"""

from collections.abc import Iterable, Mapping, Sequence
from hashlib import sha256
from itertools import islice
from typing import NamedTuple

from corgi.base.batches.batch import ATTRIBUTE_CODEC, HEADER_BYTES, parse_header
from corgi.base.batches.compression import CODEC_NAMES, PORTABLE_CODEC
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.limits import BATCH_BYTES_DEFAULT, BATCH_BYTES_MAX, KIB, LARGE_BATCH_BYTES_MAX, TOPIC_NAME_MAX
from corgi.base.records import DECODED_BYTES_MAX, RECORD_OVERHEAD_MAX, Header, RecordFields, encode_batch, iter_batch
from corgi.base.topics.part_names import holds_letters

ATTEMPT = "corgi-attempt"
ERROR = "corgi-error"
TOPIC = "corgi-topic"
PARTITION = "corgi-partition"
OFFSET = "corgi-offset"
NOT_BEFORE = "corgi-not-before"
TRACEBACK = "corgi-traceback"
FIRST_ORIGIN = "corgi-first-origin"  # TOPIC/PARTITION/OFFSET of the original, if a dead letter has failed in turn
BY_OFFSET = "corgi-by-offset"  # the consumer read a topic with queues by offset, so reopening the original misses it
# These are replaced at each failure.
OWN = frozenset((ATTEMPT, ERROR, TRACEBACK, TOPIC, PARTITION, OFFSET, NOT_BEFORE, FIRST_ORIGIN, BY_OFFSET))

# These two describe the value, so they are kept if a dead letter fails in turn.
WRAPPED = "corgi-wrapped"  # the value is the producer's compressed batch; the header is the record's index in it
OMITTED = "corgi-omitted"  # the value was left out; the header is its length in bytes

# The broker adds this to the records of a writer who may not publish to their source topic. It is never replaced.
UNVERIFIED = "corgi-unverified"

LETTER_BYTES_MAX = BATCH_BYTES_MAX + 64 * KIB  # the largest batch, plus space for the headers and a copy of the key
LARGE_LETTER_BYTES_MAX = LARGE_BATCH_BYTES_MAX + 64 * KIB  # the same for a topic that accepts larger batches
ERROR_CHARACTERS_MAX = 1_000
TRACEBACK_BYTES_MAX = 8 * KIB
COPY_WINDOW_MS = 86_400_000  # for which the deduplication ID of a copy into or out of a redrive topic is remembered

_OMISSION = "\n  […]\n".encode()
_KEY_COPY_BYTES_MAX = 32 * KIB  # the longest key that a wrapped or omitted letter repeats
_HEADER_OVERHEAD_MAX = 10  # two varint lengths
_ORIGIN_BYTES_MAX = TOPIC_NAME_MAX + 42  # with two numbers and their separators

assert (
    _KEY_COPY_BYTES_MAX + 4 * ERROR_CHARACTERS_MAX + TRACEBACK_BYTES_MAX + 4 * KIB < LETTER_BYTES_MAX - BATCH_BYTES_MAX
)


class Origin(NamedTuple):
    """Where the failed message is stored."""

    topic: str
    partition: int
    offset: int


class StoredRecord(NamedTuple):
    """The batch that holds a message, exactly as it is stored, and the message's index among its records."""

    batch: Buffer
    position: int


# -- limits -----------------------------------------------------------------------------------------------------------


def limit_for(batch_bytes: int) -> int:
    """Return the ``max_batch_bytes`` to set on a dead-letter topic that is too strict for a batch of this size."""
    if batch_bytes <= BATCH_BYTES_MAX:
        return BATCH_BYTES_MAX
    return LETTER_BYTES_MAX if batch_bytes <= LETTER_BYTES_MAX else LARGE_LETTER_BYTES_MAX


def letter_bytes_max(source: str, batch_bytes: int) -> int:
    """Return the size limit for the letter of a message whose batch in the topic ``source`` has this size.

    The result exceeds ``LETTER_BYTES_MAX`` only for a batch that needed feature level 4 itself.
    """
    usual_max = LETTER_BYTES_MAX if holds_letters(source) else BATCH_BYTES_MAX
    return LETTER_BYTES_MAX if batch_bytes <= usual_max else LARGE_LETTER_BYTES_MAX


# -- records ----------------------------------------------------------------------------------------------------------


def letter(
    fields: RecordFields, origin: Origin, attempt: int, error: str, extra: Sequence[Header] = (), traceback: str = ""
) -> RecordFields:
    """Return the dead letter of a message. ``error`` and ``traceback`` are cut to their limits."""
    key, value, headers, timestamp = fields
    if traceback:
        extra = [*extra, (TRACEBACK, bounded_traceback(traceback).encode())]
    kept = [header for header in headers if header[0] not in OWN]
    added: list[Header] = [
        (TOPIC, origin.topic.encode()),
        (PARTITION, b"%d" % origin.partition),
        (OFFSET, b"%d" % origin.offset),
        (ATTEMPT, b"%d" % attempt),
        *extra,
        (ERROR, error[:ERROR_CHARACTERS_MAX].encode(errors="replace")),
    ]
    first = first_origin(dict(headers))
    if first and first != "/".join(map(str, origin)).encode():
        kept.append((FIRST_ORIGIN, first))
    return key, value, kept + added, timestamp


def bounded_traceback(text: str) -> str:
    """Cut the middle out of a traceback that exceeds ``TRACEBACK_BYTES_MAX`` in UTF-8.

    The start names the first cause, and the end names the innermost frames and the exception.
    """
    data = text.encode(errors="backslashreplace")
    if len(data) > TRACEBACK_BYTES_MAX:
        head = TRACEBACK_BYTES_MAX // 4
        tail = TRACEBACK_BYTES_MAX - head - len(_OMISSION)
        data = data[:head] + _OMISSION + data[-tail:]
    return data.decode(errors="ignore")


def first_origin(headers: Mapping[str, bytes | None]) -> bytes:
    """Return TOPIC/PARTITION/OFFSET of the message with which a chain of letters began, or b"" if this is no letter."""
    if TOPIC not in headers:
        return b""
    parts = [headers.get(name) or b"" for name in (TOPIC, PARTITION, OFFSET)]
    return (headers.get(FIRST_ORIGIN) or b"/".join(parts))[:_ORIGIN_BYTES_MAX]


def copy_id(topic: str, partition: int, offset: int, timestamp: int) -> str:
    """Return the deduplication ID with which a message is copied out of a redrive topic, by whichever tool."""
    return sha256(f"{topic}/{partition}/{offset}/{timestamp}".encode()).hexdigest()[:32]


def size_of(fields: RecordFields) -> int:
    """Return an upper bound on the bytes that a record takes in an uncompressed batch."""
    key, value, headers, _ = fields
    size = RECORD_OVERHEAD_MAX + _HEADER_OVERHEAD_MAX + len(key or b"") + len(value or b"")
    return size + sum([len(name.encode()) + len(data or b"") + _HEADER_OVERHEAD_MAX for name, data in headers])


def fits(fields: RecordFields, bytes_max: int = LETTER_BYTES_MAX) -> bool:
    """Return whether a letter is certain to fit into a batch of ``bytes_max`` without compression."""
    return HEADER_BYTES + size_of(fields) <= bytes_max


def codec_for_copy(batch: Buffer) -> str:
    """Return a codec that every reader of this batch has: its producer's, or else the portable one."""
    number = parse_header(batch).attributes & ATTRIBUTE_CODEC
    return CODEC_NAMES[number] if 0 < number < len(CODEC_NAMES) else PORTABLE_CODEC


def encode_letter(
    fields: RecordFields, bytes_max: int = LETTER_BYTES_MAX, stored: tuple[Buffer, int] | None = None
) -> bytes:
    """Encode one letter as a batch of at most ``bytes_max`` bytes, in the first of these forms that fits.

    1. Uncompressed.
    2. Compressed. This is for messages that fitted their topic only because the producer compressed them.
    3. Wrapped: the value is the producer's own batch, ``stored`` (see ``StoredRecord`` and ``unwrap``). This is for
       messages that the producer compressed better than Corgi does. It always fits into ``letter_bytes_max``.
    4. Omitted: only the headers that locate the original message.

    ``bytes_max`` comes from ``letter_bytes_max``.
    """
    key, value, headers, timestamp = fields
    if len(value or b"") < bytes_max and len(plain := encode_batch([fields])) <= bytes_max:
        return plain
    codec = PORTABLE_CODEC if stored is None else codec_for_copy(stored[0])
    if fits(fields, DECODED_BYTES_MAX) and len(packed := encode_batch([fields], codec=codec)) <= bytes_max:
        return packed
    key = key if len(key or b"") <= _KEY_COPY_BYTES_MAX else b""
    own = [header for header in headers if header[0] in OWN or header[0] == UNVERIFIED]
    if stored is not None:
        batch, position = stored
        wrapped = encode_batch([(key, bytes(batch), [*own, (WRAPPED, b"%d" % position)], timestamp)])
        if len(wrapped) <= bytes_max:
            return wrapped
    return encode_batch([(key, None, [*own, (OMITTED, b"%d" % len(value or b""))], timestamp)])


def encode_letters(
    letters: Iterable[RecordFields], bytes_max: int = LETTER_BYTES_MAX, codec: str = "none"
) -> list[bytes]:
    """Encode letters in order, as batches of up to 1 MiB. A larger letter gets its own batch (``encode_letter``)."""
    runs: list[list[RecordFields]] = []
    filled = BATCH_BYTES_DEFAULT
    for fields in letters:
        size = size_of(fields)
        if filled + size > BATCH_BYTES_DEFAULT:
            runs.append([])
            filled = HEADER_BYTES
        runs[-1].append(fields)
        filled += size
    return [encode_batch(run, codec=codec) if len(run) > 1 else encode_letter(run[0], bytes_max) for run in runs]


def unwrap(fields: RecordFields) -> RecordFields:
    """Return a wrapped letter with its original key, value and headers; return any other letter unchanged."""
    _, value, headers, timestamp = fields
    position = dict(headers).get(WRAPPED)
    if position is None or value is None or not position.isdigit():
        return fields
    try:
        record = next(islice(iter_batch(value, lenient=True), int(position[:9]), None), None)
    except CorgiError:
        record = None
    if record is None:  # an application has set the header on an ordinary message
        return fields
    kept = [header for header in record.headers if header[0] not in OWN]
    outer = [header for header in headers if header[0] in OWN or header[0] == UNVERIFIED]
    return record.key, record.value, kept + outer, timestamp
