"""Cancelling the submitted jobs of concurrent requests with one command.

1. A request waits for a barrier. One client's requests for the same partition that arrive meanwhile join its round.
2. After another barrier, the round cancels the jobs that wait and have a single message. Its command has the record
   of each one's answer, as if that request had been alone (``cancellation``).
3. Every other request continues by itself, so a running or refused job delays and fails nobody else.

Invariant: only a request's own path concludes that its job is over.
"""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.settlements import Cause
from corgi.broker.queues.endings import Endings, Hold, Order, Record, Stage
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.outcomes.copies import JobCopies
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.steering.cancellation import answer_record, earlier_answer
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.scopes import is_refusal
from corgi.wire.steering_messages import CancelJob

ROUND_MAX = 128  # requests, whose jobs are in memory together


@dataclass(slots=True)
class _Round:
    """Some requests, those that were answered, and whether it has stored anything, such as end notices."""

    requests: list[CancelJob]
    over: Future[None] = field(default_factory=Future)
    cancelled: Collection[CancelJob] = ()
    has_written: bool = False


class JointCancellations:
    """See the module."""

    def __init__(self, host: ServiceHost, led: LedPartitions, endings: Endings, copies: JobCopies) -> None:
        self._host = host
        self._led = led
        self._endings = endings
        self._copies = copies
        self._open: dict[tuple[Partition, str], _Round] = {}

    async def cancel(self, part: Partition, request: CancelJob) -> bool:
        """Return whether a round has cancelled the job. If not, a barrier has passed. Raises CorgiError."""
        key = part, request.by
        round_ = self._open.get(key)
        if round_ is not None and len(round_.requests) < ROUND_MAX:
            round_.requests.append(request)
        else:
            round_ = self._open[key] = _Round([request])
            round_.over = self._host.driver.start(self._run(key, round_))
        try:
            await round_.over
        finally:
            if round_.has_written:
                self._host.driver.record_write()
        return request in round_.cancelled

    async def _run(self, key: tuple[Partition, str], round_: _Round) -> None:
        part, by = key
        with self._host.driver.only_while(part.refusal):
            try:
                await self._led.barrier(part)
            finally:
                if self._open.get(key) is round_:
                    del self._open[key]
            if len(round_.requests) == 1:
                return
            await self._led.barrier(part)
            routine = self._host.driver.current()
            try:
                round_.cancelled = await self._cancel_waiting(part, by, round_.requests)
            except CorgiError as error:
                if error.in_doubt or not is_refusal(error):
                    raise
            finally:
                round_.has_written = routine.has_written

    async def _cancel_waiting(self, part: Partition, by: str, requests: list[CancelJob]) -> set[CancelJob]:
        index_of(part)
        by_offset = {request.offset: request for request in requests}
        tokens = await self._copies.sole_messages(part, {at: request.job for at, request in by_offset.items()})
        consumers = self._led.consumers_of(part, requests[0].group)
        consumers.require_holders()
        dispatch, machine = consumers.dispatch, self._host.groups[part.group].machine
        waiting = {
            at
            for at in tokens
            if dispatch.in_flight.taker_of(at) is None
            and not (dispatch.is_gone(at) or at in dispatch.withheld.ending)
            and earlier_answer(machine, by_offset[at]) is None
        }
        if not waiting:
            return set()

        def answers(stage: Stage, offsets: Iterable[Offset]) -> list[Record]:
            return [answer_record(by_offset[at], stage) for at in offsets]  # the replies do not report the stage

        order = Order(Cause.CANCELLATION, by, Hold.ANY, tokens=tokens, answer=answers)
        return {by_offset[at] for at in (await self._endings.end(consumers, waiting, order)).jobs}
