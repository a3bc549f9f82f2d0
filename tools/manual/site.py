"""Staging of the manual's sources, and the call to the site generator."""

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DECISION_RECORDS = "adr"  # this folder of docs is for contributors, who read it in the repository


def stage(out: Path) -> None:
    """Copy the configuration and the pages, without the decision records, to ``out``."""
    shutil.rmtree(out / "docs", ignore_errors=True)
    shutil.copytree(ROOT / "docs", out / "docs", ignore=shutil.ignore_patterns(DECISION_RECORDS))
    shutil.copy(ROOT / "zensical.toml", out)


def run_generator(out: Path, *arguments: str) -> int:
    """Run Zensical on a staged folder and return its exit code."""
    return subprocess.run([sys.executable, "-m", "zensical", *arguments], cwd=out, check=False).returncode
