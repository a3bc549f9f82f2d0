"""The background work for the flows of one partition, for as long as this node leads it.

Each duty compares replicated state with what should follow from it. So no order of events loses a wake-up, and a new
leader continues without the workers. A wake-up decides nothing: the worker reads the journal.
"""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import batched, islice
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.job_results import token_of
from corgi.base.jobs.settlements import Cause
from corgi.broker.key_index.newest import NewestMessages
from corgi.broker.queues.endings import BY_EXPIRY, Endings, Hold, Order
from corgi.broker.queues.flows.edits import BY_PARENT
from corgi.broker.queues.flows.journals import ROUND_WEIGHT, Journals, Round
from corgi.broker.queues.flows.name_holders import NameHolders
from corgi.broker.queues.flows.notices import Finisher, Inbox, Leading, Reports
from corgi.broker.queues.flows.steps_topics import StepsTopics
from corgi.broker.queues.flows.sweeper import Sweeper
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.lookup import Lookup
from corgi.broker.queues.steering.backoffs import EXPEDITED_MAX, end_backoffs, is_in_flight
from corgi.broker.service.end_notices import results_beside
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.waits import end_of_iteration, failure_of
from corgi.core.state.queues.retry_table import Try
from corgi.core.state.queues.settled import Settled

RETRY_S = 0.25
IN_FLIGHT_S = 0.05  # before a job that is to be woken is checked again; its worker may return it without a write
UNREAD_S = 1.0  # between checks of the woken jobs that have not run yet, EXPEDITED_MAX at a time
UNWRITTEN_S = 1.0  # after which a child's offset is stored, so that a new leader has few to search for
_UNTRIED = Try(0, 0)


class Tools(NamedTuple):
    """The other parts of the node that a leader uses."""

    host: ServiceHost
    led: LedPartitions
    sleeps: Sleeps
    newest: NewestMessages
    lookup: Lookup
    endings: Endings
    topics: StepsTopics
    reports: Reports
    holders: NameHolders


class FlowLeader:
    """Call ``changed`` whenever the partition's Paxos group has applied something."""

    def __init__(self, tools: Tools, journals: Journals, leading: Leading) -> None:
        self.journals = journals
        self.finisher = Finisher(tools.host, tools.sleeps, tools.topics, tools.reports, journals, leading)
        self._tools = tools
        self._part = journals.part
        self._inbox = Inbox(journals)
        self._idle: dict[Future[None], Callable[[], bool]] = {}  # each with the test for its work
        self._is_waking = False
        self._seen_offsets = (-1, -1)
        self._seen_settled: Settled | None = None
        self._woken = 0
        journals.written = self._wake_duties

    @property
    def is_busy(self) -> bool:
        watched = self.journals.watched
        return self._inbox.has_work or self.finisher.has_work or bool(watched.waking or watched.cancelling)

    async def run(self) -> None:
        """Work until the journals end. Raises CorgiError."""
        driver, watched = self._tools.host.driver, self.journals.watched
        driver.spawn(self._repeat(lambda: self._inbox.has_work, self._inbox.apply))
        driver.spawn(self._repeat(lambda: bool(watched.unlocated), self.finisher.locate))
        driver.spawn(self._repeat(lambda: bool(self.journals.unwritten), self._write_offsets))
        driver.spawn(self._repeat(lambda: bool(watched.waking), self._wake_jobs))
        driver.spawn(self._repeat(lambda: bool(watched.unread), self._check_unread))
        driver.spawn(self._repeat(lambda: bool(watched.cancelling), self._cancel_jobs))
        driver.spawn(self._finish_jobs())
        driver.spawn(self._sweep())
        await self.journals.run()

    def end(self, error: CorgiError) -> None:
        self.journals.end(error)
        self._wake_duties()

    def changed(self) -> None:
        if (refusal := self.journals.refusal()) is not None:
            self.end(refusal)
            return
        log = self._part.log
        settled = self._tools.led.settled(self._part, log.settings.results_group) if self.journals.watched else None
        offsets = self.journals.log.end, log.start
        if offsets != self._seen_offsets or settled is not self._seen_settled:
            self._seen_offsets, self._seen_settled = offsets, settled
            self._wake_duties()

    def _wake_duties(self) -> None:
        if not self._is_waking:
            self._is_waking = True
            self._tools.host.later(self._wake_due)  # the other services first learn of the change

    def _wake_due(self) -> None:
        self._is_waking, has_ended = False, self.journals.refusal() is not None
        for duty, has_work in list(self._idle.items()):
            if has_ended or has_work():
                duty.finish()

    async def _repeat(self, has_work: Callable[[], bool], work: Callable[[], Awaitable[None]]) -> None:
        with self._tools.host.driver.only_while(self.journals.refusal):
            while True:
                await end_of_iteration(self._tools.host)
                if not has_work():
                    await self._next_change(has_work)
                elif await failure_of(work()):
                    await self._pause()

    def _next_change(self, has_work: Callable[[], bool] = lambda: True) -> Future[None]:
        self._idle = {duty: test for duty, test in self._idle.items() if not duty.done}
        self._idle[changed := Future[None]()] = has_work
        return changed

    async def _pause(self) -> None:
        await self._tools.sleeps.sleep(RETRY_S)

    async def _finish_jobs(self) -> None:
        """The portions run by themselves, so this never waits for work."""
        with self._tools.host.driver.only_while(self.journals.refusal):
            await end_of_iteration(self._tools.host)
            while True:
                results = results_beside(self._tools.host, self._part.group, self._part.log)
                self.finisher.start(0 if results is None else results.end, self._wake_duties)
                await self._next_change()

    async def _sweep(self) -> None:
        tools = self._tools
        sweeper = Sweeper(tools.host, tools.newest, tools.reports, self.journals, tools.holders)

        async def sweep() -> None:
            await tools.sleeps.sleep(await sweeper.sweep())

        await self._repeat(lambda: True, sweep)

    async def _write_offsets(self) -> None:
        """Store the offsets of the children that have not ended soon."""
        unwritten = self.journals.unwritten

        def edit(tokens: Sequence[bytes], round_: Round) -> None:
            for token in tokens:
                round_.put(token, round_.heads[token])

        earlier = list(unwritten)
        await self._tools.sleeps.sleep(UNWRITTEN_S)
        for tokens in batched((token for token in earlier if token in unwritten), ROUND_WEIGHT, strict=False):
            await self.journals.change(tokens, partial(edit, tokens))

    async def _wake_jobs(self) -> None:
        """End the postponements that are due. A job in flight may be about to postpone itself, so it stays due."""
        led, watched = self._tools.led, self.journals.watched
        async with led.leading(self._part.log.topic, self._part.log.partition) as part:
            consumers = led.view_of(part, part.log.settings.results_group, requested=False)
            consumers.require_holders()
            tries = consumers.dispatch.settled.tries
            resting = (
                (token, job)
                for token, job in watched.waking.items()
                if not is_in_flight(consumers, Offset(job.offset), tries.get(job.offset) or _UNTRIED)
            )
            jobs = dict(islice(resting, EXPEDITED_MAX))
            offsets = sorted({Offset(job.offset) for job in jobs.values() if job.offset in tries})
            if attempts := {offset: tries[offset].attempts for offset in offsets if tries[offset].postponed}:
                await end_backoffs(led, consumers, attempts, Cause.WAKE_UP)
            failed = [Offset(job.offset) for job in jobs.values() if job.must_undo and job.offset not in attempts]
            if retrying := {offset: tries[offset].attempts for offset in failed if offset in tries}:
                await end_backoffs(led, consumers, retrying, Cause.RUN_NOW)
            for token, job in jobs.items():
                watched.note_woken(token, job)
            if jobs:
                self._wake_duties()
            self._woken += len(attempts)
            if self._woken >= max(EXPEDITED_MAX, len(tries)):
                self._woken = 0
                consumers.dispatch.rechecks.resume_waiting()  # it drops the timers of the ended postponements
        if not jobs:
            await self._tools.sleeps.at_most(self._next_change(), IN_FLIGHT_S)

    async def _check_unread(self) -> None:
        """Repeat the wake-ups that a late postponement has undone:

        1. An attempt decides to wait, and its worker stalls until its session has ended.
        2. A wake-up becomes due. The job is neither in flight nor postponed, so there is nothing to do.
        3. The worker continues, and postpones the job.
        """
        await self._tools.sleeps.sleep(UNREAD_S)
        watched = self.journals.watched
        for token, offset in list(islice(watched.unread.items(), EXPEDITED_MAX)):
            if self.journals.is_postponed(offset):
                watched.wake_again(token)
                self._wake_duties()
            else:
                watched.unread[token] = watched.unread.pop(token)  # it is checked again after all others

    async def _cancel_jobs(self) -> None:
        """Cancel children and undone sagas. An offset may be left from an earlier topic, so tokens decide."""
        tools, cancelling = self._tools, self.journals.watched.cancelling
        jobs = dict(islice(cancelling.items(), EXPEDITED_MAX))
        async with tools.led.leading(self._part.log.topic, self._part.log.partition) as part:
            offsets = {Offset(job.offset) for job in jobs.values() if job.offset < part.log.end}
            messages = await tools.lookup.find(part.group, part.log, offsets)
            heads, orders = await self.journals.heads(jobs), dict[str, set[Offset]]()
            for offset, message in messages.items():
                if (head := heads.get(token_of(message.headers) or b"")) is not None:
                    orders.setdefault(BY_PARENT if head.cancelled_by is None else head.cancelled_by, set()).add(offset)
            for by, offsets in orders.items():
                consumers = tools.led.consumers_of(part, part.log.settings.results_group, requested=False)
                consumers.require_holders()
                order = Order(Cause.EXPIRY) if by == BY_EXPIRY else Order(Cause.CANCELLATION, by)
                await tools.endings.end(consumers, offsets, order._replace(takes=Hold.ANY))
        for token in jobs:
            cancelling.pop(token, None)
