"""Detecting the end of a chord's header, without polling and without an atomic counter.

Everything that happens to a chord is a record under its key, in one partition. Each header task appends its record and
reads the key up to that record. All readers see the same order, so exactly one task finds that its own record completed
the header. A process remembers how far it has read, so it reads each record once. The results are under a second key,
which only that task reads.

Everything in this module runs in the client's thread.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator

from corgi.client.corgi import Corgi
from corgi.client.messages import Message
from corgi.contrib import jobs

# A record's value is one of these bytes and its argument.
SIZE = b"s"  # the number of header tasks
ADDED = b"a"  # a task added another one to the header
PART = b"p"  # the id of a task that has finished; a repeated one counts once
ENDED = b"e"  # the body was published or has failed; the id can be used again

TALLIES_MAX = 1_000


class Tally:
    """The state of a chord after its records up to an offset.

    Attributes:
        last_part: The id of the task that completed the header, or None.
        started_after: The offset at which the previous use of the chord's id ended.
    """

    def __init__(self) -> None:
        self.offset = self.started_after = -1
        self.reading = asyncio.Lock()
        self._reset()

    def _reset(self) -> None:
        self.last_part: bytes | None = None
        self._size: int | None = None
        self._added = 0
        self._parts: set[bytes] = set()

    def apply(self, offset: int, record: bytes) -> None:
        self.offset, kind, argument = offset, record[:1], record[1:]
        if kind == SIZE and argument.isdigit() and len(argument) < 19:
            self._size = int(argument)
        elif kind == ADDED:
            self._added += 1
        elif kind == ENDED:
            self._reset()
            self.started_after = offset
        elif kind == PART:
            self._parts.add(argument)
            if self.last_part is None and self._size is not None and len(self._parts) >= self._size + self._added:
                self.last_part = argument


class Chords:
    """The unfinished chords of an application."""

    def __init__(self, topic: str, expires_s: float | None) -> None:
        self._store = jobs.ResultStore(topic, expires_s, compact=False)
        self._tallies: OrderedDict[str, Tally] = OrderedDict()

    async def set_size(self, mq: Corgi, chord: str, size: int) -> None:
        await self._store.put(mq, chord, SIZE + b"%d" % size)

    async def add(self, mq: Corgi, chord: str) -> None:
        await self._store.put(mq, chord, ADDED)

    async def end(self, mq: Corgi, chord: str) -> None:
        self._tallies.pop(chord, None)
        await self._store.put(mq, chord, ENDED)

    async def finish_part(self, mq: Corgi, chord: str, task_id: str, result: bytes) -> list[bytes] | None:
        """Record a header task's result. If that completes the header, return all results in the order of arrival.

        If the worker dies before it calls `end`, and the task is redelivered, the task completes the header again.
        """
        await self._store.put(mq, f"{chord}/results", result)
        offset = await self._store.put(mq, chord, PART + task_id.encode())
        tally = self._tally(chord)
        async with tally.reading:
            if tally.offset < offset:
                async for message in self._records(mq, chord, tally.offset, offset):
                    tally.apply(message.offset, message.value or b"")
            if tally.last_part != task_id.encode():
                return None
            started_after = tally.started_after
        return [message.value or b"" async for message in self._records(mq, f"{chord}/results", started_after, None)]

    def _tally(self, chord: str) -> Tally:
        tally = self._tallies[chord] = self._tallies.pop(chord, Tally())
        if len(self._tallies) > TALLIES_MAX:
            self._tallies.popitem(last=False)
        return tally

    async def _records(self, mq: Corgi, key: str, after: int, until: int | None) -> AsyncIterator[Message[bytes]]:
        """Yield the records of a key, at least up to the offset `until`, or all of them."""
        while (until is None or after < until) and (messages := await self._store.changes(mq, key, after)):
            for message in messages:
                yield message
            after = messages[-1].offset
