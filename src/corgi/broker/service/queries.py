"""Queries about the state of Paxos groups. A service that needs another group's state asks that group's leader.

The query runs locally, after a barrier in the group, in three cases: this node leads the group; the group has no
reachable leader, in which case the barrier triggers a takeover; or the leader runs a release without queries. Otherwise
it is sent to the leader, and sent again if the leader changes, the connection breaks or no answer arrives. If the group
is not hosted here, one of its replicas runs the query in this node's place.

During a leader change:

1. Node 1 asks node 2, which led a moment ago.
2. Node 2 replies that node 3 leads, as far as it knows.
3. Node 3 does not know yet that it has won, and refuses.
4. Node 1 submits a barrier, which reaches whichever node leads, and then reads its own replica.

Invariant: ``done`` is called exactly once, by the deadline, unless the requesting client has disconnected.
"""

from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from functools import partial
from typing import Any, override

from corgi.base.errors import NO_QUORUM, NOT_LEADER, OK, OVERLOADED, TIMEOUT, CorgiError, error_from_number
from corgi.base.ids import GroupId, NodeId
from corgi.base.ports import ClientSession
from corgi.broker.service.answers import UNSUPPORTED, Answers, QueryKind, Send
from corgi.broker.service.barriers import memory_in_use
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost, replicas_of
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.service.scopes import Owner
from corgi.broker.service.service import Service
from corgi.broker.service.waits import Deadline
from corgi.core.paxos.node_messages import Answer, Question

ASKED_MAX = 1_024  # concurrent queries per client
SENT_MAX = 20_000  # unanswered queries to peers
COUNT_BITS = 16  # the low bits of a query's number; the others are the node's boot number
CHECK_S = 0.050  # interval between checks for timeouts
AGAIN_S = 0.250  # delay before a query is resent; doubles each time
AGAIN_MAX_S = 4.0
NOBODY_S = 0.5  # how long a query that need not be current waits for a node to ask
REFUSALS_MAX = 2  # consecutive refusals by non-leaders before the query runs locally
META = GroupId(0)


class QueryResults[R]:
    """The rows from each Paxos group that answered, and the error number of each that did not."""

    __slots__ = ("errors", "rows")

    def __init__(self) -> None:
        self.rows: dict[GroupId, list[R]] = {}
        self.errors: dict[GroupId, int] = {}

    @property
    def error(self) -> int:
        """The error of the first group that failed, or 0."""
        return next(iter(self.errors.values()), OK)

    def check(self) -> None:
        """Raise the error of the first group that failed."""
        for error in self.errors.values():
            raise error_from_number(error)

    def all(self) -> Iterable[R]:
        """Yield all rows, in group order."""
        for _, rows in sorted(self.rows.items()):
            yield from rows


class PendingQuery:
    """One caller's query, and the number of groups that have not answered yet.

    Every attempt runs in the scope of its ``owner``, who would otherwise wait for ever after an exception in one.
    """

    __slots__ = ("_done", "forget", "left", "over", "owner", "results")

    def __init__(self, left: int, done: Callable[[QueryResults[Any]], None], owner: Owner) -> None:
        self.owner = owner
        self.left = left
        self.results: QueryResults[Any] = QueryResults()
        self.over = False
        self.forget: Callable[[], None] | None = None
        self._done = done

    def answered(self, group: GroupId, error: int, rows: list[Any]) -> None:
        if self.over:
            return
        if error:
            self.results.errors[group] = error
        else:
            self.results.rows[group] = rows
        self.passed()

    def passed(self) -> None:
        """Count one awaited event, and finish after the last."""
        self.left -= 1
        if not self.left and not self.over:
            self.over = True
            forget, self.forget = self.forget, None  # it refers to this query, and so to the rows
            if forget is not None:
                forget()
            self._done(self.results)


class _Sent:
    """The part of a query that concerns one group. It was last sent to ``peer``, as ``number``."""

    __slots__ = (
        "again_at", "again_s", "asking", "current", "deadline", "group", "kind", "number", "parts", "peer", "question",
        "refusals", "sent_at", "wanted",
    )  # fmt: skip

    def __init__(
        self,
        asking: PendingQuery,
        kind: QueryKind[Any, Any],
        group: GroupId,
        question: object,
        deadline: float,
        *,
        current: bool,
    ) -> None:
        self.asking = asking
        self.kind = kind
        self.group = group
        self.question = question
        self.deadline = deadline
        self.current = current
        self.peer = NodeId(0)
        self.number = 0
        self.refusals = 0
        self.again_s = AGAIN_S
        self.sent_at = 0.0
        self.again_at = 0.0
        self.parts: dict[int, list[Any]] = {}
        self.wanted = -1  # the number of parts, once known

    def sent(self, peer: NodeId, number: int, now: float) -> None:
        """Record that the query is being sent or resent."""
        self.peer, self.number = peer, number
        self.parts, self.wanted = {}, -1
        self.sent_at = now
        self.again_at = now + self.again_s
        self.again_s = min(2 * self.again_s, AGAIN_MAX_S)

    def take(self, number: int, rows: list[Any], *, last: bool) -> list[Any] | None:
        """Add a part, in any order. Return all rows once no part is missing."""
        self.parts[number] = rows
        if last:
            self.wanted = number + 1
        if len(self.parts) != self.wanted:
            return None
        return [row for part in range(self.wanted) for row in self.parts[part]]


class Queries(Service):
    """All pending queries of this node."""

    __slots__ = ("_answers", "_by_client", "_check_at", "_connected", "_host", "_number", "_send", "_sent")

    def __init__(self, host: ServiceHost, send: Send, answers: Answers) -> None:
        self._host = host
        self._send = send
        self._answers = answers
        self._connected: set[NodeId] = set()
        self._by_client: dict[ClientSession, dict[PendingQuery, None]] = {}
        self._sent: dict[int, _Sent] = {}
        self._number = host.options.boot << COUNT_BITS  # answers to a previous process may still arrive
        self._check_at = 0.0

    # -- sending -------------------------------------------------------------------------------------------------------

    async def query[Q, R](
        self,
        client: ClientSession | None,
        kind: QueryKind[Q, R],
        asked: Mapping[GroupId, Q],
        timeout_s: float,
        *,
        current: bool = True,
        topics: bool = False,
    ) -> QueryResults[R]:
        """Like ``ask``, for a coroutine. The coroutine is stopped if ``client`` disconnects."""
        results: Future[QueryResults[R]] = Future()
        with nullcontext() if client is None else self._host.driver.while_connected(client):
            self.ask(client, kind, asked, timeout_s, results.resolve, current=current, topics=topics)
            return await results

    async def query_one[Q, R](
        self, kind: QueryKind[Q, R], group: GroupId, question: Q, timeout_s: float, *, current: bool = True
    ) -> R | None:
        """Query one group, and return its first row, if any. Raises CorgiError if the group fails."""
        results = await self.query(None, kind, {group: question}, timeout_s, current=current)
        results.check()
        return next(iter(results.all()), None)

    async def query_all[Q, R](
        self, client: ClientSession | None, kind: QueryKind[Q, R], question: Q, timeout_s: float
    ) -> QueryResults[R]:
        """Like ``query`` with ``topics``, for every group that may hold data."""
        deadline = Deadline(self._host, timeout_s)
        durable = list(self._host.options.durable)
        results = await self.query(client, kind, dict.fromkeys(durable, question), timeout_s, topics=True)
        others = [group for group in self.everywhere() if group not in durable]  # certain only now
        if others and not results.errors:
            more = await self.query(client, kind, dict.fromkeys(others, question), deadline.remaining_s)
            results.rows.update(more.rows)
            results.errors.update(more.errors)
        return results

    def ask[Q, R](
        self,
        client: ClientSession | None,
        kind: QueryKind[Q, R],
        asked: Mapping[GroupId, Q],
        timeout_s: float,
        done: Callable[[QueryResults[R]], None],
        *,
        current: bool = True,
        topics: bool = False,
    ) -> None:
        """Query each of these groups and call ``done`` with the results; immediately if there are no groups.

        The query is cancelled if ``client`` disconnects. If not ``current``, the applied state of the leader or of this
        node is good enough: a stalled group causes no wait, and ``done`` may be called immediately. With ``topics``,
        this node knows all previously created topics by the time ``done`` is called.

        Raises CorgiError "overloaded" if the client has too many pending queries.
        """
        if not asked:
            done(QueryResults())
            return
        asking = PendingQuery(len(asked) + topics, self._host.scopes.bind(done), self._host.scopes.current)
        if client is not None:
            self._keep(client, asking)
        deadline = self._host.clock.now() + timeout_s
        if topics:

            def known(error: int) -> None:
                if error:
                    asking.results.errors[META] = error
                asking.passed()

            self._answers.confirm(META, timeout_s, known)
        for group, question in asked.items():
            self._begin(_Sent(asking, kind, group, question, deadline, current=current))

    def everywhere(self) -> list[GroupId]:
        """Return every group that may hold data, as far as this node knows."""
        host = self._host
        return [*host.options.durable, *memory_in_use(host)]

    def _keep(self, client: ClientSession, asking: PendingQuery) -> None:
        """Track a client's query until it is answered or the client disconnects."""
        waiting = self._by_client.setdefault(client, {})
        if len(waiting) >= ASKED_MAX:
            raise CorgiError("overloaded", f"a connection may have at most {ASKED_MAX} pending queries")
        waiting[asking] = None
        asking.forget = partial(self._forget, client, asking)

    def _forget(self, client: ClientSession, asking: PendingQuery) -> None:
        waiting = self._by_client.get(client, {})
        waiting.pop(asking, None)
        if not waiting:
            self._by_client.pop(client, None)

    def _begin(self, one: _Sent) -> None:
        leader = self._leader(one.group)
        if leader:
            self._send_to(leader, one)
        else:
            self._read(one)

    def _leader(self, group: GroupId) -> NodeId:
        """Return the peer to ask, or 0 if the query must run locally or wait."""
        replica = self._host.groups[group].replica
        leader = replica.route()
        if leader in self._connected and leader == replica.leader:
            return leader
        if self._host.groups[group].is_serving:
            return NodeId(0)
        replicas = replicas_of(self._host.groups[group])
        others = sorted(replicas, key=lambda node: node == replica.leader)  # the leader may be down
        return next((node for node in others if node in self._connected), NodeId(0))

    def _read(self, one: _Sent) -> None:
        """Run the query locally if the group is hosted here; otherwise wait for a leader."""
        if not self._host.groups[one.group].is_serving:
            self._wait(one)
            return
        asking, rows = one.asking, []

        def take(row: object) -> bool:
            rows.append(row)
            return not asking.over

        patience_s = max(one.deadline - self._host.clock.now(), 0.001) if one.current else None
        done = partial(self._was_read, one, rows)
        self._answers.read(one.kind, one.group, one.question, patience_s, take, done)

    def _wait(self, one: _Sent) -> None:
        """Retry after a delay, or when the leader changes."""
        now = self._host.clock.now()
        self._number += 1
        one.sent(NodeId(0), self._number, now)
        if not one.current:
            one.deadline = min(one.deadline, now + NOBODY_S)
        self._check_at = min(self._check_at, now + CHECK_S) if self._sent else now + CHECK_S
        self._sent[one.number] = one
        self.wake()

    def _was_read(self, one: _Sent, rows: list[object], error: int) -> None:
        if error == NOT_LEADER and not self._host.groups[one.group].is_serving:  # it has moved away meanwhile
            self._again(one)
        else:
            one.asking.answered(one.group, error, rows)

    def _send_to(self, peer: NodeId, one: _Sent) -> None:
        if len(self._sent) >= SENT_MAX:
            self._host.later(partial(one.asking.answered, one.group, OVERLOADED, []))
            return
        now = self._host.clock.now()
        self._number += 1
        one.sent(peer, self._number, now)
        if not self._sent:
            self._check_at = now + CHECK_S
        self._sent[one.number] = one
        self.wake()
        self._host.count("questions_sent")
        patience_ms = max(int((one.deadline - now) * 1000), 1)
        message = Question(one.number, one.group, one.kind.number, patience_ms, one.current)
        self._send(peer, message, one.kind.encode(one.question))

    def _again(self, one: _Sent) -> None:
        self._sent.pop(one.number, None)
        if one.asking.over:
            return
        needs_leader = one.current or not self._host.groups[one.group].is_serving
        self._host.scopes.call_as(one.asking.owner, self._begin if needs_leader else self._read, one)

    # -- events and timers ---------------------------------------------------------------------------------------------

    def peer_connected(self, peer: NodeId) -> None:
        self._connected.add(peer)

    def peer_lost(self, peer: NodeId) -> None:
        self._connected.discard(peer)
        for one in [one for one in self._sent.values() if one.peer == peer]:
            self._again(one)

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        leader = self._leader(group.id)
        for one in [one for one in self._sent.values() if one.group == group.id and one.peer != leader]:
            self._again(one)

    @override
    def client_closed(self, client: ClientSession) -> None:
        for asking in self._by_client.pop(client, ()):
            asking.over = True

    @override
    def advance(self, now: float) -> None:
        """Fail the queries that have timed out, and resend the unanswered ones."""
        if not self._sent or now < self._check_at:
            return
        self._check_at = now + CHECK_S
        for one in list(self._sent.values()):
            if one.asking.over:
                del self._sent[one.number]
            elif now >= one.deadline and (one.current or not self._host.groups[one.group].is_serving):
                del self._sent[one.number]
                lost = self._host.groups[one.group].replica.route() == 0
                one.asking.answered(one.group, NO_QUORUM if lost else TIMEOUT, [])
            elif now >= one.deadline or self._leader(one.group) != one.peer or self._is_lost(one, now):
                self._again(one)

    def _is_lost(self, one: _Sent, now: float) -> bool:
        return now >= one.again_at and self._host.is_answered(one.peer, one.sent_at, one.group)

    @override
    def next_deadline(self) -> float | None:
        return self._check_at if self._sent else None

    def peer_handlers(self) -> PeerHandlers:
        return {Answer: self.on_answer}

    def on_answer(self, sender: NodeId, message: Answer, payload: memoryview) -> None:
        """Process a part of an answer. Raises CorgiError "malformed-frame"."""
        one = self._sent.get(message.number)
        if one is None or one.peer != sender:
            return  # it was resent or cancelled meanwhile
        if message.error in (NOT_LEADER, UNSUPPORTED):
            self._refused(one, message.leader)
        elif message.error:
            self._answered(one, message.error, [])
        else:
            one.again_at = self._host.clock.now() + one.again_s
            rows = one.take(message.part, one.kind.decode_rows(payload), last=message.last)
            if rows is not None:
                self._answered(one, OK, rows)

    def _answered(self, one: _Sent, error: int, rows: list[Any]) -> None:
        del self._sent[one.number]
        one.asking.answered(one.group, error, rows)

    def _refused(self, one: _Sent, leader: NodeId) -> None:
        del self._sent[one.number]
        one.refusals += 1
        if one.asking.over:
            return
        is_redirected = leader in self._connected and leader != one.peer and one.refusals < REFUSALS_MAX
        attempt = partial(self._send_to, leader) if is_redirected else self._read
        self._host.scopes.call_as(one.asking.owner, attempt, one)
