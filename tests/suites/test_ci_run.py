"""The script ``.ci/run`` with a stand-in for make, and the installer of other programs."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
# It records its arguments. A call whose arguments match FAILING fails the first FAILURES times.
FAKE_MAKE = """#!/bin/sh
echo "$*" >> calls
echo "$*" | grep -qx "$FAILING" || exit 0
[ "$(grep -cx "$FAILING" calls)" -gt "$FAILURES" ]
"""
STAGES = ["test", "lint", "long", "eager", "compat", "integration ARGS=--require-programs"]
DOWNLOADS = {
    "venv": "the pinned requirements",
    "programs": "the test programs",
    "clients": "the clients",
}


def run_ci(checkout: Path, *, failing: str, failures: int) -> tuple[int, str]:
    """Return the exit status and the final report."""
    for name in (".ci/run", "tools/retry.sh"):
        (checkout / name).parent.mkdir()
        shutil.copy(ROOT / name, checkout / name)
    (checkout / "tools/install-test-programs.sh").write_text("make programs")
    (checkout / "make").write_text(FAKE_MAKE)
    (checkout / "make").chmod(0o755)
    environment = os.environ | {
        "PATH": f"{checkout}:{os.environ['PATH']}",
        "FAILING": failing,
        "FAILURES": str(failures),
        "RETRY_PAUSE_S": "0",
    }
    done = subprocess.run(["bash", checkout / ".ci/run"], env=environment, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout.partition("== finished")[2]


@pytest.mark.parametrize("download", DOWNLOADS)
def test_failed_download_is_retried(tmp_path: Path, download: str) -> None:
    status, report = run_ci(tmp_path, failing=download, failures=2)
    assert status == 0
    assert "FAILED" not in report
    assert set((tmp_path / "calls").read_text().splitlines()) >= set(STAGES)


@pytest.mark.parametrize("download", DOWNLOADS)
def test_download_that_keeps_failing_fails_the_run(tmp_path: Path, download: str) -> None:
    status, report = run_ci(tmp_path, failing=download, failures=3)
    assert status == 1
    assert f"could not install {DOWNLOADS[download]}" in report


@pytest.mark.parametrize("stage", STAGES)
def test_failed_stage_fails_the_run_without_a_retry(tmp_path: Path, stage: str) -> None:
    status, report = run_ci(tmp_path, failing=stage, failures=1)
    assert status == 1
    assert f"make {stage.split(maxsplit=1)[0]}: FAILED" in report


def test_installer_names_missing_packages(tmp_path: Path) -> None:
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/mkdir").symlink_to(shutil.which("mkdir"))
    (tmp_path / "bin/helm").touch(0o755)
    command = [shutil.which("sh"), ROOT / "tools/install-test-programs.sh", tmp_path]
    done = subprocess.run(command, env={"PATH": str(tmp_path / "bin")}, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "these packages are missing: seaweedfs docker-compose" in done.stderr
