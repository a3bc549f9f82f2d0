"""Logins over real sockets: resource and time limits before authentication, and password checks off the event loop."""

import asyncio
import struct
import threading
from collections.abc import AsyncIterator

import pytest
from sasl_world import PASSWORD, user

from corgi.base.auth.credentials import MECHANISMS, PLAIN, Derivation
from corgi.base.auth.security import Security
from corgi.broker.kafka.login import REQUEST_BYTES_MAX
from corgi.server.runtime import kafka, listening, password_worker
from corgi.server.runtime.password_worker import PasswordWorker
from corgi.testing import embedded
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

HANDSHAKE, AUTHENTICATE, METADATA = 17, 36, 3
TOKEN = b"\0alice\0" + PASSWORD.encode()
WRONG = b"\0alice\0wrong"
Wire = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@pytest.fixture
async def broker(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Broker]:
    monkeypatch.setattr(listening, "SWEEP_S", 0.01)
    security = Security([user("alice")], {embedded.KAFKA: MECHANISMS})
    monkeypatch.setattr(embedded, "OPEN", security)
    async with asyncio.timeout(PATIENCE_S), Broker(kafka=True) as running:
        yield running


async def dial(broker: Broker) -> Wire:
    host, _, port = broker.kafka_servers.partition(":")
    return await asyncio.open_connection(host, int(port))


async def ask(wire: Wire, key: int, version: int, body: bytes) -> bytes:
    """Send a request, and return the response after its correlation ID."""
    reader, writer = wire
    frame = struct.pack(">hhih", key, version, 7, -1) + body
    writer.write(len(frame).to_bytes(4) + frame)
    size = int.from_bytes(await reader.readexactly(4))
    answer = await reader.readexactly(size)
    assert int.from_bytes(answer[:4]) == 7
    return answer[4:]


async def bare(wire: Wire, token: bytes) -> bytes:
    reader, writer = wire
    writer.write(len(token).to_bytes(4) + token)
    return await reader.readexactly(int.from_bytes(await reader.readexactly(4)))


async def shake(wire: Wire, version: int = 1) -> None:
    answer = await ask(wire, HANDSHAKE, version, len(PLAIN).to_bytes(2) + PLAIN.encode())
    assert answer[:2] == b"\0\0"


async def login(wire: Wire, token: bytes) -> int:
    """Log in, and return the error code."""
    return int.from_bytes((await ask(wire, AUTHENTICATE, 0, len(token).to_bytes(4) + token))[:2])


async def test_a_password_opens_the_connection_to_requests_of_any_size(broker: Broker) -> None:
    wire = await dial(broker)
    await shake(wire)
    assert await login(wire, TOKEN) == 0
    many = 10_000
    body = many.to_bytes(4) + b"".join(b"\0\x06" + f"t{i:05}".encode() for i in range(many)) + b"\0"
    assert len(body) > 2 * REQUEST_BYTES_MAX
    assert len(await ask(wire, METADATA, 4, body)) > many
    wire[1].close()


async def test_raw_tokens_follow_the_old_handshake(broker: Broker) -> None:
    wire = await dial(broker)
    await shake(wire, 0)
    assert await bare(wire, TOKEN) == b""
    assert len(await ask(wire, METADATA, 4, b"\xff\xff\xff\xff\0")) > 10
    wire[1].close()
    wire = await dial(broker)
    await shake(wire, 0)
    wire[1].write(len(WRONG).to_bytes(4) + WRONG)
    assert await wire[0].read() == b"", "closed without data that could be mistaken for a token"
    wire[1].close()


async def test_wrong_password_is_reported_before_the_close(broker: Broker) -> None:
    wire = await dial(broker)
    await shake(wire)
    began = asyncio.get_running_loop().time()
    assert await login(wire, WRONG) == 58
    assert asyncio.get_running_loop().time() - began >= 0.1
    assert await wire[0].read() == b""
    wire[1].close()


@pytest.mark.parametrize("size", [-1, REQUEST_BYTES_MAX + 1, 2**31 - 1])
async def test_request_size_is_limited_before_login(broker: Broker, size: int) -> None:
    reader, writer = await dial(broker)
    writer.write(struct.pack(">i", size) + b"x" * 100)
    assert await reader.read() == b""
    writer.close()


async def test_login_has_a_deadline(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    known, stranger = await dial(broker), await dial(broker)
    await shake(known)
    assert await login(known, TOKEN) == 0
    monkeypatch.setattr(kafka, "LOGIN_S", 0.02)
    assert await stranger[0].read() == b""
    assert len(await ask(known, METADATA, 4, b"\xff\xff\xff\xff\0")) > 10
    for _, writer in (known, stranger):
        writer.close()


async def test_concurrent_logins_succeed(broker: Broker) -> None:
    wires = await asyncio.gather(*[dial(broker) for _ in range(50)])
    await asyncio.gather(*map(shake, wires))
    passwords = [TOKEN if i % 2 else WRONG for i in range(len(wires))]
    codes = await asyncio.gather(*[login(wire, token) for wire, token in zip(wires, passwords, strict=True)])
    assert codes == [0 if i % 2 else 58 for i in range(len(wires))]
    for _, writer in wires:
        writer.close()


async def test_pending_logins_are_limited(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(password_worker, "WAITING_MAX", 0)
    wire = await dial(broker)
    await shake(wire)
    wire[1].write(struct.pack(">ihhihi", 14 + len(TOKEN), AUTHENTICATE, 0, 7, -1, len(TOKEN)) + TOKEN)
    assert await wire[0].read() == b"", "no response claims that the password is wrong"
    wire[1].close()


async def test_disconnect_during_a_password_check_is_harmless(broker: Broker) -> None:
    for _ in range(5):
        wire = await dial(broker)
        await shake(wire)
        wire[1].write(struct.pack(">ihhihi", 14 + len(TOKEN), AUTHENTICATE, 0, 7, -1, len(TOKEN)) + TOKEN)
        await wire[1].drain()
        wire[1].close()
    wire = await dial(broker)
    await shake(wire)
    assert await login(wire, TOKEN) == 0
    wire[1].close()


async def test_passwords_are_checked_serially_off_the_event_loop() -> None:
    loop = asyncio.get_running_loop()
    begun, go_on = threading.Event(), threading.Event()

    class Slow(Derivation):
        def run(self) -> bytes:
            assert not begun.is_set(), "derivations run one at a time"
            begun.set()
            held_up = not go_on.wait(PATIENCE_S)
            begun.clear()
            return b"the loop stood still" if held_up else self.salt

    beside = PasswordWorker(loop)
    results: list[bytes] = []
    done: asyncio.Future[None] = loop.create_future()
    for i in range(3):
        beside.derive(Slow("SCRAM-SHA-512", b"secret", bytes([i]), 4096), results.append)
    beside.derive(Slow("SCRAM-SHA-512", b"secret", b"last", 4096), lambda _: done.set_result(None))
    assert begun.wait(PATIENCE_S)
    go_on.set()
    await done
    assert results == [b"\0", b"\1", b"\2"]
    beside.close()


async def test_pending_checks_are_dropped_at_shutdown() -> None:
    beside = PasswordWorker(asyncio.get_running_loop())
    told: list[bytes] = []
    for _ in range(10):
        beside.derive(Derivation("SCRAM-SHA-512", b"secret", b"salt", 4096), told.append)
    beside.close()
    beside._thread.shutdown(wait=True)
    await asyncio.sleep(0)
    assert told == []
