"""`corgi-mq` and `corgi-client`: their metadata and their wheels.

The wheels are built with the locked hatchling, and run on the dependencies of this environment that they declare.
tests/installs has the real installations.
"""

import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterable
from importlib.util import cache_from_source
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

import corgi
from corgi._installation import SERVER_PACKAGES
from distribution_support import CLIENT, ROOT, build, closure, project, run, succeed
from waiting import PATIENCE_S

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
    mq.schedules.put("leap-day", topic, b"", cron="0 3 29 2 *", key="k", zone="Europe/Oslo")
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
    assert "scripts" not in client
    assert client["entry-points"].keys() == full["entry-points"].keys() - {"pytest11"}
    assert client["entry-points"]["celery.result_backends"] == full["entry-points"]["celery.result_backends"]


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


def test_production_requirements_pin_everything_for_s3() -> None:
    """The image and the production guide install these pins, and then Corgi with the extra `s3`."""
    full = project()["project"]
    needed = closure([*full["dependencies"], *full["optional-dependencies"]["s3"]])
    pinned = re.findall(r"^([\w.-]+)==", (ROOT / "requirements.txt").read_text(encoding="utf-8"), re.MULTILINE)
    assert set(map(canonicalize_name, needed)) <= set(pinned)


# Wheels


@pytest.mark.extended
@pytest.mark.parametrize(
    ("wheel", "folder"), [("client_wheel", CLIENT), ("full_wheel", Path())], ids=["client", "full"]
)
def test_imports_match_the_declared_dependencies(wheel: str, folder: Path, request, tmp_path: Path) -> None:
    Site(tmp_path, request.getfixturevalue(wheel))
    succeed(
        sys.executable, "-m", "deptry", ".", "--no-ansi", "--config", ROOT / folder / "pyproject.toml", cwd=tmp_path
    )


@pytest.mark.long
def test_full_wheel_has_every_file_of_the_client(client_wheel: Path, full_wheel: Path) -> None:
    with zipfile.ZipFile(client_wheel) as client, zipfile.ZipFile(full_wheel) as full:
        ours, theirs = (
            {one.filename: one.CRC for one in wheel.infolist() if one.filename.startswith("corgi/")}
            for wheel in (client, full)
        )
        shared = set(client.namelist()) & set(full.namelist())
    assert shared == set(ours), "a file outside the package must have one owner"
    assert ours == {name: crc for name, crc in theirs.items() if name.split("/")[1] not in SERVER_PACKAGES}


@pytest.mark.long
def test_client_sdist_builds_the_same_wheel(client_wheel: Path, tmp_path: Path) -> None:
    with tarfile.open(build(ROOT / CLIENT, "sdist", tmp_path / "sdist")) as archive:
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
        "import celery, sys\n"
        "celery.Celery(broker='memory://').connection()\n"
        "assert 'corgi' not in sys.modules, 'an application with another broker has imported Corgi'\n"
        "transport = celery.Celery(broker='corgis://localhost').connection().transport\n"
        "import importlib, pkgutil, corgi.contrib, django.conf\n"
        "apps = ['corgi.contrib.django.outbox', 'corgi.contrib.django.stored_outbox']\n"
        "django.conf.settings.configure(INSTALLED_APPS=apps)\n"
        "django.setup()\n"
        "for module in pkgutil.walk_packages(corgi.contrib.__path__, 'corgi.contrib.'):\n"
        "    importlib.import_module(module.name)\n"
        "assert transport.driver_version() == corgi.__version__"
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
def test_client_wheel_runs_a_worker(client_site: Site, corgi_embedded) -> None:
    servers = corgi_embedded.servers
    (client_site.folder / "application.py").write_text("def serve(mq):\n    print(mq.servers)\n")
    done = client_site.python("-m", "corgi", "worker", "application:serve", "--cluster", servers)
    assert (done.returncode, done.stdout) == (0, f"{servers}\n"), done.stderr


@pytest.mark.long
def test_full_wheel_runs_a_node(full_wheel: Path, tmp_path: Path) -> None:
    Site(tmp_path, full_wheel, requirements=project()["project"]["dependencies"]).check(USE_SERVER)


@pytest.mark.long
def test_both_installed_must_have_one_version(client_wheel: Path, full_wheel: Path, tmp_path: Path) -> None:
    site = Site(tmp_path, full_wheel, client_wheel)
    site.check("import sys, corgi.core.paxos; assert corgi._installation.MissingServer not in sys.meta_path")
    next(tmp_path.glob("corgi_mq-*.dist-info")).rename(tmp_path / "corgi_mq-0.3.0.dist-info")
    last = site.python("-c", "import corgi").stderr.splitlines()[-1]
    assert last.startswith(f"ImportError: corgi-client {corgi.__version__} and corgi-mq 0.3.0")
    assert "pip uninstall corgi-client corgi-mq" in last
