"""A job topic beside the queue topic: keyless messages, priorities, expiry, a purge, cancellations, pauses and limits.

An operator fills the topic while its consumer group is paused, starts a worker, and resumes the group. The worker
checks each job as it starts. Order and limits are checked only during its first attachment, because a new leader
starts its rate limits again, and may deliver what the worker has not received.

At the end, the operator cancels the running job of an ordered key, and the prefetched one after it.
"""

import asyncio
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from math import inf
from typing import Any

from corgi.base.errors import CorgiError
from corgi.broker.queues import led_partitions
from corgi.broker.queues.dispatch import scanner
from corgi.client.admin.groups import Groups
from corgi.client.admin.jobs import Cancellation, Jobs
from corgi.client.admin.queues import Queues
from corgi.client.consume.run import run_handler
from corgi.client.core.links import Answer
from corgi.client.publish.publishing import Publisher
from corgi.client.topics.api import Topics
from corgi.lab.sim.clients.machines import Machine, Program
from corgi.lab.sim.clients.queue_context import RETRY_S, QueueContext, repeat
from corgi.lab.sim.clients.queue_workers import ENDS
from corgi.wire.messages import WireMessage
from corgi.wire.queue_messages import ControlQueues, ControlQueuesReply, WorkReply

TOPIC, GROUP = "jobs", "job-workers"
TENANT, PAUSED, STEERED = b"tenant", b"paused", b"steered"
PER_SECOND, BURST, CONCURRENCY, KEY_CONCURRENCY = 10, 3, 6, 2
KEY_INTERVAL_S = 0.4
JOB_S = 1.0
LONG_JOB_S = 3.0  # of the jobs that are cancelled
CLEANUP_S = 0.5  # that such a job needs after its cancellation
POLLS_MAX = 50  # for the worker to attach, and to start a job
QUEUES = 4  # one for each combination of key and priority that is published
CROWDED_MAX = 1_000  # no node of a run has more ready queues
_LONG_AGO = datetime(1971, 1, 1, tzinfo=UTC)


class JobTopic:
    """``spawn`` starts a client process."""

    def __init__(self, topic: QueueContext, spawn: Callable[[str, Program], Machine]) -> None:
        self._topic = topic
        self._world = topic.world
        self._spawn = spawn
        self._published = self._attachments = self._starts = self._tenant_starts = 0
        self._forbidden: dict[bytes, str] = {}  # jobs that must not start, and the check that they would fail
        self._waiting: set[bytes] = set()
        self._interrupted = False  # one of them has lost its lease
        self._controls_open = 0  # unanswered requests, which may still make the key unordered again
        self._running: list[bytes | None] = []  # their keys
        self._steered: list[int] = []  # the offsets of the jobs of STEERED that have started
        self._cancelled: dict[int, Cancellation] = {}
        self._resumed_at: dict[bytes | None, float] = {}

    async def run(self, machine: Machine) -> None:
        machine.asked, machine.saw = self._count_control, self._count_control_reply
        queues, publish = Queues(machine.shell), partial(self._publish, Publisher(machine.shell))
        await repeat(lambda: Topics(machine.shell).create(TOPIC, exist_ok=True, queues=True, priorities=3))
        await repeat(lambda: Groups(machine.shell, Topics(machine.shell)).create(GROUP, TOPIC))
        self._forbidden |= dict.fromkeys(await publish(2), "job-purged")
        await repeat(lambda: queues.purge_all(TOPIC, group=GROUP, delayed=False))
        limits: Any = {"rate": f"{PER_SECOND}/s", "concurrency": CONCURRENCY, "key_concurrency": KEY_CONCURRENCY}
        limits["key_rate"] = f"{1 / KEY_INTERVAL_S}/s"
        await repeat(lambda: queues.configure(TOPIC, group=GROUP, **limits))
        for key in (None, PAUSED):
            await repeat(partial(queues.pause, TOPIC, group=GROUP, key=key))
        self._forbidden |= dict.fromkeys(await publish(2, expires=_LONG_AGO), "job-expired")
        for count, key, priority in ((8, None, 0), (6, TENANT, 0), (1, PAUSED, 1), (2, None, 2)):
            self._waiting.update(await publish(count, key=key, priority=priority))
        await self._check_counts(queues)
        worker = self._spawn("job worker", self._work)
        for key in (None, PAUSED):
            for _ in range(POLLS_MAX):
                if self._starts if key else self._attachments:
                    break
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(JOB_S / 2)
            self._resumed_at[key] = self._world.now
            await repeat(partial(queues.resume, TOPIC, group=GROUP, key=key))
        while (await repeat(lambda: queues.stats(TOPIC, group=GROUP))).unsettled:
            for key in (None, PAUSED):  # a delayed copy of a request may have paused it again
                await repeat(partial(queues.resume, TOPIC, group=GROUP, key=key))
            await asyncio.sleep(JOB_S / 2)
        await self._cancel(machine, queues)
        worker.ask_to_stop()
        tally = self._topic.context.tally
        tally.judge("job-lost", self._published - len(self._forbidden))
        for check in self._forbidden.values():
            tally.judge(check)
        if self._waiting:
            self._topic.context.violate("job-lost", f"settled without having run: {sorted(self._waiting)}")

    async def _cancel(self, machine: Machine, queues: Queues) -> None:
        """Cancel two of three jobs of a key, and wait until the group has settled the third."""
        limits: Any = dict.fromkeys(("rate", "key_rate", "concurrency", "key_concurrency"))
        await repeat(lambda: queues.configure(TOPIC, group=GROUP, **limits))
        await repeat(partial(queues.pause, TOPIC, group=GROUP, key=STEERED))  # so that they are prefetched together
        publish = partial(Publisher(machine.shell).publish, TOPIC, b"", key=STEERED, timestamp=0)
        offsets = [(await repeat(publish)).offset for _ in range(3)]
        for _ in range(POLLS_MAX):
            await repeat(partial(queues.resume, TOPIC, group=GROUP, key=STEERED))
            if self._steered:
                break
            await asyncio.sleep(RETRY_S)
        for offset in reversed(offsets[:2]):
            try:
                result = await repeat(partial(Jobs(machine.shell).cancel, f"{TOPIC}/0@{offset}", group=GROUP))
            except CorgiError as error:
                if error.code != "job-over":
                    raise
                continue
            self._cancelled[offset] = result
            self._topic.count("jobs_cancelled")
            self._topic.context.tally.judge("job-cancelled")
            if offset in self._steered and not (result.started or self._interrupted):
                self._topic.context.violate("job-cancelled", f"job {offset} had started, but the answer was {result}")
        while (await repeat(lambda: queues.stats(TOPIC, group=GROUP))).unsettled:
            for key in (None, STEERED):
                await repeat(partial(queues.resume, TOPIC, group=GROUP, key=key))
            await asyncio.sleep(JOB_S / 2)

    def _count_control(self, message: WireMessage) -> None:
        self._controls_open += _sets_limits(message)

    def _count_control_reply(self, message: WireMessage, answer: Answer) -> None:
        self._controls_open -= _sets_limits(message) and isinstance(answer, ControlQueuesReply)

    async def _handle_steered(self, message: Any) -> None:
        context, result = self._topic.context, self._cancelled.get(message.offset)
        if result is not None and not result.running:
            context.violate("job-cancelled", f"job {message.offset} started after its cancellation")
        if STEERED in self._running and not (self._interrupted or self._controls_open):
            context.violate("job-cancelled", f"job {message.offset} started before its predecessor had ended")
        self._steered.append(message.offset)
        self._running.append(STEERED)
        try:
            await asyncio.sleep(LONG_JOB_S)
        except asyncio.CancelledError:
            self._interrupted |= not message.cancelled
            await asyncio.sleep(CLEANUP_S)
            raise
        finally:
            self._running.remove(STEERED)

    async def _check_counts(self, queues: Queues) -> None:
        """No worker has started, so every stored job is ready unless it was purged."""
        stats = await repeat(lambda: queues.stats(TOPIC, group=GROUP))
        at_most = self._published - list(self._forbidden.values()).count("job-purged")
        self._topic.context.tally.judge("job-counts")
        if not len(self._waiting) <= stats.ready <= at_most or stats.running or stats.retrying:
            self._topic.context.violate("job-counts", f"{len(self._waiting)} to {at_most} jobs wait, but {stats}")

    def _count_answer(self, _message: WireMessage, answer: Answer) -> None:
        self._attachments += isinstance(answer, WorkReply) and not answer.error

    async def _publish(self, publisher: Publisher, count: int, **options: Any) -> list[bytes]:
        """Return the values of ``count`` stored jobs. A repeated attempt has a new value."""

        async def one() -> bytes:
            self._published += 1
            value = b"job %d" % self._published
            await publisher.publish(TOPIC, value, timestamp=0, **options)
            return value

        return list(await asyncio.gather(*[repeat(one) for _ in range(count)]))

    async def _work(self, machine: Machine) -> None:
        machine.saw = self._count_answer
        while not machine.stop.is_set():
            try:
                await run_handler(
                    machine.shell, self._handle, TOPIC, group=GROUP, concurrency=20, order="key",
                    semantics="at_least_once", sharing="partition", slices=0, start="earliest", instance="",
                    mode="cluster", attempts=1_000, backoff="20ms", backoff_max="200ms", retry=None,
                    handler_timeout=None, session_timeout="2.5s", rebalance_timeout="1s", commit_interval="1s",
                    prefetch_bytes=0, read="committed", stop=machine.stop,
                )  # fmt: skip
            except CorgiError as error:
                if error.code not in ENDS:
                    raise
                await asyncio.sleep(RETRY_S)

    async def _handle(self, message: Any) -> None:
        if message.key == STEERED:
            await self._handle_steered(message)
            return
        self._starts += 1
        self._tenant_starts += message.key == TENANT
        self._running.append(message.key)
        try:
            if check := self._failed_check(message):
                self._topic.context.violate(check, f"job {message.offset} started with the keys {self._running}")
            await asyncio.sleep(JOB_S)
        finally:
            self._running.remove(message.key)
        if message.attempt == 1 and message.offset % 8 == 0:
            raise ValueError("the first attempt fails")
        self._waiting.discard(message.value)
        self._topic.count("jobs_handled")

    def _failed_check(self, message: Any) -> str | None:
        elapsed_s = self._world.now - self._resumed_at.get(None, inf)
        again = "" if self._attachments == 1 else "worker attached again"
        cases = {
            "job-paused": (elapsed_s < 0 or (message.key == PAUSED and PAUSED not in self._resumed_at), ""),
            "job-rate": (self._starts > 1.05 * PER_SECOND * elapsed_s + BURST, again),
            "job-key-rate": (self._tenant_starts > 1.05 * elapsed_s / KEY_INTERVAL_S + 1, again),
            "job-concurrency": (len(self._running) > CONCURRENCY, again),
            "job-key-concurrency": (self._running.count(TENANT) > KEY_CONCURRENCY, again),
        }
        if self._starts == 1:
            cases["job-priority"] = (message.priority != 2, again or "shrunken scan" * _scan_may_pause())
        failed = [check for check, case in cases.items() if self._topic.context.tally.fails(check, *case)]
        return self._forbidden.get(message.value) or next(iter(failed), None)


def _sets_limits(message: WireMessage) -> bool:
    return isinstance(message, ControlQueues) and message.change.key_concurrency == KEY_CONCURRENCY


def _scan_may_pause() -> bool:
    """Return whether shrunken limits can stop the scan before the last queue, which has the highest priority.

    Priorities order only the queues that the scan has admitted, and it pauses while the node has too many ready.
    """
    return scanner.READY_MIN < QUEUES and led_partitions.READY_QUEUES_MAX <= CROWDED_MAX
