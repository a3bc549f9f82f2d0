"""DescribeProducers (61), version 0 (KIP-664): a partition's known producers and their open transactions.

The state is confirmed through the log, so every replica gives the same answer. A producer's timestamp is the log time
of its last batch.
"""

from collections.abc import Callable
from itertools import islice

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Int64
from corgi.broker.kafka.errors import Code, reading_code_of
from corgi.broker.kafka.transactional import TopicPartitions, known
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.partitions.producers import SEQUENCE_MASK

CONFIRM_S = 10.0
PARTITIONS_MAX = 10_000
PRODUCERS_MAX = 10_000  # in one response
_FLEXIBLE = 0


class Request(Body, frozen=True):
    topics: tuple[TopicPartitions, ...]


class Producer(Body, frozen=True):
    producer_id: Int64
    producer_epoch: Int32
    last_sequence: Int32
    last_timestamp: Int64
    coordinator_epoch: Int32
    transaction_start: Int64


class Answer(Body, frozen=True):
    partition: Int32
    error: Int16
    message: str | None = None
    producers: tuple[Producer, ...] = ()


class Answers(Body, frozen=True):
    name: str
    partitions: tuple[Answer, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32
    topics: tuple[Answers, ...]


async def handle(call: Call[Request]) -> Response:
    """Respond after a barrier in the Paxos groups of the partitions."""
    topics = call.request.topics
    if sum(len(topic.partitions) for topic in topics) > PARTITIONS_MAX:
        raise CorgiError("invalid-argument", f"a request names at most {PARTITIONS_MAX} partitions")
    places = call.context.services.router
    groups: dict[GroupId, None] = {}
    for _, partition, topic in known(call.context, topics):
        if topic is not None:
            groups[places.topics.by_id[topic].group_of(partition)] = None
    errors = await call.context.services.barriers.passed(call.session, groups, CONFIRM_S)
    left = [PRODUCERS_MAX]
    answers = [
        Answers(topic.name, tuple([_describe(call, place, errors, left) for place in known(call.context, (topic,))]))
        for topic in topics
    ]
    return Response(0, tuple(answers))


def _describe(
    call: Call[Request], place: tuple[str, int, TopicId | None], errors: dict[GroupId, int], left: list[int]
) -> Answer:
    name, partition, topic = place
    refused = call.refusal(Operation.READ, Kind.TOPIC, name)
    if refused:
        return Answer(partition, refused)
    if topic is None:
        return Answer(partition, Code.UNKNOWN_TOPIC_OR_PARTITION)
    try:
        group, log = call.context.services.router.to_read(topic, partition)
    except CorgiError as error:
        return Answer(partition, reading_code_of(error.kind.number), error.message)
    if group in errors:
        return Answer(partition, reading_code_of(errors[group]))
    found = call.context.node.groups[group]
    producers = tuple(islice(_producers(log, found.machine.date_of), left[0])) if found.is_serving else ()
    left[0] -= len(producers)
    return Answer(partition, Code.NONE, None, producers)


def _producers(log: PartitionLog, date_of: Callable[[int], int]) -> list[Producer]:
    begun = log.transactions.open if log.transactions is not None else {}
    return [
        Producer(
            producer_id,
            one.epoch,
            (one.next_sequence - 1) & SEQUENCE_MASK if len(one.window) else -1,
            date_of(one.log_time_ms),
            -1,
            begun.get(producer_id, -1),
        )
        for producer_id, one in log.producers.items()
    ]


API = Api(61, "DescribeProducers", (0, 0), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
