"""Messages whose previous consumer died, since one of them may have crashed it.

The leader counts a crash for each message that it knows to have started. A start is normally reported a little later,
which a quick crash prevents. A suspect therefore starts only after the leader has confirmed the report. After two
crashes it runs alone: the client's running jobs finish first, and no other starts beside it. Only then does a crash use
an attempt. A poison message thus runs out of attempts, and its neighbours do not.

One job may wait for the result of another, so isolation has three limits:

- A suspect that has run much longer than before any of its crashes no longer keeps others from starting.
- It waits no longer than that for the running jobs.
- A job that cannot start returns to the leader, which delivers it to this worker or another one.

A healthy job also runs much longer than before its crashes, if a poison message caused them. Its last attempt therefore
has a much longer limit, except towards a job whose result this client awaits.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable, Container
from functools import partial

from corgi.base.ids import Offset
from corgi.base.jobs.job_results import token_of
from corgi.client.consume.delivered import location
from corgi.client.consume.leases.queue_partition import QueuePartition, WorkerMessage
from corgi.client.consume.retry_policy import RetryPolicy
from corgi.client.core.isolation import Deadlines
from corgi.client.core.queue_workers import QueueWorkers
from corgi.wire.queue_messages import ALONE_FROM_CRASHES

logger = logging.getLogger("corgi.client")
ISOLATION_FACTOR = 2  # a suspect is isolated for this multiple of its longest run before a crash,
ISOLATION_MIN_S = 20.0  # within these limits
ISOLATION_MAX_S = 600.0
LAST_ISOLATION_S = 3600.0  # for a last attempt
WAIT_S = 10.0  # the longest that a worker keeps a job that cannot start
DRAIN_CHECK_S = 0.05

Confirmed = Callable[[bool], None]


class Suspects:
    """The suspects of one consumer. ``offer`` is called with a job that had to wait, when it may be taken again."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        workers: QueueWorkers,
        policy_of: Callable[[str], RetryPolicy],
        offer: Callable[[WorkerMessage], None],
    ) -> None:
        self._loop = loop
        self._workers = workers
        self._policy_of = policy_of
        self._offer = offer
        self._admitted: dict[int, WorkerMessage] = {}  # by id()
        self._waiting: dict[int, WorkerMessage] = {}
        self._unconfirmed: dict[int, Confirmed] = {}
        self._timer: asyncio.TimerHandle | None = None

    def admit(self, message: WorkerMessage) -> bool:
        """Return whether a suspect may be taken now."""
        key, now = id(message), self._loop.time()
        if key in self._admitted:  # it has waited for the running jobs
            return True
        retry, alone = partial(self._retry, message), is_isolated(message)
        until = Deadlines(now + ISOLATION_MAX_S, now + ISOLATION_MAX_S)  # replaced when it starts
        isolation, token = self._workers.isolation, token_of(message.headers)
        if not isolation.enter(key, retry, now, until, alone=alone, token=token):
            self._wait(message)
            return False
        self._admitted[key] = message
        if not is_isolated(message):
            return True
        isolation.exclusive.add(key)
        if token in isolation.awaited or isolation.is_drained():  # the caller that waits may be a running job
            return True
        isolation.set_deadlines(key, until._replace(for_awaited=now))  # the running jobs may need those to finish
        self._loop.call_later(DRAIN_CHECK_S, self._await_drain, message, now + _isolation_s(message))
        return False

    def lets_pass(self, message: WorkerMessage) -> bool:
        """Return whether a message that is not a suspect may be taken now."""
        retry, token = partial(self._retry, message), token_of(message.headers)
        if self._workers.isolation.lets_pass(id(message), retry, self._loop.time(), token):
            return True
        self._wait(message)
        return False

    def start(self, message: WorkerMessage, then: Confirmed) -> None:
        """Report an admitted suspect to the leader. ``then`` receives whether it may start."""
        if id(message) in self._admitted and message.held.has(message):
            self._unconfirmed[id(message)] = then
            self._report(message)
        else:
            then(False)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._stop_waiting()

    def attached(self, partition: QueuePartition) -> None:
        """Repeat the reports that the previous attachment has not confirmed."""
        for message in [self._admitted[key] for key in self._unconfirmed]:
            if message.held is partition:
                self._report(message)

    def left(self, partition: QueuePartition, offsets: Container[int]) -> None:
        """End the isolation of messages that were returned, or whose settlement was answered.

        An earlier end would let the next suspect crash the process before the settlement is sent.
        """
        for key, message in list(self._admitted.items()):
            if message.held is partition and message.offset in offsets and not partition.has(message):
                del self._admitted[key]
                self._workers.isolation.leave(key, self._loop.time())
                if (then := self._unconfirmed.pop(key, None)) is not None:
                    then(False)

    def lost(self, partition: QueuePartition) -> None:
        """End the isolation of the messages that a partition no longer holds."""
        if self._admitted:
            self.left(partition, {one.offset for one in self._admitted.values()}.difference(partition.held()))

    def _wait(self, message: WorkerMessage) -> None:
        self._waiting[id(message)] = message
        if self._timer is None:
            self._timer = self._loop.call_later(WAIT_S, self._return_waiting)

    def _await_drain(self, message: WorkerMessage, until: float) -> None:
        if id(message) not in self._admitted:
            return
        if self._workers.isolation.is_drained() or self._loop.time() >= until:
            self._offer(message)
        else:
            self._loop.call_later(DRAIN_CHECK_S, self._await_drain, message, until)

    def _is_last_attempt(self, message: WorkerMessage) -> bool:
        return not self._policy_of(message.topic).allows(message.attempt + 1)

    def _deadlines(self, message: WorkerMessage) -> Deadlines:
        """Return the end of the isolation of a suspect that starts now."""
        now = self._loop.time()
        until = now + _isolation_s(message)
        has_history = message.attempt > 1 or is_isolated(message)
        is_at_risk = has_history and self._is_last_attempt(message)
        return Deadlines(until, now + LAST_ISOLATION_S if is_at_risk else until)

    def _retry(self, message: WorkerMessage) -> None:
        self._waiting.pop(id(message), None)
        if message.held.has(message):
            self._offer(message)

    def _return_waiting(self) -> None:
        """Return the jobs that could not start. That uses no attempt."""
        self._timer = None
        by_partition: defaultdict[QueuePartition, list[WorkerMessage]] = defaultdict(list)
        for message in self._stop_waiting():
            by_partition[message.held].append(message)
        for partition, messages in by_partition.items():
            logger.warning(
                "%s waited for a suspect of a crash to finish; returning it to the queue (%d in all)",
                location(messages[0]), len(messages),
            )  # fmt: skip
            partition.release_unstarted(messages)

    def _stop_waiting(self) -> list[WorkerMessage]:
        """Remove the waiting jobs from the isolation, and return those that are still leased."""
        waiting, self._waiting = self._waiting, {}
        for key in waiting:
            self._workers.isolation.stop_waiting(key)
        return [message for message in waiting.values() if message.held.has(message)]

    def _report(self, message: WorkerMessage) -> None:
        partition = message.held
        number = partition.work.number

        def answered(confirmed: bool) -> None:
            current = confirmed and partition.work.number == number
            if current and (then := self._unconfirmed.pop(id(message), None)) is not None:
                self._workers.isolation.set_deadlines(id(message), self._deadlines(message))
                then(partition.start(message))

        self._workers.begun(partition.work, Offset(message.offset), answered)


def is_isolated(suspect: WorkerMessage) -> bool:
    """Return whether a suspect excludes all other jobs, and the leader charges it an attempt for a crash."""
    return suspect.crashes.times >= ALONE_FROM_CRASHES


def _isolation_s(message: WorkerMessage) -> float:
    return min(max(ISOLATION_FACTOR * message.crashes.longest_s, ISOLATION_MIN_S), ISOLATION_MAX_S)
