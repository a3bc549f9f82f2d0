"""Ownership in a classic group: transferring each assigned unit to a member of the current generation.

Owner epochs encode the generation, with 2^16 epochs for each. Once a generation has its assignments, every assigned
unit is transferred to its member. This fences the previous owner and deposed coordinators, so they cannot move the
checkpoint. Kafka lets a member commit for another member's partition, so such a member transfers it with the next epoch
of the same generation.

Invariant: a unit is transferred only with epochs of the current generation, and never taken from a later one.
"""

from collections import deque
from collections.abc import Callable, Iterable

from corgi.base.errors import CONSUMER_FENCED, NO_QUORUM, OVERLOADED, TIMEOUT, TRANSACTION_IN_PROGRESS, CorgiError
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.classic.member import NEVER, Fault
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S, Owners
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import error_number_of
from corgi.core.state.commands import Owner
from corgi.core.state.consumers.cursors import Cursor

GENERATION_BITS = 16
RETRY_S = 0.1
_LATER = (TRANSACTION_IN_PROGRESS, OVERLOADED, TIMEOUT, NO_QUORUM)


def generation_of(owner_epoch: int) -> int:
    return owner_epoch >> GENERATION_BITS


def transfer_epoch(cursor: Cursor, generation: int) -> int:
    """Return the epoch for transferring a unit in a generation. Raises "generation-over" if a later one owns it."""
    if generation_of(cursor.owner_epoch) > generation:
        raise CorgiError("generation-over", "a later generation of the group owns the partition")
    return max(cursor.owner_epoch + 1, generation << GENERATION_BITS)


def owns(cursor: Cursor, member: str, generation: int) -> bool:
    return cursor.member == member and generation_of(cursor.owner_epoch) == generation


class Transfers:
    """The transfers of one group. ``changed`` is called after each outcome. ``left`` has the remaining units.

    ``refused`` has the members that were assigned a partition of the group's queue workers.
    """

    def __init__(self, host: ServiceHost, name: str, owners: Owners, changed: Callable[[], None]) -> None:
        self._host = host
        self._owners = owners
        self._changed = changed
        self._name = name
        self._generation = 0
        self._queue: deque[Unit] = deque()
        self._in_flight = 0
        self._round = 0
        self.left: dict[Unit, str] = {}
        self.refused: list[str] = []
        self.retry_at = NEVER

    @property
    def tried(self) -> bool:
        """Whether every transfer has been attempted once."""
        return not self._queue and not self._in_flight

    @property
    def ready(self) -> bool:
        """Whether there are transfers to submit now."""
        return bool(self._queue)

    def begin(self, generation: int, wanted: Iterable[tuple[Unit, str]]) -> None:
        """Start the transfers of a generation, and abandon those of earlier ones."""
        self._round += 1
        self._generation = generation
        self.left = dict(wanted)
        self.refused = []
        self._queue = deque(self.left)
        self._in_flight = 0
        self.retry_at = NEVER

    def again(self, now: float) -> None:
        """Queue the failed transfers again, if their retry is due."""
        if now >= self.retry_at:
            self.retry_at = NEVER
            queued = set(self._queue)
            self._queue.extend(unit for unit in self.left if unit not in queued)

    def submit(self, limit: int) -> None:
        """Submit up to ``limit`` queued transfers."""
        for _ in range(min(limit, len(self._queue))):
            self._host.driver.spawn(self._transfer(self._queue.popleft()))

    async def _transfer(self, unit: Unit) -> None:
        member = self.left.get(unit)
        if member is None:
            return
        topics = self._host.meta.topics
        try:
            number = topics.group_of(unit[0], unit[1])
            cursor = self._owners.get(self._name, unit)
            if owns(cursor, member, self._generation):
                del self.left[unit]
                return
            epoch = transfer_epoch(cursor, self._generation)
        except CorgiError:  # the topic was deleted, or the generation is over
            del self.left[unit]
            return
        begun = self._round
        self._in_flight += 1
        self._host.count("group_claims")
        owner = Owner(self._name, *unit, epoch, member, beside_pending=True)
        error = await error_number_of(self._owners.transfer(number, owner, SUBMIT_TIMEOUT_S))
        if begun == self._round:
            self._in_flight -= 1
            if error == Fault.INCONSISTENT_PROTOCOL:
                self.refused.append(member)
            self._decided(unit, error)
            self._changed()

    def _decided(self, unit: Unit, error: int) -> None:
        if error == CONSUMER_FENCED:  # the current owner is known now, so retry
            self._queue.append(unit)
        elif error in _LATER:
            self.retry_at = min(self.retry_at, self._host.clock.now() + RETRY_S)
        else:  # transferred or refused, or the partition was deleted
            self.left.pop(unit, None)
