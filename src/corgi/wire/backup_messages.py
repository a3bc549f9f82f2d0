"""Requests for taking and reading a backup, and their validation. See the protocol reference."""

from enum import IntEnum
from typing import ClassVar, override

from corgi.base.ids import GroupId, NodeId, Slot
from corgi.base.limits import GROUPS_MAX
from corgi.wire.messages import WireMessage, WireRequest
from corgi.wire.ranges import I64, TIMEOUT_MS_MAX, check_range

PAUSE_MS = 80  # leaves 20 ms of a 100 ms budget for late timers and for the write itself
PAUSE_MS_MAX = 5_000
READ_SLOTS_MAX = 1024


class TakeCut(WireRequest, frozen=True, array_like=True, gc=False):
    """Takes a consistent cut of all durable Paxos groups. Each attempt pauses writes for at most ``pause_ms``.

    With ``memory``, the cut also has the memory groups that have topics and are available.
    """

    TYPE: ClassVar[int] = 48
    timeout_ms: int = 30_000
    pause_ms: int = PAUSE_MS
    memory: bool = False

    @override
    def check(self) -> None:
        check_range("pause_ms", self.pause_ms, 1, PAUSE_MS_MAX)
        _check_timeout(self)


class CutPart(WireMessage, frozen=True, array_like=True, gc=False):
    """One Paxos group in a cut: its last slot, and the node from which to read it."""

    group: GroupId
    slot: Slot
    node: NodeId


class TakeCutReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``groups`` and ``memory_groups`` are the counts at bootstrap. ``paused_us`` is the longest pause of writes."""

    TYPE: ClassVar[int] = 176
    error: int
    message: str = ""
    cut: int = 0
    time_ms: int = 0
    cluster: str = ""
    groups: int = 0
    memory_groups: int = 0
    parts: tuple[CutPart, ...] = ()
    attempts: int = 0
    paused_us: int = 0


class CutAccess(IntEnum):
    """What a ReadCut does. Every kind but RELEASE extends the cut's lease on the node."""

    SNAPSHOT = 0  # read the group's snapshot from ``offset`` on
    VALUES = 1  # read the values of ``slots``
    KEEP = 2
    RELEASE = 3  # discard all groups of the cut on this node


class ReadCut(WireRequest, frozen=True, array_like=True, gc=False):
    """Reads from one Paxos group of a cut, on the node that the cut names for it. ``access`` is a CutAccess."""

    TYPE: ClassVar[int] = 49
    cut: int
    group: GroupId
    access: int
    offset: int = 0
    slots: tuple[Slot, ...] = ()

    @override
    def check(self) -> None:
        check_range("cut", self.cut, 1, I64)
        check_range("group", self.group, 0, GROUPS_MAX - 1)
        check_range("access", self.access, min(CutAccess), max(CutAccess))
        check_range("offset", self.offset, 0, I64)
        check_range("the number of slots", len(self.slots), int(self.access == CutAccess.VALUES), READ_SLOTS_MAX)
        for slot in self.slots:
            check_range("slot", slot, 1, I64)


class ReadCutReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The payload is a part of the snapshot, which has ``size`` bytes, or the values of the first requested slots.

    ``lengths`` has an entry for each of those values. It is 0 for a value that is corrupt on every replica.
    """

    TYPE: ClassVar[int] = 177
    error: int
    message: str = ""
    size: int = 0
    lengths: tuple[int, ...] = ()


class ResumeRestored(WireRequest, frozen=True, array_like=True, gc=False):
    """Resumes retention and timers, which are paused in a restored cluster."""

    TYPE: ClassVar[int] = 107
    timeout_ms: int = 10_000

    @override
    def check(self) -> None:
        _check_timeout(self)


class ResumeRestoredReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 235
    error: int
    message: str = ""


def _check_timeout(message: TakeCut | ResumeRestored) -> None:
    check_range("timeout_ms", message.timeout_ms, 1, TIMEOUT_MS_MAX)
