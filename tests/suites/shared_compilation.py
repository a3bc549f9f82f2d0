"""A plugin with which parallel workers share the compilation of the test modules.

Every worker imports every module, and caches its bytecode. If all began with the same module, each would compile all
of them. So every second worker collects backwards, and from the middle on, both find the other's bytecode.
"""

from collections.abc import Generator

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    if isinstance(collector, pytest.Directory) and _collects_backwards(collector.config):
        report.result.reverse()
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)  # runs before the tests are shuffled
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> Generator[None]:
    """Restore one order in all workers, because the scheduler refers to tests by their position."""
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path)
    return (yield)


def _collects_backwards(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput") and int(config.workerinput["workerid"].removeprefix("gw")) % 2 == 1
