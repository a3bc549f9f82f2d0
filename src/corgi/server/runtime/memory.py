"""Reading a process's memory and its limit from Linux's /proc and cgroup files.

A limit may belong to any enclosing cgroup, or to the machine. Each is compared with the memory of all processes that
share it, so several nodes in one container see the same shortage. The page cache never counts, because the kernel
reclaims it before it kills a process.
"""

import contextlib
import ctypes
import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from corgi.base.cluster.memory import MemoryReading
from corgi.base.limits import KIB
from corgi.server.runtime.platform import PROC

# A smaller node ignores what other programs use. It could free little, and its refusals would stop the whole cluster.
MACHINE_SHARE_MIN = 1 / 16


class _Version(NamedTuple):
    """The files that hold a cgroup's limits, and the fields of memory.stat that the kernel cannot reclaim."""

    limits: tuple[str, ...]
    used: tuple[str, ...]


_V1 = _Version(("memory.limit_in_bytes",), ("total_rss", "total_shmem"))
_V2 = _Version(
    ("memory.max", "memory.high"), ("anon", "shmem", "sock", "kernel_stack", "pagetables", "slab_unreclaimable")
)
_NUMBER = re.compile(r"^(\w+):?\s+(\d+)", re.MULTILINE)


class MemoryFiles:
    """The files that describe this process's memory. A ``limit_bytes`` above 0 replaces all other limits."""

    def __init__(self, limit_bytes: int = 0, proc: Path = PROC) -> None:
        self._limit_bytes = limit_bytes
        self._status = str(proc / "self/status")
        self._meminfo = str(proc / "meminfo")
        self._cgroups = [(str(folder), version) for folder, version in _cgroups(proc)]

    def read(self) -> MemoryReading | None:
        """Return the limit with the least free memory, or None if the system does not have these files."""
        status = _numbers(self._status)
        if "VmRSS" not in status:
            return None
        resident = (status["VmRSS"] - status.get("RssFile", 0)) * KIB
        if self._limit_bytes:
            return MemoryReading(resident, resident, self._limit_bytes)
        readings = [MemoryReading(resident, used, limit) for used, limit in self._limits(resident)]
        return min(readings, key=lambda reading: reading.free_bytes, default=None)

    def _limits(self, resident: int) -> Iterator[tuple[int, int]]:
        """Yield the used bytes and the limit of the machine and of each cgroup. Limits may change at any time."""
        machine = _numbers(self._meminfo)
        if "MemAvailable" not in machine:
            return
        total = machine["MemTotal"] * KIB
        matters = resident >= MACHINE_SHARE_MIN * total
        yield total - machine["MemAvailable"] * KIB if matters else resident, total
        for folder, version in self._cgroups:
            texts = [_text(f"{folder}/{name}").strip() for name in version.limits]
            limit = min([int(text) for text in texts if text.isdigit()], default=total)
            if limit < total and (stat := _numbers(f"{folder}/memory.stat")):
                yield sum(stat.get(name, 0) for name in version.used), limit


def release_free_memory() -> None:
    """Return the free pages of the C heap to the kernel, if the C library can. It releases the GIL meanwhile."""
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def _cgroups(proc: Path) -> Iterator[tuple[Path, _Version]]:
    """Yield the folders of the process's cgroup and of its visible ancestors (see proc_pid_mountinfo(5))."""
    paths: dict[_Version, PurePosixPath] = {}
    for controllers, path in re.findall(r"^\d+:([^:\n]*):(.*)$", _text(proc / "self/cgroup"), re.MULTILINE):
        if not controllers or "memory" in controllers.split(","):
            paths[_V1 if controllers else _V2] = PurePosixPath(path)
    mounts = r"^\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) \S+ (\S+)$"
    for root, mount, kind, options in re.findall(mounts, _text(proc / "self/mountinfo"), re.MULTILINE):
        version = _V2 if kind == "cgroup2" else _V1
        if version not in paths or (version is _V1 and "memory" not in options.split(",")):
            continue
        if paths[version].is_relative_to(_unescape(root)):
            own = paths[version].relative_to(_unescape(root))
            yield from ((Path(_unescape(mount), part), version) for part in (own, *own.parents))


def _unescape(field: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), field)


def _numbers(path: str) -> dict[str, int]:
    return {name: int(number) for name, number in _NUMBER.findall(_text(path))}


def _text(path: Path | str) -> str:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read().decode(errors="surrogateescape")
    except OSError:
        return ""
