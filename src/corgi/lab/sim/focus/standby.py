"""The focus on a standby for jobs. One cluster plays both parts: its topics are mirrored under other names.

The handler of each job publishes a follow-up job, sometimes with a delay, whose handler publishes a last one. An
operator keeps backoffs, leases, pauses and schedules in a fourth topic. In the middle of this work, and of the faults,
the primary either hands over as planned, or is lost and later returns. One topic may have stalled before that,
and the mirrors may have missed jobs that the primary has deleted.

No job that reached the standby loses its follow-up (``standby-lost``). After a planned promotion, both have the same
settlements, backoffs, leases, pauses, timers and schedules (``standby-differs``), and no acknowledged job runs again
(``handover-repeats``). The former primary no longer changes (``handover-open``).
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, Slot
from corgi.base.records import read_batch
from corgi.client.admin.mirrors import describe_handovers
from corgi.client.consume.leases.receipts import Verdict
from corgi.client.consume.received import Received
from corgi.client.corgi import Corgi
from corgi.core.state.machine import Machine as StateMachine
from corgi.lab.sim.checks.job_state import JobState, Place, job_state
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.own_standby import PACE, PRIMARY, STANDBY, RenamedSource, client_of
from corgi.lab.sim.clients.retrying import RETRY_S, until_done
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.world import WALL_AT_ZERO_MS
from corgi.mirror.plan import Selection
from corgi.mirror.promotion import Waits, promote_topics
from corgi.mirror.runner import Mirror
from corgi.mirror.target import Target

TOPICS = JOBS, FOLLOW_UPS, LAST_STEPS, PARKED = "jobs", "follow-ups", "last-steps", "parked"
CHAIN = JOBS, FOLLOW_UPS, LAST_STEPS
GROUP = "app"
JOBS_MAX = 150
CRONS = ("* * * * *", "0 0 29 2 *")
PARTITIONS = 2
MARK = "keyless"  # a setting that identifies the copy of JOBS in a Paxos group
DELAYS_S = (0.02, 0.3, 1.5, 4.0)  # of follow-ups
OUTAGE_S = 5.0  # of the mirrors
LONG_S = 3_600.0  # a delay or backoff that outlasts the run


class Standby(Scenario):
    """Checks that no job that reached the standby loses its follow-up, and that a promotion is one handover."""

    faults_s = 6.0
    settle_s = 60.0
    required = ("standby_promotions",)
    checks = ("standby-lost", "standby-differs", "handover-repeats", "handover-open")

    @override
    def start(self) -> None:
        self._planned = self.chance.random() < 0.5
        self._stored: dict[bytes, tuple[int, int]] = {}  # the partition and offset of each job
        self._finished: set[bytes] = set()  # the jobs whose last step was handled
        self._acknowledged: set[tuple[str, int, int]] = set()  # in the primary: topic, partition and offset
        linger_s = self.chance.choice((0.01, 0.6))  # messages may be slower than job state
        self._pace = replace(PACE, linger_s=linger_s, stall_s=self.chance.choice((0.2, 0.2, 1.5)))
        self._copied: set[tuple[int, int]] = set()  # the jobs that the standby has ever stored
        self._seen: dict[int, int] = {}  # by partition: the offset up to which ``_copied`` is complete
        self._is_promotion_near = asyncio.Event()
        self._stalled: set[str] = set()
        self._early: set[Place] = set()  # the partitions that have had settlements before their results
        self._promoted: dict[Place, JobState] = {}  # as of the promotion
        self._awaits_timers = False  # delayed follow-ups are all that is known to remain in the standby
        self.cluster.on_apply.extend((self._note_copies, self._note_promotions))
        self.spawn("operator", self._operate)

    @override
    def needs_dates(self) -> bool:
        return self._awaits_timers

    async def _operate(self, machine: Machine) -> None:
        mq = client_of(machine)
        for topic in TOPICS:
            options: dict[str, Any] = {} if topic == PARKED else {"cleanup": "settled", "cleanup_groups": [GROUP]}
            options |= {MARK: True} if topic == JOBS else {}
            await until_done(
                partial(mq.topics.create, topic, partitions=PARTITIONS, queues=True, exist_ok=True, **options)
            )
        await until_done(partial(mq.groups.create, GROUP, PARKED))
        mirrors = [self.spawn(f"mirror {number}", self._mirror) for number in range(self.chance.choice((1, 2)))]
        primary = [
            *self._start_workers(PRIMARY),
            self.spawn("producer", self._produce),
            self.spawn("steerer", self._steer),
        ]
        while not await until_done(partial(_is_protected, mq)):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.1)
        await asyncio.sleep(self.chance.random() * 3)
        self._is_promotion_near.set()
        await asyncio.sleep(self.chance.random())
        if self.chance.random() < 0.7:  # one topic is not copied, while the others are
            stalled = self.chance.choice((FOLLOW_UPS, LAST_STEPS))
            primary.pop(CHAIN.index(LAST_STEPS)).kill(silently=False)
            self._stalled.add(STANDBY + stalled)
            if stalled == LAST_STEPS:
                mirrors = await self._leave_gaps(mirrors)
            await asyncio.sleep(self.chance.choice((1.5, 4.5)))
        for process in () if self._planned else (*primary, *mirrors):
            process.kill(silently=False)
        await self._promote(machine)
        self.cluster.count("standby_promotions")
        self.cluster.count("standby_promotions_under_faults", self.context.producing)
        if not self._planned:  # the primary returns
            await self._mirror(machine)
        while self.context.producing:  # noqa: ASYNC110 - the checks read replicas, so they need all nodes
            await asyncio.sleep(0.1)
        await self._check_frozen(mq)
        for process in primary if self._planned else ():
            process.kill(silently=False)
        if self._planned:
            await self._compare(mq)
        await self._finish(mq)
        self.context.history.other_operations += len(self._stored)

    # -- the service ---------------------------------------------------------------------------------------------------

    async def _produce(self, machine: Machine) -> None:
        mq = client_of(machine)
        while len(self._stored) < JOBS_MAX:
            if len(self._stored) == JOBS_MAX // 2:  # the others are for the stall and the promotion
                await self._is_promotion_near.wait()
            name = b"%d" % len(self._stored)
            if self.chance.random() < 0.1:
                await _insist(partial(mq.publish, JOBS, b"never", key=name, delay=LONG_S, timer_id=name.decode()))
            receipt = await _insist(partial(mq.publish, JOBS, name, key=name, dedup_id=name.decode(), dedup_for=LONG_S))
            self._stored[name] = receipt.partition, receipt.offset
            await asyncio.sleep(self.chance.random() * 0.1)

    async def _steer(self, machine: Machine) -> None:
        mq = client_of(machine)
        for _ in range(JOBS_MAX):
            name = str(self.chance.randrange(3))
            actions: list[Callable[[], Awaitable[object]]] = [
                partial(self._park, mq),
                partial(self._park, mq),
                partial(mq.queues.pause, PARKED, group=GROUP, key=name),
                partial(mq.queues.resume, PARKED, group=GROUP, key=name),
                partial(mq.queues.configure, PARKED, group=GROUP, concurrency=self.chance.randint(100, 200)),
                partial(mq.schedules.put, name, PARKED, b"", key=name, cron=self.chance.choice(CRONS)),
                partial(mq.schedules.delete, name, PARKED),
            ]
            with suppress(CorgiError):
                await self.chance.choice(actions)()
            await asyncio.sleep(self.chance.random() * 0.2)

    async def _park(self, mq: Corgi) -> None:
        """Leave a job with a lease or a backoff that outlasts the run."""
        await mq.publish(PARKED, b"", key=b"%d" % self.chance.getrandbits(32))
        for job in await mq.leases.receive(PARKED, group=GROUP, lease=LONG_S, wait=0.1):
            if self.chance.random() < 0.5:
                await mq.leases.settle(PARKED, [Verdict(job.receipt, "retry", after=2 * LONG_S)])

    def _start_workers(self, side: str) -> list[Machine]:
        return [self.spawn(side + topic, partial(self._work, side, topic)) for topic in CHAIN]

    async def _work(self, side: str, topic: str, machine: Machine) -> None:
        mq = client_of(machine)
        while not machine.stop.is_set():
            with suppress(CorgiError):
                async with mq.receiver(side + topic, group=GROUP, session_timeout="1500ms") as receiver:
                    while not machine.stop.is_set():
                        for job in await receiver.receive(4, 0.2):
                            await self._handle(mq, side, job)
            await asyncio.sleep(RETRY_S)

    async def _handle(self, mq: Corgi, side: str, job: Received[bytes]) -> None:
        place = job.topic.removeprefix(side), job.partition, job.offset
        if self._planned and side == STANDBY and self.tally.fails("handover-repeats", place in self._acknowledged):
            self.context.violate("handover-repeats", f"the job {place} runs again, although it was acknowledged")
        if job.attempt == 1 and self.chance.random() < 0.2:
            _ = job.retry(self.chance.choice((0.05, 1.0)))
            return
        if job.topic == side + LAST_STEPS:
            self._finished.add(job.value or b"")
        elif job.topic == side + FOLLOW_UPS:
            await mq.publish(side + LAST_STEPS, job.value, key=job.value)
        elif self.chance.random() < 0.5:
            await mq.publish(side + FOLLOW_UPS, job.value, key=job.value)
        else:
            due_s = self.world.now + self.chance.choice(DELAYS_S)  # by the true time, as the date may be wrong
            due_ms = WALL_AT_ZERO_MS + int(due_s * 1000)
            await mq.publish(side + FOLLOW_UPS, job.value, key=job.value, deliver_at=due_ms)
        await job.ack()
        if side == PRIMARY:
            self._acknowledged.add(place)

    # -- the mirror and the promotion ----------------------------------------------------------------------------------

    async def _mirror(self, machine: Machine) -> None:
        """Restart a mirror again and again, until it ends by itself."""
        while True:
            source = RenamedSource(machine, TOPICS, self._stalled)
            mirror = Mirror(source, Target(machine.shell), Selection(), lambda _: None, self._pace)
            with suppress(CorgiError, TimeoutError):
                async with asyncio.timeout(self.chance.choice((1.0, 3.0, 20.0))):
                    return await mirror.run()
            await asyncio.sleep(RETRY_S)

    async def _leave_gaps(self, mirrors: Sequence[Machine]) -> list[Machine]:
        """Replace the mirrors after delayed follow-ups have fired, and the primary has deleted them."""
        for mirror in mirrors:
            mirror.kill(silently=False)
        await asyncio.sleep(OUTAGE_S)
        return [self.spawn("later mirror", self._mirror)]

    async def _promote(self, machine: Machine) -> None:
        """Repeat the promotion until it succeeds. Some attempts are interrupted."""

        def reach_primary(_address: str) -> Any:
            if not self._planned:
                raise CorgiError("unreachable", "the primary is lost")
            return nullcontext(RenamedSource(machine, TOPICS))

        waits = Waits(partial(asyncio.sleep, 0), 10.0, drain_s=self.chance.choice((0.0, 0.3)))
        while True:
            with suppress(CorgiError, TimeoutError):
                async with asyncio.timeout(self.chance.choice((None, None, self.chance.random()))):
                    await promote_topics(
                        Target(machine.shell), Selection(), reach_primary, waits, force=not self._planned
                    )
                return
            await asyncio.sleep(RETRY_S)

    # -- checks --------------------------------------------------------------------------------------------------------

    def _note_copies(self, machine: StateMachine, slot: Slot, value: Buffer) -> None:
        logs = [log for log in machine.partitions.values() if log.mirror is not None and log.config.get(MARK)]
        for log in [log for log in logs if log.end > self._seen.get(log.partition, 0)]:
            for entry in map(log.entry, range(log.find(Offset(self._seen.get(log.partition, 0))), log.count)):
                records = read_batch(bytes(entry.data(value))) if entry.slot == slot and not entry.chunk else []
                self._copied.update((log.partition, one.offset) for one in records)
            self._seen[log.partition] = log.end

    def _note_promotions(self, machine: StateMachine, _slot: Slot, _value: Buffer) -> None:
        for place, log in machine.partitions.items():
            if log.mirror is not None and log.mirror.early_jobs is not None and place not in self._early:
                self._early.add(place)
                self.cluster.count("standby_early_partitions")
            if log.promoted_at >= 0 and place not in self._promoted:
                self._promoted[place] = job_state(machine, place)

    async def _check_frozen(self, mq: Corgi) -> None:
        """The primary must refuse a message, and keep its state for longer than most delays of follow-ups."""
        await until_done(partial(_read_all_groups, mq))
        before = [job_state(*where) for topic in TOPICS for where in self._partitions(topic)]
        with suppress(CorgiError):
            await mq.publish(JOBS, b"late", key=b"late")
        await asyncio.sleep(2.0)
        after = [job_state(*where) for topic in TOPICS for where in self._partitions(topic)]
        if self.tally.fails("handover-open", before != after):
            self.context.violate("handover-open", f"the former primary has changed from {before} to {after}")

    async def _compare(self, mq: Corgi) -> None:
        for topic in TOPICS:
            primary = [job_state(*where) for where in self._partitions(PRIMARY + topic)]
            standby = [self._promoted.get(place) for _, place in self._partitions(STANDBY + topic)]
            if self.tally.fails("standby-differs", primary != standby):
                self.context.violate("standby-differs", f"{topic} has {primary}, but its standby has {standby}")
        for name, (_, offset) in self._stored.items():
            again = await until_done(partial(mq.publish, STANDBY + JOBS, name, key=name, dedup_id=name.decode()))
            if self.tally.fails("standby-differs", again.offset != offset):
                self.context.violate("standby-differs", f"the standby has forgotten the deduplication ID {name!r}")

    def _partitions(self, name: str) -> list[tuple[StateMachine, Place]]:
        """Return each partition of a topic, with its newest replica."""
        nodes = [process.node for process in map(self.cluster.process_of, self.cluster.up()) if process is not None]
        topic = next(node.meta.topics.by_name[name] for node in nodes if name in node.meta.topics.by_name)
        found = []
        for number in range(PARTITIONS):
            machines = [node.groups[topic.group_of(number)].machine for node in nodes]
            found.append((max(machines, key=lambda one: one.applied), (topic.topic, number)))
        return found

    async def _finish(self, mq: Corgi) -> None:
        """Work off the standby. A job that the primary deleted before it was copied never reached it."""
        expected = {name for name, place in self._stored.items() if self._planned or place in self._copied}
        workers = self._start_workers(STANDBY)
        while not await until_done(partial(self._is_drained, mq)):  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.5)
        for name in sorted(expected):
            if self.tally.fails("standby-lost", name not in self._finished):
                self.context.violate("standby-lost", f"the last step of job {name!r} ran in neither cluster")
        for worker in workers:
            worker.ask_to_stop()

    async def _is_drained(self, mq: Corgi) -> bool:
        """Look at the stages in the order in which a job passes them."""
        has_jobs = await _lag(mq, STANDBY + JOBS)
        self._awaits_timers = not has_jobs and bool((await mq.timers.list(STANDBY + FOLLOW_UPS)).next)
        if has_jobs or self._awaits_timers or await _lag(mq, STANDBY + FOLLOW_UPS):
            return False
        return not await _lag(mq, STANDBY + LAST_STEPS)


async def _insist[T](call: Callable[[], Awaitable[T]]) -> T:
    """Like ``until_done``, also while a promotion that may yet be abandoned has frozen the topic."""
    while True:
        with suppress(CorgiError):
            return await call()
        await asyncio.sleep(RETRY_S)


async def _read_all_groups(mq: Corgi) -> None:
    """Read linearizably, so that some running replica of each Paxos group is current."""
    await describe_handovers(mq._shell, (await Target(mq._shell).topics()).values())


async def _is_protected(mq: Corgi) -> bool:
    return [topic.state for topic in await mq.mirrors()] == ["following"] * len(TOPICS)


async def _lag(mq: Corgi, topic: str) -> int:
    """A partition in which the consumer group has not started counts too."""
    lags = [unit.lag for unit in (await mq.groups.describe(GROUP)).units if unit.topic == topic]
    return sum(lags) + PARTITIONS - len(lags)
