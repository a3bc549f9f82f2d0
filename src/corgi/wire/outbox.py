"""The output queue of one connection. Payloads are copied only if they are small."""

from collections.abc import Sequence

from corgi.base.cluster.command import Buffer
from corgi.base.limits import KIB

JOIN_BYTES = 4 * KIB  # adjacent buffers below this size are joined, which is cheaper than separate iovec entries
_NOTHING: tuple[Buffer, ...] = ()


class Outbox:
    """``put`` queues frames and ``take`` returns the buffers for one vectored write. ``bytes`` is the queued size."""

    __slots__ = ("_buffers", "bytes")

    def __init__(self) -> None:
        self._buffers: list[Buffer] = []
        self.bytes = 0

    def put(self, frame: bytes, payload: Sequence[Buffer] = _NOTHING) -> None:
        """Queue an encoded frame and its payload, which the frame's length already includes."""
        self._buffers.append(frame)
        size = len(frame)
        for buffer in payload:
            self._buffers.append(buffer)
            size += len(buffer)
        self.bytes += size

    def take(self) -> list[Buffer]:
        """Remove and return all queued buffers, in order."""
        buffers = self._buffers
        small = self.bytes <= JOIN_BYTES
        self._buffers = []
        self.bytes = 0
        if len(buffers) < 2:
            return buffers
        if small:
            return [b"".join(buffers)]
        out: list[Buffer] = []
        run: list[Buffer] = []
        for buffer in buffers:
            if len(buffer) < JOIN_BYTES:
                run.append(buffer)
                continue
            if run:
                out.append(b"".join(run) if len(run) > 1 else run[0])
                run.clear()
            out.append(buffer)
        if run:
            out.append(b"".join(run) if len(run) > 1 else run[0])
        return out
