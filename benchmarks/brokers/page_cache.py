"""Control of the page cache before a measurement. It needs no root."""

import mmap
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

RELEASE_BYTES = 32 << 20


@contextmanager
def backed_free_memory(size: int, seconds: float) -> Iterator[None]:
    """Write to ``size`` bytes of free memory, at most half of it, and free them evenly over the next ``seconds``.

    A virtual machine may return free pages to its host within seconds, and then pays for a fault in the host when it
    uses one again. The cost of a write to a file would depend on what the preceding turn happened to free, and when.
    The kernel gives the page cache the pages that were freed last.
    """
    size = min(size, os.sysconf("SC_AVPHYS_PAGES") * mmap.PAGESIZE // 2)
    stop = threading.Event()

    def release() -> None:
        for offset in range(0, size, RELEASE_BYTES):
            memory.madvise(mmap.MADV_DONTNEED, offset, RELEASE_BYTES)
            if stop.wait(seconds * RELEASE_BYTES / size):
                return

    with mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE) as memory:
        with suppress(OSError):  # the kernel has no huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
        for offset in range(0, size, mmap.PAGESIZE):
            memory[offset] = 1
        releasing = threading.Thread(target=release)
        releasing.start()
        try:
            yield
        finally:
            stop.set()
            releasing.join()


def evict(folder: Path) -> None:
    """Write the files' changed pages to the disk, and drop all their pages from the cache."""
    os.sync()
    for path in folder.rglob("*"):
        with suppress(FileNotFoundError, IsADirectoryError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
