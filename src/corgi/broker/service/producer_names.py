"""Human-readable producer names, logged once per producer id and epoch.

Nothing waits for the record. A name never delays a message, and a message is valid even if its producer's name is lost.
"""

from collections.abc import Iterator

from corgi.base.ids import EVENTS, GroupId
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.core.state.metadata.producer_names import encode_name
from corgi.core.state.outcomes import Outcome

GROUP = GroupId(0)
PATIENCE_S = 30.0
FIND_S = 1.0


def _name(group: PaxosGroup, producer: tuple[int, int]) -> Iterator[str]:
    yield group.machine.producer_names.find(*producer)


PRODUCER_NAME = QueryKind(13, tuple[int, int], str, _name)  # by id and epoch


class ProducerNameLog:
    """Records and looks up producer names."""

    __slots__ = ("_host", "_queries")

    def __init__(self, host: ServiceHost, queries: Queries) -> None:
        self._queries = queries
        self._host = host

    def note(self, producer_id: int, epoch: int, name: str) -> None:
        """Record the name of a new producer, unless it is empty."""
        if name:
            batch = encode_name(producer_id, epoch, name, self._host.wall_ms())
            self._host.append(GROUP, EVENTS, int(GROUP), memoryview(batch), self, timeout_s=PATIENCE_S)

    async def find(self, producer_id: int, epoch: int) -> str:
        """Return the name, or "" if it is unknown or cannot be read."""
        names = await self._queries.query(None, PRODUCER_NAME, {GROUP: (producer_id, epoch)}, FIND_S, current=False)
        return next(iter(names.all()), "")

    def appended(self, outcome: Outcome, at: int) -> None:
        """Count a name that could not be stored."""
        if outcome.error or outcome.appends[at].error:
            self._host.count("producer_names_lost")
