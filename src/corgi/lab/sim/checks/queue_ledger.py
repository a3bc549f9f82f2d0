"""A record of every message that a queue topic ever stored, taken from the values that replicas apply.

Retention, ``cleanup="settled"`` and topic deletion remove messages, so reading a topic back at the end of a run does
not show what consumers should have received.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from corgi.base.batches.batch import parse_header
from corgi.base.cluster.command import Buffer, CommandKind, decode_data, iter_commands
from corgi.base.ids import GroupId, Offset, Slot, TopicId
from corgi.base.records import read_batch
from corgi.base.topics.setting_values import UNLIMITED
from corgi.core.state.queues import settled
from corgi.core.state.queues.settled import Settled
from corgi.lab.sim.checks.findings import Findings
from corgi.lab.sim.checks.log_starts import expiry
from corgi.lab.sim.checks.true_time import Periods, TrueTime
lazy from corgi.core.state.machine import Machine
lazy from corgi.core.state.partitions.index import Entry, PartitionLog


class Stored(NamedTuple):
    key: bytes
    value: bytes


class PartitionRecord:
    """The history of one partition, up to the newest slot that any replica has applied."""

    def __init__(self) -> None:
        self.messages: dict[int, Stored] = {}  # by offset
        self.timestamps: dict[int, int] = {}
        self.stored_at: dict[int, float] = {}  # true times, by offset
        self.deleted: dict[int, float] = {}
        self.expired: set[tuple[str, int]] = set()  # consumer group and offset, if retention or a limit applied
        self.full_tables: defaultdict[str, Periods] = defaultdict(Periods)  # when a group's retry table was full
        self.overtakes = 0  # values that moved the log start past an unsettled message
        self.batches: dict[int, list[int]] = {}  # the offsets in the newest copy of each batch, by base offset
        self.start = self.end = Offset(0)
        self.limits = (UNLIMITED, UNLIMITED)  # of each queue: its length, and the age of its messages (ms)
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

    def over_limit(self, offset: int, time: TrueTime) -> bool:
        """Return whether a message is now too old, or has so many successors that its queue may be too long."""
        length_max, age_ms = self.limits
        if age_ms != UNLIMITED:
            deadline = expiry(self.timestamps[offset], self.stored_at[offset], age_ms)
            if time.now + time.early_by(deadline, time.now)[0] >= deadline.due:
                return True
        key = self.messages[offset].key
        successors = sum(at > offset and other.key == key for at, other in self.messages.items())
        return length_max != UNLIMITED and successors >= length_max

    def is_settled(self, group: str, offset: int) -> bool:
        return group in self.settled and self.settled[group].has(offset)


class QueueLedger:
    """The records of all partitions of queue topics, including deleted ones.

    It reports ``deleted-unsettled`` when ``cleanup="settled"`` deletes a message that a declared group has not settled.
    """

    def __init__(self, findings: Findings) -> None:
        self.partitions: defaultdict[tuple[TopicId, int], PartitionRecord] = defaultdict(PartitionRecord)
        self.closed_with: set[bytes] = set()  # messages in the Paxos value that also deleted their partition
        self.when_settled: list[Callable[[TopicId, int, str, Settled, Settled], None]] = []  # a set before and after
        self._open: dict[GroupId, set[tuple[TopicId, int]]] = {}
        self._violate = findings.violate
        self._tally = findings.tally
        self._time = findings.time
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
            if not log.settings.queues:
                continue
            opened.add(key)
            record = self.partitions[key]
            before, record.settled = record.settled, dict(machine.settled.by_partition.get(key, {}))
            for group, one in record.settled.items():
                record.full_tables[group].note(self._time.now, holds=len(one.tries) >= settled.TRIES_MAX)
                for observer in self.when_settled:
                    observer(*key, group, before.get(group) or Settled(), one)
                if group not in record.joined_at:
                    record.joined_at[group] = log.start
                    record.joining.add(group)
            if log.start != record.start:
                record.trimmed(log.start, before)
            if (record.start, record.end, record.version) != (log.start, log.end, log.cleaned.commands):
                passed = [at for at in range(record.start, log.start) if at in record.deleted]
                deleted = self._read(record, log, slot, value)
                record.deleted |= dict.fromkeys(deleted, self._time.now)
                self._note_retention(record, log, deleted.union(passed), before)
                record.overtakes += any(
                    offset < log.start and not one.has(offset) and not before.get(group, one).has(offset)
                    for group, one in record.settled.items()
                    if group in (log.settings.settling_groups or before)
                    for offset in deleted
                )
                self._check_deleted(log, deleted, (before, record.settled))
            if log.settings.queue_limits != (UNLIMITED, UNLIMITED):
                self._note_limits(record, log, before)

    def _note_retention(
        self, record: PartitionRecord, log: PartitionLog, deleted: set[int], before: Mapping[str, Settled]
    ) -> None:
        """Record the messages that retention took from each group. ``log_starts`` checks that they were due.

        ``deleted`` includes the earlier holes that the log start has just passed. They are open only after a reset.
        """
        if log.settings.retention != (UNLIMITED, UNLIMITED):
            for group in record.settled:
                done = Settled() if log.settings.queue_dead_letters else before.get(group, Settled())
                record.expired |= {(group, at) for at in deleted if at < log.start and not done.has(at)}

    def _note_limits(self, record: PartitionRecord, log: PartitionLog, before: Mapping[str, Settled]) -> None:
        """Record which of the messages that this value settled were beyond a limit of their queue."""
        record.limits = log.settings.queue_limits
        for group, one in record.settled.items():
            if (old := before.get(group, Settled())) is not one:
                fresh = [at for at in old.open_in(record.start, record.end) if one.has(at) and at in record.messages]
                record.expired |= {(group, at) for at in fresh if record.over_limit(at, self._time)}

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
            offsets = [at for batch in entry.batches(value) for at in self._read_batch(record, log, batch, value)]
            record.batches[entry.base_offset] = offsets
        record.start, record.end, record.version = log.start, log.end, log.cleaned.commands
        if only_appended:
            return set()
        present = {offset for entry in entries for offset in record.batches[entry.base_offset] if offset >= log.start}
        return record.messages.keys() - present - record.deleted.keys()

    def _read_batch(self, record: PartitionRecord, log: PartitionLog, entry: Entry, value: Buffer) -> list[int]:
        """Record the messages of one batch, and return their offsets."""
        batch = bytes(entry.data(value))
        shift = entry.base_offset - parse_header(batch).base_offset
        messages = {one.offset + shift: (one.key or b"", one.value or b"") for one in read_batch(batch)}
        for offset, message in messages.items():
            record.timestamps.setdefault(offset, entry.max_timestamp)
            record.stored_at.setdefault(offset, self._time.now)
            if record.messages.setdefault(offset, Stored(*message)) != message:
                self._violate("inconsistent-offsets", f"{log} now has {message} at offset {offset}")
        return list(messages)

    def _check_deleted(self, log: PartitionLog, deleted: set[int], states: Sequence[dict[str, Settled]]) -> None:
        """``states`` are the settled sets before and after the value, which may hold several commands."""
        by_retention = log.start if log.settings.retention != (UNLIMITED, UNLIMITED) else 0
        for group in log.settings.settling_groups:
            for offset in sorted(deleted):
                unsettled = not any(group in sets and sets[group].has(offset) for sets in states)
                if self._tally.fails("deleted-unsettled", unsettled, "retention" if offset < by_retention else ""):
                    self._violate("deleted-unsettled", f"{log} deleted offset {offset}, which {group} has not settled")
                    return
