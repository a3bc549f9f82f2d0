"""The scenarios of the worker contract that need a fleet of their own. Only ``make contract`` runs them."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from contract_drivers import drivers_named
from contract_fleet import Fleet
from contract_scenarios import address_gone, full_disks

SELECTED = os.environ.get("CONTRACT", "")
DISK_MIB = 48  # for three nodes with segments of 2 MiB

__test__ = bool(SELECTED)
pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """A small in-memory file system."""
    folder = tmp_path / "disk"
    folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_MIB}m", "corgi-test", str(folder)], check=True)
    try:
        yield folder
    finally:
        subprocess.run(["umount", str(folder)], check=True)


@pytest.mark.extended
def test_address_gone(tmp_path: Path) -> None:
    with Fleet.running(tmp_path, drivers_named(SELECTED), one_address=True) as fleet:
        fleet.check(address_gone)


@pytest.mark.integration("root")
def test_full_disks(tmp_path: Path, disk: Path) -> None:
    with Fleet.running(tmp_path, drivers_named(SELECTED), small_disk=disk) as fleet:
        fleet.check(full_disks)
