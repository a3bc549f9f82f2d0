"""Faults that a chaos node applies to its own process: a descriptor leak, a full log pipe and a failing resolver."""

import contextlib
import os
import resource
import socket
import threading
from collections.abc import Collection, Iterator
from typing import Any

from corgi.base.limits import KIB

LEAK_S = 0.01  # how soon the leak takes a descriptor that the node has closed
LEAK_LIMIT = 512  # the limit on open files during a leak, so that it does not exhaust the machine
STDERR = 2
DOMAIN = ".chaos.invalid"

_getaddrinfo = socket.getaddrinfo


@contextlib.contextmanager
def leaking_descriptors() -> Iterator[None]:
    """Take every free file descriptor, and each one that becomes free."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    leaked = [os.open(os.devnull, os.O_RDONLY)]
    ended = threading.Event()

    def take_all() -> None:
        with contextlib.suppress(OSError):
            while True:
                leaked.append(os.dup(leaked[0]))

    def leak() -> None:
        while not ended.wait(LEAK_S):
            take_all()

    resource.setrlimit(resource.RLIMIT_NOFILE, (min(LEAK_LIMIT, limits[0]), limits[1]))
    take_all()
    thread = threading.Thread(target=leak, name="chaos-leak", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        for fd in leaked:
            os.close(fd)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@contextlib.contextmanager
def unread_output(fd: int = STDERR) -> Iterator[None]:
    """Replace an output with a full pipe. Afterwards, pass on what was waiting to be written to it."""
    original = os.dup(fd)
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    filler_bytes = 0
    with contextlib.suppress(BlockingIOError):
        while True:
            filler_bytes += os.write(writing, bytes(64 * KIB))
    os.set_blocking(writing, True)
    os.dup2(writing, fd)
    os.close(writing)
    try:
        yield
    finally:
        os.dup2(original, fd)
        with open(reading, "rb") as pipe, open(original, "wb") as output:
            output.write(pipe.read()[filler_bytes:])


def host_name(node: int, address: str) -> str:
    """Return a name that ``resolve`` maps to an IPv4 address of a node."""
    return f"node-{node}.{address.replace('.', '-')}{DOMAIN}"


def resolve(
    unresolved: Collection[int], host: Any, port: Any, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
) -> Any:
    """Act as ``socket.getaddrinfo`` without asking a resolver. The names of the ``unresolved`` nodes do not exist."""
    if isinstance(host, str) and host.endswith(DOMAIN):
        node, address = host.removesuffix(DOMAIN).removeprefix("node-").split(".")
        if int(node) in unresolved:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known (injected by corgi chaos)")
        host = address.replace("-", ".")
    return _getaddrinfo(host, port, family, type, proto, flags | socket.AI_NUMERICHOST)
