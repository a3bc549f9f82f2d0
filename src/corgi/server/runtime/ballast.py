"""A file that holds disk space for the node's small files, in case another program takes the last free byte.

Only a new snapshot lets segments be deleted, and every start replaces the node's identity. If such a write finds no
space, the ballast shrinks and the write is repeated at once. It shrinks in steps, because the other program may take
what a step frees. The file has no content, so it can be deleted at any time.
"""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path

from corgi.base.limits import KIB, MIB
from corgi.server.runtime.segments import NO_SPACE, write_zeros

BALLAST = "ballast"  # its name, in the folder of the snapshots
BYTES_MIN = 1 * MIB
STEP_BYTES = 64 * KIB


def with_ballast(folder: Path, size: int, write: Callable[[], None]) -> None:
    """Call ``write``, which needs about ``size`` bytes and can be repeated. Raises OSError once the ballast is gone."""
    while True:
        try:
            write()
        except OSError as error:
            if error.errno not in NO_SPACE or not _shrink(folder / BALLAST, size + STEP_BYTES):
                raise
        else:
            return


def refill(folder: Path, snapshot_bytes: int = 0) -> None:
    """Grow the ballast as far as the disk allows, until it has space for a snapshot of this size, and some more."""
    with contextlib.suppress(OSError):
        fd = os.open(folder / BALLAST, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            write_zeros(fd, os.fstat(fd).st_size, BYTES_MIN + snapshot_bytes + snapshot_bytes // 4)
        finally:
            os.close(fd)


def _shrink(path: Path, size: int) -> bool:
    """Free up to ``size`` bytes, and return whether there were any."""
    try:
        held = path.stat().st_size
        os.truncate(path, max(0, held - size))
    except OSError:
        return False
    return held > 0
