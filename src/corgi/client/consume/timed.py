"""``mq.leases``: receiving messages with timed leases, and settling or extending any lease by its receipt."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, as_bytes, between, group_name, seconds, topic_name
from corgi.client.consume.options import check_queues
from corgi.client.consume.retry_policy import ATTEMPTS, checked_attempts
from corgi.client.publish.publishing import Key
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell
lazy from corgi.client.consume.leases.lender import LeaseTerms, Lender, Settle
lazy from corgi.client.consume.leases.polls import PollTerms, poll
lazy from corgi.client.consume.leases.receipts import (
    REQUEST_VERDICTS_MAX,
    Leased,
    Verdict,
    acknowledge_with_result,
    lease_seconds,
    settle,
)


class Leases:
    """Leases that do not depend on a connection, available as `mq.leases`.

    A timed lease lasts until its deadline, even if this client closes or the leader changes. Any client that has the
    receipt, and may consume the topic, can settle the message. An expired lease counts as a failed attempt.
    """

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def receive(
        self,
        topic: str,
        *,
        group: str,
        limit: int = 1,
        wait: Duration = "20s",
        lease: Duration = "30s",
        attempts: int = ATTEMPTS,
        key: Key = None,
    ) -> list[Leased]:
        """Wait for messages of a topic with queues, and give them timed leases.

        Args:
            topic: The topic.
            group: The consumer group.
            limit: The maximum number of messages, at most 1,000. Each key has up to `key_concurrency` of them.
            wait: How long to wait for the first message.
            lease: How long each message stays leased, at most 12 hours.
            attempts: The total number of attempts before a message is dead-lettered.
            key: Read only this queue, and return several of its messages in order.

        Returns:
            The messages, or an empty list after `wait`.

        Raises:
            CorgiError: `unknown-topic`, `invalid-argument` if the topic has no queues, `no-quorum` or `timeout`.
        """
        terms = LeaseTerms(
            group_name(group), as_bytes(key, "key"), between(limit, "limit", 1, REQUEST_VERDICTS_MAX),
            lease_seconds(lease), checked_attempts(attempts),
        )  # fmt: skip
        wait_s = 0 if wait == 0 else seconds(wait, "wait")
        return await receive_leases(self, topic, terms, wait_s, nullcontext())

    async def settle(self, topic: str, verdicts: Sequence[Verdict]) -> list[CorgiError | None]:
        """Acknowledge, retry, reject or extend messages by their receipts.

        Repeating a verdict is harmless. After its lease has ended, a receipt can still acknowledge or reject the
        message, unless another consumer has started it.

        Args:
            topic: The topic of the messages.
            verdicts: What to do with each.

        Returns:
            For each verdict, None if it is stored durably, or its error, such as `not-delivered`.

        Raises:
            CorgiError: `unknown-topic`.
        """
        return await settle(self._shell, topic_name(topic), verdicts)

    async def extend(self, topic: str, receipt: str, lease: Duration) -> None:
        """Have a lease end at a new time, which may be earlier. The lease of a `Receiver` becomes a timed lease.

        Messages of one key that were received together share their deadline.

        Args:
            topic: The topic of the message.
            receipt: Its receipt, which stays valid.
            lease: The time from now, at most 12 hours.

        Raises:
            CorgiError: `not-delivered` if the lease has ended, `unknown-topic` or `invalid-argument`.
        """
        [error] = await self.settle(topic, [Verdict(receipt, "extend", lease)])
        if error is not None:
            raise error


def settler_of(leases: Leases) -> Settle:
    """Return the function with which a `Lender` settles messages through this client."""
    return partial(settle, leases._shell)


async def finish_with_result(leases: Leases, topic: str, receipt: str, result: bytes) -> None:
    """Acknowledge a job by its receipt, with a result. Pass `mq.leases`."""
    await acknowledge_with_result(leases._shell, topic_name(topic), receipt, result)


async def receive_leases(
    leases: Leases, topic: str, terms: LeaseTerms, wait_s: float, waiting: AbstractAsyncContextManager[None]
) -> list[Leased]:
    """Implement `mq.leases.receive`. ``waiting`` may end the wait early by a cancellation, at no cost in attempts."""
    shell = leases._shell
    route = await route_of(shell, topic_name(topic))
    check_queues(route.info.config, route.name)
    if terms.key is None:
        poll_terms = PollTerms(terms.group, terms.limit, terms.lease_s, wait_s)
        leased: list[Leased] = []
        async with waiting:
            leased += await poll(shell, route, poll_terms, terms.attempts)
        return leased
    lender, found = await open_lender(leases, topic, terms, poll=True), False  # only a worker can own a queue
    try:
        async with waiting:
            found = await lender.poll(wait_s, shell.options.request_timeout_s)
        return await lender.lend() if found else []
    finally:
        lender.close()


async def open_lender(leases: Leases, topic: str, terms: LeaseTerms, *, poll: bool = False) -> Lender:
    """Start to receive messages for another process. Pass `mq.leases`.

    Raises:
        CorgiError: `unknown-topic`, or `invalid-argument` if the topic has no queues.
    """
    shell = leases._shell
    route = await route_of(shell, topic_name(topic))
    return Lender(shell.core, settler_of(leases), route, terms, f"{shell.process_name[:40]}-{shell.token()}", poll=poll)


async def poll_leases(leases: Leases, topic: str, terms: PollTerms) -> list[Leased]:
    """Wait for messages, and give them timed leases with a single write. Pass `mq.leases`.

    Raises:
        CorgiError: `unknown-topic`, `no-quorum` or `timeout`.
    """
    return await poll(leases._shell, await route_of(leases._shell, topic_name(topic)), terms)


async def cached_settings(leases: Leases, topic: str) -> Mapping[str, str]:
    """Return a topic's settings from the client's cache, which the nodes keep up to date. Pass `mq.leases`.

    Raises:
        CorgiError: `unknown-topic`.
    """
    return (await route_of(leases._shell, topic_name(topic))).info.config
