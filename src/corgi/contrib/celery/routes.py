"""The exchanges and bindings of an application, shared by its processes through a compacted topic.

Temporary queues have no bindings here, because nobody would remove them after a crash. An exchange only records that
it has had such queues. Everything in this module runs in the client's thread.
"""

import asyncio
import json
import math
import re
import time
from collections.abc import Sequence

from corgi import Corgi
from corgi.base.jobs.job_headers import FOLLOW_UP
from corgi.contrib import jobs

# The keys are JSON arrays that start with one of these.
EXCHANGE = "exchange"  # and the name; the value is its type
BINDING = "binding"  # and the exchange, the queue and the routing key
LISTENED = "listened"  # and an exchange that temporary queues are bound to

Key = tuple[str, ...]
_REPLY_NAME = re.compile(r"(amq\.gen-)?[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Routes:
    """This process's copy of the routing table."""

    def __init__(self, topic: str) -> None:
        self._read_at = -math.inf  # when the last refresh started
        self._topic = topic
        self._entries: dict[Key, str] = {}
        self._bindings: dict[str, set[tuple[str, str]]] = {}  # queues and routing keys, by exchange
        self._position: tuple[int, int] = (0, 0)  # the topic's id and the next offset
        self._refreshing = asyncio.Lock()

    @property
    def age_s(self) -> float:
        return time.monotonic() - self._read_at

    def kind(self, exchange: str) -> str | None:
        """Return the type of an exchange, or None if it was never declared."""
        return self._entries.get((EXCHANGE, exchange))

    def listened(self, exchange: str) -> bool:
        return (LISTENED, exchange) in self._entries

    def bindings(self) -> list[Key]:
        """Return the exchange, queue and routing key of each binding."""
        return [key[1:] for key in self._entries if key[0] == BINDING]

    def queues(self, exchange: str, routing_key: str) -> list[str]:
        """Return the durable queues that receive a message."""
        kind, bound = self.kind(exchange), self._bindings.get(exchange, ())
        return sorted({queue for queue, pattern in bound if matches(kind, pattern, routing_key)})

    async def refresh(self, mq: Corgi) -> None:
        """Read every change that was stored before this call."""
        called_at = time.monotonic()
        async with self._refreshing:
            if self._read_at > called_at:
                return
            started_at = time.monotonic()
            topic = await jobs.ensure_topic(mq, self._topic, cleanup="compact")
            known, position = self._position
            if known != topic.id:  # the topic was deleted and created again
                self._entries, self._bindings, position = {}, {}, 0
            start, end = max(position, topic.partitions[0].start), topic.partitions[0].end
            if start < end:
                async for message in mq.replay(self._topic, start, end, partitions=[0]):
                    self._apply(message.key, message.value)
            self._position, self._read_at = (topic.id, end), started_at

    async def change(self, mq: Corgi, changes: dict[Key, str | None]) -> None:
        """Store the entries that differ from this copy. None deletes an entry."""
        for key, value in changes.items():
            if self._entries.get(key) != value:
                await mq.publish(self._topic, value, key=json.dumps(key), partition=0, headers=[FOLLOW_UP])
                self._apply(json.dumps(key).encode(), None if value is None else value.encode())

    def _apply(self, raw_key: bytes | None, value: bytes | None) -> None:
        key = parse_key(raw_key or b"")
        if key is None:
            return
        if value is None:
            self._entries.pop(key, None)
        else:
            self._entries[key] = value.decode(errors="replace")
        if key[0] == BINDING:
            bound = self._bindings.setdefault(key[1], set())
            (bound.discard if value is None else bound.add)((key[2], key[3]))


def parse_key(text: bytes) -> Key | None:
    """Return the key of an entry, or None for a record that something else has written."""
    try:
        key = json.loads(text)
    except ValueError, RecursionError:
        return None
    if not (isinstance(key, list) and key and all(isinstance(part, str) for part in key)):
        return None
    return tuple(key) if len(key) == {EXCHANGE: 2, LISTENED: 2, BINDING: 4}.get(key[0]) else None


def is_reply_name(name: str) -> bool:
    """Return whether a queue name or routing key is a UUID, as those of Celery's reply queues are."""
    return _REPLY_NAME.fullmatch(name) is not None


def matches(kind: str | None, pattern: str, routing_key: str) -> bool:
    """Return whether a binding of an exchange of this type accepts a routing key."""
    if kind == "topic":
        return pattern == "#" or _words_match(pattern.split("."), routing_key.split(".") if routing_key else ())
    return kind == "fanout" or pattern == routing_key


def _words_match(pattern: Sequence[str], words: Sequence[str]) -> bool:
    """Match as AMQP does: ``*`` is exactly one word, and ``#`` is any number of words."""
    reachable = {0}  # how many words the pattern so far can have consumed
    for part in pattern:
        if part == "#":
            reachable = set(range(min(reachable), len(words) + 1))
        else:
            reachable = {at + 1 for at in reachable if at < len(words) and part in ("*", words[at])}
        if not reachable:
            return False
    return len(words) in reachable
