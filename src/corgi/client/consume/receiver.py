"""``mq.receiver``: pulling messages from topics with queues, to settle them later from any thread."""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from types import TracebackType
from typing import Self

from corgi.base.errors import CorgiError
from corgi.client.arguments import Duration, between, group_name, seconds
from corgi.client.consume.defaults import SESSION_TIMEOUT
from corgi.client.consume.options import session_milliseconds, topic_names
from corgi.client.consume.retry_policy import ATTEMPTS_MAX, SHORT_BACKOFF, SHORT_BACKOFF_MAX, RetryPolicy
from corgi.client.transport.shell import Shell
from corgi.wire.queue_bounds import ROOM_MAX
lazy from corgi.client.consume.delivered import Decode
lazy from corgi.client.consume.failures import FailureHandler
lazy from corgi.client.consume.leases.pump import OnRevoked, Pump
lazy from corgi.client.consume.received import Received

PREFETCH_DEFAULT = 16


class Receiver[V]:
    """Pulls messages from topics with queues. Returned by `Corgi.receiver`.

    Use it with `async with`, or await `close()`. Iterating over it yields one message at a time.
    """

    def __init__(self, pump: Pump) -> None:
        self._pump = pump

    @property
    def topics(self) -> tuple[str, ...]:
        """The topics that it receives from."""
        return self._pump.topics

    @property
    def prefetch(self) -> int:
        """The maximum number of unsettled messages."""
        return self._pump.prefetch

    async def receive(self, limit: int = 1, timeout: Duration | None = None) -> list[Received[V]]:
        """Return up to `limit` messages as soon as there is one.

        Args:
            limit: The maximum number of messages.
            timeout: How long to wait for the first message. 0 does not wait, and None waits indefinitely.

        Returns:
            The messages, or an empty list after the timeout.

        Raises:
            CorgiError: `unknown-topic`, `invalid-argument` if a topic has no queues, or `closed`.
        """
        pump, timeout_s = self._pump, receive_timeout(limit, timeout)
        pump.shell.check_loop()
        if (messages := pump.take(limit, 0)) or timeout_s == 0:
            return messages
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not (messages := pump.take(limit, 0)):
                    await pump.wait()
                return messages
        return []

    def fileno(self) -> int:
        """Return a descriptor that is readable while `receive` would not wait. Poll it, but do not read it."""
        return self._pump.inbox.fileno()

    def set_prefetch(self, prefetch: int) -> None:
        """Change the prefetch limit. 0 stops deliveries; received messages stay leased until they are settled.

        Raises:
            CorgiError: `invalid-argument` unless the limit is from 0 to 10,000.
        """
        self._pump.set_prefetch(prefetch)

    def drain(self) -> None:
        """Take no more messages, and return all that have not started. `set_prefetch` resumes.

        Call this when a worker begins to stop. The started messages can still be settled.
        """
        self._pump.drain()

    async def set_topics(self, topics: str | Iterable[str]) -> None:
        """Receive from these topics from now on. Received messages of other topics can still be settled.

        Raises:
            CorgiError: `unknown-topic`, or `invalid-argument` if a topic has no queues. Nothing changes then.
        """
        await self._pump.set_topics(topic_names(topics, allow_empty=True))

    async def ready(self) -> None:
        """Wait until the leaders of all partitions have registered this receiver.

        Raises:
            CorgiError: As for `receive`.
        """
        await self._pump.ready()

    async def close(self) -> None:
        """Store the pending settlements, and return all unsettled messages without counting an attempt."""
        await self._pump.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Received[V]:
        try:
            return (await self.receive())[0]
        except CorgiError:
            if self._pump.closing:
                raise StopAsyncIteration from None
            raise

    async def __aenter__(self) -> Self:
        try:
            await self.ready()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


def start_pump(
    shell: Shell,
    topics: str | Iterable[str],
    group: str,
    decode: Decode | None = None,
    *,
    prefetch: int = PREFETCH_DEFAULT,
    attempts: int | None = None,
    backoff: Duration = SHORT_BACKOFF,
    backoff_max: Duration = SHORT_BACKOFF_MAX,
    session_timeout: Duration = SESSION_TIMEOUT,
    deliver_exhausted: bool = False,
    reserve: bool = False,
    on_revoked: OnRevoked | None = None,
) -> Pump:
    """Validate the arguments of ``Corgi.receiver`` and start to attach."""
    shell.check_loop()
    policy = RetryPolicy.from_arguments(
        ATTEMPTS_MAX if attempts is None else attempts, backoff, backoff_max, shell.chance
    )
    return Pump(
        shell, topic_names(topics, allow_empty=True), group, between(prefetch, "prefetch", 0, ROOM_MAX),
        FailureHandler(shell, group_name(group), policy, queues=True), session_milliseconds(session_timeout), decode,
        deliver_exhausted=deliver_exhausted, reserve=reserve, on_revoked=on_revoked,
    )  # fmt: skip


def receive_timeout(limit: int, timeout: Duration | None) -> float | None:
    """Validate the arguments of ``receive``, and return the timeout in seconds."""
    between(limit, "limit", 1, ROOM_MAX)
    return timeout if timeout is None else 0 if timeout == 0 else seconds(timeout, "timeout")
