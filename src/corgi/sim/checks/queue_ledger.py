"""A record of every message that a queue topic ever stored, taken from the values that replicas apply.

Retention, ``cleanup="settled"`` and topic deletion remove messages, so reading a topic back at the end of a run does
not show what consumers should have received.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from corgi.base.batch import parse_header
from corgi.base.command import Buffer, CommandKind, decode_data, iter_commands
from corgi.base.ids import GroupId, Offset, Slot, TopicId
from corgi.base.records import read_batch
from corgi.state.settings import UNLIMITED, cleanup_groups, has_queues, retention
from corgi.state.settled import Settled

if TYPE_CHECKING:
    from corgi.state.index import PartitionLog
    from corgi.state.machine import Machine


class Stored(NamedTuple):
    key: bytes
    value: bytes


class PartitionRecord:
    """The history of one partition, up to the newest slot that any replica has applied."""

    def __init__(self) -> None:
        self.messages: dict[int, Stored] = {}  # by offset
        self.deleted: set[int] = set()
        self.retries_max = 0  # the most entries that a retry table has had
        self.overtakes = 0  # values that moved the log start past an unsettled message
        self.batches: dict[int, list[int]] = {}  # the offsets in the newest copy of each batch, by base offset
        self.start = self.end = Offset(0)
        self.version = 0  # changes when batches are rewritten
        self.settled: dict[str, Settled] = {}  # by consumer group
        self.joined_at: dict[str, Offset] = {}  # the log start when each consumer group first appeared
        self.joining: set[str] = set()  # groups that have appeared since the log start last moved

    def trimmed(self, start: Offset, before: Mapping[str, Settled]) -> None:
        """Treat a deletion as earlier than a group's join if it may have been proposed before the join was applied.

        Only the first deletion after the join can be, and only if the group has made no progress in between.
        """
        for group in self.joining & before.keys():
            if before[group].floor == self.joined_at[group] and not (before[group].pieces or before[group].tries):
                self.joined_at[group] = start
        self.joining -= before.keys()

    def is_settled(self, group: str, offset: int) -> bool:
        return group in self.settled and self.settled[group].has(offset)


class QueueLedger:
    """The records of all partitions of queue topics, including deleted ones.

    It reports ``deleted-unsettled`` when ``cleanup="settled"`` deletes a message that a declared group has not settled.
    """

    def __init__(self, violate: Callable[[str, str], None]) -> None:
        self.partitions: defaultdict[tuple[TopicId, int], PartitionRecord] = defaultdict(PartitionRecord)
        self.closed_with: set[bytes] = set()  # messages in the Paxos value that also deleted their partition
        self.when_settled: list[Callable[[TopicId, int, str, Settled, Settled], None]] = []  # a set before and after
        self._open: dict[GroupId, set[tuple[TopicId, int]]] = {}
        self._violate = violate
        self._applied: dict[GroupId, Slot] = {}

    def applied(self, machine: Machine, slot: Slot, value: Buffer) -> None:
        """Record what ``value`` changed, if this replica is the first to apply the slot."""
        if slot <= self._applied.get(machine.group, 0):
            return
        self._applied[machine.group] = slot
        opened = self._open.setdefault(machine.group, set())
        if closed := opened - machine.partitions.keys():
            opened -= closed
            self._read_closing(closed, value)
        for key, log in machine.partitions.items():
            if not has_queues(log.config):
                continue
            opened.add(key)
            record = self.partitions[key]
            before, record.settled = record.settled, dict(machine.settled.by_partition.get(key, {}))
            for group, one in record.settled.items():
                record.retries_max = max(record.retries_max, len(one.tries))
                for observer in self.when_settled:
                    observer(*key, group, before.get(group) or Settled(), one)
                if group not in record.joined_at:
                    record.joined_at[group] = log.start
                    record.joining.add(group)
            if log.start != record.start:
                record.trimmed(log.start, before)
            if (record.start, record.end, record.version) != (log.start, log.end, log.cleaned.commands):
                deleted = self._read(record, log, slot, value)
                record.deleted |= deleted
                record.overtakes += any(
                    offset < log.start and not one.has(offset) and not before.get(group, one).has(offset)
                    for group, one in record.settled.items()
                    if group in (cleanup_groups(log.config) or before)
                    for offset in deleted
                )
                self._check_deleted(log, deleted, (before, record.settled))

    def _read_closing(self, closed: set[tuple[TopicId, int]], value: Buffer) -> None:
        """Record the appends to partitions that no longer exist, so that their index cannot show them."""
        for command in iter_commands(value):
            appends = decode_data(command.body, command.body_at).appends if command.kind == CommandKind.DATA else ()
            for topic, partition, at, length in appends:
                if (topic, partition) in closed:
                    self.closed_with.update(one.value or b"" for one in read_batch(bytes(value[at : at + length])))

    def _read(self, record: PartitionRecord, log: PartitionLog, slot: Slot, value: Buffer) -> set[int]:
        """Record the batches that this value appended or rewrote. Return the offsets that it deleted."""
        only_appended = (record.start, record.version) == (log.start, log.cleaned.commands)
        entries = [log.entry(i) for i in range(log.find(record.end) if only_appended else 0, log.count)]
        for entry in [entry for entry in entries if entry.slot == slot]:
            batch = bytes(memoryview(value)[entry.at : entry.at + entry.length])
            shift = entry.base_offset - parse_header(batch).base_offset
            messages = {one.offset + shift: (one.key or b"", one.value or b"") for one in read_batch(batch)}
            record.batches[entry.base_offset] = list(messages)
            for offset, message in messages.items():
                if record.messages.setdefault(offset, Stored(*message)) != message:
                    self._violate("inconsistent-offsets", f"{log} now has {message} at offset {offset}")
        record.start, record.end, record.version = log.start, log.end, log.cleaned.commands
        if only_appended:
            return set()
        present = {offset for entry in entries for offset in record.batches[entry.base_offset] if offset >= log.start}
        return record.messages.keys() - present - record.deleted

    def _check_deleted(self, log: PartitionLog, deleted: set[int], states: Sequence[dict[str, Settled]]) -> None:
        """``states`` are the settled sets before and after the value, which may hold several commands."""
        by_retention = log.start if retention(log.config) != (UNLIMITED, UNLIMITED) else 0
        for group in cleanup_groups(log.config):
            for offset in sorted(deleted):
                if offset >= by_retention and not any(group in sets and sets[group].has(offset) for sets in states):
                    self._violate("deleted-unsettled", f"{log} deleted offset {offset}, which {group} has not settled")
                    return
