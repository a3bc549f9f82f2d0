"""The sources that all installations of a test run share, and an empty environment for each test."""

import fcntl
import os
import shutil
from pathlib import Path

import pytest
from install_support import Installation, Sources


@pytest.fixture(scope="session")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Sources:
    """The first of pytest's workers creates them, and the others wait for it."""
    own = tmp_path_factory.getbasetemp()
    common = own.parent if "PYTEST_XDIST_WORKER" in os.environ else own
    shared = Sources(common / "install-sources")
    ready = shared.folder / "ready"
    with (common / "install-sources.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not ready.exists():
            shutil.rmtree(shared.folder, ignore_errors=True)
            shared.create()
            ready.touch()
    return shared


@pytest.fixture
def installation(sources: Sources, tmp_path: Path) -> Installation:
    return Installation(sources, tmp_path)
