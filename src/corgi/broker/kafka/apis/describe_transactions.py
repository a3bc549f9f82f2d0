"""DescribeTransactions (65), version 0: the record of each transactional id, confirmed through the log (KIP-664)."""

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64
from corgi.broker.kafka.errors import Code, transaction_code_of
from corgi.broker.kafka.transactional import TopicPartitions, by_topic, state_of
from corgi.broker.transactions.queries import Names
from corgi.broker.transactions.record_format import Phase, TransactionState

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


async def handle(call: Call[Request]) -> Response:
    """Respond after a barrier in the Paxos groups of the records."""
    names = call.request.names
    if len(names) > NAMES_MAX:
        raise CorgiError("invalid-argument", f"a request names at most {NAMES_MAX} transactional ids")
    decisions = call.context.services.transactions.decisions
    homes: dict[GroupId, list[str]] = {}
    for name in names:
        homes.setdefault(decisions.home(name), []).append(name)
    asked = {home: Names(stored_there) for home, stored_there in homes.items()}
    results = await decisions.query_for_display(call.session, asked, CONFIRM_S)
    records = dict(results.all())
    states = []
    for name in names:
        error = results.errors.get(decisions.home(name), 0)
        if error:
            states.append(State(transaction_code_of(error), name))
        else:
            states.append(_describe(call, name, records.get(name)))
    return Response(0, tuple(states))


def _describe(call: Call[Request], name: str, record: TransactionState | None) -> State:
    refused = call.refusal(Operation.DESCRIBE, Kind.TRANSACTIONAL_ID, name)
    if refused:
        return State(refused, name)
    if record is None:
        return State(Code.TRANSACTIONAL_ID_NOT_FOUND, name)
    started_ms = record.started_ms if record.state in (Phase.OPEN, Phase.STAGED) else -1
    return State(
        Code.NONE,
        name,
        state_of(record),
        record.life_ms,
        started_ms,
        record.producer_id,
        record.epoch,
        tuple(
            [
                topic
                for topic in by_topic(call.context, record.partitions)
                if call.may(Operation.DESCRIBE, Kind.TOPIC, topic.name)
            ]
        ),
    )


API = Api(65, "DescribeTransactions", (0, 0), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
