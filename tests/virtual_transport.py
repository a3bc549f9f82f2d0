"""The SDK's connections to simulated nodes. Only the socket is replaced: frames are encoded and validated as usual."""

import asyncio
from collections.abc import Iterable
from typing import Any

from corgi.base.errors import CorgiError
from corgi.client.core.links import Address
from corgi.client.transport.connection import Connection
from corgi.client.transport.shell import Shell
from corgi.sim.clients.sdk import DIAL_S
from corgi.sim.clients.sessions import Connections, SimSession
from corgi.sim.cluster import CLUSTER, node_at
from corgi.wire.messages import WireMessage
from corgi.wire.receiver import Receiver, Scratch
from corgi.wire.session import ServerSession

_SCRATCH = Scratch()


class VirtualShell(Shell):
    """The SDK's shell, which dials simulated nodes."""

    def __init__(self, network: Connections, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._network = network

    async def start(self) -> None:
        self.sibling = None  # no lease keeper, because that is a thread
        await super().start()

    async def _dial(self, address: Address) -> None:
        await asyncio.sleep(DIAL_S)
        connection = Connection(self, address, self._scratch)
        transport = VirtualTransport(self._network, address, connection, self.process_name)
        if transport.session is None:
            self._dial_failed(address, CorgiError("unreachable", "Connection refused"))
        else:
            connection.connection_made(transport)


class VirtualTransport(asyncio.Transport):
    """Translates between the client's bytes and the messages of a ``SimSession``."""

    def __init__(self, network: Connections, address: Address, connection: Connection, name: str) -> None:
        super().__init__()
        node = node_at(address.port)
        self.name = name
        self.session = network.connect(node, self)
        self._process = network.cluster.process_of(node) if self.session else None
        self._loop = asyncio.get_running_loop()
        self._connection = connection
        self._receiver = Receiver(_SCRATCH)
        self._server = ServerSession(CLUSTER, node)
        self._correlations: dict[int, int] = {}  # the client's, by those of the simulated session
        self._aborted = False

    # The client's side

    def writelines(self, buffers: Iterable[bytes]) -> None:
        for frame in self._receiver.feed(b"".join(buffers)):
            try:
                request = self._server.request(frame)
            except CorgiError as error:
                self._server.fail(error)
                self.session.cut()
                request = None
            if request is None:  # a handshake or a refusal, which a paused node does not send either
                self._process.call(self._loop.call_soon, self._read)
            else:
                number = self.session.request(request.message, bytes(request.payload))
                self._correlations[number] = request.correlation

    def abort(self) -> None:
        self._aborted = True
        self.session.close()
        self.disconnected(self.session)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: writes never wait."""

    def get_write_buffer_size(self) -> int:
        return 0

    def _read(self) -> None:
        data = memoryview(b"".join(self._server.outbox.take()))
        while data and not self._aborted:
            buffer = self._connection.get_buffer(-1)
            size = min(len(buffer), len(data))
            buffer[:size] = data[:size]
            data = data[size:]
            self._connection.buffer_updated(size)

    # The node's side

    def answered(self, session: SimSession, correlation: int, reply: WireMessage, payload: bytes) -> None:
        if original := self._correlations.pop(correlation):
            self._send(original, reply, payload)

    def pushed(self, session: SimSession, message: WireMessage, payload: bytes) -> None:
        self._send(0, message, payload)

    def disconnected(self, session: SimSession) -> None:
        self._loop.call_soon(self._connection.connection_lost, None)

    def _send(self, correlation: int, message: WireMessage, payload: bytes) -> None:
        self._server.reply(correlation, message, [payload])
        self._loop.call_soon(self._read)
