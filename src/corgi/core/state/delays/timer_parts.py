"""The parts of a split timer: one timer for each message of a batch, from feature level 6.

A part has no record of its own in `__delay`. It keeps the offset of the batch's record, and its id is that record's key
followed by the message's position. So the parts fire in order, and before any later timer with the same due time.

Invariant: the record of a split timer is kept while any of its parts is pending.
"""

from corgi.base.batches.batch import ATTRIBUTE_CODEC, parse_header
from corgi.base.batches.compression import CODEC_NAMES
from corgi.base.cluster.command import Buffer
from corgi.base.records import encode_batch, read_batch

POSITION_BYTES = 4


def part_ids(whole_id: bytes, count: int) -> list[bytes]:
    """Return the ids of the parts of a timer with ``count`` messages."""
    return [whole_id + position.to_bytes(POSITION_BYTES, "big") for position in range(count)]


def whole_id_of(part_id: bytes) -> bytes:
    """Return the id of the timer that was split, if this is the id of a part."""
    return part_id[:-POSITION_BYTES]


def position_of(part_id: bytes) -> int:
    return int.from_bytes(part_id[-POSITION_BYTES:], "big")


class SplitBatch:
    """The decoded batch of a split timer."""

    __slots__ = ("_codec", "_records", "_size")

    def __init__(self, batch: Buffer) -> None:
        self._codec = CODEC_NAMES[parse_header(batch).attributes & ATTRIBUTE_CODEC]
        self._records = read_batch(batch, checked=True)
        self._size = len(batch)

    def batch_of(self, part_id: bytes) -> bytes:
        """Return a part's message as a batch. It is compressed only if it would be larger than the whole batch."""
        record = self._records[position_of(part_id)]
        fields = [(record.key, record.value, record.headers, record.timestamp)]
        plain = encode_batch(fields)
        if len(plain) <= self._size:
            return plain
        return encode_batch(fields, codec=self._codec)
