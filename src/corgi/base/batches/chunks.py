"""Chunks: consecutive batches of one partition that are stored and indexed as one unit (ADR 44).

A chunk is its batches, with their final offsets and leader epochs, followed by a directory. A read sends a slice of it
unchanged. All numbers after the batches are little-endian:

    chunk      batches… | directory | size of the batches u32
    directory  first offset i64 | count u32 | size of the notes u32 | times i64… | slots i64… | ends u32… |
               offset ends u32… | nodes u16… | note ends u32…, only with notes | notes

Each column has one number per batch. ``ends`` and ``offset ends`` are relative to the first batch. ``times`` is the
highest timestamp so far in the partition. ``slots``, ``nodes`` and the notes say where a batch came from, for traces.

Invariant: a chunk has at least one batch, in offset order, and spans at most SPAN_MAX offsets.
"""

import struct
import sys
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from typing import Literal, NamedTuple

from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.cluster.command import Buffer
from corgi.base.ids import Offset, Slot

SPAN_MAX = 1 << 24  # `cleanup=settled` needs a bit per offset

_HEAD = struct.Struct("<qII")
_TRAILER = struct.Struct("<I")
_BATCH_BYTES = 26  # in the columns, without the notes

_Code = Literal["q", "I", "H"]


class Provenance(NamedTuple):
    """Where a batch came from: the slot that stored it, the node that received it or 0, and a note for traces."""

    slot: Slot
    node: int = 0
    note: bytes = b""


class Directory:
    """The directory of a chunk, as views of its stored bytes. Batches are numbered from 0."""

    __slots__ = ("_note_ends", "_notes", "count", "ends", "first", "nodes", "offset_ends", "size", "slots", "times")

    def __init__(self, stored: Buffer, at: int = 0) -> None:
        """``at`` is where the batches end."""
        first, count, notes_bytes = _HEAD.unpack_from(stored, at)
        self.first = Offset(first)
        self.count: int = count
        self.size: int = _directory_bytes(count, notes_bytes)
        view = memoryview(stored)[at + _HEAD.size : at + self.size]
        self.times = _column(view[: 8 * count], "q")
        self.slots = _column(view[8 * count : 16 * count], "q")
        self.ends = _column(view[16 * count : 20 * count], "I")
        self.offset_ends = _column(view[20 * count : 24 * count], "I")
        self.nodes = _column(view[24 * count : 26 * count], "H")
        self._note_ends = _column(view[26 * count : 30 * count], "I") if notes_bytes else None
        self._notes = view[30 * count :]

    def find(self, offset: int) -> int:
        """Return the batch that contains ``offset``, or else the next one, or else ``count``."""
        return bisect_right(self.offset_ends, offset - self.first)

    def find_time(self, timestamp_ms: int) -> int:
        """Return the first batch by which the timestamps reach ``timestamp_ms``, or ``count``."""
        return bisect_left(self.times, timestamp_ms)

    def position(self, number: int) -> int:
        """Return where a batch begins in the chunk. For ``count``, return where the batches end."""
        return self.ends[number - 1] if number else 0

    def bounds(self, first: int, stop: int) -> list[int]:
        """Return where each of the batches ``first:stop`` begins, and where the last one ends."""
        return self.ends[first - 1 : stop].tolist() if first else [0, *self.ends[:stop].tolist()]

    def offset_before(self, number: int) -> Offset:
        """Return the offset after the batches before ``number``."""
        return Offset(self.first + (self.offset_ends[number - 1] if number else 0))

    def has_batch_ending_at(self, offset: int) -> bool:
        number = self.find(offset - 1)
        return number < self.count and self.first + self.offset_ends[number] == offset

    def provenance(self, number: int) -> Provenance:
        ends = self._note_ends
        note = b"" if ends is None else bytes(self._notes[ends[number - 1] if number else 0 : ends[number]])
        return Provenance(Slot(self.slots[number]), self.nodes[number], note)

    @property
    def has_notes(self) -> bool:
        return self._note_ends is not None

    def encode_part(self, first: int, stop: int) -> bytes:
        """Return the directory that the batches ``first:stop`` have as a chunk of their own."""
        position = self.position(first)
        offset = self.offset_before(first)
        shift = offset - self.first
        columns = [
            array("q", self.times[first:stop]),
            array("q", self.slots[first:stop]),
            array("I", [end - position for end in self.ends[first:stop]]),
            array("I", [end - shift for end in self.offset_ends[first:stop]]),
            array("H", self.nodes[first:stop]),
        ]
        notes = b""
        if (note_ends := self._note_ends) is not None:
            notes_at = note_ends[first - 1] if first else 0
            notes = bytes(self._notes[notes_at : note_ends[stop - 1]])
            if notes:
                columns.append(array("I", [end - notes_at for end in note_ends[first:stop]]))
        head = _HEAD.pack(offset, stop - first, len(notes))
        return b"".join((head, *map(_little_endian, columns), notes))


class ChunkBuilder:
    """Assembles a chunk from batches in offset order. ``size`` is that of the batches so far."""

    __slots__ = ("_batches", "_ends", "_first", "_nodes", "_notes", "_offset_ends", "_slots", "_times", "size")

    def __init__(self) -> None:
        self.size = 0
        self._first = 0
        self._batches: list[Buffer] = []
        self._times: array[int] = array("q")
        self._slots: array[int] = array("q")
        self._ends: array[int] = array("I")
        self._offset_ends: array[int] = array("I")
        self._nodes: array[int] = array("H")
        self._notes: list[bytes] = []

    def add(self, batch: Buffer, base_offset: int, end_offset: int, time_ms: int, provenance: Provenance) -> None:
        """Add a batch whose header has its final offset and leader epoch."""
        if not self.size:
            self._first = base_offset
        self.size += len(batch)
        self._batches.append(batch)
        self._times.append(time_ms)
        self._slots.append(provenance.slot)
        self._ends.append(self.size)
        self._offset_ends.append(end_offset - self._first)
        self._nodes.append(provenance.node)
        self._notes.append(provenance.note)

    def extend(self, batches: Buffer, directory: Directory) -> None:
        """Add all batches of another chunk."""
        if not self.size:
            self._first = directory.first
        size, shift = self.size, directory.first - self._first
        self.size += len(batches)
        self._batches.append(batches)
        self._times.extend(directory.times)
        self._slots.extend(directory.slots)
        self._ends.extend([end + size for end in directory.ends])
        self._offset_ends.extend([end + shift for end in directory.offset_ends])
        self._nodes.extend(directory.nodes)
        if directory.has_notes:
            self._notes += [directory.provenance(number).note for number in range(directory.count)]
        else:
            self._notes += [b""] * directory.count

    def build(self) -> bytes:
        """Return the chunk, or no bytes if it has no batch."""
        if not self.size:
            return b""
        notes = b"".join(self._notes)
        columns = [self._times, self._slots, self._ends, self._offset_ends, self._nodes]
        if notes:
            columns.append(_running_totals(self._notes))
        head = _HEAD.pack(self._first, len(self._ends), len(notes))
        return b"".join((*self._batches, head, *map(_little_endian, columns), notes, _TRAILER.pack(self.size)))


def directory_of(chunk: Buffer) -> Directory | None:
    """Return the directory of a whole chunk, or None if its sizes or its span are inconsistent."""
    room = len(chunk) - _TRAILER.size - _HEAD.size
    if room < HEADER_BYTES:
        return None
    (size,) = _TRAILER.unpack_from(chunk, len(chunk) - _TRAILER.size)
    if not HEADER_BYTES <= size <= room:
        return None
    first, count, notes_bytes = _HEAD.unpack_from(chunk, size)
    if first < 0 or not count or size + _directory_bytes(count, notes_bytes) + _TRAILER.size != len(chunk):
        return None
    directory = Directory(chunk, size)
    return directory if directory.ends[-1] == size and 0 < directory.offset_ends[-1] <= SPAN_MAX else None


def chunk_at(value: Buffer, at: int, size: int) -> bytes:
    """Return a copy of the whole chunk whose batches are the ``size`` bytes at ``at``."""
    return bytes(value[at : at + size + Directory(value, at + size).size + _TRAILER.size])


def _directory_bytes(count: int, notes_bytes: int) -> int:
    return _HEAD.size + count * _BATCH_BYTES + (4 * count + notes_bytes if notes_bytes else 0)


def _running_totals(notes: Sequence[bytes]) -> array[int]:
    totals, total = array("I"), 0
    for note in notes:
        total += len(note)
        totals.append(total)
    return totals


def _column(view: memoryview, code: _Code) -> memoryview | array[int]:
    if sys.byteorder == "little":
        return view.cast(code)
    column = array(code, bytes(view))
    column.byteswap()
    return column


def _little_endian(column: array[int]) -> bytes:
    if sys.byteorder != "little":
        column = column[:]
        column.byteswap()
    return column.tobytes()
