"""Timers as snapshot sections.

Below feature level 3 each timer and each remembered id is encoded separately, as release 0.2.0 reads them. From level 3
on the packed tables are copied as they are, so writing, installing and loading a snapshot does no work per timer.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

import msgspec

from corgi.base import levels
from corgi.base.ids import TopicId
from corgi.base.levels import Level
from corgi.core.state.delays.timer_history import Ended, FrozenHistory, Generation
from corgi.core.state.delays.timer_table import FrozenTimers, NamedTimer
from corgi.core.state.delays.timers import Timers
from corgi.core.state.packed_table import BucketRun

ITEMS_PER_SECTION = 128

_encode = msgspec.msgpack.Encoder().encode


class TimerSection(msgspec.Struct, frozen=True, array_like=True):
    """One section. Below feature level 3 it has only the first two fields."""

    timers: Sequence[NamedTimer] = ()
    ended: Sequence[tuple[bytes, Ended]] = ()
    timer_runs: Sequence[BucketRun] = ()
    oversized: Sequence[NamedTimer] = ()
    counts: Sequence[tuple[TopicId, int]] = ()
    history_runs: Sequence[BucketRun] = ()
    first_generation: int = 0
    live: Sequence[Generation] = ()
    expired: Sequence[Generation] = ()

    def restore(self, into: Timers) -> None:
        """Add this section's contents. Raises ValueError."""
        for id_, timer in self.timers:
            into.by_id.add(id_, timer)
        for id_, ended in self.ended:
            into.history.add(id_, ended)
        into.by_id.load(self.timer_runs, self.oversized, self.counts)
        into.history.load(self.history_runs, self.first_generation, self.live, self.expired)


class CapturedTimers(NamedTuple):
    """The timers of a Paxos group at one slot."""

    pending: FrozenTimers
    history: FrozenHistory

    def sections(self, level: Level) -> Iterator[bytes]:
        """Yield the encoded sections in the format of a feature level."""
        pending, history = self
        if level < levels.PACKED_TIMERS:
            yield from (_encode((timers, ())) for timers in _chunks(pending.items()))
            yield from (_encode(((), ended)) for ended in _chunks(history.items()))
            return
        yield from (_encode(TimerSection(timer_runs=[run])) for run in pending.table.runs())
        yield from (_encode(TimerSection(oversized=some)) for some in _chunks(pending.oversized.items()))
        yield from (_encode(TimerSection(counts=some)) for some in _chunks(pending.counts.items()))
        yield from (_encode(TimerSection(history_runs=[run])) for run in history.table.runs())
        yield from (_encode(TimerSection(first_generation=history.first, live=some)) for some in _chunks(history.live))
        yield from (_encode(TimerSection(expired=some)) for some in _chunks(history.expired))


def _chunks[T](items: Iterable[T]) -> Iterator[list[T]]:
    iterator = iter(items)
    while chunk := list(islice(iterator, ITEMS_PER_SECTION)):
        yield chunk
