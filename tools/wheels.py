"""Check that every pinned package has a wheel for each supported platform and version of Python.

Without one, an installation needs a compiler. This reads the package index, and installs nothing.
"""

import os
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

from tools.lock import ROOT, install_resolver

PLATFORMS = {
    "Linux on x86-64": "x86_64-manylinux_2_28",
    "Linux on ARM": "aarch64-manylinux_2_28",
    "macOS on ARM": "aarch64-apple-darwin",
}
OLDEST_MACOS = "15.0"  # google-re2 has no wheel for an older one
# Wheels that their projects do not publish. None may be in requirements.txt.
KNOWN_GAPS: dict[tuple[str, str], set[str]] = {}
PIN = re.compile(r"^(?P<requirement>(?P<name>[\w.-]+)==[^\\\n]+)", re.MULTILINE)


def main() -> int:
    """Check the development pins, which include those of requirements.txt."""
    pins = (ROOT / "requirements-dev.txt").read_text(encoding="utf-8")
    with tempfile.TemporaryDirectory() as scratch:
        problems = list(missing_wheels(install_resolver(Path(scratch)), pins))
    for problem in problems:
        print(f"error: {problem}", file=sys.stderr)
    if problems:
        print("hint: pin a version that has this wheel, or add it to KNOWN_GAPS in tools/wheels.py", file=sys.stderr)
    return 1 if problems else 0


def missing_wheels(resolver: Path, pins: str) -> Iterator[str]:
    """Yield the resolver's explanation for each platform and version of Python on which a pin has no wheel."""
    for system, platform in PLATFORMS.items():
        for python in supported_pythons():
            gaps = KNOWN_GAPS.get((system, python), set())
            requirements = [pin["requirement"] for pin in PIN.finditer(pins) if pin["name"] not in gaps]
            if error := _resolve(resolver, requirements, platform, python):
                yield f"{system}, Python {python}: {error}"


def supported_pythons() -> list[str]:
    """Return the versions in the classifiers of pyproject.toml."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    return re.findall(r"Python :: (3\.\d+)", "\n".join(project["classifiers"]))


def _resolve(resolver: Path, requirements: list[str], platform: str, python: str) -> str:
    """Return the resolver's error, or "" if it has found all wheels."""
    with tempfile.TemporaryDirectory() as empty:
        command = [str(resolver), "pip", "install", "--dry-run", "--quiet", "--no-deps", "--only-binary", ":all:"]
        command += ["--python", sys.executable, "--target", empty]
        command += ["--python-platform", platform, "--python-version", python, *requirements]
        environment = os.environ | {"MACOSX_DEPLOYMENT_TARGET": OLDEST_MACOS}
        done = subprocess.run(command, cwd=empty, env=environment, capture_output=True, text=True, check=False)
    return (done.stderr.strip() or "the resolver has failed") if done.returncode else ""


if __name__ == "__main__":
    sys.exit(main())
