"""Queue workers that receive messages on behalf of other processes, such as the streams of the HTTP API.

A lender never settles for its consumer. The consumer sends a receipt through any client, the partition's leader stores
the settlement, and the leader notifies the lender (``Taken.settled``). ``lend`` gives messages timed leases, which do
not need the lender any more. ``take`` keeps them in its session, so that they return at once when it closes; it then
reports a failed attempt for each that is neither settled nor extended in time.

A lender for all queues delivers the messages that a worker of the SDK would start (``held_messages``). The reader of a
single queue receives several at once, in order.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Iterator, Sequence
from itertools import islice, zip_longest
from typing import Literal, NamedTuple, Protocol, override

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.settlements import LEASE_EXPIRED
from corgi.client.consume.delivered import message_fields
from corgi.client.consume.leases.held_messages import REPORTED, RESERVED, STARTED, HeldMessages, QueueMessage
from corgi.client.consume.leases.polls import no_leader
from corgi.client.consume.leases.receipts import RECEIVE_BYTES, Leased, Verdict, receipt_of
from corgi.client.consume.options import check_queues
from corgi.client.consume.retry_policy import RetryPolicy
from corgi.client.core.queue_workers import QueueWorkers, WorkerSpec
from corgi.client.core.routing import NO_NODE, Routing, TopicRoute
from corgi.client.messages import Message
from corgi.client.tasks import start_task
from corgi.wire.queue_messages import Taken

SESSION_MS = 10_000
WAIT_S_MIN = 0.2  # a leader does not report that it has nothing, so even a short poll waits
STRAGGLERS_S = 0.05  # how long a poll that has messages waits for the other partitions

type _Message = QueueMessage[_Partition]


class LeaseTerms(NamedTuple):
    """What a consumer asks for. `key` selects one queue, and `limit` bounds its unsettled messages."""

    group: str
    key: bytes | None
    limit: int
    lease_s: float
    attempts: int


class Core(Protocol):
    """The part of a full client, or of a ``QueueClient``, that workers use."""

    routing: Routing
    queue_workers: QueueWorkers

    @property
    def refusal(self) -> CorgiError | None: ...


class Settle(Protocol):
    def __call__(
        self, topic: str, verdicts: Sequence[Verdict], *, as_worker: bool = False
    ) -> Awaitable[list[CorgiError | None]]: ...


class Lender:
    """One consumer's attachments to the partitions of a topic with queues. Call `close` in the end.

    Attributes:
        settle: Stores verdicts with the consumer's credentials.
        error: Why the lender has ended, such as revoked rights or a newer reader of its queue.
    """

    def __init__(
        self,
        core: Core,
        settle: Settle,
        route: TopicRoute,
        terms: LeaseTerms,
        name: str,
        *,
        poll: bool = False,
        session_ms: int = SESSION_MS,
        keeps_leases: bool = True,
    ) -> None:
        """Attach as the worker `name`. For a `poll`, each partition offers as many messages as the whole limit.

        Without `keeps_leases`, a lender that attaches again receives its unsettled messages again. Leaders treat every
        token for one queue like that.
        """
        check_queues(route.info.config, route.name)
        self.keeps_leases = keeps_leases
        self.core = core
        self.settle = settle
        self.loop = asyncio.get_running_loop()
        self.topic = route.name
        self.terms = terms
        self.policy = RetryPolicy.from_arguments(terms.attempts)
        self.error = core.refusal
        self._changed: asyncio.Future[None] | None = None
        self._closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._expiring: asyncio.Task[None] | None = None
        numbers = range(route.partitions) if terms.key is None else [route.keyed[terms.key]]
        credit = terms.limit if poll else -(-terms.limit // len(numbers))
        specs = [
            WorkerSpec(
                route.topic, number, route.groups[number], terms.group, name, credit, terms.key, session_ms,
                delegated=True, attempts_max=terms.attempts,
            )
            for number in numbers
        ]  # fmt: skip
        self._partitions = [_Partition(self, spec) for spec in specs]

    async def confirm(self, timeout_s: float) -> None:
        """Raise an error if no partition accepts the lender, so that an outage does not look like an empty queue."""
        if not (await self._attached(0) or await self._attached(timeout_s)):
            raise no_leader(self.core.routing, self.topic, knows_all_nodes=self.keeps_leases)  # a QueueClient knows one

    async def poll(self, wait_s: float, timeout_s: float) -> bool:
        """Wait for the messages of a poll, and return whether there are any. Raises CorgiError."""
        if not await self.ready(max(wait_s, WAIT_S_MIN)):
            await self.confirm(timeout_s)
        if not await self.ready(0):
            return False
        if self.terms.limit > 1:
            await self._attached(STRAGGLERS_S)
        return True

    async def _attached(self, timeout_s: float) -> int:
        """Wait until every partition's leader has confirmed the worker, and return how many have. Raises CorgiError."""
        deadline = self.loop.time() + timeout_s
        while True:
            if self.error is not None:
                raise self.error
            count = sum([partition.work.node != NO_NODE for partition in self._partitions])
            if count == len(self._partitions) or self.loop.time() >= deadline:
                return count
            await self._wait(deadline - self.loop.time())

    async def ready(self, wait_s: float) -> bool:
        """Wait until a message can be taken, and return whether one can. Raises CorgiError."""
        deadline = self.loop.time() + wait_s
        while True:
            await self._reject_exhausted()
            if self.error is not None:
                raise self.error
            if self._room() and any(partition.available(1) for partition in self._partitions):
                return True
            if self.loop.time() >= deadline:
                return False
            await self._wait(deadline - self.loop.time())

    def take(self) -> list[Leased]:
        """Start the next messages. Their leases end when the lender closes."""
        taken = self._take(STARTED)
        for partition in self._partitions:
            if partition.deadlines:
                self.core.queue_workers.report_starts(partition.work)
        self._arm()
        return taken

    async def lend(self) -> list[Leased]:
        """Give the next messages timed leases, and return them once those are stored. Raises CorgiError."""
        taken = self._take(REPORTED)  # the extension reports them
        errors = await self.settle(self.topic, [Verdict(one.receipt, "extend", self.terms.lease_s) for one in taken])
        if taken and errors[0] is not None and all(errors) and errors[0].code != "not-delivered":
            raise errors[0]
        return [leased for leased, error in zip(taken, errors, strict=True) if error is None]

    def close(self) -> None:
        """Return all messages at once, except those with timed leases. This does not count as an attempt."""
        if self._closed:
            return
        self._closed = True
        for partition in self._partitions:
            self.core.queue_workers.end(partition.work)
        if self._timer is not None:
            self._timer.cancel()

    def update(self) -> None:
        """Handle a change in a partition. Internal."""
        if self._changed is not None and not self._changed.done():
            self._changed.set_result(None)

    async def _wait(self, timeout_s: float) -> None:
        self._changed = self.loop.create_future()
        timer = self.loop.call_later(timeout_s, self.update)
        try:
            await self._changed
        finally:
            timer.cancel()

    def _take(self, state: int) -> list[Leased]:
        """Start the next messages. Partitions take turns."""
        room, size = self._room(), 0
        turns = zip_longest(*[partition.available(room) for partition in self._partitions])
        candidates = [message for turn in turns for message in turn if message is not None]
        self._partitions.append(self._partitions.pop(0))
        taken: list[Leased] = []
        for message in candidates[:room]:
            size += len(message.value or b"")
            if taken and size > RECEIVE_BYTES:
                break
            message.held.start(message, state, self.loop.time() + self.terms.lease_s)
            taken.append(Leased(Message(*message_fields(message)), message.attempt, self._receipt(message)))
        return taken

    def _receipt(self, message: _Message) -> str:
        return str(receipt_of(message, self.terms.attempts, message.held.work.resets))

    async def _settle_expired(self, messages: list[_Message], action: Literal["retry", "reject"]) -> None:
        verdicts = [Verdict(self._receipt(message), action, 0, LEASE_EXPIRED) for message in messages]
        with contextlib.suppress(CorgiError):
            await self.settle(self.topic, verdicts, as_worker=True)

    async def _reject_exhausted(self) -> None:
        """Dead-letter the messages that have no attempts left. If that is not allowed, they are delivered."""
        while exhausted := [message for partition in self._partitions for message in partition.pop_exhausted()]:
            await self._settle_expired(exhausted, "reject")

    def _room(self) -> int:
        return self.terms.limit - sum([len(partition.deadlines) for partition in self._partitions])

    def _first_leases(self) -> list[tuple[float, _Message]]:
        """Return the started heads with their deadlines. A retry of a head also returns its followers."""
        leases = [(at, one.open[offset]) for one in self._partitions for offset, at in one.deadlines.items()]
        return [(deadline, message) for deadline, message in leases if message.is_head]

    def _arm(self) -> None:
        if self._timer is None and not self._closed and (leases := self._first_leases()):
            self._timer = self.loop.call_at(min([deadline for deadline, _ in leases]), self._due)

    def _due(self) -> None:
        self._expiring = start_task(self._expire(), loop=self.loop)

    async def _expire(self) -> None:
        now = self.loop.time()
        overdue = [message for deadline, message in self._first_leases() if deadline <= now]
        await self._settle_expired(overdue, "retry")
        for message in overdue:
            message.held.give_back(message)  # unless the leader has recorded the retry
        self._timer = None
        self._arm()
        self.update()


class _Partition(HeldMessages["_Partition"]):
    """The messages of one attachment. ``deadlines`` has those that the consumer has received, by offset."""

    def __init__(self, lender: Lender, spec: WorkerSpec) -> None:
        self.deadlines: dict[int, float] = {}
        self._exhausted: list[_Message] = []
        self._lender = lender
        super().__init__(lender.core.queue_workers, lender.topic, spec)

    def available(self, limit: int) -> list[_Message]:
        """Return the messages that may be delivered now, in order."""
        if not self.open or not self._lender.core.queue_workers.holds(self.work):
            return []
        return list(islice(self.ready if self.work.spec.queue is None else self._unstarted(), limit))

    def start(self, message: _Message, state: int, deadline: float) -> None:
        if message.is_head:
            self.ready.remove(message)
        message.state = state
        self.deadlines[message.offset] = deadline

    def give_back(self, message: _Message) -> None:
        """Return a message to the leader, with its followers, if it is still held."""
        if self.has(message):
            self.forget(message.with_followers())
            self._lender.core.queue_workers.renew(self.work)

    def pop_exhausted(self) -> list[_Message]:
        """Return the waiting messages without attempts, each once."""
        messages, self._exhausted = self._exhausted, []
        return [message for message in messages if self.has(message) and message.state == RESERVED]

    def _unstarted(self) -> Iterator[_Message]:
        return (message for message in self.open.values() if message.state == RESERVED)

    # HeldMessages

    @override
    def reached_head(self, messages: list[_Message]) -> None:
        self.ready += messages

    @override
    def forget(self, messages: Sequence[_Message]) -> None:
        for message in messages:
            self.deadlines.pop(message.offset, None)
        super().forget(messages)

    # Listener

    @override
    def held(self) -> Sequence[Offset]:
        return list(map(Offset, self.open)) if self._lender.keeps_leases else ()

    def busy(self) -> Sequence[Offset]:
        return self.started(unreported=False)

    @override
    def taken(self, message: Taken, payload: memoryview) -> None:
        self.forget([self.open[offset] for offset in message.settled if offset in self.open])
        self.work.spent.difference_update(message.settled)
        self.admit(message, payload)
        for offset, failures in message.tries:
            held = self.open.get(offset)
            if held is not None and failures >= held.attempt:  # it was retried while this worker was not attached
                self.give_back(held)
            elif held is not None and not self._lender.policy.allows(held.attempt):
                self._exhausted.append(held)
        self._lender.update()

    @override
    def attached(self) -> None:
        super().attached()
        if not self._lender.keeps_leases:
            self.lost()
        self._lender.update()

    @override
    def withdraw(self) -> None:
        self.forget(list(self._unstarted()))

    @override
    def cancel(self, offsets: Sequence[Offset]) -> None:
        """A message that the consumer has received stays until it is settled or expires."""
        self.forget([message for message in self._unstarted() if message.offset in offsets])
        self._lender.update()

    @override
    def lapsed(self) -> None:
        self.lost()

    @override
    def lost(self) -> None:
        self.deadlines.clear()
        self.forget_all()
        self._lender.update()

    @override
    def failed(self, error: CorgiError) -> None:
        self._lender.error = self._lender.error or error
        self.lost()
