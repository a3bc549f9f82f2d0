"""Validation of a produced batch against the rules of its topic: size, timestamps, keys, queues and delay headers.

A batch is decoded at most once, and not at all for a plain topic.
"""

from collections.abc import Iterable, Iterator
from math import inf

from corgi.base.batches.batch import ATTRIBUTE_CODEC, BatchHeader, check_batch, parse_header
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.job_headers import check_job_headers, long_key
from corgi.base.limits import HEADERS_MAX, JOB_HEADERS_MAX, JOB_KEY_BYTES_MAX, LARGE_BATCH_BYTES_MAX
from corgi.base.records import iter_batch, read_batch
from corgi.base.topics.full_topics import is_needed_to_shrink
from corgi.base.topics.partitioners import PARTITIONERS, KeyedPartitions
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.service.delay_headers import check_undelayed
from corgi.broker.service.host import PaxosGroup, log_in
from corgi.broker.service.router import PartitionRoute, TimestampBounds
from corgi.core.state.partitions.spooled import was_stored

NO_TIMESTAMP = -1


def check_plain_batch(payload: memoryview) -> BatchHeader:
    """Verify a batch that is stored without a producer. Raises CorgiError."""
    header = check_batch(payload)
    if header.attributes & ~ATTRIBUTE_CODEC or header.producer_id >= 0:
        raise CorgiError("invalid-argument", "the batch must not have a producer id or be part of a transaction")
    return header


def split_items(payload: memoryview, lengths: Iterable[int]) -> Iterator[memoryview]:
    """Yield the verified batches of a request that concurrent publishes share. Raises CorgiError."""
    end = 0
    for length in lengths:
        batch, end = payload[end : end + length], end + length
        header = check_plain_batch(batch)
        if header.attributes or header.record_count != 1:
            raise CorgiError("invalid-argument", "every item must be one uncompressed message")
        yield batch


def check_not_mirrored(route: PartitionRoute) -> None:
    """Raise CorgiError "topic-mirrored" if only a mirror may change the partition."""
    if route.mirrored:
        raise CorgiError("topic-mirrored")


def check_writable(
    route: PartitionRoute,
    batch: memoryview,
    *,
    placed: bool = False,
    later: bool = False,
) -> list[DecodedRecord] | None:
    """Check that the partition accepts a batch whose framing and checksum are already verified.

    Args:
        route: The target partition.
        batch: The encoded record batch.
        placed: The producer has put each key in the partition of its queue, so that check is skipped.
        later: The caller handles delay headers. Otherwise a record that asks for a delay is refused.

    Returns:
        The records if the checks decoded and kept them, so that the caller need not decode them again.

    Raises:
        CorgiError: "topic-mirrored", "record-too-large", "invalid-record", "corrupt-batch" or "invalid-argument".
    """
    if route.mirrored:
        raise CorgiError("topic-mirrored")
    if len(batch) > route.bytes_max:
        whose = "Corgi's" if route.bytes_max >= LARGE_BATCH_BYTES_MAX else "the topic's"
        raise CorgiError("record-too-large", f"the batch has {len(batch)} bytes; {whose} limit is {route.bytes_max}")
    records = None
    bounds = route.timestamps
    timed = bounds is not None and (bounds.before_ms != UNLIMITED or parse_header(batch).max_timestamp == NO_TIMESTAMP)
    if route.queues is not None or timed or (route.keyed and route.delays is not None):
        records = read_batch(batch, checked=True)
    if bounds is not None:  # the header's maximum counts too, because retention goes by it
        _check_timestamps([parse_header(batch).max_timestamp, *[one.timestamp for one in records or ()]], bounds)
    if route.keyed:  # if no other check needs the records, they are not held in memory together
        _check_keys(iter_batch(batch, checked=True) if records is None else records)
    if route.queues is not None and records is not None:
        header = parse_header(batch)
        _check_queues(records, header.base_offset, route.queues, route, placed=placed)
    if route.delays is not None and not later:
        check_undelayed(batch, parse_header(batch), route.delays(), records)
    return records


def check_capacity(route: PartitionRoute, batch: memoryview) -> None:
    """Raise CorgiError "topic-full" if the topic is full. The caller first excludes a batch that is already stored."""
    if route.check_size is None:
        return
    try:
        route.check_size()
    except CorgiError:
        if not is_needed_to_shrink(batch, compacted=route.keyed, queues=route.queues is not None):
            raise


def has_capacity(route: PartitionRoute) -> bool:
    """Return whether the topic accepts any message."""
    try:
        if route.check_size is not None:
            route.check_size()
    except CorgiError:
        return False
    return True


def is_resend(group: PaxosGroup, topic: TopicId, partition: int, batch: memoryview) -> bool:
    """Return whether this node's replica has stored the batch, according to its producer's sequence numbers."""
    header = parse_header(batch)
    log = log_in(group, topic, partition)
    producer = None if log is None else log.producers.get(header.producer_id)
    if producer is None or producer.epoch != header.producer_epoch:
        return False
    return was_stored(producer, header.base_sequence, header.base_sequence + header.record_count)


def untimely(timestamps: Iterable[int], bounds: TimestampBounds) -> list[int]:
    """Return the indexes of the timestamps that are out of bounds. As in Kafka, a record may have no timestamp."""
    now_ms = bounds.clock()
    if now_ms is None:  # publishing does not wait for the date
        return []
    first = -inf if bounds.before_ms == UNLIMITED else now_ms - bounds.before_ms
    last = inf if bounds.after_ms == UNLIMITED else now_ms + bounds.after_ms
    return [i for i, time_ms in enumerate(timestamps) if time_ms != NO_TIMESTAMP and not first <= time_ms <= last]


def _check_timestamps(timestamps: list[int], bounds: TimestampBounds) -> None:
    if bad := untimely(timestamps, bounds):
        time_ms = timestamps[bad[0]]
        ahead_ms = time_ms - (bounds.clock() or 0)
        where, limit = "future", f"timestamp_after_max_ms is {bounds.after_ms}"
        if ahead_ms < 0:
            where, limit = "past", f"timestamp_before_max_ms is {bounds.before_ms}"
        text = f"the timestamp {time_ms} is {abs(ahead_ms)} ms in the {where}, but the topic's {limit}"
        raise CorgiError("invalid-record", f"{text}: check the producer's clock, or raise that setting")


def _check_keys(records: Iterable[DecodedRecord]) -> None:
    for record in records:
        if record.key is None:
            raise CorgiError("invalid-record", "the topic is compacted by key, but a record has no key")


def _check_queues(
    records: list[DecodedRecord], first: int, queues: KeyedPartitions, route: PartitionRoute, *, placed: bool
) -> None:
    """Check each record's headers, the size of its key, and that it is in the partition of its key's queue."""
    partition = route.partition
    for expected, record in enumerate(records, first):
        if record.offset != expected:  # consumers would settle another message than the one they handled
            raise CorgiError("invalid-record", "the offset deltas of a batch must count up from 0")
        if record.headers:
            if len(record.headers) > JOB_HEADERS_MAX:
                raise CorgiError(
                    "invalid-record", f"a job can have {HEADERS_MAX:,} headers, not {len(record.headers):,}"
                )
            check_job_headers(record.headers, route.priorities)
        if record.key is None:
            if not route.keyless:
                raise CorgiError("invalid-record", "a record has no key to name its queue, and keyless is not set")
        elif len(record.key) > JOB_KEY_BYTES_MAX:
            raise long_key(record.key)
        elif not placed and queues[record.key] != partition:
            in_librdkafka = PARTITIONERS[queues.partitioner].in_librdkafka
            raise CorgiError(
                "invalid-record",
                f"the queue of the key {record.key[:40]!r} is in partition {queues[record.key]}, not {partition}:"
                f" configure the client to partition by {queues.partitioner} (librdkafka: partitioner={in_librdkafka})",
            )
