"""Helpers for the tests of the distributions: their metadata, their builds and their dependencies."""

import os
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from importlib import metadata
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parent.parent
CLIENT = Path("packaging", "corgi-client")


def project(folder: Path = ROOT) -> dict[str, Any]:
    return tomllib.loads((ROOT / folder / "pyproject.toml").read_text(encoding="utf-8"))


def environment(**variables: str) -> dict[str, str]:
    """Return the variables for a program that must not see the checkout."""
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | variables


def run(*command: str | Path, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, cwd=cwd, env=environment(**variables), capture_output=True, text=True, check=False)


def succeed(*command: str | Path, cwd: Path | None = None, **variables: str) -> str:
    done = run(*command, cwd=cwd, **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def build(folder: Path, target: str, out: Path) -> Path:
    succeed(sys.executable, "-m", "hatchling", "build", "-t", target, "-d", out, cwd=folder)
    [built] = out.iterdir()
    return built


def closure(requirements: Iterable[str]) -> dict[str, metadata.Distribution]:
    """Return the installed distributions that ``requirements`` need, directly or indirectly."""
    found: dict[str, metadata.Distribution] = {}
    pending = [(Requirement(text), [""]) for text in requirements]
    for wanted, extras in pending:  # it grows
        if wanted.marker is None or any(wanted.marker.evaluate({"extra": extra}) for extra in extras):
            one = metadata.distribution(wanted.name)
            if one.name not in found or wanted.extras:
                found[one.name] = one
                pending += [(Requirement(text), ["", *wanted.extras]) for text in one.requires or ()]
    return found
