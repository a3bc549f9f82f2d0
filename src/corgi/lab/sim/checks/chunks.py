"""The check that a chunk holds exactly the batches that it replaces, and the view of a log as single batches."""

from collections.abc import Iterator
lazy from collections.abc import Callable

from corgi.base.batches.batch import PREFIX_BYTES
from corgi.base.batches.objects import is_object
from corgi.base.cluster.command import Buffer, CommandKind, iter_commands
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, Slot
from corgi.lab.sim.checks.findings import Findings
lazy from corgi.core.state.machine import Machine, Outcome
lazy from corgi.core.state.partitions.index import Entry, PartitionLog

NAME = "chunk-changed"
MERGING = frozenset({CommandKind.CHUNKED, CommandKind.OFFLOADED})
REWRITING = frozenset({CommandKind.COMPACTED, CommandKind.RECLAIM})

type Apply = Callable[[Slot, Buffer], list[Outcome]]


class Chunks:
    """Keeps the values of one run, and compares a partition's batches before and after they are merged."""

    def __init__(self, findings: Findings) -> None:
        self._violate = findings.violate
        self._tally = findings.tally
        self._values: dict[tuple[GroupId, Slot], bytes] = {}

    def watched(self, machine: Machine, apply: Apply) -> Apply:
        """Return a wrapper of ``apply`` that checks each value on the first replica that applies it."""

        def watching(slot: Slot, value: Buffer) -> list[Outcome]:
            if self._values.get((machine.group, slot)) == value:
                return apply(slot, value)
            self._values[machine.group, slot] = bytes(value)
            kinds = {command.kind for command in iter_commands(value)}
            if not kinds & MERGING:
                return apply(slot, value)
            logs = [log for log in machine.partitions.values() if log.topic >= FIRST_USER_TOPIC]
            before = {log: log.freeze() for log in logs}
            outcomes = apply(slot, value)
            for log in [log for log in logs if log.open and log.cleaned.commands != before[log].cleaned.commands]:
                old = type(log)(log.topic, log.partition)
                old.become(before[log])
                self._compare(machine.group, old, log, slot, rewritten=bool(kinds & REWRITING))
            return outcomes

        return watching

    def remember(self, group: GroupId, slot: Slot, value: Buffer) -> None:
        """Record an object, or a value that was applied before this cluster was recovered."""
        self._values[group, slot] = bytes(value)

    def value(self, group: GroupId, slot: Slot) -> bytes:
        return self._values[group, slot]

    def inherit(self, old: Chunks) -> None:
        self._values.update(old._values)

    def batches(self, group: GroupId, entry: Entry) -> Iterator[Entry]:
        """Yield the batches of an entry, each with the slot that first stored it."""
        if not entry.chunk:
            yield entry
            return
        value = self._values[group, entry.slot]
        for batch, slot in zip(entry.batches(value), entry.directory(value).slots, strict=True):
            yield batch._replace(slot=Slot(slot))

    def _compare(self, group: GroupId, old: PartitionLog, new: PartitionLog, slot: Slot, *, rewritten: bool) -> None:
        chunks = [entry for entry in map(new.entry, range(new.count)) if entry.chunk]
        known = {entry.slot for entry in map(old.entry, range(old.count))}
        for chunk in [one for one in chunks if one.slot == slot or (is_object(one.slot) and one.slot not in known)]:
            if (group, chunk.slot) not in self._values:
                self._violate("object-missing", f"{new}: the object {chunk.slot:x} is committed, but was never stored")
                continue
            replaced = map(old.entry, range(old.find(chunk.base_offset), old.find(chunk.end_offset)))
            expected = [one for entry in replaced for one in self._contents(group, entry)]
            differs = self._contents(group, chunk) != expected
            if self._tally.fails(NAME, differs, "rewritten in the same value" if rewritten else ""):
                self._violate(
                    NAME, f"{new}: the chunk at {chunk.base_offset} differs from the batches that it replaced"
                )

    def _contents(self, group: GroupId, entry: Entry) -> list[tuple[object, ...]]:
        value = self._values[group, entry.slot]
        return [
            (
                one.base_offset,
                one.records,
                one.epoch,
                one.max_timestamp,
                one.slot,
                bytes(one.data(value)[PREFIX_BYTES:]),
            )
            for one in self.batches(group, entry)
        ]
