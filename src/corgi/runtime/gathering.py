"""Gathering of frames that are not urgent, so that the receiver handles several with one wake-up and one sync.

They wait in the connection's outbox, so any other frame takes them along, in order. An isolated frame does not wait.
"""

from __future__ import annotations

import asyncio
import time

from corgi.base.command import Buffer
from corgi.base.limits import KIB
from corgi.runtime.connection import FrameConnection

QUIET_S = 0.008  # frames wait for as long as each follows the previous one within this time
GATHER_S = 0.020  # a frame that finds others waiting for this long takes them along
GATHER_BYTES = 32 * KIB  # so does one that makes this much


class Gatherer:
    """Decides when one connection's gathered frames are written."""

    __slots__ = ("_connection", "_last_at", "_since", "_timer")

    def __init__(self, connection: FrameConnection) -> None:
        self._connection = connection
        self._last_at = float("-inf")
        self._since = 0.0  # when the oldest waiting frame was queued
        self._timer: asyncio.TimerHandle | None = None

    def put(self, frame: bytes, payload: Buffer) -> None:
        connection, now = self._connection, time.monotonic()
        if not connection.outbox.bytes:
            self._since = now
        connection.outbox.put(frame, (payload,))
        if self._timer is not None:
            self._timer.cancel()
        isolated, self._last_at = now - self._last_at >= QUIET_S, now
        if isolated or now - self._since >= GATHER_S or connection.outbox.bytes >= GATHER_BYTES:
            self._timer = None
            connection.written()
        else:
            self._timer = asyncio.get_running_loop().call_later(QUIET_S, connection.written)
