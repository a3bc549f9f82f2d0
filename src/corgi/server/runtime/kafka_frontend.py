"""The set of a node's Kafka listeners: starts and stops them with the node, and delivers their events to it."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Protocol

from corgi.base.errors import CorgiError
from corgi.broker.kafka.context import KafkaContext, KafkaOptions
from corgi.broker.kafka.session import KafkaSession
from corgi.broker.kafka.table import APIS
from corgi.broker.node.node import Node
from corgi.server.runtime.client_limit import ClientLimit
from corgi.server.runtime.connection import FrameConnection
from corgi.server.runtime.kafka import KafkaListener, KafkaStatistics
from corgi.server.runtime.password_worker import PasswordWorker
from corgi.server.runtime.ticks import Ticks
from corgi.server.runtime.tls import NodeTls
from corgi.server.runtime.turn import Turn
from corgi.wire.receiver import Scratch


class DeliverEvent(Protocol):
    """Delivers an event to the node. Raises the CorgiError with which the node rejects it."""

    def __call__(self, callback: Callable[..., None], /, *arguments: object) -> None: ...


class KafkaFrontend:
    """All Kafka listeners of a node. Does nothing if there are none."""

    def __init__(self, fact: DeliverEvent) -> None:
        self._deliver = fact
        self._listeners: list[KafkaListener] = []
        self._context: KafkaContext
        self._password_worker: PasswordWorker | None = None
        self.ports: dict[str, int] = {}  # by listener

    async def bind(
        self,
        listen: Mapping[str, tuple[str, int]],
        turn: Turn,
        scratch: Scratch,
        client_limit: ClientLimit,
        tls: NodeTls,
        ticks: Ticks,
    ) -> None:
        """Bind the ports. Raises CorgiError "port-in-use" or "invalid-configuration"."""
        if listen:
            self._password_worker = PasswordWorker(turn.loop)
        for name, (host, port) in listen.items():
            assert self._password_worker is not None
            listener = KafkaListener(
                name, self, turn, scratch, self._password_worker, lambda: self._context, client_limit
            )
            listener.tls = tls
            listener.ticks = ticks
            self.ports[name] = await listener.bind(host, port)
            self._listeners.append(listener)

    async def listen(self, node: Node, options: KafkaOptions) -> None:
        """Start serving. A listener without advertised addresses advertises the address that it is bound to."""
        own, advertised = node.options.node, dict(options.advertised)
        for listener in self._listeners:
            advertised.setdefault(listener.name, {own: (listener.where[0], self.ports[listener.name])})
        self._context = KafkaContext(node, replace(options, advertised=advertised), APIS)
        for listener in self._listeners:
            await listener.listen()

    def stop_listening(self) -> None:
        for listener in self._listeners:
            listener.stop_listening()

    def dismiss_clients(self) -> int:
        """Send all clients to other nodes, after answering their accepted requests. Return their number."""
        count = len(self.connections())
        for listener in self._listeners:
            listener.dismiss_all(CorgiError("closed", "the node is impaired"))
        return count

    async def close(self) -> None:
        """Answer the accepted requests, and close all connections."""
        await asyncio.gather(*[listener.close() for listener in self._listeners])
        self.abort()

    def abort(self) -> None:
        for listener in self._listeners:
            listener.abort()
        if self._password_worker is not None:
            self._password_worker.close()

    def connections(self) -> list[FrameConnection]:
        """Return the open connections of all listeners."""
        return [connection for listener in self._listeners for connection in listener.connections]

    def statistics(self) -> tuple[tuple[str, KafkaStatistics], ...]:
        """Return the statistics of each listener."""
        return tuple([(listener.name, listener.statistics()) for listener in self._listeners])

    # -- events -------------------------------------------------------------------------------------------------------

    def kafka_request(self, session: KafkaSession, request: memoryview) -> None:
        try:
            self._deliver(session.received, request)
        except CorgiError as error:
            session.fail(error)

    def kafka_closed(self, session: KafkaSession) -> None:
        self._deliver(lambda: self._context.node.client_closed(session))

    def kafka_drained(self, session: KafkaSession) -> None:
        self._deliver(lambda: self._context.node.client_drained(session))

    def kafka_later(self, session: KafkaSession, call: Callable[[], None]) -> None:
        try:
            self._deliver(lambda: session.run(call))
        except CorgiError as error:
            session.fail(error)
