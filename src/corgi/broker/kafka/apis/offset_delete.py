"""OffsetDelete (47), version 0: deletes a group's committed offsets in topics to which no member subscribes."""

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import BY_CODE, CorgiError
from corgi.broker.consumers.classic.commits import Committer
from corgi.broker.kafka.api import NEVER, Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32
from corgi.broker.kafka.errors import Code, group_code_of

PATIENCE_S = 5.0
PARTITIONS_MAX = 10_000
_OF_THE_GROUP = (Code.NOT_COORDINATOR, Code.NON_EMPTY_GROUP)
_UNKNOWN_MEMBER = BY_CODE["unknown-member"].number


class RequestPartition(Body, frozen=True):
    partition: Int32


class Topic(Body, frozen=True):
    name: str
    partitions: tuple[RequestPartition, ...]


class Request(Body, frozen=True):
    group: str
    topics: tuple[Topic, ...]


class Deleted(Body, frozen=True):
    partition: Int32
    error: Int16


class DeletedTopic(Body, frozen=True):
    name: str
    partitions: tuple[Deleted, ...]


class Response(Body, frozen=True):
    error: Int16 = 0
    throttle_ms: Int32 = 0
    topics: tuple[DeletedTopic, ...] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond once the offsets are deleted."""
    request = call.request
    if sum(len(topic.partitions) for topic in request.topics) > PARTITIONS_MAX:
        raise CorgiError("invalid-argument", f"a request names at most {PARTITIONS_MAX} partitions")
    refused = call.refusal(Operation.DELETE, Kind.GROUP, request.group)
    if refused:
        return Response(refused)
    units = {}
    codes: dict[tuple[str, int], Code] = {}
    for topic in request.topics:
        refused = call.refusal(Operation.READ, Kind.TOPIC, topic.name)
        for place in topic.partitions:
            found = call.context.topic_with(topic.name, place.partition)
            if refused or found is None:
                codes[topic.name, place.partition] = refused or Code.UNKNOWN_TOPIC_OR_PARTITION
            else:
                units[topic.name, place.partition] = (found.topic, place.partition, 0)
    who = Committer(request.group, "", "", -1)
    errors = await call.context.services.classic_commits.forget(call.session, who, list(units.values()), PATIENCE_S)
    for error in errors:
        if group_code_of(error) in _OF_THE_GROUP:
            return Response(group_code_of(error), 0, ())
    codes.update(zip(units, map(_code, errors), strict=True))
    topics = []
    for topic in request.topics:
        partitions = [Deleted(place.partition, codes[topic.name, place.partition]) for place in topic.partitions]
        topics.append(DeletedTopic(topic.name, tuple(partitions)))
    return Response(Code.NONE, 0, tuple(topics))


def _code(error: int) -> Code:
    return Code.GROUP_SUBSCRIBED_TO_TOPIC if error == _UNKNOWN_MEMBER else group_code_of(error)


API = Api(47, "OffsetDelete", (0, 0), NEVER, bodies(Request, NEVER), handle)
