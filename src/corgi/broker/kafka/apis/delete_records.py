"""DeleteRecords (21), versions 0 to 2: moves the log start of partitions; offset -1 is the high watermark.

It maps to the native request of the same name, and returns the resulting log start.
"""

from corgi.base.auth.access import Kind, Operation
from corgi.base.ids import Offset, TopicId
from corgi.broker.kafka.api import Api, Call, bodies, error_of
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64
from corgi.broker.kafka.errors import Code, code_of
from corgi.broker.kafka.results import confirm_topics, timeout_of
from corgi.broker.service.bounds import REQUEST_PARTITIONS_MAX
from corgi.wire.messages import DeleteRecords, DeleteRecordsReply

_FLEXIBLE = 2
_NO_OFFSET = -1


class RequestPartition(Body, frozen=True):
    partition: Int32
    offset: Int64


class Topic(Body, frozen=True):
    name: str
    partitions: tuple[RequestPartition, ...]


class Request(Body, frozen=True):
    topics: tuple[Topic, ...]
    timeout_ms: Int32


class Result(Body, frozen=True):
    partition: Int32
    low_watermark: Int64
    error: Int16


class Results(Body, frozen=True):
    name: str
    partitions: tuple[Result, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32
    topics: tuple[Results, ...]


async def handle(call: Call[Request]) -> Response:
    """Respond once the log starts have moved."""
    topics = call.request.topics
    if sum(len(topic.partitions) for topic in topics) > REQUEST_PARTITIONS_MAX:
        return _response(call.request, {}, Code.POLICY_VIOLATION)
    unconfirmed = 0
    if any(call.context.topic(topic.name) is None for topic in topics):
        unconfirmed = await confirm_topics(call)
    return _response(call.request, await _delete(call), code_of(unconfirmed) or Code.UNKNOWN_TOPIC_OR_PARTITION)


async def _delete(call: Call[Request]) -> dict[tuple[int, int], Result]:
    """Return the results for the known topics, by their positions in the request."""
    places: dict[tuple[int, int], tuple[TopicId, int, int]] = {}
    results: dict[tuple[int, int], Result] = {}
    for i, topic in enumerate(call.request.topics):
        refused = call.refusal(Operation.DELETE, Kind.TOPIC, topic.name)
        for j, place in enumerate(topic.partitions):
            if refused:
                results[i, j] = Result(place.partition, _NO_OFFSET, refused)
                continue
            if call.context.topic(topic.name) is None:
                continue
            known = call.context.topic_with(topic.name, place.partition)
            if place.offset < _NO_OFFSET:
                results[i, j] = Result(place.partition, _NO_OFFSET, Code.OFFSET_OUT_OF_RANGE)
            elif known is None:
                results[i, j] = Result(place.partition, _NO_OFFSET, Code.UNKNOWN_TOPIC_OR_PARTITION)
            else:
                places[i, j] = (known.topic, place.partition, place.offset)
    if not places:
        return results
    reply = await call.reply_to(DeleteRecords(tuple(places.values()), timeout_of(call.request.timeout_ms)))
    starts: tuple[tuple[int, Offset], ...] = ()
    if isinstance(reply, DeleteRecordsReply):
        starts = reply.partitions
    elif (failure := error_of(reply)) is not None:
        starts = ((failure.kind.number, Offset(_NO_OFFSET)),) * len(places)
    for (key, (_, partition, _)), (error, start) in zip(places.items(), starts, strict=True):
        results[key] = Result(partition, start, code_of(error))
    return results


def _response(request: Request, results: dict[tuple[int, int], Result], otherwise: Code) -> Response:
    topics = []
    for i, topic in enumerate(request.topics):
        entries = [
            results.get((i, j)) or Result(place.partition, _NO_OFFSET, otherwise)
            for j, place in enumerate(topic.partitions)
        ]
        topics.append(Results(topic.name, tuple(entries)))
    return Response(0, tuple(topics))


API = Api(21, "DeleteRecords", (0, 2), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
