"""The cluster that a benchmark runs on: an existing one, or three local node processes. Also shared helpers."""

import secrets
import shutil
import statistics
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.limits import GROUPS_DEFAULT, SUSPICION_S
from corgi.client.transport.endpoint import resolve
from corgi.server.local import LocalCluster, LocalOptions
from corgi.server.runtime import platform

NODES = 3


@dataclass(frozen=True, slots=True)
class TargetOptions:
    """``cluster`` holds addresses. If it is empty, a local cluster is started in ``folder``, or a temporary one."""

    cluster: str = ""
    folder: Path | None = None
    groups: int = GROUPS_DEFAULT
    suspicion_ms: int = round(SUSPICION_S * 1000)


@dataclass(frozen=True, slots=True)
class Target:
    """A running cluster. ``local`` is set if the benchmark started it and may therefore kill its nodes."""

    native: str
    local: LocalCluster | None

    def require_local(self, reason: str) -> LocalCluster:
        """Return the cluster that the benchmark started. Raises "invalid-argument" with the reason if there is none."""
        if self.local is None:
            raise CorgiError("invalid-argument", reason, hint="omit --cluster")
        return self.local

    def describe(self) -> dict[str, Any]:
        """Return the test conditions to report with a result."""
        if self.local is None:
            return {"cluster": resolve(self.native).servers}
        where = self.local.options.folder
        return {"cluster": f"{len(self.local.nodes)} local processes", "file_system": file_system(where)}


@contextmanager
def target(options: TargetOptions) -> Iterator[Target]:
    """Provide the cluster for one benchmark. A local one is stopped, and its temporary folder removed, at the end."""
    if options.cluster:
        yield Target(options.cluster, None)
        return
    folder = options.folder or Path(tempfile.mkdtemp(prefix="corgi-bench-"))
    local = LocalCluster(
        LocalOptions(folder=folder, nodes=NODES, groups=options.groups, suspicion_ms=options.suspicion_ms)
    )
    try:
        with local:
            yield Target(local.native, local)
    finally:
        if options.folder is None:
            shutil.rmtree(folder, ignore_errors=True)


def fresh_topic() -> str:
    """Return a unique topic name."""
    return f"bench-{secrets.token_hex(4)}"


def file_system(path: Path) -> str:
    """Return the type of the file system that holds ``path``. Syncs on tmpfs would give misleading results."""
    best, kind = "", "unknown"
    mounts = platform.PROC / "mounts"
    for line in mounts.read_text(encoding="utf-8").splitlines() if mounts.exists() else ():
        _, mount, what, *_ = line.split(" ")
        mount = mount.encode().decode("unicode_escape")
        if path.resolve().is_relative_to(mount) and len(mount) >= len(best):
            best, kind = mount, what
    return kind


def median_of(runs: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return the median of each number across runs of the same shape. Other values come from the first run."""
    first = runs[0]
    out: dict[str, Any] = {}
    for key, value in first.items():
        if isinstance(value, Mapping):
            out[key] = median_of([run[key] for run in runs])
        elif isinstance(value, bool) or not isinstance(value, int | float):
            out[key] = value
        else:
            out[key] = round(statistics.median(run[key] for run in runs), 3)
    return out


def check_count(name: str, value: float, minimum: float, maximum: float) -> None:
    """Raise CorgiError "invalid-argument" if ``value`` is out of range."""
    if not minimum <= value <= maximum:
        raise CorgiError("invalid-argument", f"{name} = {value:g}: expected {minimum:g} to {maximum:g}")
