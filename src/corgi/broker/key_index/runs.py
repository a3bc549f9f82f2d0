"""Runs: immutable files that hold the postings (key hash, offset) of a range of offsets.

    blocks sorted by (hash, offset) | blocks sorted by offset | directory | footer (msgpack) | trailer

A block holds a fixed number of 64-bit hashes followed by as many 32-bit offsets relative to the run's base; the last
block of each order is padded. The directory has the first posting and the CRC of every block, and stays in memory. The
trailer has the lengths of directory and footer, and their CRC. Numbers are in the machine's byte order: a run never
leaves its node.

Invariant: no posting is returned from a block whose checksum was not verified in that read.
"""

import struct
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec
from crc32c import crc32c
lazy from numpy.typing import NDArray

from corgi.base.ids import LeaderEpoch, Offset
from corgi.base.support.decoding import decode_or_none
from corgi.base.support.lazy_numpy import np

type Column = NDArray[np.int64]

BLOCK_POSTINGS = 512
SPAN_MAX = 2**32  # offsets that the postings of one run can span
TOP_KEYS = 64  # the most frequent keys of a run are listed in its footer
BY_HASH, BY_OFFSET = 0, 1
POSTING_BYTES = 12
_TRAILER = struct.Struct("=III4s")
_MAGIC = b"CKI1"

Read = Callable[[int, int], bytes]  # position, length


class Postings(NamedTuple):
    """Parallel columns of key hashes and absolute offsets."""

    hashes: Column
    offsets: Column

    def part(self, start: int, stop: int | None = None) -> Postings:
        return Postings(self.hashes[start:stop], self.offsets[start:stop])


class Footer(msgspec.Struct, frozen=True, array_like=True):
    """Describes a run.

    Attributes:
        owner: A hash of the node's seed, the topic and the partition.
        first: The run covers the offsets from here to before ``end``. Those without a posting hold no message.
        base: The offset that stored offsets are relative to.
        epoch: The leader epoch of the last batch, to detect a log that has diverged.
        log_bytes: The size of the batches when they were indexed.
        complete: False if some batch could not be read.
        keys: The number of distinct hashes.
        top: (hash, postings) of the most frequent keys.
        expiring: Some message has an expiry time, or another header of ``CHECKED_AT_DELIVERY``.
    """

    owner: int
    first: Offset
    end: Offset
    base: Offset
    epoch: LeaderEpoch
    log_bytes: int
    complete: bool
    block: int = 0
    count: int = 0
    keys: int = 0
    top: tuple[tuple[int, int], ...] = ()
    expiring: bool = False


_decode_footer = msgspec.msgpack.Decoder(Footer).decode


class UnreadableRun(Exception):
    """A block of a run cannot be read."""


class DamagedRun(UnreadableRun):
    """The block is missing, or failed its checksum."""

    def __init__(self, run: Run) -> None:
        super().__init__(f"the key index file {run.name} is damaged or missing")
        self.run = run


class StalledRun(UnreadableRun):
    """The disk does not respond, which says nothing about the file."""

    def __init__(self, run: Run) -> None:
        super().__init__(f"a read of the key index file {run.name} has timed out")


class KeyCounter:
    """Counts the postings of each hash in a stream that is sorted by hash, and keeps the ``limit`` largest counts."""

    def __init__(self, limit: int) -> None:
        self.keys = 0
        self._limit = limit
        self._hashes: Column = np.empty(0, np.int64)
        self._counts: Column = np.empty(0, np.int64)
        self._last = (0, 0)  # the hash that may continue in the next part, and its count so far

    def add(self, hashes: Column, counts: Column | None = None) -> None:
        """Add the next part of the stream. Each hash stands for one posting unless ``counts`` is given."""
        if not len(hashes):
            return
        hashes, counts = summed(hashes, counts)
        last, count = self._last
        self.keys += len(hashes)
        if count and hashes[0] == last:
            counts[0] += count
            self.keys -= 1
        elif count:
            hashes, counts = np.append(last, hashes), np.append(count, counts)
        self._last = int(hashes[-1]), int(counts[-1])
        hashes, counts = hashes[:-1], counts[:-1]
        if len(self._counts) == self._limit:
            larger = counts > self._counts.min(axis=0)
            hashes, counts = hashes[larger], counts[larger]
        self._hashes, self._counts = np.append(self._hashes, hashes), np.append(self._counts, counts)
        if len(self._counts) > self._limit:
            kept = np.argsort(-self._counts, kind="stable")[: self._limit]
            self._hashes, self._counts = self._hashes[kept], self._counts[kept]

    def top(self) -> list[tuple[int, int]]:
        """Return (hash, count) of the most frequent keys, largest count first."""
        found = [*zip(self._hashes.tolist(), self._counts.tolist(), strict=True), self._last]
        return sorted([one for one in found if one[1]], key=lambda one: -one[1])[: self._limit]


def summed(hashes: Column, counts: Column | None = None) -> tuple[Column, Column]:
    """Return the distinct values of a sorted column, with the sum of their counts (1 each by default)."""
    if not len(hashes):
        return hashes, hashes
    starts = np.append(0, np.flatnonzero(hashes[1:] != hashes[:-1]) + 1)
    return hashes[starts], np.diff(starts, append=len(hashes)) if counts is None else np.add.reduceat(counts, starts)


class RunWriter:
    """Encodes a run piece by piece: all postings by hash, ``next_order``, all postings by offset, ``finish``."""

    def __init__(self, footer: Footer) -> None:
        self._footer = footer
        self._block = BLOCK_POSTINGS
        self._order = BY_HASH
        self._count = 0
        self._counter = KeyCounter(TOP_KEYS)
        self._rest = Postings(np.empty(0, np.int64), np.empty(0, np.int64))
        self._directory = array("q"), array("I"), array("I")

    def add(self, postings: Postings) -> bytes:
        """Return the blocks that these postings complete."""
        if self._order == BY_HASH:
            self._count += len(postings.hashes)
            self._counter.add(postings.hashes)
        if len(self._rest.hashes):
            postings = Postings(*[np.concatenate(pair) for pair in zip(self._rest, postings, strict=True)])
        whole = len(postings.hashes) // self._block * self._block
        self._rest = postings.part(whole)
        return self._encode(postings.part(0, whole))

    def next_order(self) -> bytes:
        """Return the padded last block of the current order."""
        rest, self._rest, self._order = self._rest, self._rest.part(0, 0), BY_OFFSET
        if not len(rest.hashes):
            return b""
        return self._encode(Postings(*[np.resize(column, self._block) for column in rest]))

    def finish(self) -> bytes:
        """Return the rest of the file."""
        padded = self.next_order()
        counted = {"count": self._count, "keys": self._counter.keys, "top": tuple(self._counter.top())}
        footer = msgspec.msgpack.encode(msgspec.structs.replace(self._footer, block=self._block, **counted))
        directory = b"".join([column.tobytes() for column in self._directory])
        trailer = _TRAILER.pack(len(directory), len(footer), crc32c(directory + footer), _MAGIC)
        return b"".join((padded, directory, footer, trailer))

    def _encode(self, postings: Postings) -> bytes:
        blocks = np.empty(len(postings.hashes) // self._block, _block_type(self._block))
        blocks["hashes"] = postings.hashes.reshape(-1, self._block)
        blocks["deltas"] = (postings.offsets - self._footer.base).reshape(-1, self._block)
        data, size = blocks.tobytes(), self._block * POSTING_BYTES
        hashes, deltas, checksums = self._directory
        hashes.extend(blocks["hashes"][:, 0].tolist())
        deltas.extend(blocks["deltas"][:, 0].tolist())
        view = memoryview(data)
        checksums.extend([crc32c(view[at : at + size]) for at in range(0, len(data), size)])
        return data


def _block_type(postings: int) -> np.dtype[np.void]:
    return np.dtype([("hashes", np.int64, (postings,)), ("deltas", np.uint32, (postings,))])


class Run:
    """Reads a run. Every method that reads postings may raise ``UnreadableRun``.

    ``unsaved`` holds the whole file while it is not on disk; ``read`` is used otherwise. The footer's most
    frequent keys are only in ``top``, because as tuples they would take most of the run's memory.
    """

    __slots__ = (
        "_checksums", "_deltas", "_hashes", "_top", "blocks", "end", "first", "footer", "name", "read", "size",
        "unsaved",
    )  # fmt: skip

    def __init__(self, name: str, size: int, read: Read, footer: Footer, directory: bytes) -> None:
        self.name = name
        self.size = size
        self.read = read
        self.unsaved: bytes | None = None
        self.footer = msgspec.structs.replace(footer, top=())
        self._top = array("q", [number for pair in footer.top for number in pair])
        self.first, self.end = footer.first, footer.end
        self.blocks = len(directory) // 32  # in each order
        view, entries = memoryview(directory), 2 * self.blocks
        self._hashes = view[: 8 * entries].cast("q")
        self._deltas = view[8 * entries : 12 * entries].cast("I")
        self._checksums = view[12 * entries :].cast("I")

    @property
    def top(self) -> dict[int, int]:
        """The number of postings of the most frequent keys, by hash, largest first."""
        return dict(zip(self._top[::2], self._top[1::2], strict=True))

    @classmethod
    def open(cls, name: str, size: int, read: Read) -> Run | None:
        """Return the run in a file of this size, or None if it is incomplete, damaged or of another format.

        Raises the TimeoutError of ``read``.
        """
        trailer = read(size - _TRAILER.size, _TRAILER.size) if size >= _TRAILER.size else b""
        if len(trailer) != _TRAILER.size:
            return None
        directory_bytes, footer_bytes, checksum, magic = _TRAILER.unpack(trailer)
        start = size - _TRAILER.size - directory_bytes - footer_bytes
        if magic != _MAGIC or start < 0:
            return None
        data = read(start, directory_bytes + footer_bytes)
        if crc32c(data) != checksum:
            return None
        if (footer := decode_or_none(_decode_footer, data[directory_bytes:])) is None:
            return None
        return cls(name, size, read, footer, data[:directory_bytes])

    def find(self, key_hash: int, first: int, limit: int) -> list[int]:
        """Return the first ``limit`` offsets of a key at or after ``first``."""
        base, size = self.footer.base, self.footer.block
        delta = max(first - base, 0)
        low = bisect_left(self._hashes, key_hash, 0, self.blocks)
        high = bisect_right(self._hashes, key_hash, low, self.blocks)
        found: list[int] = []
        for number in range(max(bisect_right(self._deltas, delta, low, high) - 1, 0), high):
            block = self._verified(number, 1)
            hashes, deltas = block[: 8 * size].cast("q"), block[8 * size :].cast("I")
            used = min(size, self.footer.count - number * size)
            start = bisect_left(hashes, key_hash, 0, used)
            stop = bisect_right(hashes, key_hash, start, used)
            start = bisect_left(deltas, delta, start, stop)
            found += [base + one for one in deltas[start : min(stop, start + limit - len(found))]]
            if len(found) == limit:
                break
        return found

    def between(self, first: int, end: int) -> tuple[list[int], list[int]]:
        """Return the offsets from ``first`` to before ``end`` that hold a message, and their hashes."""
        base, size = self.footer.base, self.footer.block
        low = max(bisect_right(self._deltas, first - base, self.blocks) - 1, self.blocks)
        offsets: list[int] = []
        hashes: list[int] = []
        for number in range(low, bisect_left(self._deltas, end - base, low)):
            block = self._verified(number, 1)
            deltas, used = block[8 * size :].cast("I"), min(size, self.footer.count - (number - self.blocks) * size)
            start, stop = bisect_left(deltas, first - base, 0, used), bisect_left(deltas, end - base, 0, used)
            hashes += block[8 * start : 8 * stop].cast("q").tolist()
            if start < stop and deltas[stop - 1] - deltas[start] == stop - 1 - start:
                offsets += range(base + deltas[start], base + deltas[stop - 1] + 1)
            else:
                offsets += [base + one for one in deltas[start:stop]]
        return offsets, hashes

    def stream(self, order: int, postings: int) -> Iterator[Postings]:
        """Yield all postings in this order, about ``postings`` at a time."""
        size = self.footer.block
        step = max(postings // size, 1)
        for number in range(0, self.blocks, step):
            count = min(step, self.blocks - number)
            blocks = np.frombuffer(self._verified(order * self.blocks + number, count), _block_type(size))
            offsets = np.add(blocks["deltas"], self.footer.base, dtype=np.int64)
            yield Postings(blocks["hashes"].ravel(), offsets.ravel()).part(0, self.footer.count - number * size)

    def _verified(self, number: int, count: int) -> memoryview:
        size = self.footer.block * POSTING_BYTES
        if self.unsaved is not None:
            return memoryview(self.unsaved)[number * size : (number + count) * size]
        try:
            data = memoryview(self.read(number * size, count * size))
        except TimeoutError:
            raise StalledRun(self) from None
        for i in range(count):
            if len(data) != count * size or crc32c(data[i * size : (i + 1) * size]) != self._checksums[number + i]:
                raise DamagedRun(self)
        return data
