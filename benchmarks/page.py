"""Runs the commands of the performance page, and replaces their output there.

    python benchmarks/page.py --old OLD_WHEEL     every command
    python benchmarks/page.py sqs mirror          the commands that contain one of these words

A command is the first line of a text block, after "$ ". The comparison with other brokers is written by peers.py.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
PAGE = ROOT / "docs" / "reference" / "performance.md"
BLOCK = re.compile(r"^```text\n\$ ([^\n]+)\n.*?^```$", re.MULTILINE | re.DOTALL)
OLD = "OLD_WHEEL"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("words", nargs="*")
    parser.add_argument("--old", type=Path, help="the wheel of the previous release")
    options = parser.parse_args()
    commands = BLOCK.findall(PAGE.read_text(encoding="utf-8"))
    commands = [one for one in commands if any(word in one for word in options.words or [""])]
    if not commands:
        parser.error(f"no command contains {' or '.join(options.words)}")
    if options.old is None and any(OLD in one for one in commands):
        parser.error("some of the commands need --old")
    failed = update(PAGE, commands, options.old and options.old.resolve())
    for command in failed:
        print(f"failed, so its figures are unchanged: {command}", file=sys.stderr)
    return int(bool(failed))


def update(page: Path, commands: Sequence[str], old: Path | None) -> list[str]:
    """Run the commands, and save the page after each. Return those that failed."""
    replaced = {"python": [sys.executable], "corgi": [sys.executable, "-m", "corgi"], OLD: [str(old)]}
    environment, failed = {**os.environ, "COLUMNS": "120"}, []
    for command in commands:
        print(f"$ {command}", flush=True)
        words = [part for word in shlex.split(command) for part in replaced.get(word, [word])]
        result = subprocess.run(words, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=False)
        print(result.stdout, flush=True)
        if result.returncode:
            failed.append(command)
        else:
            page.write_text(with_output(page.read_text(encoding="utf-8"), command, result.stdout), encoding="utf-8")
    return failed


def with_output(text: str, command: str, output: str) -> str:
    lines = [line.rstrip() for line in output.splitlines() if line.strip()]
    block = "\n".join(["```text", f"$ {command}", *lines, "```"])
    return BLOCK.sub(lambda found: block if found[1] == command else found[0], text)


if __name__ == "__main__":
    sys.exit(main())
