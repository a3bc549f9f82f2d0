"""The records of simulated producers. Each has a unique identity, some have a key, and some of those are tombstones."""

import zlib
from collections.abc import Sequence
from random import Random
from typing import NamedTuple

from corgi.base.records import Header
from corgi.lab.history.model import Partition, Send, Value
from corgi.lab.sim.clients.client import ID
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.world import WALL_AT_ZERO_MS

KEYS = 12
TOMBSTONES = 0.2  # share of the records in compacted topics
PADDING = "padding"
WEEK_MS = 7 * 86_400_000
DATES_MS = (*[0] * 8, -2 * WEEK_MS, 52 * WEEK_MS)  # timestamp offsets in a topic with retention by age


class Made(NamedTuple):
    """A record with ``padding`` extra bytes. If it ``deletes`` its key, a header carries its identity."""

    identity: bytes
    key: str = ""
    deletes: bool = False
    padding: int = 0

    def fields(self) -> tuple[bytes | None, bytes | None, list[Header]]:
        """Return the key, value and headers."""
        key = self.key.encode() if self.key else None
        headers: list[Header] = [(PADDING, bytes(self.padding))] if self.padding else []
        return (key, None, [(ID, self.identity), *headers]) if self.deletes else (key, self.identity, headers)


def key_of(identity: Value) -> str:
    """Return the key of a record in a topic that is ordered by key."""
    text = identity if isinstance(identity, bytes) else identity.encode()
    return f"k{zlib.crc32(text) % KEYS}"


def make(context: RunContext, partition: Partition, identity: bytes, chance: Random) -> Made:
    """Return a record for the partition, with a key if the topic is compacted or ordered by key."""
    if context.keyed(partition):
        return Made(identity, key_of(identity), padding=context.padding)
    if not context.compacted(partition):
        return Made(identity, padding=context.padding)
    return Made(identity, f"k{chance.randrange(KEYS)}", chance.random() < TOMBSTONES, context.padding)


def date(context: RunContext, partition: Partition, chance: Random) -> tuple[int, bool]:
    """Return a timestamp (ms) for a record, and whether retention by age must keep that record."""
    now_ms = WALL_AT_ZERO_MS + int(context.world.now * 1000)
    if not context.topics[partition.topic].dated:
        return now_ms, False
    off_ms = chance.choice(DATES_MS)
    return now_ms + off_ms, off_ms >= 0


def note_keys(send: Send, made: Sequence[Made]) -> None:
    """Record the keys and tombstones of a send in the history."""
    send.keys = tuple([one.key for one in made])
    send.tombstones = frozenset([one.identity for one in made if one.deletes])
