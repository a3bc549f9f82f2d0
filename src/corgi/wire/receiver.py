"""Splits a byte stream into frames, for transports that read into a given buffer (``asyncio.BufferedProtocol``).

All connections of an event loop read into one ``Scratch``, so an idle connection holds no buffer. Each complete frame
is copied into a bytes object of its exact size. The copy has three benefits: the kernel always writes to cached memory,
a retained payload (a value in the acceptor or the tail cache) pins only itself, and received data is never overwritten.
It costs 0.4 µs for a small frame and 3 µs at 64 KiB. Of a large frame only the first part is copied, and the rest is
received in place.

Declared lengths are not trusted: the buffer of a large frame grows only with the bytes that have arrived. The first
frame of a connection is limited to HELLO_BYTES_MAX. Nothing is received after a malformed frame.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import override

from corgi.base.errors import CorgiError
from corgi.base.limits import FRAME_BYTES_MAX, HEADER_BYTES_MAX, HELLO_BYTES_MAX, KIB
from corgi.base.support.tuples import new
from corgi.wire.frame import FRAME, FRAME_BYTES, LENGTH_BYTES, Frame

SCRATCH_BYTES = 256 * KIB  # maximum size of one read
SMALL_BYTES = 32 * KIB  # an incomplete frame up to this size is saved as bytes and completed in the scratch
EAGER_BYTES = 64 * KIB  # initial buffer size for a large frame
GROWTH = 4  # the buffer grows to at most this multiple of the bytes received

assert SMALL_BYTES * 2 <= SCRATCH_BYTES
assert HELLO_BYTES_MAX <= SMALL_BYTES


class Scratch:
    """The read buffer shared by an event loop's connections. Not thread-safe, and never referenced by a frame.

    ``allocate`` makes the buffer of a large frame. It need not clear it, because only complete frames are passed on.
    """

    __slots__ = ("allocate", "view")

    def __init__(self, size: int = SCRATCH_BYTES, allocate: Callable[[int], bytearray] = bytearray) -> None:
        self.allocate = allocate
        self.view = memoryview(bytearray(size))


class Receiving(ABC):
    """Base class for receivers of any framing: the shared scratch, and a private buffer for a partial large frame.

    The caller fills ``get_buffer()`` from its start and calls ``received()`` before using another receiver with the
    same scratch, as an event loop does. ``failure`` is set on malformed input; earlier frames are still returned.
    """

    __slots__ = ("_buffer", "_filled", "_need", "_new_buffer", "_rest", "_scratch", "_view", "eager_bytes", "failure")

    def __init__(self, scratch: Scratch, eager_bytes: int) -> None:
        self._scratch = scratch.view
        self._new_buffer = scratch.allocate
        self._rest = b""  # the incomplete small frame
        self._buffer: bytearray | None = None  # the incomplete large frame
        self._view = memoryview(b"")  # a view of _buffer
        self._filled = 0
        self._need = 0
        self.eager_bytes = eager_bytes  # may be raised for a trusted peer, to avoid copies while growing
        self.failure: CorgiError | None = None

    def get_buffer(self, hint: int = -1) -> memoryview:
        """Return the buffer for the next read, valid until ``received`` is called. Raises ``failure``."""
        if self.failure is not None:
            raise self.failure
        if self._buffer is not None:
            if self._filled == len(self._buffer):
                self._grow()
            return self._view[self._filled :]
        rest = self._rest
        if rest:
            kept = len(rest)
            self._scratch[:kept] = rest
            return self._scratch[kept:]
        return self._scratch

    def received(self, count: int) -> list[Frame]:
        """Process ``count`` new bytes in the buffer and return the completed frames, in order."""
        if self.failure is not None:
            raise self.failure
        if self._buffer is None:
            return self._cut(len(self._rest) + count)
        self._filled += count
        if self._filled < self._need:
            return []
        view, self._buffer, self._view = self._view, None, memoryview(b"")
        return [self._whole(view)]

    def feed(self, data: bytes | bytearray | memoryview) -> list[Frame]:
        """Receive bytes from another buffer, for transports that supply their own and for tests."""
        frames: list[Frame] = []
        view = memoryview(data)
        while view and self.failure is None:
            buffer = self.get_buffer()
            count = min(len(buffer), len(view))
            buffer[:count] = view[:count]
            frames += self.received(count)
            view = view[count:]
        return frames

    def buffered_bytes(self) -> int:
        """Return the memory used by this connection's incomplete frame."""
        return len(self._rest) if self._buffer is None else len(self._buffer)

    @abstractmethod
    def _cut(self, end: int) -> list[Frame]:
        """Copy out the complete frames in the scratch's first ``end`` bytes, and ``_remember`` a partial last one."""

    @abstractmethod
    def _whole(self, view: memoryview) -> Frame:
        """Parse a complete frame."""

    def _remember(self, at: int, end: int, need: int) -> None:
        """Save the partial frame at ``at`` in the scratch. ``need`` is its full size, or 0 if unknown."""
        if need <= SMALL_BYTES:
            self._rest = bytes(self._scratch[at:end])
            return
        self._rest = b""
        self._need = need
        self._filled = end - at
        self._allocate(self._scratch[at:end])

    def _grow(self) -> None:
        self._allocate(self._view[: self._filled])

    def _buffer_limit(self, arrived: int) -> int:
        """Return the allowed buffer size for a large frame of which ``arrived`` bytes were received."""
        return max(self.eager_bytes, GROWTH * arrived)

    def _allocate(self, arrived: memoryview) -> None:
        """Allocate a larger buffer for the large frame and copy the received bytes into it."""
        buffer = self._new_buffer(min(self._need, self._buffer_limit(len(arrived))))
        view = memoryview(buffer)
        view[: len(arrived)] = arrived
        self._buffer = buffer
        self._view = view


class Receiver(Receiving):
    """The receiver for the native protocol."""

    __slots__ = ("_frame_bytes_max", "_limit", "header_bytes_max")

    def __init__(
        self,
        scratch: Scratch,
        *,
        frame_bytes_max: int = FRAME_BYTES_MAX,
        header_bytes_max: int = HEADER_BYTES_MAX,
        eager_bytes: int = EAGER_BYTES,
    ) -> None:
        super().__init__(scratch, eager_bytes)
        self._frame_bytes_max = frame_bytes_max
        self.header_bytes_max = header_bytes_max
        self._limit = HELLO_BYTES_MAX  # for the first frame; frame_bytes_max applies afterwards

    def limit_frames(self, bytes_max: int) -> None:
        """Change the size limit of the following frames, including one that has partly arrived."""
        self._limit = self._frame_bytes_max = bytes_max
        if self._buffer is not None and self._need > bytes_max:
            self._buffer, self._view = None, memoryview(b"")
            self._fail(self._need, 0)

    @override
    def _cut(self, end: int) -> list[Frame]:
        """Copy out the complete frames in the scratch's first ``end`` bytes, and save a partial last one."""
        frames: list[Frame] = []
        scratch = self._scratch
        unpack = FRAME.unpack_from
        at = 0
        while end - at >= FRAME_BYTES:
            length, correlation, header_bytes, kind, flags, reserved = unpack(scratch, at)
            size = length + LENGTH_BYTES
            if (
                size > self._limit
                or header_bytes > length - (FRAME_BYTES - LENGTH_BYTES)
                or header_bytes > self.header_bytes_max
                or flags
                or reserved
            ):
                self._fail(size, header_bytes)
                break
            if size > end - at:
                break
            self._limit = self._frame_bytes_max
            frame = memoryview(bytes(scratch[at : at + size]))
            body = FRAME_BYTES + header_bytes
            frames.append(new(Frame, (kind, correlation, frame[FRAME_BYTES:body], frame[body:])))
            at += size
        if at == end:
            self._rest = b""
        elif self.failure is None:
            self._keep(at, end)
        return frames

    @override
    def _whole(self, view: memoryview) -> Frame:
        _, correlation, header_bytes, kind, _, _ = FRAME.unpack_from(view)
        body = FRAME_BYTES + header_bytes
        return Frame(kind, correlation, view[FRAME_BYTES:body], view[body:])

    def _keep(self, at: int, end: int) -> None:
        """Save the partial frame, unless its length is invalid."""
        need = 0
        if end - at >= LENGTH_BYTES:
            need = int.from_bytes(self._scratch[at : at + LENGTH_BYTES]) + LENGTH_BYTES
            if not FRAME_BYTES <= need <= self._limit:
                self._fail(need, 0)
                return
        # A frame gets its own buffer only after its prefix has been validated.
        self._remember(at, end, need if end - at >= FRAME_BYTES else 0)

    def _fail(self, size: int, header_bytes: int) -> None:
        """Set ``failure`` to describe an invalid frame prefix."""
        self._rest = b""
        if size > self._limit:
            self.failure = CorgiError("frame-too-large", f"the frame declares {size} bytes; the limit is {self._limit}")
        elif header_bytes > self.header_bytes_max and size >= FRAME_BYTES + header_bytes:
            self.failure = CorgiError(
                "frame-too-large",
                f"the frame declares a header of {header_bytes} bytes; the limit is {self.header_bytes_max}",
            )
        else:
            self.failure = CorgiError("malformed-frame", "the frame has invalid lengths or reserved bits")
