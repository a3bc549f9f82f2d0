"""Name resolution and TCP connection attempts, for clients and for the links between nodes.

A name may have no address yet, or several, of either IP version, and any of them may be stale. All are tried, a little
apart, as in RFC 8305. Only the caller's handshake can tell who answered, so each dial starts after the address that the
previous one used. Lookups run in threads of their own, so a slow one delays neither other names nor the exit.
"""

import asyncio
import contextlib
import ipaddress
import socket
import threading
from collections import deque
from typing import Any

from corgi.client.tasks import start_task

STAGGER_S = 0.25  # between attempts, and before a slow lookup gives way to the previous answer
FRESH_S = 1.0  # how long an answer is reused
LOOKUP_S = 2.0  # a name counts as unresolved once its lookup has taken this long

Target = tuple[int, Any]  # address family and socket address


class Connector:
    """Opens sockets in one event loop."""

    def __init__(self) -> None:
        self._answers: dict[tuple[str, int], tuple[float, list[Target]]] = {}  # with their time
        self._lookups: dict[tuple[str, int], asyncio.Future[Exception | None]] = {}
        self._unresolved: set[tuple[str, int]] = set()
        self._used: dict[tuple[str, int], Target] = {}

    async def connect(self, host: str, port: int) -> socket.socket:
        """Return a connected socket. The caller sets the timeout. Raises OSError, or UnicodeError for a bad name."""
        targets = deque(await self._resolve(host, port))
        if (used := self._used.get((host, port))) is not None and used in targets:
            targets.rotate(-1 - targets.index(used))
        known = set(targets)
        attempts: dict[asyncio.Task[None], tuple[Target, socket.socket]] = {}
        failure: BaseException = OSError(f"{host} has no address")
        try:
            while targets or attempts:
                try:
                    if targets:
                        _begin(targets.popleft(), attempts)
                except OSError as error:  # for example, this machine has no IPv6
                    failure = error
                    continue
                done, _ = await asyncio.wait(attempts, timeout=STAGGER_S, return_when=asyncio.FIRST_COMPLETED)
                if not done and not targets:  # an abandoned address never answers, and the name may have a new one
                    targets.extend([target for target in await self._resolve(host, port) if target not in known])
                    known.update(targets)
                for task in done:
                    target, sock = attempts.pop(task)
                    if (refusal := task.exception()) is None:
                        self._used[host, port] = target
                        return sock
                    failure = refusal
                    sock.close()
        finally:
            await _abandon(attempts)
        raise failure

    def is_unresolved(self, host: str, port: int) -> bool:
        """Return whether the latest lookup of a name has failed, or has been running for long."""
        return (host, port) in self._unresolved

    def alternatives(self, host: str, port: int) -> int:
        """Return how many addresses the name had when it was last resolved."""
        return len(self._answers[host, port][1]) if (host, port) in self._answers else 1

    async def _resolve(self, host: str, port: int) -> list[Target]:
        """Return the addresses of a name. If its lookup is slow or fails, return the previous answer."""
        with contextlib.suppress(ValueError):
            if "%" not in host:
                return [(socket.AF_INET if ipaddress.ip_address(host).version == 4 else socket.AF_INET6, (host, port))]
        loop, name = asyncio.get_running_loop(), (host, port)
        known = self._answers.get(name)
        if known is None or loop.time() - known[0] > FRESH_S:
            if name not in self._lookups:
                self._lookups[name] = loop.create_future()
                overdue = loop.call_later(LOOKUP_S, self._unresolved.add, name)
                self._lookups[name].add_done_callback(lambda _: overdue.cancel())
                threading.Thread(target=self._look_up, args=(loop, name), name="corgi-dns", daemon=True).start()
            lookup = self._lookups[name]  # it outlives this call, so even a very slow answer is used eventually
            await asyncio.wait([lookup], timeout=STAGGER_S if known else None)
            if known is None and (error := lookup.result()) is not None:
                raise error
        return self._answers[name][1]

    def _look_up(self, loop: asyncio.AbstractEventLoop, name: tuple[str, int]) -> None:
        answer: list[Target] | Exception
        try:
            found = socket.getaddrinfo(*name, type=socket.SOCK_STREAM)
            answer = list(dict.fromkeys((family, address) for family, _, _, _, address in found))
        except OSError as error:
            answer = error
        except ValueError as error:
            answer = UnicodeError(error)
        with contextlib.suppress(RuntimeError):  # the event loop has closed
            loop.call_soon_threadsafe(self._answered, name, answer)

    def _answered(self, name: tuple[str, int], answer: list[Target] | Exception) -> None:
        lookup = self._lookups.pop(name)
        if isinstance(answer, list):
            self._answers[name] = (lookup.get_loop().time(), answer)
            self._unresolved.discard(name)
        else:
            self._unresolved.add(name)
        lookup.set_result(None if isinstance(answer, list) else answer)


async def hand_to_loop(sock: socket.socket, protocol: asyncio.BaseProtocol) -> None:
    """Have the event loop serve a connected socket.

    uvloop closes the descriptor itself. If it does that before this returns, as when the first write meets a reset, it
    leaves the number in the socket object. Freeing that object would then close whichever file has the number by then.
    """
    loop, is_open = asyncio.get_running_loop(), False
    try:
        transport, _ = await loop.create_connection(lambda: protocol, sock=sock)
        is_open = not transport.is_closing()
    finally:
        if not is_open and type(loop).__module__.startswith("uvloop"):
            sock.detach()


def _begin(target: Target, attempts: dict[asyncio.Task[None], tuple[Target, socket.socket]]) -> None:
    sock = socket.socket(target[0], socket.SOCK_STREAM, socket.IPPROTO_TCP)
    sock.setblocking(False)
    attempts[start_task(asyncio.get_running_loop().sock_connect(sock, target[1]))] = (target, sock)


async def _abandon(attempts: dict[asyncio.Task[None], tuple[Target, socket.socket]]) -> None:
    """Cancel the attempts. Each socket is closed only after the event loop has stopped watching it."""

    def close(task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            task.exception()
        attempts[task][1].close()

    for task in attempts:
        task.add_done_callback(close)
        task.cancel()
    if attempts:
        await asyncio.wait(attempts)
