"""Messages that must not be delivered yet, although their queue has its turn."""

from collections.abc import Collection, Iterable
from itertools import filterfalse

from corgi.base.ids import Offset
from corgi.broker.queues.dispatch.backlog import Backlog, DispatcherHost
from corgi.broker.queues.dispatch.in_flight import InFlight
from corgi.broker.queues.dispatch.queue_state import Queue
from corgi.broker.queues.dispatch.scanner import Scanner

SETTLING_MS = 100  # between checks of a message whose settlement is being written


class Withheld:
    """The reasons, besides the retry table, for which a message waits.

    A message also waits for its consumer group's filter. The scan finds none before that, but a single that returns
    from a taker is not looked up again.

    Attributes:
        settling: Messages whose settlement is being written, or that are ``ending``.
        ending: Messages that an operator or a queue limit is ending. They may have expired as well.
        pauses: Messages that are withheld until a time.
        too_old: Messages before this offset are about to expire. Their queues wait until that is recorded, because a
            later leader might otherwise deliver them after their successors.
    """

    __slots__ = ("_backlog", "_host", "_in_flight", "_scanner", "_written", "ending", "pauses", "settling", "too_old")

    def __init__(self, backlog: Backlog, scanner: Scanner, in_flight: InFlight, host: DispatcherHost) -> None:
        self.settling: set[Offset] = set()
        self.ending: set[Offset] = set()
        self.pauses: dict[Offset, int] = {}
        self.too_old = Offset(0)
        self._written: set[Offset] = set()  # between ``begin_settling`` and ``end_settling``
        self._backlog = backlog
        self._scanner = scanner
        self._in_flight = in_flight
        self._host = host

    def __contains__(self, offset: Offset) -> bool:
        return self._awaits_write(offset) or offset in self.pauses

    def _awaits_write(self, offset: Offset) -> bool:
        """Return whether a settlement, an expiry or an examination of this message has yet to be recorded."""
        return offset in self.settling or not self.too_old <= offset < self._scanner.unexamined_from

    def add(self, offsets: Iterable[Offset], until_ms: int) -> list[Offset]:
        """Deliver these messages to nobody before ``until_ms``. Return those that were not in flight already."""
        reported = self._in_flight.held_elsewhere()
        free = [offset for offset in offsets if offset not in self._in_flight.leased and offset not in reported]
        for offset in free:
            self.pauses[offset] = max(until_ms, self.pauses.get(offset, 0))
        return free

    def is_settling(self, offset: Offset) -> bool:
        return offset in self.settling

    def begin_settling(self, offsets: Collection[Offset]) -> None:
        """Deliver neither these messages nor their successors until ``end_settling``."""
        self._written.update(offsets)
        self.settling.update(offsets)

    def end_settling(self, offsets: Collection[Offset]) -> None:
        self._written.difference_update(offsets)
        self.settling.difference_update(filterfalse(self.ending.__contains__, offsets))

    def begin_ending(self, offsets: Collection[Offset]) -> None:
        """Like ``begin_settling``. A message that is withheld in both ways waits until both have ended."""
        self.ending.update(offsets)
        self.settling.update(offsets)

    def end_ending(self, offsets: Collection[Offset]) -> None:
        self.ending.difference_update(offsets)
        self.settling.difference_update(filterfalse(self._written.__contains__, offsets))

    def until_ms(self, queue: Queue, offset: Offset) -> int:
        """Return the time before which a message must not be delivered, or 0."""
        now_ms = self._host.steady_ms()
        if self._awaits_write(offset):
            return now_ms + SETTLING_MS
        if self.pauses.get(offset, 0) > now_ms:
            return self.pauses[offset]
        self.pauses.pop(offset, None)
        tried = self._backlog.settled.tries.get(offset)
        if tried is None or offset == queue.cleared:
            return 0
        left_ms = tried.not_before_ms - self._host.elapsed_ms()
        return now_ms + left_ms if left_ms > 0 else 0

    def forget_gone(self) -> None:
        self.pauses = {offset: until for offset, until in self.pauses.items() if not self._backlog.is_gone(offset)}
