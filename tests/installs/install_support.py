"""Virtual environments outside the checkout, in which Corgi is installed as a user would install it.

No installer sees a package index together with Corgi's names. The dependencies are downloaded once, in their pinned
versions, and each installation has only that folder.
"""

import os
import shutil
import signal
import subprocess
import sys
import venv
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from distribution_support import CLIENT, ROOT, closure, environment, project, succeed
from waiting import PATIENCE_S, eventually_sync

FOLDERS = {"corgi-client": CLIENT, "corgi-mq": Path()}
DOWNLOADS = 3
LOG_CHARACTERS = 6_000


def extras_of(distribution: str) -> dict[str, list[str]]:
    """Return the extras for users, with their requirements."""
    extras = project(FOLDERS[distribution])["project"]["optional-dependencies"]
    return {name: requirements for name, requirements in extras.items() if name not in ("dev", "docs")}


@dataclass(frozen=True)
class Sources:
    """Everything that installations come from: a checkout that is also a git repository, wheels, and dependencies."""

    folder: Path

    @property
    def checkout(self) -> Path:
        return self.folder / "checkout"

    @property
    def dependencies(self) -> Path:
        return self.folder / "dependencies"

    @property
    def wheels(self) -> Path:
        return self.folder / "wheels"

    @property
    def uv(self) -> Path:
        return self.folder / "uv" / "bin" / "uv"

    def create(self) -> None:
        """Build and download everything. The downloads mostly wait, so they run at the same time."""
        requirements = [*project()["build-system"]["requires"], *project()["project"]["dependencies"]]
        requirements += [text for extra in extras_of("corgi-mq").values() for text in extra]
        pins = [f"{found.name}=={found.version}" for found in closure(requirements).values()]
        pip = (sys.executable, "-m", "pip")
        download = (*pip, "download", "--no-deps", "--dest", self.dependencies)
        with ThreadPoolExecutor(DOWNLOADS + 2) as pool:
            steps = [pool.submit(succeed, *download, *pins[first::DOWNLOADS]) for first in range(DOWNLOADS)]
            steps.append(pool.submit(succeed, *pip, "install", "--target", self.folder / "uv", "uv"))
            steps.append(pool.submit(self._build))
        for step in steps:
            step.result()

    def _build(self) -> None:
        """Copy the working tree, which need not be committed yet, and build its wheels."""
        for name in ("src", "packaging"):
            shutil.copytree(ROOT / name, self.checkout / name, ignore=shutil.ignore_patterns("__pycache__"))
        for name in ("pyproject.toml", "requirements.txt", "README.md", "LICENSE", ".gitignore"):
            shutil.copy(ROOT / name, self.checkout)
        git = ("git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false")
        for command in (("init",), ("add", "."), ("commit", "--no-verify", "-m", "Sources")):
            succeed(*git, *command, cwd=self.checkout)
        if released := os.environ.get("RELEASE_WHEELS"):  # tools/release.py tests the very files that it has built
            shutil.copytree(released, self.wheels)
            return
        for folder in FOLDERS.values():
            succeed(
                sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", self.wheels, cwd=self.checkout / folder
            )

    def requirement(self, distribution: str, source: str, extra: str = "") -> str:
        """Return the argument of `pip install` for the source "checkout", "wheel" or "git"."""
        extras = f"[{extra}]" if extra else ""
        if source == "checkout":
            return f"{self.checkout / FOLDERS[distribution]}{extras}"
        if source == "wheel":
            [wheel] = self.wheels.glob(f"{distribution.replace('-', '_')}-*.whl")
            return f"{wheel}{extras}"
        subdirectory = f"#subdirectory={CLIENT}" if distribution == "corgi-client" else ""
        return f"{distribution}{extras} @ git+file://localhost{self.checkout}{subdirectory}"


class Installation:
    """A new virtual environment, and a folder in which its programs run.

    Attributes:
        variables: Further environment variables of those programs.
    """

    def __init__(self, sources: Sources, folder: Path) -> None:
        self.sources = sources
        self.folder = folder / "application"
        self.folder.mkdir()
        venv.create(folder / "venv", symlinks=True)
        self.bin = folder / "venv" / "bin"
        self.variables = {"PATH": f"{self.bin}:{os.environ['PATH']}", "PYTHONUNBUFFERED": "1"}

    def pip(self, *arguments: str | Path) -> str:
        """Run pip on this environment, without a package index."""
        command = (sys.executable, "-m", "pip", "--python", self.bin / "python", *arguments)
        return succeed(*command, cwd=self.folder, PIP_NO_INDEX="1", PIP_FIND_LINKS=str(self.sources.dependencies))

    def pip_install(self, *arguments: str | Path) -> None:
        self.pip("install", "--no-compile", *arguments)

    def uv_install(self, *requirements: str, index: bool = False) -> None:
        """Install with uv. It builds and unpacks each package only once for all tests, and then links its files."""
        options = () if index else ("--no-index", "--find-links", self.sources.dependencies)
        uv = (self.sources.uv, "--cache-dir", self.sources.folder / "cache")
        succeed(*uv, "pip", "install", "--python", self.bin / "python", *options, *requirements, cwd=self.folder)

    def write(self, name: str, text: str) -> None:
        path = self.folder / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text, encoding="utf-8")

    def run(self, program: str, *arguments: str) -> str:
        """Run a program of this environment, and return its output."""
        return succeed(self.bin / program, *arguments, cwd=self.folder, **self.variables)

    @contextmanager
    def start(self, program: str, *arguments: str) -> Iterator[Background]:
        """Run a program of this environment until the block ends, and add its output to a failure."""
        log = self.folder / f"{program}-{arguments[0]}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                [self.bin / program, *arguments],
                cwd=self.folder,
                env=environment(**self.variables),
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        background = Background(process, log)
        try:
            yield background
        except BaseException as error:
            error.add_note(f"{log.name}:\n{background.output()[-LOG_CHARACTERS:]}")
            raise
        finally:
            background.kill()


@dataclass(frozen=True)
class Background:
    """A running program, with its own process group."""

    process: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text(encoding="utf-8", errors="replace")

    def wait_for_line(self, text: str) -> str:
        """Return the first complete line of the output that contains ``text``."""

        def find() -> str | None:
            assert self.process.poll() is None, "the program has ended"
            lines = self.output().split("\n")[:-1]
            return next((line for line in lines if text in line), None)

        return eventually_sync(find, f"the program has not printed {text!r}")

    def stop(self) -> int:
        """Stop the program gracefully, and return its exit code."""
        self.process.terminate()
        return self.process.wait(PATIENCE_S)

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
