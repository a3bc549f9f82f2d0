"""Virtual time: the event queue, skewed clocks, named random streams, and the transcript with its hash.

Everything in a run is an event in one queue. Simultaneous events run in the order in which they were scheduled, so a
run depends only on its seed. The transcript stores objects and formats them on demand. The hash covers every note, so
two runs with the same hash did the same things at the same times.
"""

import hashlib
import sys
from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from random import Random
from typing import Any

import msgspec

WALL_AT_ZERO_MS = 1_700_000_000_000  # the correct wall time at the start of a run
TRANSCRIPT_LINES = 3_000  # kept when the run is not traced
HASH_NOTES = 256  # encoded and hashed in one call

Note = tuple[float, str, object]  # time (s), source, event

_encode = msgspec.msgpack.Encoder().encode


class World:
    """The event queue and the true time, in seconds since the run began."""

    __slots__ = ("_halted", "_hash", "_hashed", "_queue", "_sequence", "_unhashed", "events", "now", "seed")

    def __init__(self, seed: int, *, keep_transcript: bool = False) -> None:
        self.seed = seed
        self.now = 0.0
        self.events = 0
        self._hashed: deque[Note] = deque(maxlen=None if keep_transcript else TRANSCRIPT_LINES)
        self._unhashed: list[Note] = []
        self._halted = False
        self._queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = 0
        self._hash = hashlib.blake2b(digest_size=16)

    def stream(self, name: str) -> Random:
        """Return an independent random stream, so that drawing from one never changes another."""
        return Random(f"{self.seed}/{name}")

    def at(self, when: float, call: Callable[..., None], *arguments: object) -> None:
        """Schedule a call at ``when`` (s), or next in the queue's order if that time has passed."""
        sequence = self._sequence = self._sequence + 1
        heappush(self._queue, (when if when > self.now else self.now, sequence, call, arguments))

    def after(self, delay: float, call: Callable[..., None], *arguments: object) -> None:
        """Call ``delay`` seconds from now."""
        sequence = self._sequence = self._sequence + 1
        heappush(self._queue, (self.now + delay, sequence, call, arguments))

    def halt(self) -> None:
        """Stop the run permanently after the current event."""
        self._halted = True

    def run(self, until: float, events_max: int = sys.maxsize) -> bool:
        """Run events up to the time ``until``. Return True if the run was halted or reached ``events_max``."""
        queue = self._queue
        while queue and queue[0][0] <= until and not self._halted:
            self.now, _, call, arguments = heappop(queue)
            self.events += 1
            call(*arguments)
            if self.events >= events_max:
                self._halted = True
        if not self._halted:
            self.now = max(self.now, until)
        return self._halted

    def note(self, who: str, what: object) -> None:
        """Add a text, or a struct that msgpack can encode, to the transcript and the hash."""
        notes = self._unhashed
        notes.append((self.now, who, what))
        if len(notes) == HASH_NOTES:
            self._hash.update(_encode(notes))
            self._hashed += notes
            notes.clear()

    @property
    def transcript(self) -> list[Note]:
        """All notes if the run is traced, otherwise the latest ones."""
        return [*self._hashed, *self._unhashed]

    def trace_hash(self) -> str:
        whole = self._hash.copy()
        whole.update(_encode(self._unhashed))
        return whole.hexdigest()


def true_s(wall_ms: int) -> float:
    """Return the world time at which a correct wall clock shows ``wall_ms``."""
    return (wall_ms - WALL_AT_ZERO_MS) / 1000


def line(note: Note) -> str:
    """Format a note of the transcript: time in ms, source, event."""
    time, who, what = note
    return f"{time * 1000:12.3f} {who:<10} {what}"


class SimClock:
    """One machine's clock. It has an arbitrary origin and a slight drift, and its wall time can jump."""

    __slots__ = ("_offset", "_rate", "_steady_rate", "_wall_offset_ms", "_world")

    def __init__(self, world: World, *, offset: float = 0.0, rate: float = 1.0, wall_offset_ms: int = 0) -> None:
        self._world = world
        self._offset = offset
        self._rate = rate
        self._steady_rate = rate  # 0 while the machine is suspended
        self._wall_offset_ms = wall_offset_ms

    def now(self) -> float:
        return self._world.now * self._steady_rate + self._offset

    def wall_ms(self) -> int:
        return WALL_AT_ZERO_MS + int(self._world.now * 1000 * self._rate) + self._wall_offset_ms

    def jump(self, milliseconds: int) -> None:
        """Move the wall clock, as an administrator or a time service would."""
        self._wall_offset_ms += milliseconds

    def error_s(self) -> float:
        """Return how far the wall clock is ahead of true time."""
        return (self.wall_ms() - WALL_AT_ZERO_MS) / 1000 - self._world.now

    def suspend(self) -> None:
        """Stop the monotonic clock. The wall clock continues."""
        self._offset, self._steady_rate = self.now(), 0.0

    def resume(self) -> None:
        if not self._steady_rate:
            self._offset, self._steady_rate = self._offset - self._world.now * self._rate, self._rate

    def true_time(self, reading: float) -> float:
        """Return the world time (s) at which this clock's monotonic reading will be ``reading``."""
        return (reading - self._offset) / self._rate
