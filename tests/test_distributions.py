"""`corgi-mq` and `corgi-client`: their metadata, their wheels, and their installation with pip.

The wheels are built with the locked hatchling, and run on the dependencies of this environment that they declare.
Only the tests that run pip need a package index.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tarfile
import tomllib
import venv
import zipfile
from collections.abc import Iterable
from importlib import metadata
from importlib.util import cache_from_source
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement

import corgi
from corgi._installation import SERVER_PACKAGES
from waiting import PATIENCE_S

ROOT = Path(__file__).resolve().parent.parent
CLIENT = Path("packaging", "corgi-client")
SOURCE = ROOT / "src" / "corgi"
DEPENDENCY_BYTES_MAX = 15_000_000

USE_CLIENT = f"""
import importlib, pkgutil, sys
import corgi, corgi.client
from corgi import *
for module in pkgutil.walk_packages(corgi.client.__path__, "corgi.client."):
    importlib.import_module(module.name)
with corgi.connect_sync(sys.argv[1], compression="zstd", request_timeout={PATIENCE_S}) as mq:
    topic = mq.topics.create(sys.argv[2], queues=True).name
    mq.publish(topic, b"job" * 100, key="k")
    mq.schedules.put("nightly", topic, b"", cron="0 3 * * *", key="k", zone="Europe/Oslo")
    with mq.receiver(topic, group="g") as receiver:
        [message] = receiver.receive(timeout={PATIENCE_S})
        message.ack().result()
    assert message.value == b"job" * 100 and mq.trace(topic, key="k")
"""
USE_SERVER = """
import asyncio, corgi, corgi.cli.main, corgi.gateway.app
async def main():
    async with corgi.embedded() as mq:
        await mq.topics.create("t")
        assert (await mq.publish("t", b"x")).offset == 0
asyncio.run(main())
"""


def project(folder: Path = ROOT) -> dict[str, Any]:
    return tomllib.loads((ROOT / folder / "pyproject.toml").read_text(encoding="utf-8"))


def run(*command: str | Path, cwd: Path | None = None, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | variables
    return subprocess.run(command, cwd=cwd, env=environment, capture_output=True, text=True, check=False)


def succeed(*command: str | Path, cwd: Path | None = None) -> str:
    done = run(*command, cwd=cwd)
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


def reuse_bytecode(package: Path) -> None:
    """Copy the checkout's bytecode for each identical module. Compiling would take most of a test's time."""
    for module in list(package.rglob("*.py")):
        original = SOURCE / module.relative_to(package)
        cached = Path(cache_from_source(original))
        if cached.exists() and original.read_bytes() == module.read_bytes():
            shutil.copystat(original, module)  # the bytecode is valid for that modification time
            copy = Path(cache_from_source(module))
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(cached, copy)


class Site:
    """A folder of unpacked wheels. Its programs see nothing else but the standard library."""

    def __init__(self, folder: Path, *wheels: Path, requirements: Iterable[str] = ()) -> None:
        self.folder = folder
        for wheel in wheels:
            with zipfile.ZipFile(wheel) as archive:
                archive.extractall(folder)
        if requirements:
            reuse_bytecode(folder / "corgi")
        for one in closure(requirements).values():
            for name in {file.parts[0] for file in one.files or ()} - {"..", "__pycache__"}:
                if not (folder / name).exists():
                    (folder / name).symlink_to(str(one.locate_file(name)))

    def python(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return run(sys.executable, "-S", *arguments, cwd=self.folder, PYTHONPATH=str(self.folder))

    def check(self, program: str, *arguments: str) -> None:
        done = self.python("-c", program, *arguments)
        assert done.returncode == 0, done.stderr


@pytest.fixture(scope="module")
def client_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(ROOT / CLIENT, "wheel", tmp_path_factory.mktemp("client"))


@pytest.fixture(scope="module")
def full_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(ROOT, "wheel", tmp_path_factory.mktemp("full"))


@pytest.fixture(scope="module")
def client_site(client_wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Site:
    return Site(tmp_path_factory.mktemp("site"), client_wheel, requirements=project(CLIENT)["project"]["dependencies"])


# Metadata


def test_client_metadata_follows_the_full_distribution() -> None:
    full, client = project()["project"], project(CLIENT)["project"]
    assert client["version"] == full["version"] == corgi.__version__
    assert client["requires-python"] == full["requires-python"]
    assert set(client["dependencies"]) < set(full["dependencies"])
    of_the_server = ("dev", "docs", "s3", "schemas")
    extras = {name: needs for name, needs in full["optional-dependencies"].items() if name not in of_the_server}
    assert client["optional-dependencies"] == extras
    assert (ROOT / CLIENT / "LICENSE").read_bytes() == (ROOT / "LICENSE").read_bytes()
    assert "corgi-client" not in repr(full)


def test_every_package_is_either_client_or_server() -> None:
    contents = project(CLIENT)["tool"]["hatch"]["build"]["hooks"]["custom"]["contents"]
    present = [path.name for path in SOURCE.iterdir() if path.is_file() or (path / "__init__.py").exists()]
    assert sorted([*contents, *SERVER_PACKAGES]) == sorted(present)


def test_import_contract_forbids_all_that_the_client_lacks() -> None:
    [contract] = [one for one in project()["tool"]["importlinter"]["contracts"] if "corgi-client" in one["name"]]
    lacking = set(project()["project"]["dependencies"]) - set(project(CLIENT)["project"]["dependencies"])
    modules = {Requirement(text).name.replace("-", "_").removeprefix("google_") for text in lacking}
    assert set(contract["forbidden"]) == modules | {f"corgi.{name}" for name in SERVER_PACKAGES}


def test_client_dependencies_are_small() -> None:
    needed = closure(project(CLIENT)["project"]["dependencies"]).values()
    files = [Path(str(file.locate())) for one in needed for file in one.files or ()]
    assert sum(path.stat().st_size for path in files if path.exists()) < DEPENDENCY_BYTES_MAX


# Wheels


@pytest.mark.long
def test_full_wheel_has_every_file_of_the_client(client_wheel: Path, full_wheel: Path) -> None:
    with zipfile.ZipFile(client_wheel) as client, zipfile.ZipFile(full_wheel) as full:
        ours, theirs = (
            {one.filename: one.CRC for one in wheel.infolist() if one.filename.startswith("corgi/")}
            for wheel in (client, full)
        )
        assert not [name for name in client.namelist() if name.endswith("entry_points.txt")]
    assert ours == {name: crc for name, crc in theirs.items() if name.split("/")[1] not in SERVER_PACKAGES}


@pytest.mark.long
def test_client_sdist_builds_the_same_wheel(client_wheel: Path, tmp_path: Path) -> None:
    with tarfile.open(build(ROOT / CLIENT, "sdist", tmp_path / "sdist")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # new in Python 3.11.4
        archive.extractall(tmp_path / "source")
    [source] = (tmp_path / "source").iterdir()
    with zipfile.ZipFile(client_wheel) as direct, zipfile.ZipFile(build(source, "wheel", tmp_path / "out")) as again:
        assert sorted(again.namelist()) == sorted(direct.namelist())


@pytest.mark.long
def test_client_wheel_publishes_and_consumes(client_site: Site, corgi_embedded) -> None:
    client_site.check(USE_CLIENT, corgi_embedded.servers, "jobs")


@pytest.mark.long
def test_client_wheel_has_the_adapters(client_wheel: Path, tmp_path: Path) -> None:
    client = project(CLIENT)["project"]
    extras = [text for needs in client["optional-dependencies"].values() for text in needs]
    Site(tmp_path, client_wheel, requirements=[*client["dependencies"], *extras]).check(
        "import importlib, pkgutil, corgi.contrib, django.conf\n"
        "django.conf.settings.configure()\n"
        "for module in pkgutil.walk_packages(corgi.contrib.__path__, 'corgi.contrib.'):\n"
        "    importlib.import_module(module.name)\n"
        "import celery\n"
        "assert celery.Celery(broker='corgi://localhost').connection().transport.driver_version() == corgi.__version__"
    )


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        (("-c", "import corgi; corgi.embedded()"), "corgi.embedded"),
        (("-c", "from corgi.testing.embedded import Broker"), "corgi.testing"),
        (("-m", "corgi", "dev"), "corgi.cli"),
    ],
)
def test_client_wheel_explains_the_missing_server(client_site: Site, arguments: tuple[str, ...], name: str) -> None:
    last = client_site.python(*arguments).stderr.splitlines()[-1]
    assert last.startswith(f"ModuleNotFoundError: {name} needs the Corgi server")
    assert "'pip install .' in a checkout" in last


@pytest.mark.long
def test_full_wheel_runs_a_node(full_wheel: Path, tmp_path: Path) -> None:
    Site(tmp_path, full_wheel, requirements=project()["project"]["dependencies"]).check(USE_SERVER)


@pytest.mark.long
def test_both_installed_must_have_one_version(client_wheel: Path, full_wheel: Path, tmp_path: Path) -> None:
    site = Site(tmp_path, full_wheel, client_wheel)
    site.check("import corgi, corgi.paxos; assert not corgi._CLIENT_ONLY")
    next(tmp_path.glob("corgi_mq-*.dist-info")).rename(tmp_path / "corgi_mq-0.3.0.dist-info")
    last = site.python("-c", "import corgi").stderr.splitlines()[-1]
    assert last.startswith(f"ImportError: corgi-client {corgi.__version__} and corgi-mq 0.3.0")
    assert "pip uninstall corgi-client corgi-mq" in last


# pip


@pytest.fixture(scope="module")
def git_url(tmp_path_factory: pytest.TempPathFactory) -> str:
    """The URL of a repository with the working tree's sources, which need not be committed yet."""
    folder = tmp_path_factory.mktemp("repository")
    for name in ("src", "packaging"):
        shutil.copytree(ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, folder)
    git = ("git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
    for command in (("init",), ("add", "."), ("commit", "--no-verify", "-m", "Sources")):
        succeed(*git, *command, cwd=folder)
    return f"git+file://localhost{folder}"  # pip 23 needs the host in "NAME @ URL"


@pytest.mark.integration("git", "package-index")
def test_pip_installs_both_from_a_git_url(git_url: str, corgi_embedded, tmp_path: Path) -> None:
    """The client gets its dependencies from the index. Those of the server are too large, and are linked."""
    venv.create(tmp_path / "venv", symlinks=True)
    python, pip = tmp_path / "venv" / "bin" / "python", (sys.executable, "-m", "pip")
    succeed(*pip, "--python", python, "install", "--no-compile", f"corgi-client @ {git_url}#subdirectory={CLIENT}")
    succeed(python, "-c", USE_CLIENT, corgi_embedded.servers, "jobs", cwd=tmp_path)
    assert not (tmp_path / "venv" / "bin" / "corgi").exists()

    site = tmp_path / "site"
    succeed(*pip, "install", "--no-compile", "--no-deps", "--no-build-isolation", "--target", site, git_url)
    done = Site(site, requirements=project()["project"]["dependencies"]).python(
        str(site / "bin" / "corgi"), "--version"
    )
    assert corgi.__version__ in done.stdout, done.stderr
