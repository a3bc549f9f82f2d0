"""Waiting for processes that are not our children. Some builds of Python lack ``os.pidfd_open``."""

from collections.abc import Iterable
from pathlib import Path

from waiting import eventually_sync


def wait_until_gone(pids: Iterable[int]) -> None:
    """Wait until none of these processes is running. They may remain as zombies of the process that adopted them."""
    for pid in pids:
        eventually_sync(lambda pid=pid: not _runs(pid), f"process {pid} still runs")


def _runs(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    return not ("State:\tZ" in status and "Threads:\t1\n" in status)  # files stay open until the last thread ends
