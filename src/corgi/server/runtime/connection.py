"""A framed TCP connection to a client or a peer: buffering, backpressure and fairness.

Its owner interprets the frames. The owner may change, since only the first frame shows whether a client or a node has
connected. Reading pauses while any hold is set. Output is written once per event loop iteration. A connection yields to
the others after FRAMES_PER_TURN frames or BYTES_PER_TURN bytes.
"""

import asyncio
import socket
import sys
from collections import deque
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import Protocol, cast, override

from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.errors import CorgiError
from corgi.base.limits import CLIENT_OUTPUT_LOW, KIB, MIB
from corgi.server.runtime.certificate_times import certificate_times
from corgi.server.runtime.turn import Turn
from corgi.wire.frame import Frame
from corgi.wire.outbox import Outbox
from corgi.wire.receiver import Receiver, Receiving, Scratch

FRAMES_PER_TURN = 128
BYTES_PER_TURN = 1 * MIB
LINGER_S = 2.0  # input is discarded this long after an error, so that a TCP reset does not drop the error frame
KEEPALIVE_S = 60  # idle time before TCP keepalive probes
UNSENT_BYTES = 256 * KIB  # that the kernel may queue for a client, besides what it has transmitted,
UNSENT_UNTIL_BYTES = 4 * MIB  # until it has accepted this much; the limit would slow a fast link down
# Builds of Python against old headers, such as conda-forge's, lack the name of this option.
TCP_NOTSENT_LOWAT: int = getattr(socket, "TCP_NOTSENT_LOWAT", 25 if sys.platform == "linux" else 0)
# Linux's options for retransmitting soon. Python has no name for the second, which is new in Linux 6.15.
TCP_THIN_LINEAR_TIMEOUTS, TCP_RTO_MIN_US = (16, 45) if sys.platform == "linux" else (0, 0)
RETRANSMIT_US = 50_000  # longer than a delayed acknowledgement takes


class Hold(IntEnum):
    """The reasons for pausing reads, as bit flags."""

    FAIRNESS = 1  # its frames wait for the next loop iteration
    PENDING = 2  # too many of its requests are unanswered
    OUTPUT = 4  # the other side is not reading its output
    ASKED = 8  # the broker requested a pause
    QUOTA = 16  # its user is over the quota of bytes per second
    CROWDED = 32  # too many other clients have sent requests in this loop iteration


class Owner(Protocol):
    """The handler of a connection's frames and events."""

    def frame_received(self, frame: Frame) -> None: ...

    def protocol_failed(self, error: CorgiError) -> None:
        """Handle malformed input. Nothing more will be received."""
        ...

    def output_drained(self) -> None:
        """Handle the output falling below CLIENT_OUTPUT_LOW after ``buffered`` had reported more."""
        ...

    def output_overflowed(self) -> None:
        """Handle more than ``output_max`` bytes remaining unsent."""
        ...

    def connection_lost(self) -> None:
        """Handle the end of the connection. This is the last call."""
        ...


class _Nobody:
    """The owner of a connection that has ended."""

    def frame_received(self, frame: Frame) -> None: ...

    def protocol_failed(self, error: CorgiError) -> None: ...

    def output_drained(self) -> None: ...

    def output_overflowed(self) -> None: ...

    def connection_lost(self) -> None: ...


_NOBODY = _Nobody()


class FrameConnection(asyncio.BufferedProtocol):
    """Set ``owner`` before the first frame arrives. After filling ``outbox`` directly, call ``written``."""

    def __init__(self, turn: Turn, scratch: Scratch, output_max: int, receiver: Receiving | None = None) -> None:
        self.owner: Owner
        self.outbox = Outbox()
        self.receiver: Receiving = receiver or Receiver(scratch)
        self.remote = "?"
        self.host = "?"
        self.secure = False  # it uses TLS; final before the first frame, like ``certificate``
        self.certificate = ""  # the name in the other side's verified certificate, if it presented one
        self.closed = False
        self.deferrable = False  # it belongs to a client, so it may have to wait for others
        self.established = False  # it has no deadline, unless its output stalls
        self.bytes_received = 0
        self.bytes_queued = 0
        self.output_max = output_max
        self._turn = turn
        self._scratch = scratch
        self._linger: asyncio.TimerHandle | None = None
        self._transport: asyncio.Transport | None = None
        self._waiting: deque[Frame] = deque()
        self._holds = 0  # a mask of Hold flags
        self._dirty = False
        self._ending = False
        self._unwanted = False  # aborted, possibly before it was established
        self._said_eof = False
        self._limits_unsent = False
        self._notify_drained = False
        self.kernel_full = False  # as of the last write
        self._turn_number = 0
        self._turn_frames = 0
        self._turn_bytes = 0

    # Called by the event loop

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(CLIENT_OUTPUT_LOW - 1, CLIENT_OUTPUT_LOW - 1)
        plug = transport.get_extra_info("socket")
        plug.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        plug.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if hasattr(socket, "TCP_KEEPIDLE"):
            plug.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        address = transport.get_extra_info("peername")
        self.remote = f"{address[0]}:{address[1]}" if address else "?"
        self.host = address[0] if address else "?"
        if self._unwanted:
            self._transport.abort()

    def secured(self, certificate: str) -> None:
        """Record the end of the TLS handshake."""
        self.secure, self.certificate = True, certificate

    @property
    def certificate_times(self) -> CertificateTimes:
        return certificate_times(self._transport if self.certificate else None)

    @override
    def get_buffer(self, sizehint: int) -> memoryview:
        """Input is dropped after the end. The TLS layer delivers all that it has read, also after a failure."""
        is_dropped = self._ending or self.receiver.failure is not None
        return self._scratch.view if is_dropped else self.receiver.get_buffer(sizehint)

    @override
    def buffer_updated(self, nbytes: int) -> None:
        self.bytes_received += nbytes
        is_dropped = self._ending or self.receiver.failure is not None
        if is_dropped:
            return
        if self._turn_number != self._turn.number:
            self._turn_number = self._turn.number
            self._turn_frames = self._turn_bytes = 0
        self._turn_bytes += nbytes
        frames = self.receiver.received(nbytes)
        if frames:
            self._turn_frames += len(frames)
            if self.deferrable and not self._holds:
                if self._turn.readers_left:
                    self._turn.readers_left -= 1
                else:
                    self.hold(Hold.CROWDED)
                    self._turn.defer(partial(self.release, Hold.CROWDED))
            if self._holds or self._turn_frames > FRAMES_PER_TURN:
                self._waiting.extend(frames)
                self.hold(Hold.FAIRNESS)
                self._turn_frames = 0
            elif len(frames) == 1 and not self.closed:
                self.owner.frame_received(frames[0])
            else:
                self._take(frames)
        if self.receiver.failure is not None:
            if not self._waiting:
                self._fail()
        elif self._turn_bytes > BYTES_PER_TURN:
            self._turn_bytes = 0
            self.hold(Hold.FAIRNESS)

    @override
    def eof_received(self) -> None:
        """Treat a half-close as the end of the connection."""
        self._lost()
        self.abort()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._lost()

    @override
    def pause_writing(self) -> None:
        """Do nothing. ``flush`` checks the buffer size itself."""

    @override
    def resume_writing(self) -> None:
        self._drained()

    # Called by owners

    def limit_unsent(self) -> None:
        """Keep a backlog out of the kernel, where ``buffered`` cannot see it and responses would wait behind it.

        The limit ends after UNSENT_UNTIL_BYTES. By then, a consumer on a narrow link has lowered its credit.
        """
        self._limits_unsent = True
        self._set_option(TCP_NOTSENT_LOWAT, UNSENT_BYTES)

    def retransmit_soon(self) -> None:
        """Shorten TCP's waits for a lost packet. By default they start at 0.2 s and double, so four losses cost 3 s."""
        self._set_option(TCP_THIN_LINEAR_TIMEOUTS, 1)
        self._set_option(TCP_RTO_MIN_US, RETRANSMIT_US)

    def _set_option(self, option: int, value: int) -> None:
        plug = None if self._transport is None else self._transport.get_extra_info("socket")
        if plug is not None and option:
            with suppress(OSError):  # the socket is closed, or the kernel lacks the option
                plug.setsockopt(socket.IPPROTO_TCP, option, value)

    def written(self) -> None:
        """Schedule a flush of the outbox."""
        if not self._dirty and not self.closed:
            self._dirty = True
            self._turn.will_write(self)

    def waiting(self) -> int:
        """Return the queued bytes that the kernel has not yet accepted."""
        if self._transport is None or self.closed:
            return self.outbox.bytes
        return self.outbox.bytes + self._transport.get_write_buffer_size()

    def buffered(self) -> int:
        """Like ``waiting``. A result of CLIENT_OUTPUT_LOW or more also requests an ``output_drained`` call."""
        if not self.kernel_full and self.outbox.bytes < CLIENT_OUTPUT_LOW:
            return self.outbox.bytes
        size = self.waiting()
        if size >= CLIENT_OUTPUT_LOW:
            self._notify_drained = True
            self.written()
        return size

    def sent(self) -> int:
        """Return the total bytes that the kernel has accepted."""
        return self.bytes_queued + self.outbox.bytes - self.waiting()

    def hold(self, reason: Hold) -> None:
        """Pause reading until every reason has been released."""
        if not self._holds and self._transport is not None and not self.closed:
            self._transport.pause_reading()
        if reason is Hold.FAIRNESS and not self._holds & Hold.FAIRNESS:
            self._turn.loop.call_soon(self._continue)
        self._holds |= reason

    @property
    def has_backpressure(self) -> bool:
        """Whether reading is paused until the node has finished earlier requests."""
        return bool(self._holds and self._holds & (Hold.PENDING | Hold.ASKED))

    def release(self, reason: Hold) -> None:
        if not self._holds:
            return
        self._holds &= ~reason
        if self._holds or self.closed or self._ending:
            return
        if self._waiting:
            self.hold(Hold.FAIRNESS)
        elif self._transport is not None:
            self._transport.resume_reading()

    def flush(self) -> None:
        """Write the queued output. Called once per loop iteration."""
        self._dirty = False
        transport = self._transport
        if transport is None or self.closed:
            self.outbox.take()
            return
        if self.outbox.bytes:
            self.bytes_queued += self.outbox.bytes
            buffers = self.outbox.take()
            if len(buffers) == 1:
                transport.write(buffers[0])
            else:
                transport.writelines(buffers)
            left = transport.get_write_buffer_size()
            self.kernel_full = left > 0
            if self._limits_unsent and self.bytes_queued - left >= UNSENT_UNTIL_BYTES:
                self._limits_unsent = False
                self._set_option(TCP_NOTSENT_LOWAT, 0)  # the system's default
            if left > self.output_max:
                self.owner.output_overflowed()
                return
        if self._ending:
            if transport.can_write_eof() and not self._said_eof:
                self._said_eof = True
                try:
                    transport.write_eof()
                except OSError:  # the other side has just reset the connection
                    self.abort()
        elif self._notify_drained:
            self._drained()

    def close(self) -> None:
        """Close gracefully: ignore input, write the queued output, and wait up to LINGER_S for the other side."""
        if self._ending or self.closed or self._transport is None:
            return
        self._ending = True
        self._waiting.clear()
        self._linger = self._turn.loop.call_later(LINGER_S, self.abort)
        self._transport.resume_reading()
        self.written()

    def abort(self) -> None:
        """Close immediately, dropping queued output. The owner is notified later."""
        self._unwanted = True
        if self._transport is not None:
            self._transport.abort()

    @property
    def reading(self) -> bool:
        """Whether input is read as it arrives."""
        return not self._holds

    @property
    def ending(self) -> bool:
        """Whether ``close`` was called."""
        return self._ending

    def _take(self, frames: list[Frame]) -> None:
        """Pass frames to the owner. If a hold is set, queue the rest."""
        for index, frame in enumerate(frames):
            if self._ending or self.closed:
                return
            if self._holds:
                self._waiting.extend(frames[index:])
                return
            self.owner.frame_received(frame)

    def _continue(self) -> None:
        """Handle up to FRAMES_PER_TURN queued frames, after yielding to the other connections."""
        self._holds &= ~Hold.FAIRNESS
        count = 0
        while self._waiting and not self._holds:
            if count == FRAMES_PER_TURN:
                self.hold(Hold.FAIRNESS)
                return
            count += 1
            self.owner.frame_received(self._waiting.popleft())
        if self._waiting or self._holds or self.closed or self._ending:
            return
        if self.receiver.failure is not None:
            self._fail()
        elif self._transport is not None:
            self._transport.resume_reading()

    def _fail(self) -> None:
        failure = self.receiver.failure
        if failure is not None and not self._ending and not self.closed:
            self.owner.protocol_failed(failure)

    def _drained(self) -> None:
        if not self._notify_drained or self._transport is None or self.closed:
            return
        if self.outbox.bytes + self._transport.get_write_buffer_size() < CLIENT_OUTPUT_LOW:
            self._notify_drained = False
            self._turn.loop.call_soon(self._report_drained)

    def _report_drained(self) -> None:
        if not self.closed:
            self.owner.output_drained()

    def _lost(self) -> None:
        if self.closed:
            return
        self.closed = True
        if self._linger is not None:
            self._linger.cancel()
        self._waiting.clear()
        self.outbox.take()
        owner, self.owner = self.owner, _NOBODY  # no reference cycle may remain; see ``collector``
        owner.connection_lost()
