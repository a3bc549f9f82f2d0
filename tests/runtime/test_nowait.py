"""Reads from the page cache on every build of Python, also one that lacks ``os.RWF_NOWAIT``."""

import ctypes
import errno
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from corgi.server.runtime import nowait, platform

CONTENT = bytes(range(256)) * 1024


@pytest.fixture(params=["this build", "a build without the flag"])
def read(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> nowait.ReadNowait:
    if request.param != "this build":
        monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    found = nowait.find_read()
    assert found is not None
    return found


@pytest.fixture
def pipe() -> Iterator[tuple[int, int]]:
    ends = os.pipe()
    yield ends
    for end in ends:
        os.close(end)


def outcome(read: nowait.ReadNowait, fd: int, length: int, offset: int) -> bytes | str:
    """Return the bytes, or "no" if the read would wait or the file system cannot tell."""
    buffer = bytearray(length)
    try:
        count = read(fd, buffer, offset)
    except OSError as error:
        if error.errno not in (errno.EAGAIN, errno.EOPNOTSUPP):
            raise
        return "no"
    del buffer[count:]
    return bytes(buffer)


@pytest.mark.parametrize(("length", "offset"), [(100, 0), (200_000, 12_345), (100, len(CONTENT) - 10), (1, 2**33)])
def test_read_gives_only_the_bytes_at_the_offset(
    read: nowait.ReadNowait, tmp_path: Path, length: int, offset: int
) -> None:
    (tmp_path / "file").write_bytes(CONTENT)
    with (tmp_path / "file").open("rb") as file:
        assert outcome(read, file.fileno(), length, offset) in ("no", CONTENT[offset : offset + length])


def test_library_gets_the_buffer_the_offset_and_the_flag() -> None:
    """The other tests must accept a refusal, which a wrong flag would cause too."""

    def preadv2(fd: int, vector: Sequence[int], count: int, offset: int, flags: int) -> int:
        assert (fd, vector[1], count, offset, flags) == (7, 5, 1, 2**33, getattr(os, "RWF_NOWAIT", 8))
        ctypes.memmove(vector[0], b"abc", 3)
        return 3

    buffer = bytearray(5)
    assert nowait._read_with_library(preadv2, 7, buffer, 2**33) == 3
    assert buffer == b"abc\0\0"


def test_read_does_not_wait_for_data(read: nowait.ReadNowait, pipe: tuple[int, int]) -> None:
    """A pipe stands for the disk, because no test can be sure that a file is uncached. Offset -1 reads from it."""
    assert outcome(read, pipe[0], 10, -1) == "no"


def test_error_has_the_number_of_the_system_call(read: nowait.ReadNowait, pipe: tuple[int, int]) -> None:
    with pytest.raises(OSError, match="Bad file descriptor"):
        read(pipe[1], bytearray(10), -1)


def test_other_systems_have_no_such_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(os, "RWF_NOWAIT", raising=False)
    monkeypatch.setattr(platform, "IS_LINUX", False)
    assert nowait.find_read() is None
