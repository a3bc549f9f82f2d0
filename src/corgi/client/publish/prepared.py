"""Prepared messages, which stay invisible until the producer commits them, and the list of open transactions.

If a producer does not settle its message, the cluster checks with a client that has called ``mq.answer``.
``contrib/outbox`` builds on this to tie messages to the transactions of a database.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import NamedTuple
lazy from collections.abc import AsyncIterator

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.job_headers import check_job_options
from corgi.base.limits import PARTITIONS_MAX
from corgi.base.records import encode_batch
from corgi.client.arguments import (
    Duration,
    Headers,
    Time,
    as_bytes,
    between,
    header_list,
    milliseconds,
    seconds,
    topic_name,
)
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Receipt
from corgi.client.publish.call_order import after_earlier_messages
from corgi.client.publish.job_options import job_headers
from corgi.client.publish.publishing import Key, Value
from corgi.client.tasks import start_task
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.dedup_ids import partition_of_id
from corgi.client.transport.requests import ask_for, error_in, info_of, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire import transaction_messages as t
lazy from corgi.client.core.links import Answer, Link

logger = logging.getLogger("corgi.client")
WATCH_S = 0.5  # how often to check that a node has our registration
CHECKS_MAX = 1_000  # queued checks; the cluster repeats those that are dropped


class Check(msgspec.Struct, frozen=True):
    """The cluster's request for the outcome of a prepared message.

    Attributes:
        id: The ID of the message.
        producer: The producer name under which it was prepared.
        topic: The ID of its topic.
        partition: Its partition.
        age_ms: The time since it was prepared.
        round: The number of this check, from 1.
    """

    id: str
    producer: str
    topic: int
    partition: int
    age_ms: int
    round: int


class OpenTransaction(msgspec.Struct, frozen=True):
    """A transaction or prepared message that has not ended.

    Attributes:
        name: The transactional name, or the producer of a prepared message.
        state: "open", "committing", "aborting" or "prepared".
        age_ms: The time since it began.
        life_ms: Its timeout.
        partitions: The topic ID and partition of everything that it writes to.
        id: The ID of a prepared message.
    """

    name: str
    state: str
    age_ms: int
    life_ms: int
    partitions: tuple[tuple[int, int], ...]
    id: str = ""


Decide = Callable[[Check], Awaitable[bool | None]]


class Draft(NamedTuple):
    """A message that is encoded and has its partition, and is not stored yet."""

    route: TopicRoute
    partition: int
    key: bytes | None
    batch: bytes


class Prepared:
    """A prepared message. Its `id` identifies it in the checks that `answer` receives."""

    def __init__(self, messages: PreparedMessages, id_: str, route: TopicRoute, partition: int) -> None:
        self._messages = messages
        self._route = route
        self._group = int(route.groups[partition])
        self.id = id_
        self.partition = partition

    @write_call
    async def commit(self) -> Receipt:
        """Make the message visible. It is safe to call this again.

        Returns:
            The receipt. Its offset is -1 if an earlier call committed the message.

        Raises:
            CorgiError: `transaction-aborted` if it was rolled back, or `unknown-transaction` if it ended more than a
                minute ago.
        """
        await after_earlier_messages(self._messages.shell, {(self._route.name, self.partition)}, 0.0)
        reply = await self._messages.settle(self.id, self._route.topic, self.partition, commit=True, group=self._group)
        return Receipt(self._route.name, self.partition, reply.offset, reply.timestamp_ms)

    @write_call
    async def rollback(self) -> None:
        """Discard the message. It is safe to call this again.

        Raises:
            CorgiError: `transaction-ended` if it was committed.
        """
        await self._messages.settle(self.id, self._route.topic, self.partition, commit=False, group=self._group)


class PreparedMessages:
    """Prepares and settles the messages of one client, and answers the cluster's checks."""

    def __init__(self, shell: Shell) -> None:
        self.shell = shell
        self._callbacks: dict[str, Decide] = {}
        self._checks: asyncio.Queue[t.CheckBack] = asyncio.Queue(CHECKS_MAX)
        self._registered: tuple[Link, tuple[str, ...]] | None = (
            None  # the last registration: connection and producer names
        )

    async def prepare(
        self,
        topic: str,
        value: Value,
        *,
        producer: str,
        key: Key = None,
        headers: Headers | None = None,
        timestamp: Time | None = None,
        partition: int | None = None,
        id: str = "",
        check_after: Duration = "60s",
        checks: int = 15,
    ) -> Prepared:
        """See ``Corgi.prepare``."""
        check_ms = int(seconds(check_after, "check_after") * 1000)
        draft = await self.draft(topic, value, key=key, headers=headers, timestamp=timestamp, partition=partition)
        if id and key is None and partition is None:  # a repeated call must find the first
            draft = draft._replace(partition=partition_of_id(draft.route, str(id).encode(errors="replace"), None, None))
        return await self.store(draft, id or self.shell.token() + self.shell.token(), producer, check_ms, checks)

    async def draft(
        self,
        topic: str,
        value: Value,
        *,
        key: Key = None,
        headers: Headers | None = None,
        timestamp: Time | None = None,
        partition: int | None = None,
        priority: int | None = None,
    ) -> Draft:
        """Validate, encode and route a message, with the arguments of ``Corgi.publish``. Raises CorgiError."""
        if priority is not None:
            headers = job_headers(headers, priority, None)
        name = topic_name(topic)
        raw_key, raw_value = as_bytes(key, "key"), as_bytes(value, "value")
        time_ms = int(self.shell.wall() * 1000) if timestamp is None else milliseconds(timestamp)
        fields = with_current_trace([] if headers is None else header_list(headers)) or []
        route = await route_of(self.shell, name)
        check_job_options(name, route.info.settings, priority, expires=False)
        if raw_key is None and route.needs_key:
            raise route.keyless()
        if partition is None:
            partition = int(self.shell.chance() * route.partitions) if raw_key is None else route.keyed[raw_key]
        between(partition, "partition", 0, PARTITIONS_MAX)
        if partition >= route.partitions:
            raise CorgiError("unknown-partition", f"{name} has partitions 0 to {route.partitions - 1}")
        return Draft(route, partition, raw_key, encode_batch([(raw_key, raw_value, fields, time_ms)]))

    async def route(self, topic: str) -> TopicRoute:
        """Return a topic's route, for a draft of several messages. Raises CorgiError."""
        return await route_of(self.shell, topic)

    @write_call
    async def store(self, draft: Draft, id_: str, producer: str, check_ms: int, checks: int) -> Prepared:
        """Prepare a draft. Raises CorgiError."""
        route, partition, _, batch = draft
        message = t.Prepare(id_, producer, route.topic, partition, len(batch), check_ms, checks)
        await ask_for(self.shell, message, t.PrepareReply, group=int(route.groups[partition]), payload=(batch,))
        return Prepared(self, id_, route, partition)

    @write_call
    async def settle(self, id_: str, topic: TopicId, partition: int, *, commit: bool, group: int = 0) -> t.SettleReply:
        return await ask_for(self.shell, t.Settle(id_, topic, partition, commit), t.SettleReply, group=group)

    async def has_partition(self, name: str, topic: TopicId, partition: int) -> bool:
        """Return whether the topic with this name has this ID and this partition now. Raises CorgiError."""
        try:
            info = await info_of(self.shell, name)
        except CorgiError as error:
            if error.code != "unknown-topic":
                raise
            return False
        return info.topic == topic and partition < len(info.groups)

    async def transactions(self) -> list[OpenTransaction]:
        """See ``Corgi.transactions``."""
        reply = await ask_for(self.shell, t.ListTransactions(), t.ListTransactionsReply)
        return [
            OpenTransaction(
                one.name, one.state, one.age_ms, one.life_ms,
                tuple((int(topic), partition) for topic, partition in one.partitions), one.id,
            )
            for one in reply.transactions
        ]  # fmt: skip

    def answer(self, producer: str, decide: Decide) -> AbstractAsyncContextManager[None]:
        """See ``Corgi.answer``."""
        return self._answering(producer, decide)

    @asynccontextmanager
    async def _answering(self, producer: str, decide: Decide) -> AsyncIterator[None]:
        given: object = producer
        if not isinstance(given, str) or not callable(decide):
            raise CorgiError(
                "invalid-argument", f"expected a producer name and a callback, not {producer!r}, {decide!r}"
            )
        if producer in self._callbacks:
            raise CorgiError("invalid-argument", f"this client already answers checks for {producer!r}")
        self._callbacks[producer] = decide
        self.shell.core.on_check = self._on_check
        tasks = [start_task(work(), loop=self.shell.loop) for work in (self._watch, self._decide)]
        try:
            yield
        finally:
            del self._callbacks[producer]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._register()

    def _on_check(self, message: t.CheckBack) -> None:
        if not self._checks.full():
            self._checks.put_nowait(message)

    async def _watch(self) -> None:
        """Keep this client's producer names registered with one node, and move to another if it is lost."""
        while True:
            self._register()
            await asyncio.sleep(WATCH_S)

    def _register(self) -> None:
        links = list(self.shell.core.routing.links.values())
        names = tuple(sorted(self._callbacks))
        link = (
            self._registered[0]
            if self._registered is not None and self._registered[0] in links
            else next(iter(links), None)
        )
        if link is not None and (link, names) != self._registered:
            self._registered = (link, names)
            link.request(t.Watch(names), (), _log_refusal)
            self.shell.wake()

    async def _decide(self) -> None:
        while True:
            request = await self._checks.get()
            decide = self._callbacks.get(request.producer)
            if decide is None:
                continue
            check = Check(
                request.id, request.producer, int(request.topic), request.partition, request.age_ms, request.round
            )
            try:
                answer = await decide(check)
                if answer is not None:
                    await self.settle(request.id, request.topic, request.partition, commit=bool(answer))
            except Exception:  # any exception means "unknown", and the cluster checks again
                logger.exception("could not resolve the prepared message %s", request.id)


def _log_refusal(answer: Answer, _: memoryview) -> None:
    """Report a registration that was denied, because nobody awaits it."""
    error = answer if isinstance(answer, CorgiError) else error_in(answer)
    if error is not None and error.code == "permission-denied":
        logger.error("this client gets no checks of prepared messages: %s", error.message)
