"""The CPU time of other processes, from Linux's process clocks and from /proc."""

import os
import time
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

COMPILER_THREADS = ("C1 Compiler", "C2 Compiler")  # of the HotSpot JVM


def processor_s(processes: Collection[int]) -> float:
    """Return the total user plus system CPU seconds of these processes."""
    return sum(time.clock_gettime(~process << 3 | 2) for process in processes)  # Linux's id of a process's CPU clock


def compiler_s(processes: Collection[int]) -> float:
    """Return the CPU seconds of the just-in-time compilers in these processes, which is 0 without a JVM."""
    ticks = 0
    for process in processes:
        for path in Path(f"/proc/{process}/task").glob("*/stat"):
            with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                name, _, fields = path.read_text(encoding="utf-8").partition("(")[2].rpartition(")")
                if name.startswith(COMPILER_THREADS):
                    ticks += sum(map(int, fields.split()[11:13]))
    return ticks / os.sysconf("SC_CLK_TCK")
