"""TLS between an asyncio transport and a protocol, built on ``ssl.MemoryBIO``.

The event loops' own ``ssl=`` is not used. uvloop's does not count encrypted output that is waiting to be sent, which
defeats backpressure, and neither loop lets a server schedule its handshakes or observe the ones that fail.

Invariants:

- The inner protocol gets ``connection_made`` as soon as TCP connects, so ``abort`` and timeouts work during the
  handshake. What it writes before the handshake has ended is held back.
- All output is encrypted immediately, so the TCP transport's buffer size is the true amount of unsent data.
- All complete records are decrypted as they arrive. Pausing therefore takes effect at the next socket read.
"""

import asyncio
import contextlib
import ssl
import threading
from collections.abc import Callable, Iterable
from typing import Any, cast, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.limits import KIB

HANDSHAKE_RECORD = 0x16  # the first byte of every TLS connection, and of no plaintext protocol that Corgi speaks
HANDSHAKE_BYTES_MAX = 64 * KIB  # input accepted before the handshake has ended
HANDSHAKE_READ_BYTES = 16 * KIB  # reading pauses when this much waits for the next handshake step
READ_BYTES = 256 * KIB
ENCRYPT_BYTES = 256 * KIB  # a memory BIO never shrinks, so large writes pass through it in pieces

_thread = threading.local()


class TlsLayer(asyncio.BufferedProtocol, asyncio.Transport):
    """The protocol of a TCP transport, and the transport of ``inner``.

    Args:
        inner: The protocol that reads and writes plaintext.
        context: The certificates and settings.
        server_name: On the dialling side, the name to send and, if the context says so, to verify. None on the
            accepting side, where a connection that does not start with a TLS record is handed to ``inner`` unchanged.
        secured: Called after the handshake with the other side's certificate name, or "" if it presented none.
        failed: Called with the reason if the handshake fails or a record is invalid. The connection then closes.
        schedule: Called when a handshake step is due. The callee calls ``advance_handshake``, now or later.
        resolved: Called when no handshake is pending any more: it has ended, or the connection is plaintext or lost.
    """

    def __init__(
        self,
        inner: asyncio.BufferedProtocol,
        context: ssl.SSLContext,
        *,
        server_name: str | None = None,
        secured: Callable[[str], None] = lambda _: None,
        failed: Callable[[CorgiError], None] = lambda _: None,
        schedule: Callable[[TlsLayer], None] = lambda layer: layer.advance_handshake(),
        resolved: Callable[[TlsLayer], None] = lambda _: None,
    ) -> None:
        self._inner = inner
        self._context = context
        self._server_name = server_name
        self._secured = secured
        self._failed = failed
        self._schedule = schedule
        self._resolved = resolved
        self._tcp: asyncio.Transport
        self.host = ""  # the other side's IP address
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._session: ssl.SSLObject | None = None
        self._established = False
        self._plaintext = False
        self._backlogged = False
        self._closed = False
        self._handshake_bytes = 0
        self._buffered: list[Buffer] = []
        self._ciphertext = _read_buffer()

    @property
    def started(self) -> bool:
        """Whether the other side has begun a handshake."""
        return self._handshake_bytes > 0

    def use_own_buffer(self, size: int) -> None:
        """Stop sharing this thread's read buffer, so that other threads can drive the connection."""
        self._ciphertext = memoryview(bytearray(size))

    def advance_handshake(self) -> None:
        """Process the handshake messages that have arrived. This is the expensive part of a connection."""
        if self._closed or self._established:
            return
        if self._backlogged:
            self._backlogged = False
            self._tcp.resume_reading()
        if self._session is None:
            accepting = self._server_name is None
            self._session = self._context.wrap_bio(self._incoming, self._outgoing, accepting, self._server_name or None)
        try:
            self._session.do_handshake()
        except ssl.SSLWantReadError:
            self._send()
            if self._handshake_bytes > HANDSHAKE_BYTES_MAX:
                self._fail(CorgiError("tls-failed", f"the TLS handshake exceeds {HANDSHAKE_BYTES_MAX} bytes"))
            return
        except ssl.SSLError as error:
            self._fail(explain(error))
            return
        self._established = True
        self._resolved(self)
        self._secured(certificate_name(self._session.getpeercert()))
        buffered, self._buffered = self._buffered, []
        self.writelines(buffered)
        self._decrypt()

    # Called by the TCP transport

    @override
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._tcp = cast("asyncio.Transport", transport)
        self.host = (transport.get_extra_info("peername") or ("",))[0]
        self._inner.connection_made(self)
        if self._server_name is not None:
            self._schedule(self)

    @override
    def get_buffer(self, sizehint: int) -> memoryview:
        return self._ciphertext if self._established else self._ciphertext[:HANDSHAKE_READ_BYTES]

    @override
    def buffer_updated(self, nbytes: int) -> None:
        data = self._ciphertext[:nbytes]
        if self._closed:
            return
        if self._established:
            self._incoming.write(data)
            self._decrypt()
        elif self._server_name is None and not self._handshake_bytes and data[0] != HANDSHAKE_RECORD:
            self._hand_over(data)
        else:
            self._handshake_bytes += nbytes
            self._incoming.write(data)
            if self._incoming.pending >= HANDSHAKE_READ_BYTES:  # a client may send requests right after its last step
                self._backlogged = True
                self._tcp.pause_reading()
            self._schedule(self)

    @override
    def eof_received(self) -> bool | None:
        return self._inner.eof_received()

    @override
    def connection_lost(self, exc: Exception | None) -> None:
        self._closed = True
        self._buffered.clear()
        self._session = None
        self._resolved(self)
        self._release().connection_lost(exc)

    @override
    def pause_writing(self) -> None:
        self._inner.pause_writing()

    @override
    def resume_writing(self) -> None:
        self._inner.resume_writing()

    # Called by the inner protocol

    @override
    def write(self, data: Buffer) -> None:
        self.writelines((data,))

    @override
    def writelines(self, list_of_data: Iterable[Buffer]) -> None:
        session = self._session
        if self._closed:
            return
        if session is None or not self._established:
            if self._plaintext:
                self._tcp.writelines(list_of_data)
            else:
                self._buffered += list_of_data
            return
        try:
            for data in list_of_data:
                view = memoryview(data)
                for start in range(0, len(view), ENCRYPT_BYTES):
                    session.write(view[start : start + ENCRYPT_BYTES])
                    if self._outgoing.pending >= ENCRYPT_BYTES:
                        self._send()
        except ssl.SSLError as error:
            self._fail(explain(error))
        else:
            self._send()

    @override
    def get_write_buffer_size(self) -> int:
        size = self._tcp.get_write_buffer_size()
        return size + sum(map(len, self._buffered)) if self._buffered else size

    @override
    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._tcp.set_write_buffer_limits(high, low)

    @override
    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._session if name == "ssl_object" else self._tcp.get_extra_info(name, default)

    @override
    def pause_reading(self) -> None:
        self._tcp.pause_reading()

    @override
    def resume_reading(self) -> None:
        self._tcp.resume_reading()

    @override
    def can_write_eof(self) -> bool:
        return True

    @override
    def write_eof(self) -> None:
        """Send TLS's close_notify and end the output. Further input is discarded."""
        if not self._closed:
            self._notify_close()
            self._tcp.write_eof()

    @override
    def close(self) -> None:
        if not self._closed:
            self._notify_close()
        self._tcp.close()

    @override
    def abort(self) -> None:
        self._closed = True
        self._tcp.abort()

    @override
    def is_closing(self) -> bool:
        return self._closed or self._tcp.is_closing()

    def _decrypt(self) -> None:
        """Pass all complete records to the inner protocol, as many at a time as fit in its buffer."""
        session, inner = self._session, self._inner
        assert session is not None
        read: Callable[[int, memoryview], int] = session.read  # type: ignore[assignment]
        ended = False
        failure: ssl.SSLError | None = None
        more = True
        while more and not self._closed:
            buffer = memoryview(inner.get_buffer(-1))
            filled, size = 0, len(buffer)
            try:
                while more and filled < size:
                    count = read(size - filled, buffer[filled:])
                    filled += count
                    ended = not count
                    more = not ended and bool(self._incoming.pending or session.pending())
            except ssl.SSLWantReadError:
                more = False
            except ssl.SSLError as error:
                more, failure = False, error
            if filled:
                inner.buffer_updated(filled)
        if self._closed:
            return
        if failure is not None:
            self._fail(explain(failure))
        elif ended:
            inner.eof_received()
            self.close()
        else:
            self._send()  # the answer to a key update

    def _hand_over(self, data: memoryview) -> None:
        """Connect the inner protocol directly to the TCP transport, because the connection does not use TLS."""
        self._plaintext = True
        self._resolved(self)
        inner, tcp = self._release(), self._tcp
        tcp.set_protocol(inner)
        buffered, self._buffered = self._buffered, []
        if buffered:
            tcp.writelines(buffered)
        while data and not tcp.is_closing():
            buffer = memoryview(inner.get_buffer(len(data)))
            count = min(len(buffer), len(data))
            buffer[:count] = data[:count]
            data = data[count:]
            inner.buffer_updated(count)

    def _release(self) -> asyncio.BufferedProtocol:
        """Return the inner protocol, and drop all references to it, which would form cycles."""
        inner, self._inner = self._inner, asyncio.BufferedProtocol()
        self._secured = self._failed = self._schedule = self._resolved = _ignore
        return inner

    def _send(self) -> None:
        if self._outgoing.pending and not self._tcp.is_closing():
            self._tcp.write(self._outgoing.read())

    def _notify_close(self) -> None:
        if self._established and self._session is not None:
            with contextlib.suppress(ssl.SSLError):  # the other side's close_notify is not awaited
                self._session.unwrap()
            self._send()
        self._closed = True

    def _fail(self, error: CorgiError) -> None:
        self._send()  # the alert that tells the other side why
        self._closed = True
        self._failed(error)
        self._tcp.abort()


def _ignore(_: object) -> None:
    """Do nothing."""


def certificate_name(certificate: dict[str, Any] | None) -> str:
    """Return the common name of a verified certificate, or else its first DNS name. Return "" if there is neither."""
    if not certificate:
        return ""
    common = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    hosts = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]
    name = str((common or hosts or [""])[0])
    return name if name.isprintable() and len(common) <= 1 else ""


def explain(error: ssl.SSLError) -> CorgiError:
    """Convert an OpenSSL error to a "tls-failed" error that names the likely cause."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return CorgiError("tls-failed", f"the other side's certificate is not valid: {error.verify_message}")
    reason = str(error.reason or error).lower().replace("_", " ")
    if reason in ("wrong version number", "record layer failure", "packet length too long"):
        return CorgiError(
            "tls-failed",
            "the other side did not answer with TLS",
            hint="connect without TLS, or set tls_cert, tls_key and tls_ca on the node",
        )
    if "alert" in reason and ("certificate" in reason or "unknown ca" in reason):
        return CorgiError("tls-failed", f"the other side refused this certificate: {reason.partition('alert ')[2]}")
    return CorgiError("tls-failed", f"TLS failed: {reason}")


def _read_buffer() -> memoryview:
    """Return the buffer for socket reads, which all connections of a thread share."""
    buffer: memoryview | None = getattr(_thread, "buffer", None)
    if buffer is None:
        buffer = _thread.buffer = memoryview(bytearray(READ_BYTES))
    return buffer
