"""The node driver: event delivery, one flush per event loop iteration, timers, and permanent shutdown on failure."""

import asyncio
import errno
import logging
import socket
import threading
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest
from net_world import CLUSTER, HOST, FakeNode, Probe, options

from corgi.base import levels
from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot, TopicId
from corgi.base.limits import KIB
from corgi.base.ports import ClientSession, LogRecord, RecordKind
from corgi.broker.options import NodeOptions
from corgi.core.paxos.node_messages import Heartbeat
from corgi.server.runtime.disk import DiskOptions
from corgi.server.runtime.drive import Driver, FolderWriter
from corgi.server.runtime.durable import replace_file
from corgi.server.runtime.folder import Folder, read_identity
from corgi.server.runtime.node_timer import LATE_S
from corgi.wire import messages as m
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long


SEGMENT = DiskOptions(segment_bytes=256 * KIB)


def driver_of(folder: Path, node_options: NodeOptions | None = None, **changes: Any) -> Driver:
    settings: dict[str, Any] = {"disk": SEGMENT, "make_node": FakeNode, **changes}
    return Driver(node_options or options(1, (1,)), folder, **settings)


def fake(driver: Driver) -> FakeNode:
    return cast(FakeNode, driver.node)


def record(slot: int) -> LogRecord:
    return LogRecord(RecordKind.ACCEPT, GroupId(0), Ballot(65537), Slot(slot), Slot(0), b"value")


@pytest.fixture
async def driver(tmp_path: Path) -> AsyncIterator[Driver]:
    driver = driver_of(tmp_path)
    await driver.start()
    yield driver
    await driver.stop()


async def test_batch_of_events_is_flushed_once_and_answered(driver: Driver) -> None:
    node = fake(driver)
    node.answer = lambda session, correlation, *_: session.reply(correlation, m.Pong())
    probe = await Probe.connect(driver.port)
    for _ in range(10):
        probe.session.request(m.Ping())
    node.calls.clear()
    probe.send()
    for _ in range(10):
        assert (await probe.take()).message == m.Pong()
    assert node.calls == ["request"] * 10 + ["flush"]
    await probe.close()
    await eventually(lambda: len(node.closed) == 1)


async def test_a_client_is_sent_to_the_address_that_was_bound(tmp_path: Path) -> None:
    driver = driver_of(tmp_path, options(1, (1, 2)))
    port = await driver.bind()
    assert await driver.start({NodeId(1): (HOST, 0), NodeId(2): (HOST, 1)}) == port
    assert fake(driver).options.addresses == {1: (HOST, port), 2: (HOST, 1)}
    await driver.stop()


async def test_records_come_back_synced_and_after_a_restart(tmp_path: Path) -> None:
    driver = driver_of(tmp_path)
    await driver.start()
    node = fake(driver)
    node.wal.append(record(1))
    node.wal.append(record(2))
    await eventually(lambda: len(node.synced) == 2)
    read: list[bytes | CorgiError] = []
    node.calls.clear()
    node.wal.read(node.synced[1].position, 5, read.append)
    await eventually(lambda: read)
    assert read == [b"value"]
    await eventually(lambda: node.calls == ["flush"])
    await driver.stop()
    again = driver_of(tmp_path)
    await again.start()
    slots = [found.slot for found in fake(again).recovered_records if found.kind is RecordKind.ACCEPT]
    assert slots == [1, 2]
    assert fake(again).calls[0] == "start"
    await again.stop()


async def test_iteration_writes_sockets_first_and_the_log_once(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    node = fake(driver)
    waiting: list[int] = []
    flush = driver.disk.flush

    def look() -> None:
        waiting.append(node.requests[-1][0].buffered())
        flush()

    def take(session: ClientSession, correlation: int, *_: object) -> None:
        session.reply(correlation, m.Pong())
        node.wal.append(record(1))
        node.on_flush = once

    def once() -> None:
        node.wal.append(record(2))
        node.on_flush = lambda: None

    node.answer = take
    probe = await Probe.connect(driver.port)
    monkeypatch.setattr(driver.disk, "flush", look)
    before = driver.disk.statistics().writes
    await probe.ask(m.Ping())
    await eventually(lambda: len(node.synced) == 2)
    assert waiting[0] == 0
    assert driver.disk.statistics().writes == before + 1
    await probe.close()


async def test_request_error_becomes_its_reply(driver: Driver) -> None:
    def refuse(*_: object) -> None:
        raise CorgiError("overloaded", "not now")

    fake(driver).answer = refuse
    probe = await Probe.connect(driver.port)
    answer = await probe.ask(m.Ping())
    assert answer.message == m.ErrorReply(14, "not now")
    assert driver.failure is None
    await probe.close()


FAULTS: list[tuple[Callable[[], Exception], str]] = [
    (lambda: InvariantError("two values in one slot"), "two values in one slot"),
    (lambda: KeyError("gone"), "KeyError at test_drive.py:"),
]


@pytest.mark.parametrize(("make", "said"), FAULTS, ids=["invariant", "exception"])
@pytest.mark.parametrize("where", ["request", "flush", "advance", "synced"])
async def test_a_fault_of_the_node_stops_it_with_a_clear_error(
    driver: Driver, where: str, make: Callable[[], Exception], said: str, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(*_: object) -> None:
        raise make()

    node = fake(driver)
    probe = await Probe.connect(driver.port)
    if where == "request":
        node.answer = lambda *_: fail()
        probe.request(m.Ping())
    elif where == "flush":
        node.on_flush = fail
        driver._turn.wake()
    elif where == "advance":
        node.on_advance = fail
        node.deadline = node.clock.now()
        driver._turn.wake()
    else:
        node.log_synced = fail  # type: ignore[method-assign]
        node.wal.append(record(1))
    with pytest.raises(CorgiError, match="invariant-failed") as caught:
        await driver.wait()
    assert said in caught.value.message
    assert driver.failure is caught.value
    assert await probe.rest() == b""
    probe.writer.close()
    calls = list(node.calls)
    driver.peer_lost(NodeId(2))
    driver.heartbeat(NodeId(2), Heartbeat(1, 0, 0, 0, ()))
    await asyncio.sleep(0)
    assert node.calls == calls
    assert node.events == []
    (line,) = [found for found in caplog.records if found.levelno == logging.CRITICAL]
    assert line.exc_info is None
    assert "hint:" in line.getMessage()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(HOST, driver.port)


async def test_a_disk_that_fails_stops_the_node(driver: Driver, caplog: pytest.LogCaptureFixture) -> None:
    probe = await Probe.connect(driver.port)
    driver.disk._fail(CorgiError("disk-failed", "the sync said no"))
    with pytest.raises(CorgiError, match="the sync said no"):
        await driver.wait()
    assert await probe.rest() == b""
    probe.writer.close()
    await driver.stop()
    assert "disk-failed" in caplog.text


async def test_timer_fires_at_the_deadline(driver: Driver) -> None:
    node = fake(driver)
    for delay in (0.0, 0.0004, 0.015):
        node.calls.clear()
        node.deadline = due = node.clock.now() + delay
        driver._turn.wake()
        await eventually(lambda: "advance" in node.calls)
        assert node.clock.now() >= due - 0.001


async def test_withdrawn_deadline_wakes_nothing_and_the_later_timer_stays(driver: Driver) -> None:
    node = fake(driver)
    now = node.clock.now()
    node.deadline = now + 3600
    driver._turn.wake()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    [far] = driver._timer._timers
    for deadline in (now + 1800, now + 3600):
        node.deadline = deadline
        driver._timer.arm()
    assert driver._timer._timers == [far]
    node.deadline = now + 0.01
    driver._turn.wake()
    await eventually(lambda: "advance" in node.calls)
    assert node.clock.now() < now + 3600


async def test_input_is_read_before_timers_after_a_stall(driver: Driver) -> None:
    """Otherwise a node whose event loop stalled would suspect peers whose heartbeats are unread in its sockets."""
    node = fake(driver)
    probe = await Probe.connect(driver.port)
    node.calls.clear()
    node.deadline = node.clock.now() + 0.010
    driver._turn.wake()
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    since = time.monotonic()
    probe.request(m.Ping())
    while time.monotonic() < since + 0.010 + 2 * LATE_S:
        pass  # block the event loop
    await eventually(lambda: "advance" in node.calls)
    assert node.calls.index("lag") < node.calls.index("advance")
    assert node.calls.index("request") < node.calls.index("advance")
    assert node.lags[0] > LATE_S
    statistics = driver.statistics()
    assert statistics.late_timers == 1
    assert statistics.lag_max_s > LATE_S
    assert node.counters["loop_stalls"] == 1
    await probe.close()


async def test_a_deadline_that_was_over_long_ago_is_no_stall(driver: Driver) -> None:
    node = fake(driver)
    node.calls.clear()
    node.deadline = node.clock.now() - 7200
    driver._turn.wake()
    await eventually(lambda: "advance" in node.calls)
    assert driver.statistics().lag_max_s < 3600
    assert all(lag < 3600 for lag in node.lags)


async def test_work_left_by_a_flush_runs_in_the_next_iteration(driver: Driver) -> None:
    node = fake(driver)
    node.calls.clear()
    node.unflushed = True

    def flushed() -> None:
        node.unflushed = node.calls.count("flush") < 3

    node.on_flush = flushed
    driver._turn.wake()
    await eventually(lambda: not node.unflushed)
    for _ in range(10):
        await asyncio.sleep(0)
    assert node.calls == ["flush"] * 3


async def test_a_graceful_stop_waits_until_the_node_has_stopped(tmp_path: Path) -> None:
    driver = driver_of(tmp_path)
    await driver.start()
    node = fake(driver)
    node.on_stop = lambda: None
    probe = await Probe.connect(driver.port)
    stopping = asyncio.create_task(driver.stop())
    await eventually(lambda: "stop" in node.calls)
    for _ in range(3):  # asyncio's own loop closes the listening socket two iterations later
        await asyncio.sleep(0)
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection(HOST, driver.port)
    node.answer = lambda session, correlation, *_: session.reply(correlation, m.Pong())
    assert (await probe.ask(m.Ping())).message == m.Pong()
    assert not stopping.done()
    node.stopped = True
    driver._turn.wake()
    with pytest.raises(CorgiError, match="the node is shutting down"):
        await probe.take()
    probe.writer.close()
    await stopping
    await driver.wait()
    assert driver.failure is None
    await driver.stop()


async def test_graceful_stop_has_a_timeout(tmp_path: Path) -> None:
    driver = driver_of(tmp_path)
    await driver.start()
    node = fake(driver)
    node.on_stop = lambda: None
    await driver.stop(timeout_s=0.01)
    await driver.wait()
    assert node.stop_timeout_s == 0.01


async def test_a_second_stop_does_not_wait(tmp_path: Path) -> None:
    driver = driver_of(tmp_path)
    await driver.start()
    fake(driver).on_stop = lambda: None
    stopping = asyncio.create_task(driver.stop(timeout_s=3600))
    await eventually(lambda: "stop" in fake(driver).calls)
    await driver.stop()
    await stopping


async def test_a_port_in_use_leaves_nothing_behind(driver: Driver, tmp_path: Path) -> None:
    second = driver_of(tmp_path / "second", host=HOST, port=driver.port)
    with pytest.raises(CorgiError, match="port-in-use"):
        await second.start()
    await second.stop()
    tasks = [task for task in asyncio.all_tasks() if task.get_name().startswith("corgi")]
    assert tasks == []


@asynccontextmanager
async def real_cluster(tmp_path: Path, count: int) -> AsyncIterator[dict[int, Driver]]:
    members = range(1, count + 1)
    folders = [Folder.bootstrap(tmp_path / str(n), CLUSTER, NodeId(n), 4, segment_bytes=256 * KIB) for n in members]
    drivers = {}
    for folder in folders:
        node_options = options(
            folder.node, members, incarnation=folder.incarnation, boot=folder.boot, groups=folder.groups
        )
        drivers[int(folder.node)] = Driver(node_options, folder.path, disk=SEGMENT, recovered=folder.mark_recovered)
    try:
        addresses = {NodeId(n): (HOST, await driver.bind()) for n, driver in drivers.items()}
        for driver in drivers.values():
            await driver.start(addresses)
        yield drivers
    finally:
        await asyncio.gather(*[driver.stop(timeout_s=0.1) for driver in drivers.values()])
        for folder in folders:
            folder.close()


async def answered(probe: Probe, message: m.WireMessage) -> Any:
    """Repeat a request until it succeeds, since a new cluster has no leaders yet."""

    async def attempt() -> Any:
        reply = (await probe.ask(message)).message
        return None if getattr(reply, "error", 0) else reply

    return await eventually(attempt)


async def known(probe: Probe, name: str) -> Any:
    """Wait until the node knows the topic, and return its metadata."""

    async def attempt() -> Any:
        reply = cast(m.MetadataReply, (await probe.ask(m.Metadata((name,)))).message)
        return None if reply.topics[0].error else reply

    return await eventually(attempt)


@pytest.mark.parametrize("count", [1, 3])
async def test_real_nodes_on_real_sockets_take_a_topic(tmp_path: Path, count: int) -> None:
    async with real_cluster(tmp_path, count) as drivers:
        probes = [await Probe.connect(driver.port) for driver in drivers.values()]
        reply = await answered(probes[-1], m.CreateTopic("t", 2))
        assert reply.topic.topic >= TopicId(16)
        for probe in probes:
            (topic,) = (await known(probe, "t")).topics
            assert topic.topic == reply.topic.topic
        assert all(driver.failure is None for driver in drivers.values())
        for probe in probes:
            await probe.close()


class Noted:
    """A stub data folder that records the notes written to it, and calls ``done`` for each."""

    def __init__(self, done: Callable[[], None] = lambda: None) -> None:
        self.calls: list[str] = []
        self.done = done

    def driver(self, folder: Path, **changes: Any) -> Driver:
        notes = FolderWriter(
            *[partial(self.note, name) for name in ("recovered", "stopped", "sync failed", "level", "founders")]
        )
        return driver_of(folder, options(1, (1,), memory_groups=1), notes=notes, **changes)

    def note(self, name: str) -> None:
        self.calls.append(name)
        self.done()


def refuse() -> None:
    raise CorgiError("disk-full", "no disk space for the node's files")


async def test_node_stops_although_the_clean_shutdown_marker_fails(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    noted = Noted(refuse)
    driver = noted.driver(tmp_path)
    await driver.start()
    fake(driver).stopped = True
    await driver.stop()
    await driver.wait()
    assert noted.calls == ["stopped"]
    assert "no disk space for the node's files" in caplog.text


async def test_driver_stops_despite_errors_while_closing(tmp_path: Path) -> None:
    def fault() -> None:
        raise ValueError("a fault")

    driver = Noted(fault).driver(tmp_path)
    await driver.start()
    fake(driver).stopped = True
    with pytest.raises(ValueError, match="a fault"):
        await driver.stop()
    await asyncio.wait_for(driver.wait(), PATIENCE_S)


async def test_hung_disk_only_postpones_a_feature_level(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    responds = threading.Event()
    writes: list[Path] = []

    def hung(path: Path, content: bytes) -> None:
        writes.append(path)
        responds.wait(PATIENCE_S)
        replace_file(path, content)

    def recorded() -> bool:
        with suppress(CorgiError):
            fake(driver).membership.levels.note(levels.NEWEST, ())
            return True
        return False

    with Folder.rejoin(tmp_path, CLUSTER, NodeId(1), 4, segment_bytes=256 * KIB) as folder:
        driver = driver_of(tmp_path, notes=FolderWriter.of(folder))
        await driver.start()
        monkeypatch.setattr("corgi.server.runtime.bounded_wait.WAIT_S", 0.05)
        monkeypatch.setattr("corgi.server.runtime.folder.replace_file", hung)
        assert [recorded(), recorded(), driver.running] == [False, False, True]
        responds.set()
        await eventually(recorded)
        await driver.stop()
    assert (read_identity(tmp_path).level, len(writes)) == (levels.NEWEST, 1)


async def test_no_marker_is_written_without_memory_groups(tmp_path: Path) -> None:
    noted = Noted()
    notes = FolderWriter(
        *[partial(noted.note, name) for name in ("recovered", "stopped", "sync failed", "level", "founders")]
    )
    driver = driver_of(tmp_path, notes=notes)
    await driver.start()
    fake(driver).stopped = True
    await driver.stop()
    assert noted.calls == []


async def test_sync_failure_at_startup_is_recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The data that the sync was meant to repair could be read by the next start, and then lost in a power loss."""
    first = Noted().driver(tmp_path)
    await first.start()
    first.disk.append(record(1))
    await eventually(lambda: first.disk.statistics().syncs > 0)
    first.disk.abort()
    await first.stop()

    def failing(_: int) -> None:
        raise OSError(errno.EIO, "the disk says no")

    noted = Noted()
    driver = noted.driver(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("os.fsync", failing)
        with pytest.raises(CorgiError, match="the disk says no") as caught:
            await driver.start()
    assert caught.value.code == "disk-failed"
    assert noted.calls == ["sync failed"]


@pytest.mark.parametrize("noting", [lambda: None, refuse])
async def test_disk_failure_is_recorded_after_links_close(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, noting: Callable[[], None]
) -> None:
    """The note is written to the same disk, which may hang. Peers must not wait for this node in the meantime."""
    link: list[str] = []

    def look() -> None:
        try:
            sock.recv(1)
            link.append("ended")
        except ConnectionResetError:
            link.append("ended")
        except TimeoutError:
            link.append("open")
        noting()

    noted = Noted(look)
    driver = noted.driver(tmp_path)
    await driver.start()
    with socket.create_connection((HOST, driver.port)) as sock:
        # A connection is counted one event loop iteration before it has a transport that can be closed.
        await eventually(lambda: any(one._transport for one in driver.listener.connections))
        sock.settimeout(PATIENCE_S)
        driver.disk._fail(CorgiError("disk-failed", "the sync said no"))
        with pytest.raises(CorgiError, match="the sync said no"):
            await driver.wait()
        await driver.stop()
    assert noted.calls == ["sync failed"]
    assert link == ["ended"]
    assert ("reboot the machine" in caplog.text) is (noting is refuse)
