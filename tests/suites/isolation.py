"""Keeps a test without the ``integration`` marker from using anything that another machine may lack.

- Its PATH has only Python and a few base programs. That also holds for its shell scripts and other children.
- It fails if it starts another program, or reads the git history or the folder ``shared`` beside the checkout. Catching
  the error does not help.
- It fails if it skips.
- pip has no package index.
- A run without integration tests gives up root's capabilities.

No test sees the user's Corgi settings, proxies or terminal. All this detects mistakes; it is not a security boundary.
"""

import ctypes
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Generator, Iterable
from pathlib import Path
from typing import Any

import pytest

# The shells, and parts of coreutils, grep and sed, for the commands in the manual.
BASE_PROGRAMS = (
    "basename", "bash", "cat", "chmod", "cp", "cut", "date", "dirname", "echo", "env", "false", "grep", "head", "ls",
    "mkdir", "mktemp", "mv", "nice", "printf", "rm", "sed", "seq", "sh", "sleep", "sort", "tail", "tee", "timeout",
    "touch", "tr", "true", "uname", "wc",
)  # fmt: skip
USED_BY_PYTHON = ("ldconfig",)  # for ctypes.util.find_library
USER_SETTINGS = re.compile(
    r"(CORGI|AWS|CELERY|DJANGO|OTEL)_.*|(?i:(https?|all|no)_proxy)|COLUMNS|LINES|NO_COLOR|FORCE_COLOR|COLORTERM|TERM"
)
PATH_EVENTS = frozenset({"open", "os.listdir", "os.scandir", "os.chdir"})
ADVICE = "mark the test with pytest.mark.integration(...), and name what it needs (tests/suites/requirements.py)"

PR_SET_NO_NEW_PRIVS = 38
CAPABILITY_VERSION = 0x20080522
FILE_CAPABILITIES = 0b110  # CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH: the checkout may belong to another user


class Isolation:
    """The plugin. ``root`` is the checkout, and ``folder`` an empty temporary one."""

    def __init__(self, root: Path, folder: Path, *, allow_skips: bool) -> None:
        self._allow_skips = allow_skips
        self._forbidden = (f"{root / '.git'}/", f"{root.parent / 'shared'}/")
        self._forbidden = tuple(path for path in self._forbidden if path != f"{root}/")
        self._own_folders = [Path(sys.executable).parent, Path(tempfile.gettempdir())]
        self._full = {name: os.environ.get(name) for name in ("PATH", "PIP_NO_INDEX")}
        self._restricted = {"PATH": str(_link_base_programs(folder / "bin")), "PIP_NO_INDEX": "1"}
        self._watching = False
        self._violations: list[str] = []

    @pytest.hookimpl(wrapper=True)
    def pytest_collection(self) -> Generator[None, object, object]:
        """Import the tests with the restricted PATH, so that installed programs cannot change which tests exist."""
        _set_environment(self._restricted)
        try:
            return (yield)
        finally:
            _set_environment(self._full)

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self) -> Generator[None, Any, Any]:
        report = yield
        self._refuse_skip(report)
        return report

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        sys.addaudithook(self._audit)
        if os.geteuid() == 0 and all(map(_is_isolated, session.items)):
            _drop_capabilities()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> Generator[None]:
        self._watching = _is_isolated(item)
        _set_environment(self._restricted if self._watching else self._full)
        return (yield)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self) -> Generator[None]:
        """Stop watching, because the shared fixtures of earlier integration tests may end now."""
        self._watching = False
        _set_environment(self._full)
        return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, Any, Any]:
        report = yield
        if _is_isolated(item):
            self._refuse_skip(report)
        if self._violations and not report.failed:
            _fail(report, self._violations[0])
        self._violations.clear()
        return report

    def _refuse_skip(self, report: Any) -> None:
        if report.skipped and not hasattr(report, "wasxfail") and not self._allow_skips:
            _fail(report, f"the test skips ({report.longrepr[2]})")

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in PATH_EVENTS and self._watching:
            self._check_paths(arguments[:1])
        elif event == "subprocess.Popen" and self._watching:
            program, words, folder, _ = arguments
            self._check_program(Path(os.fsdecode(program)))
            self._check_paths([folder, *words])

    def _check_program(self, program: Path) -> None:
        if program.name in (*BASE_PROGRAMS, *USED_BY_PYTHON, "python", "python3"):
            return
        if not any(map(program.is_relative_to, self._own_folders)) or {".clients", ".programs"} & set(program.parts):
            self._refuse(f"the test starts {program}")

    def _check_paths(self, paths: Iterable[object]) -> None:
        for path in paths:
            if not isinstance(path, str | bytes | os.PathLike):
                continue
            text = os.fsdecode(path)
            if (".git" in text or "shared" in text) and f"{os.path.abspath(text)}/".startswith(self._forbidden):
                self._refuse(f"the test uses {text}")

    def _refuse(self, violation: str) -> None:
        self._violations.append(violation)
        raise PermissionError(f"{violation}: {ADVICE}")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--allow-skips", action="store_true", help="for other versions of libraries than the pinned ones")


def pytest_configure(config: pytest.Config) -> None:
    folder = Path(tempfile.mkdtemp(prefix="corgi-tests-"))
    config.add_cleanup(lambda: shutil.rmtree(folder))
    _set_environment({name: None for name in os.environ if USER_SETTINGS.fullmatch(name)})
    os.environ["XDG_CONFIG_HOME"] = str(folder / "config")
    os.environ["XDG_STATE_HOME"] = str(folder / "state")
    config.pluginmanager.register(Isolation(config.rootpath, folder, allow_skips=config.option.allow_skips))


def _is_isolated(item: pytest.Item) -> bool:
    return item.get_closest_marker("integration") is None


def _fail(report: Any, violation: str) -> None:
    report.outcome = "failed"
    report.longrepr = f"{violation}: {ADVICE}"


def _set_environment(values: dict[str, str | None]) -> None:
    for name, value in values.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value


def _link_base_programs(folder: Path) -> Path:
    folder.mkdir()
    for name in BASE_PROGRAMS:
        if program := shutil.which(name):
            (folder / name).symlink_to(program)
    for name in ("python", "python3"):  # scripts, because a link would leave the virtual environment
        (folder / name).write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        (folder / name).chmod(0o755)
    return folder


def _drop_capabilities() -> None:
    """Give up root's capabilities, for this thread and everything that it starts. See capabilities(7)."""
    libc = ctypes.CDLL(None, use_errno=True)
    header = (ctypes.c_uint32 * 2)(CAPABILITY_VERSION, 0)
    sets = (ctypes.c_uint32 * 6)()  # effective, permitted and inheritable: the low halves, then the high halves
    libc.capget(header, sets)
    kept = sets[0] & FILE_CAPABILITIES
    sets[:] = [kept, kept, 0, 0, 0, 0]
    if libc.capset(header, sets) or libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot drop root's capabilities")
