"""Client-side bookkeeping that keeps concurrent delayed publishes of one key in order.

Retries and shared requests (``gathering``) can reorder delayed messages. So the unfinished requests with the same
destination, key and requested time form a lane, and each names its predecessor. A node refuses a request whose
predecessor is not stored yet. The refused requests wait for the oldest one in the lane, and are then sent again.
If they arrive out of order once more, each waits for its predecessor, so a request is refused at most twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Iterator
from contextlib import contextmanager


class LaneEntry:
    """An unfinished request. ``previous`` is the latest unfinished request before it in its lane."""

    __slots__ = ("_finished", "following", "id", "is_refused", "previous")

    def __init__(self, id_: bytes, previous: LaneEntry | None) -> None:
        self.id = id_
        self.is_refused = False
        self.previous = previous
        self.following: LaneEntry | None = None
        self._finished: asyncio.Event | None = None

    async def wait(self) -> None:
        """Wait until this request has succeeded, failed or been cancelled."""
        if self._finished is None:
            self._finished = asyncio.Event()
        await self._finished.wait()

    def finish(self) -> None:
        if self.previous is not None:
            self.previous.following = self.following
        if self.following is not None:
            self.following.previous = self.previous
        if self._finished is not None:
            self._finished.set()


class Lanes:
    """The lanes that have unfinished requests."""

    def __init__(self) -> None:
        self._oldest: dict[Hashable, LaneEntry] = {}
        self._newest: dict[Hashable, LaneEntry] = {}

    @contextmanager
    def enter(self, lane: Hashable, id_: bytes) -> Iterator[LaneEntry]:
        """Keep a request at the end of a lane for the duration of the block."""
        entry = self._newest[lane] = LaneEntry(id_, self._newest.get(lane))
        if entry.previous is None:
            self._oldest[lane] = entry
        else:
            entry.previous.following = entry
        try:
            yield entry
        finally:
            entry.finish()
            for ends, neighbour in ((self._oldest, entry.following), (self._newest, entry.previous)):
                if ends[lane] is entry:
                    if neighbour is None:
                        del ends[lane]
                    else:
                        ends[lane] = neighbour

    async def wait_after_refusal(self, lane: Hashable, entry: LaneEntry) -> None:
        """Wait for the oldest request of a lane, or after a further refusal for all those before ``entry``."""
        was_refused, entry.is_refused = entry.is_refused, True
        if not was_refused and self._oldest[lane] is not entry:
            await self._oldest[lane].wait()
        while was_refused and entry.previous is not None:
            await entry.previous.wait()
