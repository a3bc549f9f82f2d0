"""Commands that wait for their way into one group, in order, but for large ones: small messages pass those.

A large command makes a value of its own, and may have to wait until others like it are written. Whoever comes behind
with a small message for another partition does not wait for that. Within a partition nothing passes anything, nor does
what may depend on commands before it: guards, records, markers, barriers.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Generic, TypeVar

from corgi.base.command import Buffer, CommandKind, is_atomic, iter_data, peek_command

T = TypeVar("T")
PartitionKey = tuple[int, int]  # topic and partition


class CommandQueue(Generic[T]):
    """``encoded`` tells the bytes of an item: one encoded command. One of more than ``large_bytes`` is large."""

    __slots__ = ("_barriers", "_encoded", "_held", "_large", "_partitions", "_small", "large_bytes", "waiting")

    def __init__(self, encoded: Callable[[T], Buffer], large_bytes: int, items: Iterable[T] = ()) -> None:
        self.large_bytes = large_bytes
        self.waiting = 0  # how many there are; read in each turn for each group
        self._encoded = encoded
        self._small: deque[T] = deque()
        self._large: deque[T] = deque()  # the first large one, and all that may not pass it
        self._partitions: deque[set[PartitionKey] | None] = (
            deque()
        )  # the partitions of each of those; None: nobody may pass it
        self._held: Counter[PartitionKey] = Counter()  # how many of those append to a partition, …
        self._barriers = 0  # … and how many nobody may pass
        for item in items:
            self.put(item)

    def __iter__(self) -> Iterator[T]:
        yield from self._small
        yield from self._large

    def put(self, item: T) -> None:
        """The last in line."""
        self.waiting += 1
        encoded = self._encoded(item)
        small = len(encoded) <= self.large_bytes
        if small and not self._large:
            self._small.append(item)
            return
        partitions = _partitions(encoded)
        if small and partitions is not None and not self._barriers and self._held.keys().isdisjoint(partitions):
            self._small.append(item)
            return
        self._large.append(item)
        self._partitions.append(partitions)
        if partitions is None:
            self._barriers += 1
        else:
            self._held.update(partitions)

    def take(self, bytes_max: int, count_max: int, *, large: bool) -> list[T]:
        """The next ones for one value, at least one if there is any; ``large``: also large ones, and those behind."""
        queue = self._small or self._large
        taken: list[T] = []
        size = 0
        while queue and len(taken) < count_max:
            length = len(self._encoded(queue[0]))
            size += length
            if (taken and size > bytes_max) or (length > self.large_bytes and not large):
                break
            taken.append(queue.popleft())
            if queue is self._large:
                self._unblock(self._partitions.popleft())
        self.waiting -= len(taken)
        return taken

    def _unblock(self, partitions: set[PartitionKey] | None) -> None:
        """One of those that others may not pass has left."""
        if partitions is None:
            self._barriers -= 1
            return
        for partition_key in partitions:
            self._held[partition_key] -= 1
            if not self._held[partition_key]:
                del self._held[partition_key]


def _partitions(encoded: Buffer) -> set[PartitionKey] | None:
    """The partitions to which an encoded command appends and does nothing else; None: it does something else."""
    if peek_command(encoded)[0] != CommandKind.DATA or is_atomic(encoded):
        return None
    return {(topic, partition) for topic, partition, _ in iter_data(encoded)}
