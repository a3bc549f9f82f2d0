"""Clients cope with the DNS answers of a headless service. The resolver is a mock."""

import asyncio
import importlib
import socket
import threading
from typing import Any

import pytest

from corgi.client.transport import dialing
from corgi.client.transport.dialing import Connector
from corgi.server.ports import reserve_free
from waiting import PATIENCE_S


class Resolver:
    """Answers the name "nodes" with loopback ``ports``, once ``released`` is set."""

    def __init__(self) -> None:
        self.ports: list[int] = []
        self.released = threading.Event()
        self.released.set()
        self._numeric = socket.getaddrinfo

    def __call__(self, host: str, port: int, *arguments: Any, **named: Any) -> Any:
        if host != "nodes":
            return self._numeric(host, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        self.released.wait(PATIENCE_S)
        if not self.ports:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        mapped = [(socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("::ffff:127.0.0.1", self.ports[0], 0, 0))]
        return mapped + [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", one)) for one in self.ports]


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Resolver:
    monkeypatch.setattr(socket, "getaddrinfo", mock := Resolver())
    monkeypatch.setattr(dialing, "FRESH_S", -1.0)
    return mock


async def reached(connector: Connector) -> int:
    with await connector.connect("nodes", 1) as sock:
        return int(sock.getpeername()[1])


async def test_every_live_address_is_tried_and_survives_a_failed_lookup(resolver: Resolver) -> None:
    connector = Connector()
    with pytest.raises(socket.gaierror):
        await reached(connector)
    with (
        reserve_free(1) as stale,
        socket.create_server(("127.0.0.1", 0)) as a,
        socket.create_server(("127.0.0.1", 0)) as b,
    ):
        live = {a.getsockname()[1], b.getsockname()[1]}
        resolver.ports = [*stale.ports, *live]
        assert {await reached(connector), await reached(connector)} == live
        resolver.ports = []
        assert await reached(connector) in live


async def test_a_lookup_slower_than_the_timeout_blocks_nothing_and_is_still_used(resolver: Resolver) -> None:
    connector = Connector()
    with socket.create_server(("127.0.0.1", 0)) as server:
        resolver.ports = [server.getsockname()[1]]
        resolver.released.clear()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(reached(connector), 0.01)
        resolver.released.set()
        assert await reached(connector) == resolver.ports[0]


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_a_socket_that_closes_while_it_is_handed_over_keeps_no_descriptor(loop: str) -> None:
    class Aborting(asyncio.Protocol):
        def __init__(self) -> None:
            self.lost = asyncio.Event()

        def connection_made(self, transport: Any) -> None:
            transport.abort()

        def connection_lost(self, _error: object) -> None:
            self.lost.set()

    async def descriptor_afterwards() -> int:
        with socket.create_server(("127.0.0.1", 0)) as server:
            sock, protocol = await Connector().connect(*server.getsockname()), Aborting()
            await dialing.hand_to_loop(sock, protocol)
            await protocol.lost.wait()
            return sock.detach()

    assert importlib.import_module(loop).run(descriptor_afterwards()) == -1


async def test_new_address_is_tried_while_the_old_one_is_silent(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    connect, old_port = loop.sock_connect, 1

    async def connect_unless_old(sock: socket.socket, address: tuple[str, int]) -> None:
        if address[1] == old_port:
            resolver.ports = [server.getsockname()[1]]
            await asyncio.Event().wait()
        await connect(sock, address)

    monkeypatch.setattr(loop, "sock_connect", connect_unless_old)
    monkeypatch.setattr(dialing, "STAGGER_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as server:
        resolver.ports = [old_port]
        assert await asyncio.wait_for(reached(Connector()), 5.0) == server.getsockname()[1]
