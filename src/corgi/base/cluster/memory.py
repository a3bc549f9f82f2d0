"""A reading of a node's memory, and the names of its uses. The runtime, the broker and the status report share them."""

from typing import NamedTuple

USE_PREFIX = "memory_use_"  # of the counters in a node's status
OTHER = "other"
USES = {
    "partition_indexes": "partition indexes",
    "slot_tables": "slot tables",
    "value_caches": "caches of values",
    "key_indexes": "key indexes",
    "dispatchers": "queues of consumer groups",
    "trace_indexes": "trace indexes",
    "settlements": "retry tables and settled ranges",
    "timers": "timers",
    "dedup_ids": "deduplication IDs",
    "producers": "producers",
    "producer_names": "names of producers",
    "aborted_transactions": "aborted transactions",
    OTHER: "other",
}


class MemoryReading(NamedTuple):
    """The memory of a node at one moment, without the page cache.

    Attributes:
        resident_bytes: The resident memory of the node's process.
        used_bytes: The memory that counts against the limit, including that of other processes that share the limit.
        limit_bytes: The limit that is nearest to being reached.
    """

    resident_bytes: int
    used_bytes: int
    limit_bytes: int

    @property
    def free_bytes(self) -> int:
        return self.limit_bytes - self.used_bytes
