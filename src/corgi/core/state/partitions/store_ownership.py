"""A Paxos group's ownership of its part of the object store (ADR 48). ``offloading`` has the command."""

from typing import NamedTuple

from corgi.base.ids import Slot

NO_RECORD = ""  # in place of a token
LOST_MAX = 50_000  # objects of one Paxos group that are declared lost


class Ownership(NamedTuple):
    """Where a Paxos group's objects are, and how it recognises that they are its own.

    Attributes:
        version: The number of OWNERSHIP commands so far.
        tokens: The random values that the store's ownership record may hold: first the one that was last seen there,
            then those whose writes may have taken effect since.
        location: The store, once the objects have been moved. Until then it is "", and each node uses its setting.
        prefix: The folder of new objects, if an operator has detached this copy of a cluster from its original.
        adopted_to: The highest number that was committed before the store had a record.
        copied_to: During a move, the objects up to this number have been verified at ``copied_at``.
        moved_in: The version of the cluster's settings at the latest move. A node that knows only older ones waits.
        left_behind: The tokens of the records at earlier locations, which a move back may replace.
    """

    version: int = 0
    tokens: tuple[str, ...] = (NO_RECORD,)
    location: str = ""
    prefix: str = ""
    adopted_to: Slot = Slot(0)
    copied_to: Slot = Slot(0)
    copied_at: str = ""
    moved_in: int = 0
    left_behind: tuple[str, ...] = ()

    @property
    def has_record(self) -> bool:
        """Whether the store is known to have an ownership record."""
        return NO_RECORD not in self.tokens


class StoreState(NamedTuple):
    """``lost`` are the objects that an operator has declared lost."""

    ownership: Ownership = Ownership()
    lost: frozenset[Slot] = frozenset()

    def for_new_cluster(self, location: str) -> StoreState:
        """Return the state for a recovered or restored cluster, which has a folder and a record of its own."""
        ownership = Ownership(location=location)
        return StoreState(ownership, self.lost)


NO_STORE_STATE = StoreState()
