"""Reading from the page cache without waiting for the disk: preadv2(2) with RWF_NOWAIT.

Builds of Python against an old C library, such as conda-forge's, lack that flag. They call the C library directly.
"""

import ctypes
import os
from collections.abc import Callable
from functools import partial

from corgi.server.runtime import platform

ReadNowait = Callable[[int, bytearray, int], int]  # descriptor, buffer and offset; returns the number of bytes read

_RWF_NOWAIT = 8  # the same on every architecture
_IoVector = ctypes.c_size_t * 2  # address and length


def find_read() -> ReadNowait | None:
    """Return a function that fills a buffer from the page cache, or None if the system has none.

    It may read less. It raises BlockingIOError after a miss, and another OSError if the file system lacks support.
    """
    if hasattr(os, "RWF_NOWAIT"):
        return _read_with_os
    if not platform.IS_LINUX:
        return None
    library = ctypes.CDLL(None, use_errno=True)
    preadv2 = getattr(library, "preadv64v2", None) or getattr(library, "preadv2", None)  # of glibc, or of musl
    if preadv2 is None:
        return None
    preadv2.argtypes = [ctypes.c_int, ctypes.c_void_p, ctypes.c_int, ctypes.c_int64, ctypes.c_int]
    preadv2.restype = ctypes.c_ssize_t
    return partial(_read_with_library, preadv2)


def _read_with_os(fd: int, buffer: bytearray, offset: int) -> int:
    return os.preadv(fd, (buffer,), offset, _RWF_NOWAIT)


def _read_with_library(preadv2: Callable[..., int], fd: int, buffer: bytearray, offset: int) -> int:
    if not buffer:
        return 0
    start = ctypes.c_char.from_buffer(buffer)  # it keeps the memory in place
    count = preadv2(fd, _IoVector(ctypes.addressof(start), len(buffer)), 1, offset, _RWF_NOWAIT)
    if count < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return count


read = find_read()
