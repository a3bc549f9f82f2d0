"""Which tests run, and in which order: the markers ``long``, ``smoke`` and ``campaign``."""

import os
import re
from pathlib import Path

import pytest

from effort import CAMPAIGN

LONG_MODULE = re.compile(rb"^pytestmark = \[?\s*pytest\.mark\.long\b", re.MULTILINE)
WITHOUT_LONG = re.compile(r"(?P<smoke>smoke or )?not long( and not \w+)*")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import a module whose tests would all be deselected as long. Imports take much of `make check`."""
    selection = WITHOUT_LONG.fullmatch(config.option.markexpr)
    if selection is None or not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_bytes()
    if selection["smoke"] and b"mark.smoke" in source:
        return None
    return True if LONG_MODULE.search(source) else None


def pytest_itemcollected(item: pytest.Item) -> None:
    markers = {marker.name for marker in item.iter_markers()}
    if "smoke" in markers and markers & {"campaign", "extended", "integration"}:
        raise pytest.UsageError(f"{item.nodeid}: a smoke test cannot be a campaign, extended or integration test")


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
