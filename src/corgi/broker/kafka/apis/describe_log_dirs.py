"""DescribeLogDirs (35), versions 1 to 5: one directory per node, with the size of each partition.

A size is the total of the batches in the partition's index on this node. The lag is always 0, because a node reports
only its applied state.
"""

from typing import Annotated

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Since
from corgi.broker.kafka.errors import Code
from corgi.broker.service.host import log_in
from corgi.core.state.metadata.topics import Topic as TopicState

PARTITIONS_MAX = 10_000  # if the request lists partitions; a request for all topics has no limit
_FLEXIBLE = 2


class Wanted(Body, frozen=True):
    name: str
    partitions: tuple[Int32, ...]


class Request(Body, frozen=True):
    topics: tuple[Wanted, ...] | None


class Partition(Body, frozen=True):
    partition: Int32
    size_bytes: Int64
    lag: Int64 = 0
    future: bool = False


class Topic(Body, frozen=True):
    name: str
    partitions: tuple[Partition, ...]


class Folder(Body, frozen=True):
    error: Int16
    path: str
    topics: tuple[Topic, ...]
    total_bytes: Annotated[Int64, Since(4)] = -1
    usable_bytes: Annotated[Int64, Since(4)] = -1
    cordoned: Annotated[bool, Since(5)] = False


class Response(Body, frozen=True):
    throttle_ms: Int32
    error: Annotated[Int16, Since(3)] = 0
    folders: tuple[Folder, ...] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond once every partition has been measured."""
    context = call.context
    wanted = call.request.topics
    refused = call.refusal(Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME)
    if refused:
        return Response(0, refused)
    found: list[tuple[TopicState, range | tuple[int, ...]]]
    if wanted is None:
        found = [(topic, range(topic.partitions)) for topic in context.services.router.topics.by_name.values()]
    else:
        if sum(len(topic.partitions) for topic in wanted) > PARTITIONS_MAX:
            return Response(0, Code.POLICY_VIOLATION)
        found = [(topic, one.partitions) for one in wanted if (topic := context.topic(one.name)) is not None]
    results: list[Topic] = []

    def add(entry: tuple[TopicState, range | tuple[int, ...]]) -> int:
        topic, partitions = entry
        results.append(_describe(call, topic, partitions))
        return len(partitions)

    await call.for_each(found, add)
    return Response(0, Code.NONE, (Folder(Code.NONE, f"corgi-{context.node.options.node}", tuple(results)),))


def _describe(call: Call[Request], topic: TopicState, partitions: range | tuple[int, ...]) -> Topic:
    groups = call.context.node.groups
    found = []
    for partition in partitions:
        if 0 <= partition < topic.partitions:
            log = log_in(groups[topic.group_of(partition)], topic.topic, partition)
            if log is not None:
                found.append(Partition(partition, log.bytes))
    return Topic(topic.name, tuple(found))


API = Api(35, "DescribeLogDirs", (1, 5), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
