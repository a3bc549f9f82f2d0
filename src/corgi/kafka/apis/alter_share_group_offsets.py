"""AlterShareGroupOffsets (91), version 0: sets the start offsets of an empty share group."""

from __future__ import annotations

from corgi.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import Body, Int16, Int32, Int64, Uuid
from corgi.kafka.errors import Code, share_group_code_of
from corgi.kafka.results import ResultCollector, too_many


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


def handle(call: Call[Request]) -> None:
    """Respond once all offsets are in the log."""
    request, context = call.request, call.context
    places = [(topic.name, place) for topic in request.topics for place in topic.partitions]
    refused = call.refusal(Operation.READ, Kind.GROUP, request.group)
    excess = too_many(len(places))
    if refused or excess is not None:
        call.answer(Response(0, refused or Code.POLICY_VIOLATION, None if excess is None else excess.message))
        return

    def answer(results: tuple[Partition, ...]) -> None:
        topics: dict[str, list[Partition]] = {}
        for (name, _), one in zip(places, results, strict=True):
            topics.setdefault(name, []).append(one)
        call.answer(Response(topics=tuple([_topic(call, name, some) for name, some in topics.items()])))

    collector: ResultCollector[Partition] = ResultCollector(len(places), answer)

    def reset(at: int, name: str, place: RequestPartition) -> None:
        def done(error: int, text: str) -> None:
            collector.set(at, Partition(place.partition, share_group_code_of(error), text or None))

        topic = context.topic_with(name, place.partition)
        no = call.refusal(Operation.READ, Kind.TOPIC, name)
        if topic is None or no:
            collector.set(at, Partition(place.partition, no or Code.UNKNOWN_TOPIC_OR_PARTITION))
            return
        try:
            start = Offset(max(place.start, 0))
            context.services.share_offsets.reset(request.group, TopicId(topic.topic), place.partition, start, done)
        except CorgiError as error:
            done(error.kind.number, error.message)

    for at, (name, place) in enumerate(places):
        reset(at, name, place)
    collector.started()


def _topic(call: Call[Request], name: str, partitions: list[Partition]) -> Topic:
    found = call.context.topic(name)
    return Topic(name, bytes(16) if found is None else call.context.uuid_of(TopicId(found.topic)), tuple(partitions))


API = Api(91, "AlterShareGroupOffsets", (0, 0), 0, bodies(Request, 0), handle)
