"""Large buffers for bulk traffic, without the cost of zeroing them (ADR 30)."""

import ctypes

from corgi.base.limits import KIB

UNCLEARED_BYTES_MIN = 64 * KIB  # zeroing a smaller buffer is cheaper than the call that avoids it

_new_bytearray = ctypes.pythonapi["PyByteArray_FromStringAndSize"]
_new_bytearray.argtypes = [ctypes.c_char_p, ctypes.c_ssize_t]
_new_bytearray.restype = ctypes.py_object


def uncleared(size: int) -> bytearray:
    """Return a buffer that may hold earlier data of this process. Fill all of it before any of it is used."""
    return bytearray(size) if size < UNCLEARED_BYTES_MIN else _new_bytearray(None, size)
