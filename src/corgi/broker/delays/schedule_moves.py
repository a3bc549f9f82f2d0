"""Puts and deletions of a schedule, which a new key can move to another Paxos group.

A put is decided by one write. It replaces the copy in its own Paxos group, or adds a pending one. The copy with the
highest generation wins, and among equals the one in the highest Paxos group. Any node can then complete the move:

1. Stop the other copies, which makes their times final.
2. Activate the winner with those times.
3. Delete the other copies.

The Paxos groups are not read at one instant, so a step needs two readings with the same versions, and it applies only
to the version that was read. Of two concurrent puts, at least one therefore sees the other before it is activated.

Invariant: a copy is activated only while all others are stopped.
"""

from collections.abc import Collection, Iterator

import msgspec
from msgspec.structs import replace

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.base.jobs.cron import next_time_ms
from corgi.base.jobs.declarations import Origin
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.doubts import after_write
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.waits import Deadline, failure_of, write
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.schedules import Phase, Schedule, Transition

CLOCK_STEP_MS = 60_000  # a published time that is further in the future comes from clocks that were set back since

Copies = dict[GroupId, Schedule]


class ScheduleName(msgspec.Struct, frozen=True, array_like=True, gc=False):
    topic: TopicId
    name: str


class ScheduleMoves:
    """See the module. It keeps no state, and each coroutine raises the errors of its queries and writes."""

    def __init__(self, host: ServiceHost, queries: Queries) -> None:
        self._host = host
        self._queries = queries

    async def put(self, group: GroupId, new: Schedule, deadline: Deadline) -> Schedule:
        """Store a schedule in ``group``, and return it with its times, even if a later change has replaced it."""
        name = ScheduleName(new.topic, new.name)
        copies = await self.read(name, deadline)
        generation = 1 + max([one.generation for one in copies.values()], default=0)
        if new.origin is Origin.UNKNOWN and not copies:
            new = replace(new, origin=Origin.APP)
        new = replace(self._continued(new, copies.values()), generation=generation, phase=Phase.PENDING)
        await self._write(group, new, deadline)
        with after_write():
            await self.complete(name, deadline)
        return new

    async def delete(self, name: ScheduleName, deadline: Deadline) -> None:
        """Delete a schedule wherever it is. Raises CorgiError "unknown-schedule"."""
        while copies := await self.complete(name, deadline):
            if await self.delete_copies(copies, deadline):
                return
        raise CorgiError("unknown-schedule", f"the topic has no schedule {name.name!r}")

    async def delete_copies(self, copies: Copies, deadline: Deadline) -> bool:
        """Delete what ``complete`` has returned. Return False if it has changed since."""
        return await self._change(copies, Phase.DELETED, deadline)

    async def complete(self, name: ScheduleName, deadline: Deadline) -> Copies:
        """Complete any move of a schedule. Return its only copy, or none if it does not exist."""
        previous = None
        while True:
            copies = await self.read(name, deadline)
            if [one.phase for one in copies.values()] == [Phase.ACTIVE]:
                return copies
            versions = {number: one.version for number, one in copies.items()}
            if versions == previous:
                if not copies:
                    return copies
                await self._step(copies, deadline)
            previous = versions

    async def read(self, name: ScheduleName, deadline: Deadline) -> Copies:
        """Return the copies of a schedule."""
        while not deadline.passed:
            asked = dict.fromkeys(self._groups_of(name.topic), name)
            results = await self._queries.query(None, SCHEDULE_COPIES, asked, deadline.remaining_s, topics=True)
            results.check()
            if list(asked) == self._groups_of(name.topic):  # or this node has just learned of more partitions
                return {number: one for number, rows in results.rows.items() for one in rows}
        raise CorgiError("timeout", f"the schedule {name.name!r} is still being changed")

    def _groups_of(self, topic: TopicId) -> list[GroupId]:
        found = self._host.meta.topics.by_id.get(topic)
        return [] if found is None else sorted(set(map(found.group_of, range(found.partitions))))

    async def _step(self, copies: Copies, deadline: Deadline) -> None:
        winner = winner_of(copies)
        losers = {number: one for number, one in copies.items() if number != winner}
        running = {number: one for number, one in losers.items() if one.phase is not Phase.STOPPED}
        if winner is None or copies[winner].phase is Phase.ACTIVE:
            await self._change(losers, Phase.DELETED, deadline)
        elif running:
            await self._change(running, Phase.STOPPED, deadline)
        else:
            await self._change({winner: self._continued(copies[winner], copies.values())}, Phase.ACTIVE, deadline)

    def _continued(self, new: Schedule, copies: Collection[Schedule]) -> Schedule:
        """Return ``new`` with times that repeat none that a copy has published, and omit none that one still owes."""
        last_ms = max([one.last_ms for one in copies], default=-1)
        owed = [one.next_ms for one in (new, *copies) if one.next_ms > last_ms and _has_time(new, one.next_ms)]
        if last_ms > self._host.timekeeper.confirmed_ms() + CLOCK_STEP_MS:
            owed.append(new.next_ms)
        next_ms = min(owed) if owed else next_time_ms(new.cron, new.zone, last_ms)
        return replace(new, next_ms=next_ms, last_ms=last_ms)

    async def _change(self, copies: Copies, phase: Phase, deadline: Deadline) -> bool:
        """Give these copies a new phase. Return False if one has changed since it was read."""
        for number, one in copies.items():
            transition = Transition(one.topic, one.name, one.version, phase, one.next_ms, one.last_ms)
            if failure := await failure_of(self._write(number, transition, deadline)):
                if failure.code != "unsettled":
                    raise failure
                return False
        return True

    async def _write(self, group: GroupId, record: Schedule | Transition, deadline: Deadline) -> None:
        await write(
            self._host,
            group,
            CommandKind.DATA,
            encode_data([], records=[data_record(record)]),
            timeout_s=deadline.remaining_s,
            frees_space=isinstance(record, Transition),
            fence=Unfenced.REQUEST,
        )


def winner_of(copies: Copies) -> GroupId | None:
    """Return the Paxos group of the copy that replaces the others."""
    candidates = [number for number, one in copies.items() if one.phase is not Phase.STOPPED]
    return max(candidates, key=lambda number: (copies[number].generation, number), default=None)


def _has_time(schedule: Schedule, time_ms: int) -> bool:
    return time_ms == schedule.next_ms or next_time_ms(schedule.cron, schedule.zone, time_ms - 1) == time_ms


def _copies(group: PaxosGroup, name: ScheduleName) -> Iterator[Schedule]:
    if (found := group.machine.schedules.by_key.get((name.topic, name.name))) is not None:
        yield found


SCHEDULE_COPIES = QueryKind(32, ScheduleName, Schedule, _copies)
