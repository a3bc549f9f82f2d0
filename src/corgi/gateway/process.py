"""The main routine of a gateway process: signals, and notifications to systemd."""

import asyncio
import os
import signal
from collections.abc import Callable

from corgi._internal import start_task
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import prepare_process, serve
from corgi.server.notify import Notifier
from corgi.server.signals import stop_signals


async def serve_until_stopped(options: GatewayOptions, on_ready: Callable[[str], None]) -> bool:
    """Pass the gateway's URL to ``on_ready``, and serve until a signal arrives.

    Return whether that was Ctrl-C. Raises the errors of ``serve``.
    """
    stop = asyncio.Event()
    notifier = Notifier(os.environ)
    with stop_signals(stop) as received:
        prepare_process()
        async with serve(options) as running:
            on_ready(running.url)
            notifier.ready(f"the gateway is listening on {running.url}")
            ticking = start_task(notifier.keep_ticking())
            try:
                await stop.wait()
            finally:
                ticking.cancel()
                notifier.stopping()
    return signal.SIGINT in received
