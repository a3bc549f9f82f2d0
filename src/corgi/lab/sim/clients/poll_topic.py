"""A job topic that is consumed with polls, as the SQS API does, and the checks of its timed leases by true time.

A poller acknowledges a message, abandons it, extends its lease, or asks for a retry after a backoff. The pollers never
stop polling, so a message must return soon after it has become visible, and not before.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Literal

from corgi.base.errors import CorgiError
from corgi.client.consume.api import ConsumerApi
from corgi.client.consume.leases.polls import PollTerms
from corgi.client.consume.leases.receipts import Leased, Verdict
from corgi.client.consume.timed import Leases, poll_leases
from corgi.core.state.queues import settled
from corgi.lab.sim.checks.true_time import Deadline, Kind
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine, Program
from corgi.lab.sim.clients.retrying import RETRY_S, attempt, is_transient, until_done

TOPIC, GROUP = "polled", "sqs"
POLLERS = 2
DURATIONS_S = (0.5, 2.0, 4.0)  # of leases and backoffs
PAUSE_S = 0.6
WAIT_S = 1.0
UNSETTLED_MAX = 12


@dataclass(slots=True)
class _Hidden:
    """The earliest and the latest time until which a delivery hides its message. The latest may be unknown."""

    attempt: int
    earliest: Deadline
    latest: Deadline | None


class PollTopic:
    """``run`` publishes, and ends when every message is acknowledged. ``spawn`` starts a client process."""

    def __init__(self, context: RunContext, spawn: Callable[[str, Program], Machine]) -> None:
        self._context = context
        self._world = context.world
        self._time = context.time
        self._spawn = spawn
        self._chance = context.world.stream("poll topic")
        self._hidden: dict[int, _Hidden] = {}  # by offset
        self._published: set[int] = set()
        self._acknowledged_at: dict[int, float] = {}
        self._over = False

    async def run(self, machine: Machine) -> None:
        mq = ConsumerApi(machine.shell)
        await until_done(partial(mq.topics.create, TOPIC, partitions=1, queues=True, keyless=True, exist_ok=True))
        for number in range(POLLERS):
            self._spawn(f"poller {number}", self._poll)
        while self._context.producing or self._unsettled():
            room = self._context.producing and self._unsettled() < min(UNSETTLED_MAX, settled.TRIES_MAX)
            if room and (receipt := await attempt(mq.publish(TOPIC, b"job"))) is not None:
                self._published.add(receipt.offset)
            await asyncio.sleep(PAUSE_S * self._chance.random())
        self._over = True

    def _unsettled(self) -> int:
        return len(self._published - self._acknowledged_at.keys())

    async def _poll(self, machine: Machine) -> None:
        leases = Leases(machine.shell)
        async with asyncio.TaskGroup() as tasks:
            while not self._over:
                lease_s, now = self._chance.choice(DURATIONS_S), self._world.now
                terms = PollTerms(GROUP, self._chance.choice((1, 3)), lease_s, WAIT_S)
                found = await attempt(poll_leases(leases, TOPIC, terms))
                for leased in found or ():
                    hidden = self._received(leased, Deadline(Kind.DURATION, now, now + lease_s))
                    tasks.create_task(self._hold(leases, leased, hidden))
                if found is None:
                    await asyncio.sleep(RETRY_S)

    def _received(self, leased: Leased, lease: Deadline) -> _Hidden:
        """Check a delivery against the previous one, and record it."""
        context, offset, now = self._context, leased.message.offset, self._world.now
        context.connections.cluster.count("messages_polled")
        context.history.other_operations += 1
        if context.tally.fails("redelivered-after-ack", self._acknowledged_at.get(offset, inf) < lease.set_at):
            context.violate("redelivered-after-ack", f"a poll returned {offset} after its acknowledgement")
        before, hidden = self._hidden.get(offset), _Hidden(leased.attempt, lease, lease.by(now))
        if before is not None and before.attempt > leased.attempt:
            return hidden  # this response was overtaken
        self._hidden[offset] = hidden
        if before is not None and self._time.too_early("poll-early", before.earliest, now):
            context.violate("poll-early", f"a poll returned {offset}, which is hidden by {before.earliest}")
        latest = before.latest if before is not None and before.attempt + 1 == leased.attempt else None
        if latest is not None and self._time.too_late("poll-late", latest, now):
            context.violate("poll-late", f"a poll returned {offset} only now, after {latest}")
        return hidden

    async def _hold(self, leases: Leases, leased: Leased, hidden: _Hidden) -> None:
        await asyncio.sleep(0.3 * self._chance.random())
        action = self._chance.choice(("ack", "ack", "abandon", "extend", "retry")) if self._context.producing else "ack"
        if action == "ack":
            await self._acknowledge(leases, leased)
        elif action != "abandon":
            await self._postpone(leases, leased, hidden, "extend" if action == "extend" else "retry")

    async def _acknowledge(self, leases: Leases, leased: Leased) -> None:
        async def settle() -> CorgiError | None:
            [error] = await leases.settle(TOPIC, [Verdict(leased.receipt, "ack")])
            if error is not None and is_transient(error):
                raise error
            return error

        if await until_done(settle) is None:
            self._acknowledged_at.setdefault(leased.message.offset, self._world.now)

    async def _postpone(
        self, leases: Leases, leased: Leased, hidden: _Hidden, action: Literal["extend", "retry"]
    ) -> None:
        """Give the message a new deadline. It certainly holds only if it is confirmed before the old one has passed."""
        after_s, now = self._chance.choice(DURATIONS_S), self._world.now
        old, new = hidden.earliest, Deadline(Kind.DURATION, now, now + after_s)
        hidden.earliest, hidden.latest = old._replace(due=min(old.due, new.due)), None
        errors = await attempt(leases.settle(TOPIC, [Verdict(leased.receipt, action, after_s)]))
        now = self._world.now
        if errors == [None] and now + self._time.early_by(old, now)[0] < old.due:
            hidden.earliest, hidden.latest = new, new.by(now)
