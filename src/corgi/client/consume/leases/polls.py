"""Polls: receiving messages with timed leases in one request to a partition's leader. They need feature level 4.

Unlike a ``Lender``, a poll can return several messages of each key, and can be repeated. The leader counts its
attempts, and moves an exhausted message to the topic's ``redrive_topic``.

Invariant: the messages of a cancelled poll are returned, and lose no attempt.
"""

from __future__ import annotations

import asyncio
from hashlib import blake2b
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.records import read_batch
from corgi.client.consume.leases.receipts import Leased, Receipt
from corgi.client.consume.retry_policy import ATTEMPTS_MAX
from corgi.client.core.links import Answer
from corgi.client.core.requests import PendingRequest
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.transport.requests import error_in
from corgi.client.transport.shell import Shell
from corgi.wire.messages import WireMessage
from corgi.wire.poll_messages import EndPoll, Poll, PollReply

REQUEST_WAIT_S = 5.0  # of one request; one that is sent again after a failover waits this long again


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


async def poll(shell: Shell, route: TopicRoute, terms: PollTerms) -> list[Leased]:
    """Return the messages of the first partition that has any, or an empty list after the wait. Raises CorgiError."""
    holder = blake2b(terms.attempt_id.encode(), digest_size=12).hexdigest() if terms.attempt_id else shell.token()
    deadline, first = shell.loop.time() + terms.wait_s, int(shell.chance() * route.partitions)
    numbers = [(first + step) % route.partitions for step in range(route.partitions)]

    async def each_in_turn(terms: PollTerms) -> list[Leased]:
        for number in numbers:
            if found := await _first([_Call(shell, route, number, holder, terms, 0)], keep=bool(terms.attempt_id)):
                return found
        return []

    if len(numbers) > 1:  # waiting in all partitions at once would lease messages in each that has some
        if terms.attempt_id and (found := await each_in_turn(terms._replace(limit=0))):
            return found
        if (found := await each_in_turn(terms)) or not terms.wait_s:
            return found
    while (wait_ms := int(min(deadline - shell.loop.time(), REQUEST_WAIT_S) * 1000)) > 0:
        calls = [_Call(shell, route, number, holder, terms, wait_ms) for number in numbers]
        if found := await _first(calls, keep=bool(terms.attempt_id)):
            return found
    return await each_in_turn(terms)  # this confirms the leaders, so that an outage does not look like an empty queue


async def _first(calls: list[_Call], *, keep: bool) -> list[Leased]:
    """Return the first messages that any call receives, and abandon the others.

    ``keep``: if the caller is cancelled, it may repeat the poll elsewhere, so its leases must stay.
    """
    waiting = {call.result: call for call in calls}
    try:
        while waiting:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            for result in [result for result in waiting if result.done()]:
                del waiting[result]
                if isinstance(found := result.result(), CorgiError):
                    raise found
                if found:
                    keep = False
                    return found
        return []
    finally:
        for call in waiting.values():
            call.abandon(keep=keep)


class _Call:
    """One request to one partition. The client core sends it again until a leader answers."""

    def __init__(
        self, shell: Shell, route: TopicRoute, partition: int, holder: str, terms: PollTerms, wait_ms: int
    ) -> None:
        self.result: asyncio.Future[list[Leased] | CorgiError] = shell.loop.create_future()
        self._shell = shell
        self._topic = route.name
        self._group = route.groups[partition]
        self._end: EndPoll | None = None
        self._request = Poll(
            route.topic, partition, terms.group, int(shell.chance() * 2**53), holder, terms.limit,
            int(terms.lease_s * 1000), wait_ms, terms.unordered,
        )  # fmt: skip
        timeout_s = wait_ms / 1000 + shell.options.request_timeout_s
        shell.core.ask(self._request, self._answered, group=self._group, judge=self._judge, timeout_s=timeout_s)

    def abandon(self, *, keep: bool) -> None:
        poll = self._request
        self._end = EndPoll(poll.topic, poll.partition, poll.group, poll.call, "" if keep else poll.holder)
        self._send_end()

    def _send_end(self) -> None:
        if self._end is not None:
            self._shell.core.ask(self._end, lambda *_: None, group=self._group, judge=_retryable_error)

    def _judge(self, answer: WireMessage) -> CorgiError | None:
        return _retryable_error(answer) if self._end is None else None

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
                        poll.topic, poll.partition, offset, poll.group, poll.holder, attempt, ATTEMPTS_MAX,
                        reply.resets, polled=True, history=history,
                    )  # fmt: skip
                    found.append(Leased(message, attempt, str(receipt)))
            at += length
        return found


def _retryable_error(answer: WireMessage) -> CorgiError | None:
    error = error_in(answer)
    return error if error is not None and error.retryable else None
