"""A list of buffers as the ``struct iovec`` array of writev(2), for a write that the kernel performs later."""

import ctypes
from array import array
from collections.abc import Sequence

from corgi.base.cluster.command import Buffer
from corgi.base.limits import KIB

COPY_BELOW_BYTES = 64 * KIB  # smaller buffers are joined, which is cheaper than finding their addresses
ENTRIES_MAX = 1024  # IOV_MAX

_PyBuffer = ctypes.c_void_p * 11  # at least as large as Py_buffer, whose first field is the address
_get_buffer = ctypes.pythonapi["PyObject_GetBuffer"]
_get_buffer.argtypes = [ctypes.py_object, ctypes.c_void_p, ctypes.c_int]
_release_buffer = ctypes.pythonapi["PyBuffer_Release"]
_release_buffer.argtypes = [ctypes.c_void_p]
_release_buffer.restype = None


class IoVector:
    """Keep this object, and leave the buffers unchanged, until the kernel has finished with them.

    Attributes:
        address: Of the array.
        count: Its entries.
        length: The bytes of all buffers.
    """

    __slots__ = ("_entries", "_views", "address", "count", "length")

    def __init__(self, buffers: Sequence[Buffer]) -> None:
        self.length = sum(map(len, buffers))
        parts = [b"".join(buffers)] if self.length < COPY_BELOW_BYTES else _join_small(buffers)
        if len(parts) > ENTRIES_MAX:
            parts = [b"".join(parts)]
        self._views = [memoryview(part) for part in parts]  # a view keeps its memory in place
        self._entries = array("L")
        for view in self._views:
            self._entries.extend((_address_of(view), len(view)))
        self.address = self._entries.buffer_info()[0]
        self.count = len(self._views)

    def after(self, written: int) -> IoVector:
        """Return what remains after a short write."""
        return IoVector([b"".join(self._views)[written:]])


def _join_small(buffers: Sequence[Buffer]) -> list[Buffer]:
    parts: list[Buffer] = []
    start = 0
    for index, buffer in enumerate(buffers):
        if len(buffer) >= COPY_BELOW_BYTES:
            parts += (b"".join(buffers[start:index]), buffer)
            start = index + 1
    parts.append(b"".join(buffers[start:]))
    return parts


def _address_of(view: memoryview) -> int:
    described = _PyBuffer()
    _get_buffer(view, described, 0)
    address: int = described[0] or 0
    _release_buffer(described)
    return address
