"""ShareFetch (78), versions 1 and 2: a share group member acknowledges earlier messages and acquires new ones.

Only the acquired messages are sent, cut out of their batches, so that a batch is not sent to many members.
"""

from collections.abc import Sequence
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32, Int64, Since, Uuid
from corgi.broker.kafka.errors import Code, share_code_of
from corgi.broker.kafka.share import (
    AcknowledgedTopic,
    Leader,
    Node,
    by_topic,
    codes_of,
    leader_of,
    nodes_of,
    requested_partitions,
)
from corgi.broker.queues.shares.sessions import SharePart, ShareRequest
from corgi.core.delivery.limits import POLL_BYTES_MAX

WAIT_MS_MAX = 60_000
RECORDS_MAX = 10_000


class Forgotten(Body, frozen=True):
    topic_id: Uuid
    partitions: tuple[Int32, ...]


class Request(Body, frozen=True):
    group: str | None
    member: str | None
    epoch: Int32
    wait_ms: Int32
    bytes_min: Int32
    bytes_max: Int32
    records_max: Int32
    batch: Int32
    mode: Annotated[Int8, Since(2)] = 0
    renew: Annotated[bool, Since(2)] = False
    topics: tuple[AcknowledgedTopic, ...] = ()
    forgotten: tuple[Forgotten, ...] = ()


class Acquired(Body, frozen=True):
    first: Int64
    last: Int64
    deliveries: Int16


class Partition(Body, frozen=True):
    partition: Int32
    error: Int16 = 0
    message: str | None = None
    ack_error: Int16 = 0
    ack_message: str | None = None
    leader: Leader = Leader()
    records: bytes = b""
    acquired: tuple[Acquired, ...] = ()


class Topic(Body, frozen=True):
    topic_id: Uuid
    partitions: tuple[Partition, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32 = 0
    error: Int16 = 0
    message: str | None = None
    lock_ms: Int32 = 0
    topics: tuple[Topic, ...] = ()
    nodes: tuple[Node, ...] = ()


def handle(call: Call[Request]) -> None:
    """Respond once there are messages, or the client's maximum wait is over."""
    said, context = call.request, call.context
    group, member = said.group or "", said.member or ""
    refused = call.refusal(Operation.READ, Kind.GROUP, group)
    if refused:
        call.answer(Response(error=refused))
        return
    parts, missing = requested_partitions(call, group, said.topics)
    acknowledged = {(topic.topic_id, one.partition) for topic in said.topics for one in topic.partitions if one.answers}

    def done(results: Sequence[SharePart]) -> None:
        topics: dict[bytes, list[Partition]] = {}
        for uuid, some in by_topic(call, results).items():
            topics[uuid] = [_partition(call, part) for part in some]
        for (uuid, partition), code in missing.items():
            ack_error = code if (uuid, partition) in acknowledged else Code.NONE
            topics.setdefault(uuid, []).append(Partition(partition, code, None, ack_error))
        leaders = [part.leader for some in topics.values() for part in some if part.leader.node >= 0]
        answered = tuple([Topic(uuid, tuple(some)) for uuid, some in topics.items()])
        lock_ms = int(context.services.shares.settings(group).lock_s * 1000)
        call.answer(Response(0, 0, None, lock_ms, answered, nodes_of(call, leaders)))

    forgotten = [
        (topic.topic, partition)
        for one in said.forgotten
        if (topic := context.topic_of(one.topic_id)) is not None
        for partition in one.partitions
    ]
    request = ShareRequest(
        group, member, said.epoch, parts, forgotten, said.epoch >= 0 and not said.renew,
        min(max(said.records_max, 1), RECORDS_MAX), min(max(said.bytes_max, 1), POLL_BYTES_MAX),
        min(max(said.wait_ms, 0), WAIT_MS_MAX) / 1000, call.client_id,
    )  # fmt: skip
    try:
        context.services.shares.exchange(call.session, request, done)
    except CorgiError as error:
        call.answer(Response(error=share_code_of(error.kind.number), message=error.message))


def _partition(call: Call[Request], part: SharePart) -> Partition:
    error, ack_error = codes_of(part)
    return Partition(
        part.partition, error, part.text or None if error else None, ack_error, None,
        leader_of(call, part.topic, part.partition, error or ack_error), b"".join(part.buffers),
        tuple([Acquired(*one) for one in part.acquired]),
    )  # fmt: skip


def _cost(request: Request) -> int:
    return min(max(0, request.bytes_max), POLL_BYTES_MAX)


API = Api(78, "ShareFetch", (1, 2), 0, bodies(Request, 0), handle, cost=_cost)
