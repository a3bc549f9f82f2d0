"""Staging of the manual's sources, and the call to the site generator.

A page requests generated text with a line ``<!-- generated: NAME -->``. The text is inserted into a copy of the page,
so it is never committed and cannot go stale.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from tools.manual.references import GENERATORS

ROOT = Path(__file__).resolve().parents[2]
MARKER = re.compile(r"^<!-- generated: ([\w-]+) -->$", re.MULTILINE)


def stage(out: Path) -> None:
    """Copy the configuration and the pages to ``out``, and insert the generated references."""
    shutil.rmtree(out / "docs", ignore_errors=True)
    shutil.copytree(ROOT / "docs", out / "docs")
    shutil.copy(ROOT / "zensical.toml", out)
    for page in (out / "docs").rglob("*.md"):
        text = page.read_text(encoding="utf-8")
        page.write_text(MARKER.sub(lambda marker: GENERATORS[marker[1]](), text), encoding="utf-8")


def run_generator(out: Path, *arguments: str) -> int:
    """Run Zensical on a staged folder and return its exit code."""
    return subprocess.run([sys.executable, "-m", "zensical", *arguments], cwd=out, check=False).returncode
