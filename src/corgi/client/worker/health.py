"""The probes of a worker.

``/livez`` fails only while a process is stuck, which a restart cures. It never depends on the cluster, or an outage
would restart every worker. ``/readyz`` fails whenever a process cannot take jobs.
"""

import asyncio
import contextlib
import json
import logging
from collections.abc import AsyncIterator, Callable
from functools import partial
from http import HTTPStatus
from typing import NamedTuple

from corgi.base.cluster.address import Address
from corgi.base.errors import CorgiError
from corgi.client.worker import logs

REQUEST_S = 5.0
REQUEST_BYTES_MAX = 16_384


class Status(NamedTuple):
    """The state of one slot. ``pid`` is None between two processes, and ``unready`` is empty if it can take jobs."""

    pid: int | None
    is_stuck: bool
    unready: str


@contextlib.asynccontextmanager
async def serving(address: tuple[str, int] | None, status: Callable[[], list[Status]]) -> AsyncIterator[None]:
    """Serve the probes during the block, if there is an address. Raises CorgiError if it cannot be used."""
    if address is None:
        yield
        return
    try:
        server = await asyncio.start_server(partial(_serve, status), *address, limit=REQUEST_BYTES_MAX)
    except (OSError, UnicodeError) as error:
        text = f"cannot listen on {Address(*address)}: {error}"
        raise CorgiError("invalid-argument", text, hint="choose another address for --health") from None
    logs.event(logging.INFO, "listening", address=str(Address(*server.sockets[0].getsockname()[:2])))
    with contextlib.closing(server):
        yield


def answer(path: str, slots: list[Status]) -> tuple[HTTPStatus, dict[str, object]]:
    """Return the status code and the document for a path."""
    is_live = not any(slot.is_stuck for slot in slots)
    is_ready = not any(slot.unready for slot in slots)
    probes = {"/livez": is_live, "/readyz": is_ready}
    if path not in probes:
        return HTTPStatus.NOT_FOUND, {"paths": list(probes)}
    processes = [{"pid": slot.pid, "state": slot.unready or "ready"} for slot in slots]
    code = HTTPStatus.OK if probes[path] else HTTPStatus.SERVICE_UNAVAILABLE
    return code, {"live": is_live, "ready": is_ready, "processes": processes}


async def _serve(
    status: Callable[[], list[Status]], reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    unusable = (OSError, EOFError, ValueError, asyncio.LimitOverrunError)
    with contextlib.closing(writer), contextlib.suppress(*unusable):
        request = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), REQUEST_S)
        method, target, _ = request.decode("latin-1").split(" ", 2)
        code, document = answer(target.partition("?")[0], status())
        body = json.dumps(document) + "\n"
        head = f"HTTP/1.1 {code.value} {code.phrase}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}"
        writer.write(f"{head}\r\nConnection: close\r\n\r\n{'' if method == 'HEAD' else body}".encode())
