"""AlterShareGroupOffsets (91), version 0: sets the start offsets of an empty share group."""

from functools import partial

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Uuid
from corgi.broker.kafka.errors import Code, share_group_code_of
from corgi.broker.kafka.results import results_of, too_many


class RequestPartition(Body, frozen=True):
    partition: Int32
    start: Int64


class RequestTopic(Body, frozen=True):
    name: str
    partitions: tuple[RequestPartition, ...]


class Request(Body, frozen=True):
    group: str
    topics: tuple[RequestTopic, ...]


class Partition(Body, frozen=True):
    partition: Int32
    error: Int16 = 0
    message: str | None = None


class Topic(Body, frozen=True):
    name: str
    topic_id: Uuid
    partitions: tuple[Partition, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32 = 0
    error: Int16 = 0
    message: str | None = None
    topics: tuple[Topic, ...] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond once all offsets are in the log."""
    request = call.request
    places = [(topic.name, place) for topic in request.topics for place in topic.partitions]
    refused = call.refusal(Operation.READ, Kind.GROUP, request.group)
    excess = too_many(len(places))
    if refused or excess is not None:
        return Response(0, refused or Code.POLICY_VIOLATION, None if excess is None else excess.message)
    results = await results_of(call, places, partial(_reset, call), _failed)
    by_topic: dict[str, list[Partition]] = {}
    for (name, _), result in zip(places, results, strict=True):
        by_topic.setdefault(name, []).append(result)
    return Response(topics=tuple([_topic(call, name, partitions) for name, partitions in by_topic.items()]))


async def _reset(call: Call[Request], wanted: tuple[str, RequestPartition]) -> Partition:
    name, place = wanted
    topic = call.context.topic_with(name, place.partition)
    refused = call.refusal(Operation.READ, Kind.TOPIC, name)
    if topic is None or refused:
        return Partition(place.partition, refused or Code.UNKNOWN_TOPIC_OR_PARTITION)
    start = Offset(max(place.start, 0))
    await call.context.services.share_offsets.reset(call.request.group, TopicId(topic.topic), place.partition, start)
    return Partition(place.partition, Code.NONE)


def _failed(wanted: tuple[str, RequestPartition], error: CorgiError) -> Partition:
    _, place = wanted
    return Partition(place.partition, share_group_code_of(error.kind.number), error.message)


def _topic(call: Call[Request], name: str, partitions: list[Partition]) -> Topic:
    found = call.context.topic(name)
    return Topic(name, bytes(16) if found is None else call.context.uuid_of(TopicId(found.topic)), tuple(partitions))


API = Api(91, "AlterShareGroupOffsets", (0, 0), 0, bodies(Request, 0), handle)
