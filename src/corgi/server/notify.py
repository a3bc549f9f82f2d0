"""Notifications to systemd: readiness, shutdown and the watchdog, as specified in sd_notify(3).

Without NOTIFY_SOCKET in the environment, they do nothing.
"""

import asyncio
import os
import socket
import time
from collections.abc import Mapping

from corgi.server import logs

VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")
TICK_S = 5.0  # at most
START_EXTENSION_S = 60


class Notifier:
    """Reports this process's state to the service manager. Call ``tick`` at least every ``tick_s`` seconds."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        path = environment.get("NOTIFY_SOCKET", "")
        self._address = "\0" + path[1:] if path.startswith("@") else path
        microseconds = environment.get("WATCHDOG_USEC", "")
        ours = environment.get("WATCHDOG_PID", str(os.getpid())) == str(os.getpid())
        self._watchdog_s = int(microseconds) / 1e6 if ours and microseconds.isdecimal() else 0.0
        self.tick_s = min(TICK_S, self._watchdog_s / 4 or TICK_S)
        self._starting = True
        self._tick_at = 0.0

    @property
    def enabled(self) -> bool:
        return bool(self._address)

    def ready(self, status: str) -> None:
        self._starting = False
        self._send(f"READY=1\nSTATUS={status}")

    def stopping(self) -> None:
        self._starting = False
        self._send("STOPPING=1\nSTATUS=stopping")

    def tick(self) -> None:
        """Show that the process is making progress, so that neither a long recovery nor the watchdog ends it."""
        if (now := time.monotonic()) < self._tick_at:
            return
        self._tick_at = now + self.tick_s / 2
        if self._starting:
            self._send(f"EXTEND_TIMEOUT_USEC={START_EXTENSION_S * 1_000_000}\nSTATUS=starting")
        elif self._watchdog_s:
            self._send("WATCHDOG=1")

    async def keep_ticking(self) -> None:
        """Keep systemd's watchdog from firing for as long as the event loop runs."""
        while self.enabled:
            self.tick()
            await asyncio.sleep(self.tick_s)

    def _send(self, message: str) -> None:
        if not self._address:
            return
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
                sock.setblocking(False)
                sock.sendto(message.encode(), self._address)
        except OSError as error:
            logs.warning("notify-failed", message=f"cannot notify systemd through NOTIFY_SOCKET: {error}")


def without_notifications(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment for a child process. Only the main process may notify."""
    return {name: value for name, value in environment.items() if name not in VARIABLES}
