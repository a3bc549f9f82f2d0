"""A complete single-node cluster without sockets, for measuring the cost of each event loop iteration.

An iteration ("turn") handles one event and all the work that it causes.
"""

import gc
import random
import struct
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Position
from corgi.base.ports import Message, SnapshotName
from corgi.broker.kafka.codec import Body, write_body
from corgi.broker.kafka.context import KafkaContext, KafkaOptions
from corgi.broker.kafka.session import KafkaSession
from corgi.broker.kafka.table import APIS
from corgi.broker.node.node import Node
from corgi.broker.options import NodeOptions
from corgi.wire.frame import encode_frame
from memory_cluster import MemoryWal, TestClock

LISTENER = "default"
STEP_S = 0.0005


class Clock(TestClock):
    """A virtual clock that also advances by the CPU time that the node uses."""

    def __init__(self) -> None:
        super().__init__()
        self._began: float | None = None

    def now(self) -> float:
        return self.time if self._began is None else self.time + time.thread_time() - self._began

    @contextmanager
    def working(self) -> Iterator[None]:
        self._began = time.thread_time()
        yield
        self.time, self._began = self.now(), None


class Wal(MemoryWal):
    """An in-memory write-ahead log with segments, so that snapshots become due."""

    segment_bytes = 2**20

    def __init__(self) -> None:
        super().__init__()
        self.freed: set[int] = set()

    @property
    def segment(self) -> int:  # type: ignore[override]
        return self._position // self.segment_bytes

    def segments(self) -> list[int]:
        return [number for number in range(self.segment + 1) if number not in self.freed]

    def free(self, segments: Sequence[int]) -> None:
        self.freed.update(segments)

    def fill(self, segments: int) -> None:
        """Advance the write position as if this many segments had been written."""
        self._position = Position((self.segment + segments) * self.segment_bytes)


class Files:
    """An in-memory snapshot store. Each call completes in a separate event loop iteration."""

    def __init__(self) -> None:
        self.done: list[Callable[[], None]] = []
        self._unfinished: dict[SnapshotName, int] = {}
        self._whole: set[SnapshotName] = set()

    def write(self, name: SnapshotName, chunks: Sequence[Buffer], done: Any) -> None:
        self._unfinished[name] = self._unfinished.get(name, 0) + sum(map(len, chunks))
        self.done.append(lambda: done(None))

    def commit(self, name: SnapshotName, done: Any) -> None:
        del self._unfinished[name]
        self._whole.add(name)
        self.done.append(lambda: done(None))

    def discard(self, name: SnapshotName) -> None:
        del self._unfinished[name]

    def anchor(self, name: SnapshotName, first_segment: int, done: Any) -> None:
        self._whole.add(name._replace(first_segment=first_segment))
        self.done.append(lambda: done(None))


class Nowhere:
    """A network without peers, which discards every message."""

    def send(self, peer: NodeId, message: Any, payload: Buffer = b"") -> None: ...

    def is_reading(self, peer: NodeId) -> bool:
        return True

    def beat(self, peer: NodeId, message: Any) -> None: ...

    def bytes_queued(self, peer: NodeId) -> int:
        return 0

    def bytes_received(self, peer: NodeId) -> int:
        return 0


class Client:
    """A native-protocol connection that records replies. It encodes them, so that encoding is measured too."""

    def __init__(self) -> None:
        self.closed = False
        self.replies: dict[int, Any] = {}

    def reply(self, correlation: int, response: Any, payload: Sequence[Buffer] = ()) -> None:
        encode_frame(response.TYPE, response, correlation, sum(map(len, payload)))
        self.replies[correlation] = response

    def push(self, message: Any, payload: Sequence[Buffer]) -> None:
        encode_frame(message.TYPE, message, 0, sum(map(len, payload)))

    def buffered(self) -> int:
        return 0

    def fail(self, error: CorgiError) -> None:
        raise error


class KafkaClient:
    """A Kafka-protocol connection."""

    remote = "test:1"

    def __init__(self, node: WholeNode) -> None:
        self._node = node
        self.session = KafkaSession(node.context, self, LISTENER)  # type: ignore[arg-type]
        self.answers: list[bytes] = []

    def write(self, buffers: Sequence[Buffer]) -> None:
        self.answers.append(b"".join(buffers))

    def buffered(self) -> int:
        return 0

    def hold(self) -> None: ...

    def release(self) -> None: ...

    def close(self, error: CorgiError) -> None:
        raise error

    def call(self, api: int, version: int, body: Body) -> bytes:
        """Send a request and return the response without its length and correlation ID."""
        out = bytearray(struct.pack(">hhih", api, version, 1, -1))
        flexible = version >= APIS[api].flexible
        out += b"\0" * flexible
        write_body(body, version, out, flexible=flexible)
        before = len(self.answers)
        self._node.turn(self.session.received, memoryview(bytes(out)))
        self._node.until(lambda: len(self.answers) > before)
        return self.answers.pop()[8:]


def milliseconds(turn: Callable[[], Any]) -> tuple[float, Any]:
    """Run one iteration. Return its CPU time in milliseconds and its result."""
    began = time.thread_time()
    found = turn()
    return (time.thread_time() - began) * 1000, found


def lines(turn: Callable[[], Any]) -> tuple[float, Any]:
    """Run one iteration. Return the number of Python lines executed, which is machine-independent, and its result."""
    count = 0

    def trace(_frame: Any, event: str, _argument: Any) -> Any:
        nonlocal count
        count += event == "line"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        found = turn()
    finally:
        sys.settrace(before)
    return count, found


class WholeNode:
    """A node under measurement. ``longest`` is the highest ``cost`` of an iteration since ``measure`` began."""

    def __init__(self, cost: Callable[[Callable[[], Any]], tuple[float, Any]] = milliseconds, groups: int = 8) -> None:
        self.clock = Clock()
        self.wal = Wal()
        self.files = Files()
        one = NodeId(1)
        options = NodeOptions(one, b"c" * 16, b"i" * 16, 1, (one,), groups, scrub_bytes_s=0)
        self.node = Node(options, self.clock, random.Random(1), self.wal, Nowhere(), self.files)  # type: ignore[arg-type]
        self.wal.node = self.node
        self.context = KafkaContext(self.node, KafkaOptions({LISTENER: {one: ("127.0.0.1", 9092)}}), APIS)
        self.longest = 0.0
        self._cost: Callable[[Callable[[], Any]], tuple[float, Any]] | None = None
        self._chosen_cost = cost
        self._correlation = 0
        self.node.start()
        self.run(2.0)

    def measure(self, work: Callable[[], Any]) -> float:
        """Run ``work`` and return the cost of its longest iteration, excluding garbage collection."""
        gc.collect()
        gc.disable()
        self.longest, self._cost = 0.0, self._chosen_cost
        try:
            work()
        finally:
            self._cost = None
            gc.enable()
        return self.longest

    def turn(self, fact: Callable[..., Any], *arguments: Any) -> Any:
        def whole() -> Any:
            found = fact(*arguments)
            self.node.flush()
            self.node.next_deadline()
            return found

        with self.clock.working():
            if self._cost is None:
                return whole()
            took, found = self._cost(whole)
        self.longest = max(self.longest, took)
        return found

    def next_turn(self) -> bool:
        """Run the iteration that the driver would run next without waiting. Return False if there is none."""
        if self.wal.waiting:
            self.turn(self.wal.sync)
        elif self.files.done:
            self.turn(self.files.done.pop(0))
        elif self.wal.reads:
            position, length, done = self.wal.reads.popleft()
            self.turn(done, self.wal.bytes[position][:length])
        elif self.node.unflushed:
            self.turn(lambda: None)
        elif (deadline := self.node.next_deadline()) is not None and deadline <= self.clock.time:
            self.turn(self.node.advance)
            self.clock.time += STEP_S
        else:
            return False
        return True

    def run(self, seconds: float) -> None:
        """Run the node for ``seconds`` of virtual time."""
        end = self.clock.time + seconds
        while self.clock.time < end:
            if not self.next_turn():
                self.clock.time = min(end, self.node.next_deadline() or end)

    def until(self, done: Callable[[], bool]) -> None:
        """Run the node until ``done`` returns True."""
        for _ in range(1_000_000):
            if done():
                return
            if not self.next_turn():
                self.clock.time = max(self.clock.time + STEP_S, self.node.next_deadline() or 0.0)
        raise AssertionError("it never comes to that")

    def ask(self, client: Client, message: Message, payload: bytes = b"") -> int:
        """Send a request and return its correlation ID."""
        self._correlation += 1
        self.turn(self.node.client_request, client, self._correlation, message, memoryview(payload))
        return self._correlation

    def call(self, message: Message, payload: bytes = b"", client: Client | None = None) -> Any:
        """Send a request and return its reply."""
        client = client or Client()
        correlation = self.ask(client, message, payload)
        self.until(lambda: correlation in client.replies)
        return client.replies.pop(correlation)

    def call_all(self, messages: Sequence[Message], at_once: int = 100) -> None:
        """Send many requests from one client, ``at_once`` at a time."""
        client = Client()
        for first in range(0, len(messages), at_once):
            asked = [self.ask(client, message) for message in messages[first : first + at_once]]
            self.until(lambda asked=asked: all(one in client.replies for one in asked))  # type: ignore[misc]
