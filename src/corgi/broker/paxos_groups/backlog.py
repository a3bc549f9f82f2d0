"""Backpressure on publishers: how many bytes may wait for one Paxos group on this node.

Under overload, a queue that takes everything only makes each message late. Its publisher then gives up and sends it
again, while the first copy still uses the link. So once a group has been slow for two measurements, it accepts only
what it can store in a fraction of a second. The rest is refused before it costs anything.

A topic that publishes little is not the cause, and is still accepted.

An outage starts no refusals, because nothing is measured while nothing completes.
"""

from collections import Counter
from math import inf

from corgi.base.ids import TopicId
from corgi.base.limits import PENDING_BYTES_MAX
from corgi.broker.paxos_groups.proposals import Proposals
from corgi.core.paxos.window import GROWTH, Window

DELAY_S = 1.0  # from the submission of a command to its outcome. Half of it is for the queue
LATE_COUNT = 2
LIMITED_S = 5.0  # the limit applies for this long after the last late measurement or refusal
OFFERED_S = 1.0
LIGHT_SHARE = 32  # a topic is light if it offers less than this share of a full value in one or two OFFERED_S
TOPICS_MAX = 10_000


class Backlog:
    """``limited_until`` is 0 while everything is accepted."""

    def __init__(self, proposals: Proposals) -> None:
        self._proposals = proposals
        self._light_bytes = proposals.large_bytes // LIGHT_SHARE
        self._followed = (0, inf)  # the counter of a command, and about when it was submitted
        self.window = Window(PENDING_BYTES_MAX, 2 * self._light_bytes, DELAY_S)
        self.limited_until = 0.0
        self._checked_at = -inf
        self._admitted = (0, 0)  # a value of ``submitted_bytes``, and the bytes admitted but not submitted since
        self._offered: Counter[TopicId] = Counter()  # since ``_offered_at``
        self._offered_before: Counter[TopicId] = Counter()
        self._offered_at = -inf
        self._exempt_bytes = 0  # accepted beyond the limit since ``_offered_at``

    @property
    def waiting_max(self) -> float:
        """The bytes that may wait to be proposed, here or at the leader."""
        return self.window.limit // 2 if self.limited_until else inf

    @property
    def waiting_since(self) -> float:
        """When some command that still has no outcome was submitted, or infinity."""
        counter, since = self._followed
        return since if self._proposals.is_pending(counter) else inf

    def check(self, now: float) -> None:
        """Measure how fast commands get their outcomes. Call it with each heartbeat while any is pending."""
        proposals, window = self._proposals, self.window
        if not proposals.is_pending(self._followed[0]):
            self._followed = (proposals.last_counter, now)
        self._admitted = (0, 0)
        completed = proposals.submitted_bytes - proposals.pending_bytes
        was_idle = completed >= window.sent
        has_progress = completed > window.completed
        window.sent = proposals.submitted_bytes
        window.completed = completed
        if was_idle and now > self._checked_at + DELAY_S / GROWTH:  # no check ran while nothing was pending
            window.begin(now)
        elif has_progress or was_idle:
            window.measure(now)
        self._checked_at = now
        if window.late_count >= LATE_COUNT:
            window.late_count = 0
            self.limited_until = now + LIMITED_S
        elif now >= self.limited_until:
            self.limited_until = 0.0

    def admits(self, topic: TopicId, size: int, now: float) -> bool:
        """Return whether a batch is accepted."""
        if now >= self.limited_until:
            self.limited_until = 0.0
            return True
        offered = self._count_offer(topic, size, now)
        proposals = self._proposals
        submitted_bytes, unsubmitted = self._admitted
        if submitted_bytes != proposals.submitted_bytes:
            unsubmitted = 0
        if proposals.pending_bytes - proposals.bytes_given + unsubmitted < self.waiting_max:
            self._admitted = (proposals.submitted_bytes, unsubmitted + size)
            return True
        self.limited_until = now + LIMITED_S
        if offered > self._light_bytes or self._exempt_bytes >= self.window.limit:
            return False
        self._exempt_bytes += size
        return True

    def _count_offer(self, topic: TopicId, size: int, now: float) -> int:
        """Return what the topic has offered in the last one or two periods, with this batch."""
        if now >= self._offered_at + OFFERED_S or len(self._offered) >= TOPICS_MAX:
            is_recent = now < self._offered_at + 2 * OFFERED_S
            self._offered_before = self._offered if is_recent else Counter()
            self._offered = Counter()
            self._offered_at = now
            self._exempt_bytes = 0
            self._admitted = (0, 0)  # a later check may have refused those batches
        self._offered[topic] += size
        return self._offered[topic] + self._offered_before[topic]
