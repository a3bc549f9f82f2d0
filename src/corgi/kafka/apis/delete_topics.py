"""DeleteTopics (20), versions 1 to 6: deletes topics with their data, by name or, from version 6 on, by id."""

from __future__ import annotations

from typing import Annotated

from corgi.auth.access import Kind, Operation
from corgi.base.ports import Message
from corgi.kafka.api import Api, Call, bodies
from corgi.kafka.codec import NO_UUID, Body, Int16, Int32, NullSince, Since, Until, Uuid
from corgi.kafka.errors import Code, code_of
from corgi.kafka.results import ResultCollector, failure_of, repeated, timeout_of, too_many, with_topics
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


def handle(call: Call[Request]) -> None:
    """Respond once the topics are deleted everywhere."""
    topics = call.request.topics or tuple([Wanted(name) for name in call.request.names])
    if any(topic.topic_id != NO_UUID and call.context.topic_of(topic.topic_id) is None for topic in topics):
        with_topics(call, lambda error: _delete(call, topics, error))
    else:
        _delete(call, topics, 0)


def _delete(call: Call[Request], topics: tuple[Wanted, ...], unconfirmed: int) -> None:
    collector: ResultCollector[Result] = ResultCollector(len(topics), lambda results: call.answer(Response(0, results)))
    excess = too_many(len(topics))
    twice = repeated([topic.name if topic.topic_id == NO_UUID else topic.topic_id for topic in topics])
    for i, topic in enumerate(topics):
        name, uuid = topic.name, topic.topic_id
        if excess is not None:
            collector.set(i, Result(name, uuid, Code.POLICY_VIOLATION, excess.message))
        elif (name is None) == (uuid == NO_UUID) or (name or uuid) in twice:
            collector.set(i, Result(name, uuid, Code.INVALID_REQUEST, "name each topic once, by name or by id"))
        elif name is None:
            found = call.context.topic_of(uuid)
            if found is not None and call.refusal(Operation.DESCRIBE, Kind.TOPIC, found.name):
                collector.set(i, Result(None, uuid, Code.TOPIC_AUTHORIZATION_FAILED, "you may not describe this topic"))
            elif found is not None:
                _ask(call, collector, i, found.name, uuid)
            elif unconfirmed:
                collector.set(i, Result(None, uuid, code_of(unconfirmed), "the topics could not be confirmed"))
            else:
                collector.set(i, Result(None, uuid, Code.UNKNOWN_TOPIC_ID, "no topic has this id"))
        else:
            known = call.context.topic(name)
            _ask(call, collector, i, name, NO_UUID if known is None else call.context.uuid_of(known.topic))
    collector.started()


def _ask(call: Call[Request], collector: ResultCollector[Result], i: int, name: str, uuid: bytes) -> None:
    refused = call.refusal(Operation.DELETE, Kind.TOPIC, name)
    if refused:
        seen = call.may(Operation.DESCRIBE, Kind.TOPIC, name)
        collector.set(i, Result(name, uuid if seen else NO_UUID, refused, f"you may not delete the topic {name!r}"))
        return

    def deleted(reply: Message, _payload: object) -> None:
        code, why = failure_of(reply)
        collector.set(i, Result(name, uuid, code, why or None))

    call.ask(DeleteTopic(name, timeout_of(call.request.timeout_ms)), deleted)


API = Api(20, "DeleteTopics", (1, 6), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
