"""The jobs of one partition that requests wait for.

A result is stored with its job's acknowledgement, and every other ending also settles the job. So the settled set is
the one thing to watch, besides the timers of delayed jobs.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from corgi.base.ids import DELAY
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup
from corgi.core.state.partitions.index import PartitionLog

type Waiters[K] = dict[K, dict[Future[None], None]]
TimerVersion = tuple[bytes, int]  # a timer's key, and its offset in `__delay`, which a replacement changes

TIMER_CHECK_S = 0.000_05  # the pause for each timer that was checked, which bounds these checks to a few % of a core


class Watch:
    """Completes a future when one of its jobs is settled, or its timer has ended.

    Attributes:
        timers_at: When ``check`` must be called again, because it has deferred the timers. Otherwise None.
    """

    def __init__(self, group: PaxosGroup, log: PartitionLog, consumers: str) -> None:
        self.timers_at: float | None = None
        self._group = group
        self._log = log
        self._consumers = consumers
        self._requests: dict[Future[None], None] = {}  # one whose jobs are all in doubt has no offset and no timer
        self._offsets: Waiters[int] = {}
        self._timers: Waiters[TimerVersion] = {}
        self._settled: object = None
        self._start = log.start
        self._timers_end = -1
        self._paused_until = 0.0

    def __bool__(self) -> bool:
        return bool(self._requests)

    @contextmanager
    def waiting(self, offsets: Iterable[int], timers: Iterable[TimerVersion]) -> Iterator[Future[None]]:
        """Watch unsettled offsets and pending timers, for the duration of the block."""
        changed: Future[None] = Future()
        self._requests[changed] = None
        try:
            with _registered(self._offsets, offsets, changed), _registered(self._timers, timers, changed):
                yield changed
        finally:
            del self._requests[changed]

    def check(self, now: float) -> None:
        """Wake the requests whose jobs have changed. They continue at once, and may wait again."""
        for changed in [*self._newly_settled(), *self._ended_timers(now)]:
            changed.resolve(None)

    def wake_all(self) -> None:
        for changed in list(self._requests):
            changed.resolve(None)

    def _newly_settled(self) -> list[Future[None]]:
        log = self._log
        settled = self._group.machine.settled_set(self._consumers, log)
        if settled is self._settled and log.start == self._start:
            return []
        self._settled = settled
        self._start = log.start
        limit = max(settled.open_from(), log.start)
        ended = [at for at in self._offsets if at < limit and (at < log.start or settled.has(at))]
        return [changed for offset in ended for changed in self._offsets[offset]]

    def _ended_timers(self, now: float) -> list[Future[None]]:
        machine = self._group.machine
        end = machine.partitions[DELAY, int(self._group.id)].end if self._timers else self._timers_end
        self.timers_at = None
        if end == self._timers_end:
            return []
        if now < self._paused_until:
            self.timers_at = self._paused_until
            return []
        self._timers_end = end
        self._paused_until = now + len(self._timers) * TIMER_CHECK_S
        return [one for timer, waiters in self._timers.items() if has_ended(self._group, timer) for one in waiters]


def has_ended(group: PaxosGroup, version: TimerVersion) -> bool:
    """Return whether a timer has fired, was cancelled, or was replaced."""
    key, offset = version
    timer = group.machine.timers.by_id.get(key)
    return timer is None or timer.offset != offset


@contextmanager
def _registered[K](waiters: Waiters[K], keys: Iterable[K], changed: Future[None]) -> Iterator[None]:
    distinct = dict.fromkeys(keys)
    for key in distinct:
        waiters.setdefault(key, {})[changed] = None
    try:
        yield
    finally:
        for key in distinct:
            del waiters[key][changed]
            if not waiters[key]:
                del waiters[key]
