"""The requests with which a mirror writes to its topics and reads its progress. See the protocol reference."""

from typing import ClassVar, override

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.mirroring.mirrors import (
    CURSORS_MAX,
    ENTRIES_MAX,
    REPORT_BYTES_MAX,
    CopiedCursor,
    MirrorEntry,
    MirrorReport,
)
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import TIMEOUT_MS_MAX, check_partition, check_range, check_text

GROUPS_MAX = 256  # consumer groups per DescribeMirror


class WriteMirror(WireRequest, frozen=True, array_like=True, gc=False):
    """Changes mirrored partitions of one Paxos group. The payload has the batches of the entries, in order."""

    TYPE: ClassVar[int] = 90
    entries: tuple[MirrorEntry, ...]
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)
        check_range("number of entries", len(self.entries), 1, ENTRIES_MAX)
        check_range("number of cursors", sum(len(entry.cursors) for entry in self.entries), 0, CURSORS_MAX)
        for entry in self.entries:
            check_partition(entry.topic, entry.partition)
            if entry.report is not None:
                check_range("size of a report", len(msgspec.msgpack.encode(entry.report)), 0, REPORT_BYTES_MAX)

    @override
    def check_payload(self, payload: memoryview) -> None:
        total = sum(entry.length for entry in self.entries)
        if total != len(payload):
            raise CorgiError("malformed-frame", f"the entries name {total} bytes, but the payload has {len(payload)}")


class WriteMirrorReply(WireMessage, frozen=True, array_like=True, gc=False):
    """For each entry: error number, and the partition's end offset afterwards. It is empty if ``error`` is set."""

    TYPE: ClassVar[int] = 218
    error: int
    message: str = ""
    results: tuple[tuple[int, Offset], ...] = ()


class DescribeMirror(WireRequest, frozen=True, array_like=True, gc=False):
    """Reads mirrored partitions of one Paxos group linearizably, with the cursors of the consumer groups ``groups``."""

    TYPE: ClassVar[int] = 91
    partitions: tuple[tuple[TopicId, int], ...]
    groups: tuple[str, ...] = ()
    timeout_ms: int = 10_000
    reports: bool = False
    handovers: bool = False

    @override
    def check(self) -> None:
        check_range("timeout_ms", self.timeout_ms, 0, TIMEOUT_MS_MAX)
        check_range("number of partitions", len(self.partitions), 1, ENTRIES_MAX)
        check_range("number of consumer groups", len(self.groups), 0, GROUPS_MAX)
        for topic, partition in self.partitions:
            check_partition(topic, partition)
        for name in self.groups:
            check_text("group name", name)


class MirrorInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """A mirrored partition. ``epoch``, ``problem`` and ``round`` are as in ``MirrorEntry``.

    Attributes:
        source_end: The source's end offset, or -1. The last ``open_offsets`` have waited ``open_ms`` for a transaction.
        silent_ms: The time since a mirror last reached the source partition, or -1 if none has.
        behind_ms: The time since the copy was last complete, or else since it began.
        local: The names of the consumer groups that have moved one of ``cursors`` in this cluster.
        jobs_round: The ``round`` for the next ``JobEntry``.
        jobs_behind_ms: The time since the source had the job state that the copy has, or -1 if none was copied.
        skipped: The number of offsets that the source deleted before they were copied, most recently ``last_skipped``.
        report: The mirror's report, if it was requested and fits in the reply.
        report_ms: The time since that was stored, or -1 if there is none.
        own_groups: The consumer groups whose jobs have progress of their own in this cluster.
        early_jobs_ms: For how long its settlements have been ahead of their results (ADR 61), or -1.
        early_offsets_ms: The same for its committed offsets.
        gap_end: The end of its last gap whose jobs may lack results, 0 if it has none, or -1 if that is unknown.
    """

    topic: TopicId
    partition: int
    start: Offset
    end: Offset
    epoch: int
    source_end: int
    silent_ms: int
    behind_ms: int
    problem: str
    stopped: bool
    round: int
    cursors: tuple[CopiedCursor, ...] = ()
    local: tuple[str, ...] = ()
    jobs_round: int = 0
    jobs_behind_ms: int = -1
    open_offsets: int = 0
    open_ms: int = 0
    skipped: int = 0
    last_skipped: tuple[int, int] = (0, 0)
    report: MirrorReport | None = None
    report_ms: int = -1
    own_groups: tuple[str, ...] = ()
    early_jobs_ms: int = -1
    early_offsets_ms: int = -1
    gap_end: int = -1

    @property
    def early_ms(self) -> int:
        """For how long any of its progress has been ahead of its results, or -1."""
        return max(self.early_jobs_ms, self.early_offsets_ms)


class HandoverInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """A partition on either side of a handover (ADR 51).

    Attributes:
        in_flight: The number of its jobs that workers have. A worker that has yet to report counts as one.
        in_transaction: An open transaction may still change its messages or committed offsets.
        promoted_at: Its end offset when it was promoted, or -1.
        prepared: The number of its prepared messages that are not settled.
        prepared_since_ms: The date of the oldest of them, or -1.
    """

    topic: TopicId
    partition: int
    frozen: bool
    in_flight: int
    in_transaction: bool
    promoted_at: int
    prepared: int
    prepared_since_ms: int


class DescribeMirrorReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``partitions`` omits those that are promoted, deleted or not mirrored. ``handovers`` has all that are open."""

    TYPE: ClassVar[int] = 219
    error: int
    message: str = ""
    partitions: tuple[MirrorInfo, ...] = ()
    handovers: tuple[HandoverInfo, ...] = ()
