"""OffsetFetch (9), versions 1 to 9: the committed offsets of a group, or from version 8 on of several groups.

The coordinator confirms them through the log. A partition without a commit has offset -1 and no error. From version 7
on a client may require stable offsets: one that a transaction or a transfer may still move gets the retriable
UNSTABLE_OFFSET_COMMIT. For a native group that splits partitions into slices, the lowest slice is reported.
"""

from functools import partial
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.ids import TopicId
from corgi.broker.consumers.classic.commits import Found
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, NullSince, Since, Until
from corgi.broker.kafka.errors import Code, offset_fetch_code_of
from corgi.broker.kafka.results import results_of
from corgi.broker.service.waits import error_number_of

PATIENCE_S = 5.0
_FLEXIBLE = 6
_GROUPS_SINCE = 8
_TRANSIENT = (Code.NOT_COORDINATOR, Code.COORDINATOR_LOAD_IN_PROGRESS)
_NONE = Found(-1, -1, "", unstable=False)


class Topic(Body, frozen=True):
    name: str
    partitions: tuple[Int32, ...]


class Group(Body, frozen=True):
    group: str = ""
    member: Annotated[str | None, Since(9)] = None
    member_epoch: Annotated[Int32, Since(9)] = -1
    topics: tuple[Topic, ...] | None = None


class Request(Body, frozen=True):
    group: Annotated[str, Until(7)] = ""
    topics: Annotated[tuple[Topic, ...] | None, Until(7), NullSince(2)] = None
    groups: Annotated[tuple[Group, ...], Since(8)] = ()
    stable: Annotated[bool, Since(7)] = False


class PartitionOffset(Body, frozen=True):
    partition: Int32
    offset: Int64
    leader_epoch: Annotated[Int32, Since(5)]
    metadata: str | None
    error: Int16


class TopicOffsets(Body, frozen=True):
    name: str
    partitions: tuple[PartitionOffset, ...]


class GroupOffsets(Body, frozen=True):
    group: str
    topics: tuple[TopicOffsets, ...]
    error: Int16


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(3)] = 0
    topics: Annotated[tuple[TopicOffsets, ...], Until(7)] = ()
    error: Annotated[Int16, Since(2), Until(7)] = 0
    groups: Annotated[tuple[GroupOffsets, ...], Since(8)] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond once all groups are read."""
    request = call.request
    groups = request.groups if call.version >= _GROUPS_SINCE else (Group(request.group, topics=request.topics),)
    results = await results_of(call, groups, partial(_read, call))
    if call.version >= _GROUPS_SINCE:
        return Response(groups=results)
    [result] = results
    return Response(0, result.topics, result.error)


async def _read(call: Call[Request], group: Group) -> GroupOffsets:
    context = call.context
    refused = call.refusal(Operation.DESCRIBE, Kind.GROUP, group.group)
    if refused:
        return GroupOffsets(group.group, _refused(group, refused), refused)
    units = None
    if group.topics is not None:
        units = [
            (found.topic, partition)
            for topic in group.topics
            if (found := context.topic(topic.name)) is not None and call.may(Operation.DESCRIBE, Kind.TOPIC, topic.name)
            for partition in topic.partitions
            if 0 <= partition < found.partitions
        ]
    commits = context.services.classic_commits
    fetch = commits.fetch(call.session, group.group, units, PATIENCE_S, group.member or "", group.member_epoch)
    fetching = context.node.driver.start(fetch)
    error = await error_number_of(fetching)
    offsets = {} if error else fetching.result()
    code = offset_fetch_code_of(error)
    if group.topics is None:
        topics = _all(call, offsets)
    else:
        topics = [_topic(call, topic, offsets, code) for topic in group.topics]
    return GroupOffsets(group.group, tuple(topics), code)


def _refused(group: Group, code: Code) -> tuple[TopicOffsets, ...]:
    return tuple(
        [
            TopicOffsets(topic.name, tuple([PartitionOffset(at, -1, -1, "", code) for at in topic.partitions]))
            for topic in group.topics or ()
        ]
    )


def _topic(call: Call[Request], wanted: Topic, found: dict[tuple[TopicId, int], Found], code: int) -> TopicOffsets:
    topic = call.context.topic(wanted.name)
    if code in _TRANSIENT and call.request.stable:
        # The group's error makes every client retry, except librdkafka. It only looks up the coordinator, and never
        # reads the partition unless that has this code.
        code = Code.UNSTABLE_OFFSET_COMMIT
    code = call.refusal(Operation.DESCRIBE, Kind.TOPIC, wanted.name) or code
    each = [(at, found.get((topic.topic, at), _NONE) if topic else _NONE) for at in wanted.partitions]
    return TopicOffsets(wanted.name, tuple([_partition(call, at, one, code) for at, one in each]))


def _all(call: Call[Request], found: dict[tuple[TopicId, int], Found]) -> list[TopicOffsets]:
    by_id = call.context.services.router.topics.by_id
    parts: dict[str, list[PartitionOffset]] = {}
    for (topic, partition), one in sorted(found.items()):
        if one.is_committed and topic in by_id and call.may(Operation.DESCRIBE, Kind.TOPIC, by_id[topic].name):
            parts.setdefault(by_id[topic].name, []).append(_partition(call, partition, one, Code.NONE))
    return [TopicOffsets(name, tuple(partitions)) for name, partitions in parts.items()]


def _partition(call: Call[Request], partition: int, found: Found, code: int) -> PartitionOffset:
    if code:
        return PartitionOffset(partition, -1, -1, "", code)
    if found.unstable and call.request.stable:
        return PartitionOffset(partition, -1, -1, "", Code.UNSTABLE_OFFSET_COMMIT)
    return PartitionOffset(partition, found.offset, found.leader_epoch, found.metadata, Code.NONE)


API = Api(9, "OffsetFetch", (1, 9), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
