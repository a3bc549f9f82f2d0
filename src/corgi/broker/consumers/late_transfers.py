"""Detection of an earlier coordinator's late transfers, for terms that cannot fence them: those below feature level 5.

The leaders of all Paxos groups are polled in rotation, and later owners are adopted. The member that was using
such a unit must still release it before another gets it. Only this coordinator knows that member, so after one more
failover two members may briefly handle the unit. Only one of them can commit.
"""

from __future__ import annotations

from corgi.base.ids import GroupId
from corgi.broker.consumers.owners import QUERY_S, Owners
from corgi.broker.consumers.queries import HELD, NamesOf
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.steps import in_steps
from corgi.broker.service.waits import stepwise

ROUND_S = 1.0  # time to poll every leader once ...
CURSOR_S = 0.000_2  # ... plus this much per cursor reported, which keeps polling to 2 % of a core


class LateTransfers:
    """Compares a term's ``owners`` with the leaders' cursors."""

    __slots__ = ("_host", "_next", "_next_at", "_owners", "_queries", "_question")

    def __init__(self, host: ServiceHost, queries: Queries, home: GroupId, owners: Owners) -> None:
        self._host = host
        self._queries = queries
        self._owners = owners
        self._question = NamesOf(host.options.groups, (home,))
        self._next = 0  # the Paxos group to poll next
        self._next_at = 0.0

    def poll(self, now: float) -> None:
        """Poll the leaders that are due."""
        if now < self._next_at:
            return
        everywhere = self._queries.everywhere()
        apart_s = ROUND_S / len(everywhere)
        late = min(int((now - self._next_at) / apart_s), len(everywhere) - 1)
        self._next_at = now + apart_s
        for _ in range(1 + late):
            self._next = (self._next + 1) % len(everywhere)
            self._host.driver.spawn(self._compare(everywhere[self._next]))

    async def _compare(self, number: GroupId) -> None:
        adopt = self._owners.adopter()
        results = await self._queries.query(None, HELD, {number: self._question}, QUERY_S, current=False)
        rows = list(results.all())
        self._next_at += sum(len(held.units) for held in rows) * CURSOR_S
        await stepwise(self._host, in_steps(rows, adopt))
