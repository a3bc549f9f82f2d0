"""The marker ``alone``: in a campaign, no other test runs beside this one, so it has processors to spare.

Every test holds a shared lock, and such a test an exclusive one. It also holds the gate while it waits, or the other
workers would keep starting tests. The wait is outside the test's timeout.
"""

import fcntl
import os
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    folder = item.config.option.journal
    if folder is None or "PYTEST_XDIST_WORKER" not in os.environ:
        return (yield)
    with turn(folder, alone=item.get_closest_marker("alone") is not None):
        return (yield)


@contextmanager
def turn(folder: Path, *, alone: bool) -> Iterator[None]:
    """Wait until a test may run. Processes that it forks or leaves behind do not keep the locks."""
    with (folder / "gate").open("a") as gate, (folder / "running").open("a") as running:
        fcntl.flock(gate, fcntl.LOCK_EX)
        fcntl.flock(running, fcntl.LOCK_EX if alone else fcntl.LOCK_SH)
        fcntl.flock(gate, fcntl.LOCK_UN)
        try:
            yield
        finally:
            fcntl.flock(running, fcntl.LOCK_UN)
