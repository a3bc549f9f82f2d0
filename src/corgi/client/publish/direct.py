"""The direct path of a blocking publish: the caller's thread encodes, sends and receives by itself (ADR 86).

It applies to a small, plain message whose partition is idle. On anything but a prompt success, the event loop takes
over the same batch, so retries, failovers and errors are those of every publish.
``client/core/tickets`` has the handshake.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from typing import Any

from corgi.base.errors import CorgiError, write_error
from corgi.base.jobs.job_headers import check_job_options
from corgi.base.limits import KIB
from corgi.base.records import Header, encode_batch
from corgi.client.arguments import as_bytes, header_list
from corgi.client.core.batch import SEQUENCE_MAX, Outcome, PartitionQueue
from corgi.client.core.links import Answer
from corgi.client.core.options import QUORUM
from corgi.client.core.sender import DIRECT_PATIENCE_S, LEADER_TIMEOUT_MS
from corgi.client.core.tickets import DirectAttempt, Ticket
from corgi.client.messages import Receipt
from corgi.client.publish.job_options import job_headers
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.direct_line import DirectLine
from corgi.client.transport.direct_lines import IDLE_S, DirectLines
from corgi.client.transport.shell import Shell
from corgi.wire.messages import Produce, ProduceReply

RECORD_BYTES_MAX = 16 * KIB  # a socket takes this without blocking, and a larger one gains little

AwaitReceipt = Callable[[Outcome, float], Awaitable[Receipt]]


def can_be_read_again(headers: object) -> bool:
    """Return whether an ordinary publish can still use these headers after a direct one has read them."""
    return headers is None or isinstance(headers, (dict, list, tuple))


class Handover:
    """A direct publish that the event loop continues. Its caller awaits ``receipt`` there."""

    def __init__(self, attempt: DirectAttempt, now: Callable[[], float], await_receipt: AwaitReceipt) -> None:
        self.outcome: Outcome | None = None  # set in the loop's thread, before any later call of the same caller
        self._sent_at = attempt.sent_at
        self._now = now
        self._await_receipt = await_receipt

    async def receipt(self, timeout_s: float | None) -> Receipt | None:
        """Wait as a publish with this timeout does. Return None if the message was not sent, and must be published."""
        if self.outcome is None:
            return None
        left_s = 0.0 if timeout_s is None else max(self._sent_at + timeout_s - self._now(), 1e-3)
        return await self._await_receipt(self.outcome, left_s)


@contextmanager
def continuing(sent: Handover | None) -> Iterator[None]:
    """Surround the call that continues a direct publish. If a closing client refuses it, the message is in doubt."""
    try:
        yield
    except CorgiError as error:
        if sent is None or error.code != "closed":
            raise
        raise write_error(error, in_doubt=True) from error


class DirectPublisher:
    """The direct path of one client. ``await_receipt`` waits for the outcome of a batch's only record."""

    def __init__(self, shell: Shell, await_receipt: AwaitReceipt) -> None:
        self._shell = shell
        self._producer = shell.core.producer
        self._routing = shell.core.routing
        self._now = shell.precise_time
        self._await_receipt = await_receipt
        self._lines = DirectLines(shell)
        self._missed_at = -inf  # when a publish last found no line
        self._is_frequent = False
        self._is_possible = shell.options.compression == "none"
        self._producer.on_idle = self._lend

    # In the caller's thread

    def publish(
        self, topic: str, value: Any, key: Any, headers: Any, priority: Any, timeout_s: float | None
    ) -> Receipt | Handover | None:
        """Try the direct path. Return None if nothing was done, also for arguments that an ordinary publish refuses."""
        if not self._is_possible or (timeout_s is not None and timeout_s <= self._lines.wait_s):
            return None
        try:
            key = key if key is None else as_bytes(key, "key")
            value = value if type(value) is bytes else as_bytes(value, "value")
            headers = self._headers(topic, headers, priority)
            queue = self._producer.direct_queue(topic, key, value, headers, RECORD_BYTES_MAX)
        except CorgiError, TypeError, KeyError:
            return None
        if queue is None:
            return None
        ticket = queue.ticket
        line = None if ticket is None else self._lines.take(ticket.line)
        if ticket is None or line is None:
            self._note_miss(queue)
            return None
        sequence = ticket.next_sequence()
        if sequence is None or sequence >= SEQUENCE_MAX or not self._routing.leads(line.node, queue.group.group):
            self._lines.give_back(line)
            return None
        record = (key, value, headers, int(self._shell.wall() * 1000))
        encoded = encode_batch(
            [record], producer_id=ticket.producer_id, producer_epoch=ticket.epoch, base_sequence=sequence
        )
        now = self._now()
        deadline = now + max(timeout_s or 0.0, self._shell.options.publish_timeout_s)
        return self._send(queue, ticket, line, DirectAttempt(sequence, encoded, now, deadline))

    def _headers(self, topic: str, headers: Any, priority: Any) -> list[Header]:
        if not can_be_read_again(headers):
            raise TypeError
        if priority is not None:
            headers = job_headers(headers, priority, None)
            check_job_options(topic, self._routing.topics[topic].settings, priority, expires=False)
        return with_current_trace(None if headers is None else header_list(headers)) or []

    def _note_miss(self, queue: PartitionQueue) -> None:
        """Ask for a ticket. A line is worth opening only for publishes that follow each other within its life."""
        now = self._now()
        self._is_frequent = now - self._missed_at < IDLE_S
        self._missed_at = now
        queue.wants_ticket = True

    def _send(
        self, queue: PartitionQueue, ticket: Ticket, line: DirectLine, attempt: DirectAttempt
    ) -> Receipt | Handover:
        request = Produce(
            QUORUM, LEADER_TIMEOUT_MS, ((queue.topic, queue.partition, len(attempt.encoded)),), placed=True
        )
        try:
            is_sent = ticket.begin(attempt)
            answer = line.exchange(request, attempt.encoded) if is_sent else CorgiError("unsettled")
        except BaseException:  # an interrupt, at any point of the connection's code
            line.retire()
            self._hand_over(queue, ticket, line, attempt, CorgiError("outcome-unknown"))
            raise
        if type(answer) is not ProduceReply or len(answer.results) != 1 or answer.results[0][0]:
            return self._hand_over(queue, ticket, line, attempt, answer)
        attempt.is_stored = True
        if ticket.is_recalled:  # checked afterwards, so that the sender either sees the success or gets the answer
            self._hand_over(queue, ticket, line, attempt, answer)
        else:
            self._lines.give_back(line)
        _, offset, timestamp_ms = answer.results[0]
        return Receipt(queue.topic_name, queue.partition, offset, timestamp_ms)

    def _hand_over(
        self, queue: PartitionQueue, ticket: Ticket, line: DirectLine, attempt: DirectAttempt, answer: Answer | None
    ) -> Handover:
        """Pass an attempt to the event loop. Without an answer, it gets the line too."""
        handover = Handover(attempt, self._now, self._await_receipt)
        if answer is not None:
            self._lines.give_back(line)
        try:
            self._shell.loop.call_soon_threadsafe(self._take_over, queue, ticket, line, attempt, answer, handover)
        except RuntimeError:  # the loop is closed, and the client with it
            if answer is None:
                line.release()
        return handover

    # In the event loop's thread

    def _lend(self, queue: PartitionQueue) -> None:
        """Issue a ticket for a queue that has become idle. While other publishes are pending, they batch better."""
        if self._producer.buffered:
            return
        node = self._routing.preferred(queue.group.group)
        may_dial = self._is_frequent and self._now() - self._missed_at < IDLE_S
        if self._routing.leads(node, queue.group.group) and (line := self._lines.line_to(node, may_dial=may_dial)):
            self._producer.sender.lend(queue, line, node)

    def _take_over(
        self,
        queue: PartitionQueue,
        ticket: Ticket,
        line: DirectLine,
        attempt: DirectAttempt,
        answer: Answer | None,
        handover: Handover,
    ) -> None:
        if queue.ticket is ticket:
            self._producer.sender.recall(queue)
        handover.outcome = attempt.batch
        if answer is not None:
            self._report(attempt, answer)
        elif self._shell.core.closed:
            line.release()
        else:
            self._lines.spawn(self._await_answer(line, attempt))
        self._shell.wake()

    async def _await_answer(self, line: DirectLine, attempt: DirectAttempt) -> None:
        """Read the answer that a caller has stopped waiting for. The sender repeats the batch if none comes."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(DIRECT_PATIENCE_S):
                    await line.read_until(lambda: line.answer is not None)
        finally:
            if line.answer is None:
                line.abort()  # which answers "outcome-unknown"
            answer = line.answer
            self._lines.give_back(line)
        self._report(attempt, answer or CorgiError("outcome-unknown"))
        self._shell.wake()

    @staticmethod
    def _report(attempt: DirectAttempt, answer: Answer) -> None:
        if attempt.on_answer is not None:
            attempt.on_answer(answer)
