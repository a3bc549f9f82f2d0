"""EndTxn (26), versions 0 to 5: commits or aborts the producer's transaction in every partition.

It may be repeated: the same outcome succeeds, and the opposite one gets INVALID_TXN_STATE. Version 5 returns a new
epoch for the next transaction (KIP-890). Earlier versions do not number transactions, so a request that is delayed
until the next transaction has begun ends that one. An abort after the transaction's timeout succeeds, except for
librdkafka, which needs an error to renew its epoch and then reports success itself.
"""

from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError, InvariantError
from corgi.broker.kafka.api import Api, Call, Renewal, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Since
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.transactional import PATIENCE_MS, code_for_producer
from corgi.broker.transactions.record_checks import LAST_ONE
from corgi.wire.transaction_messages import EndTransaction

_FLEXIBLE = 3
_FENCED_SINCE = 2
_NEW_EPOCH = 5


class Request(Body, frozen=True):
    name: str
    producer_id: Int64
    producer_epoch: Int16
    commit: bool


class Response(Body, frozen=True):
    throttle_ms: Int32
    error: Int16
    producer_id: Annotated[Int64, Since(5)] = -1
    producer_epoch: Annotated[Int16, Since(5)] = -1


async def handle(call: Call[Request]) -> Response:
    """Respond once the markers are written."""
    request = call.request
    refused = call.refusal(Operation.WRITE, Kind.TRANSACTIONAL_ID, request.name)
    if refused:
        return Response(0, refused)
    message = EndTransaction(
        request.name, request.producer_id, request.producer_epoch, LAST_ONE, request.commit, PATIENCE_MS
    )
    services = call.context.services.transactions
    try:
        if call.version >= _NEW_EPOCH:
            record = await services.epochs.end(message, call.client_id)
            return Response(0, Code.NONE, record.producer_id, record.epoch)
        await services.transactions.decide(message)
    except InvariantError:
        raise
    except CorgiError as error:
        is_refused = request.commit or call.session.renewal is Renewal.IN_ABORT
        timed_out = Code.UNKNOWN_PRODUCER_ID if is_refused else Code.NONE
        return Response(0, await code_for_producer(call, error.kind.number, _FENCED_SINCE, timed_out))
    return Response(0, Code.NONE)


API = Api(26, "EndTxn", (0, 5), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
