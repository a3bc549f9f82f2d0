"""Finding the memory limit in imitations of /proc and of the cgroup file systems."""

from pathlib import Path

import pytest

from corgi.base.cluster.memory import MemoryReading
from corgi.base.limits import MIB
from corgi.server.runtime.memory import MemoryFiles, release_free_memory

RESIDENT = 60 * MIB
MACHINE = MemoryReading(RESIDENT, RESIDENT, 8192 * MIB)
V1_UNLIMITED = 2**63 - 4096


class System:
    """A machine of 8 GiB, of which 2 GiB are in use, and a process of 60 MiB plus mapped files."""

    def __init__(self, folder: Path) -> None:
        self.proc, self.mount = folder / "proc", folder / "control groups"
        (self.proc / "self").mkdir(parents=True)
        (self.proc / "self/status").write_text("Name:\tcorgi\nVmRSS:\t  81920 kB\nRssFile:\t  20480 kB\n")
        self.set_available(6144)

    def set_available(self, mib: int) -> None:
        (self.proc / "meminfo").write_text(f"MemTotal: 8388608 kB\nMemFree: 1 kB\nMemAvailable: {mib * 1024} kB\n")

    def enter(self, version: int, path: str, root: str = "/") -> None:
        member = f"0::{path}\n" if version == 2 else f"5:cpu,cpuacct:/other\n4:memory:{path}\n0::/\n"
        kind = "cgroup2 cgroup2 rw" if version == 2 else "cgroup cgroup rw,memory"
        mount = str(self.mount).replace(" ", r"\040")
        (self.proc / "self/cgroup").write_text(member)
        (self.proc / "self/mountinfo").write_text(
            f"27 1 8:1 / / rw - ext4 disk rw\n40 36 0:36 {root} {mount} rw,relatime shared:9 - {kind}\n"
        )

    def cgroup(self, version: int, path: str, limit_mib: int | None, used_mib: int) -> Path:
        """Write a cgroup's files. One MiB of its memory is shared, and it has 400 MiB of page cache besides."""
        folder = self.mount / path
        folder.mkdir(parents=True, exist_ok=True)
        anon, cache = (used_mib - 1) * MIB, 400 * MIB
        if version == 2:
            (folder / "memory.max").write_text(f"{limit_mib * MIB if limit_mib else 'max'}\n")
            stat = f"anon {anon}\nfile {cache}\nshmem {MIB}\nslab_reclaimable {cache}\n"
        else:
            (folder / "memory.limit_in_bytes").write_text(f"{limit_mib * MIB if limit_mib else V1_UNLIMITED}\n")
            stat = f"rss 1\ntotal_cache {cache}\ntotal_rss {anon}\ntotal_shmem {MIB}\n"
        (folder / "memory.stat").write_text(stat)
        return folder

    def read(self, limit_bytes: int = 0) -> MemoryReading | None:
        return MemoryFiles(limit_bytes, self.proc).read()


@pytest.fixture
def system(tmp_path: Path) -> System:
    return System(tmp_path)


@pytest.fixture(params=[1, 2])
def version(request: pytest.FixtureRequest) -> int:
    return request.param


def reading(used_mib: int, limit_mib: int) -> MemoryReading:
    return MemoryReading(RESIDENT, used_mib * MIB, limit_mib * MIB)


def test_machine_is_the_limit_without_cgroups(system: System) -> None:
    assert system.read() == MACHINE


def test_unlimited_cgroup_is_ignored(system: System, version: int) -> None:
    system.enter(version, "/service")
    system.cgroup(version, "service", None, 70)
    assert system.read() == MACHINE


@pytest.mark.parametrize(("path", "root"), [("/", "/"), ("/docker/abc", "/docker/abc")], ids=["namespace", "bind"])
def test_container_counts_all_its_processes_but_no_cache(system: System, version: int, path: str, root: str) -> None:
    system.enter(version, path, root)
    system.cgroup(version, ".", 512, 240)
    assert system.read() == reading(240, 512)


def test_nested_cgroup_with_least_free_memory_wins(system: System, version: int) -> None:
    system.enter(version, "/pods/pod/node")
    system.cgroup(version, "pods/pod/node", 512, 100)
    system.cgroup(version, "pods/pod", None, 100)
    system.cgroup(version, "pods", 1024, 200)
    assert system.read() == reading(100, 512)
    system.cgroup(version, "pods", 1024, 900)
    assert system.read() == reading(900, 1024)
    system.set_available(50)
    (system.proc / "self/status").write_text("VmRSS:\t  614400 kB\n")
    assert system.read() == MemoryReading(600 * MIB, 8142 * MIB, 8192 * MIB)


def test_small_node_ignores_other_programs_on_its_machine(system: System) -> None:
    system.set_available(50)
    assert system.read() == MACHINE


def test_throttling_limit_counts(system: System) -> None:
    system.enter(2, "/service")
    (system.cgroup(2, "service", 512, 100) / "memory.high").write_text(f"{300 * MIB}\n")
    assert system.read() == reading(100, 300)


def test_changed_limit_is_noticed(system: System, version: int) -> None:
    system.enter(version, "/")
    files = MemoryFiles(0, system.proc)
    assert files.read() == MACHINE
    system.cgroup(version, ".", 256, 100)
    assert files.read() == reading(100, 256)


def test_cgroup_outside_the_mount_is_ignored(system: System, version: int) -> None:
    system.enter(version, "/elsewhere", "/docker/abc")
    system.cgroup(version, ".", 512, 240)
    assert system.read() == MACHINE


def test_setting_replaces_other_limits(system: System) -> None:
    system.enter(2, "/")
    system.cgroup(2, ".", 512, 500)
    assert system.read(1024 * MIB) == reading(60, 1024)


def test_system_without_proc_has_no_reading(tmp_path: Path) -> None:
    assert MemoryFiles(MIB, tmp_path).read() is None


def test_real_system_is_readable() -> None:
    release_free_memory()
    found = MemoryFiles().read()
    assert found is not None
    assert 0 < found.resident_bytes < found.limit_bytes
