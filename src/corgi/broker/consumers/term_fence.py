"""Recording a coordinator's term in the Paxos groups whose owners it reads (``state.coordinators``).

Invariant: from feature level 5, a term reads owners only from Paxos groups that refuse the claims of earlier terms.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

from corgi.base import errors
from corgi.base.command import CommandKind
from corgi.base.ids import GroupId
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.state.commands import CoordinatorTerm, encode_coordinator_term
from corgi.state.outcomes import Outcome
from corgi.state.rules import UNSUPPORTED

Q = TypeVar("Q")
R = TypeVar("R")


class TermFence:
    """Queries Paxos groups on behalf of one term.

    Attributes:
        term: None if the term began below feature level 5, and records nothing.
        too_old: Paxos groups that could not record the term, because they had not reached that level yet.
        deposed: A Paxos group has recorded a later term.
    """

    __slots__ = ("_host", "_queries", "_recorded", "deposed", "term", "too_old")

    def __init__(self, host: ServiceHost, queries: Queries, term: CoordinatorTerm | None) -> None:
        self._host = host
        self._queries = queries
        self._recorded: set[GroupId] = set()
        self.term = term
        self.too_old: set[GroupId] = set()
        self.deposed = False

    @property
    def complete(self) -> bool:
        """Whether no claim of an earlier term can change what this one has read."""
        return self.term is not None and not self.too_old

    def ask(
        self,
        kind: QueryKind[Q, R],
        asked: Mapping[GroupId, Q],
        timeout_s: float,
        done: Callable[[QueryResults[R]], None],
        *,
        topics: bool = False,
    ) -> None:
        """Like ``Queries.ask``, after recording the term. A Paxos group that fails to record it is not queried."""
        waiting = set() if self.term is None else asked.keys() - self._recorded - self.too_old
        failed: dict[GroupId, int] = {}

        def answered(found: QueryResults[R]) -> None:
            found.errors.update(failed)
            done(found)

        def query() -> None:
            left = {number: question for number, question in asked.items() if number not in failed}
            self._queries.ask(None, kind, left, timeout_s, answered, topics=topics)

        def decided(number: GroupId, outcome: Outcome) -> None:
            waiting.remove(number)
            if error := self._note(number, outcome.error):
                failed[number] = error
            if not waiting:
                query()

        if self.term is None or not waiting:
            query()
            return
        body = encode_coordinator_term(self.term)
        for number in sorted(waiting):
            self._host.submit(
                number,
                CommandKind.COORDINATOR,
                body,
                partial(decided, number),
                timeout_s=timeout_s,
                frees_space=True,  # like a barrier, so that consumers can still read from full disks
                fence=Unfenced.GUARDED,
            )

    def _note(self, number: GroupId, error: int) -> int:
        """Note the outcome of recording the term. Return the error that prevents a query, or 0."""
        if error == UNSUPPORTED:
            self.too_old.add(number)
            return errors.OK
        if error == errors.NOT_LEADER:
            self.deposed = True
        elif not error:
            self._recorded.add(number)
        return error
