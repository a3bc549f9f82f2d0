"""The fallbacks for system calls that some platforms lack."""

import errno
import fcntl
import os
import resource
import subprocess
import sys
from pathlib import Path

import pytest

from corgi.server.runtime import platform
from waiting import PATIENCE_S

F_FULLFSYNC = 51


def failing(number: int) -> object:
    def call(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    return call


@pytest.mark.parametrize("missing", [True, False])
def test_space_is_allocated_without_fallocate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, missing: bool) -> None:
    monkeypatch.setattr(os, "posix_fallocate", failing(errno.EOPNOTSUPP))
    if missing:
        monkeypatch.delattr(os, "posix_fallocate")
    size = 2**20 + 4096
    with (tmp_path / "file").open("w+b") as file:
        platform.allocate(file.fileno(), size)
        assert file.read() == bytes(size)
        monkeypatch.setattr(os, "pwrite", failing(errno.ENOSPC))
        with pytest.raises(OSError, match="No space"):
            platform.allocate(file.fileno(), size)


@pytest.mark.parametrize("sync", ["sync_data", "sync_file"])
def test_macos_flushes_the_drive_and_never_hides_an_error(monkeypatch: pytest.MonkeyPatch, sync: str) -> None:
    calls: list[object] = []
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.delattr(os, "fdatasync")
    monkeypatch.setattr(os, "fsync", lambda _: calls.append("fsync"))
    monkeypatch.setattr(fcntl, "fcntl", lambda _, command: calls.append(command))
    getattr(platform, sync)(3)
    assert (calls, platform.sync_call()) == ([F_FULLFSYNC], "F_FULLFSYNC")
    monkeypatch.setattr(fcntl, "fcntl", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output"):
        getattr(platform, sync)(3)
    monkeypatch.setattr(fcntl, "fcntl", failing(errno.ENOTSUP))
    getattr(platform, sync)(3)
    assert calls == [F_FULLFSYNC, "fsync"]


def test_the_file_limit_is_raised_where_the_hard_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = [(256, 2**63 - 1)]

    def set_limit(_: int, wanted: tuple[int, int]) -> None:
        if wanted[0] > platform.MACOS_OPEN_MAX:
            raise ValueError("current limit exceeds maximum limit")
        limits.append(wanted)

    monkeypatch.setattr(resource, "getrlimit", lambda _: limits[-1])
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    platform.raise_file_limit()
    assert platform.file_limit() == platform.MACOS_OPEN_MAX


@pytest.mark.parametrize("pidfd", [True, False])
def test_a_process_that_does_not_exit_is_killed(monkeypatch: pytest.MonkeyPatch, pidfd: bool) -> None:
    if not pidfd:
        monkeypatch.delattr(os, "pidfd_open", raising=False)  # some builds of Python lack it anyway
    with subprocess.Popen([sys.executable, "-S", "-c", "input()"], stdin=subprocess.PIPE) as process:
        platform.wait_or_kill(process.pid, 0.03)
        assert process.wait(PATIENCE_S) == -9
    platform.wait_or_kill(process.pid, 0.03)
