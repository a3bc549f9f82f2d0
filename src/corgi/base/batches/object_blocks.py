"""The blocks of an object, which a reader can download and verify without the rest of it (ADR 48).

A block is consecutive batches of the object's chunk. Followed by its own directory, it is a chunk itself. The table of
the blocks and their directories come before the object's chunk. All numbers are little-endian:

    count u32 | rows | checksum u32 | directories
    row: first offset i64 | end offset i64 | last time i64 | position u32 | size u32 |
         position of the directory u32 | its size u32 | checksum of the batches and the directory u32

The table's checksum also covers the Paxos group and the object's number, so no other object passes for this one.
"""

import struct
from bisect import bisect_right
from collections.abc import Generator
from typing import NamedTuple

from crc32c import crc32c

from corgi.base.batches.chunks import Directory
from corgi.base.batches.objects import CHUNK_AT, Span
from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId, Offset, Slot
from corgi.base.limits import KIB

BLOCKS_PER_OBJECT = 16  # of a full object
HEAD_BYTES = 32 * KIB  # a reader's first request, which gets the table and usually the directories

_NUMBER = struct.Struct("<I")
_IDENTITY = struct.Struct("<IQ")
_ROW = struct.Struct("<qqqIIIII")
_SHARE_MIN = 256  # a block that is followed by another has, with that one, more than this fraction of the object

assert CHUNK_AT + (2 * _SHARE_MIN + 2) * _ROW.size < HEAD_BYTES


class ObjectBlock(NamedTuple):
    """A row of the table. Positions count from the start of the object."""

    first: Offset
    end: Offset
    last_ms: int
    at: int
    size: int
    directory_at: int
    directory_size: int
    checksum: int

    @property
    def batches(self) -> Span:
        return Span(self.at, self.at + self.size)

    @property
    def directory(self) -> Span:
        return Span(self.directory_at, self.directory_at + self.directory_size)


def encode_table(
    group: GroupId, slot: Slot, chunk: bytes, directory: Directory, block_bytes: int
) -> Generator[None, None, bytes]:
    """Return what precedes the chunk in its object, which is nothing for a single block. Yield after each block."""
    bounds = _bounds(directory, max(block_bytes, directory.ends[-1] // _SHARE_MIN))
    if len(bounds) == 1:
        return b""
    directories: list[bytes] = []
    checksums: list[int] = []
    for first, stop in bounds:
        batches = memoryview(chunk)[directory.position(first) : directory.position(stop)]
        directories.append(directory.encode_part(first, stop))
        checksums.append(crc32c(directories[-1], crc32c(batches)))
        yield
    directory_at = CHUNK_AT + 2 * _NUMBER.size + len(bounds) * _ROW.size
    chunk_at = directory_at + sum(map(len, directories))
    table = _NUMBER.pack(len(bounds))
    for (first, stop), encoded, checksum in zip(bounds, directories, checksums, strict=True):
        start = directory.position(first)
        block = ObjectBlock(
            first=directory.offset_before(first),
            end=directory.offset_before(stop),
            last_ms=directory.times[stop - 1],
            at=chunk_at + start,
            size=directory.position(stop) - start,
            directory_at=directory_at,
            directory_size=len(encoded),
            checksum=checksum,
        )
        table += _ROW.pack(*block)
        directory_at += len(encoded)
    return b"".join((table, _NUMBER.pack(_checksum(table, group, slot)), *directories))


def decode_table(head: Buffer, group: GroupId, slot: Slot) -> list[ObjectBlock] | None:
    """Return the blocks, given the first bytes of an object. Return None if those are damaged or another object's."""
    if len(head) < CHUNK_AT + _NUMBER.size:
        return None
    (count,) = _NUMBER.unpack_from(head, CHUNK_AT)
    end = CHUNK_AT + _NUMBER.size + count * _ROW.size
    if not count or len(head) < end + _NUMBER.size:
        return None
    table = bytes(head[CHUNK_AT:end])
    if _NUMBER.unpack_from(head, end)[0] != _checksum(table, group, slot):
        return None
    return list(map(ObjectBlock._make, _ROW.iter_unpack(table[_NUMBER.size :])))


def join_block(block: ObjectBlock, batches: Buffer, directory: Buffer) -> bytes | None:
    """Return the block as a chunk, or None if it fails its checksum."""
    chunk = b"".join((batches, directory))
    is_intact = len(chunk) == block.size + block.directory_size and crc32c(chunk) == block.checksum
    return chunk if is_intact else None


def _bounds(directory: Directory, block_bytes: int) -> list[tuple[int, int]]:
    """Return the numbers of each block's first batch and of the batch after its last."""
    bounds: list[tuple[int, int]] = []
    first = 0
    while first < directory.count:
        fitting = bisect_right(directory.ends, directory.position(first) + block_bytes)
        stop = max(fitting, first + 1)
        bounds.append((first, stop))
        first = stop
    return bounds


def _checksum(table: bytes, group: GroupId, slot: Slot) -> int:
    return crc32c(table, crc32c(_IDENTITY.pack(group, slot)))
