"""Checks of log starts: messages are deleted only at a client's request or by retention.

The history checks ignore everything below a partition's start, so the start itself must be checked. Only LOG_START and
TRIM_SETTLED commands move it. Each command is checked on the first replica that applies it. Every other replica,
restart and snapshot must then have the same start at the same slot. Ages are judged by true time.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable
from struct import Struct
from typing import NamedTuple

from corgi.base.cluster.command import Buffer, CommandKind, iter_commands
from corgi.base.errors import NOT_LEADER, UNSETTLED
from corgi.base.ids import FIRST_USER_TOPIC, GroupId, NodeId, Offset, Slot, TopicId
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.topics.retention import HISTORIES, system_bytes
from corgi.core.state.commands import decode_log_start
from corgi.core.state.rules import starts_in_gaps
from corgi.lab.sim.checks.chunks import Chunks
from corgi.lab.sim.checks.findings import Findings
from corgi.lab.sim.checks.true_time import Deadline, Kind, Periods
from corgi.lab.sim.world import true_s
lazy from corgi.core.state.machine import Machine, Outcome
lazy from corgi.core.state.partitions.index import Entry, PartitionLog
lazy from corgi.wire.messages import DeleteRecords

NAME = "log-start"
MOVING = (CommandKind.LOG_START, CommandKind.TRIM_SETTLED)
REWRITING = (CommandKind.COMPACTED, CommandKind.RECLAIM)
REWRITE_TARGET = Struct(">II")  # the topic and the partition, with which both commands begin
COPYING = (CommandKind.MIRRORED, CommandKind.COPIED_JOBS)
BEGINNING = Offset(0)

type PartitionKey = tuple[TopicId, int]
type Apply = Callable[[Slot, Buffer], list[Outcome]]


class _Move(NamedTuple):
    """A pending move of a log start to ``wanted``.

    The actual ``start`` may be higher if compaction left nothing there. ``last_bytes`` is the length of the last whole
    batch that is deleted. ``compactions`` is the partition's count of compaction commands before the value.
    ``command`` is the position of its command in the value, and ``last`` the batch of the last deleted message.
    """

    log: PartitionLog
    wanted: Offset
    start: Offset
    last_bytes: int
    compactions: int
    command: int
    kind: int
    last: Entry


class LogStarts:
    """The log starts of one run."""

    def __init__(self, findings: Findings, chunks: Chunks | None = None) -> None:
        self._chunks = chunks or Chunks(findings)
        self._violate = findings.violate
        self._tally = findings.tally
        self._time = findings.time
        self.full_disks: defaultdict[NodeId, Periods] = defaultdict(Periods)
        self._applied_at: dict[tuple[GroupId, Slot], float] = {}  # by the first replica
        self._asked: dict[PartitionKey, int] = {}  # the highest offset that clients asked to delete up to
        self._known: dict[PartitionKey, list[tuple[Slot, Offset]]] = {}  # (first slot, log start) for each move
        self._moving: dict[GroupId, set[Slot]] = {}  # slots with a command that moves a log start
        self._rewritten: dict[PartitionKey, float] = {}  # when compaction or cleanup last rewrote each
        self._seen: dict[GroupId, Slot] = {}  # the last slot that any replica has applied

    def asked(self, message: DeleteRecords) -> None:
        """Record a client's request to delete records. It must name offsets, not "the end"."""
        for topic, partition, offset in message.partitions:
            self._asked[topic, partition] = max(offset, self._asked.get((topic, partition), 0))

    def watched(self, node: NodeId, machine: Machine) -> Apply:
        """Return a wrapper of ``machine.apply`` that checks log start moves."""
        apply, group = machine.apply, machine.group
        moving = self._moving.setdefault(group, set())

        def watching(slot: Slot, value: Buffer) -> list[Outcome]:
            first = slot > self._seen.get(group, 0)
            if first:
                self._applied_at[group, slot] = self._time.now
                if any(command.kind in (*MOVING, *REWRITING, *COPYING) for command in iter_commands(value)):
                    moving.add(slot)
            outcomes = checking(slot, value, first=first) if slot in moving else apply(slot, value)
            if first:  # not earlier: if ``apply`` raises, the next replica is the first to apply the slot
                self._seen[group] = slot
            return outcomes

        def checking(slot: Slot, value: Buffer, *, first: bool) -> list[Outcome]:
            moves = _moves(machine, value, self._chunks)
            mirrored = [(log, log.start) for log in machine.partitions.values() if log.mirror is not None]
            outcomes = apply(slot, value)
            for log, before in mirrored:  # the focus on mirroring compares these with their source
                if first and log.start != before:
                    self._known.setdefault((log.topic, log.partition), []).append((slot, log.start))
                self._compare(node, slot, log)
            if first:
                self._rewritten |= dict.fromkeys(_rewritten(value, outcomes), self._time.now)
            for move in _effective(moves, outcomes) if first else ():
                self._judge(group, slot, move)
            for move in moves:
                self._compare(node, slot, move.log)
            return outcomes

        return watching

    def compare(self, node: NodeId, machine: Machine) -> None:
        """Check that every partition of the machine has the log start that belongs to its applied slot."""
        for log in machine.partitions.values():
            self._compare(node, machine.applied, log)

    def forget(self, group: GroupId, first: Slot) -> None:
        """Forget the slots from ``first`` on, because the group lost its votes and continues with other values."""
        self._seen[group] = min(self._seen.get(group, Slot(0)), Slot(first - 1))
        self._moving[group] -= {slot for slot in self._moving[group] if slot >= first}

    def _compare(self, node: NodeId, applied: Slot, log: PartitionLog) -> None:
        known = self._known.get((log.topic, log.partition), [])
        at = bisect_right(known, applied, key=lambda entry: entry[0]) - 1
        expected = known[at][1] if at >= 0 else BEGINNING
        if log.open and log.start != expected:
            text = f"node {node}: {_name(log)} begins at {log.start} after slot {applied}, elsewhere at {expected}"
            self._violate(NAME, text)

    def _judge(self, group: GroupId, slot: Slot, move: _Move) -> None:
        """Check a move that the first replica has just applied."""
        log = move.log
        known = self._known.setdefault((log.topic, log.partition), [])
        while known and known[-1][0] >= slot:
            known.pop()  # the group lost votes and chose other values
        before = known[-1][1] if known else BEGINNING
        known.append((slot, log.start))
        if move.kind == CommandKind.TRIM_SETTLED and log.settings.settling_groups and log.start >= before:
            return  # ``queue_ledger`` checks what cleanup deletes
        compacted_too = log.cleaned.commands != move.compactions  # the same value may have made a hole at the start
        if log.start < before or log.start < move.start or (log.start > move.start and not compacted_too):
            text = f"{_name(log)} began at {before}, is to begin at {move.wanted}, and begins at {log.start}"
            self._violate(NAME, text)
        elif self._unjustified(group, move):
            text = f"{_name(log)} began at {before} and begins at {log.start}, which was never requested"
            self._violate(NAME, f"{text}: {log.bytes} bytes are left, {move.last_bytes} went last, {log.config}")

    def _unjustified(self, group: GroupId, move: _Move) -> bool:
        """Return whether neither a request nor retention justifies the move."""
        log = move.log
        age_ms, size = log.settings.retention
        if log.topic < FIRST_USER_TOPIC:
            age_ms, size = UNLIMITED, system_bytes(log.topic)
        asked = move.wanted <= self._asked.get((log.topic, log.partition), 0)
        if asked or (size != UNLIMITED and self._live_bytes(group, log) + move.last_bytes > size):
            return self._tally.fails(NAME, broken=False)
        stored_at = self._applied_at.get((group, move.last.slot), 0.0)
        if log.topic in HISTORIES:  # a full disk deletes the history of traces early
            was_full = any(periods.overlaps(stored_at, self._time.now) for periods in self.full_disks.values())
            return self._tally.fails(NAME, broken=not was_full)
        if age_ms != UNLIMITED:
            return self._time.too_early(NAME, expiry(move.last.max_timestamp, stored_at, age_ms), self._time.now)
        rewritten_at = self._rewritten.get((log.topic, log.partition))  # perhaps after the leader had measured it
        shrinks = size != UNLIMITED and rewritten_at is not None and not self._time.waited(rewritten_at, self._time.now)
        return self._tally.fails(NAME, broken=True, exemption="partition was rewritten" if shrinks else "")

    def _live_bytes(self, group: GroupId, log: PartitionLog) -> int:
        """Return the size of the batches from the log start on. The first chunk may have earlier ones."""
        first = self._chunks.batches(group, log.entry(0)) if log.count else ()
        return log.bytes - sum([batch.length for batch in first if batch.end_offset <= log.start])


def expiry(timestamp_ms: int, stored_at: float, age_ms: int) -> Deadline:
    """Return when a message reaches an age. With a future timestamp or none, it ages from when it was stored."""
    if timestamp_ms >= 0 and true_s(timestamp_ms) <= stored_at:
        return Deadline(Kind.DATE, stored_at, true_s(timestamp_ms + age_ms))
    return Deadline(Kind.DELAY, stored_at, stored_at + age_ms / 1000)


def _name(log: PartitionLog) -> str:
    return f"partition {log.topic}/{log.partition}"


def _moves(machine: Machine, value: Buffer, chunks: Chunks) -> list[_Move]:
    """Return the log start moves that this value asks for."""
    found: list[_Move] = []
    for position, command in enumerate(iter_commands(value)):
        wanted = decode_log_start(command.body) if command.kind in MOVING else None
        for topic, partition, offset in wanted.starts if wanted is not None else ():
            log = machine.partitions.get((TopicId(topic), partition))
            if log is None or not log.open or not log.count or offset <= log.start:
                continue
            i = log.find(Offset(offset))
            start = log.end if i == log.count else max(Offset(offset), log.entry(i).base_offset)
            if command.kind == CommandKind.LOG_START and starts_in_gaps(log, machine.level):
                start = min(start, Offset(offset))
            near = map(log.entry, range(max(i - 1, 0), min(i + 1, log.count)))
            batches = [batch for entry in near for batch in chunks.batches(machine.group, entry)]
            last_bytes = next((batch.length for batch in reversed(batches) if batch.end_offset <= offset), 0)
            last = next((batch for batch in reversed(batches) if batch.base_offset < offset), batches[0])
            fields = (last_bytes, log.cleaned.commands, position, command.kind, last)
            found.append(_Move(log, Offset(offset), start, *fields))
    return found


def _rewritten(value: Buffer, outcomes: list[Outcome]) -> list[PartitionKey]:
    """Return the partitions that this value may have shrunk. Chunks and uploads keep every byte, and do not count."""
    commands = zip(iter_commands(value), outcomes, strict=True)
    bodies = [command.body for command, outcome in commands if command.kind in REWRITING and not outcome.error]
    return [(TopicId(topic), partition) for topic, partition in map(REWRITE_TARGET.unpack_from, bodies)]


def _effective(moves: list[_Move], outcomes: list[Outcome]) -> list[_Move]:
    """Return the furthest move of each partition. A command that is fenced or abandoned must move nothing.

    A partition that the same value has closed has no start to judge.
    """
    valid = [move for move in moves if move.log.open and outcomes[move.command].error not in (NOT_LEADER, UNSETTLED)]
    valid.sort(key=lambda move: move.wanted)
    return list({(move.log.topic, move.log.partition): move for move in valid}.values())
