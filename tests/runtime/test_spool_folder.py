"""The spool's files on a real disk."""

import asyncio
import errno
import os
import stat
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from corgi.base.ids import GroupId, NodeId
from corgi.base.ports import SpoolName
from corgi.server.runtime.spool import SpoolFolder

NAME = SpoolName(GroupId(3), 17, NodeId(2))


def opened(path: Path, headroom: int = 0) -> closing[SpoolFolder]:
    return closing(SpoolFolder(path, asyncio.get_running_loop(), lambda call: call(), headroom))


async def told(call: Callable[..., None], *arguments: object, **named: object) -> Any:
    future = asyncio.get_running_loop().create_future()
    call(NAME, *arguments, future.set_result, **named)
    return await future


async def test_write_completes_after_file_and_folder_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: int) -> None:
        raise OSError(errno.EIO, "broken")

    synced: list[int] = []
    with opened(tmp_path) as folder:
        monkeypatch.setattr(os, "fsync", lambda fd: synced.append(stat.S_IFMT(os.fstat(fd).st_mode)))
        assert await told(folder.write, 0, b"one") is None
        assert synced[-2:] == [stat.S_IFREG, stat.S_IFDIR]
        monkeypatch.setattr(os, "fsync", fail)
        assert (await told(folder.write, 3, b"two")).code == "disk-failed"
        monkeypatch.undo()
        assert (await told(folder.read), folder.sizes()) == (b"one", {NAME: 3})
        assert await told(folder.delete, keep=True) is None
        assert folder.sizes() == {}
    assert [path.read_bytes() for path in (tmp_path / "spool").glob("*.damaged")] == [b"one"]


async def test_last_free_space_is_reserved_for_the_log(tmp_path: Path) -> None:
    with opened(tmp_path, headroom=2**62) as folder:
        assert (await told(folder.write, 0, b"one")).code == "disk-full"
        assert await told(folder.delete, keep=False) is None
