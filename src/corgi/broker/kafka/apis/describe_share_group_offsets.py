"""DescribeShareGroupOffsets (90), versions 0 and 1: a share group's start offsets and lag."""

from functools import partial
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Since, Uuid
from corgi.broker.kafka.errors import Code, share_group_code_of
from corgi.broker.kafka.results import results_of, too_many


class RequestTopic(Body, frozen=True):
    name: str
    partitions: tuple[Int32, ...]


class RequestGroup(Body, frozen=True):
    group: str
    topics: tuple[RequestTopic, ...] | None


class Request(Body, frozen=True):
    groups: tuple[RequestGroup, ...]


class Partition(Body, frozen=True):
    partition: Int32
    start: Int64 = -1
    epoch: Int32 = -1
    lag: Annotated[Int64, Since(1)] = -1
    error: Int16 = 0
    message: str | None = None


class Topic(Body, frozen=True):
    name: str
    topic_id: Uuid
    partitions: tuple[Partition, ...]


class Group(Body, frozen=True):
    group: str
    topics: tuple[Topic, ...] = ()
    error: Int16 = 0
    message: str | None = None


class Response(Body, frozen=True):
    throttle_ms: Int32
    groups: tuple[Group, ...]


async def handle(call: Call[Request]) -> Response:
    """Respond once the offsets are confirmed through the log."""
    groups = call.request.groups
    excess = too_many(sum(1 + sum(len(topic.partitions) for topic in group.topics or ()) for group in groups))
    if excess is not None:
        return Response(0, tuple([Group(group.group, (), Code.POLICY_VIOLATION, excess.message) for group in groups]))
    return Response(0, await results_of(call, groups, partial(_describe, call), _failed))


def _failed(asked: RequestGroup, error: CorgiError) -> Group:
    return Group(asked.group, (), share_group_code_of(error.kind.number), error.message)


async def _describe(call: Call[Request], asked: RequestGroup) -> Group:
    context = call.context
    refused = call.refusal(Operation.DESCRIBE, Kind.GROUP, asked.group)
    if refused:
        return Group(asked.group, (), refused)
    places: list[tuple[TopicId, int]] | None = None
    missing: list[Topic] = []
    if asked.topics is not None:
        places = []
        for topic in asked.topics:
            found = context.topic(topic.name)
            refused = call.refusal(Operation.DESCRIBE, Kind.TOPIC, topic.name)
            if found is None or refused:
                code = refused or Code.UNKNOWN_TOPIC_OR_PARTITION
                missing.append(
                    Topic(topic.name, bytes(16), tuple([Partition(i, error=code) for i in topic.partitions]))
                )
            else:
                places += [(TopicId(found.topic), number) for number in topic.partitions]
    by_topic: dict[TopicId, list[Partition]] = {}
    for position in await context.services.share_offsets.describe(call.session, asked.group, places):
        partition = Partition(position.partition, position.start, position.epoch, position.lag)
        by_topic.setdefault(position.topic, []).append(partition)
    by_id = context.services.router.topics.by_id
    topics = [
        Topic(by_id[topic].name, context.uuid_of(topic), tuple(partitions))
        for topic, partitions in by_topic.items()
        if topic in by_id and call.may(Operation.DESCRIBE, Kind.TOPIC, by_id[topic].name)
    ]
    return Group(asked.group, (*topics, *missing))


API = Api(90, "DescribeShareGroupOffsets", (0, 1), 0, bodies(Request, 0), handle)
