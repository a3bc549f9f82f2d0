"""The log on real files: no record is released before it is durable, even when the disk fails."""

import asyncio
import errno
import os
import random
import sys
import threading
import time
from asyncio.subprocess import PIPE
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from disk_fixture import (
    CLUSTER,
    SEGMENT_BYTES,
    SMALL,
    DiskLogFixture,
    NoSync,
    accept,
    in_hand,
    running,
    told_by_killed,
    turns,
    unwritten_pages,
)

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Position
from corgi.base.ports import LogRecord
from corgi.core.log.record import DATA_FROM
from corgi.server.runtime import preparer, segments
from corgi.server.runtime.disk import DiskOptions
from corgi.server.runtime.io_vector import IoVector
from corgi.server.runtime.preparer import FillOptions
from corgi.server.runtime.segments import segment_path, write_fully
from corgi.server.runtime.syncer import Syncer, ThreadSyncer, UringSyncer, best_syncer
from corgi.server.runtime.uring import SyncRing
from waiting import PATIENCE_S, eventually

needs_io_uring = pytest.mark.integration("io-uring")


@pytest.fixture(params=[pytest.param(UringSyncer, marks=needs_io_uring), ThreadSyncer])
def options(request: pytest.FixtureRequest) -> DiskOptions:
    """Return options with small segments, once for each kind of syncer."""
    return replace(SMALL, make_syncer=request.param)


async def test_appended_records_are_released_in_order_and_recovered(tmp_path: Path, options: DiskOptions) -> None:
    async with running(tmp_path, options) as world:
        rng = random.Random(1)
        for slot in range(1, 301):
            world.append(slot, size=rng.randrange(0, 3000))
            if rng.random() < 0.3:
                await turns(1)
        await world.until_released(300)
        assert world.slots() == list(range(1, 301))
        record = world.released[123]
        assert await world.read(record, len(record.payload)) == record.payload
        assert world.log.statistics().segments_made > 3
    again = DiskLogFixture(tmp_path, options)
    assert again.recover() == list(range(1, 301))
    await again.log.close()


async def test_log_continues_after_each_restart(tmp_path: Path, options: DiskOptions) -> None:
    for life in range(4):
        async with running(tmp_path, options) as world:
            world.append(*range(life * 50, life * 50 + 50), size=700)
            await world.until_released(50)
    last = DiskLogFixture(tmp_path, options)
    assert last.recover() == list(range(200))
    await last.log.close()


async def test_appends_during_a_sync_share_the_next_write(tmp_path: Path) -> None:
    async with in_hand(tmp_path) as (world, syncer):
        world.append(1)
        world.append(2)
        await turns()
        assert len(syncer.writes) == 1
        for slot in range(3, 40):
            world.append(slot)
            await turns(1)
        assert len(syncer.writes) == 1
        syncer.finish()
        assert world.slots() == [1, 2]
        await turns()
        assert len(syncer.writes) == 2
        syncer.finish()
        assert world.slots() == list(range(1, 40))


async def test_nothing_is_released_before_its_sync_is_done(tmp_path: Path) -> None:
    async with in_hand(tmp_path) as (world, syncer):
        for round_number in range(1, 6):
            world.append(round_number)
            await turns()
            assert len(world.slots()) == round_number - 1
            syncer.finish()
            assert len(world.slots()) == round_number
            await turns()


async def test_append_from_a_release_joins_the_next_write(tmp_path: Path) -> None:
    async with in_hand(tmp_path) as (world, syncer):
        world.append(1)
        await turns()
        world.append(2)

        def answer(records: Sequence[LogRecord]) -> None:
            asyncio.get_running_loop().call_soon(world.append, 3)  # as a driver does at the end of an iteration

        world.on_release = answer
        syncer.finish()
        await turns()
        world.on_release = lambda records: None
        syncer.finish()
        assert world.slots() == [1, 2, 3]


async def dirty_at_release(folder: Path, settings: DiskOptions) -> list[int]:
    """Return, for each release, the number of log pages that were not on disk at that moment."""
    found: list[int] = []
    async with running(folder, settings) as world:
        world.on_release = lambda records: found.append(
            unwritten_pages(segment_path(folder / "wal", records[-1].position // settings.segment_bytes))
        )
        for slot in range(1, 21):
            world.append(slot, size=9000 if slot % 5 == 0 else 100)
            await world.until_released(slot)
        world.on_release = lambda records: None
    return found


@pytest.mark.integration("cachestat")
async def test_the_kernel_has_written_everything_that_is_released(tmp_path: Path, options: DiskOptions) -> None:
    found = await dirty_at_release(tmp_path, options)
    assert len(found) == 20
    assert not any(found)


@pytest.mark.integration("cachestat")
async def test_the_witness_notices_a_sync_that_does_nothing(tmp_path: Path) -> None:
    assert all(await dirty_at_release(tmp_path, replace(SMALL, make_syncer=NoSync)))


@pytest.mark.parametrize("number", [errno.EIO, errno.ENOSPC, errno.EDQUOT])
async def test_a_failed_sync_is_final(tmp_path: Path, number: int) -> None:
    async with in_hand(tmp_path) as (world, syncer):
        world.append(1)
        await turns()
        syncer.finish()
        world.append(2)
        await turns()
        world.append(3)
        syncer.finish(OSError(number, "the disk says no"))
        assert [error.code for error in world.failures] == ["disk-failed"]
        assert world.log.failed is not None
        world.append(4)
        world.log.flush()
        await turns()
        assert world.slots() == [1]
        assert len(syncer.writes) == 2
        assert len(world.failures) == 1
    assert len(syncer.writes) == 2


@needs_io_uring
async def test_kernel_error_is_reported(tmp_path: Path) -> None:
    ring = SyncRing()
    read_end, write_end = os.pipe()
    try:
        ring.fdatasync(write_end)
        ring.wait()
        assert ring.result() == (True, -errno.EINVAL)
        assert ring.result() is None
    finally:
        for fd in (read_end, write_end):
            os.close(fd)
        ring.close()


@pytest.mark.parametrize("make", [pytest.param(UringSyncer, marks=needs_io_uring), ThreadSyncer])
async def test_failed_write_is_reported_asynchronously(make: type[Syncer]) -> None:
    loop = asyncio.get_running_loop()
    syncer = make(loop)  # type: ignore[call-arg]
    read_only = os.open(__file__, os.O_RDONLY)
    try:
        told: asyncio.Future[OSError | None] = loop.create_future()
        syncer.write(read_only, [b"bytes"], 0, lambda error, at: told.set_result(error))
        assert not told.done()
        error = await told
        assert error is not None
        assert error.errno == errno.EBADF
    finally:
        syncer.close()
        os.close(read_only)


@needs_io_uring
@pytest.mark.parametrize("size", [100, 6_000_000])
@pytest.mark.parametrize("way", ["linked", "old-kernel", "early-release", "lazy", "short-writes"])
async def test_ring_writes_everything_before_it_syncs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str, size: int
) -> None:
    loop = asyncio.get_running_loop()
    syncer = UringSyncer(loop)
    ring, path, steps = syncer._ring, tmp_path / "file", []
    ring.can_link &= way != "old-kernel"
    write, result = ring.write, ring.result

    parts = []

    def write_a_part(fd: int, data: IoVector, offset: int, *, then_sync: bool) -> None:
        parts.append(data if parts else IoVector([b"he"]))
        write(fd, parts[-1], offset, then_sync=then_sync and parts[-1] is data)

    def noted_result():
        completion = result()
        steps.extend(["synced"] if completion and completion.is_sync else [])
        return completion

    monkeypatch.setattr(ring, "result", noted_result)
    if way == "short-writes":
        monkeypatch.setattr(ring, "write", write_a_part)
    data = random.Random(1).randbytes(size)
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    done = loop.create_future()
    written = (lambda: steps.append("written")) if way in ("early-release", "lazy") else None
    try:
        buffers = [b"he", bytearray(b"ad"), memoryview(data)[: size // 2], data[size // 2 : -1], data[-1:]]
        syncer.write(fd, buffers, 3, lambda error, _: done.set_result(error), sync=way != "lazy", written=written)
        assert await done is None
    finally:
        syncer.close()
        os.close(fd)
    assert path.read_bytes() == b"\0\0\0head" + data
    assert steps == {"early-release": ["written", "synced"], "lazy": ["written"]}.get(way, ["synced"])


@needs_io_uring
async def test_short_write_is_not_taken_for_a_sync(tmp_path: Path) -> None:
    """The limit on the file size cuts the write short, and then refuses its rest."""
    program = """if True:
        import asyncio, os, resource, signal, sys
        from corgi.server.runtime.syncer import UringSyncer
        async def main():
            done = asyncio.get_running_loop().create_future()
            syncer = UringSyncer(asyncio.get_running_loop())
            fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
            resource.setrlimit(resource.RLIMIT_FSIZE, (5000, 5000))
            syncer.write(fd, [bytes(9000)], 0, lambda error, _: done.set_result(error))
            print((await done).errno)
        asyncio.run(main())
    """
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, tmp_path / "file", stdout=PIPE)
    assert int((await process.communicate())[0]) == errno.EFBIG


@needs_io_uring
async def test_a_syncer_can_be_closed_while_the_kernel_syncs(tmp_path: Path) -> None:
    syncer = UringSyncer(asyncio.get_running_loop())
    fd = os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    try:
        syncer.write(fd, [b"x" * 100_000], 0, lambda error, at: pytest.fail("told after close"))
    finally:
        syncer.close()
        os.close(fd)
    await turns()


async def test_where_io_uring_is_forbidden_a_thread_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    def forbidden(loop: asyncio.AbstractEventLoop) -> Syncer:
        raise OSError(errno.EPERM, "not allowed")

    monkeypatch.setattr("corgi.server.runtime.syncer.UringSyncer", forbidden)
    syncer = best_syncer(asyncio.get_running_loop())
    try:
        assert syncer.name == "thread"
    finally:
        syncer.close()


@pytest.mark.parametrize("error", [CorgiError("invariant-failed", "states"), ZeroDivisionError()])
async def test_a_fault_in_the_states_of_the_groups_stops_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    def broken() -> list[LogRecord]:
        raise error

    monkeypatch.setattr("disk_fixture.states", broken)
    async with running(tmp_path) as world:
        world.append(1)
        await eventually(lambda: bool(world.failures))
        assert [failure.code for failure in world.failures] == ["invariant-failed"]


class FullDisk:
    """Makes the creation of segments fail with ENOSPC while ``full`` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.full = False
        self.tries = 0
        real = segments.make_segment

        def make(*arguments: object) -> None:
            self.tries += 1
            if self.full:
                raise OSError(errno.ENOSPC, "No space left on device")
            real(*arguments)  # type: ignore[arg-type]

        monkeypatch.setattr(preparer, "make_segment", make)


async def test_full_disk_is_reported_and_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = FullDisk(monkeypatch)
    async with running(tmp_path) as world:
        disk.full = True
        world.append(*range(100), size=2000)
        await eventually(lambda: world.log.full)
        tries = disk.tries
        await eventually(lambda: disk.tries >= tries + 3)
        before = len(world.released)
        assert 0 < before < 100
        assert world.fullness == [True]
        assert world.log.statistics().full
        disk.full = False
        await world.until_released(100)
        assert world.slots() == list(range(100))
        assert world.fullness == [True, False]
        assert not world.failures
    again = DiskLogFixture(tmp_path)
    assert again.recover() == list(range(100))
    await again.log.close()


async def fill_file_system(world: DiskLogFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let another program take every byte that is free, now or later, and write until the log notices."""
    world.append(*range(10), size=8000)
    await world.until_released(10)
    await eventually(lambda: world.log.segments() == [1, 2, 3, 4])
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((0,) * 10))
    world.log.end_segment()
    await eventually(lambda: world.log.full)


async def test_full_disk_is_reported_while_its_last_segment_is_created(tmp_path, monkeypatch) -> None:
    """Otherwise a log that is written faster than segments are created would fill its reserve unnoticed."""
    may_finish = threading.Event()
    started = threading.Event()

    def make_slowly(*arguments):
        started.set()
        may_finish.wait(PATIENCE_S)
        segments.make_segment(*arguments)

    async with running(tmp_path) as world:
        world.append(*range(10), size=8000)
        await world.until_released(10)
        await eventually(lambda: world.log.segments() == [1, 2, 3, 4])
        free_bytes = world.log._options.segment_bytes + world.log._options.spare_bytes
        monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1, 1, 0, 0, free_bytes, 0, 0, 0, 0, 0)))
        monkeypatch.setattr(preparer, "make_segment", make_slowly)
        try:
            world.log.end_segment()
            await eventually(started.is_set)
            assert not world.log.full
            world.log.end_segment()
            await eventually(lambda: world.log.full)
        finally:
            may_finish.set()


async def test_full_disk_reuses_the_file_of_a_deleted_segment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(tmp_path) as world:
        await fill_file_system(world, monkeypatch)
        world.log.end_segment()
        await eventually(lambda: world.log.segment == 4)
        world.log.free([1])
        await eventually(lambda: world.log.segments() == [2, 3, 4, 5])
        assert world.fullness == [True]  # the spare is still lacking
        assert not any(segment_path(tmp_path / "wal", 5).read_bytes()[DATA_FROM:])
        world.log.free([2, 3])
        await eventually(lambda: not world.log.full)
        await eventually(lambda: sorted(int(path.name[:16], 16) for path in (tmp_path / "wal").iterdir()) == [4, 5, 6])
        assert not world.failures


async def test_segment_with_a_hard_link_is_not_reused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(tmp_path) as world:
        await fill_file_system(world, monkeypatch)
        copy = tmp_path / "copy"
        copy.hardlink_to(segment_path(tmp_path / "wal", 1))
        content = copy.read_bytes()
        world.log.free([1])
        await eventually(lambda: copy.stat().st_nlink == 1)
        assert world.log.full
    assert copy.read_bytes() == content


async def test_a_node_can_stop_while_the_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = FullDisk(monkeypatch)
    async with running(tmp_path) as world:
        disk.full = True
        world.append(*range(100), size=2000)
        await eventually(lambda: world.log.full and len(world.released) > 20)
    released = world.slots()
    again = DiskLogFixture(tmp_path)
    assert again.recover()[: len(released)] == released
    await again.log.close()


async def test_full_disk_at_startup_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    FullDisk(monkeypatch).full = True
    world = DiskLogFixture(tmp_path)
    world.recover()
    with pytest.raises(CorgiError) as caught:
        world.log.start()
    assert caught.value.code == "disk-full"
    await world.log.close()


def test_failed_segment_allocation_leaves_no_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def no_room(fd: int, offset: int, length: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "posix_fallocate", no_room)
    with pytest.raises(OSError, match="No space"):
        segments.make_segment(tmp_path, segments.LogIdentity(CLUSTER, NodeId(1)), 1, SEGMENT_BYTES, 5)
    assert list(tmp_path.iterdir()) == []


async def test_a_segment_that_was_not_finished_is_cleared_away(tmp_path: Path) -> None:
    async with running(tmp_path) as world:
        world.append(1)
        await world.until_released(1)
    (tmp_path / "wal" / "0000000000000003.wal.new").write_bytes(b"half")
    again = DiskLogFixture(tmp_path)
    assert again.recover() == [1]
    await again.log.close()
    assert not list((tmp_path / "wal").glob("*.new"))


async def test_unsynced_age_tracks_the_oldest_record(tmp_path: Path) -> None:
    async with in_hand(tmp_path) as (world, syncer):
        assert world.log.unsynced_age() == 0.0
        since = time.monotonic()
        world.append(1)
        await turns()
        assert 0.0 < world.log.unsynced_age() <= time.monotonic() - since
        middle = time.monotonic()
        world.append(2)
        syncer.finish()
        await turns()
        assert 0.0 < world.log.unsynced_age() <= time.monotonic() - middle
        syncer.finish()
        await turns()
        assert world.log.unsynced_age() == 0.0


async def test_statistics_count_the_operations(tmp_path: Path, options: DiskOptions) -> None:
    async with running(tmp_path, options) as world:
        for slot in range(10):
            world.append(slot, size=1000)
            await world.until_released(slot + 1)
        told = world.log.statistics()
        assert (told.writes, told.syncs, told.records) == (10, 10, 10)
        assert told.bytes > 10_000
        assert 0.0 < told.sync_p50_s <= told.sync_p99_s <= told.sync_max_s
        assert told.segment == 1
        assert not told.full
        assert not told.failed
        assert told.writer in {"io_uring", "thread"}


async def test_reads_report_missing_data(tmp_path: Path) -> None:
    async with running(tmp_path) as world:
        world.append(1)
        await world.until_released(1)
        record = world.released[0]
        beyond = await world.read(record, 10 * SEGMENT_BYTES)
        assert isinstance(beyond, CorgiError)
        assert beyond.code == "record-damaged"
        nowhere = accept(1)
        nowhere.position = type(record.position)(99 * SEGMENT_BYTES)
        answer = await world.read(nowhere, 5)
        assert isinstance(answer, CorgiError)
        assert "0000000000000063" in answer.message
    closed = await world.read(record, 5)
    assert isinstance(closed, CorgiError)
    assert closed.code == "closed"


async def test_many_reads_at_once_all_come_back(tmp_path: Path) -> None:
    async with running(tmp_path) as world:
        world.append(*range(100), size=3000)
        await world.until_released(100)
        answers = await asyncio.gather(*(world.read(record, 3000) for record in world.released))
        assert answers == [record.payload for record in world.released]
        assert world.log.statistics().reads == 100


async def test_several_values_are_read_at_once_and_come_back_in_their_order(tmp_path: Path) -> None:
    """Reads may span segments, in any order and at any distance. A missing value does not affect the others."""
    async with running(tmp_path) as world:
        world.append(*range(60), size=3000)
        await world.until_released(60)
        records = [*world.released[:20], *reversed(world.released[30:])]
        assert len({record.position // SEGMENT_BYTES for record in records}) > 1
        nowhere = Position(99 * SEGMENT_BYTES)
        last = records[-1]
        places = [(record.position, 3000) for record in records]
        places += [(nowhere, 5), (last.position, 10 * SEGMENT_BYTES), (last.position, 3000)]
        answer: asyncio.Future[list[bytes | CorgiError]] = asyncio.get_running_loop().create_future()
        world.log.read_many(places, answer.set_result)
        assert not answer.done()
        found = await answer
        assert found[: len(records)] == [record.payload for record in records]
        assert [value.code for value in found if isinstance(value, CorgiError)] == ["record-damaged"] * 2
        assert found[-1] == last.payload
        assert world.log.statistics().reads == 1
        assert world.log.statistics().read_bytes == (len(records) + 1) * 3000


@pytest.mark.long
async def test_zeros_ahead_of_the_writer_never_touch_what_was_written(tmp_path: Path, options: DiskOptions) -> None:
    hasty = FillOptions(
        ahead_bytes=3 * SEGMENT_BYTES,
        chunk_bytes=4096,
        margin_bytes=0,
        pause_s=0.0,
        idle_pause_s=0.0,
        busy_bytes=1 << 30,
    )
    for life in range(3):
        async with running(tmp_path, replace(options, fill=hasty)) as world:
            rng = random.Random(life)
            for slot in range(150):
                world.append(life * 150 + slot, size=rng.randrange(0, 4000))
                if rng.random() < 0.5:
                    await world.until_released(slot + 1)
            await world.until_released(150)
    again = DiskLogFixture(tmp_path, options)
    found = [record for record in again.log.recover() if record.kind == accept(1).kind]
    await again.log.close()
    assert [record.slot for record in found] == list(range(450))
    assert all(bytes(record.payload) == bytes([record.slot % 256]) * len(record.payload) for record in found)


async def test_a_write_waits_for_the_zeros_that_it_would_overtake(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = asyncio.get_running_loop()
    begun, finish = asyncio.Event(), threading.Event()

    def slow_zeros(fd: int, start: int, end: int) -> None:
        loop.call_soon_threadsafe(begun.set)
        assert finish.wait(PATIENCE_S)
        segments.write_zeros(fd, start, end)

    monkeypatch.setattr(segments, "FIRST_FILL_BYTES", 0)
    monkeypatch.setattr(preparer, "write_zeros", slow_zeros)
    fill = FillOptions(ahead_bytes=SEGMENT_BYTES, chunk_bytes=8192, margin_bytes=8192, idle_pause_s=0.0)
    async with in_hand(tmp_path, fill=fill) as (world, syncer):
        await asyncio.wait_for(begun.wait(), PATIENCE_S)
        world.append(1, size=2000)  # ends before the zeros
        await turns()
        assert len(syncer.writes) == 1
        syncer.finish()
        world.append(2, size=8000)  # overlaps the zeros
        await turns()
        assert len(syncer.writes) == 1
        finish.set()
        await eventually(lambda: len(syncer.writes) == 2)
        syncer.finish()
        assert world.slots() == [1, 2]
    again = DiskLogFixture(tmp_path)
    assert again.recover() == [1, 2]
    await again.log.close()


def test_short_write_is_continued(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = os.pwritev
    monkeypatch.setattr(os, "pwritev", lambda fd, buffers, offset: real(fd, [b"".join(buffers)[:777]], offset))
    data = [os.urandom(100), os.urandom(5000), b"", os.urandom(3)]
    fd = os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    try:
        write_fully(fd, data, 10)
    finally:
        os.close(fd)
    assert (tmp_path / "file").read_bytes() == bytes(10) + b"".join(data)


def test_a_vector_longer_than_the_kernel_takes_is_cut(tmp_path: Path) -> None:
    data = [bytes([number % 256]) * 3 for number in range(3000)]
    fd = os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT)
    try:
        write_fully(fd, data, 0)
    finally:
        os.close(fd)
    assert (tmp_path / "file").read_bytes() == b"".join(data)


RELEASING = """
    world.on_release = lambda records: print(*(record.slot for record in records), flush=True)
    slot = 0
    while True:
        slot += 1
        world.append(slot, size=slot * 37 % 3000)
        if slot % 3 == 0:
            await eventually(lambda: len(world.released) >= slot - 20)
"""


@pytest.mark.long
async def test_a_process_killed_in_the_middle_lost_nothing_that_it_released(tmp_path: Path) -> None:
    released = await told_by_killed(tmp_path, RELEASING, 60)
    world = DiskLogFixture(tmp_path)
    found = world.recover()
    assert released == list(range(1, len(released) + 1))
    assert found == list(range(1, len(found) + 1))
    assert len(found) >= len(released) >= 60
    world.log.start()
    await world.log.close()


async def test_idle_check_shows_a_hung_disk_and_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.server.runtime.disk.IDLE_CHECK_S", 0.0)
    options = replace(SMALL, make_syncer=ThreadSyncer, close_after_s=3600.0)
    works = threading.Event()
    async with running(tmp_path, options) as world:
        world.append(1)
        await world.until_released(1)
        monkeypatch.setattr("corgi.server.runtime.platform.sync_data", lambda _: works.wait(PATIENCE_S))
        assert world.log.unsynced_age() == 0.0
        world.log.check_if_idle()
        await turns(3)
        assert world.log.unsynced_age() > 0.0
        world.append(2)
        await turns(3)
        works.set()
        await world.until_released(2)
        world.log.check_if_idle()  # the log is closed while this one is in flight
    again = DiskLogFixture(tmp_path, options)
    assert again.recover() == [1, 2]
    await again.log.close()


async def test_segments_are_opened_and_closed_off_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: list[threading.Thread] = []
    descriptors: set[int] = set()
    real_open = os.open
    real_close = os.close

    def watched_open(*arguments: Any) -> int:
        threads.append(threading.current_thread())
        descriptor = real_open(*arguments)
        descriptors.add(descriptor)
        return descriptor

    def watched_close(descriptor: int) -> None:
        threads.append(threading.current_thread())
        descriptors.discard(descriptor)
        real_close(descriptor)

    async with running(tmp_path) as world:
        monkeypatch.setattr(os, "open", watched_open)
        monkeypatch.setattr(os, "close", watched_close)
        world.append(*range(1, 61), size=8000)
        await world.until_released(60)
        assert world.log.segment > 5
        assert threading.current_thread() not in threads
        await eventually(lambda: len(descriptors) <= 3)
    assert not descriptors
