"""Which tests run, and in which order: the markers ``long``, ``smoke`` and ``campaign``."""

import functools
import os
import re
from pathlib import Path

import pytest

from effort import CAMPAIGN

LONG_MODULE = re.compile(rb"^pytestmark = \[?\s*pytest\.mark\.long\b", re.MULTILINE)
WITHOUT_LONG = re.compile(r"(?P<smoke>smoke or )?not long( and not \w+)*")
ONLY_MARKED = re.compile(r"(?P<markers>long|integration or extended)( and not \w+)*")
# The source of a module with such a test names the marker, or a helper or fixture that sets it.
SIGNS = {
    "long": re.compile(rb"mark\.long"),
    "extended": re.compile(rb"mark\.extended"),
    "integration": re.compile(rb"mark\.integration|(import|from) foreign|sql_servers|\bengine\b"),
}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module whose tests would all be deselected. Each worker would pay for the import."""
    if collection_path.match("test_*.py") and not may_select(config.option.markexpr, collection_path.read_bytes()):
        return True
    return None


def may_select(expression: str, source: bytes) -> bool:
    """Return whether the marker expression can select a test of the module with this source."""
    if selection := WITHOUT_LONG.fullmatch(expression):
        return not LONG_MODULE.search(source) or bool(selection["smoke"] and b"mark.smoke" in source)
    if selection := ONLY_MARKED.fullmatch(expression):
        return any(SIGNS[marker].search(source) for marker in selection["markers"].split(" or "))
    return True


def pytest_itemcollected(item: pytest.Item) -> None:
    markers = {marker.name for marker in item.iter_markers()}
    if "smoke" in markers and markers & {"campaign", "extended", "integration"}:
        raise pytest.UsageError(f"{item.nodeid}: a smoke test cannot be a campaign, extended or integration test")
    for marker in markers & SIGNS.keys():
        if not _shows_marker(item.path, marker):
            raise pytest.UsageError(
                f"{item.nodeid}: its suite would not import this module, whose source does not show the marker "
                f"{marker!r}. Add the helper that sets it to SIGNS in tests/suites/selection.py"
            )


@functools.cache
def _shows_marker(module: Path, marker: str) -> bool:
    return SIGNS[marker].search(module.read_bytes()) is not None


@pytest.hookimpl(trylast=True)  # runs after the tests are shuffled
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not CAMPAIGN:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("campaign")])
        items[:] = [item for item in items if not item.get_closest_marker("campaign")]
    items[:] = _long_modules_first(items, workers=int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))


def _long_modules_first(items: list[pytest.Item], workers: int) -> list[pytest.Item]:
    """Start each worker with its share of the long modules, so that the run ends with short tests on all of them.

    The scheduler gives each worker one contiguous part of the list, and idle workers steal from the ends of the parts.
    """
    parts: list[list[pytest.Item]] = [[] for _ in range(workers)]
    short = []
    positions: dict[Path, int] = {}
    for item in items:
        if item.parent.get_closest_marker("long"):
            position = positions.setdefault(item.path, len(positions))
            parts[position % workers].append(item)
        else:
            short.append(item)
    for part in parts:
        count = max(len(items) // workers - len(part), 0)
        part += short[:count]
        del short[:count]
    return [item for part in (*parts, short) for item in part]
