"""The focus on leases: frameworks that reserve messages, and pollers with timed leases, in one consumer group.

They are killed and stopped, and one job kills its worker.

A job has no more attempts than the consumers have started, received, or lost the reply for (``lease-charged``). It does
not start during a timed lease (``lease-broken``), nor in a process that has acknowledged it (``lease-repeated``).
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Slot
from corgi.client.consume.leases.receipts import Leased, Verdict
from corgi.client.consume.received import Received
from corgi.client.consume.receiver import Receiver, start_pump
from corgi.client.consume.timed import Leases
from corgi.client.publish.publishing import Publisher
from corgi.client.topics.api import Topics
from corgi.core.state.machine import Machine as StateMachine
from corgi.lab.sim.checks.attempts import Attempts
from corgi.lab.sim.checks.true_time import Deadline, Kind
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import until_done
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.focus.scenario import Scenario

TOPIC, GROUP = "jobs", "app"
JOBS, KEYS = 60, 12
ATTEMPTS = 3
POISON = b"7"  # kills the framework that starts it
LIFE_S = 1.5  # of a consumer, on average
LEASE_S_MAX = 2.0


class LeaseRules(Scenario):
    """One partition, so that an offset names a message. Consumers are killed and stopped, and start again."""

    fault_kinds = ("depose", "hand-over", "stop", "kill", "power-all", "client-cut")
    faults_s = 5.0
    settle_s = 30.0
    required = ("leases_started",)
    checks = ("lease-broken", "lease-repeated", "lease-charged")

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        return replace(drawn, groups=1, clock_skew=False)

    @override
    def start(self) -> None:
        self._attempts = Attempts()
        self._timed: dict[bytes | int, tuple[object, float]] = {}  # by queue: a confirmed timed lease, and its deadline
        self._acknowledged: set[tuple[str, int]] = set()  # by the process that did it
        self._published = False
        self._left = JOBS
        self._slot = Slot(0)
        self._lives = 0
        self.cluster.on_apply += [self._attempts.applied, self._applied]
        self.spawn("publisher", self._publish)

    @override
    def unfinished(self) -> list[str]:
        if self._left or not self._published:
            return [f"{self._left} jobs are unsettled"]
        for machine in self.machines:
            machine.ask_to_stop()
        return super().unfinished()

    async def _publish(self, machine: Machine) -> None:
        topics, publisher = Topics(machine.shell), Publisher(machine.shell)
        await until_done(lambda: topics.create(TOPIC, queues=True, keyless=True, exist_ok=True))
        for program in (self._framework, self._framework, self._poller):
            self._launch(program)
        for number in range(JOBS):
            key = None if number % 4 == 0 else b"k%d" % self.chance.randrange(KEYS)
            await until_done(partial(publisher.publish, TOPIC, b"%d" % number, key=key, timestamp=0))
            await asyncio.sleep(self.chance.random() * 0.1)
        self._published = True

    def _launch(self, program: Callable[[Machine], Awaitable[None]]) -> None:
        if self._left or not self._published:
            self._lives += 1
            name, again = f"{program.__name__[1:]} {self._lives}", partial(self.world.after, 0.1, self._launch, program)
            machine = Machine(self.context, name, partial(_until_refused, program), lambda _: again())
            self.machines.append(machine)
            self.world.after(self.chance.expovariate(1 / LIFE_S), self._end, machine, again)

    def _end(self, machine: Machine, again: Callable[[], object]) -> None:
        if not machine.alive or self.faults.healed:
            return
        if self.chance.random() < 0.5:
            machine.ask_to_stop()
        else:
            machine.kill(silently=self.chance.random() < 0.3)
            again()

    # -- consumers -----------------------------------------------------------------------------------------------------

    async def _framework(self, machine: Machine) -> None:
        """Buffer reserved messages, and run two at a time. On a stop, drain and finish those."""
        buffer: deque[Received[bytes]] = deque()
        pump = start_pump(
            machine.shell, TOPIC, GROUP, prefetch=8, attempts=ATTEMPTS, session_timeout="1500ms", reserve=True
        )

        async def work(receiver: Receiver[bytes]) -> None:
            while not machine.stop.is_set():
                buffer.extend(await receiver.receive(8, 0 if buffer else 0.1))
                if buffer:
                    await self._run(machine, buffer.popleft())
            receiver.drain()

        async with Receiver[bytes](pump) as receiver:
            await asyncio.gather(work(receiver), work(receiver))

    async def _run(self, machine: Machine, message: Received[bytes]) -> None:
        if not await self._attempts.start(message):
            return
        self._started(machine, message.offset, message.key)
        if message.value == POISON and not self.faults.healed:
            self.world.after(self.chance.choice((0.0, 0.3)), self._crash, machine)
        await asyncio.sleep(self.chance.choice((0.0, 0.05, 0.4, 0.4, 2.0)))
        if self.chance.random() < 0.15 or (message.value == POISON and not self.faults.healed):
            _ = message.retry("10ms")
        else:
            self._acknowledged.add((machine.name, message.offset))
            _ = message.ack()

    def _crash(self, machine: Machine) -> None:
        if machine.alive:
            machine.kill(silently=False)
            self.world.after(0.1, self._launch, self._framework)

    async def _poller(self, machine: Machine) -> None:
        leases = Leases(machine.shell)
        machine.asked = self._attempts.asked
        machine.saw = self._attempts.saw
        while not machine.stop.is_set():
            asked_at, lease_s = self.world.now, self.chance.choice((0.3, LEASE_S_MAX))
            found = await leases.receive(TOPIC, group=GROUP, limit=3, wait=0.3, lease=lease_s, attempts=ATTEMPTS)
            await asyncio.gather(*[self._hold(machine, leases, one, asked_at + lease_s) for one in found])

    async def _hold(self, machine: Machine, leases: Leases, leased: Leased, until: float) -> None:
        offset, key = leased.message.offset, leased.message.key
        queue = offset if key is None else key
        lease = Deadline(Kind.DURATION, until - LEASE_S_MAX, until)
        if self.world.now + self.time.early_by(lease, self.world.now)[0] < until:
            self._started(machine, offset, key)
            self._timed[queue] = leased, until
        await asyncio.sleep(self.chance.choice((0.0, 0.2, 1.0)))
        if self.chance.random() < 0.4:
            asked_at = self.world.now
            self._release(queue, leased, until=asked_at + 1.5)
            with suppress(CorgiError):
                await leases.extend(TOPIC, leased.receipt, 1.5)
                self.cluster.count("leases_extended")
                self._timed[queue] = max(self._timed.get(queue, (None, 0.0)), (leased, asked_at + 1.5), key=_deadline)
            await asyncio.sleep(self.chance.random() * 1.4)
        self._release(queue, leased, until=0.0)
        action: Any = self.chance.choice(("ack", "ack", "ack", "ack", "retry", "reject", None))
        if action is not None:
            await leases.settle(TOPIC, [Verdict(leased.receipt, action)])

    def _release(self, queue: bytes | int, leased: Leased, until: float) -> None:
        if (lease := self._timed.get(queue)) is not None and lease[0] is leased:
            self._timed[queue] = leased, min(lease[1], until)

    # -- checks --------------------------------------------------------------------------------------------------------

    def _started(self, machine: Machine, offset: int, key: bytes | None) -> None:
        self.cluster.count("leases_started")
        _, until = self._timed.get(offset if key is None else key, (None, 0.0))
        lease = Deadline(Kind.DURATION, until - LEASE_S_MAX, until)
        if until and self.time.too_early("lease-broken", lease, self.world.now):
            text = f"{machine.name} started {offset} of queue {key!r}, which has a timed lease until {until:.3f}"
            self.context.violate("lease-broken", text)
        if self.tally.fails("lease-repeated", (machine.name, offset) in self._acknowledged):
            self.context.violate("lease-repeated", f"{machine.name} started {offset} after acknowledging it")

    def _applied(self, machine: StateMachine, slot: Slot, _value: Buffer) -> None:
        if slot <= self._slot:
            return
        self._slot = slot
        for key, settled in machine.settled.items():
            log = machine.partitions[key.topic, key.partition]
            self._left = settled.count_open(0, max(log.end, JOBS))
            for offset, tried in settled.tries.entries():
                limit = self._attempts.limit(offset)
                if self.tally.fails("lease-charged", tried.attempts > limit):
                    text = f"message {offset} has used {tried.attempts} attempts in at most {limit} deliveries"
                    self.context.violate("lease-charged", text)


def _deadline(lease: tuple[object, float]) -> float:
    return lease[1]


async def _until_refused(program: Callable[[Machine], Awaitable[None]], machine: Machine) -> None:
    """Run a consumer. An outage may end it, and it is then started again."""
    try:
        await program(machine)
    except CorgiError as error:
        if not error.retryable and error.code not in ("closed", "outcome-unknown"):
            raise
