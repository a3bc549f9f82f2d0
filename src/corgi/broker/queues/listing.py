"""Listing the queues of a partition that have unsettled messages."""

from collections import Counter
from collections.abc import Callable, Generator, Iterator
from typing import NamedTuple

from corgi.base.ids import Offset
from corgi.broker.key_index.census import STEP_POSTINGS, open_counts, open_offsets
from corgi.broker.key_index.index import UNREADABLE, KeyIndex
from corgi.broker.key_index.runs import KeyCounter
from corgi.broker.queues.lookup import RemovalCheck
from corgi.core.state.queues.settled import Settled, Try
from corgi.core.state.queues.settlement_records import NO_WAIT
from corgi.wire.queue_messages import QueueInfo

EXACT_POSTINGS = 262_144  # this many messages are always counted, however long it takes
CANDIDATES_MAX = 256
STEP_QUEUES = 20  # described in one step
_HASHES = 2**63


class Listing(NamedTuple):
    """``total`` queues have unsettled messages, and ``found`` are the longest. Both are estimates unless ``exact``."""

    total: int
    found: tuple[QueueInfo, ...]
    exact: bool = True
    resume: int = -1  # of a page: the hash at which the next one starts, or -1 at the end


class Lister:
    """Lists queues as of one settled set, for the messages before ``end``. Its methods yield between steps.

    With ``removals``, a queue starts at its first stored message, and one without any is omitted.
    """

    def __init__(
        self,
        index: KeyIndex,
        settled: Settled,
        end: Offset,
        worker_of: Callable[[int], str],
        date_of: Callable[[int], int],
        removals: RemovalCheck | None = None,
    ) -> None:
        self._removals = removals
        self._date_of = date_of
        self._index = index
        self._settled = settled
        self._first = Offset(max(settled.floor, index.log.start))
        self._end = end
        self._worker_of = worker_of

    def one(self, key: bytes, limit: int) -> Generator[None, None, Listing]:
        """Describe the queue of one key, with up to ``limit`` of its next messages, highest priority first."""
        offsets: list[int] = []
        names = self._index.names_of_key(key)
        for name in names:
            if len(offsets) < limit:
                offsets += (yield from self._next_offsets(name, limit - len(offsets)))[0]
        name = next(filter(self._worker_of, names), names[0])
        return Listing(1, (self._info(name, len(offsets), offsets),) if offsets else ())

    def longest(self, limit: int, out_of_time: Callable[[], bool]) -> Generator[None, None, Listing]:
        """Count the queues in hash order until all are counted or time runs out.

        Hashes are uniform, so the part that was counted gives an estimate of the total. The longest queues among the
        rest are taken from the lists of frequent keys in the runs.
        """
        counter, fraction = KeyCounter(limit), 1.0
        for step, (hashes, counts) in enumerate(open_counts(self._index, self._settled, self._first, self._end)):
            counter.add(hashes, counts)
            if len(hashes) and step * STEP_POSTINGS >= EXACT_POSTINGS and out_of_time():
                fraction = int(hashes[-1]) / _HASHES
                break
            yield
        lengths = Counter(dict(counter.top()))
        if fraction < 1:
            for name in self._candidates(int(fraction * _HASHES * (1 - 1e-9)), min(limit, CANDIDATES_MAX)):
                lengths[name] = yield from self._length(name)
        longest = dict(lengths.most_common(limit))
        found = sorted((yield from self._describe(longest)), key=lambda info: -info.count)
        total = round(counter.keys / fraction) - (len(longest) - len(found))
        return Listing(max(total, len(found)), tuple(found), fraction == 1)

    def page(self, from_hash: int, limit: int) -> Generator[None, None, Listing]:
        """Describe the next ``limit`` queues in hash order, which does not change as queues grow and shrink."""
        lengths: Counter[int] = Counter()
        for hashes, counts in open_counts(self._index, self._settled, self._first, self._end):
            wanted = hashes >= from_hash
            lengths.update(dict(zip(*[one[wanted][: limit + 2].tolist() for one in (hashes, counts)], strict=True)))
            if len(lengths) > limit:  # only the last count can be incomplete
                break
            yield
        names = sorted(lengths)
        found = yield from self._describe({name: lengths[name] for name in names[:limit]})
        return Listing(len(found), tuple(found), resume=names[limit] if len(names) > limit else -1)

    def _describe(self, lengths: dict[int, int]) -> Generator[None, None, list[QueueInfo]]:
        found = []
        for count, (name, length) in enumerate(lengths.items(), 1):
            offsets, removed = yield from self._next_offsets(name, 1)
            if offsets:
                found.append(self._info(name, max(length - removed, 1), offsets))
            if count % STEP_QUEUES == 0:
                yield
        return found

    def _candidates(self, from_hash: int, limit: int) -> list[int]:
        counts: Counter[int] = Counter()
        for run in self._index.runs:
            if self._settled.count_open(max(run.first, self._first), run.end):
                counts.update({name: count for name, count in run.top.items() if name >= from_hash})
        del counts[UNREADABLE]
        return [name for name, _ in counts.most_common(limit)]

    def _length(self, name: int) -> Generator[None, None, int]:
        """Count a queue's unsettled messages, using the stored count of each run in which nothing is settled."""
        length, first = 0, self._first
        for run in self._index.runs:
            listed = run.top.get(name)
            unsettled = self._settled.count_open(max(run.first, first), min(run.end, self._end))
            if listed and unsettled == run.end - run.first:
                length += listed + (yield from _counted(self._offsets(name, first, run.first)))
                first = run.end
        return length + (yield from _counted(self._offsets(name, first, self._end)))

    def _offsets(self, name: int, first: int, end: int) -> Iterator[list[int]]:
        return open_offsets(self._index, self._settled, name, first, end)

    def _next_offsets(self, name: int, limit: int) -> Generator[None, None, tuple[list[int], int]]:
        """Return the next offsets of a queue, and how many removed messages were passed over."""
        found: list[int] = []
        removed = 0
        for offsets in self._offsets(name, self._first, self._end):
            for offset in offsets:
                if self._removals is not None and (yield from self._removals.is_removed(Offset(offset))):
                    removed += 1
                    continue
                found.append(offset)
                if len(found) >= limit:
                    return found, removed
            yield
        return found, removed

    def _info(self, name: int, length: int, offsets: list[int]) -> QueueInfo:
        not_before_ms, attempts, *_ = self._settled.tries.get(offsets[0]) or Try(0, 0)
        if not_before_ms > NO_WAIT:
            not_before_ms = self._date_of(not_before_ms)
        worker = self._worker_of(name)
        return QueueInfo(length, Offset(offsets[0]), attempts, not_before_ms, worker, tuple(map(Offset, offsets)))


def _counted(steps: Iterator[list[int]]) -> Generator[None, None, int]:
    count = 0
    for offsets in steps:
        count += len(offsets)
        if len(offsets) > CANDIDATES_MAX:
            yield
    return count
