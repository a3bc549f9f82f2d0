"""The installation commands in the manual, the examples and the error hints work.

Corgi is not in a package index, so a command must name a folder of the checkout, a wheel or a git URL.
tests/installs runs them.
"""

import functools
import re
import tomllib
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


ROOT = Path(__file__).resolve().parents[2]
PATTERNS = ("*.md", "docs/**/*.md", "packaging/**/*.md", "examples/**/*.py", "src/**/*.py", "deploy/Containerfile")
COMMAND = re.compile(r"""pip3?\s+install\s+(?:-[-\w]+\s+)*(?:"([^"]+)"|'([^']+)'|([^\s`'"]+))""")
BY_NAME = re.compile(
    r"corgi(?:-mq|-client)?\[(?<!/corgi-client\[)(?![\w,]+\] @ git)|\b[Ii]nstall\s+`?corgi-(?:mq|client)"
)
FOLDER = re.compile(r"(?P<folder>\.[\w/-]*)(?:\[(?P<extras>[\w,]+)\])?")
GIT_URL = re.compile(r"(?P<name>[\w-]+)(?:\[(?P<extras>[\w,]+)\])? @ git\+URL(?:#subdirectory=(?P<folder>.+))?")
WHEEL = re.compile(r"dist/corgi_(?:mq|client)-VERSION-py3-none-any\.whl")


@functools.cache
def texts():
    """Return the files that users read. Decision records also quote the commands of rejected designs."""
    paths = [path for pattern in PATTERNS for path in ROOT.glob(pattern) if path.parent.name != "adr"]
    return {str(path.relative_to(ROOT)): path.read_text(encoding="utf-8") for path in sorted(paths)}


def targets(text):
    return ["".join(groups) for groups in COMMAND.findall(text)]


def is_installable(target):
    if target.endswith(".txt"):
        return (ROOT / target).is_file()
    if WHEEL.fullmatch(target):
        return True
    found = FOLDER.fullmatch(target) or GIT_URL.fullmatch(target)
    if found is None:
        return False
    metadata = ROOT / (found["folder"] or ".") / "pyproject.toml"
    if not metadata.is_file():
        return False
    project = tomllib.loads(metadata.read_text(encoding="utf-8"))["project"]
    if found.re is GIT_URL and found["name"] != project["name"]:
        return False
    return extras_of(found) <= set(project["optional-dependencies"])


def extras_of(found):
    return set(found["extras"].split(",")) if found["extras"] else set()


def mistakes(text):
    return BY_NAME.findall(text) + [target for target in targets(text) if not is_installable(target)]


def documented_extras(folder):
    matches = [FOLDER.fullmatch(target) for text in texts().values() for target in targets(text)]
    return {extra for found in matches if found and found["folder"] == folder for extra in extras_of(found)}


@pytest.mark.parametrize(
    "text",
    [
        "pip install corgi",
        "pip install --upgrade 'corgi-mq'",
        "It needs `corgi-client[celery]`.",
        "Install `corgi-client`.",
        'pip install ".[celry]"',
        'pip install "./packaging/corgi-client[s3]"',
        "pip install ./client",
        "pip install -r missing.txt",
        'pip install "corgi-client @ git+URL"',
        'pip install "corgi-mq[celry] @ git+URL"',
    ],
)
def test_broken_command_is_detected(text):
    assert mistakes(text)


def test_commands_name_existing_folders_and_extras():
    assert not [f"{name}: {mistake}" for name, text in texts().items() for mistake in mistakes(text)]


def test_every_extra_has_a_command_and_is_listed():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    extras = set(project["optional-dependencies"]) - {"dev", "docs"}
    assert documented_extras(".") == extras
    assert not [extra for extra in extras if f"`{extra}`" not in texts()["docs/getting-started/installation.md"]]
