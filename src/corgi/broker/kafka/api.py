"""The definition of an API, and the state of one request from its arrival to its response.

A handler reads ``call.request``, and sends native requests or calls a broker service directly. One that waits is a
coroutine (``broker/service/driver``), which returns the response. A CorgiError from it closes the connection. Other
handlers, and those of the hot paths, finish with ``call.answer`` or ``call.answer_bytes``, now or later.
"""

import struct
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Protocol

from corgi.base.auth.access import CLUSTER_NAME, OPERATIONS, Kind, Operation
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import NodeId
from corgi.base.ports import ClientSession, Message
from corgi.broker.access.authority import Caller
from corgi.broker.kafka.acls import REFUSALS
from corgi.broker.kafka.codec import Body, read_body, write_body
from corgi.broker.kafka.context import KafkaContext
from corgi.broker.kafka.continuations import Continuations
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.login import Login
from corgi.broker.kafka.primitives import Reader
from corgi.broker.kafka.relayed_fetches import RelayedFetches
from corgi.broker.service import waits
from corgi.broker.service.futures import Future
from corgi.broker.service.scopes import is_refusal
from corgi.wire.messages import ErrorReply

HEAD = struct.Struct(">ii")  # size, correlation id
SIZE_BYTES = 4
NEVER = 1 << 15  # a version that is never reached
LIVENESS_VALID_S = 0.1  # how long a liveness check of the leaders stays valid for a client
_NOTHING = memoryview(b"")

Then = Callable[[Message, Sequence[Buffer]], None]
"""Receives the node's reply, which is an ErrorReply if the whole request failed."""

# The APIs whose changes are recorded in `__audit` when they are authorized, and their actions. {} is a resource type.
_AUDITED = {
    "CreateTopics": "create-topic",
    "DeleteTopics": "delete-topic",
    "CreatePartitions": "alter-topic",
    "DeleteRecords": "delete-records",
    "AlterConfigs": "alter-{}",
    "IncrementalAlterConfigs": "alter-{}",
    "DeleteGroups": "delete-group",
    "OffsetDelete": "delete-offsets",
    "DeleteShareGroupOffsets": "delete-offsets",
}
_CHANGES = frozenset({Operation.CREATE, Operation.DELETE, Operation.ALTER, Operation.ALTER_CONFIGS})


class Renewal(Enum):
    """When a client library asks for a new epoch after UNKNOWN_PRODUCER_ID (KIP-360)."""

    UNKNOWN = auto()  # perhaps never
    AFTER_ERROR = auto()
    IN_ABORT = auto()  # librdkafka 2: also if its abort gets that code, but not if only its offsets do


class Session(ClientSession, Protocol):
    """The connection of a call (``kafka.session.KafkaSession``), as handlers see it."""

    context: KafkaContext
    listener: str
    caller: Caller
    continuations: Continuations
    joining: Future[None] | None  # done once the latest transactional Produce of version 12 is submitted
    login: Login | None
    refusal: CorgiError | None
    leaders_checked_at: float
    relayed: RelayedFetches | None  # None until a fetch has a partition to relay
    renewal: Renewal | None  # None before ApiVersions

    @property
    def remote(self) -> str: ...

    def ask(self, message: Message, payload: memoryview, then: Then) -> None: ...

    def answered(self, call: AnyCall) -> None: ...

    def begin_renewal(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Api[R]:
    """One row of the API table.

    Attributes:
        versions: The lowest and highest supported version.
        flexible: The first version with compact strings and tagged fields.
        floor: The lowest advertised version, if it differs from the lowest supported one.
        plain_header: Responses use the old header even in flexible versions.
        quiet: Returns whether a request gets no response.
        cost: Returns the maximum size of the response, for APIs where it can be large.
    """

    key: int
    name: str
    versions: tuple[int, int]
    flexible: int
    read: Callable[[Reader, int], R]
    handle: Callable[[Call[R]], Awaitable[Body | bytes] | None]
    floor: int | None = None
    plain_header: bool = False
    quiet: Callable[[R], bool] | None = None
    cost: Callable[[R], int] | None = None

    @property
    def advertised(self) -> tuple[int, int]:
        """The version range that is advertised to clients."""
        return (self.versions[0] if self.floor is None else self.floor), self.versions[1]


class Call[R]:
    """One request. ``version`` is the API version. Once it is ``done``, ``buffers`` holds the response."""

    __slots__ = (
        "_correlation",
        "api",
        "buffers",
        "client_id",
        "done",
        "quiet",
        "request",
        "session",
        "size",
        "version",
    )

    def __init__(
        self,
        session: Session,
        api: Api[R],
        version: int,
        correlation: int,
        client_id: str,
        request: R,
        size: int,
    ) -> None:
        self.session = session
        self.api = api
        self.version = version
        self.client_id = client_id
        self.request = request
        self.size = size if api.cost is None else size + api.cost(request)
        self.quiet = api.quiet is not None and api.quiet(request)
        self.done = False
        self.buffers: list[Buffer] = []
        self._correlation = correlation

    @property
    def context(self) -> KafkaContext:
        return self.session.context

    @property
    def host(self) -> str:
        """The client's address, in the form that Kafka reports for group members."""
        return f"/{self.session.remote.rpartition(':')[0]}"

    @property
    def flexible(self) -> bool:
        return self.version >= self.api.flexible

    def refusal(self, operation: Operation, kind: Kind, name: str, *, or_cluster: bool = False) -> Code:
        """Return NONE if the client may perform the operation. Otherwise record a denial and return its error.

        Call it only where the result refuses something. With ``or_cluster``, the permission on the cluster suffices.
        Raises CorgiError, which closes the connection, if the user directory may be stale.
        """
        caller = self.session.caller
        granted = caller.unchecked or (or_cluster and caller.has(operation, Kind.CLUSTER, CLUSTER_NAME))
        if not (granted or caller.permits(self.api.name, operation, kind, name)):
            return REFUSALS[kind]
        if self.api.name in _AUDITED and operation in _CHANGES and caller.mode != "off":
            action = _AUDITED[self.api.name].format(kind.name.lower())
            subject = "" if action == "alter-cluster" else name
            if not getattr(self.request, "validate_only", False):
                self.context.services.users.changes.audit(caller, (action, subject, "protocol=kafka"))
        return Code.NONE

    def may(self, operation: Operation, kind: Kind, name: str) -> bool:
        """Return whether the client may perform the operation. For filtering: a refusal is not recorded."""
        return self.session.caller.may(operation, kind, name)

    def operations(self, kind: Kind, name: str) -> int:
        """Return the client's authorized operations on a resource, as a bit mask (KIP-430)."""
        return sum(1 << operation for operation in OPERATIONS[kind]) & self.session.caller.operations(kind, name)

    def cluster_operations(self) -> int:
        """Return the authorized operations on the cluster, or 0 if the client may not describe it."""
        if not self.may(Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME):
            return 0
        return self.operations(Kind.CLUSTER, CLUSTER_NAME)

    def ask(self, message: Message, then: Then, payload: memoryview = _NOTHING) -> None:
        """Send a native request to the node. ``then`` receives the reply, unless the client has disconnected."""
        self.session.ask(message, payload, then)

    async def reply_to(self, message: Message) -> Message:
        """Send a native request to the node, and return its reply. The coroutine stops if the client disconnects.

        The request is sent in any case, so that a disconnect does not drop the later writes of a long request.
        """
        reply: Future[Message] = Future()
        self.ask(message, lambda response, _payload: reply.resolve(response))
        with self.context.node.driver.while_connected(self.session):
            return await reply

    async def answer_from(self, handler: Awaitable[Body | bytes]) -> None:
        """Respond with the result of a handler that is a coroutine: a body, or its encoding."""
        try:
            response = await handler
        except CorgiError as error:
            if not is_refusal(error):
                raise
            self.close(error)
            return
        if isinstance(response, Body):
            self.answer(response)
        else:
            self.answer_bytes((response,), len(response))

    def answer(self, body: Body) -> None:
        """Respond, after the responses to earlier requests. Only the first call has an effect."""
        out = bytearray()
        write_body(body, self.version, out, flexible=self.flexible)
        self.answer_bytes((out,), len(out))

    def answer_bytes(self, buffers: Sequence[Buffer], size: int) -> None:
        """Like ``answer``, for an encoded body of ``size`` bytes in total."""
        if self.done:
            return
        self.done = True
        if not self.quiet:
            if self.version >= self.api.flexible and not self.api.plain_header:
                head = HEAD.pack(SIZE_BYTES + 1 + size, self._correlation) + b"\0"
            else:
                head = HEAD.pack(SIZE_BYTES + size, self._correlation)
            self.buffers = [head, *buffers]
        self.session.answered(self)

    async def for_each[T](self, items: Iterable[T], do: Callable[[T], int | None]) -> None:
        """Call ``do`` for each item, in steps. The coroutine stops if the client disconnects."""
        await waits.for_each(self.context.node, self.session, items, do)

    async def check_leaders(self, also: Iterable[NodeId] = ()) -> None:
        """Wait until the known leaders and these nodes prove to be alive, unless they just did for this client."""
        context = self.context
        node = context.node
        if node.clock.now() - self.session.leaders_checked_at < LIVENESS_VALID_S:
            return
        alive = context.alive()
        leaders = {context.lead(group.id, alive).leader for group in node.groups}.union(also)
        checked: Future[None] = Future()
        with node.driver.while_connected(self.session):
            context.services.liveness.wait(self.session, leaders & alive, checked.finish)
            await checked
        self.session.leaders_checked_at = node.clock.now()

    def close(self, error: CorgiError) -> None:
        """Close the connection, for errors that the protocol has no response for."""
        self.done = True
        self.session.fail(error)


AnyCall = Call[Any]
AnyApi = Api[Any]


def bodies[B: Body](kind: type[B], flexible: int) -> Callable[[Reader, int], B]:
    """Return a reader for requests of this struct."""

    def read(reader: Reader, version: int) -> B:
        return read_body(kind, version, reader, flexible=version >= flexible)

    return read


def error_of(reply: Message) -> CorgiError | None:
    """Return the error if the node refused the whole request."""
    return error_from_number(reply.error, reply.message) if isinstance(reply, ErrorReply) else None
