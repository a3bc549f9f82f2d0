"""DescribeShareGroupOffsets (90), versions 0 and 1: a share group's start offsets and lag."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated

from corgi.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.broker.consumers.share_offsets import SharePosition
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import Body, Int16, Int32, Int64, Since, Uuid
from corgi.kafka.errors import Code, share_group_code_of
from corgi.kafka.results import ResultCollector, too_many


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


def handle(call: Call[Request]) -> None:
    """Respond once the offsets are confirmed through the log."""
    groups = call.request.groups
    collector: ResultCollector[Group] = ResultCollector(
        len(groups), lambda results: call.answer(Response(0, tuple(results)))
    )
    excess = too_many(sum(1 + sum(len(topic.partitions) for topic in group.topics or ()) for group in groups))
    for place, group in enumerate(groups):
        if excess is not None:
            collector.set(place, Group(group.group, (), Code.POLICY_VIOLATION, excess.message))
        else:
            _describe(call, group, lambda results, place=place: collector.set(place, results))  # type: ignore[misc]
    collector.started()


def _describe(call: Call[Request], asked: RequestGroup, done: Callable[[Group], None]) -> None:
    context = call.context
    refused = call.refusal(Operation.DESCRIBE, Kind.GROUP, asked.group)
    if refused:
        done(Group(asked.group, (), refused))
        return
    places: list[tuple[TopicId, int]] | None = None
    missing: list[Topic] = []
    if asked.topics is not None:
        places = []
        for topic in asked.topics:
            found = context.topic(topic.name)
            no = call.refusal(Operation.DESCRIBE, Kind.TOPIC, topic.name)
            if found is None or no:
                code = no or Code.UNKNOWN_TOPIC_OR_PARTITION
                missing.append(
                    Topic(topic.name, bytes(16), tuple([Partition(i, error=code) for i in topic.partitions]))
                )
            else:
                places += [(TopicId(found.topic), partition) for partition in topic.partitions]

    def on_result(error: int, reached: Sequence[SharePosition]) -> None:
        if error:
            done(Group(asked.group, (), share_group_code_of(error)))
            return
        by_topic: dict[TopicId, list[Partition]] = {}
        for one in reached:
            by_topic.setdefault(one.topic, []).append(Partition(one.partition, one.start, one.epoch, one.lag))
        by_id = context.services.router.topics.by_id
        topics = [
            Topic(by_id[topic].name, context.uuid_of(topic), tuple(partitions))
            for topic, partitions in by_topic.items()
            if topic in by_id and call.may(Operation.DESCRIBE, Kind.TOPIC, by_id[topic].name)
        ]
        done(Group(asked.group, (*topics, *missing)))

    try:
        context.services.share_offsets.describe(call.session, asked.group, places, on_result)
    except CorgiError as error:
        done(Group(asked.group, (), share_group_code_of(error.kind.number), error.message))


API = Api(90, "DescribeShareGroupOffsets", (0, 1), 0, bodies(Request, 0), handle)
