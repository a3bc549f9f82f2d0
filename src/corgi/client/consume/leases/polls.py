"""Polls: receiving messages with timed leases in one request to a partition's leader.

A poll has one of two policies:

- That of SQS returns the messages of one partition, possibly several of each key, and can be repeated. The leader moves
  an exhausted message to the topic's ``redrive_topic``.
- With a limit of attempts, for `mq.leases` and the HTTP API, it returns one message of each ordered key. It collects
  them from all partitions, and passes over those whose leader does not answer.

Invariant: the messages of a cancelled poll are returned, and lose no attempt.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.job_results import token_of
from corgi.base.records import read_batch
from corgi.client.consume.leases.queue_partition import is_passing
from corgi.client.consume.leases.receipts import RECEIVE_BYTES, Leased, Receipt
from corgi.client.consume.retry_policy import ATTEMPTS_MAX
from corgi.client.core.links import Answer
from corgi.client.core.requests import PendingRequest
from corgi.client.core.routing import Routing, TopicRoute
from corgi.client.messages import Message
from corgi.client.transport.requests import error_in, retryable_error
from corgi.client.transport.shell import Shell
from corgi.wire.messages import WireMessage
from corgi.wire.poll_messages import POLLED_MAX, EndPoll, Poll, PollReply

REQUEST_WAIT_S = 5.0  # of one request; one that is sent again after a failover waits this long again
PATIENCE_S = 0.25  # for one partition, before the next is asked
STRAGGLERS_S = 1.0  # for the remaining partitions, once one has answered that it is empty


class PollTerms(NamedTuple):
    """The parameters of a poll.

    Attributes:
        group: The consumer group.
        limit: The maximum number of messages, at most 500.
        lease_s: How long each stays leased.
        wait_s: How long to wait for the first one.
        unordered: Messages with the same key may be leased to several consumers at once.
        attempt_id: While the leases of an earlier poll with this ID last, renew and return those.
    """

    group: str
    limit: int
    lease_s: float
    wait_s: float = 0.0
    unordered: bool = False
    attempt_id: str = ""


async def poll(shell: Shell, route: TopicRoute, terms: PollTerms, attempts: int = 0) -> list[Leased]:
    """Return the next messages, or an empty list after the wait. Raises CorgiError."""
    running, deadline = _Poll(shell, route, terms, attempts), shell.loop.time() + terms.wait_s
    try:
        if route.partitions > 1:  # waiting in all partitions at once would lease messages in each that has some
            if terms.attempt_id:
                await running.ask_in_turn(0)
            if terms.wait_s and not running.found:
                await running.ask_in_turn(terms.limit)
        while not running.found and (wait_ms := int(min(deadline - shell.loop.time(), REQUEST_WAIT_S) * 1000)) > 0:
            await running.wait_in_all(wait_ms)
        if not running.found:
            await running.confirm()
    except BaseException:
        running.abandon(running.accepted.values(), keep=bool(terms.attempt_id))
        raise
    finally:
        running.abandon(running.waiting.values(), keep=bool(terms.attempt_id) and not running.found)
    return running.found


class _Poll:
    """The requests of one poll. Each partition has at most one at a time.

    Attributes:
        waiting: The requests without a result, by partition.
        accepted: The requests whose messages are in ``found``, by partition.
    """

    def __init__(self, shell: Shell, route: TopicRoute, terms: PollTerms, attempts: int) -> None:
        self.found: list[Leased] = []
        self.waiting: dict[int, _Call] = {}
        self.accepted: dict[int, _Call] = {}
        self._shell = shell
        self._route = route
        self._terms = terms
        self._attempts = attempts
        attempt_id = terms.attempt_id.encode()
        self._holder = blake2b(attempt_id, digest_size=12).hexdigest() if attempt_id else shell.token()
        first = int(shell.chance() * route.partitions)
        self._partitions = [*range(first, route.partitions), *range(first)]
        self._bytes = 0
        self._confirmed = False  # a leader has answered

    async def ask_in_turn(self, limit: int) -> None:
        """Ask each partition without a wait, until there are enough messages."""
        for partition in self._partitions:
            if self.found and not self._fits(1):
                return
            if partition not in self.waiting and partition not in self.accepted:
                self._ask(partition, limit - len(self.found), 0)
                await self._collect(PATIENCE_S if self._attempts else None)

    async def wait_in_all(self, wait_ms: int) -> None:
        """Wait until any partition has messages, or has answered that it has none."""
        for partition in self._partitions:
            if partition not in self.waiting:
                self._ask(partition, self._terms.limit, wait_ms)
        await self._collect(wait_ms / 1000 if self._attempts else None)

    async def confirm(self) -> None:
        """Ask once more without a wait, so that an outage does not look like an empty queue."""
        await self._collect_all(STRAGGLERS_S if self._attempts else None)
        if not self.found:
            self._confirmed = False
            await self.ask_in_turn(self._terms.limit)
        while self.waiting and not (self.found or self._confirmed):
            await self._collect(None)
        await self._collect_all(STRAGGLERS_S)
        if not (self.found or self._confirmed):
            raise no_leader(self._shell.core.routing, self._route.name)

    @staticmethod
    def abandon(calls: Collection[_Call], *, keep: bool) -> None:
        """End requests. With ``keep`` their leases stay, because a cancelled caller may repeat the poll elsewhere."""
        for call in calls:
            call.abandon(keep=keep)

    def _ask(self, partition: int, limit: int, wait_ms: int) -> None:
        terms = self._terms
        request = Poll(
            self._route.topic, partition, terms.group, int(self._shell.chance() * 2**53), self._holder,
            min(limit, POLLED_MAX), int(terms.lease_s * 1000), wait_ms, terms.unordered, self._attempts,
        )  # fmt: skip
        self.waiting[partition] = _Call(self._shell, self._route, request)

    def _fits(self, count: int) -> bool:
        """Return whether the messages of a further partition may be added."""
        return self._attempts > 0 and len(self.found) + count <= self._terms.limit and self._bytes < RECEIVE_BYTES

    async def _collect_all(self, timeout_s: float | None) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self.waiting and not self.found:
                    await self._collect(None)

    async def _collect(self, timeout_s: float | None) -> None:
        """Wait for the next results, and accept their messages if they fit."""
        results = [call.result for call in self.waiting.values()]
        await asyncio.wait(results, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        for partition, call in [entry for entry in self.waiting.items() if entry[1].result.done()]:
            del self.waiting[partition]
            result = call.result.result()
            if isinstance(result, CorgiError):
                self._failed(call, result)
                continue
            self._confirmed = True
            if result and self.found and not self._fits(len(result)):
                call.abandon(keep=False)
            elif result:
                self.accepted[partition] = call
                self.found += result
                self._bytes += sum([len(leased.message.value or b"") for leased in result])

    def _failed(self, call: _Call, error: CorgiError) -> None:
        if self.found:
            call.abandon(keep=False)
        elif not (self._attempts and is_passing(error)) or error.code in ("overloaded", "disk-full"):
            raise error


def no_leader(routing: Routing, topic: str, *, knows_all_nodes: bool = True) -> CorgiError:
    """Return the error for a receive that no partition's leader has answered."""
    no_quorum = routing.no_majority(routing.group_of(topic, 0), "no message was received") if knows_all_nodes else None
    timeout = CorgiError("timeout", f"no leader of {topic!r} has answered", hint="try again")
    return no_quorum or routing.with_link_failure(timeout)


class _Call:
    """One request to one partition. The client core sends it again until a leader answers."""

    def __init__(self, shell: Shell, route: TopicRoute, request: Poll) -> None:
        self.result: asyncio.Future[list[Leased] | CorgiError] = shell.loop.create_future()
        self._shell = shell
        self._topic = route.name
        self._group = route.groups[request.partition]
        self._end: EndPoll | None = None
        self._request = request
        timeout_s = request.wait_ms / 1000 + shell.options.request_timeout_s
        shell.core.ask(self._request, self._answered, group=self._group, judge=self._judge, timeout_s=timeout_s)

    def abandon(self, *, keep: bool) -> None:
        poll = self._request
        self._end = EndPoll(poll.topic, poll.partition, poll.group, poll.call, "" if keep else poll.holder)
        self._send_end()

    def _send_end(self) -> None:
        if self._end is not None:
            self._shell.core.ask(self._end, lambda *_: None, group=self._group, judge=retryable_error)

    def _judge(self, answer: WireMessage) -> CorgiError | None:
        return retryable_error(answer) if self._end is None else None

    def _answered(self, _: PendingRequest, answer: Answer, payload: memoryview) -> None:
        error = answer if isinstance(answer, CorgiError) else error_in(answer)
        if error is not None or not isinstance(answer, PollReply):
            self.result.set_result(error or CorgiError("malformed-frame", "unexpected response to a poll"))
            return
        if answer.leased:
            self._send_end()  # the first one may have overtaken this poll
        try:
            self.result.set_result(self._messages(answer, payload))
        except CorgiError as corrupt:
            self.result.set_result(corrupt)

    def _messages(self, reply: PollReply, payload: memoryview) -> list[Leased]:
        poll, attempts, at = self._request, dict(reply.leased), 0
        history = self._shell.core.routing.history
        found: list[Leased] = []
        for length in reply.lengths:
            for record in read_batch(payload[at : at + length], checked=True):
                offset, headers = Offset(record.offset), tuple(record.headers or ())
                if attempt := attempts.get(offset):
                    message = Message(
                        self._topic, poll.partition, offset, record.timestamp, record.key, record.value, headers
                    )
                    receipt = Receipt(
                        poll.topic, poll.partition, offset, poll.group, poll.holder, attempt,
                        poll.attempts or ATTEMPTS_MAX, reply.resets, polled=not poll.attempts, history=history,
                        token=token_of(headers) if headers else None,
                    )  # fmt: skip
                    found.append(Leased(message, attempt, str(receipt)))
            at += length
        return found
