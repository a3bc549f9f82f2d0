"""Producer fencing in every Paxos group, including groups created after a takeover, which have no marker of it.

The race:

1. A producer takes a name, and its predecessor is fenced in every Paxos group.
2. A new Paxos group is created.
3. The predecessor writes to the new group, which does not know that it was fenced.

So a node checks a producer's epoch against its record before the first write to a new group, and a producer that takes
a name lists the groups after its record is written. Whichever comes second sees the other.

Invariant: once a producer's initialisation is acknowledged, no Paxos group accepts a write from an older epoch.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from corgi.base import levels
from corgi.base.command import CommandKind
from corgi.base.errors import OK, TRANSACTION_FENCED
from corgi.base.ids import GroupId
from corgi.broker.service.all_of import AllOf
from corgi.broker.service.barriers import META_GROUP
from corgi.broker.service.expiring_cache import ExpiringCache
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.queries import NAMES, NamedState
from corgi.broker.transactions.record_format import TransactionState
from corgi.broker.transactions.records import Then
from corgi.state.outcomes import Outcome

Producer = tuple[int, int]  # id and epoch


class Fencing:
    """Both sides of the race: fencing predecessors, and admitting producers to new groups."""

    def __init__(self, host: ServiceHost, queries: Queries, decisions: Decisions) -> None:
        self._host = host
        self._queries = queries
        self._decisions = decisions
        self._highest: ExpiringCache[Producer, int] = ExpiringCache(
            host.clock, inf
        )  # the last group that a successor would fence

    def fence(self, name: str, written: TransactionState, remaining_s: float, then: Then) -> None:
        """Fence everything older than the record just written, in every Paxos group."""
        known = self._host.options.durable
        may_grow = self._host.groups[self._decisions.home(name)].level >= levels.REPLICA_SETS
        marks = AllOf(1 + may_grow, then)

        def passed(outcome: Outcome) -> None:
            if outcome.error:
                marks.ended(outcome)
            else:
                self._decisions.mark(
                    self._host.options.durable[len(known) :], written, False, remaining_s, marks.add_result
                )

        self._decisions.mark(known, written, False, remaining_s, marks.add_result)
        if may_grow:
            self._host.submit(META_GROUP, CommandKind.BARRIER, b"", passed, timeout_s=remaining_s, frees_space=True)

    def covers(self, producer: Producer, groups: Iterable[GroupId]) -> bool:
        """Return whether a successor of the producer would fence it in all of ``groups``."""
        return max(groups, default=0) <= (self._highest.get(producer) or self._host.options.first_groups - 1)

    def confirmed(self, producer: Producer, groups: Iterable[GroupId]) -> None:
        """Note that the producer had no successor at a time when ``groups`` existed."""
        self._highest.put(producer, max(groups))

    def admit(self, producer: Producer, group: GroupId, remaining_s: float, then: Then) -> None:
        """Call ``then`` once ``group`` covers a producer whose name is unknown, or with the error that prevents it."""
        if producer[0] < 0 or self.covers(producer, (group,)):
            then(OK, "")
            return

        def on_reply(found: QueryResults[NamedState]) -> None:
            epochs = [one.decided.epoch for one in found.all()]
            if epochs and epochs[0] > producer[1]:
                then(TRANSACTION_FENCED, "a newer producer of this name has taken over")
            elif found.errors and not epochs:
                then(found.error, "")
            else:
                self.confirmed(producer, (group,))
                then(OK, "")

        homes = map(GroupId, range(self._host.options.groups))
        self._queries.ask(None, NAMES, dict.fromkeys(homes, producer[0]), remaining_s, on_reply)
