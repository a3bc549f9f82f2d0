"""The transactions in one Paxos group: which are open, in which partitions, and which producers are fenced.

Data is appended immediately, with the transactional bit, and a control batch in each partition ends it (KIP-98). Until
then the partition's last stable offset stays at the transaction's first batch. A checkpoint is staged when the
transaction is opened here. That locks its cursor, or makes the offset pending (``cursors``), so the commit cannot fail.

A producer's **fence** is its newest epoch and transaction number. An open request that arrives after its transaction
has ended is refused, which closes the gap described in KIP-890. An epoch below the fence belongs to a zombie.

Invariant: a fence never decreases, a producer has at most one open transaction here, and an outcome never changes.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from corgi.base import levels
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.levels import Level
from corgi.core.state.atomic.partition_transactions import PartitionTransactions
from corgi.core.state.consumers.cursors import Cursor, CursorKey, Cursors
from corgi.core.state.partitions.index import PartitionLog

OPEN_MAX = 10_000  # open transactions per Paxos group
PARTITIONS_MAX = 10_000  # per transaction and Paxos group; one command appends the markers to all of them
LEVEL_8_PARTITIONS_MAX = 1_000
NOTHING_YET = Offset(-1)

Partition = tuple[TopicId, int]

# The closed fences share these, which saves 40 % of their memory.
_NO_PARTS: dict[Partition, Offset] = {}
_NO_CURSORS: dict[CursorKey, Cursor] = {}


class Fence:
    """A producer's newest transaction here. ``parts`` has its first offset in each partition, or -1.

    A fence that is not open never changes, so snapshots share it.
    """

    __slots__ = ("epoch", "log_time_ms", "number", "open", "parts", "staged")

    def __init__(self, epoch: int, number: int, log_time_ms: int, *, is_open: bool) -> None:
        self.epoch = epoch
        self.number = number
        self.log_time_ms = log_time_ms
        self.open = is_open
        self.parts: dict[Partition, Offset] = {} if is_open else _NO_PARTS
        self.staged: dict[CursorKey, Cursor] = {} if is_open else _NO_CURSORS

    @property
    def whole(self) -> bool:
        """Whether the transaction has a batch in each of its partitions."""
        return all(first >= 0 for first in self.parts.values())


class Transactions:
    """All transactions of one Paxos group."""

    __slots__ = ("fences", "running")

    def __init__(self) -> None:
        self.fences: dict[int, Fence] = {}  # by producer id
        self.running: dict[int, Fence] = {}  # the fences whose transaction is open

    # -- rules ----------------------------------------------------------------------------------------------------

    def check_open(self, producer_id: int, epoch: int, number: int, parts: int, level: Level) -> None:
        """Raise CorgiError unless this transaction may be opened here, or extended by ``parts`` partitions."""
        fence = self.fences.get(producer_id)
        if fence is not None:
            if epoch < fence.epoch:
                raise CorgiError("transaction-fenced", f"epoch {epoch} of producer {producer_id} is fenced")
            if number < fence.number or (number == fence.number and not fence.open):
                raise CorgiError("transaction-ended", f"transaction {number} of producer {producer_id} has ended")
            if fence.open and number > fence.number:
                raise CorgiError("transaction-in-progress", f"transaction {fence.number} has not ended here yet")
            if number == fence.number:
                parts += len(fence.parts)
        limit = PARTITIONS_MAX if level >= levels.WIDE_TRANSACTIONS else LEVEL_8_PARTITIONS_MAX
        if parts > limit:
            raise CorgiError("invalid-argument", f"a transaction has at most {limit} partitions in one Paxos group")
        if (fence is None or not fence.open) and len(self.running) >= OPEN_MAX:
            raise CorgiError("overloaded", f"{OPEN_MAX} transactions are open in this Paxos group")

    def open(
        self,
        producer_id: int,
        epoch: int,
        number: int,
        partitions: Iterable[Partition],
        staged: Iterable[tuple[CursorKey, Cursor]],
        cursors: Cursors,
        log_time_ms: int,
    ) -> None:
        """Open or extend a transaction. ``check_open`` must have passed."""
        fence = self.fences.get(producer_id)
        if fence is None or not fence.open:
            fence = Fence(epoch, number, log_time_ms, is_open=True)
            self.fences[producer_id] = self.running[producer_id] = fence
        fence.epoch = epoch
        for partition in partitions:
            fence.parts.setdefault(partition, NOTHING_YET)
        for key, cursor in staged:
            fence.staged[key] = cursor
            cursors.hold(key, producer_id, cursor)

    def drop_pending(self, key: CursorKey, cursors: Cursors) -> dict[int, Cursor]:
        """Remove the pending offsets of a deleted cursor from their transactions, and return them by producer."""
        dropped = {}
        for producer_id in cursors.pending_producers(key):
            dropped[producer_id] = self.running[producer_id].staged.pop(key)
            cursors.release(key, producer_id)
        return dropped

    def restore_pending(self, key: CursorKey, dropped: Mapping[int, Cursor], cursors: Cursors) -> None:
        """Undo ``drop_pending``."""
        for producer_id, cursor in dropped.items():
            self.running[producer_id].staged[key] = cursor
            cursors.hold(key, producer_id, cursor)

    def admits(self, producer_id: int, epoch: int, log: PartitionLog) -> str:
        """Return "" if a transactional batch may be appended, or else the error code."""
        fence = self.fences.get(producer_id)
        if fence is None:
            return "transaction-ended"
        if epoch < fence.epoch:
            return "transaction-fenced"
        if not fence.open or epoch > fence.epoch or (log.topic, log.partition) not in fence.parts:
            return "transaction-ended"
        return ""

    def appended(self, producer_id: int, log: PartitionLog, base_offset: Offset) -> None:
        """Record that a transactional batch is appended at ``base_offset``."""
        parts = self.fences[producer_id].parts
        if parts[log.topic, log.partition] < 0:
            parts[log.topic, log.partition] = base_offset
            if log.transactions is None:
                log.transactions = PartitionTransactions()
            log.transactions.open[producer_id] = base_offset

    def check_incomplete(self, producer_id: int, epoch: int, number: int) -> None:
        """Raise "transaction-ended" if the transaction cannot be aborted as incomplete.

        That is the case if all its batches for this Paxos group are stored, or if it has already committed.
        """
        fence = self.fences.get(producer_id)
        if fence is None or fence.number < number:
            return
        if fence.number > number or (fence.epoch == epoch and (fence.whole or not fence.open)):
            raise CorgiError("transaction-ended", f"transaction {number} of producer {producer_id} is complete here")

    def check_end(self, producer_id: int, epoch: int, number: int) -> Fence | None:
        """Return the open transaction that a marker ends, or None if there is nothing to end.

        Raises "transaction-in-progress" for the marker of a later transaction, which cannot have been opened here.
        """
        fence = self.fences.get(producer_id)
        if fence is None or not fence.open or number < fence.number or epoch < fence.epoch:
            return None
        if number > fence.number:
            raise CorgiError("transaction-in-progress", f"transaction {fence.number} has not ended here yet")
        return fence

    def end(self, producer_id: int, epoch: int, number: int, log_time_ms: int) -> None:
        """Record that this transaction and all older ones of the producer have ended in this Paxos group."""
        fence = self.fences.get(producer_id)
        if fence is None:
            self.fences[producer_id] = Fence(epoch, number, log_time_ms, is_open=False)
            return
        if (epoch, number) < (fence.epoch, fence.number):
            return
        self.running.pop(producer_id, None)
        self.fences[producer_id] = Fence(max(epoch, fence.epoch), max(number, fence.number), log_time_ms, is_open=False)

    def unfinished(self) -> set[Partition]:
        """Return the partitions whose messages or committed offsets an open transaction may still change."""
        written = {part for fence in self.running.values() for part, first in fence.parts.items() if first >= 0}
        return written | {(key.topic, key.partition) for fence in self.running.values() for key in fence.staged}

    def close(self, partitions: Collection[Partition]) -> None:
        """Remove closed partitions from the open transactions."""
        for fence in self.running.values():
            for partition in [partition for partition in fence.parts if partition in partitions]:
                del fence.parts[partition]
            for key in [key for key in fence.staged if (key.topic, key.partition) in partitions]:
                del fence.staged[key]

    def expire(self, below: int, idle_since_ms: int) -> None:
        """Forget the fences of idle producers with ids under ``below``, as the partitions do."""
        for producer_id in [
            producer_id
            for producer_id, fence in self.fences.items()
            if producer_id < below and not fence.open and fence.log_time_ms < idle_since_ms
        ]:
            del self.fences[producer_id]

    def set_time_back(self, log_time_ms: int) -> None:
        for producer_id, fence in self.fences.items():
            if fence.open:
                fence.log_time_ms = min(fence.log_time_ms, log_time_ms)
            elif fence.log_time_ms > log_time_ms:
                self.fences[producer_id] = Fence(fence.epoch, fence.number, log_time_ms, is_open=False)

    def attach(self, partitions: Mapping[Partition, PartitionLog], cursors: Cursors) -> None:
        """Register the open transactions with partitions and cursors that were restored from a snapshot."""
        begun = [
            (first, producer_id, partition)
            for producer_id, fence in self.running.items()
            for partition, first in fence.parts.items()
            if first >= 0
        ]
        for first, producer_id, partition in sorted(begun):
            log = partitions[partition]
            if log.transactions is None:
                log.transactions = PartitionTransactions()
            log.transactions.open[producer_id] = first
        for producer_id, fence in self.running.items():
            # Snapshots of release 0.1.0 may have staged checkpoints for closed partitions.
            fence.staged = {key: to for key, to in fence.staged.items() if (key.topic, key.partition) in partitions}
            for key, cursor in fence.staged.items():
                cursors.hold(key, producer_id, cursor)

    # -- snapshots ------------------------------------------------------------------------------------------------

    def stored(self) -> Iterator[StoredFence]:
        """Return the fences as they are now. Only the open ones are converted at once."""
        running = {producer_id: _stored(producer_id, fence) for producer_id, fence in self.running.items()}
        fences = self.fences.copy().items()
        return (running.get(producer_id) or _stored(producer_id, fence) for producer_id, fence in fences)

    def restore(self, stored: StoredFence) -> None:
        fence = Fence(stored.epoch, stored.number, stored.log_time_ms, is_open=stored.open)
        self.fences[stored.producer_id] = fence
        if stored.open:
            fence.parts = {(topic, partition): first for topic, partition, first in stored.parts}
            fence.staged = dict(stored.staged)
            self.running[stored.producer_id] = fence


class StoredFence(NamedTuple):
    """A fence as stored in a snapshot."""

    producer_id: int
    epoch: int
    number: int
    log_time_ms: int
    open: bool
    parts: Sequence[tuple[TopicId, int, Offset]]
    staged: Sequence[tuple[CursorKey, Cursor]]


def _stored(producer_id: int, fence: Fence) -> StoredFence:
    parts = tuple([(topic, partition, first) for (topic, partition), first in fence.parts.items()])
    staged = tuple(fence.staged.items())
    return StoredFence(producer_id, fence.epoch, fence.number, fence.log_time_ms, fence.open, parts, staged)
