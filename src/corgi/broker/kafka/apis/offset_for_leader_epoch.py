"""OffsetForLeaderEpoch (23), versions 2 to 4: the end offset of a leader epoch (KIP-101, KIP-320).

A consumer that moves to another leader asks for the epoch of its last record, and takes an end before its position as
data loss. So the answer is confirmed through the log first: a lagging node must not report its own end. An epoch whose
records are all deleted ends at the current log start. An epoch that this node does not know yet gets
UNKNOWN_LEADER_EPOCH.

A client with an outdated current epoch is still answered, because a confirmed answer is right under any leader. During
a failover, clients are sent to the successor before it has its own epoch, and franz-go waits a second after an error
here. The client's next fetch reports the new epoch.
"""

from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, LeaderEpoch
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64, Since
from corgi.broker.kafka.errors import Code, reading_code_of
from corgi.core.state.partitions.index import PartitionLog

CONFIRM_S = 10.0
PARTITIONS_MAX = 10_000
_FLEXIBLE = 4


class RequestPartition(Body, frozen=True):
    partition: Int32
    current_epoch: Int32 = -1
    epoch: Int32 = -1


class Topic(Body, frozen=True):
    name: str
    partitions: tuple[RequestPartition, ...]


class Request(Body, frozen=True):
    replica: Annotated[Int32, Since(3)] = -2
    topics: tuple[Topic, ...] = ()


class Answer(Body, frozen=True):
    error: Int16
    partition: Int32
    epoch: Int32 = -1
    end: Int64 = -1


class Answers(Body, frozen=True):
    name: str
    partitions: tuple[Answer, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32 = 0
    topics: tuple[Answers, ...] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond after a barrier in the Paxos groups of the partitions."""
    topics = call.request.topics
    if sum(len(topic.partitions) for topic in topics) > PARTITIONS_MAX:
        raise CorgiError("invalid-argument", f"a request names at most {PARTITIONS_MAX} partitions")
    groups: dict[GroupId, None] = {}
    for topic in topics:
        for place in topic.partitions:
            found = call.context.topic_with(topic.name, place.partition)
            if found is not None:
                groups[found.group_of(place.partition)] = None
    errors = await call.context.services.barriers.passed(call.session, groups, CONFIRM_S)
    results = [
        Answers(topic.name, tuple([_result(call, topic.name, place, errors) for place in topic.partitions]))
        for topic in topics
    ]
    return Response(0, tuple(results))


def _result(call: Call[Request], name: str, place: RequestPartition, errors: dict[GroupId, int]) -> Answer:
    context = call.context
    refused = call.refusal(Operation.DESCRIBE, Kind.TOPIC, name)
    if refused:
        return Answer(refused, place.partition)
    topic = context.topic_with(name, place.partition)
    if topic is None:
        return Answer(Code.UNKNOWN_TOPIC_OR_PARTITION, place.partition)
    try:
        group, log = context.services.router.to_read(topic.topic, place.partition)
    except CorgiError as error:
        return Answer(reading_code_of(error.kind.number), place.partition)
    if group in errors:
        return Answer(reading_code_of(errors[group]), place.partition)
    if max(place.epoch, place.current_epoch) > context.node.groups[group].epoch:
        return Answer(Code.UNKNOWN_LEADER_EPOCH, place.partition)
    return Answer(Code.NONE, place.partition, *_end(log, place.epoch))


def _end(log: PartitionLog, epoch: int) -> tuple[int, int]:
    """Return the largest epoch with records that is not above the requested one, and its end offset."""
    if epoch < 0:
        return -1, -1
    found, end = log.epoch_end(LeaderEpoch(epoch))
    return (found, end) if found >= 0 else (epoch, log.start)


API = Api(23, "OffsetForLeaderEpoch", (2, 4), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
