"""The order in which the priorities of a topic are served.

The highest priority with a ready queue goes first. While lower ones wait, they earn one message in RESERVED_ONE_IN,
which goes to each of them in turn, so that none starves.
"""

from collections.abc import Sequence

from corgi.broker.key_index.names import priority_in
from corgi.broker.queues.dispatch.queue_state import Queue
from corgi.broker.queues.dispatch.rounds import NEW, Rounds

RESERVED_ONE_IN = 20
_PRICE = RESERVED_ONE_IN - 1  # messages of the highest priority for one message of a lower one


class PriorityRounds:
    """One ``Rounds`` for each priority. Call ``select``, then ``pop`` and ``served`` for the selected priority."""

    __slots__ = ("_earned", "_last_reserved", "_levels", "_selected", "_weight", "count")

    width = 0  # never wide, because its turns are not served together

    def __init__(self, priorities: int) -> None:
        self.count = 0
        self._levels = [Rounds() for _ in range(priorities)]
        self._selected = self._levels[0]
        self._last_reserved = 0
        self._earned = 0
        self._weight = 0  # what each message of the selected priority adds to ``_earned``

    @property
    def competing(self) -> int:
        """The number of ready queues of the selected priority."""
        return self._selected.count

    def add(self, name: int, head: int) -> None:
        self._levels[min(priority_in(name), len(self._levels) - 1)].add(name, head)
        self.count += 1

    def select(self, limit: int) -> int:
        """Choose the priority of the next delivery, and return how many of ``limit`` messages it may have."""
        *lower, level = [level for level, rounds in enumerate(self._levels) if rounds.count] or [0]
        self._weight = 1 if lower else 0
        if lower and self._earned >= _PRICE:
            level = self._last_reserved = max([one for one in lower if one < self._last_reserved] or lower)
            limit, self._weight = min(limit, self._earned // _PRICE), -_PRICE
        self._selected = self._levels[level]
        return limit

    def add_all(self, queues: Sequence[Queue]) -> None:
        """Call ``add`` for each of these queues, whose next messages are known."""
        for queue in queues:
            self.add(queue.name, queue.known[0])

    def add_new(self, names: Sequence[int]) -> None:
        """Call ``add`` with NEW for each name."""
        for name in names:
            self.add(name, NEW)

    def pop(self) -> int:
        self.count -= 1
        return self._selected.pop()

    def served(self, count: int) -> None:
        """Record how many messages of the selected priority were delivered."""
        self._earned += self._weight * count
