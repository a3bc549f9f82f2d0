"""Benchmark of a leader's request rate with one message per request, as most applications send them.

Each connection keeps one prebuilt Produce in flight and resends it after each response. The client is therefore cheap,
and the result reflects the node: its rate and its CPU time per request.
"""

import asyncio
import os
import time
from dataclasses import dataclass
from typing import Any, cast, override

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.records import encode_batch
from corgi.client.corgi import connect
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.target import Target, check_count, fresh_topic
from corgi.lab.bench.values import SIZE_MIN, make_values
from corgi.server.runtime import platform
from corgi.wire.client_session import CallerSession
from corgi.wire.messages import ErrorReply, Metadata, MetadataReply, Produce, ProduceReply, WireMessage
from corgi.wire.receiver import Scratch

CONNECTIONS_MAX = 1_000
WARM_UP = 10  # untimed requests per connection
TIMEOUT_MS = 30_000
ACKS_QUORUM = 2


@dataclass(frozen=True, slots=True)
class RequestsOptions:
    """``size`` is in bytes per message."""

    size: int = 100
    requests: int = 50_000
    connections: int = 100

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        check_count("size", self.size, SIZE_MIN, 1 << 20)
        check_count("requests", self.requests, 1, 100_000_000)
        check_count("connections", self.connections, 1, CONNECTIONS_MAX)


async def requests(target: Target, options: RequestsOptions) -> dict[str, Any]:
    """Run once on a new topic with one partition. Return {"requests_per_s", "latency"}.

    For a local cluster, the result also has "cpu_us_per_request": {"leader", "others"}.
    """
    options.check()
    async with connect(target.native) as mq:
        topic = fresh_topic()
        await mq.topics.create(topic)
        try:
            return await _measure(target, options, topic)
        finally:
            await mq.topics.delete(topic)


async def _measure(target: Target, options: RequestsOptions, topic: str) -> dict[str, Any]:
    async with asyncio.timeout(TIMEOUT_MS / 1000):
        metadata = await _ask(_address(target.native), Metadata((topic,)))
    info = metadata.topics[0]
    leader = metadata.groups[info.groups[0]].leader
    (node,) = [one for one in metadata.nodes if one.node == leader]
    batch = encode_batch([(None, make_values(1, options.size)[0], [], time.time_ns() // 1_000_000)])
    load = _Load(Produce(ACKS_QUORUM, TIMEOUT_MS, ((info.topic, 0, len(batch)),)), batch)
    connections = await load.dial((node.host, node.port), options.connections)
    try:
        await load.run(connections, WARM_UP * options.connections)
        began, before = time.perf_counter(), _cpu_s(target)
        await load.run(connections, options.requests)
        seconds, after = time.perf_counter() - began, _cpu_s(target)
    finally:
        for connection in connections:
            connection.close()
    found = {"requests_per_s": round(options.requests / seconds), "latency": load.latency.summary()._asdict()}
    if after:
        taken = {number: (after[number] - before[number]) * 1e6 / options.requests for number in after}
        of_leader = taken.pop(leader)
        found["cpu_us_per_request"] = {"leader": round(of_leader, 1), "others": round(sum(taken.values()), 1)}
    return found


async def _ask(address: tuple[str, int], question: Metadata) -> MetadataReply:
    load = _Load(question, b"")
    (connection,) = await load.dial(address, 1)
    try:
        await load.run([connection], 1)
    finally:
        connection.close()
    return cast("MetadataReply", load.last)


class _Load:
    """Repeats one request on several connections, each waiting for its response."""

    def __init__(self, request: WireMessage, payload: bytes) -> None:
        self.request = request
        self.payload = payload
        self.latency = Histogram()
        self.last: WireMessage | None = None
        self.scratch = Scratch()
        self._left = 0
        self._open = 0
        self._done: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    async def dial(self, address: tuple[str, int], count: int) -> list[_Connection]:
        """Open ``count`` connections and complete their handshakes."""
        loop = asyncio.get_running_loop()
        found: list[_Connection] = []
        try:
            for _ in range(count):
                _, connection = await loop.create_connection(lambda: _Connection(self), *address)
                found.append(connection)
                await connection.greeted
        except BaseException:
            for connection in found:
                connection.close()
            raise
        return found

    async def run(self, connections: list[_Connection], requests: int) -> None:
        """Send ``requests`` requests. Raises the error of the first one that fails."""
        self.latency = Histogram()
        self._left, self._open = requests, 0
        self._done = asyncio.get_running_loop().create_future()
        for connection in connections:
            self.next(connection)
        await self._done

    def next(self, connection: _Connection) -> None:
        if self._left:
            self._left -= 1
            self._open += 1
            connection.send()

    def answered(self, connection: _Connection, answer: WireMessage, seconds: float) -> None:
        self.last = answer
        self.latency.record(seconds)
        if type(answer) is ProduceReply and answer.results[0][0]:
            self.failed(error_from_number(answer.results[0][0], answer.message))
            return
        self._open -= 1
        if self._left:
            self.next(connection)
        elif not self._open and not self._done.done():
            self._done.set_result(None)

    def failed(self, error: CorgiError) -> None:
        if not self._done.done():
            self._done.set_exception(error)


class _Connection(asyncio.BufferedProtocol):
    """A connection with one request in flight."""

    def __init__(self, load: _Load) -> None:
        self.greeted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._load = load
        self._session = CallerSession(load.scratch)
        self._transport: asyncio.Transport | None = None
        self._sent_at = 0.0

    def close(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def send(self) -> None:
        self._session.request(self._load.request, (self._load.payload,))
        self._sent_at = time.perf_counter()
        self._write()

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._session.hello("corgi bench")
        self._write()

    @override
    def get_buffer(self, sizehint: int) -> memoryview:
        return self._session.get_buffer(sizehint)

    @override
    def buffer_updated(self, nbytes: int) -> None:
        for correlation, message, _ in self._session.received(nbytes):
            if isinstance(message, ErrorReply):
                self._end(error_from_number(message.error, message.message))
            elif not self.greeted.done():
                self.greeted.set_result(None)
            elif correlation:
                self._load.answered(self, message, time.perf_counter() - self._sent_at)
        if self._session.failure is not None:
            self._end(self._session.failure)

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._end(CorgiError("unreachable", "the node closed the connection"))

    def _end(self, error: CorgiError) -> None:
        if self.greeted.done():
            self._load.failed(error)
        else:
            self.greeted.set_exception(error)

    def _write(self) -> None:
        if self._transport is not None:
            self._transport.writelines(self._session.outbox.take())


def _address(native: str) -> tuple[str, int]:
    host, _, port = native.partition(",")[0].rpartition(":")
    return host.strip("[]"), int(port)


def _cpu_s(target: Target) -> dict[int, float]:
    """Return the user plus system CPU time of each local node."""
    tick = os.sysconf("SC_CLK_TCK")
    found = {}
    for node in target.local.nodes if target.local is not None else ():
        stat = platform.process_file(node.pid, "stat").rpartition(")")[2].split()
        found[node.node] = (int(stat[11]) + int(stat[12])) / tick
    return found
