"""Ranges of offsets, each with the reason why its jobs have ended (ADR 89). ``job_endings`` has the rules.

The ranges are a step function: each entry has a first offset and a mark, which holds up to the next entry. Entries are
stored in chunks, which are replaced and never changed. So an update copies a few hundred entries, and snapshots and
standbys see what two versions share.

Invariant: there are at most ENTRIES_MAX entries. Beyond that, the lowest offsets are marked as FORGOTTEN.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import IntEnum
from itertools import pairwise
from typing import NamedTuple

from corgi.base.support.offset_ranges import Range

ENTRIES_MAX = 131_072  # of one partition, at 16 bytes each
CHUNK_ENTRIES = 256
END = 2**63 - 1


class Reason(IntEnum):
    """Why a job has ended. The numbers are stored on disk and never change."""

    NONE = 0  # it is open, has ended before feature level 9, or has a result (``job_endings.implied_from``)
    RESULT = 1
    NO_RESULT = 2
    DEAD = 3  # the same command has stored its error in the results topic
    DEAD_WITHOUT_ERROR = 4
    CANCELLED = 5
    PURGED = 6
    LIMITS = 7
    EXPIRY = 8
    RETENTION = 9
    RESET = 10
    LATE_START = 11
    FILTERED = 12
    FORGOTTEN = 13
    REOPENED_NONE = 14  # like NONE, but the job has ended before it was reopened
    REOPENED_FORGOTTEN = 15


class Mark(NamedTuple):
    """An ending. That of a message which may have been reopened also says when it happened, to order a job's copies.

    Attributes:
        log_end: The end of the partition at that time, or 0.
        number: It grows with each such ending, or is 0.
    """

    reason: Reason
    log_end: int = 0
    number: int = 0


MARKS: dict[int, Mark] = {reason: Mark(reason) for reason in Reason}  # shared by all entries without a time
Run = tuple[int, int, Mark]  # the first offset, and the offset after the last
Entry = tuple[int, int, int, int]  # as it is stored: the first offset, and the fields of the mark


class Chunk(NamedTuple):
    firsts: array[int]
    marks: tuple[Mark, ...]

    def entries(self) -> list[Entry]:
        return [(first, *mark) for first, mark in zip(self.firsts, self.marks, strict=True)]

    def replacing(self, marks: Mapping[Reason, Mark]) -> Chunk:
        """Return the chunk with new marks in place of some reasons, or itself if it has none of them."""
        replaced = tuple([marks.get(mark.reason, mark) for mark in self.marks])
        return self if replaced == self.marks else Chunk(self.firsts, replaced)


class EndingRanges(NamedTuple):
    """The endings of one partition's jobs in its ``results_group``.

    Attributes:
        reopened_to: A message before this offset may have been reopened.
        last_number: The highest ``Mark.number`` so far.
        recorded_from: The end of the partition when feature level 9 was activated.
    """

    chunks: tuple[Chunk, ...] = (Chunk(array("q", [0]), (MARKS[Reason.NONE],)),)
    size: int = 1
    reopened_to: int = 0
    last_number: int = 0
    recorded_from: int = 0

    def at(self, offset: int) -> Mark:
        firsts, marks = self.chunks[self._chunk_at(offset)]
        return marks[bisect_right(firsts, offset) - 1]

    def runs_in(self, first: int, end: int) -> Iterator[Run]:
        """Yield the marks from ``first`` to before ``end``."""
        for index in range(self._chunk_at(first), self._chunk_at(end - 1) + 1):
            firsts, marks = self.chunks[index]
            for at in range(max(bisect_right(firsts, first) - 1, 0), bisect_left(firsts, end)):
                stop = firsts[at + 1] if at + 1 < len(firsts) else self.end_of(index)
                yield max(firsts[at], first), min(stop, end), marks[at]

    def end_of(self, index: int) -> int:
        """Return the offset up to which a chunk applies."""
        return self.chunks[index + 1].firsts[0] if index + 1 < len(self.chunks) else END

    def replacing(self, ranges: Iterable[Range], marks: Mapping[Reason, Mark]) -> EndingRanges:
        """Return the version in which these ascending ranges have new marks in place of some reasons."""
        chunks, runs = list(self.chunks), list[Run]()
        for first, end in ranges:
            low, high = self._chunk_at(first) + 1, self._chunk_at(end - 1)
            if low < high:  # the chunks in between keep their offsets, which is much faster
                chunks[low:high] = [chunk.replacing(marks) for chunk in chunks[low:high]]
                runs += self.runs_in(first, chunks[low].firsts[0])
                runs += self.runs_in(chunks[high].firsts[0], end)
            else:
                runs += self.runs_in(first, end)
        replaced = [(first, end, marks[old.reason]) for first, end, old in runs if old.reason in marks]
        return self._replace(chunks=tuple(chunks)).marked(replaced)

    def marked(self, runs: Sequence[Run]) -> EndingRanges:
        """Return the version with these marks. The runs are ascending, and do not overlap."""
        chunks, size = list(self.chunks), self.size
        for low, high, some in reversed(self._by_chunks(runs)):
            low -= low > 0 and _is_small(chunks[low - 1])
            high += high < len(chunks) and _is_small(chunks[high])
            old = chunks[low:high]
            end = chunks[high].firsts[0] if high < len(chunks) else END
            chunks[low:high] = new = _rewritten(old, end, some)
            size += _size(new) - _size(old)
        if size > ENTRIES_MAX:
            chunks = _with_lowest_forgotten(chunks, size)
            size = _size(chunks)
        return self._replace(chunks=tuple(chunks), size=size)

    def _chunk_at(self, offset: int) -> int:
        last = len(self.chunks) - 1
        if offset >= self.chunks[last].firsts[0]:
            return last
        return bisect_right(self.chunks, offset, key=lambda chunk: chunk.firsts[0]) - 1

    def _by_chunks(self, runs: Sequence[Run]) -> list[tuple[int, int, list[Run]]]:
        """Group the runs, each group with the half-open range of its chunks. Two groups have no common neighbour."""
        groups: list[tuple[int, int, list[Run]]] = []
        covered_to = -1
        for run in runs:
            first, end, _ = run
            if end <= covered_to:
                groups[-1][-1].append(run)
                continue
            low, high = self._chunk_at(first), self._chunk_at(end - 1) + 1
            some: list[Run] = []
            if groups and low <= groups[-1][1] + 1:
                low, _, some = groups.pop()
            some.append(run)
            groups.append((low, high, some))
            covered_to = self.end_of(high - 1)
        return groups


NO_ENDINGS = EndingRanges()


def mark_of(reason: int, log_end: int, number: int) -> Mark:
    """Return the mark with these stored fields. A reason of a later release counts as forgotten."""
    known = MARKS.get(reason, MARKS[Reason.FORGOTTEN])
    return Mark(known.reason, log_end, number) if number else known


def chunk_of(entries: Sequence[Entry]) -> Chunk:
    return Chunk(array("q", [first for first, *_ in entries]), tuple([mark_of(*mark) for _, *mark in entries]))


def with_entries(endings: EndingRanges, entries: Sequence[Entry], end: int) -> EndingRanges:
    """Return the version with a copy of another cluster's ascending entries, of which the last holds up to ``end``."""
    firsts, marks = chunk_of(entries)
    copied = endings.marked([(*bounds, mark) for bounds, mark in zip(pairwise([*firsts, end]), marks, strict=True)])
    return copied._replace(
        reopened_to=max(endings.reopened_to, *[mark.log_end for mark in marks]),
        last_number=max(endings.last_number, *[mark.number for mark in marks]),
    )


def _rewritten(chunks: Sequence[Chunk], end: int, runs: Sequence[Run]) -> list[Chunk]:
    """Return the chunks that replace adjacent ones, which apply up to ``end``."""
    firsts, marks = list[int](), list[Mark]()
    for chunk in chunks:
        firsts += chunk.firsts
        marks += chunk.marks
    for first, stop, mark in reversed(runs):
        low, high = bisect_left(firsts, first), bisect_right(firsts, stop)
        following = marks[high - 1]
        starts = not low or marks[low - 1] != mark
        ends = stop < end and following != mark
        firsts[low:high] = (first, stop)[not starts : 1 + ends]
        marks[low:high] = (mark, following)[not starts : 1 + ends]
    count = -(-len(marks) // CHUNK_ENTRIES)
    bounds = pairwise([len(marks) * number // count for number in range(count + 1)])
    return [Chunk(array("q", firsts[low:high]), tuple(marks[low:high])) for low, high in bounds]


def _with_lowest_forgotten(chunks: Sequence[Chunk], size: int) -> list[Chunk]:
    """Forget an eighth more than necessary, so that the next ending of an old job lasts for a while."""
    kept = 0
    while size >= ENTRIES_MAX - ENTRIES_MAX // 8 and kept < len(chunks) - 1:
        size -= len(chunks[kept].marks)
        kept += 1
    return [Chunk(array("q", [0]), (MARKS[Reason.FORGOTTEN],)), *chunks[kept:]]


def _is_small(chunk: Chunk) -> bool:
    return len(chunk.marks) < CHUNK_ENTRIES // 2


def _size(chunks: Sequence[Chunk]) -> int:
    return sum([len(chunk.marks) for chunk in chunks])
