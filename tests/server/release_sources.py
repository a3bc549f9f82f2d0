"""The source of earlier releases, from the repository's history."""

import asyncio
import os
import subprocess
import sys
import zipfile
from pathlib import Path

# The commit and the feature level of each release.
RELEASES = {
    "0.1.0": ("dd68ce7", 1),
    "0.2.0": ("4f92b05", 2),
    "0.3.0": ("f55f736c", 3),
    "0.4.0": ("7e9e8d43", 4),
    "0.5.0": ("b9ce0a74", 5),
    "0.6.0": ("9e553382", 6),
    "0.7.0": ("6c8fe529", 7),
    "0.8.0": ("ea55fa57", 8),
    "0.9.0": ("0319af0f", 9),
    "0.10.0": ("aefac14d", 10),
    "0.11.0": ("e3901b5b", 11),
}
SUPPORTED = [name for name, (_, level) in RELEASES.items() if level >= 11]  # their programs work with this release
OUTDATED = [name for name in RELEASES if name not in SUPPORTED]
ROOT = Path(__file__).resolve().parents[2]


def source_of(commit: str, tmp_path: Path) -> Path:
    """Return the source of a release, from the repository's history.

    It is unpacked beside the test's ``tmp_path``, so that the tests of one process compile it only once.
    """
    folder = tmp_path.parent / f"release-{commit}"
    if not folder.exists():
        packed = subprocess.run(["git", "archive", commit, "src"], cwd=ROOT, capture_output=True, check=True)
        folder.mkdir()
        subprocess.run(["tar", "-x", "-C", str(folder)], input=packed.stdout, check=True)
    return folder / "src"


async def run_program(source: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python with the release in ``source``."""
    environment = os.environ | {"PYTHONPATH": str(source)}
    command = [sys.executable, *arguments]
    return await asyncio.to_thread(
        subprocess.run, command, env=environment, capture_output=True, text=True, timeout=300
    )


def wheel_of(commit: str, folder: Path) -> Path:
    """Build the wheel of a release from the repository's history, and return the folder in which it is unpacked."""
    checkout = folder / "checkout"
    checkout.mkdir()
    packed = subprocess.run(["git", "archive", commit], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x", "-C", str(checkout)], input=packed.stdout, check=True)
    build = [sys.executable, "-m", "hatchling", "build", "--target", "wheel"]
    subprocess.run(build, cwd=checkout, capture_output=True, check=True)
    [wheel] = checkout.glob("dist/*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder / "installed")
    return folder / "installed"
