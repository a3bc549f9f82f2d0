"""InitProducerId (22), versions 0 to 4: issues an id to an idempotent or transactional producer, on any node.

Without a transactional id, the result is a new id with epoch 0, even if the client names an old one. With a
transactional id, the result is that name's producer id with the next epoch. The previous producer is fenced and its
open transaction is aborted before the response, so CONCURRENT_TRANSACTIONS is never returned. A client that names its
id and epoch may continue only if no other producer has started since (KIP-360).
"""

from typing import Annotated

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.errors import CorgiError, InvariantError
from corgi.broker.kafka.api import Api, Call, bodies, error_of
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Since
from corgi.broker.kafka.errors import Code, transaction_code_of
from corgi.broker.kafka.transactional import PATIENCE_MS, code_in_transaction
from corgi.core.state.metadata.cluster_settings import transaction_timeout_max_ms
from corgi.wire.messages import InitProducer, InitProducerReply

NAME_BYTES_MAX = 999
_FLEXIBLE = 2
_FENCED_SINCE = 4


class Request(Body, frozen=True):
    name: str | None
    timeout_ms: Int32
    producer_id: Annotated[Int64, Since(3)] = -1
    producer_epoch: Annotated[Int16, Since(3)] = -1


class Response(Body, frozen=True):
    throttle_ms: Int32
    error: Int16
    producer_id: Int64 = -1
    producer_epoch: Int16 = -1


async def handle(call: Call[Request]) -> Response:
    """Respond with one of the node's own ids, or once the transactional id's record is written."""
    name = call.request.name
    refused = _refusal(call, name)
    if refused:
        return Response(0, refused)
    if name is None:
        return await _idempotent(call)
    if not 0 < len(name.encode()) <= NAME_BYTES_MAX:
        return Response(0, Code.INVALID_REQUEST)
    if not 0 < call.request.timeout_ms <= transaction_timeout_max_ms(call.context.node.meta.nodes.view.settings):
        return Response(0, Code.INVALID_TRANSACTION_TIMEOUT)
    return await _transactional(call, name)


def _refusal(call: Call[Request], name: str | None) -> Code:
    """Check permissions. Write access to any topic permits an idempotent producer (KIP-679)."""
    if name is not None:
        return call.refusal(Operation.WRITE, Kind.TRANSACTIONAL_ID, name)
    if call.session.caller.has_somewhere(Operation.WRITE, Kind.TOPIC):
        return Code.NONE
    return call.refusal(Operation.IDEMPOTENT_WRITE, Kind.CLUSTER, CLUSTER_NAME)


async def _idempotent(call: Call[Request]) -> Response:
    reply = await call.reply_to(InitProducer(call.client_id))
    if isinstance(reply, InitProducerReply):
        return Response(0, Code.NONE, reply.producer_id, reply.producer_epoch)
    failure = error_of(reply)
    return Response(0, transaction_code_of(failure.kind.number if failure else -1))


async def _transactional(call: Call[Request], name: str) -> Response:
    request = call.request
    mine = (request.producer_id, request.producer_epoch) if request.producer_id >= 0 else None
    transactions = call.context.services.transactions.transactions
    try:
        record = await transactions.init_producer(
            name, call.client_id, PATIENCE_MS, life_ms=request.timeout_ms, mine=mine
        )
    except InvariantError:
        raise
    except CorgiError as error:
        return Response(0, code_in_transaction(error.kind.number, call.version, _FENCED_SINCE))
    return Response(0, Code.NONE, record.producer_id, record.epoch)


API = Api(22, "InitProducerId", (0, 4), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
