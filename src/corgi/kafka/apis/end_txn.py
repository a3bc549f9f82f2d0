"""EndTxn (26), versions 0 to 4: commits or aborts the producer's transaction in every partition.

It may be repeated: the same outcome succeeds, and the opposite one gets INVALID_TXN_STATE. These versions do not number
transactions, so a request that is delayed until the next transaction has begun ends that one (see KIP-890). The native
protocol does not have this gap.
"""

from __future__ import annotations

from corgi.auth.access import Kind, Operation
from corgi.broker.service.waits import error_number_of
from corgi.broker.transactions.transactions import LAST_ONE
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import Body, Int16, Int32, Int64
from corgi.kafka.transactional import PATIENCE_MS, code_in_transaction
from corgi.wire.transaction_messages import EndTransaction

_FLEXIBLE = 3
_FENCED_SINCE = 2


class Request(Body, frozen=True):
    name: str
    producer_id: Int64
    producer_epoch: Int16
    commit: bool


class Response(Body, frozen=True):
    throttle_ms: Int32
    error: Int16


async def handle(call: Call[Request]) -> Response:
    """Respond once the markers are written."""
    request = call.request
    refused = call.refusal(Operation.WRITE, Kind.TRANSACTIONAL_ID, request.name)
    if refused:
        return Response(0, refused)
    message = EndTransaction(
        request.name, request.producer_id, request.producer_epoch, LAST_ONE, request.commit, PATIENCE_MS
    )
    error = await error_number_of(call.context.services.transactions.transactions.decide(message))
    return Response(0, code_in_transaction(error, call.version, _FENCED_SINCE))


API = Api(26, "EndTxn", (0, 4), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
