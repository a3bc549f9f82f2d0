"""The retry table: attempts, retry times and timed leases of one consumer group in one partition.

The table is an immutable mapping from offsets, stored as runs of consecutive offsets in sorted pages. A run is split
only when its messages end differently. An update copies only the pages it touches and the list of pages, so it stays
cheap with a million entries, and snapshots can keep the old version. A run takes 32 bytes, and more while it is leased.

Invariant: how the offsets are divided into runs and pages has no effect on any result.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Any, NamedTuple, override

from corgi.base.support.offset_ranges import Range, ranges_of

PAGE_ENTRIES = 512  # a page is split when it holds twice as many runs
HOLDER_NODE_BITS = 16  # the low bits of a holder name the node that granted a share lock, and are otherwise 0
_FIELD_MAX = 2**63 - 1

# The flags of a timed lease
LAST_ATTEMPT = 1  # if it lapses, its message becomes a dead letter
UNORDERED = 2  # it is independent of its key's other leases, even if ``key_concurrency`` has returned to 1


class Try(NamedTuple):
    """A message has failed ``attempts`` times and may be redelivered at ``not_before_ms``, in elapsed time.

    With a ``holder``, it is leased to that consumer until then, and its attempt has been counted in advance.
    ``postponement`` identifies the postponement that followed its last attempt, or is 0 (level 6).
    Only a lease has ``flags`` (level 8).
    """

    not_before_ms: int
    attempts: int
    holder: int = 0
    postponement: int = 0
    flags: int = 0

    @property
    def postponed(self) -> bool:
        """Whether it waits because its handler asked to. Below level 6, that is known only if it has never failed."""
        return not self.holder and bool(self.postponement or not (self.attempts or self.suspect))

    @property
    def suspect(self) -> bool:
        """Whether its last worker died, whether or not it had started the message. A suspect has no backoff."""
        return not self.not_before_ms

    def state_at(self, now_ms: int) -> str:
        """Return the state of a job that is not running. A postponed one is "waiting", and "ready" once it is due."""
        if not self.postponed:
            return "retrying"
        return "waiting" if self.not_before_ms > now_ms else "ready"


class Run(NamedTuple):
    """The offsets from ``first`` to before ``end``, and the entry that they share."""

    first: int
    end: int
    tried: Try


RunFields = tuple[int, int, Try]  # a ``Run``, or a plain tuple where it is only unpacked


def is_member(holder: int) -> bool:
    """Return whether a holder is a member of a share group. Other holders settle with receipts."""
    return bool(holder % (1 << HOLDER_NODE_BITS))


class _Page(NamedTuple):
    """Parallel columns with one row per run, sorted by offset. Never empty, and never changed once a table has it."""

    firsts: array[int]
    ends: array[int]
    times: array[int]
    attempts: array[int]
    holders: dict[int, int]  # by first offset, for the runs that have one
    postponements: dict[int, int]  # likewise
    flags: dict[int, int]  # likewise

    @property
    def columns(self) -> tuple[array[int], array[int], array[int], array[int]]:
        return self.firsts, self.ends, self.times, self.attempts

    def at(self, row: int) -> Try:
        first = self.firsts[row]
        return Try(
            self.times[row],
            self.attempts[row],
            self.holders.get(first, 0),
            self.postponements.get(first, 0),
            self.flags.get(first, 0),
        )

    def runs(self) -> Iterator[RunFields]:
        holders = map(self.holders.get, self.firsts, repeat(0))
        postponements = map(self.postponements.get, self.firsts, repeat(0))
        flags = map(self.flags.get, self.firsts, repeat(0))
        tries = map(Try, self.times, self.attempts, holders, postponements, flags, strict=False)
        return zip(self.firsts, self.ends, tries, strict=True)

    def count_postponed(self, low: int, high: int, first: int, end: int) -> int:
        """Count the postponed messages from ``first`` to before ``end``, which overlap the rows ``low`` to ``high``."""
        rows = [row for row in range(low, high) if self.at(row).postponed]
        return sum([min(self.ends[row], end) - max(self.firsts[row], first) for row in rows])

    def waiting(self, start: int, now_ms: int) -> list[Range]:
        """Return the runs from ``start`` on whose ``state_at`` is "waiting"."""
        holders, postponements = self.holders, self.postponements
        if not (postponements or 0 in self.attempts) or self.ends[-1] <= start:
            return []
        runs = [
            (first, end)
            for first, end, time, attempts in zip(*self.columns, strict=True)
            if time > now_ms and end > start and (not attempts or first in postponements) and first not in holders
        ]
        if runs and runs[0][0] < start:
            runs[0] = start, runs[0][1]
        return runs

    def copy(self) -> _Page:
        return _Page(
            self.firsts[:],
            self.ends[:],
            self.times[:],
            self.attempts[:],
            self.holders.copy(),
            self.postponements.copy(),
            self.flags.copy(),
        )

    def part(self, start: int, stop: int | None) -> _Page:
        firsts, ends, times, attempts = [column[start:stop] for column in self.columns]
        holders = {first: holder for first, holder in self.holders.items() if firsts[0] <= first <= firsts[-1]}
        postponements = {first: id_ for first, id_ in self.postponements.items() if firsts[0] <= first <= firsts[-1]}
        flags = {first: bits for first, bits in self.flags.items() if first in holders}
        return _Page(firsts, ends, times, attempts, holders, postponements, flags)

    def joined(self, other: _Page) -> _Page:
        firsts, ends, times, attempts = [left + right for left, right in zip(self.columns, other.columns, strict=True)]
        holders = self.holders | other.holders
        postponements = self.postponements | other.postponements
        return _Page(firsts, ends, times, attempts, holders, postponements, self.flags | other.flags)

    def insert(self, row: int, first: int, end: int, tried: Try) -> None:
        not_before_ms, attempts, holder, postponement, flags = tried
        self.firsts.insert(row, first)
        self.ends.insert(row, end)
        self.times.insert(row, min(not_before_ms, _FIELD_MAX))
        self.attempts.insert(row, min(attempts, _FIELD_MAX))
        if holder:
            self.holders[first] = holder
            if flags:
                self.flags[first] = flags
        if postponement:
            self.postponements[first] = postponement

    def cut(self, low: int, high: int, first: int, end: int) -> int:
        """Remove the offsets ``first`` to ``end``, which overlap the rows ``low`` to ``high``. Return their number."""
        firsts, ends = self.firsts, self.ends
        remains: list[Run] = []
        if ends[high - 1] > end:
            remains.append(Run(end, ends[high - 1], self.at(high - 1)))
        if firsts[low] < first:
            remains.append(Run(firsts[low], first, self.at(low)))
        removed = sum(ends[low:high]) - sum(firsts[low:high])
        if self.holders:
            for offset in firsts[low:high]:
                self.holders.pop(offset, None)
                self.flags.pop(offset, None)
        if self.postponements:
            for offset in firsts[low:high]:
                self.postponements.pop(offset, None)
        del firsts[low:high], ends[low:high], self.times[low:high], self.attempts[low:high]
        for run in remains:
            self.insert(low, *run)
            removed -= run.end - run.first
        return removed


class RetryTable(Mapping[int, Try]):
    """Maps offsets to their ``Try``. Iterates in offset order. ``postponed`` counts the postponed ones."""

    __slots__ = ("_count", "_firsts", "_pages", "postponed")

    def __init__(
        self, pages: Sequence[_Page] = (), firsts: Sequence[int] = (), count: int = 0, postponed: int = 0
    ) -> None:
        self.postponed = postponed
        self._pages = pages
        self._firsts = firsts  # the first offset of each page
        self._count = count

    @override
    def __len__(self) -> int:
        return self._count

    @override
    def __iter__(self) -> Iterator[int]:
        for page in self._pages:
            for first, end in zip(page.firsts, page.ends, strict=True):
                yield from range(first, end)

    @override
    def __getitem__(self, offset: int) -> Try:
        location = self._locate(offset)
        if location is None:
            raise KeyError(offset)
        page, row = location
        return page.at(row)

    @override
    def get(self, offset: int, default: None = None, /) -> Try | None:  # type: ignore[override]
        location = self._locate(offset)
        if location is None:
            return default
        page, row = location
        return page.at(row)

    @override
    def __contains__(self, offset: object) -> bool:
        return bool(self._count) and isinstance(offset, int) and self._locate(offset) is not None

    @override
    def __repr__(self) -> str:
        return f"RetryTable({self._count} entries)"

    def _locate(self, offset: int) -> tuple[_Page, int] | None:
        number = bisect_right(self._firsts, offset) - 1
        if number < 0:
            return None
        page = self._pages[number]
        row = bisect_right(page.firsts, offset) - 1
        return (page, row) if offset < page.ends[row] else None

    @property
    def start(self) -> int:
        """The offset of the first entry, or 0."""
        return self._firsts[0] if self._firsts else 0

    @property
    def end(self) -> int:
        """The offset after the last entry, or 0. Comparing with it is much cheaper than a lookup."""
        return self._pages[-1].ends[-1] if self._pages else 0

    def runs_in(self, first: int, end: int) -> Iterator[Run]:
        """Yield the runs from ``first`` to before ``end``, cut to that range."""
        for number in range(max(bisect_right(self._firsts, first) - 1, 0), bisect_left(self._firsts, end)):
            page = self._pages[number]
            for row in range(bisect_right(page.ends, first), bisect_left(page.firsts, end)):
                yield Run(max(page.firsts[row], first), min(page.ends[row], end), page.at(row))

    def among(self, offsets: Sequence[int]) -> dict[int, Try]:
        """Return the entries of these ascending offsets, with one search for each range of them."""
        found: dict[int, Try] = {}
        if self._count and offsets:
            for first, end in ranges_of(offsets[: bisect_left(offsets, self.end)]):
                for run_first, run_end, tried in self.runs_in(first, end):
                    found.update(dict.fromkeys(range(run_first, run_end), tried))
        return found

    def entries(self, shared_with: RetryTable | None = None) -> Iterator[tuple[int, Try]]:
        """Iterate like ``items``, without a search for each entry. Skip the pages that another version shares."""
        shared = set() if shared_with is None else set(map(id, shared_with._pages))
        for page in [page for page in self._pages if id(page) not in shared]:
            yield from [(offset, tried) for first, end, tried in page.runs() for offset in range(first, end)]

    def rows(self) -> Iterator[tuple[int, Any]]:
        """Iterate over the entries as they are stored. Later fields are left out unless they are used."""
        for offset, tried in self.entries():
            if tried.flags:
                yield offset, tried
            elif tried.postponement:
                yield offset, tried[:4]
            else:
                yield offset, tried[: 3 if tried.holder else 2]

    def leases(self, now_ms: int) -> Iterator[Run]:
        """Yield the runs whose leases have not expired, in offset order."""
        for page in self._pages:
            for first in sorted(page.holders):
                row = bisect_left(page.firsts, first)
                if page.times[row] > now_ms:
                    yield Run(first, page.ends[row], page.at(row))

    def locks(self, now_ms: int) -> Iterator[tuple[int, Try]]:
        """Yield ``leases`` message by message."""
        for first, end, lease in self.leases(now_ms):
            yield from zip(range(first, end), repeat(lease))

    def waiting(self, start: int, now_ms: int) -> Iterator[list[Range]]:
        """Yield the offsets of the waiting jobs from ``start`` on, in ascending lists that are never empty."""
        return filter(None, (page.waiting(start, now_ms) for page in self._pages if self.postponed))

    def has_last_attempts(self) -> bool:
        """Return whether any lease, expired or not, is its message's last attempt."""
        return any(flags & LAST_ATTEMPT for page in self._pages for flags in page.flags.values())

    def waits_after(self, now_ms: int) -> bool:
        """Return whether any backoff or lease ends after this time."""
        return any(max(page.times) > now_ms for page in self._pages)

    def updated(self, entries: Iterable[tuple[int, Try]]) -> RetryTable:
        """Return a table with these entries added or replaced."""
        return self.with_runs((offset, offset + 1, tried) for offset, tried in entries)

    def with_runs(self, runs: Iterable[RunFields]) -> RetryTable:
        """Return a table with these runs, which replace the entries that they overlap."""
        draft = _Draft(self._pages, self._firsts, self._count, self.postponed)
        for first, end, tried in runs:
            draft.put(first, end, tried)
        return RetryTable(draft.pages, draft.firsts, draft.count, draft.postponed)

    def without(self, ranges: Sequence[Range]) -> RetryTable:
        """Return a table without the offsets in these half-open ranges, or this table if it has none of them."""
        draft = _Draft(self._pages, self._firsts, self._count, self.postponed)
        table_end = self.end
        for first, end in ranges:
            if first < table_end and first < end:
                draft.remove(first, end)
        return (
            self if draft.count == self._count else RetryTable(draft.pages, draft.firsts, draft.count, draft.postponed)
        )

    def moved(self, after_ms: int, move: Callable[[int], int]) -> RetryTable:
        """Return a table with ``move`` applied to the times after ``after_ms``, or this table if there are none."""
        if not self.waits_after(after_ms):
            return self
        pages = list(self._pages)
        for number, page in enumerate(pages):
            if max(page.times) > after_ms:
                times = array("q", [move(one) if one > after_ms else one for one in page.times])
                pages[number] = page._replace(times=times)
        return RetryTable(pages, self._firsts, self._count, self.postponed)


class _Draft:
    """The next version of a table. It copies a page before it first changes it."""

    __slots__ = ("_copied", "count", "firsts", "pages", "postponed")

    def __init__(self, pages: Sequence[_Page], firsts: Sequence[int], count: int, postponed: int) -> None:
        self.pages = list(pages)
        self.firsts = list(firsts)
        self.count = count
        self.postponed = postponed
        self._copied: set[int] = set()  # ids of the pages that no table refers to

    def put(self, first: int, end: int, tried: Try) -> None:
        pages, firsts = self.pages, self.firsts
        if pages and first < pages[-1].ends[-1]:
            self.remove(first, end)
        if not pages:
            pages.append(_Page(array("q"), array("q"), array("q"), array("q"), {}, {}, {}))
            firsts.append(first)
        number = max(bisect_right(firsts, first) - 1, 0)
        page = self._writable(number)
        page.insert(bisect_left(page.firsts, first), first, end, tried)
        self.count += end - first
        if not tried.holder and tried.postponed:
            self.postponed += end - first
        firsts[number] = page.firsts[0]
        if len(page.firsts) >= 2 * PAGE_ENTRIES:
            self._split(number)

    def remove(self, first: int, end: int) -> None:
        pages, firsts = self.pages, self.firsts
        lowest = max(bisect_right(firsts, first) - 1, 0)
        for number in reversed(range(lowest, bisect_left(firsts, end))):
            low, high = bisect_right(pages[number].ends, first), bisect_left(pages[number].firsts, end)
            if low < high:
                if self.postponed:
                    self.postponed -= pages[number].count_postponed(low, high, first, end)
                self.count -= self._writable(number).cut(low, high, first, end)
                self._rebalance(number)

    def _writable(self, number: int) -> _Page:
        page = self.pages[number]
        if id(page) not in self._copied:
            page = self.pages[number] = page.copy()
            self._copied.add(id(page))
        return page

    def _rebalance(self, number: int) -> None:
        """Delete, join or split a page after a cut."""
        page = self.pages[number]
        if not page.firsts:
            self._replace(number, number + 1)
        elif number and len(page.firsts) + len(self.pages[number - 1].firsts) <= PAGE_ENTRIES:
            self._replace(number - 1, number + 1, self.pages[number - 1].joined(page))
        elif len(page.firsts) >= 2 * PAGE_ENTRIES:
            self._split(number)
        else:
            self.firsts[number] = page.firsts[0]

    def _split(self, number: int) -> None:
        page = self.pages[number]
        self._replace(number, number + 1, page.part(0, PAGE_ENTRIES), page.part(PAGE_ENTRIES, None))

    def _replace(self, start: int, stop: int, *new: _Page) -> None:
        self._copied.difference_update(map(id, self.pages[start:stop]))
        self._copied.update(map(id, new))
        self.pages[start:stop] = new
        self.firsts[start:stop] = [page.firsts[0] for page in new]


NO_RETRIES = RetryTable()
