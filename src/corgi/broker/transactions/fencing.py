"""Producer fencing in every Paxos group, including groups created after a takeover, which have no marker of it.

The race:

1. A producer takes a name, and its predecessor is fenced in every Paxos group.
2. A new Paxos group is created.
3. The predecessor writes to the new group, which does not know that it was fenced.

So a node checks a producer's epoch against its record before the first write to a new group, and a producer that takes
a name lists the groups after its record is written. Whichever comes second sees the other.

Invariant: once a producer's initialisation is acknowledged, no Paxos group accepts a write from an older epoch.
"""

from collections.abc import Iterable
from math import inf

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.broker.service.barriers import META_GROUP
from corgi.broker.service.expiring_cache import ExpiringCache
from corgi.broker.service.futures import all_done
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.waits import barrier
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.queries import NAMES
from corgi.broker.transactions.record_format import TransactionState

Producer = tuple[int, int]  # id and epoch


class Fencing:
    """Both sides of the race: fencing predecessors, and admitting producers to new groups."""

    def __init__(self, host: ServiceHost, queries: Queries, decisions: Decisions) -> None:
        self._host = host
        self._queries = queries
        self._decisions = decisions
        # By producer: the last group in which a successor would fence it.
        self._highest: ExpiringCache[Producer, int] = ExpiringCache(host.clock, inf)

    async def fence(self, written: TransactionState, remaining_s: float) -> None:
        """Fence everything older than the record just written, in every Paxos group."""
        known = self._host.options.durable
        operations = [self._decisions.mark(known, written, False, remaining_s)]
        operations.append(self._host.driver.start(self._fence_new_groups(len(known), written, remaining_s)))
        await all_done(operations)

    async def _fence_new_groups(self, first: int, written: TransactionState, remaining_s: float) -> None:
        await barrier(self._host, META_GROUP, timeout_s=remaining_s, frees_space=True)
        await self._decisions.mark(self._host.options.durable[first:], written, False, remaining_s)

    def covers(self, producer: Producer, groups: Iterable[GroupId]) -> bool:
        """Return whether a successor of the producer would fence it in all of ``groups``."""
        return max(groups, default=0) <= (self._highest.get(producer) or self._host.options.first_groups - 1)

    def confirmed(self, producer: Producer, groups: Iterable[GroupId]) -> None:
        """Note that the producer had no successor at a time when ``groups`` existed."""
        self._highest.put(producer, max(groups))

    async def admit(self, producer: Producer, group: GroupId, remaining_s: float) -> None:
        """Have ``group`` cover a producer whose name is unknown. Raises the error that prevents it."""
        producer_id, epoch = producer
        homes = map(GroupId, range(self._host.options.groups))
        results = await self._queries.query(None, NAMES, dict.fromkeys(homes, producer_id), remaining_s)
        named = next(iter(results.all()), None)
        if named is None:
            results.check()
        elif named.decided.epoch > epoch:
            raise CorgiError("transaction-fenced", "a newer producer of this name has taken over")
        self.confirmed(producer, (group,))
