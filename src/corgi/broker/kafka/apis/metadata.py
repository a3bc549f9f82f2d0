"""Metadata (3), versions 0 to 12: the nodes, and the leader of each partition.

Responses are encoded without the generic codec, in steps, and cached. A whole response stays valid until any topic, a
leader or a node's liveness changes. A topic's part stays valid until that topic, a leader or a node's liveness changes.

A leader is always named. If the old one is gone, it is the replica that will take over, which accepts writes too.
A node without a majority names a replica that it cannot reach (``KafkaContext.lead``). Version 6 names the same
leader for all partitions (``one_leader``).
Missing topics are created if the client and the node's configuration allow it. Topics have ids from version 10 on, and
can be requested by id from version 12 on.
"""

import struct
from collections.abc import Callable
from typing import Annotated

import msgspec

from corgi.base.auth.access import CLUSTER_NAME, Kind, Operation
from corgi.base.errors import INVALID_TOPIC_NAME, OK, TOPIC_EXISTS, UNKNOWN_TOPIC, CorgiError
from corgi.base.ids import CHECKPOINTS, RESERVED_NAMES, SYSTEM_TOPIC_NAMES, NodeId
from corgi.base.topics.topic_names import check_topic_name
from corgi.broker.kafka import one_leader
from corgi.broker.kafka.acls import NOT_ASKED
from corgi.broker.kafka.api import Api, Call
from corgi.broker.kafka.codec import NO_UUID, Body, NullSince, Since, Until, Uuid, read_body
from corgi.broker.kafka.context import KafkaContext
from corgi.broker.kafka.errors import Code, code_of
from corgi.broker.kafka.primitives import Reader, put_count, put_text
from corgi.broker.kafka.results import confirm_topics, results_of
from corgi.broker.service.host import awaits_topics
from corgi.core.state.metadata.topics import Topic
from corgi.wire.messages import CreateTopic, TopicInfo, TopicReply

CONFIRM_S = 5.0
CREATE_TIMEOUT_MS = 10_000
TOPICS_MAX = 10_000  # named in one request
PARTITIONS_PER_TOPIC = 16  # this many partitions cost as much as one more topic
OFFSETS = "__consumer_offsets"  # Kafka's name for the topic of committed offsets
_CHECKPOINTS = SYSTEM_TOPIC_NAMES[CHECKPOINTS]
_FLEXIBLE = 9
_INT16, _INT32 = struct.Struct(">h"), struct.Struct(">i")
_PARTITION = struct.Struct(">hi")


class Wanted(Body, frozen=True):
    topic_id: Annotated[Uuid, Since(10)] = NO_UUID
    name: Annotated[str | None, NullSince(10)] = None


class Request(Body, frozen=True):
    topics: Annotated[tuple[Wanted, ...] | None, NullSince(1)] = None
    create: Annotated[bool, Since(4)] = True
    cluster_operations: Annotated[bool, Since(8), Until(10)] = False
    topic_operations: Annotated[bool, Since(8)] = False


def stamp_of(context: KafkaContext) -> tuple[int, object]:
    """Return the cache stamp of responses. Its second element alone is the stamp of an unchanged topic's part."""
    alive = context.alive()
    leads = tuple([(context.lead(group.id, alive), context.order(group.id)) for group in context.node.groups])
    addresses = (context.node.options.kafka, context.node.meta.nodes.view.version)
    return context.services.router.topics.end, (alive, context.just_died(), leads, addresses)


async def handle(call: Call[memoryview]) -> bytes:
    """Name only leaders confirmed to be alive: the client may have noticed a failure before this node did."""
    await call.check_leaders(call.context.alive() if call.version == one_leader.METADATA_VERSION else ())
    cached = call.context.metadata.get(stamp_of(call.context), _key(call, _only_leader(call)))
    if cached is not None:
        return cached
    request = read_body(Request, call.version, Reader(call.request), flexible=call.version >= _FLEXIBLE)
    if request.topics is not None and len(request.topics) > TOPICS_MAX:
        raise CorgiError("invalid-argument", f"a request names at most {TOPICS_MAX} topics")
    return await _Query(call, request).run()


def _only_leader(call: Call[memoryview]) -> NodeId | None:
    """Return the leader to name for all partitions, or None to name that of each Paxos group."""
    return one_leader.leader_for(call) if call.version == one_leader.METADATA_VERSION else None


def _key(call: Call[memoryview], only_leader: NodeId | None) -> tuple[str, str, int, NodeId | None, bytes]:
    """Return the cache key. Users who may see everything share the cached responses."""
    caller = call.session.caller
    user = "" if caller.unfiltered else f"{caller.generation} {caller.entries}"
    return user, call.session.listener, call.version, only_leader, bytes(call.request)


class _Query:
    """A request whose response is not cached."""

    def __init__(self, call: Call[memoryview], request: Request) -> None:
        self._call = call
        self._context = call.context
        self._request = request
        self._uncreated: set[str] = set()  # the client may not create these

    async def run(self) -> bytes:
        context = self._context
        known = not self._missing() and all(context.topic_of(wanted.topic_id) for wanted in self._by_id())
        error = OK
        if not known or awaits_topics(context.node):  # the topic may just have been created through another node
            error = await confirm_topics(self._call, CONFIRM_S)
            if not error and self._request.create and context.options.create_topics:
                error = await self._create_missing()
        return await self._response(error)

    def _by_id(self) -> list[Wanted]:
        return [wanted for wanted in self._request.topics or () if wanted.name is None]

    def _missing(self) -> list[str]:
        """Return the valid topic names in the request that this node does not know."""
        known = self._context.services.router.topics.by_name
        names = [wanted.name for wanted in self._request.topics or () if wanted.name is not None]
        return [name for name in names if name not in known and self._is_missing(name)]

    def _is_missing(self, name: str) -> bool:
        unknown = self._context.services.administration.topic_info(name).error
        return bool(unknown) and _valid(name) and self._call.may(Operation.DESCRIBE, Kind.TOPIC, name)

    def _may_create(self, name: str) -> bool:
        return any(
            self._call.may(Operation.CREATE, kind, named)
            for kind, named in ((Kind.CLUSTER, CLUSTER_NAME), (Kind.TOPIC, name))
        )

    async def _create_missing(self) -> int:
        """Create the missing topics that the client may create. Return the first error number, or 0."""
        missing = self._missing()
        self._uncreated = {name for name in missing if not self._may_create(name)}
        errors = await results_of(self._call, [name for name in missing if name not in self._uncreated], self._create)
        return next(filter(None, errors), OK)

    async def _create(self, name: str) -> int:
        partitions = self._context.options.partitions
        reply = await self._call.reply_to(CreateTopic(name, partitions, timeout_ms=CREATE_TIMEOUT_MS))
        if isinstance(reply, TopicReply) and reply.error != TOPIC_EXISTS:
            return reply.error
        return OK

    async def _response(self, error: int) -> bytes:
        """Build the response. ``error`` says why the existence of unknown topics could not be confirmed."""
        call = self._call
        context = self._context
        topics = self._request.topics
        stamp = stamp_of(context)
        only_leader = _only_leader(call)
        answer = _Answer(context, call.version, stamp[1], only_leader)
        if topics is None or (not topics and call.version == 0):
            known = context.services.router.topics.by_name
            await call.for_each(list(known), lambda name: self._add_known(answer, known.get(name)))
        else:
            await call.for_each(topics, lambda wanted: self._add(answer, wanted, error))
        operations = call.cluster_operations() if self._request.cluster_operations else NOT_ASKED
        body = answer.encoded(call.session.listener, operations)
        if answer.lasting:
            context.metadata.put(stamp, _key(call, only_leader), body, len(call.request))
        return body

    def _add_known(self, answer: _Answer, topic: Topic | None) -> int:
        """Add a topic to a response for all topics, unless it was just deleted or the client may not describe it."""
        if topic is None or not self._call.may(Operation.DESCRIBE, Kind.TOPIC, topic.name):
            return 1
        return answer.add(topic, self._operations(topic.name))

    def _add(self, answer: _Answer, wanted: Wanted, error: int) -> int:
        context, name = self._context, wanted.name
        topic = context.topic_of(wanted.topic_id) if name is None else context.topic(name)
        seen = name if topic is None else topic.name
        if seen is not None and (seen in self._uncreated or not self._call.may(Operation.DESCRIBE, Kind.TOPIC, seen)):
            context.authority.check_current(self._call.session.caller)
            return answer.add_fault(Code.TOPIC_AUTHORIZATION_FAILED, name, wanted.topic_id)
        if topic is not None:
            return answer.add(topic, self._operations(topic.name))
        if name is None:
            return answer.add_fault(Code.UNKNOWN_TOPIC_ID, None, wanted.topic_id)
        info = context.services.administration.topic_info(_CHECKPOINTS if name == OFFSETS else name)
        if not info.error:
            return answer.add_system(msgspec.structs.replace(info, name=name), self._operations(name))
        unknown = error if info.error == UNKNOWN_TOPIC and error else info.error
        return answer.add_fault(code_of(unknown if _valid(name) else INVALID_TOPIC_NAME), name, NO_UUID)

    def _operations(self, name: str) -> int:
        return self._call.operations(Kind.TOPIC, name) if self._request.topic_operations else NOT_ASKED


def _valid(name: str) -> bool:
    try:
        check_topic_name(name)
    except CorgiError:
        return False
    return True


class _Answer:
    """A response, built topic by topic. Each ``add`` method returns its cost in steps.

    ``nodes`` is the stamp of leaders and liveness. ``lasting`` says whether the response may be cached.
    """

    def __init__(self, context: KafkaContext, version: int, nodes: object, only_leader: NodeId | None) -> None:
        self.lasting = True
        self._context = context
        self._version = version
        self._nodes = nodes
        self._only_leader = only_leader
        self._compact = version >= _FLEXIBLE
        self._parts = _group_parts(context, version, only_leader)
        self._topics: list[bytes] = []

    def add(self, topic: Topic, operations: int) -> int:
        """Add a user topic. ``operations`` are the client's authorized operations on it."""
        context = self._context
        key = (self._version, self._only_leader, topic.topic, topic.version, operations)
        body = context.topics.get(self._nodes, key)
        if body is None:
            info = context.services.administration.topic_info(topic.name)
            body = self._encode(Code.NONE, topic.name, context.uuid_of(topic.topic), info, operations)
            if info.open:
                context.topics.put(self._nodes, key, body)
            else:
                self.lasting = False
        self._topics.append(body)
        return 1 + topic.partitions // PARTITIONS_PER_TOPIC

    def add_system(self, info: TopicInfo, operations: int) -> int:
        """Add a system topic."""
        self._topics.append(self._encode(Code.NONE, info.name, self._context.uuid_of(info.topic), info, operations))
        return 1 + len(info.groups) // PARTITIONS_PER_TOPIC

    def add_fault(self, code: int, name: str | None, uuid: bytes) -> int:
        """Add a topic with an error. ``name`` is None if it was requested by id."""
        self.lasting = False
        self._topics.append(self._encode(code, name, uuid, None, NOT_ASKED))
        return 1

    def encoded(self, listener: str, operations: int) -> bytes:
        """Return the body. ``operations`` are the client's authorized operations on the cluster."""
        version = self._version
        out = bytearray()
        length, text, end = _writers(out, self._compact)
        if version >= 3:
            out += _INT32.pack(0)
        _put_brokers(self._context, listener, version, out, length, text, end)
        length(len(self._topics))
        out += b"".join(self._topics)
        if 8 <= version <= 10:
            out += _INT32.pack(operations)
        end()
        return bytes(out)

    def _encode(self, code: int, name: str | None, uuid: bytes, info: TopicInfo | None, operations: int) -> bytes:
        if len(self._parts) < len(self._context.node.groups):  # Paxos groups were added between two steps
            self._parts = _group_parts(self._context, self._version, self._only_leader)
        version, compact, parts = self._version, self._compact, self._parts
        groups = () if info is None else info.groups
        out = bytearray(_INT16.pack(code))
        put_text(out, name if name is not None or version >= 12 else "", compact=compact)
        if version >= 10:
            out += uuid
        if version >= 1:
            out.append(name in RESERVED_NAMES)
        put_count(out, len(groups), compact=compact)
        error = Code.NONE if info is None or info.open else Code.LEADER_NOT_AVAILABLE
        for partition, group in enumerate(groups):
            out += _PARTITION.pack(error, partition)
            out += parts[group]
        if version >= 8:
            out += _INT32.pack(operations)
        if compact:
            out.append(0)
        return bytes(out)


def _put_brokers(
    context: KafkaContext,
    listener: str,
    version: int,
    out: bytearray,
    length: Callable[[int], None],
    text: Callable[[str | None], None],
    end: Callable[[], None],
) -> None:
    brokers = context.brokers_alive(listener)
    length(len(brokers))
    for node, (host, port) in brokers.items():
        out += _INT32.pack(node)
        text(host)
        out += _INT32.pack(port)
        if version >= 1:
            text(context.node.options.labels.get(node) or None)
        end()
    if version >= 2:
        text(context.cluster_id)
    if version >= 1:
        out += _INT32.pack(context.controller())


def _group_parts(context: KafkaContext, version: int, only_leader: NodeId | None) -> list[bytes]:
    """Encode, for each Paxos group, the fields that its partitions share: leader, epoch and replicas."""
    alive = context.alive()
    parts = []
    for group in context.node.groups:
        lead, replicas = context.lead(group.id, alive), context.order(group.id)
        out = bytearray()
        length, _, end = _writers(out, version >= _FLEXIBLE)
        out += _INT32.pack(lead.leader if only_leader is None else only_leader)
        if version >= 7:
            out += _INT32.pack(lead.epoch)
        lists = [replicas, [node for node in replicas if node in alive]]
        if version >= 5:
            lists.append([node for node in replicas if node not in alive])
        for nodes in lists:
            length(len(nodes))
            for node in nodes:
                out += _INT32.pack(node)
        end()
        parts.append(bytes(out))
    return parts


def _writers(
    out: bytearray, compact: bool
) -> tuple[Callable[[int], None], Callable[[str | None], None], Callable[[], None]]:
    """Return functions that append an array length, a nullable string, and the end of a struct."""

    def length(count: int) -> None:
        put_count(out, count, compact=compact)

    def text(value: str | None) -> None:
        put_text(out, value, compact=compact)

    def end() -> None:
        if compact:
            out.append(0)

    return length, text, end


def _rest(reader: Reader, _version: int) -> memoryview:
    return reader.view[reader.at :]


API = Api(3, "Metadata", (0, 12), _FLEXIBLE, _rest, handle)
