"""A shortage of file descriptors delays the work on spools, snapshots and key indexes, and damages nothing."""

import asyncio
import errno
import io
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from disk_fixture import running

from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.ports import SnapshotName, SpoolName
from corgi.server.runtime import file_shortage
from corgi.server.runtime.derived_files import DerivedFolder
from corgi.server.runtime.snapshots import SnapshotFiles
from corgi.server.runtime.spool import SpoolFolder

FAILURES = 30


async def result_of(call: Callable[..., None], *arguments: object) -> Any:
    future = asyncio.get_running_loop().create_future()
    call(*arguments, future.set_result)
    return await future


@pytest.fixture
def run_short(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function after which the next FAILURES attempts to open a file fail."""
    failures: list[OSError] = []

    def failing(real: Callable[..., Any]) -> Callable[..., Any]:
        def attempt(*arguments: Any, **named: Any) -> Any:
            if failures:
                raise failures.pop()
            return real(*arguments, **named)

        return attempt

    monkeypatch.setattr(file_shortage, "FILES_RETRY_S", 0.0)
    monkeypatch.setattr(os, "open", failing(os.open))
    monkeypatch.setattr(io, "open", failing(io.open))
    return lambda: failures.extend([OSError(errno.EMFILE, "Too many open files")] * FAILURES)


async def test_spool_stays_readable(tmp_path: Path, run_short: Callable[[], None]) -> None:
    name = SpoolName(GroupId(3), 17, NodeId(2))
    with closing(SpoolFolder(tmp_path, asyncio.get_running_loop(), lambda call: call(), 0)) as spool:
        await result_of(spool.write, name, 0, b"one")
        run_short()
        assert await result_of(spool.read, name) == b"one"


async def test_renamed_snapshot_is_not_reported_as_failed(tmp_path: Path, run_short: Callable[[], None]) -> None:
    name = SnapshotName(GroupId(1), Slot(5), 1)
    with closing(SnapshotFiles(tmp_path, asyncio.get_running_loop())) as snapshots:
        await result_of(snapshots.write, name, [b"state"])
        run_short()
        assert await result_of(snapshots.commit, name) is None
        run_short()
        assert await result_of(snapshots.anchor, name, 2) is None
        run_short()
        assert await result_of(snapshots.read, name._replace(first_segment=2), 0, 5) == b"state"


async def test_key_index_is_written_and_fetched(tmp_path: Path, run_short: Callable[[], None]) -> None:
    with closing(DerivedFolder(tmp_path, asyncio.get_running_loop(), lambda call: call(), 0)) as files:
        run_short()
        assert await result_of(files.append, "run", b"keys") is None
        run_short()
        assert await result_of(files.fetch, "run", 0, 4) == b"keys"


def test_waiting_ends_when_the_node_stops(run_short: Callable[[], None]) -> None:
    run_short()
    with pytest.raises(OSError, match="Too many open files"):
        file_shortage.despite_shortage(lambda: os.open(os.devnull, os.O_RDONLY), given_up=lambda: True)
    os.close(file_shortage.despite_shortage(lambda: os.open(os.devnull, os.O_RDONLY), given_up=lambda: False))


async def test_log_lists_its_segments_without_a_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(tmp_path) as world:
        world.append(*range(1, 41), size=4000)
        await world.until_released(40)
        world.log.free([1])
        with monkeypatch.context() as patch:
            patch.delattr(Path, "iterdir")
            assert world.log.segments()[:2] == [2, 3]
