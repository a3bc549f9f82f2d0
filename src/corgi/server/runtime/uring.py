"""Asynchronous writes and fdatasync through io_uring, which needs no Python thread and so never waits for the GIL.

This is a minimal binding of io_uring_setup(2) and io_uring_enter(2). One submission is in flight,
and it has exactly one completion, which makes the ring's descriptor readable. Memory ordering: the kernel reads our
entries inside the submitting system call. We read the completion only after polling the descriptor. Both system calls
are barriers.
"""

import ctypes
import errno
import mmap
import os
import struct
from typing import NamedTuple

from corgi.base.limits import KIB
from corgi.base.support.tuples import new
from corgi.server.runtime.io_vector import IoVector

_SETUP, _ENTER = 425, 426  # the same on every architecture
_PARAMETERS = struct.Struct("=IIIIIII12x8IQ8IQ")
_ENTRY = struct.Struct("=BBHiQQIIQ24x")  # opcode, flags, priority, fd, offset, address, length, fsync flags, user data
_ANSWER = struct.Struct("=QiI")  # user data, result, flags
_WORD = struct.Struct("=I")
_OP_WRITEV = 2
_OP_FSYNC = 3
_OP_WRITE = 23
_LINK = 1 << 2  # the next entry runs after this one, and only if this one has succeeded in full
_ASYNC = 1 << 4  # a worker of the kernel runs it. A first attempt in our own thread could block on a frozen file system
_SKIP_SUCCESS = 1 << 6  # it has a completion only if it fails, and the linked entry then has none
_FSYNC_DATASYNC = 1
_ENTER_GETEVENTS = 1
_FEATURES_NEEDED = 1 | 1 << 3  # one mapping for both rings, and Linux 5.6, for _ASYNC and _OP_WRITE
_FEATURE_SKIP = 1 << 11
_OFFSET_RINGS = 0
_OFFSET_ENTRIES = 0x1000_0000
_DEPTH = 4
SMALL_WRITE_BYTES = 64 * KIB  # such a write is copied, which is cheaper than finding the addresses of its buffers

assert _PARAMETERS.size == 120
assert _ENTRY.size == 64
assert _ANSWER.size == 16

_syscall = ctypes.PyDLL(None, use_errno=True).syscall  # the calls are short, so the GIL is not released
_syscall.argtypes = [ctypes.c_long] * 7
_syscall.restype = ctypes.c_long


class Completion(NamedTuple):
    """The end of a submission. ``result`` is a negative errno, the bytes of a write, or 0 for a sync."""

    is_sync: bool
    result: int


class SyncRing:
    """A ring for one write or fdatasync at a time. ``fd`` becomes readable on completion.

    Attributes:
        can_link: Whether ``write`` accepts ``then_sync``, which needs Linux 5.17.
    """

    def __init__(self) -> None:
        """Raises OSError if the kernel lacks or forbids io_uring."""
        parameters = ctypes.create_string_buffer(_PARAMETERS.size)
        self.fd = _call(_SETUP, _DEPTH, ctypes.addressof(parameters))
        self._small = bytearray(SMALL_WRITE_BYTES)
        self._small_view = (ctypes.c_char * SMALL_WRITE_BYTES).from_buffer(self._small)  # it keeps the memory in place
        self._small_address = ctypes.addressof(self._small_view)
        try:
            fields = _PARAMETERS.unpack(parameters.raw)
            entries, answers, features = fields[0], fields[1], fields[5]
            submission, completion = fields[7:15], fields[16:24]
            if features & _FEATURES_NEEDED != _FEATURES_NEEDED:
                raise OSError(errno.ENOSYS, "io_uring is too old")
            size = max(submission[6] + entries * _WORD.size, completion[5] + answers * _ANSWER.size)
            self._rings = self._map(size, _OFFSET_RINGS)
            self._entries = self._map(entries * _ENTRY.size, _OFFSET_ENTRIES)
            self._tail_at = submission[1]
            self._entry_mask = entries - 1
            self._answer_head_at, self._answer_tail_at, self._answers_at = completion[0], completion[1], completion[5]
            self._answer_mask = answers - 1
            self._submitted = self._answered = 0
            self.can_link = bool(features & _FEATURE_SKIP)
            for index in range(entries):
                _WORD.pack_into(self._rings, submission[6] + index * _WORD.size, index)
        except BaseException:
            self.close()
            raise

    def write(self, fd: int, data: IoVector | bytes, offset: int, *, then_sync: bool) -> None:
        """Submit a write of at most SMALL_WRITE_BYTES, or of a vector, which the caller keeps until the completion.

        With ``then_sync``, the completion is that of an fdatasync, unless the write fails or is short. Raises OSError
        if the kernel rejects the submission.
        """
        if isinstance(data, bytes):
            self._small[: len(data)] = data
            operation, address, length = _OP_WRITE, self._small_address, len(data)
        else:
            operation, address, length = _OP_WRITEV, data.address, data.count
        flags = _ASYNC | _LINK | _SKIP_SUCCESS if then_sync else _ASYNC
        place = (self._submitted & self._entry_mask) * _ENTRY.size
        _ENTRY.pack_into(self._entries, place, operation, flags, 0, fd, offset, address, length, 0, operation)
        self._submitted += 1
        if then_sync:
            self.fdatasync(fd, linked=True)
        else:
            self._submit(1)

    def fdatasync(self, fd: int, *, linked: bool = False) -> None:
        """Submit an fdatasync, with the write before it if ``linked``. Raises OSError if the kernel rejects it."""
        place = (self._submitted & self._entry_mask) * _ENTRY.size
        _ENTRY.pack_into(self._entries, place, _OP_FSYNC, 0, 0, fd, 0, 0, 0, _FSYNC_DATASYNC, _OP_FSYNC)
        self._submitted += 1
        self._submit(1 + linked)

    def result(self) -> Completion | None:
        """Return the completion, if there is one. Call when ``fd`` is readable."""
        head = self._answered
        if head == _WORD.unpack_from(self._rings, self._answer_tail_at)[0]:
            return None
        place = self._answers_at + (head & self._answer_mask) * _ANSWER.size
        operation, result, _ = _ANSWER.unpack_from(self._rings, place)
        self._answered = (head + 1) & 0xFFFF_FFFF
        _WORD.pack_into(self._rings, self._answer_head_at, self._answered)
        return new(Completion, (operation == _OP_FSYNC, result))

    def wait(self) -> None:
        """Block until the submission completes."""
        _call(_ENTER, self.fd, 0, 1, _ENTER_GETEVENTS)

    def close(self) -> None:
        if self.fd >= 0:
            os.close(self.fd)
        self.fd = -1

    def _submit(self, count: int) -> None:
        _WORD.pack_into(self._rings, self._tail_at, self._submitted & 0xFFFF_FFFF)
        if _call(_ENTER, self.fd, count) != count:
            raise OSError(errno.EAGAIN, "the kernel did not accept the request")

    def _map(self, size: int, offset: int) -> mmap.mmap:
        area = mmap.mmap(self.fd, size, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE, offset=offset)
        area.madvise(mmap.MADV_DONTFORK)
        return area


def _call(number: int, first: int, second: int, third: int = 0, fourth: int = 0) -> int:
    """Make a system call, retrying on EINTR. Raises OSError."""
    while (result := _syscall(number, first, second, third, fourth, 0, 0)) < 0:
        error = ctypes.get_errno()
        if error != errno.EINTR:
            raise OSError(error, os.strerror(error))
    return int(result)
