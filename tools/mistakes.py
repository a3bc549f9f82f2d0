"""Mutation testing: checks that `make check` catches each bug in `mistakes.toml`, one at a time in a copy of the tree.

    python tools/mistakes.py             # all of them
    python tools/mistakes.py paxos log   # those whose file name contains one of these words

For each mistake it runs the named tests, then mypy, then all tests of `make check`. It exits with 1 if fewer than nine
in ten are caught.
"""

import importlib.util
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple, override

ROOT = Path(__file__).resolve().parent.parent
SOURCE = Path("src", "corgi")
LEFT_OUT = shutil.ignore_patterns(".git", ".venv", ".clients", ".programs", ".hypothesis", "__pycache__", "build")
ENOUGH = 0.9
QUICK = ("-m", "not long and not integration and not extended")  # the tests of `make check`


class Mistake(NamedTuple):
    """A mutation: ``line`` occurs once in ``file``, relative to the package, and is replaced by ``becomes``."""

    file: str
    line: str
    becomes: str
    noticed_by: str

    @override
    def __str__(self) -> str:
        before, after = self.line.strip().splitlines()[0], " ".join(self.becomes.split())
        return f"{self.file}: {before.strip()}  ->  {after or '(nothing)'}"

    def put_into(self, text: str) -> str:
        """Return the file's text with the mistake applied. Raises ValueError unless ``line`` occurs exactly once."""
        if text.count(self.line) != 1:
            raise ValueError(f"{self.file} has {text.count(self.line)} times: {self.line}")
        return text.replace(self.line, self.becomes)


def all_mistakes() -> list[Mistake]:
    entries = tomllib.loads((ROOT / "tools" / "mistakes.toml").read_text(encoding="utf-8"))["mistake"]
    return [Mistake(**entry) for entry in entries]


class Copy:
    """A copy of the tree in which one file at a time is mutated."""

    def __init__(self, root: Path) -> None:
        self.root = root
        shutil.copytree(ROOT, root, ignore=LEFT_OUT, dirs_exist_ok=True)

    def fails(self, *words: str) -> bool:
        """Run a Python module in the copy, and return whether it fails."""
        environment = {**os.environ, "PYTHONPATH": str(self.root / "src"), "HYPOTHESIS_PROFILE": "quick"}
        done = subprocess.run(
            [sys.executable, "-m", *words], cwd=self.root, env=environment, capture_output=True, check=False
        )
        return done.returncode != 0

    def tests_fail(self, *where: str) -> bool:
        return self.fails("pytest", "-q", "-x", "--no-header", "-p", "no:cacheprovider", *QUICK, *where)

    def notices(self, mistake: Mistake) -> str:
        """Return the check that catches the mistake, or ""."""
        with self.mutated(mistake):
            if self.tests_fail(mistake.noticed_by):
                return mistake.noticed_by
            if self.fails("mypy", "--no-error-summary"):
                return "types"
            return "other tests" if self.tests_fail("-n", "3", "--dist", "worksteal") else ""

    @contextmanager
    def mutated(self, mistake: Mistake) -> Iterator[None]:
        path = self.root / SOURCE / mistake.file
        sound = path.read_text(encoding="utf-8")
        self._write(path, mistake.put_into(sound))
        try:
            yield
        finally:
            self._write(path, sound)

    def _write(self, path: Path, text: str) -> None:
        path.write_text(text, encoding="utf-8")
        # The bytecode cache cannot tell apart two versions of the same size written within a second.
        Path(importlib.util.cache_from_source(str(path))).unlink(missing_ok=True)


def main(words: Sequence[str]) -> int:
    wanted = [mistake for mistake in all_mistakes() if not words or any(word in mistake.file for word in words)]
    noticed = 0
    with tempfile.TemporaryDirectory(prefix="corgi-mistakes-") as folder:
        copy = Copy(Path(folder))
        if copy.tests_fail(*sorted({mistake.noticed_by for mistake in wanted})):
            print("the tests fail without any mistake: run `make check` first", file=sys.stderr)
            return 1
        for mistake in wanted:
            by = copy.notices(mistake)
            noticed += bool(by)
            print(f"{'noticed by ' + by if by else 'NOT NOTICED'}: {mistake}", flush=True)
    print(f"{noticed} of {len(wanted)} noticed")
    return int(noticed < ENOUGH * len(wanted))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
