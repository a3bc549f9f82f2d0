"""Waiting for processes that are not our children. Some builds of Python lack ``os.pidfd_open``."""

import threading
import time
from collections.abc import Iterable
from pathlib import Path

PATIENCE_S = 30.0
POLL_S = 0.01


def wait_until_gone(pids: Iterable[int]) -> None:
    """Wait until none of these processes is running. They may remain as zombies of the process that adopted them."""
    deadline = time.monotonic() + PATIENCE_S
    for pid in pids:
        while _runs(pid):
            assert time.monotonic() < deadline, f"process {pid} still runs"
            threading.Event().wait(POLL_S)


def _runs(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    return not ("State:\tZ" in status and "Threads:\t1\n" in status)  # files stay open until the last thread ends
