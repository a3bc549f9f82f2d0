"""Derived files on a real disk."""

import asyncio
import errno
import os
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from corgi.server.runtime import bounded_wait, derived_files, nowait
from corgi.server.runtime.derived_files import DerivedFolder
from waiting import PATIENCE_S, eventually


def opened(path: Path, headroom: int = 0) -> closing[DerivedFolder]:
    return closing(DerivedFolder(path, asyncio.get_running_loop(), lambda call: call(), headroom))


async def result(call: Callable[..., None], *arguments: object) -> Any:
    future = asyncio.get_running_loop().create_future()
    call(*arguments, future.set_result)
    return await future


async def test_files_are_appended_read_and_deleted_in_order(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(derived_files, "OPEN_FILES_MAX", 1)
    with opened(tmp_path) as files:
        assert files.sizes() == {}
        for name, data in (("a", b"abc"), ("b", b"x"), ("a", b"def")):
            assert await result(files.append, name, data) is None
        assert [files.read("a", 2, 9), files.read("b", 0, 1), files.read("a", 0, 1)] == [b"cdef", b"x", b"a"]
        assert await result(files.fetch, "a", 1, 2) == b"bc"
        files.delete("a")
        await result(files.append, "a", b"new")
        assert (files.read("a", 0, 9), files.sizes()) == (b"new", {"a": 3, "b": 1})


async def test_a_missing_file_reads_as_no_bytes(tmp_path: Path) -> None:
    with opened(tmp_path) as files:
        assert (files.read("a", 0, 1), await result(files.fetch, "a", 0, 1)) == (b"", b"")


async def test_the_last_free_space_is_left_to_the_log(tmp_path: Path) -> None:
    with opened(tmp_path, headroom=2**62) as files:
        assert (await result(files.append, "a", b"abc")).code == "disk-full"
        assert files.sizes() == {}


async def test_read_gives_up_on_a_hung_disk_until_it_responds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    responds, pread = threading.Event(), os.pread
    reads: list[int] = []

    def hung(descriptor: int, length: int, offset: int) -> bytes:
        reads.append(offset)
        responds.wait(PATIENCE_S)
        return pread(descriptor, length, offset)

    def readable() -> bool:
        with suppress(TimeoutError):
            return files.read("a", 2, 1) == b"c"
        return False

    monkeypatch.setattr(bounded_wait, "WAIT_S", 0.05)
    with opened(tmp_path) as files:
        files.starting = False
        await result(files.append, "a", b"abc")
        monkeypatch.setattr(os, "pread", hung)
        for offset in (0, 1):
            with pytest.raises(TimeoutError):
                files.read("a", offset, 1)
        responds.set()
        await eventually(readable)
    assert 1 not in reads


async def test_read_has_no_time_limit_at_startup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(bounded_wait.BoundedWait, "call")
    with opened(tmp_path) as files:
        await result(files.append, "a", b"abc")
        assert files.read("a", 0, 3) == b"abc"


async def test_read_does_not_wait_for_a_free_descriptor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with opened(tmp_path) as files:
        files.starting = False
        await result(files.append, "a", b"abc")
        with monkeypatch.context() as shortage:
            shortage.setattr(os, "open", opens := Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
            with pytest.raises(TimeoutError):
                files.read("a", 0, 3)
        assert opens.call_count == 1
        assert files.read("a", 0, 3) == b"abc"


@pytest.mark.parametrize("read_nowait", [Mock(side_effect=BlockingIOError), None], ids=["miss", "unsupported"])
async def test_uncached_read_of_an_open_file_needs_no_descriptor(
    read_nowait: Mock | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nowait, "read", read_nowait)
    with opened(tmp_path) as files:
        files.starting = False
        await result(files.append, "a", b"abc")
        assert files.read("a", 0, 1) == b"a"
        with monkeypatch.context() as shortage:
            shortage.setattr(os, "open", Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
            assert files.read("a", 1, 2) == b"bc"
