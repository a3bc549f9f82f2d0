"""The latest coordinator term that a Paxos group has seen, for each Paxos group that stores consumer groups.

A coordinator transfers units in other Paxos groups than the one that it leads, so their ballots do not fence it:

1. A coordinator is cut off just after it has transferred a unit to a new member, which then leaves.
2. Its successor reads that the old owner still has the unit, and lets that owner continue.
3. The link heals, and the transfer is applied.
4. The successor finds the unit owned by a member that has left, and gives it to a third one at once.

A coordinator therefore records its term here before it reads owners, and the transfers of earlier terms are refused.

Invariant: the recorded term of a home never decreases within one history of the cluster.
"""

import zlib
from collections.abc import Iterable

from corgi.base.ids import GroupId
from corgi.core.state.commands import CoordinatorTerm


def kept_in(group: str, groups: int) -> GroupId:
    """Return the Paxos group that stores a consumer group's record."""
    return GroupId(zlib.crc32(group.encode()) % groups)


class Coordinators:
    """The latest term of each home: a Paxos group whose leader coordinates the consumer groups stored in it."""

    __slots__ = ("by_home",)

    def __init__(self) -> None:
        self.by_home: dict[int, CoordinatorTerm] = {}

    def is_deposed(self, term: CoordinatorTerm) -> bool:
        """Return whether a later term of the same home is recorded."""
        latest = self.by_home.get(term.home)
        return latest is not None and (term.ballot, term.number) < (latest.ballot, latest.number)

    def refuses(self, group: str, term: CoordinatorTerm | None) -> bool:
        """Return whether a transfer for this consumer group is too late. Without a term, it is from an older level."""
        if term is not None:
            return self.is_deposed(term)
        return any(kept_in(group, latest.homes) == home for home, latest in self.by_home.items())

    def record(self, terms: Iterable[CoordinatorTerm]) -> None:
        self.by_home.update({term.home: term for term in terms})

    def clear(self) -> None:
        """Forget all terms, because a new history of the cluster starts its ballots again."""
        self.by_home = {}
