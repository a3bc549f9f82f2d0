"""ShareGroupHeartbeat (76), version 1: membership and assignment in share groups."""

from corgi.base.auth.access import Kind, Operation
from corgi.broker.consumers.share_groups import DEFAULT_INTERVAL_MS, ShareHeartbeat, ShareHeartbeatResult
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Uuid
from corgi.broker.kafka.errors import share_group_code_of
from corgi.broker.service.waits import result_or


class Request(Body, frozen=True):
    group: str
    member: str
    epoch: Int32
    rack: str | None
    topics: tuple[str, ...] | None


class Assigned(Body, frozen=True):
    topic_id: Uuid
    partitions: tuple[Int32, ...]


class Assignment(Body, frozen=True):
    topics: tuple[Assigned, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32 = 0
    error: Int16 = 0
    message: str | None = None
    member: str | None = None
    epoch: Int32 = 0
    interval_ms: Int32 = DEFAULT_INTERVAL_MS
    assignment: Assignment | None = None


async def handle(call: Call[Request]) -> Response:
    request = call.request
    refused = call.refusal(Operation.READ, Kind.GROUP, request.group)
    for topic in request.topics or ():
        refused = refused or call.refusal(Operation.DESCRIBE, Kind.TOPIC, topic)
    if refused:
        return Response(error=refused)
    heartbeat = ShareHeartbeat(request.member, request.epoch, request.topics, call.client_id, call.host)
    answered = call.context.services.share_groups.heartbeat(call.session, request.group, heartbeat)
    result = await result_or(answered, lambda error: ShareHeartbeatResult(error.kind.number, error.message))
    assignment = None
    if result.assignment is not None:
        topics = [Assigned(call.context.uuid_of(topic), tuple(range(count))) for topic, count in result.assignment]
        assignment = Assignment(tuple(topics))
    code = share_group_code_of(result.error)
    return Response(0, code, result.text or None, request.member, result.epoch, result.interval_ms, assignment)


API = Api(76, "ShareGroupHeartbeat", (1, 1), 0, bodies(Request, 0), handle)
