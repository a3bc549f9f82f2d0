"""What a Paxos group knows about its objects, besides their entries in the partitions' indexes (ADR 47)."""

from typing import NamedTuple

from corgi.base.batches.objects import FIRST_OBJECT, object_slot
from corgi.base.ids import LeaderEpoch, Slot


class Prefix(NamedTuple):
    """The objects from number ``first`` on are stored under ``name``.

    ``adopted`` means that a restore wrote them for this cluster, before it had an incarnation.
    """

    first: Slot
    name: str
    adopted: bool = False


class StoredObjects(NamedTuple):
    """``last`` is the highest number that was ever committed. ``prefixes`` are in the order of their numbers."""

    last: Slot = Slot(0)
    prefixes: tuple[Prefix, ...] = ()

    def prefix_of(self, slot: Slot) -> Prefix:
        return next((one for one in reversed(self.prefixes) if one.first <= slot), Prefix(FIRST_OBJECT, ""))

    def with_object(self, slot: Slot, prefix: str) -> StoredObjects:
        if self.prefixes and self.prefixes[-1].name == prefix:
            return self._replace(last=slot)
        return StoredObjects(slot, (*self.prefixes, Prefix(slot, prefix)))

    def decided_to(self, epoch: LeaderEpoch) -> Slot:
        """Return the number up to which no further object can be committed, given the group's leader epoch."""
        return max(self.last, object_slot(epoch, 0))

    def disowned(self) -> StoredObjects:
        """Return the state for a copy of this cluster, which must never delete the original's objects."""
        return self._replace(prefixes=tuple([one._replace(adopted=False) for one in self.prefixes]))


NO_OBJECTS = StoredObjects()
