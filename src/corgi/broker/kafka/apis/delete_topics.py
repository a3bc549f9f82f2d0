"""DeleteTopics (20), versions 1 to 6: deletes topics with their data, by name or, from version 6 on, by id."""

from functools import partial
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import NO_UUID, Body, Int16, Int32, NullSince, Since, Until, Uuid
from corgi.broker.kafka.errors import Code, code_of
from corgi.broker.kafka.results import confirm_topics, failure_of, repeated, results_of, timeout_of, too_many
from corgi.wire.messages import DeleteTopic

_FLEXIBLE = 4


class Wanted(Body, frozen=True):
    name: str | None = None
    topic_id: Uuid = NO_UUID


class Request(Body, frozen=True):
    topics: Annotated[tuple[Wanted, ...], Since(6)] = ()
    names: Annotated[tuple[str, ...], Until(5)] = ()
    timeout_ms: Int32 = 0


class Result(Body, frozen=True):
    name: Annotated[str | None, NullSince(6)] = None
    topic_id: Annotated[Uuid, Since(6)] = NO_UUID
    error: Int16 = 0
    message: Annotated[str | None, Since(5)] = None


class Response(Body, frozen=True):
    throttle_ms: Int32
    results: tuple[Result, ...]


async def handle(call: Call[Request]) -> Response:
    """Respond once the topics are deleted everywhere."""
    topics = call.request.topics or tuple([Wanted(name) for name in call.request.names])
    if (excess := too_many(len(topics))) is not None:
        results = [Result(topic.name, topic.topic_id, Code.POLICY_VIOLATION, excess.message) for topic in topics]
        return Response(0, tuple(results))
    unconfirmed = 0
    if any(topic.topic_id != NO_UUID and call.context.topic_of(topic.topic_id) is None for topic in topics):
        unconfirmed = await confirm_topics(call)
    twice = repeated([topic.name if topic.topic_id == NO_UUID else topic.topic_id for topic in topics])
    return Response(0, await results_of(call, topics, partial(_find_and_delete, call, twice, unconfirmed)))


async def _find_and_delete(call: Call[Request], twice: set[object], unconfirmed: int, wanted: Wanted) -> Result:
    name = wanted.name
    uuid = wanted.topic_id
    if (name is None) == (uuid == NO_UUID) or (name or uuid) in twice:
        return Result(name, uuid, Code.INVALID_REQUEST, "name each topic once, by name or by id")
    if name is not None:
        topic = call.context.topic(name)
        return await _delete(call, name, NO_UUID if topic is None else call.context.uuid_of(topic.topic))
    topic = call.context.topic_of(uuid)
    if topic is None and unconfirmed:
        return Result(None, uuid, code_of(unconfirmed), "the topics could not be confirmed")
    if topic is None:
        return Result(None, uuid, Code.UNKNOWN_TOPIC_ID, "no topic has this id")
    if call.refusal(Operation.DESCRIBE, Kind.TOPIC, topic.name):
        return Result(None, uuid, Code.TOPIC_AUTHORIZATION_FAILED, "you may not describe this topic")
    return await _delete(call, topic.name, uuid)


async def _delete(call: Call[Request], name: str, uuid: bytes) -> Result:
    refused = call.refusal(Operation.DELETE, Kind.TOPIC, name)
    if refused:
        seen = call.may(Operation.DESCRIBE, Kind.TOPIC, name)
        return Result(name, uuid if seen else NO_UUID, refused, f"you may not delete the topic {name!r}")
    code, why = failure_of(await call.reply_to(DeleteTopic(name, timeout_of(call.request.timeout_ms))))
    return Result(name, uuid, code, why or None)


API = Api(20, "DeleteTopics", (1, 6), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
