"""A single node and a byte-level Kafka client, which uses Kafka's own schemas (kio) for encoding and decoding."""

import io
import struct
from collections.abc import Callable, Sequence
from typing import Any, get_args, get_origin

from kio.index import load_request_schema, load_response_schema
from kio.serial import entity_reader, entity_writer
from tests.kafka.kafka_python_codec import REQUEST, RESPONSE, there_and_back

from corgi.base.auth.credentials import Derivation
from corgi.base.auth.security import OPEN
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.kafka.context import KafkaContext, KafkaOptions
from corgi.broker.kafka.session import KafkaSession
from corgi.broker.kafka.table import APIS
from one_node import OneNode

LISTENER = "default"
NONCE = "the-nodes-own-nonce"


class KafkaClient:
    """A client connection that splits the node's output into responses."""

    remote = "test:1"

    def __init__(self, world: KafkaNode, listener: str = LISTENER) -> None:
        self.world = world
        self.admitted = False
        self.later: list[tuple[float, Callable[[], None]]] = []  # deferred calls and their delays
        self.session = KafkaSession(world.context, self, listener)
        self.output = b""
        self.failure: CorgiError | None = None
        self.held = False
        self.correlation = 0

    # Transport interface

    def write(self, buffers: Sequence[Buffer]) -> None:
        self.output += b"".join(buffers)

    def buffered(self) -> int:
        return 0

    def hold(self) -> None:
        self.held = True

    def release(self) -> None:
        self.held = False

    def throttle(self, held: bool) -> None:
        self.throttled = held

    def admit(self) -> None:
        self.admitted = True

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        self.later.append((delay_s, call))

    def nonce(self) -> str:
        return NONCE

    def derive(self, work: Derivation, then: Callable[[bytes], None]) -> None:
        then(work.run())

    def close(self, error: CorgiError) -> None:
        self.failure = error
        self.session.lost()

    # Test controls

    def send(self, key: int, version: int, body: bytes, client_id: str = "test") -> int:
        """Send a request with an encoded body, and return its correlation ID."""
        self.correlation += 1
        name = client_id.encode()
        head = struct.pack(">hhih", key, version, self.correlation, len(name)) + name
        if version >= APIS[key].flexible:
            head += b"\0"
        self.take(head + body)
        return self.correlation

    def take(self, request: bytes) -> None:
        """Pass the raw bytes of a request to the session."""
        try:
            self.session.received(memoryview(request))
        except CorgiError as error:
            self.session.fail(error)

    def answers(self) -> list[tuple[int, bytes]]:
        """Remove and return (correlation ID, remaining bytes) of every response received so far."""
        found = []
        while self.output:
            (size,) = struct.unpack_from(">i", self.output)
            answer, self.output = self.output[4 : 4 + size], self.output[4 + size :]
            assert len(answer) == size
            found.append((int.from_bytes(answer[:4]), answer[4:]))
        return found

    def call(self, request: Any, wait_s: float = 0.0) -> Any:
        """Send a kio request, run the node until it responds, and decode the whole response with kio."""
        cls = type(request)
        key, version = int(cls.__api_key__), int(cls.__version__)
        body = encoded(request)
        assert there_and_back(key, REQUEST, version, body) == body
        correlation = self.send(key, version, body)
        self.world.node.turns()
        if wait_s:
            self.world.node.wait(wait_s)
        ((found, body),) = self.answers()
        assert found == correlation
        return decoded(key, version, body)


class KafkaNode:
    """A single node with the Kafka API and without consensus."""

    def __init__(self, **options: Any) -> None:
        self.node = OneNode()
        listeners = {LISTENER, *(options["security"].mechanisms if "security" in options else ())}
        members = self.node.options.members
        self.node.client_request = self.node.requests.received  # type: ignore[attr-defined]
        addresses = {NodeId(member): ("127.0.0.1", 9090 + member) for member in members}
        advertised = dict.fromkeys(listeners, addresses)
        self.node.services.users.authority.configure(options.pop("security", OPEN))
        self.context = KafkaContext(self.node, KafkaOptions(advertised, **options), APIS)  # type: ignore[arg-type]
        self.context.has_majority = lambda group, alive: True  # it decides alone, although its peers never connect

    def client(self, listener: str = LISTENER) -> KafkaClient:
        return KafkaClient(self, listener)


def encoded(body: Any) -> bytes:
    """Encode with kio."""
    out = io.BytesIO()
    entity_writer(type(body))(out, body)
    return out.getvalue()


def decoded(key: int, version: int, answer: bytes) -> Any:
    """Decode a response body with kio, and cross-check it with kafka-python.

    The header is checked too, and there must be no trailing bytes.
    """
    cls = load_response_schema(key, version)
    at = 0
    if cls.__header_schema__.__flexible__:
        assert answer[0] == 0, "no tagged fields in a header"
        at = 1
    body, size = entity_reader(cls)(answer, at)
    assert at + size == len(answer), "the response has trailing bytes"
    assert there_and_back(key, RESPONSE, version, bytes(answer[at:])) == answer[at:]
    return body


def request(key: int, version: int) -> Any:
    """Return kio's request class."""
    return load_request_schema(key, version)


def versions(key: int) -> range:
    """Return the supported versions of an API."""
    lowest, highest = APIS[key].versions
    return range(lowest, highest + 1)


def fields_of(cls: Any, **fields: Any) -> Any:
    """Create a kio struct from those ``fields`` that exist in its version."""
    return cls(**{name: value for name, value in fields.items() if name in cls.__dataclass_fields__})


def nested(cls: Any, field: str) -> Any:
    """Return the element class of an array field."""
    kind = cls.__annotations__[field]
    if get_origin(kind) is not tuple:  # the array is nullable
        kind = get_args(kind)[0]
    return get_args(kind)[0]
