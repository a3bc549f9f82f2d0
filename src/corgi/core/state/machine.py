"""The replicated state machine of one Paxos group. ``apply`` deduplicates, checks and executes a value's commands.

It reads only the value and this group's state, so replicas that have applied the same slots are equal. ``digest``
verifies that. No value makes it raise: a command that is malformed or has no rule is refused on every replica.

A DATA command with guards, records or FLAG_ATOMIC is atomic. Otherwise its batches are independent. A client request
has one command per Paxos group, and a sequence break in one partition must not fail the other partitions.

Invariant: a refused command changes nothing, except that its outcome is recorded.
"""

import struct
from collections.abc import Callable

from corgi.base import errors, levels
from corgi.base.cluster.command import (
    ANY_WRITER,
    APPEND_ENTRY,
    COMMAND_HEADER,
    COMMAND_HEADER_BYTES,
    DATA_HEADER,
    FENCE,
    FLAG_FENCED,
    FORMAT_VERSION,
    NO_WRITER,
    VALUE_HEADER,
    VALUE_HEADER_BYTES,
    Buffer,
    CommandKind,
)
from corgi.base.cluster.replica_sets import changed, may_change_set
from corgi.base.errors import InvariantError
from corgi.base.ids import Elapsed, GroupId, Origin, Slot, TopicId
from corgi.base.limits import CLOCK_SKEW_MS_MAX, CLOCK_STEP_MS
from corgi.base.support.tuples import new
from corgi.core.state import rules
from corgi.core.state.atomic.transaction_rules import apply_marker
from corgi.core.state.commands import FLAG_ATOMIC
from corgi.core.state.group_state import GroupState
from corgi.core.state.metadata.directory import apply_users
from corgi.core.state.mirroring.copied_jobs import apply_copied_jobs
from corgi.core.state.mirroring.mirrored import apply_mirrored
from corgi.core.state.outcomes import AppendResult, Outcome, admit
from corgi.core.state.partitions.chunking import apply_chunked
from corgi.core.state.partitions.compaction import apply_compacted
from corgi.core.state.partitions.index import Dropped, PartitionLog
from corgi.core.state.partitions.offloading import apply_offloaded, apply_ownership
from corgi.core.state.partitions.reclaim import apply_reclaim
from corgi.core.state.partitions.spooled import apply_spooled
from corgi.core.state.views import VIEWS

__all__ = ["AppendResult", "Machine", "Outcome"]

_SINGLE = struct.Struct(">HHIIII")  # the header and table of a DATA body with one batch
_SINGLE_BYTES = _SINGLE.size
_DATA = int(CommandKind.DATA)
_DATE_SLACK_MS = 1_000  # the date that is reported for a deadline changes only by more than this
_DIGEST_START = 0xCBF2_9CE4_8422_2325  # 64-bit FNV-1a, over numbers instead of bytes
_DIGEST_FACTOR = 0x0000_0100_0000_01B3
_DIGEST_MASK = 0xFFFF_FFFF_FFFF_FFFF

# The other commands that have a result for each of their entries.
_WITH_RESULTS: dict[int, Callable[[GroupState, Buffer, int, int], tuple[int, tuple[AppendResult, ...]]]] = {
    CommandKind.SPOOLED: apply_spooled,
    CommandKind.MIRRORED: apply_mirrored,
    CommandKind.COPIED_JOBS: apply_copied_jobs,
}


class Machine(GroupState):
    """A Paxos group's state, and the application of values to it.

    ``digest`` is a 64-bit hash of all applied values and their outcomes.
    """

    def __init__(self, group: GroupId, groups: int) -> None:
        super().__init__(group, groups, VIEWS)
        self._topic_changes = self.topics.watch() if self.topics else {}
        self.digest = _DIGEST_START
        self.was_change = False  # the last applied value was a replica set change, valid or not

    def take_appended(self) -> list[PartitionLog]:
        """Return the partitions that changed or were closed since the previous call."""
        moved = self._moved
        if moved:
            self._moved = []
            for log in moved:
                log.moved = False
        return moved

    def take_dropped(self) -> list[Dropped]:
        """Return the batches that were removed from an index since the previous call."""
        dropped = self.dropped
        if dropped:
            self.dropped = []
        return dropped

    def take_topic_changes(self) -> list[str]:
        """Return the topics created, altered or deleted since the previous call. Only Paxos group 0 has any."""
        names = list(dict.fromkeys(self._topic_changes.values()))
        self._topic_changes.clear()
        return names

    def take_opened(self) -> list[TopicId]:
        """Return the topics whose partitions were opened, changed or closed here since the previous call."""
        topics = list(self._opened)
        self._opened.clear()
        return topics

    def apply(self, slot: Slot, value: Buffer) -> list[Outcome]:
        """Apply the next slot's value, and return one outcome per command. A duplicate returns its first outcome.

        If the lengths in a value are inconsistent, the rest of it is skipped. That can only be the proposer's fault,
        because the CRC is checked when a value enters the node. Raises InvariantError if ``slot`` is not the next.
        """
        if slot != self.applied + 1:
            raise InvariantError(f"slot {slot} is applied after {self.applied}")
        self.applied = slot
        self.stored = self.work = 0
        outcomes: list[Outcome] = []
        size = len(value)
        version = writer = count = timestamp_ms = crc = passed_ms = 0
        if size >= VALUE_HEADER_BYTES:
            version, _, writer, count, timestamp_ms, crc, passed_ms = VALUE_HEADER.unpack_from(value)
        if version == FORMAT_VERSION:
            self._pass_time(timestamp_ms, passed_ms, writer)
        else:
            count = 0
        self.was_change = may_change_set(value)
        if self.was_change and self.level >= levels.REPLICA_SETS:
            self.replica_set = changed(self.replica_set, slot, value)
        at = VALUE_HEADER_BYTES
        digest = ((self.digest ^ slot) * _DIGEST_FACTOR ^ crc) * _DIGEST_FACTOR & _DIGEST_MASK
        for _ in range(count):
            if at + COMMAND_HEADER_BYTES > size:
                break
            header = COMMAND_HEADER.unpack_from(value, at)
            end = at + header[3]
            if header[3] < COMMAND_HEADER_BYTES or end > size:
                break
            outcome = self._command(value, at + COMMAND_HEADER_BYTES, end, header)
            outcomes.append(outcome)
            digest = (digest ^ outcome[2]) * _DIGEST_FACTOR & _DIGEST_MASK
            for result in outcome[3]:
                digest = (digest ^ result[1] & _DIGEST_MASK) * _DIGEST_FACTOR & _DIGEST_MASK
            at = end
        self.digest = digest
        self.work += len(outcomes) + self.stored
        return outcomes

    def _pass_time(self, date_ms: int, passed_ms: int, writer: int) -> None:
        """Advance log time and elapsed time to the value being applied."""
        if date_ms > self.log_time_ms:
            self.log_time_ms = date_ms
            if date_ms >= self.timeline.next_ms:
                self.timeline.extend(self.applied, date_ms)
        if self.level < levels.ELAPSED_TIME:
            self.elapsed_ms = Elapsed(self.log_time_ms)
            return
        if writer in (self.timed_writer, ANY_WRITER):
            self.elapsed_ms = Elapsed(self.elapsed_ms + passed_ms)
        elif writer != NO_WRITER:  # it may be newer than the leader's next values, whose time would cut its deadlines
            self.timed_writer = NO_WRITER
        if date_ms > 0 and abs(date_ms - self.elapsed_ms - self.date_shift_ms) > _DATE_SLACK_MS:
            self.date_shift_ms = date_ms - self.elapsed_ms
        if 0 < date_ms < self.log_time_ms - CLOCK_SKEW_MS_MAX:
            self.log_time_was_ms, self.log_time_ms = self.log_time_max_ms, date_ms
        if 0 < date_ms < self.timeline.next_ms - CLOCK_STEP_MS:
            self.timeline.behind(self.applied, date_ms, self.elapsed_ms)

    def knows(self, origin: Origin, counter: int) -> bool:
        """Return whether the command was applied, or was abandoned by its origin."""
        window = self.windows.get(origin >> 48)
        if window is None or window.origin < origin:
            return False
        return window.origin > origin or counter < window.resolved or counter in window.outcomes

    def _command(
        self, value: Buffer, at: int, end: int, header: tuple[int, int, int, int, Origin, int, int]
    ) -> Outcome:
        """Apply the command with the body ``value[at:end]``, or return its first outcome if it is a duplicate."""
        version, kind, flags, _, origin, counter, resolved = header
        window = self.windows.get(origin >> 48)
        if window is None or window.origin != origin:
            window = admit(self.windows, origin)
        if window is None or counter < window.resolved:
            return self._refused(
                origin, counter, errors.UNSETTLED, "the command was abandoned, or its node has restarted"
            )
        if resolved > window.resolved:
            if resolved > counter:
                return self._refused(origin, counter, rules.MALFORMED, "a command cannot settle itself")
            window.forget_below(resolved)
        outcome = window.outcomes.get(counter)
        if outcome is not None:
            return outcome
        deposed = False
        if flags & FLAG_FENCED and self.level >= levels.FENCED_WRITES and end - at >= FENCE.size:
            flags, end = flags ^ FLAG_FENCED, end - FENCE.size
            deposed = self.leader_ballot > FENCE.unpack_from(value, end)[0]
        self.eventful |= kind != _DATA
        if version != FORMAT_VERSION or flags & ~FLAG_ATOMIC:
            outcome = self._refused(origin, counter, rules.UNSUPPORTED, f"command format {version}, flags {flags:#x}")
        elif deposed:
            outcome = self._refused(origin, counter, errors.NOT_LEADER, "another leader has taken over")
        elif kind == _DATA:
            outcome = self._data(value, at, end, flags, origin, counter)
        elif (apply := _WITH_RESULTS.get(kind)) is not None:
            outcome = Outcome(origin, counter, *apply(self, value, at, end), self.log_time_ms)
        else:
            error, detail = self._other(kind, value, at, end)
            outcome = Outcome(origin, counter, error, (), self.log_time_ms, detail)
        window.outcomes[counter] = outcome
        return outcome

    def _other(self, kind: int, value: Buffer, at: int, end: int) -> rules.Verdict:
        if kind == CommandKind.COMPACTED:
            return apply_compacted(self, value, at, end)
        if kind == CommandKind.RECLAIM:
            return apply_reclaim(self, value, at, end)
        if kind == CommandKind.CHUNKED:
            return apply_chunked(self, value, at, end)
        if kind == CommandKind.OFFLOADED:
            return apply_offloaded(self, value[at:end])
        if kind == CommandKind.OWNERSHIP:
            return apply_ownership(self, value[at:end])
        if kind == CommandKind.MARKER:
            return apply_marker(self, value, at, end)
        if kind == CommandKind.USERS:
            return apply_users(self, value, at, end)
        return rules.apply_rule(self, kind, value[at:end])

    def _data(self, value: Buffer, at: int, end: int, flags: int, origin: Origin, counter: int) -> Outcome:
        batch_at = at + _SINGLE_BYTES
        if batch_at <= end:
            guards, records, count, topic, partition, length = _SINGLE.unpack_from(value, at)
            if count == 1 and not (guards or records or flags):
                if batch_at + length != end:
                    return self._refused(origin, counter, rules.MALFORMED, "a batch does not fill its command")
                result = self.append(value, topic, partition, batch_at, length)
                return new(Outcome, (origin, counter, result[0], (result,), self.log_time_ms, ""))
        elif end - at < DATA_HEADER.size:
            return self._refused(origin, counter, rules.MALFORMED, "a data command is too short")
        guards, records, count = DATA_HEADER.unpack_from(value, at)
        if guards or records or flags:
            self.eventful = True
            (error, detail), results = rules.apply_atomic(self, value, at, end)
            return new(Outcome, (origin, counter, error, results, self.log_time_ms, detail))
        return self._independent(value, at + DATA_HEADER.size, count, end, origin, counter)

    def _independent(self, value: Buffer, at: int, count: int, end: int, origin: Origin, counter: int) -> Outcome:
        """Append any number of batches, each with its own result."""
        batch_at = at + count * APPEND_ENTRY.size
        if batch_at > end:
            return self._refused(origin, counter, rules.MALFORMED, "a data command ends inside its table")
        table = list(APPEND_ENTRY.iter_unpack(value[at:batch_at]))
        if batch_at + sum([length for _, _, length in table]) != end:
            return self._refused(origin, counter, rules.MALFORMED, "the batches do not fill their command")
        results = []
        for topic, partition, length in table:
            results.append(self.append(value, topic, partition, batch_at, length))
            batch_at += length
        refused = bool(results) and all(result.error for result in results)
        error = results[0].error if refused else errors.OK
        return Outcome(origin, counter, error, tuple(results), self.log_time_ms)

    def _refused(self, origin: Origin, counter: int, error: int, detail: str) -> Outcome:
        return Outcome(origin, counter, error, (), self.log_time_ms, detail)
