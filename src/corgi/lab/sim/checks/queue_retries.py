"""Checks of the retry tables while a run proceeds: no attempt or backoff is lost, and no attempt is invented."""

from collections import Counter
from collections.abc import Collection
from typing import NamedTuple

from corgi.base.ids import TopicId
from corgi.core.state.queues.settled import Settled, Try
from corgi.lab.sim.checks.findings import Findings
from corgi.lab.sim.checks.true_time import Deadline, Kind


class Delivery(NamedTuple):
    """A message of a consumer group."""

    topic: TopicId
    partition: int
    group: str
    offset: int


class RetryCheck:
    """Compares what workers report with what the log records, for the consumer groups in ``groups``."""

    def __init__(self, groups: Collection[str], findings: Findings) -> None:
        self._groups = groups
        self._violate = findings.violate
        self._tally = findings.tally
        self._time = findings.time
        self._unrecorded: Counter[Delivery] = Counter()
        self._backoffs: dict[tuple[Delivery, int], Deadline] = {}  # the earliest that was requested, by attempt

    def reported(self, message: Delivery, attempt: int, delay_s: float) -> None:
        """Record that a worker has asked for a retry after this attempt."""
        self._unrecorded[message] += 1
        backoff = Deadline(Kind.DURATION, self._time.now, self._time.now + delay_s)
        known = self._backoffs.get((message, attempt), backoff)
        self._backoffs[message, attempt] = known._replace(due=min(known.due, backoff.due))

    def applied(self, topic: TopicId, partition: int, group: str, before: Settled, after: Settled) -> None:
        """Check what one Paxos value has changed in a retry table."""
        if group not in self._groups or after.tries is before.tries:
            return
        for offset in [offset for offset in before.tries if offset not in after.tries and not after.has(offset)]:
            self._unrecorded[Delivery(topic, partition, group, offset)] += 1  # reset, so a resent retry is new
        for offset, new in after.tries.entries():
            old, message = before.tries.get(offset) or Try(0, 0), Delivery(topic, partition, group, offset)
            self._tally.judge("queue-attempts", new != old)
            if new.attempts < old.attempts:
                self._violate("queue-attempts", f"{message}: {old.attempts} attempts have become {new.attempts}")
            elif new.attempts == old.attempts and new.not_before_ms < old.not_before_ms and not new.suspect:
                self._violate("queue-backoff", f"{message}: {old} has become {new}")
            elif new.attempts > old.attempts and not new.suspect:
                self._unrecorded[message] -= 1
                if self._unrecorded[message] < 0:
                    self._violate("queue-attempts", f"{message}: {new} counts a failure a second time")

    def delivered(self, message: Delivery, attempt: int, settled: Settled) -> None:
        """Check that a worker does not receive a message during the backoff that was requested for it."""
        tried, backoff = settled.tries.get(message.offset), self._backoffs.get((message, attempt - 1))
        if tried is None or tried.suspect or tried.attempts + 1 != attempt or backoff is None:
            return
        if self._time.too_early("queue-backoff", backoff, self._time.now):
            early_s = backoff.due - self._time.now
            self._violate("queue-backoff", f"{message} was delivered {early_s:.3f} s before its retry")
