"""Shared test configuration: the plugins, the fork server, and garbage collection."""

import gc
import os
import signal
import sys
from collections.abc import Iterator

import pytest

import huge_pages
from fork_server import ForkServer, import_corgi_eagerly

# The plugin of `corgi.testing` is registered here, not by its entry point (see addopts in pyproject.toml).
pytest_plugins = [
    "corgi.testing.plugin",
    "suites.alone",
    "suites.contained_errors",
    "suites.durations",
    "suites.eager_tasks",
    "suites.isolation",
    "suites.journal",
    "suites.known_issues",
    "suites.requirements",
    "suites.seeds",
    "suites.selection",
    "suites.shared_compilation",
    "virtual_time",
]

YOUNG_OBJECTS = 100_000  # allocations between garbage collections, so that most tests end before the next one
OLD_THRESHOLDS = 10, 40  # collections of one generation before the next is collected during a test


# A shell ignores SIGINT in background jobs. The commands that the tests interrupt would inherit that, so restore the
# default handler.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Nodes, commands and clients run as subprocesses. If the environment disables bytecode caching, as container images
# often do, each of them would recompile Corgi, which adds half a second to its startup.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

huge_pages.disable_for_children()
import_corgi_eagerly()

_forks = ForkServer() if sys.platform == "linux" else None
if _forks is not None:
    _forks.install()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    if _forks is not None:
        _forks.enabled = item.get_closest_marker("real_processes") is None
    try:
        return (yield)
    finally:
        _collect_old_garbage()


def _collect_old_garbage() -> None:
    """Collect the older generations between tests. That takes up to seconds, which would outlast a test's timeouts."""
    _, young_collections, middle_collections = gc.get_count()
    if middle_collections >= OLD_THRESHOLDS[1] // 2:
        gc.collect()
    elif young_collections >= OLD_THRESHOLDS[0] // 2:
        gc.collect(1)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_setupnodes() -> None:
    huge_pages.enable_for_children()


def pytest_collection() -> None:
    """Do not collect garbage while importing the tests: almost everything that they allocate stays."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Freeze the modules and tests, which live until exit, so that the garbage collector does not rescan them."""
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS, *OLD_THRESHOLDS)
    gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Escape surrogates in captured logs, which a parallel worker could not send."""
    report.sections = [(name, text.encode(errors="backslashreplace").decode()) for name, text in report.sections]
