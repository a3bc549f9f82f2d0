"""The TLS state of a node, shared by all its ports and peer links: the mode, the certificates and the handshakes.

The certificate files are checked once a second, by a thread, because their file system may hang. New contents apply to
new connections, and are rejected as a whole if the node could not connect to itself with them, or if clients would
refuse them at a host that works now. Established connections are not affected.
"""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial

from corgi.base.errors import CorgiError
from corgi.base.limits import CERTIFICATE_WARNING_S
from corgi.server.runtime.handshake_queue import HandshakeQueue
from corgi.server.runtime.sweep import sweep
from corgi.wire.tls.contexts import Reloading
from corgi.wire.tls.identity import Identity
from corgi.wire.tls.layer import TlsLayer
from corgi.wire.tls.options import TlsOptions
from corgi.wire.tls.verification import check_hosts

CHECK_S = 1.0
HANDSHAKE_S = 10.0  # for a client to start its handshake, and again to end it after the node's first step
BACKLOG_S = 60.0  # limit for the whole handshake, including the time that its steps wait for the node
WARNINGS_PER_CHECK = 5  # rate limit on logging failed handshakes
WARN_OF_EXPIRY_S = 86_400.0  # interval between warnings in the log
PEER_HOSTS_MAX = 4096

logger = logging.getLogger("corgi.tls")


class _Handshake:
    """The pending handshake of an accepted connection. Time that it spends in the queue is not the client's fault."""

    __slots__ = ("accepted_at", "answered_at", "layer", "queued")

    def __init__(self, layer: TlsLayer) -> None:
        self.layer = layer
        self.accepted_at = asyncio.get_running_loop().time()
        self.answered_at: float | None = None
        self.queued = False

    def advance_handshake(self) -> None:
        self.queued = False
        if self.answered_at is None:
            self.answered_at = asyncio.get_running_loop().time()
        self.layer.advance_handshake()

    def is_overdue(self, now: float) -> bool:
        late = not self.queued and now - (self.answered_at or self.accepted_at) > HANDSHAKE_S
        return late or now - self.accepted_at > BACKLOG_S


class NodeTls:
    """Wraps a node's connections in TLS. In mode "off", it returns them unchanged.

    ``name`` is the name that the node's certificate must have, and ``hosts`` are those advertised to clients. The
    constructor raises CorgiError "invalid-configuration". ``changed`` is called after each reload or rejection.
    """

    def __init__(self, options: TlsOptions | None = None, name: str = "", hosts: Sequence[str] = ()) -> None:
        def check(new: Identity, old: Identity) -> None:
            check_hosts(self.options.cert, new.missing_hosts, old.missing_hosts)

        self.options = options = options or TlsOptions()
        self.required = options.mode == "require"
        self.changed: Callable[[], None] = lambda: None
        self.handshakes = 0
        self.failures = 0
        paths = (options.ca, options.cert, options.key)
        self._files = None if options.mode == "off" else Reloading(paths, partial(options.load, name, hosts), check)
        self._queue = HandshakeQueue()
        self._peer_hosts: set[str] = set()
        self._pending: dict[asyncio.BufferedProtocol, _Handshake] = {}  # by the connection
        self._timer: asyncio.TimerHandle | None = None
        self._watcher: threading.Thread | None = None
        self._files_hang = False
        self._warned = 0
        self._warn_of_expiry_at = 0.0

    @property
    def identity(self) -> Identity | None:
        """The certificate in use."""
        return None if self._files is None else self._files.value

    @property
    def rejected(self) -> str:
        """Why the current contents of the files are not in use, or ""."""
        return self._files.error.message if self._files is not None and self._files.error is not None else ""

    @property
    def pending(self) -> int:
        """The number of accepted connections whose handshake has not ended."""
        return len(self._pending)

    def is_handshaking(self, connection: asyncio.BufferedProtocol) -> bool:
        """Return whether an accepted connection has started its handshake, and not ended it."""
        return connection in self._pending and self._pending[connection].layer.started

    def start(self) -> None:
        """Begin the periodic checks."""
        if self._files is not None and self._timer is None:
            if hosts := ", ".join(self._files.value.missing_hosts):
                logger.warning("this node's certificate is not valid for %s, so clients may refuse it there", hosts)
            self._check()

    def refresh(self) -> None:
        """Check the files now, so that a report cannot miss a change of the last second, unless they hang."""
        if self._files is not None and not self._files_hang and self._files.refresh():
            if self.rejected:
                logger.error("%s; the previous certificates stay in use", self.rejected)
            else:
                logger.info("reloaded the certificates")
            self.changed()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def accept(self, inner: asyncio.BufferedProtocol, secured: Callable[[str], None]) -> asyncio.BaseProtocol:
        """Return the protocol for an accepted connection.

        Plaintext reaches ``inner`` in every mode, without a call of ``secured``, so that it can be refused in words
        that its client understands.
        """
        if self._files is None:
            return inner

        def on_secured(name: str) -> None:
            self.handshakes += 1
            secured(name)

        def on_failed(error: CorgiError) -> None:
            self._count_failure(layer, error.message)

        def schedule(_: TlsLayer) -> None:
            handshake = self._pending[inner]
            handshake.queued = True
            self._queue.add(handshake, urgent=layer.host in self._peer_hosts)

        def resolved(_: TlsLayer) -> None:
            self._pending.pop(inner, None)

        context = self._files.value.accepting
        layer = TlsLayer(inner, context, secured=on_secured, failed=on_failed, schedule=schedule, resolved=resolved)
        self._pending[inner] = _Handshake(layer)
        return layer

    def dial(
        self, inner: asyncio.BufferedProtocol, secured: Callable[[str], None], failed: Callable[[CorgiError], None]
    ) -> asyncio.BaseProtocol:
        """Return the protocol for a connection to another node. It never falls back to plaintext."""
        if self._files is None or not self.options.dials:
            return inner
        schedule = partial(self._queue.add, urgent=True)
        return TlsLayer(
            inner, self._files.value.dialling, server_name="", secured=secured, failed=failed, schedule=schedule
        )

    def prioritise(self, host: str) -> None:
        """Let handshakes from this IP address go first, because another node has connected from it."""
        if len(self._peer_hosts) >= PEER_HOSTS_MAX:
            self._peer_hosts.clear()
        self._peer_hosts.add(host)

    def _count_failure(self, layer: TlsLayer, why: str) -> None:
        self.failures += 1
        self._warned += 1
        if self._warned <= WARNINGS_PER_CHECK:
            logger.warning("connection from %s refused: %s [tls-failed]", layer.host, why)

    def _expire(self, connection: asyncio.BufferedProtocol) -> None:
        handshake, now = self._pending.get(connection), asyncio.get_running_loop().time()
        if handshake is not None and handshake.is_overdue(now) and (self.required or handshake.layer.started):
            why = f"the TLS handshake did not end within {now - handshake.accepted_at:.0f} s"
            self._count_failure(handshake.layer, why)
            handshake.layer.abort()

    def _watch_files(self, loop: asyncio.AbstractEventLoop) -> None:
        assert self._files is not None
        is_due = self._files.is_due()
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            loop.call_soon_threadsafe(self._watched, is_due)

    def _watched(self, is_due: bool) -> None:
        self._files_hang = False
        if is_due and self._timer is not None and not self._timer.cancelled():
            self.refresh()

    def _check(self) -> None:
        assert self._files is not None
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(CHECK_S, self._check)
        self._warned = 0
        sweep(list(self._pending), self._expire)
        if self._watcher is not None and self._watcher.is_alive():
            self._files_hang = True
        else:
            self._watcher = threading.Thread(target=self._watch_files, args=(loop,), name="corgi-tls", daemon=True)
            with contextlib.suppress(RuntimeError):  # no thread can be started now, so the next check tries again
                self._watcher.start()
        left_s = self._files.value.expires_at_s - time.time()
        if left_s < CERTIFICATE_WARNING_S and loop.time() >= self._warn_of_expiry_at:
            self._warn_of_expiry_at = loop.time() + WARN_OF_EXPIRY_S
            what = "this node's certificate is valid for another %.1f days; renew it: corgi cluster tls renew"
            logger.warning(what, max(left_s, 0) / 86_400)
