"""AddOffsetsToTxn (25), versions 0 to 3: announces that a transaction will commit offsets of a consumer group.

It begins the transaction if none is open. Nothing about the group is recorded here: TxnOffsetCommit names the offsets,
and extends the transaction to the Paxos groups that store them.

librdkafka never renews an expired transactional ID after an error here. So it gets success, and its TxnOffsetCommit
gets the error.
"""

from corgi.base.auth.access import Kind, Operation
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.transactional import PATIENCE_MS, code_for_producer, renews_after_offsets
from corgi.broker.service.waits import error_number_of
from corgi.broker.transactions.record_checks import OPEN_OR_NEXT
from corgi.wire.transaction_messages import OpenTransaction

_FLEXIBLE = 3
_FENCED_SINCE = 2


class Request(Body, frozen=True):
    name: str
    producer_id: Int64
    producer_epoch: Int16
    group: str


class Response(Body, frozen=True):
    throttle_ms: Int32
    error: Int16


async def handle(call: Call[Request]) -> Response:
    """Respond once the transaction is open."""
    request = call.request
    refused = call.refusal(Operation.WRITE, Kind.TRANSACTIONAL_ID, request.name)
    refused = refused or call.refusal(Operation.READ, Kind.GROUP, request.group)
    if refused:
        return Response(0, refused)
    message = OpenTransaction(
        request.name, request.producer_id, request.producer_epoch, OPEN_OR_NEXT, (), (), 0, PATIENCE_MS
    )
    error = await error_number_of(call.context.services.transactions.transactions.begin(message))
    code = await code_for_producer(call, error, _FENCED_SINCE)
    return Response(0, Code.NONE if renews_after_offsets(call, code) else code)


API = Api(25, "AddOffsetsToTxn", (0, 3), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
