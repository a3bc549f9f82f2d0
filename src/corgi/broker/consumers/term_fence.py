"""Recording a coordinator's term in the Paxos groups whose owners it reads (``state.consumers.coordinators``).

Invariant: a term reads owners only from Paxos groups that refuse the transfers of earlier terms.
"""

from collections.abc import Mapping

from corgi.base.cluster.command import CommandKind
from corgi.base.errors import NOT_LEADER
from corgi.base.ids import GroupId
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.waits import submit
from corgi.core.state.commands import CoordinatorTerm, encode_coordinator_term


class TermFence:
    """Queries Paxos groups on behalf of one term.

    Attributes:
        deposed: A Paxos group has recorded a later term.
    """

    __slots__ = ("_host", "_queries", "_recorded", "deposed", "term")

    def __init__(self, host: ServiceHost, queries: Queries, term: CoordinatorTerm) -> None:
        self._host = host
        self._queries = queries
        self._recorded: set[GroupId] = set()
        self.term = term
        self.deposed = False

    async def query[Q, R](
        self, kind: QueryKind[Q, R], asked: Mapping[GroupId, Q], timeout_s: float, *, topics: bool = False
    ) -> QueryResults[R]:
        """Like ``Queries.query``, after recording the term. A Paxos group that fails to record it is not queried."""
        recordings: dict[GroupId, Future[int]] = {}
        body = encode_coordinator_term(self.term)
        for number in sorted(asked.keys() - self._recorded):
            recordings[number] = self._host.driver.start(self._record(number, body, timeout_s))
        errors: dict[GroupId, int] = {}
        for number, recording in recordings.items():
            if error := await recording:
                errors[number] = error
        left = {number: question for number, question in asked.items() if number not in errors}
        results = await self._queries.query(None, kind, left, timeout_s, topics=topics)
        results.errors.update(errors)
        return results

    async def _record(self, number: GroupId, body: bytes, timeout_s: float) -> int:
        """Record the term in a Paxos group. Return the error that prevents a query, or 0."""
        outcome = await submit(
            self._host,
            number,
            CommandKind.COORDINATOR,
            body,
            timeout_s=timeout_s,
            frees_space=True,  # like a barrier, so that consumers can still read from full disks
            fence=Unfenced.GUARDED,
        )
        if outcome.error == NOT_LEADER:
            self.deposed = True
        elif not outcome.error:
            self._recorded.add(number)
        return outcome.error
