"""DeleteShareGroupOffsets (92), version 0: deletes an empty share group's progress in some topics."""

from functools import partial

from corgi.base.auth.access import Kind, Operation
from corgi.base.ids import TopicId
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Uuid
from corgi.broker.kafka.errors import Code, share_group_code_of
from corgi.broker.kafka.results import results_of, too_many
from corgi.broker.service.waits import failure_of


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


async def handle(call: Call[Request]) -> Response:
    """Respond once all deletions are in the log."""
    request = call.request
    refused = call.refusal(Operation.DELETE, Kind.GROUP, request.group)
    excess = too_many(len(request.topics))
    if refused or excess is not None:
        return Response(0, refused or Code.POLICY_VIOLATION, None if excess is None else excess.message)
    names = [topic.name for topic in request.topics]
    return Response(topics=await results_of(call, names, partial(_delete, call)))


async def _delete(call: Call[Request], name: str) -> Topic:
    topic = call.context.topic(name)
    refused = call.refusal(Operation.READ, Kind.TOPIC, name)
    if topic is None or refused:
        return Topic(name, error=refused or Code.UNKNOWN_TOPIC_OR_PARTITION)
    number = TopicId(topic.topic)
    offsets = call.context.services.share_offsets
    reset = partial(offsets.reset, call.request.group, number)
    failures = [await failure_of(offsets.confirm_no_workers(call.request.group, number))]
    if not any(failures):
        failures += await results_of(call, range(topic.partitions), lambda one: failure_of(reset(one, None)))
    for failure in filter(None, failures):
        return Topic(name, call.context.uuid_of(number), share_group_code_of(failure.kind.number), failure.message)
    return Topic(name, call.context.uuid_of(number), Code.NONE)


API = Api(92, "DeleteShareGroupOffsets", (0, 0), 0, bodies(Request, 0), handle)
