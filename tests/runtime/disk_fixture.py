"""Helpers for tests of the log on real files.

They include a log that records its releases, manually controlled syncers, and a probe that asks the kernel whether data
has reached the disk.
"""

import asyncio
import contextlib
import ctypes
import os
import sys
import textwrap
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from pathlib import Path

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Ballot, GroupId, NodeId, Slot
from corgi.base.ports import FaultyRecord, Hole, LogRecord, RecordKind
from corgi.server.runtime.disk import DiskLog, DiskOptions
from corgi.server.runtime.preparer import FillOptions
from corgi.server.runtime.segments import write_fully
from corgi.server.runtime.syncer import Done, Written
from waiting import eventually

CLUSTER = b"c" * 16
NODE = NodeId(3)
SEGMENT_BYTES = 64 * 1024
NO_FILL = FillOptions(ahead_bytes=0)
SMALL = DiskOptions(segment_bytes=SEGMENT_BYTES, batch_bytes_max=8192, fill=NO_FILL, retry_s=0.001)


def accept(slot: int, payload: bytes = b"value", *, lazy: bool = False) -> LogRecord:
    group = GroupId(2 if lazy else 1)
    return LogRecord(RecordKind.ACCEPT, group, Ballot(7 << 16 | 3), Slot(slot), Slot(0), payload, lazy=lazy)


def states() -> list[LogRecord]:
    return [LogRecord(RecordKind.STATE, GroupId(0), Ballot(5), Slot(9), Slot(0), b"state")]


class DiskLogFixture:
    """A DiskLog and a record of all its callbacks."""

    def __init__(self, folder: Path, options: DiskOptions = SMALL) -> None:
        self.folder = folder
        self.released: list[LogRecord] = []
        self.written: list[LogRecord] = []
        self.failures: list[CorgiError] = []
        self.fullness: list[bool] = []
        self.holes: list[Hole] = []
        self.faulty: list[int] = []
        self.on_release: Callable[[Sequence[LogRecord]], None] = lambda records: None
        self.log = DiskLog(
            folder,
            CLUSTER,
            NODE,
            asyncio.get_running_loop(),
            self._synced,
            self._failed,
            states,
            options,
            on_full=self._full,
            on_written=self._written,
        )

    def recover(self, first_segment: int = 1) -> list[int]:
        """Recover the log and return the slots of intact accepts. Damage is recorded in ``faulty`` and ``holes``."""
        found = list(self.log.recover(first_segment))
        self.holes = [item for item in found if isinstance(item, Hole)]
        self.faulty = [item.slot for item in found if isinstance(item, FaultyRecord)]
        return [item.slot for item in found if type(item) is LogRecord and item.kind is RecordKind.ACCEPT]

    def append(self, *slots: int, size: int = 5, lazy: bool = False) -> None:
        for slot in slots:
            self.log.append(accept(slot, bytes([slot % 256]) * size, lazy=lazy))

    def slots(self) -> list[int]:
        return [record.slot for record in self.released]

    async def until_released(self, count: int) -> None:
        await eventually(lambda: len(self.released) >= count)

    async def read(self, record: LogRecord, length: int) -> bytes | CorgiError:
        answer: asyncio.Future[bytes | CorgiError] = asyncio.get_running_loop().create_future()
        self.log.read(record.position, length, answer.set_result)
        assert not answer.done()
        return await answer

    def _synced(self, records: Sequence[LogRecord]) -> None:
        self.on_release(records)
        self.released += records

    def _written(self, records: Sequence[LogRecord]) -> None:
        self.written += records

    def _failed(self, error: CorgiError) -> None:
        self.failures.append(error)

    def _full(self, full: bool) -> None:
        self.fullness.append(full)


@contextlib.asynccontextmanager
async def running(folder: Path, options: DiskOptions = SMALL) -> AsyncIterator[DiskLogFixture]:
    """Yield a recovered and started log, and close it on exit."""
    world = DiskLogFixture(folder, options)
    try:
        world.recover()
        world.log.start()
        yield world
    finally:
        await world.log.close()


@contextlib.asynccontextmanager
async def in_hand(
    folder: Path, *, fill: FillOptions = NO_FILL, recovered: Sequence[int] | None = None
) -> AsyncIterator[tuple[DiskLogFixture, ManualSyncer]]:
    """Yield a started log whose syncs the test completes manually. On exit it stops as if killed."""
    made: list[ManualSyncer] = []

    def make(loop: asyncio.AbstractEventLoop) -> ManualSyncer:
        made.append(ManualSyncer(loop))
        return made[0]

    world = DiskLogFixture(folder, replace(SMALL, make_syncer=make, close_after_s=3600.0, fill=fill))
    try:
        found = world.recover()
        assert recovered is None or found == list(recovered)
        world.log.start()
        yield world, made[0]
    finally:
        world.log.abort()
        await world.log.close()


async def turns(count: int = 5) -> None:
    """Run a few event loop iterations so that pending callbacks execute."""
    for _ in range(count):
        await asyncio.sleep(0)


class ManualSyncer:
    """A syncer that writes immediately and never syncs. The test completes each sync, optionally with an error."""

    name = "manual"

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.writes: list[tuple[int, int]] = []  # offset, bytes
        self.syncs: list[bool] = []  # whether each write requested a sync
        self.written: Written = None
        self._done: Done | None = None

    def write(
        self, fd: int, buffers: Sequence[Buffer], offset: int, done: Done, *, sync: bool = True, written: Written = None
    ) -> None:
        assert self._done is None, "two writes are in progress"
        write_fully(fd, buffers, offset)
        self.writes.append((offset, sum(map(len, buffers))))
        self.syncs.append(sync)
        self.written, self._done = written, done

    def finish(self, error: OSError | None = None) -> None:
        done, self._done = self._done, None
        assert done is not None, "no write is in progress"
        done(error, None)

    def close(self) -> None:
        self._done = None


class NoSync:
    """A deliberately broken syncer that reports success without syncing."""

    name = "none"

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop

    def write(
        self, fd: int, buffers: Sequence[Buffer], offset: int, done: Done, *, sync: bool = True, written: Written = None
    ) -> None:
        write_fully(fd, buffers, offset)
        if written is not None:
            self._loop.call_soon(written)
        self._loop.call_soon(done, None, None)

    def close(self) -> None:
        pass


_CACHESTAT = 451


class _Range(ctypes.Structure):
    _fields_ = (("offset", ctypes.c_uint64), ("length", ctypes.c_uint64))


class _Pages(ctypes.Structure):
    _fields_ = tuple(
        (name, ctypes.c_uint64) for name in ("cached", "dirty", "writeback", "evicted", "recently_evicted")
    )


def unwritten_pages(path: Path) -> int:
    """Return the number of the file's pages that are not on disk yet. Raise OSError if the kernel cannot count them."""
    libc = ctypes.CDLL(None, use_errno=True)
    fd = os.open(path, os.O_RDONLY)
    try:
        pages = _Pages()
        whole = _Range(0, 0)
        result = libc.syscall(_CACHESTAT, fd, ctypes.byref(whole), ctypes.byref(pages), 0)
        if result:
            raise OSError(ctypes.get_errno(), "cachestat")
        return int(pages.dirty) + int(pages.writeback)
    finally:
        os.close(fd)


def kernel_counts_pages(folder: Path) -> bool:
    """Return whether the kernel and the file system under ``folder`` report unwritten pages."""
    probe = folder / "probe"
    try:
        probe.write_bytes(b"x" * 8192)
        return unwritten_pages(probe) > 0
    except OSError:
        return False
    finally:
        probe.unlink(missing_ok=True)


async def told_by_killed(folder: Path, body: str, lines: int) -> list[int]:
    """Run ``body`` in a child process, kill it after ``lines`` lines of output, and return the numbers that it printed.

    ``body`` is an endless program that uses ``world``, a recovered and started DiskLogFixture in ``folder``.
    """
    head = "import asyncio, sys\nfrom pathlib import Path\nsys.path[:0] = sys.argv[2:]\n"
    head += "from disk_fixture import DiskLogFixture\nfrom waiting import eventually\n"
    begun = "    world = DiskLogFixture(Path(sys.argv[1]))\n    world.recover()\n    world.log.start()\n"
    program = f"{head}async def main():\n{begun}{textwrap.indent(textwrap.dedent(body), '    ')}\nasyncio.run(main())\n"
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", program, str(folder), *Path(__file__).parents[:2], stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    printed = [await process.stdout.readline() for _ in range(lines)]
    process.kill()
    printed.append(await process.stdout.read())
    await process.wait()
    whole = b"".join(printed).rpartition(b"\n")[0]
    return [int(word) for word in whole.split()]
