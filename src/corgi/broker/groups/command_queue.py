"""The queue of commands for one Paxos group, in which small messages may overtake large ones.

A large command becomes a value of its own, and may have to wait until other large values are written. A small message
for another partition does not wait behind it. Order is kept within a partition, and for commands that may depend on
earlier ones: guards, records, markers and barriers.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Generic, TypeVar

from corgi.base.command import Buffer, CommandKind, is_atomic, iter_data, peek_command

T = TypeVar("T")
PartitionKey = tuple[int, int]  # topic and partition


class CommandQueue(Generic[T]):
    """``encoded`` returns the encoded command of an item. A command above ``large_bytes`` is large."""

    __slots__ = ("_barriers", "_encoded", "_large", "_large_appends", "_partitions", "_small", "large_bytes", "waiting")

    def __init__(self, encoded: Callable[[T], Buffer], large_bytes: int, items: Iterable[T] = ()) -> None:
        self.large_bytes = large_bytes
        self.waiting = 0  # the queue's length; read for every group in every iteration
        self._encoded = encoded
        self._small: deque[T] = deque()
        self._large: deque[T] = deque()  # the first large command, and all that may not overtake it
        self._partitions: deque[set[PartitionKey] | None] = deque()  # per item of _large; None: a barrier
        self._large_appends: Counter[PartitionKey] = Counter()  # items of _large that append to each partition
        self._barriers = 0  # items of _large that nothing may overtake
        for item in items:
            self.put(item)

    def __iter__(self) -> Iterator[T]:
        yield from self._small
        yield from self._large

    def put(self, item: T) -> None:
        """Append an item."""
        self.waiting += 1
        encoded = self._encoded(item)
        small = len(encoded) <= self.large_bytes
        if small and not self._large:
            self._small.append(item)
            return
        partitions = _partitions(encoded)
        if (
            small
            and partitions is not None
            and not self._barriers
            and self._large_appends.keys().isdisjoint(partitions)
        ):
            self._small.append(item)
            return
        self._large.append(item)
        self._partitions.append(partitions)
        if partitions is None:
            self._barriers += 1
        else:
            self._large_appends.update(partitions)

    def take(self, bytes_max: int, count_max: int, *, large: bool) -> list[T]:
        """Remove and return the items for one value; the first may exceed ``bytes_max``.

        Unless ``large`` is set, stop before the first large command.
        """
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
        """Account for an item that has left ``_large``."""
        if partitions is None:
            self._barriers -= 1
            return
        for partition_key in partitions:
            self._large_appends[partition_key] -= 1
            if not self._large_appends[partition_key]:
                del self._large_appends[partition_key]


def _partitions(encoded: Buffer) -> set[PartitionKey] | None:
    """Return the partitions that a command appends to, or None if it does anything besides appending."""
    if peek_command(encoded)[0] != CommandKind.DATA or is_atomic(encoded):
        return None
    return {(topic, partition) for topic, partition, _ in iter_data(encoded)}
