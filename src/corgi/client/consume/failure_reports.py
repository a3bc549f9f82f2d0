"""Reports of failed attempts on topics without queues, for traces.

Reporting is best effort and never delays a handler. Reports are dropped if the buffer is full, or if the cluster
does not answer in time.
"""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.trace_records import DEAD, DROPPED, FAILURES_MAX, MOVED, RETRIED, FailedAttempt, error_text
from corgi.client.core.links import Answer
from corgi.client.core.requests import PendingRequest
from corgi.client.messages import Message
from corgi.client.transport.requests import error_in, retryable_error
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import CommitEntry
from corgi.wire.trace_bounds import DURATION_MS_MAX, NAME_CHARACTERS_MAX
from corgi.wire.trace_messages import RecordTrace

BUFFERED_MAX = 10_000  # reports of one consumer
COMMITTED_ERROR_CHARACTERS_MAX = 200  # a commit may carry a thousand failures; the copy has the longer text
CLOSE_TIMEOUT_S = 1.0

_Partition = tuple[TopicId, int, int]  # topic, partition, Paxos group


class _Report(NamedTuple):
    failed_at: float
    offset: int
    attempt: int
    error: str
    retry_in_s: float | None
    outcome: int

    def as_of(self, now: float) -> FailedAttempt:
        retry_ms = int(min((self.retry_in_s or 0) * 1000, DURATION_MS_MAX))
        age_ms = int((now - self.failed_at) * 1000)
        return FailedAttempt(self.offset, self.attempt, self.error, self.outcome, retry_ms, age_ms)


class FailureReporter:
    """Sends the failed attempts of one consumer in batches, with one request in flight per partition."""

    def __init__(self, shell: Shell, group: str) -> None:
        self.dropped = 0
        self._shell = shell
        self._group = group
        self._queues: dict[_Partition, list[_Report]] = {}  # a partition is present while a request is due or in flight
        self._buffered = 0
        self._idle = asyncio.Event()

    def failed(
        self, message: Message[Any], attempt: int, error: str, retry_in_s: float | None, *, dead: bool = False
    ) -> None:
        """Report that an attempt to handle ``message`` failed. ``retry_in_s`` is None if there will be no retry."""
        outcome = DEAD if dead else DROPPED if retry_in_s is None else RETRIED
        self._add(message, attempt, error, retry_in_s, outcome)

    def ended(self, message: Message[Any], outcome: int, text: str) -> None:
        """Report one of the ``NOTED_ENDINGS``."""
        self._add(message, 0, text, None, outcome)

    def _add(self, message: Message[Any], attempt: int, error: str, retry_in_s: float | None, outcome: int) -> None:
        now = self._shell.loop.time()
        route = self._shell.core.routing.topics.get(message.topic)
        known = route is not None and message.partition < route.partitions
        if route is None or not known or self._buffered >= BUFFERED_MAX:
            self.dropped += 1
            return
        partition = route.topic, message.partition, int(route.groups[message.partition])
        if partition not in self._queues:
            self._queues[partition] = []
            self._shell.before_end(partial(self._send, partition))
        self._queues[partition].append(_Report(now, message.offset, attempt, error_text(error), retry_in_s, outcome))
        self._buffered += 1

    async def close(self) -> None:
        """Wait briefly until the buffered reports are stored."""
        if self._queues:
            self._idle.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await self._idle.wait()

    def _send(self, partition: _Partition) -> None:
        queue, now = self._queues[partition], self._shell.loop.time()
        failures = tuple([report.as_of(now) for report in queue[:FAILURES_MAX]])
        del queue[:FAILURES_MAX]
        self._buffered -= len(failures)
        topic, number, paxos_group = partition
        name = self._shell.process_name[:NAME_CHARACTERS_MAX]
        request = RecordTrace(self._shell.token(), self._group, name, topic, number, failures)
        answered = partial(self._answered, partition, len(failures))
        self._shell.core.ask(request, answered, group=paxos_group, judge=retryable_error)

    def _answered(
        self, partition: _Partition, count: int, _ask: PendingRequest, answer: Answer, _payload: memoryview
    ) -> None:
        error = answer if isinstance(answer, CorgiError) else error_in(answer)
        if error is not None:
            queue = self._queues[partition]
            self.dropped += count + len(queue)
            self._buffered -= len(queue)
            queue.clear()
        if self._queues[partition]:
            self._send(partition)
            return
        del self._queues[partition]
        if not self._queues:
            self._idle.set()


def final_failure(offset: int, attempt: int, error: str, retry_in_s: float | None) -> FailedAttempt:
    """Describe an attempt that moved its message to the retry topic, or (``retry_in_s`` None) dead-lettered it."""
    text = error_text(error[:COMMITTED_ERROR_CHARACTERS_MAX])
    if retry_in_s is None:
        return FailedAttempt(offset, attempt, text, DEAD)
    return FailedAttempt(offset, attempt, text, MOVED, int(min(retry_in_s * 1000, DURATION_MS_MAX)))


def report_commit(shell: Shell, group: str, member: str, paxos_group: int, entry: CommitEntry) -> None:
    """Report the detail of a commit that a transaction made, since a transaction leaves no checkpoint record."""
    if entry.detail is not None:
        request = RecordTrace(shell.token(), group, member, entry.topic, entry.partition, (), entry.detail, entry.slice)
        shell.core.ask(request, lambda *_: None, group=paxos_group, judge=retryable_error)
