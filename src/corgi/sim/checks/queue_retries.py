"""Checks of the retry tables while a run proceeds: no attempt or backoff is lost, and no attempt is invented."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from typing import NamedTuple

from corgi.base.ids import TopicId
from corgi.sim.world import WALL_AT_ZERO_MS
from corgi.state.settled import Settled, Try

SKEW_MS = 1_700  # the largest difference between two nodes' clocks

Violate = Callable[[str, str], None]


class Delivery(NamedTuple):
    """A message of a consumer group."""

    topic: TopicId
    partition: int
    group: str
    offset: int


class RetryCheck:
    """Compares what workers report with what the log records, for the consumer groups in ``groups``.

    ``if_clocks_are_right`` receives the violations that a wrong clock may explain.
    """

    def __init__(self, groups: Collection[str], violate: Violate, if_clocks_are_right: Violate) -> None:
        self._groups = groups
        self._violate = violate
        self._if_clocks_are_right = if_clocks_are_right
        self._unrecorded: Counter[Delivery] = Counter()

    def reported(self, message: Delivery) -> None:
        """Record that a worker has asked for a retry."""
        self._unrecorded[message] += 1

    def applied(self, topic: TopicId, partition: int, group: str, before: Settled, after: Settled) -> None:
        """Check what one Paxos value has changed in a retry table."""
        if group not in self._groups or after.tries is before.tries:
            return
        for offset in [offset for offset in before.tries if offset not in after.tries and not after.has(offset)]:
            self._unrecorded[Delivery(topic, partition, group, offset)] += 1  # reset, so a resent retry is new
        for offset, new in after.tries.entries():
            old, message = before.tries.get(offset) or Try(0, 0), Delivery(topic, partition, group, offset)
            if new.attempts < old.attempts:
                self._violate("queue-attempts", f"{message}: {old.attempts} attempts have become {new.attempts}")
            elif new.attempts == old.attempts and new.not_before_ms < old.not_before_ms and not new.suspect:
                self._if_clocks_are_right("queue-backoff", f"{message}: {old} has become {new}")
            elif new.attempts > old.attempts and not new.suspect:
                self._unrecorded[message] -= 1
                if self._unrecorded[message] < 0:
                    self._violate("queue-attempts", f"{message}: {new} counts a failure a second time")

    def delivered(self, message: Delivery, attempt: int, settled: Settled, now: float) -> None:
        """Check that a worker does not receive a message during its backoff. ``now`` is the true time (s)."""
        tried = settled.tries.get(message.offset)
        if tried is None or tried.attempts + 1 != attempt:
            return
        early_ms = tried.not_before_ms - WALL_AT_ZERO_MS - int(now * 1000)
        if early_ms > SKEW_MS:
            self._if_clocks_are_right("queue-backoff", f"{message} was delivered {early_ms} ms before its retry")
