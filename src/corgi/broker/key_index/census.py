"""Counting unsettled messages per key, for queue listings and queue limits."""

from collections.abc import Iterator, Sequence

lazy from numpy.typing import NDArray

from corgi.base.support.lazy_numpy import is_loaded, np
from corgi.broker.key_index.index import UNREADABLE, KeyIndex
from corgi.broker.key_index.merging import aligned, hash_streams
from corgi.broker.key_index.runs import Postings, summed
from corgi.core.state.queues.settled import FULL, PIECE, PIECE_BITS, Settled
lazy from corgi.broker.key_index.runs import Column

STEP_POSTINGS = 65_536  # counted in one step: 1 to 3 ms
SCALAR_MAX = 64  # up to this many offsets are checked one by one
FIND_STEP = 8_192


class OpenMask:
    """Tests many offsets at once for being unsettled. Offsets outside ``first`` to ``end`` count as settled."""

    def __init__(self, settled: Settled, first: int, end: int) -> None:
        self._first, self._end = max(first, settled.floor), end
        self._low = self._first >> PIECE_BITS
        rows = [bytes(PIECE // 8), b"\xff" * (PIECE // 8)]
        self._row_of = np.zeros(max((end >> PIECE_BITS) - self._low + 1, 1), np.int64)
        for number, bits in settled.pieces.items():
            if self._low <= number <= end >> PIECE_BITS:
                self._row_of[number - self._low] = 1 if bits is FULL else len(rows)
                if bits is not FULL:
                    rows.append(bits.to_bytes(PIECE // 8, "little"))
        self._bytes = np.frombuffer(b"".join(rows), np.uint8)

    def __call__(self, offsets: Column) -> NDArray[np.bool_]:
        inside = (offsets >= self._first) & (offsets < self._end)
        rows = self._row_of.take((offsets >> PIECE_BITS) - self._low, mode="clip")
        found = self._bytes[rows * (PIECE // 8) + ((offsets & PIECE - 1) >> 3)]
        mask: NDArray[np.bool_] = inside & (found >> (offsets & 7) & 1 == 0)
        return mask


def unsettled(settled: Settled, offsets: list[int]) -> list[int]:
    """Return those of these ascending offsets that are not settled."""
    if not offsets or offsets[0] >= settled.open_from():
        return offsets
    if len(offsets) > SCALAR_MAX and offsets[-1] - offsets[0] + 1 == len(offsets):
        return list(settled.open_in(offsets[0], offsets[-1] + 1))
    if len(offsets) <= SCALAR_MAX or not is_loaded():
        return [offset for offset in offsets if not settled.has(offset)]
    column = np.array(offsets, np.int64)
    kept: list[int] = column[OpenMask(settled, offsets[0], offsets[-1] + 1)(column)].tolist()
    return kept


def open_offsets(index: KeyIndex, settled: Settled, key_hash: int, first: int, end: int) -> Iterator[list[int]]:
    """Yield the unsettled offsets of one key from ``first`` to before ``end``, a step at a time."""
    while (first := settled.next_open(max(first, index.log.start))) < end:
        offsets, first = index.find(key_hash, first, end, FIND_STEP)
        yield unsettled(settled, offsets)


def open_counts(index: KeyIndex, settled: Settled, first: int, end: int) -> Iterator[tuple[Column, Column]]:
    """Yield (hashes, counts) of the unsettled messages in hash order, a step at a time.

    The first hash of a step may repeat the last hash of the step before. The range must be covered by the index.
    """
    mask = OpenMask(settled, first, end)
    with index.pinned() as all_runs:
        counts = {run: settled.count_open(max(run.first, first), min(run.end, end)) for run in all_runs}
        runs = [run for run, count in counts.items() if count]
        all_open = [counts[run] == run.end - run.first for run in runs]
        streams = [*hash_streams(runs, STEP_POSTINGS), _in_parts(index.tail.by_hash(), len(runs))]
        for slices in aligned(streams):
            yield _counted(slices, [*all_open, False], mask)


def _in_parts(postings: Postings, runs: int) -> Iterator[Postings]:
    step = max(STEP_POSTINGS // (runs + 1), 1)
    for start in range(0, len(postings.hashes), step):
        yield postings.part(start, start + step)


def _counted(slices: Sequence[Postings], all_open: Sequence[bool], mask: OpenMask) -> tuple[Column, Column]:
    parts = [
        summed(one.hashes if whole else one.hashes[mask(one.offsets)])
        for one, whole in zip(slices, all_open, strict=True)
    ]
    hashes, counts = np.concatenate([part[0] for part in parts]), np.concatenate([part[1] for part in parts])
    order = np.argsort(hashes, kind="stable")
    hashes, counts = summed(hashes[order], counts[order])
    skipped = int(len(hashes) > 0 and hashes[0] == UNREADABLE)
    return hashes[skipped:], counts[skipped:]
