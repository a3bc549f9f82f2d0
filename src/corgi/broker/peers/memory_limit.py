"""Memory admission control: requests that would grow a node are refused before it reaches its limit.

The runtime reports readings. A node is *low* with less than two reserves free, and *full* with less than one.
Heartbeats and gossip report a full node to its peers. Every replica stores the same data, so a request is refused if
any connected replica of its Paxos group is full. Only client requests are refused, before anything is proposed.
Replication and background work continue, and safety does not depend on this module.

Python often keeps freed memory for its next objects, so the resident size alone could prolong a refusal forever:

1. A node becomes full, and an operator deletes a topic.
2. The estimate by use falls, but the resident size does not.
3. The difference counts as free, because new data reuses that memory first.
4. If it cannot be reused after all, the resident size grows again, and the node is full at FLOOR_RESERVES.

A burst can pass that floor before the refusal takes effect. The floor is then just below the least free memory of that
refusal, and stays there until the node is no longer low.
"""

from collections.abc import Callable, Iterable, Mapping
from math import inf

from corgi.base.cluster.memory import OTHER, USE_PREFIX, MemoryReading
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.base.limits import MIB
from corgi.broker.peers.failure_detector import FailureDetector

RESERVE_SHARE = 0.1  # of the limit
RESERVE_BYTES_MAX = 512 * MIB
LOW_RESERVES = 2.0
FULL_RESERVES = 1.0
LEAVING_RESERVES = 0.25  # needed in addition to leave a state, so that it does not change with every reading
FLOOR_RESERVES = 0.5  # below this, a node is full however much memory it could reuse
JITTER_RESERVES = 0.1  # by which the resident size may grow although freed memory is reused


class MemoryLimit:
    """The memory state of this node. ``note`` receives the name, Paxos group and detail of an event for the log.

    Attributes:
        reading: The latest reading, or None if the runtime reports none.
        full_nodes: The nodes that were last known to be full, including this one.
    """

    def __init__(self, detector: FailureDetector, note: Callable[[str, GroupId, str], None]) -> None:
        self._detector = detector
        self._note = note
        self.reading: MemoryReading | None = None
        self.full_nodes = detector.memory_full
        self.low = False
        self._estimates: Mapping[str, int] = {}
        self._estimated_when_full = 0  # the highest estimate during the latest refusal
        self._resident_when_full = 0  # at the start of that refusal
        self._floor_bytes = inf  # if a burst has lowered it
        self._has_resumed = False  # a refusal has ended, but the node is still low

    @property
    def full(self) -> bool:
        """Whether this node causes growing requests to be refused."""
        return self._detector.me in self.full_nodes

    def update(self, reading: MemoryReading, estimates: Mapping[str, int]) -> None:
        """Take a new reading, and the latest estimate of the bytes of each use."""
        self.reading, self._estimates = reading, estimates
        before = self._state()
        estimated = sum(estimates.values())
        reserve = min(RESERVE_SHARE * reading.limit_bytes, RESERVE_BYTES_MAX)
        self.low = reading.free_bytes < (LOW_RESERVES + (LEAVING_RESERVES if self.low else 0)) * reserve
        usable = reading.free_bytes + self._reusable_bytes(reading, estimated)
        needed = (FULL_RESERVES + (LEAVING_RESERVES if self.full else 0)) * reserve
        if usable >= needed and reading.free_bytes >= min(FLOOR_RESERVES * reserve, self._floor_bytes):
            self._has_resumed |= self.full
            self.full_nodes.discard(self._detector.me)
        elif self.full:
            self._estimated_when_full = max(self._estimated_when_full, estimated)
        else:
            self.full_nodes.add(self._detector.me)
            self._estimated_when_full, self._resident_when_full = estimated, reading.resident_bytes
        if self.full and not self._has_resumed:
            self._floor_bytes = min(self._floor_bytes, reading.free_bytes - JITTER_RESERVES * reserve)
        if not self.low:
            self._estimated_when_full, self._floor_bytes, self._has_resumed = 0, inf, False
        if self._state() != before:
            self._note(self._state(), GroupId(0), f"{reading.used_bytes} of {reading.limit_bytes} bytes are in use")

    def check(self, replicas: Iterable[NodeId] | None = None) -> None:
        """Raise CorgiError "overloaded" if one of these nodes is full and reachable. None stands for all nodes."""
        detector = self._detector
        for node in sorted(self.full_nodes if replicas is None else self.full_nodes.intersection(replicas)):
            if node == detector.me or detector.linked(node):
                # The remedy is part of the message, because hints do not travel on the wire.
                remedy = "delete data, shorten retention or raise the limit; see corgi status"
                raise CorgiError("overloaded", f"node {node} is near its memory limit and takes no new data: {remedy}")

    def gauges(self) -> dict[str, float]:
        """Return the reading and the state, or nothing without a reading."""
        if self.reading is None:
            return {}
        return {
            "memory_resident_bytes": self.reading.resident_bytes,
            "memory_used_bytes": self.reading.used_bytes,
            "memory_limit_bytes": self.reading.limit_bytes,
            "memory_low": float(self.low),
            "memory_full": float(self.full),
        }

    def uses(self) -> dict[str, int]:
        """Return the estimated bytes of each use. The rest of the resident memory is "other"."""
        if self.reading is None:
            return {}
        return {**self._estimates, OTHER: max(self.reading.resident_bytes - sum(self._estimates.values()), 0)}

    def counters(self) -> dict[str, float]:
        """Return the gauges and the uses, as the node's status names them."""
        return self.gauges() | {USE_PREFIX + use: size for use, size in self.uses().items()}

    def _reusable_bytes(self, reading: MemoryReading, estimated: int) -> int:
        """Return the memory that was freed since the latest refusal, and that the process has kept."""
        freed = self._estimated_when_full - estimated
        returned = max(self._resident_when_full - reading.resident_bytes, 0)
        return max(freed - returned, 0)

    def _state(self) -> str:
        return "memory-full" if self.full else "memory-low" if self.low else "memory-sufficient"
