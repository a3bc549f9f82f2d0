"""Sets of offsets, represented as sorted, non-overlapping, half-open ranges."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from operator import itemgetter

Range = tuple[int, int]  # the first offset, and the offset after the last
Ranges = tuple[Range, ...]

_first = itemgetter(0)


def contains(ranges: Sequence[Range], offset: int) -> bool:
    """Return whether ``offset`` is in one of ``ranges``."""
    i = bisect_right(ranges, offset, key=_first)
    return i > 0 and offset < ranges[i - 1][1]


def count_from(ranges: Iterable[Range], start: int) -> int:
    """Return how many offsets of ``ranges`` are not below ``start``."""
    return sum(end - max(first, start) for first, end in ranges if end > start)


def ranges_of(offsets: Iterable[int]) -> Ranges:
    """Join consecutive offsets into ranges."""
    ordered = sorted(set(offsets))
    if not ordered:
        return ()
    first = end = ordered[0]
    if ordered[-1] - first + 1 == len(ordered):
        return ((first, first + len(ordered)),)
    found = []
    for offset in ordered:
        if offset != end:
            found.append((first, end))
            first = offset
        end = offset + 1
    return (*found, (first, end))


def committed(offset: int, ranges: Sequence[Range] = ()) -> Ranges:
    """Return the offsets that a checkpoint covers: everything below ``offset``, and ``ranges`` above it."""
    return ((0, offset), *ranges) if offset > 0 else tuple(ranges)


def union(left: Sequence[Range], right: Sequence[Range]) -> Ranges:
    """Return the offsets that are in either set."""
    merged: list[Range] = []
    for first, end in sorted((*left, *right)):
        if merged and first <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((first, end))
    return tuple(merged)


def difference(left: Sequence[Range], right: Sequence[Range]) -> Ranges:
    """Return the offsets of ``left`` that are not in ``right``."""
    result: list[Range] = []
    i = 0
    for first, end in left:
        position = first
        while i < len(right) and right[i][0] < end:
            if right[i][0] > position:
                result.append((position, right[i][0]))
            position = max(position, right[i][1])
            if right[i][1] > end:
                break
            i += 1
        if position < end:
            result.append((position, end))
    return tuple(result)
