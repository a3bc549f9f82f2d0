"""DeleteShareGroupOffsets (92), version 0: deletes an empty share group's progress in some topics."""

from __future__ import annotations

from corgi.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import Body, Int16, Int32, Uuid
from corgi.kafka.errors import Code, share_group_code_of
from corgi.kafka.results import ResultCollector, too_many


class RequestTopic(Body, frozen=True):
    name: str


class Request(Body, frozen=True):
    group: str
    topics: tuple[RequestTopic, ...]


class Topic(Body, frozen=True):
    name: str
    topic_id: Uuid = bytes(16)
    error: Int16 = 0
    message: str | None = None


class Response(Body, frozen=True):
    throttle_ms: Int32 = 0
    error: Int16 = 0
    message: str | None = None
    topics: tuple[Topic, ...] = ()


def handle(call: Call[Request]) -> None:
    """Respond once all deletions are in the log."""
    request = call.request
    refused = call.refusal(Operation.DELETE, Kind.GROUP, request.group)
    excess = too_many(len(request.topics))
    if refused or excess is not None:
        call.answer(Response(0, refused or Code.POLICY_VIOLATION, None if excess is None else excess.message))
        return
    collector: ResultCollector[Topic] = ResultCollector(
        len(request.topics), lambda topics: call.answer(Response(topics=tuple(topics)))
    )
    for at, asked in enumerate(request.topics):
        _delete(call, at, asked.name, collector)
    collector.started()


def _delete(call: Call[Request], at: int, name: str, collector: ResultCollector[Topic]) -> None:
    topic = call.context.topic(name)
    no = call.refusal(Operation.READ, Kind.TOPIC, name)
    if topic is None or no:
        collector.set(at, Topic(name, error=no or Code.UNKNOWN_TOPIC_OR_PARTITION))
        return
    number = TopicId(topic.topic)

    def done(results: tuple[tuple[int, str], ...]) -> None:
        error, text = max(results)
        collector.set(at, Topic(name, call.context.uuid_of(number), share_group_code_of(error), text or None))

    parts: ResultCollector[tuple[int, str]] = ResultCollector(topic.partitions, done)
    for partition in range(topic.partitions):

        def on_result(error: int, text: str, partition: int = partition) -> None:
            parts.set(partition, (error, text))

        try:
            call.context.services.share_offsets.reset(call.request.group, number, partition, None, on_result)
        except CorgiError as error:
            on_result(error.kind.number, error.message)
    parts.started()


API = Api(92, "DeleteShareGroupOffsets", (0, 0), 0, bodies(Request, 0), handle)
