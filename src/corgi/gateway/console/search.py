"""Browsing and searching a topic, newest message first.

A search runs in steps of bounded time. Each step returns a cursor, so the gateway keeps no state, and a search is
cancelled by not requesting the next step. The partitions are merged by timestamp, ``PARTITIONS_AT_ONCE`` at a time.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Mapping
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.limits import KIB
from corgi.client.inspection import Inspector
from corgi.client.messages import Message, TopicDescription

PARTITIONS_AT_ONCE = 32
STEP_S = 0.05
ROUND_BYTES = 512 * KIB  # of one read from each partition
READ_BYTES_MAX = 256 * KIB
SPAN_MAX = 20_000


class Filter(NamedTuple):
    """The conditions that a message must all meet. ``text`` is in lower case, and ``until_ms`` is exclusive."""

    key: bytes | None = None
    header: tuple[str, bytes] | None = None
    text: bytes = b""
    since_ms: float = -math.inf
    until_ms: float = math.inf

    def matches(self, message: Message[bytes]) -> bool:
        """Return whether the message meets the conditions."""
        if self.key is not None and message.key != self.key:
            return False
        if self.header is not None:
            name, part = self.header
            if not any(found == name and part in (value or b"") for found, value in message.headers):
                return False
        if self.text and self.text not in (message.value or b"").lower():
            return False
        return self.since_ms <= message.timestamp < self.until_ms


class Step(NamedTuple):
    """The matches of one step, the cursor of the next ("" at the end), and the offsets covered and in total."""

    messages: list[Message[bytes]]
    cursor: str
    scanned: int
    total: int


class _Scan:
    """Reads one partition backwards. Offsets from ``low`` up have been read, and their matches are in ``found``."""

    def __init__(self, partition: int, start: int, end: int, span: int) -> None:
        self.partition, self.start, self.low, self.span = partition, start, max(start, end), span
        self.found: list[Message[bytes]] = []  # newest last
        self._reached_ms = math.inf

    @property
    def position(self) -> int:
        """The offset below which a later step continues."""
        return self.found[-1].offset + 1 if self.found else self.low

    @property
    def newest_ms(self) -> float:
        """The timestamp of the next match, or an estimate of it."""
        return self.found[-1].timestamp if self.found else self._reached_ms

    async def read(self, inspector: Inspector, topic: TopicDescription, wanted: Filter, bytes_max: int) -> None:
        """Read the messages just below ``low``, as many as fit into one fetch."""
        while True:
            first = max(self.start, self.low - self.span)
            try:
                piece = await inspector.read(topic, self.partition, first, bytes_max=bytes_max)
            except CorgiError as error:
                if error.code != "offset-out-of-range":
                    raise
                self.start = first + 1  # retention has deleted it meanwhile
                self.span = max(self.span // 2, 1)
                if self.start >= self.low:
                    return
                continue
            if not first < piece.onward < self.low:  # the fetch is complete, or an open transaction blocks it
                break
            self.span = max(min(piece.onward - first, self.span // 2), 1)
        messages = [message for message in piece.messages if message.offset < self.low]
        self.found = [message for message in messages if wanted.matches(message)]
        self._reached_ms = messages[0].timestamp if messages else self._reached_ms
        size = sum(len(message.value or b"") + 64 for message in messages)
        self.low, self.span = first, min(self.span * (4 if size * 4 < bytes_max else 1), SPAN_MAX)


async def search(
    inspector: Inspector,
    topic: TopicDescription,
    ranges: Mapping[int, tuple[int, int]],
    wanted: Filter,
    cursor: str,
    limit: int,
) -> Step:
    """Run one step over the offset ``ranges`` of some partitions.

    Raises:
        CorgiError: `invalid-argument` for a malformed cursor.
    """
    deadline = time.monotonic() + STEP_S
    following, positions = _parse(cursor)
    later = [number for number, (start, end) in sorted(ranges.items()) if number >= following and start < end]
    scans = [_Scan(n, ranges[n][0], min(end, ranges[n][1]), limit) for n, end in positions.items() if n in ranges]
    messages: list[Message[bytes]] = []
    while len(messages) < limit:
        scans = [scan for scan in scans if scan.position > scan.start]
        if not scans:
            if not later:
                break
            scans, later = [_Scan(n, *ranges[n], limit) for n in later[:PARTITIONS_AT_ONCE]], later[PARTITIONS_AT_ONCE:]
            following = scans[-1].partition + 1
            positions.update({scan.partition: scan.position for scan in scans})
        newest = max(scans, key=lambda scan: scan.newest_ms)
        if newest.found:
            messages.append(newest.found.pop())
            continue
        progressed = messages or any(scan.position != positions.get(scan.partition) for scan in scans)
        if progressed and time.monotonic() > deadline:
            break
        bytes_max = min(ROUND_BYTES // len(scans), READ_BYTES_MAX)
        await asyncio.gather(*[scan.read(inspector, topic, wanted, bytes_max) for scan in scans if not scan.found])
    scans = [scan for scan in scans if scan.position > scan.start]
    total = sum(max(end - start, 0) for start, end in ranges.values())
    left = sum(scan.position - scan.start for scan in scans) + sum(ranges[n][1] - ranges[n][0] for n in later)
    return Step(
        messages, cursor_at(following, {s.partition: s.position for s in scans}) if left else "", total - left, total
    )


def cursor_at(following: int, positions: Mapping[int, int]) -> str:
    """Return the cursor that continues below ``positions``, and then with the partitions from ``following`` on."""
    return "_".join([str(following), *[f"{partition}.{offset}" for partition, offset in positions.items()]])


def _parse(cursor: str) -> tuple[int, dict[int, int]]:
    try:
        following, *parts = (cursor or "0").split("_")
        pairs = [part.split(".") for part in parts[:PARTITIONS_AT_ONCE]]
        return int(following), {int(partition): int(offset) for partition, offset in pairs}
    except ValueError:
        raise CorgiError("invalid-argument", "the search position is malformed", hint="search again") from None
