"""CreatePartitions (37), versions 0 to 3: adds partitions to topics, with a result for each topic.

A count that is not above the current one gets INVALID_PARTITIONS. A replica assignment is validated but has no effect,
because a partition is hosted wherever its Paxos group is.
"""

from functools import partial

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.limits import PARTITIONS_MAX
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int16, Int32
from corgi.broker.kafka.errors import Code, code_of
from corgi.broker.kafka.results import confirm_topics, failure_of, repeated, results_of, timeout_of, too_many
from corgi.core.state.metadata.settings import check_copy_change
from corgi.wire.messages import AlterTopic

_FLEXIBLE = 2


class Assignment(Body, frozen=True):
    nodes: tuple[Int32, ...]


class Wanted(Body, frozen=True):
    name: str
    count: Int32
    assignments: tuple[Assignment, ...] | None = None


class Request(Body, frozen=True):
    topics: tuple[Wanted, ...]
    timeout_ms: Int32
    validate_only: bool


class Result(Body, frozen=True):
    name: str
    error: Int16 = 0
    message: str | None = None


class Response(Body, frozen=True):
    throttle_ms: Int32
    results: tuple[Result, ...]


async def handle(call: Call[Request]) -> Response:
    """Respond once the new partitions accept writes."""
    topics = call.request.topics
    if (excess := too_many(len(topics))) is not None:
        return Response(0, tuple([Result(topic.name, Code.POLICY_VIOLATION, excess.message) for topic in topics]))
    unconfirmed = await confirm_topics(call)
    twice = repeated([topic.name for topic in topics])
    return Response(0, await results_of(call, topics, partial(_grow, call, twice, unconfirmed)))


async def _grow(call: Call[Request], twice: set[object], unconfirmed: int, topic: Wanted) -> Result:
    if topic.name in twice:
        return Result(topic.name, Code.INVALID_REQUEST, "the request names this topic twice")
    if unconfirmed:
        return Result(topic.name, code_of(unconfirmed), "the topics could not be confirmed")
    code, why = _validate(call, topic)
    if not code:
        code, why = await _check_messages(call, topic)
    if code or call.request.validate_only:
        return Result(topic.name, code, why)
    reply = await call.reply_to(AlterTopic(topic.name, topic.count, timeout_ms=timeout_of(call.request.timeout_ms)))
    code, why = failure_of(reply)
    return Result(topic.name, code, why or None)


async def _check_messages(call: Call[Request], topic: Wanted) -> tuple[Code, str | None]:
    """Refuse a compacted or colocated topic with messages, also if the request only validates."""
    found, administration = call.context.topic(topic.name), call.context.services.administration
    assert found is not None, "it was just validated"
    timeout_s = timeout_of(call.request.timeout_ms) / 1000
    try:
        await administration.check_growth(found, found.settings, topic.count, timeout_s)
    except CorgiError as error:
        return Code.POLICY_VIOLATION if error.code == "invalid-argument" else code_of(error.kind.number), error.message
    return Code.NONE, None


def _validate(call: Call[Request], topic: Wanted) -> tuple[Code, str | None]:
    refused = call.refusal(Operation.ALTER, Kind.TOPIC, topic.name)
    if refused:
        return refused, f"you may not alter the topic {topic.name!r}"
    found = call.context.topic(topic.name)
    if found is None:
        return Code.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {topic.name!r}"
    if not found.partitions < topic.count <= PARTITIONS_MAX:
        text = f"{topic.name!r} has {found.partitions} partitions and may have {PARTITIONS_MAX}, not {topic.count}"
        return Code.INVALID_PARTITIONS, text
    try:
        check_copy_change(topic.name, found.config, {}, grows=True)
    except CorgiError as error:
        return Code.POLICY_VIOLATION, error.message
    if topic.assignments is not None:
        members = set(call.context.node.options.members)
        if len(topic.assignments) != topic.count - found.partitions:
            return Code.INVALID_REPLICA_ASSIGNMENT, "each new partition needs exactly one assignment"
        for one in topic.assignments:
            if not one.nodes or len(set(one.nodes)) < len(one.nodes) or not set(one.nodes) <= members:
                return Code.INVALID_REPLICA_ASSIGNMENT, "an assignment names no nodes, unknown ones, or one twice"
    return Code.NONE, None


API = Api(37, "CreatePartitions", (0, 3), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
