"""The answering side of queries about a Paxos group's state, for local services and, on the leader, for other nodes.

Each ``QueryKind`` reads a group's state and yields rows. A query that must be current runs after a barrier in the
group. Once the barrier has passed, the local state contains everything that was acknowledged anywhere before
the query arrived, whichever node leads by then. Queries in the same event loop iteration share a barrier.

Invariant: a query changes nothing, and is answered only from a group that was hosted here throughout.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

import msgspec

from corgi.base.cluster.command import Buffer
from corgi.base.errors import BY_CODE, NOT_LEADER, OK, OVERLOADED, UNSETTLED, CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import KIB, MIB
from corgi.base.support.decoding import decode_or_none
from corgi.broker.service.bounds import TIMEOUT_S_MAX
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.peer_handlers import PeerHandlers
from corgi.broker.service.scopes import Kind, Scope, Subject
from corgi.broker.service.steps import STEP
from corgi.core.paxos.messages import PeerMessage
from corgi.core.paxos.node_messages import Answer, Question
from corgi.core.state.outcomes import Outcome

ANSWERING_MAX = 1_000  # concurrent queries per peer
LATE_S = 0.1  # a query shares a barrier that times out at most this much later than its own would
PART_BYTES = 64 * KIB  # per part of an answer; decoding one takes half a millisecond
ANSWER_BYTES_MAX = 64 * MIB  # all parts together
UNSUPPORTED = BY_CODE["unsupported-version"].number

Send = Callable[[NodeId, PeerMessage, Buffer], None]

_encode = msgspec.msgpack.Encoder().encode
_ARRAY = b"\xdd"  # the msgpack marker of an array with a four-byte length


class QueryKind[Q, R]:
    """One kind of query: its ``number`` on the wire, and the types of the query and of a row.

    ``rows`` yields the rows, taking a few microseconds for each. Values are applied in between, so it must iterate over
    copies. It yields None for work that produced no row.
    """

    __slots__ = ("_question", "_rows", "number", "rows")

    def __init__(
        self, number: int, query: type[Q], row: type[R], rows: Callable[[PaxosGroup, Q], Iterable[R | None]]
    ) -> None:
        self.number = number
        self.rows = rows
        self._question = msgspec.msgpack.Decoder(query)
        self._rows: msgspec.msgpack.Decoder[list[R]] = msgspec.msgpack.Decoder(list[row])  # type: ignore[valid-type]

    def encode(self, query: Q) -> bytes:
        return _encode(query)

    def decode(self, payload: memoryview) -> Q:
        """Decode a query. Raises CorgiError "malformed-frame"."""
        try:  # None is a valid query
            return self._question.decode(payload)
        except msgspec.DecodeError, UnicodeDecodeError:
            raise CorgiError("malformed-frame", f"a query of kind {self.number} is malformed") from None

    def decode_rows(self, payload: memoryview) -> list[R]:
        """Decode the rows of an answer. Raises CorgiError "malformed-frame"."""
        if (decoded := decode_or_none(self._rows.decode, payload)) is None:
            raise CorgiError("malformed-frame", f"an answer of kind {self.number} is malformed")
        return decoded


class _Barrier:
    """The barrier shared by one iteration's queries to one group."""

    __slots__ = ("_waiting", "over", "timeout_s", "turn")

    def __init__(self, turn: int, timeout_s: float) -> None:
        self.turn = turn
        self.timeout_s = timeout_s
        self.over = False
        self._waiting: list[Callable[[int], None]] = []

    def wait(self, then: Callable[[int], None]) -> None:
        self._waiting.append(then)

    def passed(self, outcome: Outcome) -> None:
        self.over = True
        waiting, self._waiting = self._waiting, []
        for then in waiting:
            then(outcome.error)


class Answers:
    """Runs queries against the groups hosted on this node."""

    __slots__ = ("_answering", "_barriers", "_host", "_kinds", "_send")

    def __init__(self, host: ServiceHost, send: Send, kinds: Iterable[QueryKind[Any, Any]]) -> None:
        """``send`` sends a message and a payload to a peer. ``kinds`` are the queries that peers may send."""
        self._host = host
        self._send = send
        self._kinds = {kind.number: kind for kind in kinds}
        self._answering: Counter[NodeId] = Counter()
        self._barriers: dict[GroupId, _Barrier] = {}  # the latest of each group

    def read[Q, R](
        self,
        kind: QueryKind[Q, R],
        group: GroupId,
        query: Q,
        timeout_s: float | None,
        take: Callable[[R], bool],
        done: Callable[[int], None],
    ) -> None:
        """Pass each row to ``take`` until it returns False, then call ``done`` with an error number or 0.

        If ``timeout_s`` is None, the locally applied state is read without a barrier.
        """

        def passed(error: int) -> None:
            if error:
                done(error)
            else:
                self._host.steps.run(self._read(kind, group, query, take, done))

        if timeout_s is None:
            passed(OK)
        else:
            self.confirm(group, timeout_s, passed)

    def confirm(self, group: GroupId, timeout_s: float, then: Callable[[int], None]) -> None:
        """Call ``then`` with 0 once everything acknowledged in the group so far is applied here, or with an error
        number.
        """
        turn = self._host.turns_ended
        barrier = self._barriers.get(group)
        if barrier is None or barrier.over or barrier.turn != turn or not 0 <= barrier.timeout_s - timeout_s <= LATE_S:
            barrier = self._barriers[group] = _Barrier(turn, timeout_s)
            self._host.barrier(group, barrier.passed, timeout_s=timeout_s)
        barrier.wait(self._host.scopes.bind(then))

    def _read[Q, R](
        self, kind: QueryKind[Q, R], group: GroupId, query: Q, take: Callable[[R], bool], done: Callable[[int], None]
    ) -> Iterator[None]:
        source = self._host.groups[group]
        try:
            for work, row in enumerate(kind.rows(source, query) if source.is_serving else (), start=1):
                if row is not None and not take(row):
                    break
                if not work % STEP:
                    yield
                    if not source.is_serving:
                        break
        except Exception as error:  # noqa: BLE001 - a query changes nothing, so only it fails
            Scope(self._host.scopes, Subject(Kind.REQUEST, f"query {kind.number}")).fail(error)
            done(UNSETTLED)
            return
        done(OK if source.is_serving else NOT_LEADER)

    # -- queries from peers --------------------------------------------------------------------------------------------

    def peer_handlers(self) -> PeerHandlers:
        return {Question: self.on_question}

    def on_question(self, sender: NodeId, message: Question, payload: memoryview) -> None:
        """Answer a peer that takes this node for the leader, or that has neither a leader nor its own copy to ask.

        Raises CorgiError "malformed-frame".
        """
        kind = self._kinds.get(message.kind)
        group = self._host.groups[message.group]
        replica = group.replica
        error = OK
        if kind is None:
            error = UNSUPPORTED
        elif not group.is_serving or (not replica.leading and sender in replica.replicas):
            error = NOT_LEADER
        elif self._answering[sender] >= ANSWERING_MAX:
            error = OVERLOADED
        if kind is None or error:
            self._send(sender, Answer(message.number, error, replica.leader), b"")
            return
        query = kind.decode(payload)
        self._answering[sender] += 1
        self._host.count("questions_answered")
        stream = _AnswerStream(partial(self._send, sender), message.number)

        def done(failure: int) -> None:
            self._answering[sender] -= 1
            stream.done(failure)

        patience_s = min(max(message.patience_ms, 1) / 1000, TIMEOUT_S_MAX)
        self.read(kind, message.group, query, patience_s if message.current else None, stream.take, done)


class _AnswerStream:
    """An answer that is being sent to a peer in parts."""

    __slots__ = ("_bytes", "_number", "_part", "_rows", "_send", "_sent")

    def __init__(self, send: Callable[[Answer, bytes], None], number: int) -> None:
        self._send = send
        self._number = number
        self._rows: list[bytes] = []
        self._bytes = 0  # of the rows not yet sent
        self._part = 0
        self._sent = 0  # bytes

    def take(self, row: object) -> bool:
        encoded = _encode(row)
        self._rows.append(encoded)
        self._bytes += len(encoded)
        if self._bytes >= PART_BYTES:
            self._send_part(last=False)
        return self._sent < ANSWER_BYTES_MAX

    def done(self, error: int) -> None:
        if error or self._sent >= ANSWER_BYTES_MAX:
            self._send(Answer(self._number, error or OVERLOADED), b"")
        else:
            self._send_part(last=True)

    def _send_part(self, *, last: bool) -> None:
        rows, self._rows = self._rows, []
        self._send(Answer(self._number, part=self._part, last=last), _ARRAY + len(rows).to_bytes(4) + b"".join(rows))
        self._part += 1
        self._sent += self._bytes
        self._bytes = 0
