"""Shared test configuration: Hypothesis profiles, markers, the fork server, and the public fixtures of `corgi.testing`.

HYPOTHESIS_PROFILE selects the profile: `quick` during development, `default`, `ci`, or `deep` for overnight runs.
"""

import gc
import importlib.util
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from effort import PROFILE
from fork_server import ForkServer
from long_tests import CAMPAIGN_ONLY, LONG

YOUNG_OBJECTS = 20_000  # allocations between garbage collections; Python's default is 700

_PLACES = {name: place for place, name in enumerate(LONG)}

settings.register_profile("quick", max_examples=20, deadline=None)
settings.register_profile("default", max_examples=100, deadline=None)
# A shared machine may pause for a long time, so the timing health check is disabled in CI. A failing test prints how to
# reproduce the failure. CI has a time limit, and draws new examples in every run.
settings.register_profile(
    "ci", max_examples=50, deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("deep", parent=settings.get_profile("ci"), max_examples=5_000)
settings.load_profile(PROFILE)

# A shell ignores SIGINT in background jobs. The commands that the tests interrupt would inherit that, so restore the
# default handler.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Nodes, commands and clients run as subprocesses. If the environment disables bytecode caching, as container images
# often do, each of them would recompile Corgi, which adds half a second to its startup.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

_forks = ForkServer() if sys.platform == "linux" else None
if _forks is not None:
    _forks.install()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    if _forks is not None:
        _forks.enabled = item.get_closest_marker("real_processes") is None
    return (yield)


def pytest_collection() -> None:
    """Do not collect garbage while importing the tests: almost everything that they allocate stays."""
    gc.disable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip importing the long test modules if they are deselected."""
    return True if config.option.markexpr == "not long" and collection_path.stem in _PLACES else None


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.stem in _PLACES:
        item.add_marker("long")
    if item.name in CAMPAIGN_ONLY:
        item.add_marker("campaign")
        item.add_marker(pytest.mark.skipif(not os.environ.get("CAMPAIGN"), reason="only `make campaign` runs it"))


@pytest.hookimpl(trylast=True)  # runs after the tests are shuffled
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start each worker with its share of the long modules, so that the run ends with short tests on all of them.

    The scheduler gives each worker one contiguous part of the list, and idle workers steal from the ends of the parts.
    """
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    items.sort(key=lambda item: _PLACES.get(item.path.stem, len(LONG)))
    parts: list[list[pytest.Item]] = [[] for _ in range(workers)]
    short = [item for item in items if item.path.stem not in _PLACES]
    for item in items[: len(items) - len(short)]:
        parts[_PLACES[item.path.stem] % workers].append(item)
    for part in parts:
        count = max(len(items) // workers - len(part), 0)
        part += short[:count]
        del short[:count]
    items[:] = [item for part in (*parts, short) for item in part]


def pytest_collection_finish() -> None:
    """Freeze the modules and tests, which live until exit, so that the garbage collector does not rescan them."""
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)
    gc.enable()


# Our own plugin is registered here, not by its entry point (see addopts in pyproject.toml).
_plugin = "corgi.testing.plugin"
if importlib.util.find_spec("corgi.testing") and importlib.util.find_spec(_plugin):
    pytest_plugins = [_plugin]
