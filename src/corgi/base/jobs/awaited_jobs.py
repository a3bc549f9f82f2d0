"""The record in which a sleeping batch names its unfinished jobs, so that a leader can wake it (ADR 66).

A worker writes it to ``TOPIC.results``, in the batch's partition, before it postpones the batch. Offsets are grouped
in blocks, so that the jobs of a batch can be compared with a settled set in a few operations.
"""

from collections.abc import Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from corgi.base.limits import PARTITIONS_MAX
from corgi.base.support.decoding import decode_or_none

BLOCK_BITS = 10
BLOCK = 1 << BLOCK_BITS  # offsets
BLOCKS_MAX = 2_000  # in a record; a batch with more is woken early, and then names the others

Block = tuple[int, int]  # a partition, and an offset divided by BLOCK
Awaited = dict[Block, int]  # the bit of each unfinished job

_Row = tuple[
    Annotated[int, Meta(ge=0, le=PARTITIONS_MAX)],
    Annotated[int, Meta(ge=0, le=2**62 >> BLOCK_BITS)],
    Annotated[bytes, Meta(max_length=BLOCK // 8)],
]
_ROWS = msgspec.msgpack.Decoder(Annotated[list[_Row], Meta(max_length=BLOCKS_MAX)])


def awaited_key(batch_offset: int) -> bytes:
    """Return the key of a batch's record. The leader knows the offset without reading the batch."""
    return b"batch/%d" % batch_offset


def encode_awaited(offsets: Mapping[int, Iterable[int]]) -> bytes:
    """Return the record for these offsets of each partition."""
    awaited: Awaited = {}
    for partition, unfinished in offsets.items():
        for offset in unfinished:
            block = partition, offset >> BLOCK_BITS
            awaited[block] = awaited.get(block, 0) | 1 << offset % BLOCK
    rows = [(*block, encode_bits(bits)) for block, bits in awaited.items()]
    return msgspec.msgpack.encode(rows[:BLOCKS_MAX])


def decode_awaited(value: bytes | None) -> Awaited:
    """Return the jobs in a record. One that is missing or malformed has none."""
    if (rows := decode_or_none(_ROWS.decode, value or b"")) is None:
        return {}
    return {(partition, number): decode_bits(bits) for partition, number, bits in rows}


def encode_bits(bits: int) -> bytes:
    return bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def decode_bits(data: bytes) -> int:
    return int.from_bytes(data, "little")
