"""A start reads the written part of each segment, and not the space that is only allocated."""

import errno
import os
from pathlib import Path

import pytest

from corgi.base.limits import MIB
from corgi.server.runtime import segments

SIZE = 8 * MIB


def sparse_segment(folder: Path, *offsets: int) -> Path:
    path = segments.segment_path(folder, 1)
    with path.open("wb") as file:
        file.truncate(SIZE)
        for offset in offsets:
            os.pwrite(file.fileno(), b"data", offset)
    return path


def contents(folder: Path) -> list[bytes]:
    return [bytes(content) for _, content in segments.open_segments(folder)]


@pytest.mark.parametrize("offsets", [(), (0,), (0, 5 * MIB), (MIB - 2,), (SIZE - 4,)])
def test_data_after_holes_is_read(tmp_path: Path, offsets: tuple[int, ...]) -> None:
    path = sparse_segment(tmp_path, *offsets)
    assert contents(tmp_path) == [path.read_bytes()]


def test_reading_ends_at_zeros_after_the_reported_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = sparse_segment(tmp_path, 0, MIB)
    offsets = []
    read = os.preadv

    def report_only_holes(*_: int) -> int:
        raise OSError(errno.ENXIO, "no data")

    def record(fd: int, buffers: list[memoryview], offset: int) -> int:
        offsets.append(offset)
        return read(fd, buffers, offset)

    monkeypatch.setattr(os, "lseek", report_only_holes)
    monkeypatch.setattr(os, "preadv", record)
    assert contents(tmp_path) == [path.read_bytes()]
    assert offsets == [0, MIB, 2 * MIB]


def test_everything_is_read_where_holes_are_unknown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = sparse_segment(tmp_path, 5 * MIB)

    def refuse(*_: int) -> int:
        raise OSError(errno.EINVAL, "not supported")

    monkeypatch.setattr(os, "lseek", refuse)
    assert contents(tmp_path) == [path.read_bytes()]
