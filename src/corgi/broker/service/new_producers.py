"""Allocation of producer ids for all services, above any id that this node may have issued before a restart.

The log times of the Paxos groups bound those earlier ids (see ``producer_ids``). So their leaders are queried once,
before the first id. After that, the last issued id is enough.

They do not bound an id that has stored nothing yet, and a restarted node may adopt an earlier date than it had. So its
ids begin CLOCK_SKEW_MS_MAX after the date of its start. Those of its previous start were ahead by as much, so they also
begin that long after the log times.
"""

from collections.abc import Iterator

from corgi.base.limits import CLOCK_SKEW_MS_MAX
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.producer_ids import ProducerIds
from corgi.broker.service.queries import Queries
from corgi.broker.service.shared_operations import SharedOperations

LEARN_S = 5.0


def _log_time(group: PaxosGroup, _: None) -> Iterator[int]:
    yield group.machine.log_time_max_ms


LOG_TIME = QueryKind(6, type(None), int, _log_time)


class NewProducers:
    """Issues producer ids once the log times are known."""

    __slots__ = ("_host", "_ids", "_learning", "_log_time_ms", "_queries", "_started_at")

    def __init__(self, host: ServiceHost, queries: Queries) -> None:
        self._host = host
        self._queries = queries
        self._started_at = host.clock.now()
        self._ids = ProducerIds(host.options.node, host.options.boot)
        self._log_time_ms: int | None = None  # the highest of all groups, read after startup
        self._learning: SharedOperations[None, None] = SharedOperations(host.driver)

    @property
    def ready(self) -> bool:
        """Whether ``next`` may be called. If not, call ``prepare``."""
        return self._log_time_ms is not None

    def prepare(self) -> Future[None]:
        """Fetch the log times. Afterwards, ``ready`` is true."""
        return self._learning.join(None, self._learn)

    async def _learn(self) -> None:
        everywhere = dict.fromkeys(self._queries.everywhere())
        log_times = await self._queries.query(None, LOG_TIME, everywhere, LEARN_S, current=False)
        self._log_time_ms = max(log_times.all(), default=0)

    def next(self) -> int | None:
        """Return an id, or None if this millisecond's ids are used up; retry in the next."""
        wall_ms = self._host.wall_ms()
        uptime_ms = round(1000 * (self._host.clock.now() - self._started_at))
        log_time_ms = self._log_time_ms or 0
        self._ids.skip_to(max(wall_ms - uptime_ms, log_time_ms + 1) + CLOCK_SKEW_MS_MAX)
        return self._ids.next(wall_ms, (log_time_ms,))
