"""Preparation of fetched record batches for a mirrored partition, without decompressing or decoding their records.

Aborted batches and transaction markers are left out, as a read-committed consumer does (KIP-98). The others lose their
producer, because its ID means nothing in another cluster. If the last offsets have no batch, a batch without records
takes the last one, so that consumers reach the same end offset as in the source.
"""

from collections.abc import Sequence
from typing import NamedTuple

import crc32c

from corgi.base.batches.batch import (
    ATTRIBUTE_CODEC,
    ATTRIBUTE_CONTROL,
    ATTRIBUTE_LOG_APPEND_TIME,
    ATTRIBUTE_TRANSACTIONAL,
    CRC_FROM,
    HEADER,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    MAGIC,
    PREFIX,
    PREFIX_BYTES,
)
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.jobs.dead_letters import LARGE_LETTER_BYTES_MAX
from corgi.base.limits import MIB
from corgi.base.mirroring.mirrors import BATCHES_MAX, OFFSET_MAX
from corgi.base.records import sign

RUN_BYTES = 1 * MIB  # a run ends before the batch that would exceed this
_KEPT_ATTRIBUTES = ATTRIBUTE_CODEC | ATTRIBUTE_LOG_APPEND_TIME


class UncopyableError(Exception):
    """The source has data that no retry can copy. The argument is the explanation."""


class Run(NamedTuple):
    """Batches for a partition that ends at ``after``. It then ends at ``end``, with the source's leader ``epoch``.

    ``is_whole`` is False if the source may have deleted some of these offsets.
    """

    after: int
    end: int
    epoch: int
    data: bytearray
    batches: int
    records: int
    is_whole: bool


class Prepared(NamedTuple):
    """Consecutive runs. ``compacted`` is whether the source has removed records from the offsets that they cover."""

    runs: list[Run]
    compacted: bool


def prepare(records: Buffer, aborted: Sequence[tuple[int, int]], after: int, epoch: int, onward: int = -1) -> Prepared:
    """Turn the result of a fetch into runs for a partition that ends at ``after``, with the source's ``epoch``.

    The last run ends at ``onward`` or later. Raises UncopyableError, or CorgiError "corrupt-batch".
    """
    view, size = memoryview(records), len(records)
    runs: list[Run] = []
    pending = sorted(aborted, key=lambda one: -one[1])
    aborting: set[int] = set()
    data, batches, count = bytearray(), 0, 0
    at, reached, stored, stored_epoch, compacted = 0, after, after, epoch, False
    while size - at > PREFIX_BYTES:
        base, length, _ = PREFIX.unpack_from(view, at)
        stop = at + LENGTH_OVERHEAD + length
        _check_framing(base, view[at + PREFIX_BYTES], stop - at)
        if stop > size:
            break
        _, _, epoch, _, crc, attributes, delta, first_ms, last_ms, producer, _, _, record_count = HEADER.unpack_from(
            view, at
        )
        if (
            crc32c.crc32c(view[at + CRC_FROM : stop]) != crc
            or not 0 <= record_count <= delta + 1
            or not 0 <= base <= base + delta < OFFSET_MAX
        ):
            raise CorgiError("corrupt-batch", f"the source's batch at offset {base} is damaged")
        if base < reached:
            raise UncopyableError(
                f"the source was truncated: its batch at {base} overlaps the copy, which ends at {reached}"
            )
        compacted = compacted or base > reached or record_count <= delta
        reached, batch, at = base + delta + 1, view[at:stop], stop
        while pending and pending[-1][1] < reached:
            aborting.add(pending.pop()[0])
        if attributes & ATTRIBUTE_CONTROL:
            aborting.discard(producer)
        elif record_count and not (attributes & ATTRIBUTE_TRANSACTIONAL and producer in aborting):
            if batches == BATCHES_MAX - 1 or (batches and len(data) + len(batch) > RUN_BYTES):
                runs.append(Run(after, stored, stored_epoch, data, batches, count, not compacted))
                after, data, batches, count = stored, bytearray(), 0, 0
            place = len(data)
            data += batch
            if producer != -1 or attributes & ~_KEPT_ATTRIBUTES:
                kept = attributes & _KEPT_ATTRIBUTES
                HEADER.pack_into(
                    data, place, base, length, epoch, MAGIC, 0, kept, delta, first_ms, last_ms, -1, -1, -1, record_count
                )
                crc = crc32c.crc32c(batch[HEADER_BYTES:], crc32c.crc32c(data[place + CRC_FROM : place + HEADER_BYTES]))
                data[place + CRC_FROM - 4 : place + CRC_FROM] = crc.to_bytes(4, "big")
            stored, stored_epoch, batches, count = reached, epoch, batches + 1, count + record_count
    is_whole = not compacted and onward <= reached
    reached = max(reached, onward)
    if reached > stored:
        data += empty_batch(reached - 1)
        batches += 1
    if batches:
        runs.append(Run(after, reached, max(epoch, -1), data, batches, count, is_whole))
    return Prepared(runs, compacted)


def has_batch(records: Buffer) -> bool:
    """Return whether fetched records begin with a batch that is not cut off."""
    return len(records) > PREFIX_BYTES and bool(LENGTH_OVERHEAD + PREFIX.unpack_from(records)[1] <= len(records))


def empty_batch(offset: int) -> bytearray:
    """Return a batch that takes one offset and has no records, like those that Kafka's log cleaner leaves."""
    batch = bytearray(HEADER.pack(offset, HEADER_BYTES - LENGTH_OVERHEAD, -1, MAGIC, 0, 0, 0, -1, -1, -1, -1, -1, 0))
    sign(batch)
    return batch


def _check_framing(base: int, magic: int, size: int) -> None:
    if magic in (0, 1):
        raise UncopyableError(f"the message at offset {base} has a format from before Kafka 0.11")
    if magic != MAGIC or size < HEADER_BYTES:
        raise CorgiError("corrupt-batch", f"the source's batch at offset {base} is damaged")
    if size > LARGE_LETTER_BYTES_MAX:
        raise UncopyableError(f"the batch at offset {base} has {size} bytes; Corgi's limit is {LARGE_LETTER_BYTES_MAX}")
