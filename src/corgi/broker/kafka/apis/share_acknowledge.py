"""ShareAcknowledge (79), versions 1 and 2: a share group member acknowledges messages without fetching."""

from collections.abc import Sequence
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Since, Uuid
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


class Request(Body, frozen=True):
    group: str | None
    member: str | None
    epoch: Int32
    renew: Annotated[bool, Since(2)] = False
    topics: tuple[AcknowledgedTopic, ...] = ()


class Partition(Body, frozen=True):
    partition: Int32
    error: Int16 = 0
    message: str | None = None
    leader: Leader = Leader()


class Topic(Body, frozen=True):
    topic_id: Uuid
    partitions: tuple[Partition, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32 = 0
    error: Int16 = 0
    message: str | None = None
    lock_ms: Annotated[Int32, Since(2)] = 0
    topics: tuple[Topic, ...] = ()
    nodes: tuple[Node, ...] = ()


def handle(call: Call[Request]) -> None:
    """Respond once the acknowledgements are in the log."""
    said, context = call.request, call.context
    group = said.group or ""
    refused = call.refusal(Operation.READ, Kind.GROUP, group)
    if said.epoch == 0:  # only ShareFetch opens a session
        refused = refused or Code.INVALID_SHARE_SESSION_EPOCH
    if refused:
        call.answer(Response(error=refused))
        return
    parts, missing = requested_partitions(call, group, said.topics)

    def done(results: Sequence[SharePart]) -> None:
        topics: dict[bytes, list[Partition]] = {}
        for uuid, some in by_topic(call, results).items():
            for part in some:
                error, ack_error = codes_of(part)
                code = ack_error if part.forwarded else ack_error or error
                leader = leader_of(call, part.topic, part.partition, code)
                topics.setdefault(uuid, []).append(Partition(part.partition, code, None, leader))
        for (uuid, partition), refusal in missing.items():
            topics.setdefault(uuid, []).append(Partition(partition, refusal))
        leaders = [part.leader for some in topics.values() for part in some if part.leader.node >= 0]
        answered = tuple([Topic(uuid, tuple(some)) for uuid, some in topics.items()])
        lock_ms = int(context.services.shares.settings(group).lock_s * 1000)
        call.answer(Response(0, 0, None, lock_ms, answered, nodes_of(call, leaders)))

    try:
        request = ShareRequest(group, said.member or "", said.epoch, parts)
        context.services.shares.exchange(call.session, request, done)
    except CorgiError as error:
        call.answer(Response(error=share_code_of(error.kind.number), message=error.message))


API = Api(79, "ShareAcknowledge", (1, 2), 0, bodies(Request, 0), handle)
