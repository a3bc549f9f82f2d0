"""What all tests share: how hard hypothesis tries, which tests are long, and the fixtures that users get from
`corgi.testing`.

HYPOTHESIS_PROFILE chooses the effort: `quick` while writing, `default`, `ci`, and `deep` for a night.
"""

import gc
import importlib.util
import os
import signal
import sys
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from effort import PROFILE
from long_tests import LONG

YOUNG_OBJECTS = 20_000  # allocations between garbage collections; Python's default is 700

_PLACES = {name: place for place, name in enumerate(LONG)}

settings.register_profile("quick", max_examples=20, deadline=None)
settings.register_profile("default", max_examples=100, deadline=None)
# A shared machine may pause for long, so time says nothing about health there.
# A failure prints how to repeat it.
settings.register_profile(
    "ci", max_examples=100, deadline=None, print_blob=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("deep", parent=settings.get_profile("ci"), max_examples=5_000)
settings.load_profile(PROFILE)

# A shell that starts the tests in the background lets SIGINT be ignored, also by the commands that they interrupt.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Nodes, commands and clients are processes. Where the environment forbids to keep what is compiled, as images of
# containers often do, each of them would compile Corgi anew: half a second before it begins.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False


def pytest_collection() -> None:
    """Do not collect garbage while importing the tests: almost everything that they allocate stays."""
    gc.disable()


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not even import the long modules if they are deselected."""
    return True if config.option.markexpr == "not long" and collection_path.stem in _PLACES else None


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.stem in _PLACES:
        item.add_marker("long")


@pytest.hookimpl(trylast=True)  # behind the shuffling
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    items.sort(key=lambda item: _PLACES.get(item.path.stem, len(LONG)))


def pytest_collection_finish() -> None:
    """All modules and tests stay until the end: the collector of garbage need not walk through them again and again."""
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)
    gc.enable()


# Our own plugin is registered here, not by its entry point (see addopts in pyproject.toml).
_plugin = "corgi.testing.plugin"
if importlib.util.find_spec("corgi.testing") and importlib.util.find_spec(_plugin):
    pytest_plugins = [_plugin]
