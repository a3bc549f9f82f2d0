"""CreateTopics (19), versions 2 to 7: creates topics independently, with a result for each.

A partition count or replication factor of -1 selects the node's default. A replication factor above the cluster's
becomes the topic's own, and a lower one is raised to the cluster's. Of a replica assignment, only the counts matter.
The configuration keys are in ``kafka.topic_config``. The response includes the configuration from version 5 on, and the
topic id from version 7 on.
"""

from functools import partial
from typing import Annotated

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import OK, CorgiError
from corgi.base.limits import PARTITIONS_MAX
from corgi.base.topics.topic_names import check_topic_name
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import NO_UUID, Body, Int8, Int16, Int32, Since, Tag, Uuid
from corgi.broker.kafka.errors import Code, code_of
from corgi.broker.kafka.results import confirm_topics, failure_of, repeated, results_of, timeout_of, too_many
from corgi.broker.kafka.topic_config import texts_to_record
from corgi.core.state.metadata.declared_settings import UNDECLARED, Declaration
from corgi.wire.messages import CreateTopic, TopicReply

_FLEXIBLE = 5


class Assignment(Body, frozen=True):
    partition: Int32
    nodes: tuple[Int32, ...]


class Config(Body, frozen=True):
    name: str
    value: str | None


class Wanted(Body, frozen=True):
    name: str
    partitions: Int32
    replicas: Int16
    assignments: tuple[Assignment, ...] = ()
    configs: tuple[Config, ...] = ()


class Request(Body, frozen=True):
    topics: tuple[Wanted, ...]
    timeout_ms: Int32
    validate_only: bool = False


class ResultConfig(Body, frozen=True):
    name: str
    value: str | None
    read_only: bool
    source: Int8
    sensitive: bool = False


class Result(Body, frozen=True):
    name: str
    topic_id: Annotated[Uuid, Since(7)] = NO_UUID
    error: Int16 = 0
    message: str | None = None
    config_error: Annotated[Int16, Tag(0), Since(5)] = 0
    partitions: Annotated[Int32, Since(5)] = -1
    replicas: Annotated[Int16, Since(5)] = -1
    configs: Annotated[tuple[ResultConfig, ...] | None, Since(5)] = ()


class Response(Body, frozen=True):
    throttle_ms: Int32
    topics: tuple[Result, ...]


class _RefusedError(Exception):
    def __init__(self, code: Code, why: str) -> None:
        super().__init__(why)
        self.code = code
        self.why = why


async def handle(call: Call[Request]) -> Response:
    """Respond once every topic accepts writes or has failed."""
    topics = call.request.topics
    if (excess := too_many(len(topics))) is not None:
        results = [Result(topic.name, NO_UUID, Code.POLICY_VIOLATION, excess.message) for topic in topics]
        return Response(0, tuple(results))
    twice = repeated([topic.name for topic in topics])
    return Response(0, await results_of(call, topics, partial(_create, call, twice)))


async def _create(call: Call[Request], twice: set[object], topic: Wanted) -> Result:
    name = topic.name
    if name in twice:
        return Result(name, NO_UUID, Code.INVALID_REQUEST, "the request names this topic twice")
    if refused := call.refusal(Operation.CREATE, Kind.TOPIC, name, or_cluster=True):
        return Result(name, NO_UUID, refused, f"you may not create the topic {name!r}")
    try:
        partitions = _partitions(call, topic)
        settings = _settings(call, topic)
    except _RefusedError as error:
        return Result(name, NO_UUID, error.code, error.why)
    texts = texts_to_record({config.name: config.value for config in topic.configs})
    if call.request.validate_only:
        if unconfirmed := await confirm_topics(call):
            return Result(name, NO_UUID, code_of(unconfirmed), "the topics could not be confirmed")
        if call.context.topic(name) is not None:
            return Result(name, NO_UUID, Code.TOPIC_ALREADY_EXISTS, f"{name!r} already exists")
        declaration = Declaration({key: text for key, text in texts.items() if text is not None})
        return _result(call, name, NO_UUID, partitions, settings, declaration)
    timeout_ms = timeout_of(call.request.timeout_ms)
    reply = await call.reply_to(CreateTopic(name, partitions, settings, timeout_ms=timeout_ms, kafka_texts=texts))
    code, why = failure_of(reply)
    if code or not isinstance(reply, TopicReply) or reply.topic is None:
        return Result(name, NO_UUID, code, why or None)
    created = call.context.topic(name)
    declaration = UNDECLARED if created is None else created.declaration
    uuid = call.context.uuid_of(reply.topic.topic)
    return _result(call, name, uuid, len(reply.topic.groups), reply.topic.config, declaration)


def _partitions(call: Call[Request], topic: Wanted) -> int:
    try:
        check_topic_name(topic.name)
    except CorgiError as error:
        raise _RefusedError(Code.INVALID_TOPIC_EXCEPTION, error.message) from None
    nodes = call.context.node.options.members
    if topic.assignments:
        if topic.partitions != -1 or topic.replicas != -1:
            raise _RefusedError(Code.INVALID_REQUEST, "with an assignment, partitions and replicas must be -1")
        if sorted(one.partition for one in topic.assignments) != list(range(len(topic.assignments))):
            raise _RefusedError(Code.INVALID_REPLICA_ASSIGNMENT, "the assigned partitions must be 0, 1, 2 ...")
        for one in topic.assignments:
            _check_assigned(one.nodes, nodes)
        partitions = len(topic.assignments)
    else:
        partitions = call.context.options.partitions if topic.partitions == -1 else topic.partitions
        if topic.replicas != -1 and not 1 <= topic.replicas <= len(nodes):
            text = f"the replication factor must be 1 to {len(nodes)}, the number of nodes, not {topic.replicas}"
            raise _RefusedError(Code.INVALID_REPLICATION_FACTOR, text)
    if not 1 <= partitions <= PARTITIONS_MAX:
        raise _RefusedError(Code.INVALID_PARTITIONS, f"a topic has 1 to {PARTITIONS_MAX} partitions, not {partitions}")
    return partitions


def _check_assigned(nodes: tuple[int, ...], members: tuple[int, ...]) -> None:
    """Raise _RefusedError if the replica list is empty, or has unknown or repeated nodes."""
    if not nodes or len(set(nodes)) < len(nodes) or not set(nodes) <= set(members):
        text = f"replicas on {', '.join(map(str, nodes))}; the nodes are {', '.join(map(str, members))}"
        raise _RefusedError(Code.INVALID_REPLICA_ASSIGNMENT, text)


def _settings(call: Call[Request], topic: Wanted) -> dict[str, str]:
    if len({config.name for config in topic.configs}) < len(topic.configs):
        raise _RefusedError(Code.INVALID_CONFIG, "a configuration key appears twice")
    replicas = max([topic.replicas, *(len(one.nodes) for one in topic.assignments)])
    own = {"replicas": str(replicas)} if replicas > call.context.replication() else {}
    try:
        settings = call.context.topic_keys(own).settings({config.name: config.value for config in topic.configs})
    except CorgiError as error:
        raise _RefusedError(Code.INVALID_CONFIG, error.message) from None
    return {key: value for key, value in settings.items() if value is not None} | own


def _result(
    call: Call[Request], name: str, uuid: bytes, partitions: int, settings: dict[str, str], declaration: Declaration
) -> Result:
    refused = Code.NONE if call.may(Operation.DESCRIBE_CONFIGS, Kind.TOPIC, name) else Code.TOPIC_AUTHORIZATION_FAILED
    if refused:
        return Result(name, uuid, OK, None, refused, configs=None)
    configs = [
        ResultConfig(entry.key, entry.value, entry.read_only, entry.source)
        for entry in call.context.topic_keys(settings).entries_for(settings, declaration)
    ]
    return Result(
        name,
        uuid,
        OK,
        None,
        0,
        partitions,
        ParsedSettings.of(settings).replicas or call.context.replication(),
        tuple(configs),
    )


API = Api(19, "CreateTopics", (2, 7), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
