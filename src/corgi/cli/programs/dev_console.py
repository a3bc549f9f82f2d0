"""The console and the demo traffic of ``corgi dev``, in a background thread.

The port is bound at once, so that its address can be printed. The web framework is imported only when the first
browser connects, so a cluster that nobody looks at starts as fast and stays as idle as one without a console.
"""

import asyncio
import contextlib
import socket
import threading
from collections.abc import Iterator

from corgi.base.cluster.address import LOOPBACK, Address
from corgi.base.errors import CorgiError
from corgi.cli.terminal import say
from corgi.gateway.options import GATEWAY_PORT, GatewayOptions
from corgi.server.exposure import Exposure
lazy from corgi.cli.programs.demo_traffic import run_demo
lazy from corgi.client.tasks import start_task
lazy from corgi.gateway.serving import prepare_process, serve

STOP_S = 3.0
PRIVATE = Exposure()


@contextlib.contextmanager
def console(
    servers: str, port: int | None, *, demo: bool, schema_registry: str | None = None, exposure: Exposure = PRIVATE
) -> Iterator[str]:
    """Serve the console until the block ends, and yield its address. If ``port`` is taken, a free one is used."""
    with _listen(exposure.listen or LOOPBACK, GATEWAY_PORT if port is None else port) as listener:
        loop = asyncio.new_event_loop()
        # These are the options of a gateway on the loopback, without TLS and logins, wherever the listener is bound.
        options = GatewayOptions(servers, allowed_hosts=exposure.host_names, schema_registry=schema_registry)
        address = Address(exposure.local_host, listener.getsockname()[1])
        task = start_task(_serve(options, listener, address, demo=demo), loop=loop)

        def run() -> None:
            with contextlib.suppress(asyncio.CancelledError):
                loop.run_until_complete(task)
            loop.run_until_complete(loop.shutdown_asyncgens())

        thread = threading.Thread(target=run, name="corgi-console", daemon=True)
        thread.start()
        try:
            yield f"http://{address}"
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.join(STOP_S)
            if not thread.is_alive():
                loop.close()


def _listen(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family)
    except OSError, OverflowError:
        say(f"port {port} is not available for the console: a free port is used instead")
        return socket.create_server((host, 0), family=family)


async def _open_overview(address: Address) -> None:
    """Request the first page, which starts the sampling, so that the charts have a history when the user arrives."""
    reader, writer = await asyncio.open_connection(*address)
    with contextlib.closing(writer):
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        await reader.read()


async def _serve(options: GatewayOptions, listener: socket.socket, address: Address, *, demo: bool) -> None:
    if not demo:
        loop, connected = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(listener, connected.set)
        try:
            await connected.wait()
        finally:
            loop.remove_reader(listener)
    prepare_process()
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    async with serve(options, sock=listener):
        if demo:
            await _demo(options.servers, address)
        await asyncio.Event().wait()


async def _demo(servers: str, address: Address) -> None:
    """Run the demo traffic. A failure is reported, and leaves the console running."""
    try:
        await _open_overview(address)
        await run_demo(servers)
    except Exception as error:  # noqa: BLE001 - the console must outlive the demo
        cause = error.exceptions[0] if isinstance(error, ExceptionGroup) else error
        reason = cause.message if isinstance(cause, CorgiError) else repr(cause)
        say(f"the demo traffic stopped: {reason}; restart corgi dev --demo to run it again")
