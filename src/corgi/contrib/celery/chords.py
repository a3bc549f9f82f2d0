"""Detecting the end of a chord's header, without polling and without an atomic counter.

Everything that happens to a chord is a record under its key, in one partition. Each header task appends its record and
reads the key up to that record. All readers see the same order, so exactly one task finds that its own record completed
the header. A process remembers how far it has read, so it reads each record once. The results are under a second key,
which only that task reads, and the structure of a nested header is under a third. That task discards all of them.

Everything in this module runs in the client's thread.
"""

import asyncio
import time
from typing import NamedTuple

from corgi import Corgi, CorgiError
from corgi.contrib import jobs
from corgi.contrib.celery.scratch import ABANDONED_S, Scratch

# A record's value is one of these bytes and its argument.
SIZE = b"s"  # the number of header tasks
ADDED = b"a"  # the id of a task that was added to the header; each empty one counts
PART = b"p"  # the id of a task that has finished; a repeated one counts once
ENDED = b"e"  # the body was published or has failed; the id can be used again

TALLIES_MAX = 1_000
KEPT_PARTS_MIN = 100  # a smaller tally is cheaper to read again than to check
SWEEP_S = 5.0  # how often a process checks whether another one has finished its chords
IDLE_S = 3_600.0  # when it stops checking a chord for which it has run no task


class Header(NamedTuple):
    """The complete header of a chord.

    Attributes:
        size: The number of its tasks.
        results: Their results, in the order of arrival. A task that ran twice has two.
        structure: What was stored with `set_structure`.
    """

    size: int
    results: list[bytes]
    structure: bytes | None


class Tally:
    """The state of a chord after its records up to an offset.

    Attributes:
        last_part: The id of the task that completed the header, or None.
        started_after: The offset at which the previous use of the chord's id ended.
        parts: The ids of the tasks that have finished.
        used_at: When this process last finished one of them.
    """

    def __init__(self) -> None:
        self.offset = self.started_after = -1
        self.used_at = 0.0
        self.reading = asyncio.Lock()
        self._reset()

    def _reset(self) -> None:
        self.last_part: bytes | None = None
        self._size: int | None = None
        self._added: set[bytes] = set()
        self.parts: set[bytes] = set()

    def apply(self, offset: int, record: bytes) -> None:
        self.offset, kind, argument = offset, record[:1], record[1:]
        if kind == SIZE and argument.isdigit() and len(argument) < 19:
            self._size = int(argument)
        elif kind == ADDED:
            self._added.add(argument or b"%d" % offset)
        elif kind == ENDED:
            self._reset()
            self.started_after = offset
        elif kind == PART:
            self.parts.add(argument)
            if self.last_part is None and self._size is not None and len(self.parts) >= self._size + len(self._added):
                self.last_part = argument


class Chords:
    """The unfinished chords of an application. Their records outlast `expires_s`, because a header may take longer."""

    def __init__(self, client: jobs.ProcessClient, topic: str, expires_s: float | None) -> None:
        self.tallies: dict[str, Tally] = {}  # least recently used first
        self._client = client
        self._scratch = Scratch(topic, max(expires_s, ABANDONED_S) if expires_s else None, follows=True)
        self._sweeping: asyncio.Task[None] | None = None

    async def set_size(self, mq: Corgi, chord: str, size: int) -> None:
        await self._scratch.append(mq, chord, SIZE + b"%d" % size)

    async def set_structure(self, mq: Corgi, chord: str, structure: bytes) -> None:
        await self._scratch.append(mq, f"{chord}/structure", structure)

    async def add(self, mq: Corgi, chord: str, task_id: str) -> None:
        await self._scratch.append(mq, chord, ADDED + task_id.encode())

    async def end(self, mq: Corgi, chord: str, header: Header) -> None:
        self.tallies.pop(chord, None)
        offset = await self._scratch.append(mq, chord, ENDED)
        keys = [chord, f"{chord}/results", *([f"{chord}/structure"] if header.structure else [])]
        for key in keys:
            _ = self._client.spawn(self._scratch.discard(mq, key, offset), finish=True)

    async def finish_part(self, mq: Corgi, chord: str, task_id: str, result: bytes) -> Header | None:
        """Record a header task's result, and return the header if that completes it.

        If the worker dies before it calls `end`, and the task is redelivered, the task completes the header again.
        """
        await self._scratch.append(mq, f"{chord}/results", result)
        offset = await self._scratch.append(mq, chord, PART + task_id.encode())
        tally = self._tally(chord)
        await self._advance(mq, chord, tally, offset)
        if tally.last_part != task_id.encode():
            return None
        size, after = len(tally.parts), tally.started_after
        results, structures = await asyncio.gather(
            self._values(mq, f"{chord}/results", after), self._values(mq, f"{chord}/structure", after)
        )
        return Header(size, results, structures[-1] if structures else None)

    def _tally(self, chord: str) -> Tally:
        tally = self.tallies[chord] = self.tallies.pop(chord, Tally())
        tally.used_at = time.monotonic()
        if len(self.tallies) > TALLIES_MAX:
            del self.tallies[next(iter(self.tallies))]
        if self._sweeping is None or self._sweeping.done():
            self._sweeping = self._client.spawn(self._sweep())
        return tally

    async def _sweep(self) -> None:
        """Forget the chords that have ended or are idle. A tally is a cache, so forgetting one is always safe."""
        while self.tallies:
            await asyncio.sleep(SWEEP_S)
            for chord in list(self.tallies):
                if not await self._is_worth_keeping(chord):
                    self.tallies.pop(chord, None)

    async def _is_worth_keeping(self, chord: str) -> bool:
        tally = self.tallies.get(chord)
        if tally is None or (idle_s := time.monotonic() - tally.used_at) >= IDLE_S:
            return False
        if idle_s < SWEEP_S or tally.reading.locked():
            return True
        if len(tally.parts) < KEPT_PARTS_MIN:
            return False
        try:
            newest = await (await self._client.connected()).get(self._scratch.topic, chord)
        except CorgiError:
            return False
        return newest is not None and newest.value != ENDED

    async def _advance(self, mq: Corgi, chord: str, tally: Tally, until: int) -> None:
        async with tally.reading:
            async for message in self._scratch.read(mq, chord, tally.offset, until):
                tally.apply(message.offset, message.value or b"")

    async def _values(self, mq: Corgi, key: str, after: int) -> list[bytes]:
        return [message.value or b"" async for message in self._scratch.read(mq, key, after)]
