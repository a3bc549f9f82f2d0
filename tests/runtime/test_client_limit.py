"""The client limit: file descriptors stay reserved for the log and peers, and rejected clients get a clear error."""

import asyncio
import contextlib
import os
import resource
import struct
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from disk_fixture import NO_FILL, SEGMENT_BYTES, running
from net_world import CLUSTER, HOST, Probe, Witness
from peer_witness import PeerWitness

import corgi
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.core.log.record import DATA_FROM, LogIdentity
from corgi.core.paxos.node_messages import PeerHello
from corgi.server.runtime import client_limit as limit_module
from corgi.server.runtime.client_limit import ClientLimit
from corgi.server.runtime.net import Listener
from corgi.server.runtime.platform import raise_file_limit
from corgi.server.runtime.preparer import Preparer
from corgi.server.runtime.segments import segment_numbers
from corgi.server.runtime.turn import Turn
from corgi.testing.embedded import Broker
from corgi.wire.frame import encode_frame
from corgi.wire.receiver import Scratch
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


class Abortable:
    def __init__(self) -> None:
        self.aborted = False

    def abort(self) -> None:
        self.aborted = True


def few(limit: int) -> ClientLimit:
    client_limit = ClientLimit(files=1024)
    client_limit._free = 4 * limit
    return client_limit


@contextlib.contextmanager
def no_files_left() -> Iterator[None]:
    """Prevent the process from opening any more files."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, hard))  # a descriptor that is closed meanwhile stays above this
    try:
        with pytest.raises(OSError, match="Too many open files"):
            os.close(os.open("/", os.O_RDONLY))
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_connection_limit_follows_the_file_limit() -> None:
    opened = len(os.listdir("/proc/self/fd"))
    assert 700 <= ClientLimit(files=1024 + opened).limit <= 768 + 1
    assert ClientLimit(files=200 + opened).limit == 50, "a low file limit still admits some clients"
    client_limit = ClientLimit(files=1024 + opened)
    before, client_limit.peers = client_limit.limit, range(132)
    assert client_limit.limit == before - 200, "peer links take priority in a large cluster"


def test_oldest_pending_connection_is_dropped_first() -> None:
    client_limit = few(limit=10)
    guests = [Abortable() for _ in range(limit_module.NEWCOMERS_MAX + 2)]
    for connection in guests:
        client_limit.opened(connection)
    assert [connection.aborted for connection in guests[:4]] == [True, True, False, False]
    client_limit.admit(guests[-1])
    client_limit.closed(guests[-1])
    assert client_limit.taken == 0


def test_warning_precedes_the_connection_limit(caplog: pytest.LogCaptureFixture) -> None:
    client_limit = few(limit=10)
    guests = [Abortable() for _ in range(10)]
    for connection in guests[:7]:
        client_limit.admit(connection)
    assert not caplog.records
    for connection in guests[7:]:
        client_limit.admit(connection)
    (record,) = caplog.records
    assert "1024 open files" in record.getMessage()


def test_process_raises_its_file_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 512), hard))
        raise_file_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (hard, hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


async def test_excess_client_gets_an_error_and_peers_still_connect() -> None:
    peers = PeerWitness()
    turn = Turn(asyncio.get_running_loop(), lambda: None)
    listener = Listener(Witness(), peers, turn, Scratch(), cluster=CLUSTER, node=NodeId(1), client_limit=few(limit=2))
    port = await listener.bind(HOST, 0)
    await listener.listen()

    async def refusal() -> str:
        """Return the node's reason, or nothing if the client gave up before the response."""
        with pytest.raises(CorgiError) as caught:
            await corgi.connect(f"{HOST}:{port}", connect_timeout="0.5s")
        return str(caught.value).partition("at most ")[2]

    try:
        inside = [await Probe.connect(port) for _ in range(2)]
        assert (await eventually(refusal)).startswith("2 clients, because it is limited to 1024 open files")
        hello = PeerHello(1, 1, CLUSTER, NodeId(2), bytes(16), 1, "data", 8)
        _, writer = await asyncio.open_connection(HOST, port)
        writer.write(encode_frame(PeerHello.TYPE, hello, 0, 0))
        await eventually(lambda: bool(peers.frames))
        writer.close()
        await inside.pop().close()
        await eventually(lambda: listener.client_limit.taken == 1)
        await (await Probe.connect(port)).close()
        await inside.pop().close()
    finally:
        await listener.close()


async def test_excess_kafka_client_gets_an_error() -> None:
    async with asyncio.timeout(PATIENCE_S), Broker(kafka=True) as broker:
        broker._driver.client_limit._free = 0
        host, _, port = broker.kafka_servers.partition(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(struct.pack(">ihhih", 10, 18, 0, 7, -1))  # ApiVersions
        answer = await reader.read()
        assert struct.unpack_from(">iih", answer)[1:] == (7, 89), "THROTTLING_QUOTA_EXCEEDED, then EOF"
        writer.close()


async def test_log_resumes_when_descriptors_are_available(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next segment exists but cannot be opened. Regression: the node exited and reported a failed disk."""
    refused: list[str] = []
    really = os.open

    def opened(path: str | Path, *arguments: int) -> int:
        try:
            return really(path, *arguments)
        except OSError:
            refused.append(threading.current_thread().name)
            raise

    async with running(tmp_path) as world:
        world.append(1)
        await world.until_released(1)
        await eventually(lambda: world.log.statistics().segments_made == 2)  # the next segment exists
        monkeypatch.setattr(os, "open", opened)
        with no_files_left():
            world.append(*range(2, 20), size=SEGMENT_BYTES // 10)
            read = asyncio.create_task(world.read(world.released[0], 5))
            await eventually(lambda: len(set(refused)) >= 2)
        await world.until_released(19)
        assert await read == bytes([1]) * 5, "the reader waited as well"
        assert world.failures == []


async def test_segment_is_created_when_descriptors_are_available(tmp_path: Path) -> None:
    told: list[str | int] = []
    preparer = Preparer(
        tmp_path, LogIdentity(CLUSTER, NodeId(1)), SEGMENT_BYTES, asyncio.get_running_loop(), NO_FILL,
        retry_s=0.001, spare_bytes=0, on_made=lambda number, _: told.append(number),
        on_full=lambda: told.append("full"), on_failed=lambda error: pytest.fail(str(error)),
    )  # fmt: skip
    preparer.begin(1, DATA_FROM, [])
    try:
        with no_files_left():
            preparer.make(7)
            await eventually(lambda: told[:1] == ["full"])
        await eventually(lambda: told[-1:] == [7])
        assert segment_numbers(tmp_path) == [7]
    finally:
        preparer.close()
