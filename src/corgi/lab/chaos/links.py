"""A TCP proxy that injects network faults without needing privileges.

A ``Link`` listens at the address that the dialling side knows, and forwards bytes to the real address without
interpreting them. Each direction can be delayed or held. A held direction passes neither data nor a close, as if all
packets were dropped; the data arrives on release, as with TCP retransmission. A link can also refuse and reset
connections. It never changes, reorders or loses data within a connection.

A direction can also be throttled, or stall each connection at its first large read, as a path with a wrong MTU does.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Sequence
from typing import cast, override

from corgi.client.tasks import start_task

OUT, IN = 0, 1  # from the dialling side, and towards it
BUFFERED_BYTES_MAX = 4 << 20  # above this the proxy stops reading, so the sender's own buffers fill
SLICE_BYTES = 1400  # a throttled connection forwards this much at a time, or what it may in SLICE_S
SLICE_S = 0.005
LOOPBACK = "127.0.0.1"


class Link:
    """The proxy between one dialling and one listening process, for any number of connections."""

    def __init__(self, host: str, port: int) -> None:
        """``host`` and ``port`` of the listening side."""
        self.blocked = [False, False]
        self.delay_s = [0.0, 0.0]
        self.refused = False
        self.bytes_max = [0, 0]
        self.bytes_per_s = [0, 0]
        self._target = (host, port)
        self._server: asyncio.Server | None = None
        self._ends: set[_End] = set()
        self._released = asyncio.Event()
        self._joining: set[asyncio.Task[None]] = set()

    async def listen(self) -> int:
        """Start forwarding, and return the proxy's port."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(lambda: _End(self, OUT), LOOPBACK, 0)
        return int(self._server.sockets[0].getsockname()[1])

    def set(
        self,
        *,
        blocked: list[bool],
        delay_s: list[float],
        refused: bool,
        bytes_max: Sequence[int] = (0, 0),
        bytes_per_s: Sequence[int] = (0, 0),
    ) -> None:
        """Set the link's condition. A released direction forwards the data that it held. A limit of 0 is no limit."""
        self.blocked, self.delay_s, self.refused = list(blocked), list(delay_s), refused
        self.bytes_max, self.bytes_per_s = list(bytes_max), list(bytes_per_s)
        if refused:
            self.reset()
        if not any(blocked):
            self._released.set()
            self._released = asyncio.Event()
        for end in list(self._ends):
            end.pass_on()

    def is_clear(self, direction: int) -> bool:
        """Return whether a direction forwards everything at once."""
        limited = self.bytes_max[direction] or self.bytes_per_s[direction]
        return not (self.blocked[direction] or self.delay_s[direction] or limited)

    def reset(self) -> None:
        """Reset every connection on both sides."""
        for end in list(self._ends):
            end.abort()

    async def close(self) -> None:
        for task in list(self._joining):
            task.cancel()
        self.reset()
        if self._server is not None:
            self._server.close()
            await self._server.wait_closed()

    def accepted(self, end: _End) -> None:
        if self.refused:
            end.abort()
            return
        task = start_task(self._join(end))
        self._joining.add(task)
        task.add_done_callback(self._joining.discard)

    def opened(self, end: _End) -> None:
        self._ends.add(end)

    def closed(self, end: _End) -> None:
        self._ends.discard(end)

    async def _join(self, end: _End) -> None:
        """Connect to the listening side as soon as a handshake could pass."""
        while any(self.blocked):
            await self._released.wait()
        if end.lost:
            return
        other = _End(self, IN)
        try:
            await asyncio.get_running_loop().create_connection(lambda: other, *self._target)
        except OSError:
            end.abort()
            return
        end.other, other.other = other, end
        end.pass_on()
        other.pass_on()


class _End(asyncio.Protocol):
    """One end of a proxied connection. Data that arrives here, in ``direction``, is written to ``other``."""

    def __init__(self, link: Link, direction: int) -> None:
        self.other: _End | None = None
        self.lost = False
        self._link = link
        self._direction = direction
        self._transport: asyncio.Transport | None = None
        self._waiting: deque[tuple[float, bytes | None]] = deque()  # (due time, data); None is the close
        self._waiting_bytes = 0
        self._free_at = 0.0  # when a throttled connection may forward again
        self._timer: asyncio.TimerHandle | None = None

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._link.opened(self)
        if self._direction == OUT:
            self._link.accepted(self)

    @override
    def data_received(self, data: bytes) -> None:
        if not self._waiting and self._link.is_clear(self._direction) and self.other:
            self.other.write(data)
            return
        self._wait(data)

    @override
    def eof_received(self) -> bool:
        return False

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        self._wait(None)

    @override
    def pause_writing(self) -> None:
        if self.other is not None and self.other._transport is not None:
            with contextlib.suppress(RuntimeError):
                self.other._transport.pause_reading()

    @override
    def resume_writing(self) -> None:
        if self.other is not None:
            self.other.resume_reading()

    def resume_reading(self) -> None:
        if self._transport is not None and not self.lost and self._waiting_bytes < BUFFERED_BYTES_MAX:
            with contextlib.suppress(RuntimeError):
                self._transport.resume_reading()

    def write(self, data: bytes) -> None:
        if self._transport is not None and not self.lost:
            self._transport.write(data)

    def end(self) -> None:
        """Close this end, after the other side has closed and all its data was forwarded."""
        if self._transport is not None and not self.lost:
            self._transport.close()

    def abort(self) -> None:
        """Reset this connection on both sides."""
        for end in (self, self.other):
            if end is not None:
                end._waiting.clear()
                if end._transport is not None:
                    end._transport.abort()
                self._link.closed(end)

    def pass_on(self) -> None:
        """Forward the data that is due."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.other is None or self._link.blocked[self._direction]:
            return
        loop = asyncio.get_running_loop()
        now = loop.time()
        bytes_max, bytes_per_s = self._link.bytes_max[self._direction], self._link.bytes_per_s[self._direction]
        while self._waiting and max(self._waiting[0][0], self._free_at) <= now:
            due, data = self._waiting[0]
            if 0 < bytes_max < len(data or b""):
                return
            self._waiting.popleft()
            if data is None:
                self.other.end()
                self.forget()
                return
            if bytes_per_s:
                size = max(SLICE_BYTES, int(bytes_per_s * SLICE_S))
                data, rest = data[:size], data[size:]
                self._free_at = max(self._free_at, now - SLICE_S) + len(data) / bytes_per_s  # timers fire late
                if rest:
                    self._waiting.appendleft((due, rest))
            self._waiting_bytes -= len(data)
            self.other.write(data)
        if self._waiting:
            self._timer = loop.call_at(max(self._waiting[0][0], self._free_at), self.pass_on)
        self.resume_reading()

    def forget(self) -> None:
        self._link.closed(self)

    def _wait(self, data: bytes | None) -> None:
        loop = asyncio.get_running_loop()
        self._waiting.append((loop.time() + self._link.delay_s[self._direction], data))
        self._waiting_bytes += len(data or b"")
        if self._waiting_bytes >= BUFFERED_BYTES_MAX and self._transport is not None and not self.lost:
            self._transport.pause_reading()
        if self.other is None:
            if self.lost:
                self.forget()
        elif self._timer is None:
            self.pass_on()
