"""A naive model of one compacted partition, and the checks of compaction and of lookups by time against it.

The model keeps every record that was ever appended, as the first replica applies it. It learns the outcome of a
transaction from the marker's bytes, and shares no logic with compaction.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf

from corgi.base.batches.batch import ATTRIBUTE_CONTROL, ATTRIBUTE_TRANSACTIONAL, parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.ids import FIRST_USER_TOPIC, Offset, Slot
from corgi.base.records import read_batch
from corgi.core.state.machine import Machine
from corgi.core.state.partitions.index import PartitionLog
from corgi.lab.sim.checks.findings import Findings
from corgi.lab.sim.world import World

COMMITTED, OPEN, ABORTED, COMMIT_MARKER, ABORT_MARKER = "committed", "open", "aborted", "commit", "abort"
_ABORT_KEY = bytes(4)

Table = dict[bytes | None, bytes]


@dataclass(slots=True)
class Record:
    """An appended record. ``added_s`` and ``removed_s`` are world times."""

    offset: int
    key: bytes | None
    value: bytes | None
    timestamp: int
    producer: int
    state: str
    added_s: float
    removed_s: float = inf


def table_of(pairs: Iterable[tuple[bytes | None, bytes | None]]) -> Table:
    """Return the last value of each key that is not deleted."""
    return {key: value for key, value in dict(pairs).items() if value is not None}


class CompactedLog:
    """The model of the only user partition of a run. ``records`` is indexed by offset."""

    def __init__(self, world: World, findings: Findings) -> None:
        self.records: list[Record] = []
        self.start = 0
        self._world = world
        self._violate = findings.violate
        self._tally = findings.tally
        self._applied = Slot(0)
        self._commands = 0
        self._batches: dict[Offset, list[int]] = {}  # the offsets of each batch's records

    @property
    def stable(self) -> int:
        """The last stable offset."""
        return next((one.offset for one in self.records if one.state == OPEN), len(self.records))

    def stored(self) -> list[Record]:
        return [one for one in self.records if one.removed_s == inf]

    def applied(self, machine: Machine, slot: Slot, value: Buffer) -> None:
        log = next((log for log in machine.partitions.values() if log.topic >= FIRST_USER_TOPIC), None)
        if log is None or slot <= self._applied:
            return
        self._applied = slot
        shrunk = (log.start, log.cleaned.commands) != (self.start, self._commands)
        self.start, self._commands = log.start, log.cleaned.commands
        entries = [log.entry(i) for i in range(0 if shrunk else log.find(Offset(len(self.records))), log.count)]
        for entry in entries:
            if entry.slot == slot:
                batches = list(entry.batches(value))
                for batch in batches:
                    self._read(batch.base_offset, bytes(batch.data(value)))
                self._batches[entry.base_offset] = [at for batch in batches for at in self._batches[batch.base_offset]]
        if shrunk:
            present = {at for entry in entries for at in self._batches[entry.base_offset] if at >= log.start}
            for one in self.stored():
                if one.offset not in present:
                    one.removed_s = self._world.now
            self._check_table()
            self._check_aborted(log)

    def _read(self, base: Offset, batch: bytes) -> None:
        header, decoded = parse_header(batch), read_batch(batch)
        self._batches[base] = offsets = [base + one.offset - header.base_offset for one in decoded]
        for offset, one in zip(offsets, decoded, strict=True):
            if offset < len(self.records):
                known = self.records[offset]
                if (known.key, known.value, known.timestamp) != (one.key, one.value, one.timestamp):
                    self._violate("inconsistent-offsets", f"compaction has changed {known}")
                continue
            state = OPEN if header.attributes & ATTRIBUTE_TRANSACTIONAL else COMMITTED
            if header.attributes & ATTRIBUTE_CONTROL:
                state = ABORT_MARKER if one.key == _ABORT_KEY else COMMIT_MARKER
                for earlier in self.records:
                    if (earlier.state, earlier.producer) == (OPEN, header.producer_id):
                        earlier.state = ABORTED if state == ABORT_MARKER else COMMITTED
            fields = (one.key, one.value, one.timestamp, header.producer_id)
            self.records.append(Record(offset, *fields, state, self._world.now))

    # ---- compaction

    def _check_table(self) -> None:
        """Check that a read-committed reader would build the same table as without compaction."""
        stable = self.stable
        visible = [one for one in self.records[self.start : stable] if one.state == COMMITTED]
        left = table_of((one.key, one.value) for one in visible if one.removed_s == inf)
        self.compare(left, table_of((one.key, one.value) for one in visible), "the log")
        if early := [one for one in self.records[max(stable, self.start) :] if one.removed_s < inf]:
            self._violate("lost-key", f"{early[0]} was removed beyond the last stable offset {stable}")

    def compare(self, found: Table, expected: Table, where: str) -> None:
        self._tally.judge("lost-key", len(expected))
        self._tally.judge("deleted-key-back", len({one.key for one in self.records} - expected.keys()))
        for key in sorted(found.keys() | expected.keys(), key=repr):
            if found.get(key) != expected.get(key):
                name = "lost-key" if key in expected else "deleted-key-back"
                self._violate(name, f"{key!r} is {found.get(key)!r} in {where}, but should be {expected.get(key)!r}")
                return

    def _check_aborted(self, log: PartitionLog) -> None:
        """Check that a Kafka client, which needs both an aborted range and its marker, skips the right records."""
        ranges = [] if log.transactions is None else log.transactions.aborted()
        firsts = sorted([(one.first, one.producer_id) for one in ranges], reverse=True)
        self._tally.judge("aborted-range", len(ranges))
        skipped: set[int] = set()
        for one in self.stored():
            while firsts and firsts[-1][0] <= one.offset:
                skipped.add(firsts.pop()[1])
            if one.state == ABORT_MARKER:
                skipped.discard(one.producer)
            elif one.state in (ABORTED, COMMITTED) and (one.producer in skipped) != (one.state == ABORTED):
                self._violate("aborted-range", f"with the aborted ranges {ranges}, a Kafka client misjudges {one}")
                return
        if stale := [one for one in ranges if self.records[one.last].removed_s < inf]:
            self._violate("aborted-range", f"{stale[0]} has outlived its marker")

    def waste(self, log: PartitionLog) -> list[Record]:
        """Return the records that compaction must eventually remove, if no transaction is open."""
        if not log.count:
            return []
        last = log.entry(log.count - 1).base_offset
        older = [one for one in self.stored() if one.offset < last]
        newest = {one.key: one for one in older if one.state == COMMITTED}
        return [one for one in older if newest.get(one.key) is not one or one.value is None]

    # ---- lookups by time

    def check_lookup(self, time_ms: int | None, asked_s: float, offset: int, found_ms: int) -> None:
        """Check the answer to a lookup that has just ended against a scan. None asks for the highest timestamp.

        The log changes meanwhile, so the answer must have been stored at some time during the lookup, and no record
        that was stored throughout may be a better one.
        """
        self._tally.judge("time-lookup")
        throughout = [one for one in self.stored() if one.added_s < asked_s]
        if found_ms >= 0:
            one = self.records[offset] if 0 <= offset < len(self.records) else None
            if one is None or one.timestamp != found_ms or one.removed_s < asked_s or found_ms < (time_ms or 0):
                self._violate("time-lookup", f"the lookup of {time_ms} gave {found_ms} at {offset}, which has {one}")
                return
        if time_ms is None:
            better = [one for one in throughout if (one.timestamp, -one.offset) > (found_ms, -offset)]
        else:
            better = [one for one in throughout if one.timestamp >= time_ms and (one.offset < offset or found_ms < 0)]
        if better:
            self._violate("time-lookup", f"the lookup of {time_ms} gave {found_ms} at {offset}, not {better[0]}")
