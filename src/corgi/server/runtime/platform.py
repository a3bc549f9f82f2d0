"""The calls that differ between operating systems, each with a fallback. ``uring`` is used only if ``has_io_uring``.

Linux has all of them. macOS lacks ``fdatasync``, ``posix_fallocate``, ``posix_fadvise``, ``pidfd_open``, /proc and
io_uring, and its ``fsync`` does not flush the drive's cache. Client commands use this module too, so it must be
importable without ``fcntl``, ``resource`` and uvloop.

Invariant: a fallback may be slower, but is never less durable than the file system allows.
"""

import asyncio
import contextlib
import errno
import importlib
import mmap
import os
import select
import signal
import sys
import time
from pathlib import Path
from types import ModuleType
from typing import Literal

from corgi.base.errors import CorgiError
from corgi.base.limits import MIB

IS_LINUX = sys.platform == "linux"
PROC = Path("/proc")
DESCRIPTOR_FOLDERS = (PROC / "self/fd", Path("/dev/fd"))
DESCRIPTORS_ASSUMED = 64  # open at startup, if they cannot be counted
MACOS_OPEN_MAX = 10_240  # macOS reports no hard limit on open files, but may refuse a soft limit above this
EXIT_POLL_S = 0.02

_UNSUPPORTED = frozenset({errno.EOPNOTSUPP, errno.ENOTSUP, errno.ENOSYS, errno.EINVAL, errno.ENOTTY})


def _optional(name: str) -> ModuleType | None:
    try:
        return importlib.import_module(name)
    except ImportError:
        return None


_fcntl = _optional("fcntl")
_resource = _optional("resource")


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a uvloop event loop if uvloop is installed, else the standard one."""
    loop: asyncio.AbstractEventLoop = (_optional("uvloop") or asyncio).new_event_loop()
    return loop


# -- files ----------------------------------------------------------------------------------------------------------


def sync_file(fd: int) -> None:
    """Make the data and metadata of a file or folder durable. Raises OSError."""
    if not _full_sync(fd):
        os.fsync(fd)


def sync_data(fd: int) -> None:
    """Make a file's data durable, with the metadata needed to read it. Raises OSError."""
    if not _full_sync(fd):
        getattr(os, "fdatasync", os.fsync)(fd)


def sync_call() -> str:
    """Return the name of the system call that ``sync_data`` tries first."""
    return "F_FULLFSYNC" if hasattr(_fcntl, "F_FULLFSYNC") else "fdatasync" if hasattr(os, "fdatasync") else "fsync"


def _full_sync(fd: int) -> bool:
    """Flush the drive's cache on macOS. Return False elsewhere, and on file systems that cannot, such as SMB.

    An I/O error is raised, never retried with fsync, which could succeed although the data was dropped.
    """
    if _fcntl is None or not hasattr(_fcntl, "F_FULLFSYNC"):
        return False
    try:
        _fcntl.fcntl(fd, _fcntl.F_FULLFSYNC)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


def allocate(fd: int, size: int) -> None:
    """Give a new, empty file ``size`` bytes of disk space that read as zeros. Raises OSError, such as ENOSPC."""
    if hasattr(os, "posix_fallocate"):
        try:
            os.posix_fallocate(fd, 0, size)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
        else:
            return
    zeros, offset = memoryview(bytes(min(size, MIB))), 0
    while offset < size:  # ftruncate would reserve nothing, so a full disk would fail a later write to the log
        written = os.pwrite(fd, zeros[: size - offset], offset)
        if written <= 0:
            raise OSError(errno.EIO, "the write made no progress")
        offset += written


def scratch_memory(size: int) -> mmap.mmap:
    """Return ``size`` bytes of zeros that closing returns to the system. Huge pages make filling them much faster."""
    memory = mmap.mmap(-1, size, access=mmap.ACCESS_COPY)
    if hasattr(mmap, "MADV_HUGEPAGE"):
        with contextlib.suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def advise(fd: int, offset: int, length: int, advice: Literal["WILLNEED", "DONTNEED", "SEQUENTIAL"]) -> None:
    """Tell the page cache how a range will be used, where that is possible."""
    if hasattr(os, "posix_fadvise"):
        with contextlib.suppress(OSError):
            os.posix_fadvise(fd, offset, length, getattr(os, f"POSIX_FADV_{advice}"))


def lock(fd: int, *, shared: bool = False) -> None:
    """Lock a file until it is closed. Raises BlockingIOError if it is locked, or another OSError if locks fail."""
    if _fcntl is None:
        raise unsupported()
    _fcntl.flock(fd, (_fcntl.LOCK_SH if shared else _fcntl.LOCK_EX) | _fcntl.LOCK_NB)


def has_io_uring() -> bool:
    """Return whether io_uring may be tried. On other systems, its system call numbers mean something else."""
    return IS_LINUX and hasattr(os, "eventfd")


def require_node_support() -> None:
    """Raise CorgiError "invalid-configuration" on a platform that can run only clients."""
    if _fcntl is None or _resource is None or not hasattr(os, "pwritev"):
        raise unsupported()


def unsupported() -> CorgiError:
    return CorgiError(
        "invalid-configuration",
        "this platform can run Corgi's SDK and client commands, but not a node",
        hint="run nodes on Linux or on macOS 11 or later; on Windows, use WSL or a container",
    )


# -- the process and the machine ------------------------------------------------------------------------------------


def file_limit() -> int:
    """Return the soft limit on open files."""
    if _resource is None:
        raise unsupported()
    soft = int(_resource.getrlimit(_resource.RLIMIT_NOFILE)[0])
    return MACOS_OPEN_MAX if soft == _resource.RLIM_INFINITY else soft


def raise_file_limit() -> None:
    """Raise the soft limit on open files as far as the system allows."""
    if _resource is None:
        return
    soft, hard = _resource.getrlimit(_resource.RLIMIT_NOFILE)
    for wanted in (hard, max(soft, MACOS_OPEN_MAX)):
        with contextlib.suppress(OSError, ValueError):
            _resource.setrlimit(_resource.RLIMIT_NOFILE, (wanted, hard))
            return


def open_files() -> int:
    """Return the number of descriptors that this process has open."""
    for folder in DESCRIPTOR_FOLDERS:
        with contextlib.suppress(OSError):
            return len(os.listdir(folder))
    return DESCRIPTORS_ASSUMED


def kernel_boot_id() -> str:
    """Return an id that changes when the machine reboots, or "" if the platform has none."""
    try:
        return (PROC / "sys/kernel/random/boot_id").read_text(encoding="ascii", errors="replace").strip()[:64]
    except OSError:
        return ""


def wait_or_kill(pid: int, timeout_s: float) -> None:
    """Wait for a process that is not our child to exit, and kill it after the timeout."""
    with contextlib.suppress(ProcessLookupError, PermissionError):  # it has exited
        handle = _open_process(pid)
        if handle is None:
            _poll_or_kill(pid, time.monotonic() + timeout_s)
            return
        try:
            if not select.select([handle], [], [], timeout_s)[0]:
                signal.pidfd_send_signal(handle, signal.SIGKILL)
        finally:
            os.close(handle)


def _open_process(pid: int) -> int | None:
    """Return a descriptor for the process, which cannot come to mean another process as its id can."""
    try:
        return os.pidfd_open(pid)
    except AttributeError, OSError:
        return None


def _poll_or_kill(pid: int, deadline: float) -> None:
    while time.monotonic() < deadline:
        os.kill(pid, 0)  # raises once the process is gone
        time.sleep(EXIT_POLL_S)
    os.kill(pid, signal.SIGKILL)


def process_file(pid: int, name: str) -> str:
    """Read /proc/PID/NAME for a benchmark. Raises CorgiError "invalid-argument" on a platform without /proc."""
    if not (PROC / "self").exists():
        raise CorgiError("invalid-argument", "this benchmark reads /proc to measure the nodes", hint="run it on Linux")
    return (PROC / str(pid) / name).read_text(encoding="utf-8", errors="replace")
