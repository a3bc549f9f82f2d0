"""What a dispatcher needs to know about a partition: which queue each message belongs to."""

from collections.abc import Sequence
from typing import Protocol

from corgi.base.ids import Offset
from corgi.broker.key_index.names import KEYLESS
from corgi.core.state.partitions.index import PartitionLog


class Source(Protocol):
    """A queue's name is a positive number. ``KeyIndex`` is the source for queue topics, and describes the methods."""

    log: PartitionLog
    wanted: Offset
    priorities: int

    def hashes_of(self, keys: Sequence[bytes]) -> list[int]: ...

    def covered_to(self, offset: int) -> Offset: ...

    def find(self, key_hash: int, first: int, end: int, limit: int) -> tuple[list[int], Offset]: ...

    def between(self, first: int, end: int) -> tuple[list[int], list[int]]: ...

    def hash_at(self, offset: int) -> int | None: ...


class Unkeyed:
    """The source for a share group on a plain topic, whose messages are all treated as keyless."""

    def __init__(self, log: PartitionLog) -> None:
        self.log = log
        self.wanted = log.end
        self.priorities = 1

    def hashes_of(self, keys: Sequence[bytes]) -> list[int]:
        return []

    def covered_to(self, offset: int) -> Offset:
        return Offset(max(offset, self.log.end))

    def find(self, key_hash: int, first: int, end: int, limit: int) -> tuple[list[int], Offset]:
        stop = max(first, min(first + limit, end))
        return list(range(first, stop)), Offset(stop)

    def between(self, first: int, end: int) -> tuple[list[int], list[int]]:
        return list(range(first, end)), [KEYLESS] * (end - first)

    def hash_at(self, offset: int) -> int | None:
        return KEYLESS
