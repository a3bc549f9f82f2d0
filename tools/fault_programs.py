"""Run the maintainers' programs that each show one fault of an earlier release. They are not part of the repository.

A program exits with 0 once its fault is fixed. Its file name has hyphens, unlike those of the shared modules.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

from tools.lock import ROOT

LIMIT_S = 600.0
STOP_S = 30.0


def main(folder: Path) -> int:
    programs = sorted(folder.glob("*-*.py"))
    if not programs:
        print(f"FAILED: {folder} has no fault programs", file=sys.stderr)
        return 1
    failed = [program.stem for program in programs if not passes(program)]
    print(f"{len(programs) - len(failed)} of {len(programs)} programs have passed")
    for name in failed:
        print(f"FAILED: {name}")
    return 1 if failed else 0


def passes(program: Path) -> bool:
    """Run a program against this environment's `corgi`. After ``LIMIT_S``, interrupt it and its nodes."""
    command = [sys.executable, "-B", str(program), str(Path(sys.executable).with_name("corgi"))]
    path = os.pathsep.join([os.environ.get("PATH", ""), str(ROOT / ".programs/bin")])
    environment = os.environ | {"PATH": path, "NODE_PATH": str(ROOT / ".clients/node/node_modules")}
    print(f"== {program.stem}", flush=True)
    started_s = time.monotonic()
    with subprocess.Popen(command, env=environment, start_new_session=True) as process:
        try:
            code = process.wait(LIMIT_S)
        except subprocess.TimeoutExpired:
            code = None
        finally:
            _stop(process)
    print(
        "timed out" if code is None else f"exit code {code}", f"after {time.monotonic() - started_s:.0f} s", flush=True
    )
    return code == 0


def _stop(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGINT)
        try:
            process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            os.killpg(process.pid, signal.SIGKILL)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
