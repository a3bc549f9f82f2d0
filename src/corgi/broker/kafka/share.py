"""The common parts of ShareFetch and ShareAcknowledge: acknowledgement ranges, leader hints and error codes."""

from collections.abc import Iterable, Sequence

from corgi.base.auth.access import Kind, Operation
from corgi.base.ids import GroupId, NodeId, TopicId
from corgi.base.topics.part_names import dead_topic
from corgi.broker.kafka.api import AnyCall
from corgi.broker.kafka.codec import Body, Int8, Int32, Int64, Uuid
from corgi.broker.kafka.errors import Code, share_code_of
from corgi.broker.queues.shares.sessions import Acknowledgements, RequestedPartition, SharePart

PARTITIONS_MAX = 10_000


class Range(Body, frozen=True):
    first: Int64
    last: Int64
    kinds: tuple[Int8, ...]


class AcknowledgedPartition(Body, frozen=True):
    partition: Int32
    answers: tuple[Range, ...]


class AcknowledgedTopic(Body, frozen=True):
    topic_id: Uuid
    partitions: tuple[AcknowledgedPartition, ...]


class Leader(Body, frozen=True):
    node: Int32 = -1
    epoch: Int32 = -1


class Node(Body, frozen=True):
    node: Int32
    host: str
    port: Int32
    rack: str | None = None


def requested_partitions(
    call: AnyCall, group: str, topics: Iterable[AcknowledgedTopic]
) -> tuple[list[RequestedPartition], dict[tuple[bytes, int], Code]]:
    """Return the requested partitions that the member may read, and an error code for each of the others."""
    caller = call.session.caller
    parts: list[RequestedPartition] = []
    refused: dict[tuple[bytes, int], Code] = {}
    for asked in topics:
        topic = call.context.topic_of(asked.topic_id)
        no = Code.UNKNOWN_TOPIC_ID if topic is None else call.refusal(Operation.READ, Kind.TOPIC, topic.name)
        if topic is not None and not no and not caller.unchecked:  # the broker may create the dead-letter topic
            name = dead_topic(topic.name, group)
            call.context.authority.letters.learn(name, group)
            admitted = caller.permits_letter_topic(call.api.name, name)
            no = Code.NONE if admitted else Code.TOPIC_AUTHORIZATION_FAILED
        for one in asked.partitions:
            if no or topic is None or not 0 <= one.partition < topic.partitions:
                refused[asked.topic_id, one.partition] = no or Code.UNKNOWN_TOPIC_OR_PARTITION
                continue
            answers = [Acknowledgements(each.first, each.last, each.kinds) for each in one.answers]
            parts.append(RequestedPartition(TopicId(topic.topic), one.partition, answers))
    return parts, refused


def leader_of(call: AnyCall, topic: TopicId, partition: int, error: int) -> Leader:
    """Return the current leader if ``error`` says that the client used the wrong node."""
    if error != Code.NOT_LEADER_OR_FOLLOWER:
        return Leader()
    context = call.context
    found = context.services.router.topics.by_id.get(topic)
    if found is None:
        return Leader()
    lead = context.lead(GroupId(found.group_of(partition)), context.alive())
    return Leader(lead.leader, lead.epoch)


def nodes_of(call: AnyCall, leaders: Iterable[Leader]) -> tuple[Node, ...]:
    """Return the addresses of these leaders."""
    brokers = call.context.brokers(call.session.listener)
    nodes = [NodeId(node) for node in sorted({leader.node for leader in leaders})]
    return tuple([Node(node, *brokers[node]) for node in nodes if node in brokers])


def codes_of(part: SharePart) -> tuple[int, int]:
    """Return the error codes of the fetch and of the acknowledgements."""
    return share_code_of(part.error), share_code_of(part.ack_error)


def by_topic(call: AnyCall, parts: Sequence[SharePart]) -> dict[bytes, list[SharePart]]:
    found: dict[bytes, list[SharePart]] = {}
    for part in parts:
        found.setdefault(call.context.uuid_of(part.topic), []).append(part)
    return found
