"""AddPartitionsToTxn (24), versions 0 to 3: lets partitions accept batches of the producer's transaction.

It begins the transaction if none is open. All partitions are added or none: if one does not exist, the others get
OPERATION_NOT_ATTEMPTED. Later versions are used only between Kafka brokers.
"""

from corgi.base.auth.access import Kind, Operation
from corgi.base.ids import TopicId
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.transactional import PATIENCE_MS, TopicPartitions, code_for_producer, known
from corgi.broker.service.waits import error_number_of
from corgi.broker.transactions.record_checks import OPEN_OR_NEXT
from corgi.wire.transaction_messages import OpenTransaction

_FLEXIBLE = 3
_FENCED_SINCE = 2


class Request(Body, frozen=True):
    name: str
    producer_id: Int64
    producer_epoch: Int16
    topics: tuple[TopicPartitions, ...]


class Result(Body, frozen=True):
    partition: Int32
    error: Int16


class Results(Body, frozen=True):
    name: str
    partitions: tuple[Result, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32
    topics: tuple[Results, ...]


async def handle(call: Call[Request]) -> Response:
    """Respond once the partitions are part of the transaction."""
    request = call.request
    refused = call.refusal(Operation.WRITE, Kind.TRANSACTIONAL_ID, request.name)
    if refused:
        return _response(request, refused, {})
    wanted: list[tuple[TopicId, int]] = []
    not_taken: dict[tuple[str, int], Code] = {}
    for name, partition, topic in known(call.context, request.topics):
        refused = call.refusal(Operation.WRITE, Kind.TOPIC, name)
        if refused or topic is None:
            not_taken[name, partition] = refused or Code.UNKNOWN_TOPIC_OR_PARTITION
        else:
            wanted.append((topic, partition))
    if not_taken:
        return _response(request, Code.OPERATION_NOT_ATTEMPTED, not_taken)
    message = OpenTransaction(
        request.name, request.producer_id, request.producer_epoch, OPEN_OR_NEXT, tuple(wanted), (), 0, PATIENCE_MS
    )
    error = await error_number_of(call.context.services.transactions.transactions.begin(message))
    return _response(request, await code_for_producer(call, error, _FENCED_SINCE), {})


def _response(request: Request, code: Code, others: dict[tuple[str, int], Code]) -> Response:
    topics = []
    for topic in request.topics:
        results = [Result(partition, others.get((topic.name, partition), code)) for partition in topic.partitions]
        topics.append(Results(topic.name, tuple(results)))
    return Response(0, tuple(topics))


API = Api(24, "AddPartitionsToTxn", (0, 3), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
