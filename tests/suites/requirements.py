"""Requirements of tests besides Python: ``@pytest.mark.integration("helm", "git-history")``.

This is the only place that skips a test. It does so before any fixture runs, so a skip leaves nothing open. The summary
of the run lists the missing programs. With ``--require-programs``, a missing program is an error, and only a property
of the machine or the checkout can cause a skip.
"""

import functools
import importlib.util
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parents[2]
CLIENTS = ROOT / ".clients"
FIRST_RELEASE = "dd68ce7"


class Requirement(NamedTuple):
    is_met: Callable[[], object]
    remedy: str


def postgres_programs() -> Path | None:
    """Return the folder of PostgreSQL's server, which Debian keeps off the PATH."""
    if server := shutil.which("postgres"):
        return Path(server).resolve().parent
    return max((path.parent for path in Path("/usr/lib/postgresql").glob("*/bin/postgres")), default=None)


def mariadb_server() -> str | None:
    """Return the path of MariaDB's server, which on Debian is only on root's PATH."""
    return shutil.which("mariadbd") or shutil.which("/usr/sbin/mariadbd")


def _program(name: str, package: str) -> Requirement:
    return Requirement(lambda: shutil.which(name), f"install {package}")


def _client(folder: str, runtime: str | None, tools: str) -> Requirement:
    def is_built() -> bool:
        return (CLIENTS / folder / ".ready").exists() and (runtime is None or shutil.which(runtime) is not None)

    return Requirement(is_built, f"install {tools}, and run `make clients`")


def _java_client(folder: str) -> Requirement:
    return _client(folder, "java", "a JDK and Maven")


def _succeeds(*command: str) -> bool:
    if shutil.which(command[0]) is None:
        return False
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def _works(attempt: Callable[[], object]) -> Callable[[], bool]:
    """Turn a function that raises OSError into a check."""

    def check() -> bool:
        try:
            attempt()
        except OSError:
            return False
        return True

    return check


def _has_chromium() -> bool:
    from tools.chromium import chromium_path

    return chromium_path() is not None


def _has_kafka() -> bool:
    from benchmarks.brokers.packages import Packages

    return Packages(CLIENTS).kafka.is_dir() and shutil.which("java") is not None


def _has_package_index() -> bool:
    return _succeeds(sys.executable, "-m", "pip", "index", "versions", "--retries=7", "msgspec")


def _is_privileged() -> bool:
    return os.geteuid() == 0 and _succeeds("unshare", "--mount", "--net", "true")


def _open_ring() -> None:
    from corgi.server.runtime.uring import SyncRing

    SyncRing().close()


def _bind_ipv6() -> None:
    socket.create_server(("::1", 0), family=socket.AF_INET6).close()


def _counts_dirty_pages() -> bool:
    from runtime.disk_fixture import kernel_counts_pages

    with tempfile.TemporaryDirectory() as folder:
        return kernel_counts_pages(Path(folder))


def _has_tap_devices() -> bool:
    from corgi.base.errors import CorgiError
    from corgi.lab.chaos.namespaces import Namespaces

    try:
        Namespaces(1).close()
    except CorgiError:
        return False
    return True


def _run_pod() -> None:
    from deploy.pod_sandbox import Network

    with tempfile.TemporaryDirectory() as folder:
        Network(Path(folder)).close()


PROGRAMS = {
    "chromium": Requirement(_has_chromium, "install chromium"),
    "curl": _program("curl", "curl"),
    "docker-compose": _program("docker-compose", "docker-compose, version 2 or newer"),
    "git": _program("git", "git"),
    "helm": _program("helm", "Helm (kubernetes-helm on conda-forge)"),
    "ip": _program("ip", "iproute2"),
    "mariadb": Requirement(mariadb_server, "install MariaDB's server (mariadb-server-core on Debian)"),
    "nginx": _program("nginx", "nginx"),
    "node": _program("node", "Node.js"),
    "postgresql": Requirement(postgres_programs, "install PostgreSQL's server"),
    "promtool": _program("promtool", "prometheus"),
    "seaweedfs": _program("weed", "SeaweedFS (seaweedfs on conda-forge)"),
    "systemd": _program("systemd-analyze", "systemd"),
    "pycurl": Requirement(lambda: importlib.util.find_spec("pycurl"), "run `.venv/bin/pip install pycurl`"),
    "package-index": Requirement(_has_package_index, "give pip access to a package index"),
    # Built by `make clients`
    "kafka": Requirement(_has_kafka, "install a JDK and Maven, and run `make clients`"),
    "kafka-go": _client("go", None, "Go"),
    "kafka-java": _java_client("java"),
    "kafka-node": _client("node", "node", "Node.js and npm"),
    "kafka-streams": _java_client("streams"),
    "keycloak": _java_client("keycloak")._replace(remedy="with a JDK and Maven, run `make clients ARGS=keycloak`"),
    "elasticmq": _java_client("sqs/elasticmq"),
    "sqs-go": _client("sqs/go", None, "Go"),
    "sqs-java": _java_client("sqs/java"),
    "sqs-node": _client("sqs/node", "node", "Node.js and npm"),
}
# Properties of the checkout and the machine, which CI cannot install
PROPERTIES = {
    "git-history": Requirement(lambda: _succeeds("git", "cat-file", "-e", FIRST_RELEASE), "use a full git clone"),
    "root": Requirement(_is_privileged, "run as root, with the right to mount and to create namespaces"),
    "tap-devices": Requirement(_has_tap_devices, "run as root, with network namespaces and /dev/net/tun"),
    "user-namespaces": Requirement(_works(_run_pod), "install iproute2 and util-linux, and allow user namespaces"),
    "io-uring": Requirement(_works(_open_ring), "use a kernel that allows io_uring"),
    "ipv6": Requirement(_works(_bind_ipv6), "enable IPv6 on the loopback interface"),
    "cachestat": Requirement(_counts_dirty_pages, "use Linux 6.5 or newer, with TMPDIR on a disk"),
}
REQUIREMENTS = PROGRAMS | PROPERTIES


@functools.cache
def _is_met(name: str) -> bool:
    return bool(REQUIREMENTS[name].is_met())


def _needed_by(item: pytest.Item) -> list[str]:
    return [name for marker in item.iter_markers("integration") for name in marker.args]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--require-programs", action="store_true", help="fail the tests whose programs are missing")


def pytest_itemcollected(item: pytest.Item) -> None:
    for name in _needed_by(item):
        if name not in REQUIREMENTS:
            raise pytest.UsageError(f"{item.nodeid}: {name!r} is not in tests/suites/requirements.py")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    for name in _needed_by(item):
        if _is_met(name):
            continue
        advice = f"{name}: {REQUIREMENTS[name].remedy}"
        if name in PROGRAMS and item.config.option.require_programs:
            item.user_properties.append(("missing", advice))
            pytest.fail(f"needs {advice}", pytrace=False)
        pytest.skip(f"needs {advice}")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    _list_skipped_tests(terminalreporter)
    _list_missing_programs(terminalreporter)


def _list_missing_programs(terminalreporter: pytest.TerminalReporter) -> None:
    errors = [report for report in terminalreporter.stats.get("error", []) if report.when == "setup"]
    missing = {advice for report in errors for key, advice in report.user_properties if key == "missing"}
    if missing:
        terminalreporter.section("missing programs")
    for advice in sorted(missing):
        terminalreporter.line(f"MISSING {advice}", red=True)


def _list_skipped_tests(terminalreporter: pytest.TerminalReporter) -> None:
    """List the skipped tests by their missing requirement."""
    skipped: dict[str, list[str]] = {}
    for report in terminalreporter.stats.get("skipped", []):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        skipped.setdefault(reason, []).append(report.nodeid)
    if skipped:
        terminalreporter.section("skipped tests")
    for reason, tests in sorted(skipped.items()):
        terminalreporter.line(f"SKIPPED {reason}", yellow=True)
        for test in sorted(tests):
            terminalreporter.line(f"    {test}")
