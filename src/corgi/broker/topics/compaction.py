"""The driver of compaction by key, for the Paxos groups that this node leads.

A pass over one partition has four steps:
1. It starts when enough of the partition is new since the last pass, when the new part has waited too long
   (``compaction_plan``), or when tombstones or markers have expired and every started consumer group has passed them.
2. It reads the new part and notes each key's newest offset, up to the compaction lag, the last stable offset or
   the memory limit. Before that, it checks the expired tombstones of a table with several partitions
   (``tombstone_check``).
3. It reads everything up to that point and proposes replacements, one command at a time.
4. Its last command records how far the pass went.
A pass is abandoned if the leader changes, another node has compacted, or a value cannot be read. What it has applied
holds, and a later pass starts again.

`__delay` is compacted too, and skips step 2 because the timer table has the offsets. Timers outlive the messages that
share their Paxos values, and would keep those values on disk. So a pass also moves the timers that are new to it, which
stores long-lived timers together.

Invariant: one pass runs at a time, with one command in flight. It reads at most ``compaction_bytes_per_s``, and
processes at most STEP_BYTES per event loop iteration.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import override

from corgi.base import errors
from corgi.base.cluster.command import Buffer, CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import DELAY, FIRST_USER_TOPIC, Elapsed, Offset, Slot, TopicId
from corgi.base.limits import KIB
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.topics.compaction_plan import Work, due, due_at_once, groups_before, has_waited
from corgi.broker.topics.tombstone_check import TombstoneCheck
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.chunk_rewrites import ChunkRewrite
from corgi.core.state.partitions.compaction import (
    CHANGES_MAX,
    COMMAND_BYTES,
    ENTRIES_MAX,
    Compacted,
    NewestOffsets,
    PendingTimers,
    encode_compacted,
    horizon_due,
    outcomes,
    survivors,
)
from corgi.core.state.partitions.index import Entry, PartitionLog

PARTITIONS_PER_LOOK = 200
STEP_BYTES = 48 * KIB  # about a millisecond of work with small records
STEP_BATCHES = 200
TIMER_BYTES = KIB  # the budget charged per timer batch, which is small but takes as long as a larger one
TIMERS_CHANGED_MAX = 128  # per command, because due timers wait while it is applied
SUBMIT_TIMEOUT_S = 10.0
REST_S = 5.0  # the pause after an abandoned pass
UNCHECKED_S = 10.0  # how long expired tombstones wait after another partition could not answer
VALUE_S = 60.0  # the timeout for reading a value, which may have to come from a peer
COMPACTION = "compaction"  # the name of a partition's scope

FindShadowed = Callable[[Topic, int, Sequence[bytes], Callable[[set[bytes] | None], None]], None]


class _Pass:
    """The state of a pass. ``position`` is the next offset to read; ``noting`` is true during step 2.

    ``checked_to`` is how far ``tombstones`` has read.
    """

    __slots__ = (
        "before",
        "changes",
        "checked_to",
        "entries",
        "group",
        "left",
        "log",
        "moved_from",
        "newest",
        "noting",
        "opaque",
        "position",
        "rewrite",
        "size",
        "slot",
        "submitted",
        "tombstones",
        "value",
        "waiting",
        "waiting_until",
        "work",
    )

    def __init__(self, group: PaxosGroup, log: PartitionLog, work: Work, keys_bytes_max: int) -> None:
        self.group = group
        self.log = log
        self.work = work
        timers = log.topic == DELAY
        self.newest = PendingTimers(group.machine) if timers else NewestOffsets(keys_bytes_max)
        self.noting = not timers
        self.position = log.start if timers else max(log.cleaned.to, log.start)
        self.moved_from = max(log.cleaned.to, log.start) if timers else log.end
        self.before = log.cleaned.commands
        self.left = False  # whether tombstones or markers remain
        self.opaque = False  # whether a batch so far could not be decoded
        self.changes: list[tuple[Offset, Buffer | None]] = []
        self.size = 0
        self.entries = 0
        self.waiting = False  # for a value
        self.waiting_until = 0.0
        self.submitted = False
        self.rewrite: ChunkRewrite | None = None  # of the chunk at ``position``, in step 3
        self.tombstones: TombstoneCheck | None = None
        self.checked_to = log.start
        self.slot = Slot(0)
        self.value: Buffer = b""


class Compaction(Service):
    """Runs compaction passes. ``is_chunked`` returns whether a partition's batches are being copied into a chunk."""

    def __init__(self, host: ServiceHost, read: ReadValue) -> None:
        self._host = host
        self._read = read
        self.is_chunked: Callable[[PartitionLog], bool] = lambda _log: False
        self.is_full: Callable[[TopicId], bool] = lambda _topic: False
        self.find_shadowed: FindShadowed | None = None
        self._unchecked_until: dict[PartitionLog, float] = {}
        self._pass: _Pass | None = None
        self._noted: dict[PartitionLog, Offset] = {}  # the ``noted_to`` of the latest pass that has one
        self.has_steps = False  # ``step`` may have something to do
        self._round: Iterator[tuple[PaxosGroup, PartitionLog]] = iter(())  # partitions still to be checked
        self._watch = host.changes.watch()
        self._retired: NewestOffsets | None = None
        self._budget = 0.0
        self._since = host.clock.now()
        self.look_at = host.clock.now()  # when to check the partitions again

    @property
    def busy(self) -> bool:
        return self._pass is not None

    def is_at_work(self, log: PartitionLog) -> bool:
        return self._pass is not None and self._pass.log is log

    @override
    def advance(self, now: float) -> None:
        """Add to the read budget, enforce timeouts, and start a pass if one is due."""
        per_second = self._host.options.compaction_bytes_per_s
        self._budget = min(self._budget + (now - self._since) * per_second, per_second / 4)
        self._since = now
        found = self._pass
        if found is not None:
            late = found.waiting and now >= found.waiting_until
            if late or not found.group.replica.leading or not found.log.open:
                self._abandon()
        elif now >= self.look_at:
            self._find_work(now)

    def step(self) -> bool:
        """Run a slice of the pass at the end of an event loop iteration. Return whether more work is ready."""
        if self._retired is not None and not self._retired.free():
            self._retired = None
        found = self._pass
        self.has_steps = found is not None or self._retired is not None
        size = batches = 0
        while found is not None and found is self._pass and not (found.waiting or found.submitted):
            if self._budget <= 0:
                return self._retired is not None
            if size >= STEP_BYTES or batches >= STEP_BATCHES:
                return True
            try:
                size += self._one_batch(found)
            except Exception as error:  # noqa: BLE001 - passed to the scope
                self._host.scopes.work_failed(COMPACTION, found.log, error)
                self._end()
            batches += 1
        return self._retired is not None

    @override
    def discard(self) -> None:
        self._pass = self._retired = None
        self._noted.clear()
        self._unchecked_until.clear()
        self._round = iter(())

    def _find_work(self, now: float) -> None:
        """Check some partitions, and start a pass on the first that needs one."""
        allowance = PARTITIONS_PER_LOOK
        now_ms = self._host.timekeeper.confirmed_ms()
        for group, log in self._round:
            if group.replica.leading and not self.is_chunked(log):
                try:
                    self._pass = self._plan(group, log, now_ms)
                    self.has_steps = True
                except Exception as error:  # noqa: BLE001 - passed to the scope
                    self._host.scopes.work_failed(COMPACTION, log, error)
                if self._pass is not None:
                    self._host.count("compaction_passes")
                    return
            allowance -= 1
            if not allowance:
                return
        self.look_at = now + self._host.options.compaction_interval_s
        self._round = self._partitions()
        self._noted = {log: offset for log, offset in self._noted.items() if log.open}
        self._unchecked_until = {log: until for log, until in self._unchecked_until.items() if until > now}

    def _plan(self, group: PaxosGroup, log: PartitionLog, now_ms: int) -> _Pass | None:
        host, machine = self._host, group.machine
        if host.scopes.failures and host.scopes.is_set_aside(COMPACTION, log):
            return None
        bytes_min = host.options.compaction_bytes_min
        elapsed_ms = host.elapsed_ms(group.id)
        if log in self._unchecked_until or groups_before(machine, log, horizon_due(log, elapsed_ms, machine.level)):
            elapsed_ms = Elapsed(0)  # so that no tombstone has expired
        work = due(log, now_ms, elapsed_ms, bytes_min, machine.timeline, machine.level)
        noted = self._noted.get(log, Offset(0))
        if self.is_full(log.topic) or has_waited(log, noted, now_ms, machine.timeline, bytes_min):
            work = due_at_once(log, now_ms, machine.timeline, work, noted)
        if work is None:
            return None
        found = _Pass(group, log, work, host.options.compaction_keys_bytes_max)
        if work.horizon and log.topic >= FIRST_USER_TOPIC and self.find_shadowed is not None:
            topic = host.meta.topics.by_id.get(log.topic)
            if topic is None:
                return None
            if topic.partitions > 1:
                find = partial(self.find_shadowed, topic, log.partition)
                found.tombstones = TombstoneCheck(find, host.options.compaction_keys_bytes_max)
        return found

    def _partitions(self) -> Iterator[tuple[PaxosGroup, PartitionLog]]:
        for group in self._watch.select(lambda group: group.replica.leading and _compactable(group)):
            if not group.machine.backups.paused:
                for log in _compactable(group):
                    yield group, log

    def _one_batch(self, found: _Pass) -> int:
        """Process the next batch and return its size. After the last one, go to the next step."""
        log = found.log
        to = max(found.work.to, found.work.noted_to) if found.noting else found.work.to
        if not log.open or log.cleaned.commands != found.before:
            self._abandon()
            return 0
        if found.tombstones is not None and (found.checked_to < found.work.horizon or found.tombstones.has_unchecked):
            return self._check_tombstones(found, found.tombstones)
        if found.rewrite is not None:
            return self._in_chunk(found, found.rewrite)
        i = log.find(found.position)
        entry = log.entry(i) if i < log.count else None
        reached = to if entry is None else min(to, max(entry.base_offset, found.position if entry.chunk else 0))
        if entry is None or reached == to or (found.noting and found.newest.full):
            if found.noting:
                found.work = found.work._replace(to=Offset(min(reached, found.work.to)), noted_to=Offset(reached))
                found.noting = False
                found.position = log.start
            else:
                self._submit(found, done_to=to)
            return 0
        value = self._value(found, entry.slot)
        if value is None:
            return 0
        if entry.chunk and not found.noting:
            found.rewrite = ChunkRewrite(entry, value)
            return 0
        entry = entry.batch(value, found.position)
        batch = entry.data(value)
        found.position = entry.end_offset
        if log.topic == DELAY:
            self._budget -= TIMER_BYTES
        if found.noting:
            found.newest.add(batch, entry.base_offset, outcomes(log, found.group.machine.level))
        else:
            rest = self._survivors(found, entry, batch)
            self._visited(found, entry, rest, changed=rest is not batch or entry.base_offset >= found.moved_from)
        return entry.length

    def _check_tombstones(self, found: _Pass, tombstones: TombstoneCheck) -> int:
        """Note the next batch's expired tombstones and return its size, or have the noted ones checked."""
        log = found.log

        def checked(is_known: bool) -> None:
            found.submitted = False
            if not is_known and found is self._pass:
                self._unchecked_until[log] = self._host.clock.now() + UNCHECKED_S
                self._end()

        if tombstones.is_portion_full or found.checked_to >= found.work.horizon:
            found.submitted = True
            tombstones.check(checked)
            return 0
        i = log.find(found.checked_to)
        if i == log.count:
            found.checked_to = found.work.horizon
            return 0
        value = self._value(found, log.entry(i).slot)
        if value is None:
            return 0
        entry = log.entry(i).batch(value, found.checked_to)
        if entry.base_offset < found.work.horizon:
            tombstones.add(entry.data(value))
        found.checked_to = entry.end_offset
        return entry.length

    def _in_chunk(self, found: _Pass, rewrite: ChunkRewrite) -> int:
        """Compact the next batch of a chunk, and return its size."""
        entry, batch = rewrite.batch, rewrite.data
        assert entry is not None
        if entry.end_offset <= found.log.start:  # the outcome of its transaction may be forgotten
            rewrite.keep(None, changed=False)
        else:
            rest = batch if entry.base_offset >= found.work.to else self._survivors(found, entry, batch)
            rewrite.keep(rest, changed=rest is not batch)
        if rewrite.batch is None:
            found.rewrite, found.position = None, rewrite.chunk.end_offset
            chunk = rewrite.result() if rewrite.changed else None
            self._visited(found, rewrite.chunk, chunk or None, changed=rewrite.changed)
        return entry.length

    def _survivors(self, found: _Pass, entry: Entry, batch: Buffer) -> Buffer | None:
        """Return the batch itself, a smaller one, or None."""
        transactions = outcomes(found.log, found.group.machine.level)
        rest = survivors(
            batch, entry.base_offset, found.newest, found.work.horizon, transactions, after_opaque=found.opaque,
            shadowed=() if found.tombstones is None else found.tombstones,
        )  # fmt: skip
        found.left |= rest.tombstones
        found.opaque |= rest.opaque
        self._host.count("compacted_records", rest.records)
        return rest.batch

    def _visited(self, found: _Pass, entry: Entry, rest: Buffer | None, *, changed: bool) -> None:
        """Record what is left of an entry, and propose the changes so far if they fill a command."""
        found.entries += 1
        if changed:
            found.changes.append((entry.base_offset, rest))
            found.size += 0 if rest is None else len(rest)
        if not found.changes:
            found.entries = 0
        elif (
            found.size >= COMMAND_BYTES
            or len(found.changes) >= (TIMERS_CHANGED_MAX if found.log.topic == DELAY else CHANGES_MAX)
            or found.entries >= ENTRIES_MAX
        ):
            self._submit(found, done_to=Offset(0))

    def _value(self, found: _Pass, slot: Slot) -> Buffer | None:
        """Return a slot's value, or None if it is being read or the pass was abandoned."""
        if slot == found.slot:
            return found.value
        self._budget -= found.group.slots.length(slot)

        def read(value: bytes | CorgiError) -> None:
            found.waiting = False
            if found is self._pass:
                self._take(found, slot, value)

        value = self._read(found.group.id, slot, read)
        if value is None:
            found.waiting, found.waiting_until = True, self._host.clock.now() + VALUE_S
            return None
        return self._take(found, slot, value)

    def _take(self, found: _Pass, slot: Slot, value: Buffer | CorgiError) -> Buffer | None:
        if isinstance(value, CorgiError):
            self._abandon()
            return None
        found.slot, found.value = slot, value
        return value

    def _submit(self, found: _Pass, done_to: Offset) -> None:
        """Propose the collected changes. The pass continues when they are applied."""
        log = found.log
        first = log.entry(0).base_offset if log.count else log.end  # the first batch may begin below the log start
        body = encode_compacted(
            Compacted(
                found.log.topic,
                found.log.partition,
                found.before,
                done_to,
                found.work.horizon,
                found.left,
                [change for change in found.changes if change[0] >= first],
            )
        )
        found.submitted = True
        found.changes = []
        found.size = found.entries = 0
        self._host.count("compaction_commands")
        self._host.submit(
            found.group.id,
            CommandKind.COMPACTED,
            body,
            lambda outcome: self._applied(found, outcome, last=bool(done_to)),
            timeout_s=SUBMIT_TIMEOUT_S,
        )

    def _applied(self, found: _Pass, outcome: Outcome, *, last: bool) -> None:
        found.submitted = False
        if found is not self._pass:
            return
        if outcome.error != errors.OK:
            self._abandon()
        elif last:
            if found.work.noted_to > found.work.to:
                self._noted[found.log] = found.work.noted_to
            self._end()
        else:
            found.before += 1

    def _abandon(self) -> None:
        self._host.count("compaction_passes_given_up")
        self.look_at = self._host.clock.now() + REST_S
        self._round = iter(())
        self._end()

    def _end(self) -> None:
        if self._pass is not None:
            self._retired = self._pass.newest
            self.has_steps = True
        self._pass = None


def _compactable(group: PaxosGroup) -> list[PartitionLog]:
    """Return the partitions for which a pass can become due without a further command."""
    logs = group.machine.partitions.values()
    return [log for log in logs if log.count > 1 and log.settings.compacted]
