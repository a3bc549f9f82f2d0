"""Unique producer ids, generated without coordination.

    milliseconds since 2020 (41 bits) | node (16 bits) | counter (6 bits): a positive 64-bit number until 2089

Ids grow with time, so "every producer below this id has expired" can describe the old ones. The time is the maximum of
the wall clock, this node's last id and the log times of the groups. So a wall clock that was set back, even across a
restart, does not reuse an id that has stored anything. A clock beyond 2089 is wrong, and ids then wrap around instead
of running out.

While the wall clock is behind, log times do not advance, and every restart would begin at the same time. So each start
adds its own offset, derived from the boot counter.
"""

from collections.abc import Iterable
from zlib import crc32

from corgi.base.errors import check
from corgi.base.ids import NodeId

EPOCH_MS = 1_577_836_800_000  # 2020-01-01
NODE_BITS = 16
COUNTER_BITS = 6
IDS_PER_MS = 1 << COUNTER_BITS
SPAN_MS = 1 << 41
LIVES_MS = 1 << 20  # 17 minutes: the range of that offset; producers expire after days


class ProducerIds:
    """Generates the ids of one node."""

    __slots__ = ("_ahead_ms", "_counter", "_last_ms", "_node")

    def __init__(self, node: NodeId, boot: int = 0) -> None:
        """``boot`` must be different for each start."""
        check(0 <= node < 1 << NODE_BITS, "a node id has 16 bits")
        self._node = node
        self._ahead_ms = crc32(boot.to_bytes(8, "big")) % LIVES_MS
        self._last_ms = 0
        self._counter = 0

    def skip_to(self, time_ms: int) -> None:
        """Issue no id with an earlier time."""
        self._last_ms = max(self._last_ms, time_ms)

    def next(self, wall_ms: int, log_times_ms: Iterable[int]) -> int | None:
        """Return an id, or None if this millisecond's ids are used up; retry in the next."""
        now_ms = max(wall_ms, EPOCH_MS + 1)
        logged_ms = max(log_times_ms, default=0)
        behind = logged_ms >= now_ms
        if behind:
            now_ms = logged_ms + 1 + self._ahead_ms
        if now_ms > self._last_ms:
            self._last_ms = now_ms
            self._counter = 0
        elif self._counter >= IDS_PER_MS:
            if now_ms == self._last_ms and not behind:
                return None
            self._last_ms += 1  # the wall clock is behind the ids already issued, so count on without it
            self._counter = 0
        number = ((self._last_ms - EPOCH_MS) % SPAN_MS << NODE_BITS | self._node) << COUNTER_BITS | self._counter
        self._counter += 1
        return number
