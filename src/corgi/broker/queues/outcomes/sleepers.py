"""The sleeping batches of one topic, and which of them have jobs that have ended."""

from collections.abc import Iterator
from math import inf
from typing import NamedTuple

from corgi.base.jobs.awaited_jobs import Awaited, Block

PROGRESS_S = 1.0  # the shortest sleep of a batch that still has unfinished jobs

BatchPosition = tuple[int, int]  # the partition and the offset in ``TOPIC.batches``


class Sleeper(NamedTuple):
    """A postponed batch. ``due_at`` is the earliest time to wake it, and ``saved_ms`` the time of its record."""

    awaited: Awaited
    since: float
    due_at: float
    saved_ms: float


class Sleepers:
    """Compares the jobs that batches wait for with the jobs that have ended.

    Attributes:
        blocks: By partition and number, the blocks with awaited jobs, and the batches that wait for them.
        due: The batches whose jobs have all ended, or that must save their outcomes again.
        advanced: The batches of which only some jobs have ended, or whose jobs are unknown. The oldest come first.
    """

    def __init__(self) -> None:
        self.blocks: dict[int, dict[int, dict[BatchPosition, None]]] = {}
        self.due: dict[BatchPosition, Sleeper] = {}
        self.advanced: dict[BatchPosition, Sleeper] = {}
        self._sleepers: dict[BatchPosition, Sleeper] = {}
        self._ended: dict[Block, int] = {}
        self._changed: dict[BatchPosition, None] = {}
        self._oldest_ms = inf  # no batch outside ``due`` was saved earlier

    def add(self, batch: BatchPosition, sleeper: Sleeper) -> None:
        self.remove(batch)
        self._sleepers[batch] = sleeper
        self._changed[batch] = None
        self._oldest_ms = min(self._oldest_ms, sleeper.saved_ms)
        for partition, number in sleeper.awaited:
            self.blocks.setdefault(partition, {}).setdefault(number, {})[batch] = None

    def remove(self, batch: BatchPosition) -> None:
        sleeper = self._sleepers.pop(batch, None)
        if sleeper is None:
            return
        for table in (self.due, self.advanced, self._changed):
            table.pop(batch, None)
        for partition, number in sleeper.awaited:
            blocks = self.blocks[partition]
            del blocks[number][batch]
            if not blocks[number]:
                del blocks[number]
                self._ended.pop((partition, number), None)
            if not blocks:
                del self.blocks[partition]

    def note_ended(self, partition: int, number: int, bits: int) -> None:
        """Record which jobs of a block have ended."""
        if self._ended.get((partition, number)) != bits:
            self._ended[partition, number] = bits
            self._changed.update(self.blocks[partition][number])

    def note_outdated(self, before_ms: float) -> Iterator[None]:
        """Add the batches that were saved before this time to ``due``, with a step for each batch that is compared."""
        if self._oldest_ms >= before_ms:
            return
        self._oldest_ms = inf
        for batch, sleeper in self._sleepers.items():
            if sleeper.saved_ms < before_ms:
                self.due[batch] = sleeper
            else:
                self._oldest_ms = min(self._oldest_ms, sleeper.saved_ms)
            yield

    def classify(self) -> Iterator[None]:
        """Update ``due`` and ``advanced``, with a step for each batch that may have changed."""
        changed, self._changed = self._changed, {}
        for batch in changed:
            sleeper = self._sleepers[batch]
            ended = {block: bits & self._ended.get(block, 0) for block, bits in sleeper.awaited.items()}
            if sleeper.awaited and ended == sleeper.awaited:
                self.advanced.pop(batch, None)
                self.due[batch] = sleeper
            elif any(ended.values()) or not sleeper.awaited:
                self.advanced[batch] = sleeper
            yield

    def to_wake(self, now: float, advanced_max: int) -> list[BatchPosition]:
        """Return the batches that are due, and up to ``advanced_max`` that only have progress."""
        batches = [batch for batch, sleeper in self.due.items() if sleeper.due_at <= now]
        limit = len(batches) + advanced_max
        for batch, sleeper in self.advanced.items():
            if len(batches) >= limit:
                break
            if sleeper.since + PROGRESS_S <= now and batch not in self.due:
                batches.append(batch)
        return batches
