"""DescribeTransactions (65), version 0: the record of each transactional id, confirmed through the log (KIP-664)."""

from __future__ import annotations

from corgi.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.broker.service.queries import QueryResults
from corgi.broker.transactions.queries import NamedState, Names
from corgi.broker.transactions.record_format import Phase, TransactionState
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import Body, Int16, Int32, Int64
from corgi.kafka.errors import Code, transaction_code_of
from corgi.kafka.transactional import TopicPartitions, by_topic, state_of

CONFIRM_S = 10.0
NAMES_MAX = 10_000
_FLEXIBLE = 0


class Request(Body, frozen=True):
    names: tuple[str, ...]


class State(Body, frozen=True):
    error: Int16
    name: str
    state: str = ""
    timeout_ms: Int32 = 0
    started_ms: Int64 = -1
    producer_id: Int64 = -1
    producer_epoch: Int16 = -1
    topics: tuple[TopicPartitions, ...] = ()


class Response(Body, frozen=True):
    throttle_ms: Int32
    states: tuple[State, ...]


def handle(call: Call[Request]) -> None:
    """Respond after a barrier in the Paxos groups of the records."""
    names = call.request.names
    if len(names) > NAMES_MAX:
        call.close(CorgiError("invalid-argument", f"a request names at most {NAMES_MAX} transactional ids"))
        return
    decisions = call.context.services.transactions.decisions

    def on_result(records: QueryResults[NamedState]) -> None:
        shown = dict(records.all())
        states = []
        for name in names:
            error = records.errors.get(decisions.home(name), 0)
            states.append(State(transaction_code_of(error), name) if error else _describe(call, name, shown.get(name)))
        call.answer(Response(0, tuple(states)))

    homes: dict[GroupId, list[str]] = {}
    for name in names:
        homes.setdefault(decisions.home(name), []).append(name)
    decisions.query_for_display(call.session, {home: Names(some) for home, some in homes.items()}, CONFIRM_S, on_result)


def _describe(call: Call[Request], name: str, found: TransactionState | None) -> State:
    refused = call.refusal(Operation.DESCRIBE, Kind.TRANSACTIONAL_ID, name)
    if refused:
        return State(refused, name)
    if found is None:
        return State(Code.TRANSACTIONAL_ID_NOT_FOUND, name)
    started_ms = found.started_ms if found.state in (Phase.OPEN, Phase.STAGED) else -1
    return State(
        Code.NONE,
        name,
        state_of(found),
        found.life_ms,
        started_ms,
        found.producer_id,
        found.epoch,
        tuple(
            [
                topic
                for topic in by_topic(call.context, found.partitions)
                if call.may(Operation.DESCRIBE, Kind.TOPIC, topic.name)
            ]
        ),
    )


API = Api(65, "DescribeTransactions", (0, 0), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
