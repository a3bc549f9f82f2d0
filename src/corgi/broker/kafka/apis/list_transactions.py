"""ListTransactions (66), versions 0 and 1 (KIP-664): lists transactional ids.

Clients ask every node and merge the results. So a node lists only the Paxos groups for which FindCoordinator names it.
"""

from collections.abc import Iterator
from itertools import islice
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Since
from corgi.broker.kafka.errors import Code, transaction_code_of
from corgi.broker.kafka.transactional import STATES, state_of
from corgi.broker.service.queries import QueryResults
from corgi.broker.transactions.queries import NamedState, Names
from corgi.broker.transactions.record_format import Phase, TransactionState

CONFIRM_S = 10.0
LISTED_MAX = 10_000
_FLEXIBLE = 0


class Request(Body, frozen=True):
    states: tuple[str, ...]
    producer_ids: tuple[Int64, ...]
    age_ms: Annotated[Int64, Since(1)] = -1


class State(Body, frozen=True):
    name: str
    producer_id: Int64
    state: str


class Response(Body, frozen=True):
    throttle_ms: Int32
    error: Int16
    unknown_states: tuple[str, ...] = ()
    states: tuple[State, ...] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond after a barrier in the Paxos groups that this node lists."""
    context = call.context
    alive = context.alive()
    this_node = context.node.options.node
    durable = context.node.groups[: context.node.options.groups]  # these store the transaction records
    groups = {group.id: Names(None) for group in durable if context.reachable_lead(group.id, alive).leader == this_node}
    records = await context.services.transactions.decisions.query_for_display(call.session, groups, CONFIRM_S)
    if records.errors:
        return Response(0, transaction_code_of(records.error))
    unknown = tuple([state for state in call.request.states if state not in STATES])
    return Response(0, Code.NONE, unknown, tuple(islice(_matching(call, records), LISTED_MAX)))


def _matching(call: Call[Request], records: QueryResults[NamedState]) -> Iterator[State]:
    request = call.request
    now_ms = call.context.node.wall_ms()
    for name, record in records.all():
        state = state_of(record)
        if request.states and state not in request.states:
            continue
        if request.producer_ids and record.producer_id not in request.producer_ids:
            continue
        if request.age_ms >= 0 and not _older(record, now_ms - request.age_ms):
            continue
        if not call.may(Operation.DESCRIBE, Kind.TRANSACTIONAL_ID, name):
            continue
        yield State(name, record.producer_id, state)


def _older(record: TransactionState, than_ms: int) -> bool:
    return record.state in (Phase.OPEN, Phase.STAGED) and record.started_ms < than_ms


API = Api(66, "ListTransactions", (0, 1), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
