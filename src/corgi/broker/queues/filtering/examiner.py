"""The task that examines one partition's new messages for all consumer groups with a filter.

Each pass decodes the next messages once, and writes one command with an ``Examination`` for each consumer group. Groups
that are far apart in the log are read separately, so that one with a backlog does not hold back the others.

Invariant: only a message that was read and does not match is settled. One that is in flight, or waits for a retry, was
delivered before the filter existed, and is left to its consumer, unless a reset has revoked it. A new leader first
waits for the workers' reports.
"""

from collections.abc import Iterable
from contextlib import suppress
from itertools import islice

from corgi.base.batches.batch import ATTRIBUTE_CONTROL, parse_header
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CHECKPOINT_MOVED, CorgiError
from corgi.base.ids import CHECKPOINTS, Offset
from corgi.base.records import iter_batch
from corgi.broker.queues.filtering.matching import Marks, Matcher
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.queues.workers import awaits_reports, revoked_messages
from corgi.broker.service.tasks import WAIT, Steps, Task
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import Entry
from corgi.core.state.partitions.reclaim import SettledByAll, decided_end
from corgi.core.state.queues.settlement_records import (
    EXAMINED_MAX,
    Examination,
    SettledKey,
    Settlement,
    encode_settlement,
)

STEP_RECORDS = 256  # matched in one step
RECORD_COST = 2_048  # matching a record takes about as long as delivering this many bytes
BATCH_COST = 4_096
AHEAD_BATCHES = 64  # of a backlog, which are read from the disk together

Changes = dict[str, Settlement | None]  # by consumer group; None deletes its settled set


class Examiner:
    """``wake`` it when there may be messages to examine. After a failed write, only ``retry`` continues."""

    def __init__(self, led: LedPartitions, part: Partition) -> None:
        self._led = led
        self._part = part
        self._host = part.shared.host
        self._matcher = Matcher(part.log.filters)
        self._reached: dict[str, int] = {}  # the end of each group's last examination under these filters
        self._delivered_to: dict[str, int] = {}  # a group may have unexamined messages in flight before this offset
        self._resets: dict[str, int] = {}  # of each group, at the last pass
        self._is_writing = False
        self._has_failed = False
        self._task = Task(self._run, part.wake, part.scope.fail, urgent=True)
        self.wake = self._task.wake

    def retry(self) -> None:
        self._has_failed = False
        self.wake()

    def close(self) -> None:
        self._task.cancel()
        self._part.shared.values.forget(self._task)

    def _run(self, task: Task) -> Steps[None]:
        while not self._part.ended:
            if not (self._is_writing or self._has_failed) and (changes := (yield from self._examine(task))):
                self._write(changes)
            yield WAIT

    # -- one pass -----------------------------------------------------------------------------------------------------

    def _examine(self, task: Task) -> Steps[Changes]:
        log = self._part.log
        if self._matcher.filters is not log.filters:
            self._matcher = Matcher(log.filters)
            self._reached.clear()
            self._delivered_to.clear()
            self._resets.clear()
        version, decided = log.version, decided_end(log)
        changes: Changes = dict.fromkeys(filter(self._reads_partitions, log.filters))
        starts = self._starts([name for name in log.filters if name not in changes], decided)
        while starts:
            marks = Marks(min(starts.values()), self._matcher.filters)
            limit = min(marks.first + EXAMINED_MAX, decided)
            end = yield from self._read(task, marks, limit)
            for name, start in list(starts.items()):
                if start < end or start == decided == end:
                    changes[name] = self._settlement(name, marks, start, end, version)
                if name in changes or start == marks.first:
                    del starts[name]
        return changes

    def _starts(self, names: Iterable[str], decided: Offset) -> dict[str, int]:
        """Return where to continue for each consumer group that has messages to examine."""
        log = self._part.log
        starts: dict[str, int] = {}
        for name in filter(self._is_due, names):
            settled = self._led.settled(self._part, name)
            if self._reached.get(name) != settled.examined:  # a new filter, a new leader or a reset
                self._reached[name] = settled.examined
                self._delivered_to[name] = log.end
            if self._resets.get(name, settled.resets) != settled.resets:  # the workers drop what they have in flight
                self._delivered_to[name] = 0
            self._resets[name] = settled.resets
            if settled.examined < decided:
                starts[name] = min(settled.next_open(max(settled.examined, log.start)), decided)
        return starts

    def _is_due(self, name: str) -> bool:
        part = self._part
        machine = self._host.groups[part.group].machine
        if self._led.is_primary_group(part, name):
            return False
        work = part.works.get(name)
        if self._led.settled(part, name).workers and (work is None or awaits_reports(work)):
            return False
        if self._is_in_use(name):
            return True
        if machine.backups.paused:  # a paused restore settles nothing by itself
            return False
        if machine.settled.find(self._key(name)) is not None:
            return True
        if not part.queues or part.log.mirror is not None:  # a set would make the group the standby's own
            return False
        return not machine.cursors.in_partition(name, part.log.topic, part.log.partition)

    def _is_in_use(self, name: str) -> bool:
        work = self._part.works.get(name)
        return work is not None and bool(work.workers or work.pooled or work.shares or work.idle or work.awaits_filter)

    def _reads_partitions(self, name: str) -> bool:
        """Return whether a settled set was made for a group that then committed offsets, so that its SDK filters."""
        part, log = self._part, self._part.log
        machine = self._host.groups[part.group].machine
        settled = machine.settled.find(self._key(name))
        if settled is None or not settled.unstarted or self._led.is_primary_group(part, name) or self._is_in_use(name):
            return False
        return bool(machine.cursors.in_partition(name, log.topic, log.partition))

    def _settlement(self, name: str, marks: Marks, start: int, end: int, version: int) -> Settlement:
        settled = self._led.settled(self._part, name)
        bits = marks.unwanted(name) >> start - marks.first
        if bits and settled.open_from() > start:
            bits &= ~SettledByAll([settled]).bits(start, end - start)
        delivered = [at for first, stop, _ in settled.tries.runs_in(start, end) for at in range(first, stop)]
        if start < self._delivered_to[name] and (work := self._part.works.get(name)) is not None:
            delivered += set(work.dispatch.in_flight.before(Offset(end))) - revoked_messages(work)
        for offset in delivered:
            if offset >= start:
                bits &= ~(1 << offset - start)
        bitmap = bits.to_bytes((bits.bit_length() + 7) // 8, "little")
        return Settlement(examination=Examination(start, end, bitmap, version), resets=settled.resets)

    # -- reading ------------------------------------------------------------------------------------------------------

    def _read(self, task: Task, marks: Marks, limit: int) -> Steps[int]:
        """Mark the records before ``limit``, up to the first that has to be waited for. Return where that is."""
        part, log, values = self._part, self._part.log, self._part.shared.values
        at = Offset(marks.first)
        while at < limit and log.open:
            i = log.find(at)
            if i == log.count or log.entry(i).base_offset >= limit:
                return limit
            entry = values.part_of(part.group, log, log.entry(i), at)
            value = values.get(part.group, entry.slot, task, urgent=i == log.count - 1, pinned=False)
            if value is None:
                following = [log.entry(j).slot for j in range(i + 1, min(i + AHEAD_BATCHES, log.count))]
                values.ahead(part.group, [slot for slot in dict.fromkeys(following) if slot != entry.slot])
                break
            if not isinstance(value, CorgiError):
                entry = entry.batch(value, at)
                yield from self._mark(marks, entry, entry.data(value), at, limit)
            elif value.code != "record-lost":  # a lost message stays unsettled, so that its delivery reports the loss
                break
            at = Offset(min(entry.end_offset, limit))
        return at

    def _mark(self, marks: Marks, entry: Entry, batch: memoryview, first: int, limit: int) -> Steps[None]:
        """Decode and match a batch in steps. Records that cannot be decoded stay unmarked, and so unsettled."""
        cost = BATCH_COST + entry.length
        topic = self._host.meta.topics.by_id.get(self._part.log.topic)  # None while this node's metadata lags
        with suppress(CorgiError):
            header = parse_header(batch)
            shift = entry.base_offset - header.base_offset
            records = iter(()) if header.attributes & ATTRIBUTE_CONTROL else iter_batch(bytes(batch), checked=True)
            while (some := list(islice(records, STEP_RECORDS))) and some[0].offset + shift < limit:
                inside = [one for one in some if first <= one.offset + shift < limit]
                self._matcher.mark(marks, inside, shift, topic.name if topic else None)
                yield cost + len(some) * RECORD_COST
                cost = 0
        if cost:
            yield cost

    # -- writing ------------------------------------------------------------------------------------------------------

    def _write(self, changes: Changes) -> None:
        part, host = self._part, self._host
        date_ms = host.wall_ms()
        batches = [encode_settlement(self._key(name), change, date_ms) for name, change in changes.items()]
        body = encode_data([(CHECKPOINTS, int(part.group), batch) for batch in batches])
        self._is_writing = True

        def applied(outcome: Outcome) -> None:
            part.scope.run(self._written, changes, outcome)

        host.submit(part.group, CommandKind.DATA, body, applied, timeout_s=SUBMIT_S, fence=part.ballot)

    def _written(self, changes: Changes, outcome: Outcome) -> None:
        self._is_writing = False
        if self._part.ended:
            return
        errors = [result.error for result in outcome.appends] or [outcome.error] * len(changes)
        self._has_failed = all(errors) and CHECKPOINT_MOVED not in errors  # which only asks for a new pass
        for (name, change), error in zip(changes.items(), errors, strict=True):
            if change is not None and change.examination is not None and not error:
                self._reached[name] = change.examination.end
                if (work := self._led.find_consumers(self._key(name))) is not None:
                    self._part.examined(work, change.examination.first, change.examination.end)
                self._host.count("queue_messages_filtered", change.examination.bits.bit_count())
        self.wake()

    def _key(self, name: str) -> SettledKey:
        return SettledKey(name, self._part.log.topic, self._part.log.partition)
