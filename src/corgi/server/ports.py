"""Port reservations for local clusters, so that clusters starting concurrently never pick the same port.

A reservation is a socket that is bound but never listens. On Linux, the node can bind the same port with SO_REUSEADDR
and listen on it. When the node is killed, connections are refused immediately, and the port stays reserved for its
restart. BSD systems, including macOS, do not allow that, so there the ports are only checked and released again.
"""

import socket
from collections.abc import Sequence
from typing import Self

from corgi.base.cluster.address import LOOPBACK
from corgi.base.errors import CorgiError
from corgi.server.runtime import platform

PORT_MAX = 65_535


class Reservation:
    """Loopback ports that the kernel will not assign to anything else until ``release``."""

    def __init__(self, sockets: Sequence[socket.socket]) -> None:
        self._sockets = list(sockets)
        inet = [sock for sock in sockets if sock.family == socket.AF_INET]
        self.ports: tuple[int, ...] = tuple(sock.getsockname()[1] for sock in inet)
        if not platform.IS_LINUX:
            self.release()

    def release(self) -> None:
        """Release the ports. Safe to call twice."""
        while self._sockets:
            self._sockets.pop().close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def reserve_free(count: int) -> Reservation:
    """Reserve ``count`` ports chosen by the kernel."""
    return Reservation([_bound(0) for _ in range(count)])


def reserve_from(base: int, count: int) -> Reservation:
    """Reserve ports ``base`` to ``base + count - 1``. Raises "port-in-use", naming the first one in use."""
    if not 1 <= base <= PORT_MAX - count + 1:
        raise CorgiError("invalid-argument", f"port = {base}: expected 1 to {PORT_MAX - count + 1}, or 0 for free")
    opened: list[socket.socket] = []
    port = base
    try:
        for port in range(base, base + count):
            if platform.IS_LINUX:
                opened.append(_lock(port))
            opened.append(_bound(port))
    except OSError as error:
        for sock in opened:
            sock.close()
        raise CorgiError("port-in-use", f"{LOOPBACK}:{port} cannot be used: {error.strerror}") from None
    return Reservation(opened)


def _bound(port: int) -> socket.socket:
    sock = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
    try:
        if port:  # otherwise a port in TIME_WAIT from an earlier process cannot be bound
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((LOOPBACK, port))
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    except OSError:
        sock.close()
        raise
    return sock


def _lock(port: int) -> socket.socket:
    """Lock a port with an abstract Unix socket, since SO_REUSEADDR would let two reservations bind it."""
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        sock.bind(f"\0corgi-port-{port}")
    except OSError:
        sock.close()
        raise
    return sock
