"""A record of every message that a queue topic ever stored, taken from the values that replicas apply.

Retention, ``cleanup="settled"`` and topic deletion remove messages, so reading a topic back at the end of a run does
not show what consumers should have received.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from corgi.base.command import Buffer
from corgi.base.ids import GroupId, Offset, Slot, TopicId
from corgi.base.records import read_batch
from corgi.state.settings import has_queues
from corgi.state.settled import Settled

if TYPE_CHECKING:
    from corgi.sim.world import World
    from corgi.state.machine import Machine


class Stored(NamedTuple):
    """A message, and when the first replica applied it (s)."""

    key: bytes
    value: bytes
    time: float


class PartitionRecord:
    """The history of one partition, up to the newest slot that any replica has applied."""

    def __init__(self) -> None:
        self.messages: dict[int, Stored] = {}  # by offset
        self.start = self.end = Offset(0)
        self.settled: dict[str, Settled] = {}  # by consumer group
        self.joined_at: dict[str, Offset] = {}  # the log start when each consumer group first appeared

    def is_settled(self, group: str, offset: int) -> bool:
        return group in self.settled and self.settled[group].has(offset)


class QueueLedger:
    """The records of all partitions of queue topics, including deleted ones."""

    def __init__(self, world: World) -> None:
        self.partitions: defaultdict[tuple[TopicId, int], PartitionRecord] = defaultdict(PartitionRecord)
        self._world = world
        self._applied: dict[GroupId, Slot] = {}

    def applied(self, machine: Machine, slot: Slot, value: Buffer) -> None:
        """Record what ``value`` changed, if this replica is the first to apply the slot."""
        if slot <= self._applied.get(machine.group, 0):
            return
        self._applied[machine.group] = slot
        for key, log in machine.partitions.items():
            if not has_queues(log.config):
                continue
            record = self.partitions[key]
            for index in range(log.find(record.end) if record.end < log.end else log.count, log.count):
                entry = log.entry(index)
                batch = bytes(memoryview(value)[entry.at : entry.at + entry.length])
                for offset, message in enumerate(read_batch(batch), entry.base_offset):
                    record.messages[offset] = Stored(message.key or b"", message.value or b"", self._world.now)
            record.start, record.end = log.start, log.end
            record.settled = dict(machine.settled.by_partition.get(key, {}))
            for group in record.settled:
                record.joined_at.setdefault(group, log.start)
