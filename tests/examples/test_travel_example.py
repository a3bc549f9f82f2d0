"""The travel agency passes its own tests."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from waiting import PATIENCE_S

TRAVEL = Path(__file__).resolve().parents[2] / "examples" / "travel"


@pytest.mark.long
def test_agency_passes_its_own_tests(tmp_path):
    folder = shutil.copytree(TRAVEL, tmp_path / "travel")
    command = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload", "-p", "corgi.testing.plugin"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=4 * PATIENCE_S, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
