"""Keeping a retried dead letter apart from the newer messages of its key (ADR 106).

The letter's copy is in a unit of the retry topic, whose lanes know nothing of the source topic's. So the two units take
turns in each lane. A turn lasts for one attempt, and not through a backoff, since the newer messages may be failing
because the letter was never applied.

Invariant: a lane has a running message in at most one of the two units.
"""

from collections.abc import Callable, Hashable, Iterable

from corgi.client.consume.partitions.retry_units import RetryUnits
from corgi.client.consume.partitions.units import AssignedUnit, UnitMessage, UnitState

type _Place = tuple[str, int, Hashable]  # a retry topic, a partition and a lane


class KeyTurns:
    """``lane_of`` returns None for a message without an order."""

    def __init__(self, units: RetryUnits, lane_of: Callable[[UnitMessage], Hashable | None]) -> None:
        self._units = units
        self._lane_of = lane_of
        self._turns: dict[_Place, AssignedUnit] = {}
        self._waiting: dict[AssignedUnit, list[UnitMessage]] = {}

    def assume_running(self, unit: AssignedUnit, lanes: Iterable[Hashable]) -> None:
        """Give a unit the turns of lanes whose messages may have started before this object existed."""
        self._turns |= {self._place(unit, lane): unit for lane in lanes}

    def has_turn(self, message: UnitMessage) -> bool:
        """Return whether a ready message may start. If so, ``end`` must follow. If not, ``take_due`` returns it."""
        unit, lane = message.held, self._lane_of(message)
        if lane is None:
            return True
        place = self._place(unit, lane)
        if not self._units.may_run(unit):
            self.end(message)  # it may have got its turn while it waited
        elif (other := self._turns.get(place, unit)) is unit or other.state is UnitState.GONE:
            self._turns[place] = unit
            return True
        self._waiting.setdefault(unit, []).append(message)
        return False

    def end(self, message: UnitMessage) -> None:
        place = self._place(message.held, self._lane_of(message))
        if self._turns.get(place) is message.held:
            del self._turns[place]

    def take_due(self) -> list[UnitMessage]:
        """Return the waiting messages that can have their turns now. They keep these until they end."""
        due: list[UnitMessage] = []
        for unit in list(filter(self._units.may_run, self._waiting)):
            due += filter(self.has_turn, self._waiting.pop(unit))
        return due

    def take_waiting(self, unit: AssignedUnit) -> list[UnitMessage]:
        return self._waiting.pop(unit, [])

    def forget(self, unit: AssignedUnit) -> None:
        self._turns = {place: other for place, other in self._turns.items() if other is not unit}

    def _place(self, unit: AssignedUnit, lane: Hashable) -> _Place:
        return self._units.retry_topic_of(unit), unit.partition, lane
