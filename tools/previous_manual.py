"""A folder in which the code blocks of an earlier release's manual run against today's code.

It has that release's pages and examples, and its tests of them, which know what those pages print. The fixtures and
support modules are today's, because they use Corgi's internals. The package is the installed one.
"""

import runpy
import shutil
import subprocess
from pathlib import Path

RELEASE_SOURCES = "tests/server/release_sources.py"
# The tests that run code blocks, as the previous release names them.
TESTS = (
    "tests/docs/test_guides.py",
    "tests/examples/test_readme.py",
    "tests/examples/test_tutorial.py",
    "tests/examples/test_web_services_guide.py",
    "tests/gateway/test_gateway_process.py::test_the_examples_of_the_guide_run",
    "tests/gateway/test_sqs_clients.py::test_the_sqs_guide_runs",
    "tests/tls/test_production_guide.py",
)
# The tests of pages that this release breaks, each with a text that its required action has in backticks.
BROKEN: dict[str, str] = {}
# The internals that those tests use, and what has replaced them.
MOVED = {
    "from corgi.core.state.topics import": "from corgi.core.state.metadata.topics import",
}
FROM_RELEASE = ("README.md", "docs", "examples", "deploy")


def commit_of(root: Path, version: str) -> str | None:
    """Return the commit of a release, or None if it is not recorded."""
    releases: dict[str, tuple[str, int]] = runpy.run_path(str(root / RELEASE_SOURCES))["RELEASES"]
    return releases[version][0] if version in releases else None


def assemble(root: Path, commit: str, folder: Path) -> None:
    """Fill the empty ``folder``. Raises CalledProcessError if git lacks the commit, or the commit lacks a test."""
    # The tests find the pages through their own resolved paths, so they are copies. The rest can be links.
    shutil.copytree(root / "tests", folder / "tests", ignore=shutil.ignore_patterns("__pycache__"))
    modules = [test.partition("::")[0] for test in TESTS]
    packed = subprocess.run(
        ["git", "archive", commit, *FROM_RELEASE, *modules], cwd=root, capture_output=True, check=True
    )
    subprocess.run(["tar", "-x", "-C", str(folder)], input=packed.stdout, capture_output=True, check=True)
    for module in modules:
        text = (folder / module).read_text(encoding="utf-8")
        for old, new in MOVED.items():
            text = text.replace(old, new)
        (folder / module).write_text(text, encoding="utf-8")
    for path in root.iterdir():
        if not (folder / path.name).exists():
            (folder / path.name).symlink_to(path)
