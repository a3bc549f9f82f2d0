"""ConsumerGroupHeartbeat (68), versions 0 and 1: membership and assignment in KIP-848 consumer groups.

The members of such a group are members of Corgi's own consumer groups, and partitions move in the same way (ADR 8).
"""

from functools import partial
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.broker.consumers.assignment import ASSIGNORS
from corgi.broker.consumers.consumer_members import INTERVAL_MS, ConsumerHeartbeat, ConsumerHeartbeatResult
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32, Since, Uuid
from corgi.broker.kafka.errors import Code, consumer_group_code_of
from corgi.broker.service.patterns import compile_pattern
from corgi.broker.service.waits import result_or


class TopicPartitions(Body, frozen=True):
    topic_id: Uuid
    partitions: tuple[Int32, ...]


class Request(Body, frozen=True):
    group: str
    member: str
    epoch: Int32
    instance: str | None = None
    rack: str | None = None
    rebalance_ms: Int32 = -1
    topics: tuple[str, ...] | None = None
    pattern: Annotated[str | None, Since(1)] = None
    assignor: str | None = None
    owned: tuple[TopicPartitions, ...] | None = None


class Assignment(Body, frozen=True):
    topics: tuple[TopicPartitions, ...]


class Response(Body, frozen=True):
    throttle_ms: Int32 = 0
    error: Int16 = 0
    message: str | None = None
    member: str | None = None
    epoch: Int32 = 0
    interval_ms: Int32 = INTERVAL_MS
    assignment: Assignment | None = None


async def handle(call: Call[Request]) -> Response:
    request = call.request
    if request.pattern:  # compiling takes milliseconds at worst, so only a few are compiled per iteration
        await call.for_each((), lambda _: None)
    refused = _refusal(call)
    if refused is not None:
        return refused
    owned = None
    if request.owned is not None:
        known = [(call.context.topic_of(topic.topic_id), topic.partitions) for topic in request.owned]
        owned = [(topic.topic, number) for topic, partitions in known if topic is not None for number in partitions]
    heartbeat = ConsumerHeartbeat(
        request.member, request.epoch, request.instance, request.rebalance_ms, request.topics, owned, call.client_id,
        call.host, request.pattern, request.assignor, partial(call.may, Operation.DESCRIBE, Kind.TOPIC),
    )  # fmt: skip
    members = call.context.services.consumer_members
    result = await result_or(members.heartbeat(call.session, request.group, heartbeat, call.reply_to), _failed)
    code = consumer_group_code_of(result.error)
    assignment = None if result.assignment is None else _assignment(call, result)
    return Response(0, code, result.text or None, result.member or None, result.epoch, result.interval_ms, assignment)


def _failed(error: CorgiError) -> ConsumerHeartbeatResult:
    return ConsumerHeartbeatResult(error.kind.number, error.message)


def _refusal(call: Call[Request]) -> Response | None:
    request = call.request
    code = call.refusal(Operation.READ, Kind.GROUP, request.group)
    for topic in request.topics or ():
        code = code or call.refusal(Operation.DESCRIBE, Kind.TOPIC, topic)
    if code:
        return Response(error=code)
    if request.pattern:
        try:
            compile_pattern(request.pattern)
        except CorgiError as error:
            return Response(error=Code.INVALID_REGULAR_EXPRESSION, message=error.message)
    if request.assignor and request.assignor not in ASSIGNORS:
        text = f"unknown assignor {request.assignor[:100]!r}; use {' or '.join(ASSIGNORS)}"
        return Response(error=Code.UNSUPPORTED_ASSIGNOR, message=text)
    return None


def _assignment(call: Call[Request], result: ConsumerHeartbeatResult) -> Assignment:
    by_topic: dict[bytes, list[int]] = {}
    for topic, partition, _ in result.assignment or ():
        by_topic.setdefault(call.context.uuid_of(topic), []).append(partition)
    return Assignment(tuple([TopicPartitions(topic, tuple(partitions)) for topic, partitions in by_topic.items()]))


API = Api(68, "ConsumerGroupHeartbeat", (0, 1), 0, bodies(Request, 0), handle)
