"""Recurring schedules: messages that the leader publishes at the times of a cron expression.

Replicas never evaluate an expression, so they need no time zone data: each command carries the next time. One command
appends the message and advances the schedule, and is refused unless the schedule is still as the leader saw it.

Invariant: each time of a schedule is published at most once.
"""

from collections.abc import Callable, Container, Iterable
from enum import IntEnum
from typing import Literal

import msgspec
from msgspec.structs import replace

from corgi.base.auth.directory import Owner
from corgi.base.errors import CorgiError
from corgi.base.ids import Slot, TopicId
from corgi.base.jobs.declarations import Origin
from corgi.base.limits import MIB

SCHEDULES_MAX = 10_000  # in one Paxos group
SCHEDULE_BYTES_MAX = 16 * MIB  # of their messages together

Missed = Literal["once", "all", "skip"]
ScheduleKey = tuple[TopicId, str]


class Phase(IntEnum):
    """The state of one copy of a schedule (``broker/delays/schedule_moves``). Only an active copy fires."""

    ACTIVE = 0
    PENDING = 1  # put, and waiting for the times of its predecessor
    STOPPED = 2  # replaced, and keeping its times for its successor
    DELETED = 3  # only in a ``Transition``


class Schedule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A schedule, and the record that creates or replaces it.

    Attributes:
        batch: The message, as a batch of one record.
        next_ms: Its next time, or -1 if the expression has no more.
        last_ms: The last time that was published, or -1.
        version: The slot in which it was last replaced.
        owner: The user who last put it, from ``levels.OWNERS`` on.
        generation: Orders the copies in different Paxos groups. It is 0 below ``levels.SCHEDULE_MOVES``.
        origin: Who last put it, from ``levels.DECLARATIONS`` on.
    """

    topic: TopicId
    name: str
    partition: int
    cron: str
    zone: str
    missed: Missed
    batch: bytes
    next_ms: int
    last_ms: int = -1
    version: int = 0
    owner: Owner | None = None
    generation: int = 0
    phase: Phase = Phase.ACTIVE
    origin: Origin = Origin.UNKNOWN

    def stored_fields(self) -> tuple[object, ...]:
        """Return what to encode. The fields of feature levels 8 and 11 are omitted unless they are used."""
        fields = msgspec.structs.astuple(self)
        return fields if self.origin else fields[:-1] if self.generation or self.phase else fields[:-3]


class Transition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record that changes the phase of a schedule at ``version``. Only an activation uses the times (level 8)."""

    topic: TopicId
    name: str
    version: int
    phase: Phase
    next_ms: int = -1
    last_ms: int = -1


class Fired(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record that advances a schedule from ``due_ms``. ``published_ms`` is -1 if the command has no message."""

    topic: TopicId
    name: str
    version: int
    due_ms: int
    published_ms: int
    next_ms: int


class Deleted(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The record that deletes a schedule."""

    topic: TopicId
    name: str


class Schedules:
    """The schedules of one Paxos group. ``changed`` lists keys for the scheduler, and is not replicated.

    The ``stage_`` methods raise CorgiError, or return a function that makes the change.
    """

    __slots__ = ("_bytes", "by_key", "changed")

    def __init__(self) -> None:
        self.by_key: dict[ScheduleKey, Schedule] = {}
        self.changed: dict[ScheduleKey, None] = {}
        self._bytes = 0

    @property
    def message_bytes(self) -> int:
        return self._bytes

    def stage_put(self, new: Schedule, slot: Slot) -> Callable[[], None]:
        """An unchanged expression keeps its next time, so that a program may put its schedules at every start."""
        key = new.topic, new.name
        old = self.by_key.get(key)
        self._check_capacity(old, new)
        if old is not None and (old.origin, new.origin) == (Origin.OPERATOR, Origin.TAKEOVER):
            raise CorgiError("unsettled", "an operator has put the schedule meanwhile")
        if old is not None and (old.cron, old.zone) == (new.cron, new.zone):
            new = replace(new, next_ms=old.next_ms)
        elif old is not None and new.generation and new.last_ms < new.next_ms <= old.last_ms:
            raise CorgiError("unsettled", "the schedule has fired meanwhile")
        if old is not None and new.generation:
            phase = Phase.ACTIVE if old.phase is Phase.ACTIVE else Phase.PENDING
            new = replace(new, generation=max(old.generation, new.generation), phase=phase)
        return lambda: self._set(key, replace(new, last_ms=old.last_ms if old else -1, version=slot))

    def stage_transition(self, change: Transition, slot: Slot) -> Callable[[], None]:
        key = change.topic, change.name
        old = self.by_key.get(key)
        if old is None or old.version != change.version:
            raise CorgiError("unsettled", "the schedule has changed meanwhile")
        new = replace(old, phase=change.phase, version=slot)
        if change.phase is Phase.ACTIVE:
            new = replace(new, next_ms=change.next_ms, last_ms=change.last_ms)
        return lambda: self._set(key, None if change.phase is Phase.DELETED else new)

    def stage_fired(self, fired: Fired) -> Callable[[], None]:
        key = fired.topic, fired.name
        old = self.by_key.get(key)
        if old is None or (old.version, old.next_ms) != (fired.version, fired.due_ms):
            raise CorgiError("unsettled", "the schedule has fired or changed meanwhile")
        last_ms = old.last_ms if fired.published_ms < 0 else fired.published_ms
        return lambda: self._set(key, replace(old, next_ms=fired.next_ms, last_ms=last_ms))

    def stage_delete(self, deleted: Deleted) -> Callable[[], None]:
        key = deleted.topic, deleted.name
        if key not in self.by_key:
            raise CorgiError("unknown-schedule", f"the topic has no schedule {deleted.name!r}")
        return lambda: self._set(key, None)

    def copy(self, schedule: Schedule) -> None:
        """Set a schedule of a mirrored partition. Raises CorgiError "too-many-schedules"."""
        key = schedule.topic, schedule.name
        self._check_capacity(self.by_key.get(key), schedule)
        self._set(key, schedule)

    def discard(self, topic: TopicId, partition: int, name: str) -> None:
        """Delete a schedule of a mirrored partition, if it has one of that name."""
        if (old := self.by_key.get((topic, name))) is not None and old.partition == partition:
            self._set((topic, name), None)

    def resumed(self, topic: TopicId) -> None:
        """Let the scheduler plan the schedules of a topic that is no longer mirrored or frozen."""
        self.changed.update(dict.fromkeys([key for key in self.by_key if key[0] == topic]))

    def close(self, partitions: Container[tuple[TopicId, int]]) -> None:
        """Delete the schedules of partitions that were closed."""
        for key in [key for key, one in self.by_key.items() if (one.topic, one.partition) in partitions]:
            self._set(key, None)

    def load(self, schedules: Iterable[Schedule]) -> None:
        """Add schedules from a snapshot."""
        for schedule in schedules:
            self._set((schedule.topic, schedule.name), schedule)

    def _check_capacity(self, old: Schedule | None, new: Schedule) -> None:
        if old is None and len(self.by_key) >= SCHEDULES_MAX:
            raise CorgiError("too-many-schedules", f"a Paxos group holds at most {SCHEDULES_MAX} schedules")
        if self._bytes + len(new.batch) - (len(old.batch) if old else 0) > SCHEDULE_BYTES_MAX:
            text = f"the scheduled messages of a Paxos group may have at most {SCHEDULE_BYTES_MAX} bytes together"
            raise CorgiError("too-many-schedules", text)

    def _set(self, key: ScheduleKey, schedule: Schedule | None) -> None:
        if (old := self.by_key.pop(key, None)) is not None:
            self._bytes -= len(old.batch)
        if schedule is None:
            self.changed.pop(key, None)
        else:
            self.by_key[key] = schedule
            self.changed[key] = None
            self._bytes += len(schedule.batch)
