"""The runner for the usual worker of a topic with queues, which handles consecutive quick jobs as one run.

A job is *quick* if its handler returns without waiting, failing, settling it or keeping its task. Nothing else has run
on the event loop then, so the next ready job of the partition can start without the checks of the source and the
runner. Any other job ends the run, and is finished like every job of ``HandlerRunner``.

One worker task can handle a whole delivery of quick jobs. If the handler can have runs, a large delivery therefore
wakes one task, and the others only once a handler waits.

Invariants:

- A job starts only while its lease is valid. It is acknowledged before the next one starts, so that a crash is
  attributed to the right one.
- While idle workers have deferred wake-ups, another is about to take a job, or ``_check_run`` is scheduled.
"""

import asyncio
from sys import getrefcount
from typing import Any, override
from weakref import getweakrefcount

from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.attempt_scope import in_scope
from corgi.client.consume.handlers.results import has_results
from corgi.client.consume.handlers.runner import HandlerRunner, decoded_value
from corgi.client.trace_context import current_trace, follow
lazy from corgi.client.consume.leases.queue_partition import QueuePartition

_FINISHED = object()
RUN_MAX = 100  # jobs of one partition, before the next partition has its turn
WAKEUPS_MAX = 8  # a delivery of up to this many jobs wakes a worker for each, which is cheaper than deferring that


class QuickRunner(HandlerRunner):
    """Needs a ``QueueSource``, and at-least-once semantics."""

    _deferred_wakeups = 0
    _is_check_scheduled = False

    @property
    @override
    def idle(self) -> bool:
        return len(self._idle) > self._deferred_wakeups

    @override
    def notify(self, count: int = 1) -> None:
        if count <= WAKEUPS_MAX or not self._plain_await or self._ended.is_set():
            super().notify(count)
            return
        super().notify(1)
        self._deferred_wakeups += count - 1

    @override
    def _become_idle(self) -> asyncio.Future[None]:
        self._deferred_wakeups = 0
        return super()._become_idle()

    def _check_run(self, attempt: Attempt) -> None:
        """Wake the other workers if this one has been suspended with a job."""
        self._is_check_scheduled = False
        if attempt.message is not None:
            count, self._deferred_wakeups = self._deferred_wakeups, 0
            super().notify(count)

    @override
    async def _attempt(self, attempt: Attempt, message: Delivered[Any]) -> None:
        if self._deferred_wakeups and not self._is_check_scheduled:
            self._is_check_scheduled = True
            self._loop.call_soon(self._check_run, attempt)
        partition: QueuePartition = message.held
        if not (self._plain_await and partition.ready) or message._suspect or self._monitor.attempts:
            await super()._attempt(attempt, message)
            return
        handler, decode, clock, is_cancelling = self._handler, self._decode, self._clock, attempt.task.cancelling
        topic, number, new_context = message.topic, message.partition, self._new_context
        until = min(self._gate.open_until, partition.leased_until)
        is_traced = current_trace() is not None
        references = getrefcount(attempt.task) + getweakrefcount(attempt.task)
        error: BaseException | None = None
        returned: object = None
        for earlier, job in enumerate(partition.run_from(message, RUN_MAX)):  # noqa: B007 - read after the loop
            attempt.message = job
            copy = attempt.copy = Delivered(
                topic, number, job.offset, job.timestamp, job.key, job.value, job.headers, job.attempt, attempt
            )
            context = new_context()
            if copy.headers or is_traced:
                context.run(follow, copy)
            try:
                if decode is not None:
                    copy.value = context.run(decoded_value, decode, job)
                steps = context.run(handler, copy).__await__()
                try:
                    awaited = context.run(next, steps)  # the first step of ``in_scope``, without its frames
                except StopIteration as end:
                    awaited, returned = _FINISHED, end.value
                attempt.is_task_exposed |= getrefcount(attempt.task) + getweakrefcount(attempt.task) != references
                if awaited is not _FINISHED:
                    returned = await in_scope(attempt, context, steps, awaited)
                    break
            except BaseException as raised:  # noqa: BLE001 - whatever the application raises
                attempt.copy, attempt.is_task_exposed = None, True
                error = self._handler_error(raised)
                break
            is_plain = copy.verdict is None and (returned is None or not has_results(returned, (job,)))
            if attempt.is_task_exposed or not is_plain or clock() > until or is_cancelling():
                break
        else:
            attempt.copy = None
            self._handled += earlier + 1
            self._check_blocking(attempt)
            return
        attempt.copy = None
        self._handled += earlier
        if returned is not None and self._ends_for_results(returned, (job,)):
            return
        context.run(self._finish, attempt, job, copy, error, acknowledges=True)
        if is_cancelling():
            await self._absorb_cancellation(attempt.task)
