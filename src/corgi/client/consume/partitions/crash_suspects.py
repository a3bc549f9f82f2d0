"""The starts of messages on a plain topic that may have killed a worker.

``client/core/attempt_counts`` has the steps.
"""

import asyncio
from contextlib import suppress

from corgi.client.consume.failures import FailureHandler
from corgi.client.consume.partitions.group_member import GroupMember
from corgi.client.consume.partitions.units import AssignedUnit, UnitMessage, is_held
from corgi.client.consume.retry_policy import Rejected
from corgi.client.consume.source import Leases
from corgi.client.core.isolation import Deadlines
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell

ISOLATION_S = 600.0  # the longest that a suspect keeps others from starting, since it may be waiting for one of them
RECHECK_S = 10.0

Suspect = tuple[AssignedUnit, int]  # with its offset


class CrashSuspects:
    """The running suspects of one consumer. They share the client's isolation with those of queues."""

    def __init__(self, shell: Shell, member: GroupMember) -> None:
        self._loop = shell.loop
        self._isolation = shell.core.queue_workers.isolation
        self._member = member
        self._running: set[Suspect] = set()
        self._leaving: set[asyncio.Task[None]] = set()

    async def start(self, message: UnitMessage) -> bool:
        """Wait until a suspect may run, and its mark is committed. Return whether it is still held."""
        unit, offset = suspect = message.held, message.offset
        if suspect not in self._running:  # otherwise an earlier call was cancelled
            await self._enter(suspect, alone=offset in unit.counts.crashed)
        self._running.add(suspect)
        if is_held(message):
            unit.counts.start(offset)
            await self._member.commit_now(unit)
        if not is_held(message):
            self.end(unit, offset)
        return is_held(message)

    def end(self, unit: AssignedUnit, offset: int) -> None:
        """Clear the mark of a suspect whose attempt is over.

        One that ran alone excludes the others until that is committed, or their crash would use its attempt.
        """
        suspect = unit, offset
        if suspect not in self._running:
            return
        self._running.remove(suspect)
        was_alone = offset in unit.counts.crashed
        unit.counts.end(offset)
        self._member.committer.touch(unit)
        if not was_alone:
            self._leave(suspect)
            return
        task = start_task(self._member.commit_now(unit), loop=self._loop)
        self._leaving.add(task)
        task.add_done_callback(self._leaving.discard)
        task.add_done_callback(lambda _: self._leave(suspect))

    def end_all(self, unit: AssignedUnit) -> None:
        """End the attempts of a unit that has no running handler left."""
        for offset in sorted([offset for its_unit, offset in self._running if its_unit is unit]):
            self.end(unit, offset)

    async def _enter(self, suspect: Suspect, *, alone: bool) -> None:
        may_enter = asyncio.Event()
        try:
            while True:
                now = self._loop.time()
                until = Deadlines(now + ISOLATION_S, now + ISOLATION_S)
                if self._isolation.enter(suspect, may_enter.set, now, until, alone=alone):
                    return
                may_enter.clear()
                with suppress(TimeoutError):
                    async with asyncio.timeout(RECHECK_S):
                        await may_enter.wait()
        finally:
            self._isolation.stop_waiting(suspect)

    def _leave(self, suspect: Suspect) -> None:
        if suspect not in self._running:  # it may have started again
            self._isolation.leave(suspect, self._loop.time())


def has_crashed(message: UnitMessage) -> bool:
    """Return whether a message was running when its worker died."""
    return message.offset in message.held.counts.crashed


def is_exhausted(message: UnitMessage, failures: FailureHandler) -> bool:
    """Return whether a crash has used a message's last attempt."""
    return message.offset in message.held.counts.charged and not failures.policy.allows(message.attempt)


def give_up(message: UnitMessage, failures: FailureHandler, leases: Leases) -> None:
    """Dead-letter an exhausted message without running it."""
    message.attempt -= 1
    failures.fail(leases, message, Rejected("its worker died while it was running"))
