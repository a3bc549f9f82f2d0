"""The queue of commands for one Paxos group, in which small messages may overtake large ones.

Commands leave in their order. But while flow control holds back large commands, a small message for another partition
does not wait behind them. Order is kept within a partition, and for commands that may depend on earlier ones: guards,
records, markers and barriers. Messages may overtake barriers and background work.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from math import inf

from corgi.base.cluster.command import Buffer, CommandKind, is_atomic, iter_data, peek_command

PartitionKey = tuple[int, int]  # topic and partition

# These change nothing, or only old messages. They are planned while appends continue, so no append depends on them.
_INDEPENDENT = frozenset({
    CommandKind.BARRIER, CommandKind.TICK, CommandKind.LOG_START, CommandKind.COMPACTED, CommandKind.CHUNKED,
    CommandKind.OFFLOADED, CommandKind.TRIM_SETTLED, CommandKind.RECLAIM,
})  # fmt: skip


class CommandQueue[T]:
    """``encoded`` returns the encoded command of an item."""

    __slots__ = ("_appends", "_blockers", "_encoded", "_new", "_partitions", "_passed", "waiting")

    def __init__(self, encoded: Callable[[T], Buffer], items: Iterable[T] = ()) -> None:
        self._encoded = encoded
        self._passed: deque[T] = deque()  # commands that were too large for ``take``, and those that must follow them
        self._new = deque(items)  # all later commands
        self._partitions: deque[set[PartitionKey] | None] = deque()  # per item of _passed; None: a blocker
        self._appends: Counter[PartitionKey] = Counter()  # items of _passed that append to each partition
        self._blockers = 0  # items of _passed that nothing may overtake
        self.waiting = len(self._new)  # the queue's length; read for every group in every iteration

    def __iter__(self) -> Iterator[T]:
        yield from self._passed
        yield from self._new

    def put(self, item: T) -> None:
        """Append an item."""
        self.waiting += 1
        self._new.append(item)

    def take(self, bytes_max: int, count_max: int, size_max: float = inf) -> list[T]:
        """Remove and return the items for one value; the first may exceed ``bytes_max``.

        Commands above ``size_max`` stay, and so do those that may not overtake them.
        """
        passed, new = self._passed, self._new
        taken: list[T] = []
        size = 0
        while len(taken) < count_max:
            queue = passed if passed and len(self._encoded(passed[0])) <= size_max else new
            if not queue or (queue is new and self._blockers):
                break
            encoded = self._encoded(queue[0])
            if queue is new and (passed or len(encoded) > size_max) and self._is_passed_over(encoded, size_max):
                continue
            size += len(encoded)
            if taken and size > bytes_max:
                break
            taken.append(queue.popleft())
            if queue is passed:
                self._unblock(self._partitions.popleft())
        self.waiting -= len(taken)
        return taken

    def _is_passed_over(self, encoded: Buffer, size_max: float) -> bool:
        """Move the first new command to ``_passed``, unless it may overtake those. Return whether it was moved."""
        partitions = _partitions(encoded)
        if len(encoded) <= size_max and partitions and self._appends.keys().isdisjoint(partitions):
            return False
        self._passed.append(self._new.popleft())
        self._partitions.append(partitions)
        if partitions is None:
            self._blockers += 1
        else:
            self._appends.update(partitions)
        return True

    def _unblock(self, partitions: set[PartitionKey] | None) -> None:
        """Account for an item that has left ``_passed``."""
        if partitions is None:
            self._blockers -= 1
            return
        for partition_key in partitions:
            self._appends[partition_key] -= 1
            if not self._appends[partition_key]:
                del self._appends[partition_key]


def _partitions(encoded: Buffer) -> set[PartitionKey] | None:
    """Return the partitions that a command appends to, or None if later appends may depend on it."""
    kind = peek_command(encoded)[0]
    if kind in _INDEPENDENT:
        return set()
    if kind != CommandKind.DATA or is_atomic(encoded):
        return None
    return {(topic, partition) for topic, partition, _ in iter_data(encoded)}
