"""Queue workers that receive messages on behalf of other processes, such as the consumers of the HTTP API.

A lender never settles for its consumer. The consumer sends a receipt through any client, the partition's leader stores
the settlement, and the leader notifies the lender (``Taken.settled``). ``lend`` gives messages timed leases, which do
not need the lender any more. ``take`` keeps them in its session, so that they return at once when it closes; it then
reports a failed attempt for each that is neither settled nor extended in time.

Invariant: a lender for all queues has delivered at most one unsettled message of each queue. The reader of a single
queue receives several at once, in order.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Iterator, Sequence
from itertools import islice, zip_longest
from typing import NamedTuple, Protocol

from corgi.base import settled_by
from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.job_headers import priority_of
from corgi.base.limits import MIB
from corgi.base.records import read_batch
from corgi.client.consume.leases.receipts import Receipt, Verdict, outdated_node
from corgi.client.consume.options import check_queues
from corgi.client.core.queue_workers import QueueWorkers, WorkerSpec
from corgi.client.core.routing import NO_NODE, Routing, TopicRoute
from corgi.client.messages import Message
from corgi.wire.queue_messages import Taken

SESSION_MS = 10_000
TAKE_BYTES = 4 * MIB  # of the values that are taken at once, beyond the first message
WAIT_S_MIN = 0.2  # a leader does not report that it has nothing, so even a short poll waits
STRAGGLERS_S = 0.05  # how long a poll that has messages waits for the other partitions


class LeaseTerms(NamedTuple):
    """What a consumer asks for. `key` selects one queue, and `limit` bounds its unsettled messages."""

    group: str
    key: bytes | None
    limit: int
    lease_s: float
    attempts: int


class Leased(NamedTuple):
    """A message to settle by receipt.

    Attributes:
        message: The message.
        attempt: The number of this delivery attempt, starting at 1.
        receipt: Identifies this delivery to `mq.leases`.
    """

    message: Message[bytes]
    attempt: int
    receipt: str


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
        claims: bool = True,
    ) -> None:
        """Attach as the worker `name`. For a `poll`, each partition offers as many messages as the whole limit.

        Without `claims`, a lender that attaches again receives its unsettled messages again. Leaders treat every token
        for one queue like that.
        """
        check_queues(route.info.config, route.name)
        self.claims = claims
        self.core = core
        self.settle = settle
        self.loop = asyncio.get_running_loop()
        self.topic = route.name
        self.terms = terms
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
                delegated=True,
            )
            for number in numbers
        ]  # fmt: skip
        self._partitions = [_Partition(self, spec) for spec in specs]

    async def confirm(self, timeout_s: float) -> None:
        """Raise an error if no partition accepts the lender, so that an outage does not look like an empty queue."""
        if not (await self._attached(0) or await self._attached(timeout_s)):
            routing = self.core.routing
            no_quorum = routing.no_majority(routing.group_of(self.topic, 0), "no message was received")
            if no_quorum is not None and self.claims:  # the client of one queue connects to one node only
                raise no_quorum
            raise CorgiError("timeout", f"no leader of {self.topic!r} has answered", hint="try again")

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
            if self._room() and any(next(partition.available(), None) for partition in self._partitions):
                return True
            if self.loop.time() >= deadline:
                return False
            await self._wait(deadline - self.loop.time())

    def take(self) -> list[Leased]:
        """Start the next messages. Their leases end when the lender closes."""
        taken = self._take()
        for partition in self._partitions:
            if partition.unreported:
                self.core.queue_workers.report_starts(partition.work)
        self._arm()
        return taken

    async def lend(self) -> list[Leased]:
        """Give the next messages timed leases, and return them once those are stored. Raises CorgiError."""
        if any(partition.waiting and partition.work.resets < 0 for partition in self._partitions):
            raise outdated_node()
        taken = self._take(report=False)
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

    def _take(self, *, report: bool = True) -> list[Leased]:
        """Move the next messages to ``out``. Partitions take turns."""
        room, size = self._room(), 0
        offers = [
            [(partition, leased) for leased in islice(partition.available(), room)] for partition in self._partitions
        ]
        candidates = [offer for turn in zip_longest(*offers) for offer in turn if offer is not None]
        self._partitions.append(self._partitions.pop(0))
        taken: list[Leased] = []
        for partition, leased in candidates[:room]:
            message = leased.message
            size += len(message.value or b"")
            if taken and size > TAKE_BYTES:
                break
            del partition.waiting[message.offset]
            expires_at = self.loop.time() + self.terms.lease_s
            partition.out[message.offset] = _Lease(
                message.offset,
                leased.attempt,
                leased.receipt,
                message.key,
                expires_at,
                priority_of(message.headers),
                report,
            )
            partition.unreported += [Offset(message.offset)] * report
            taken.append(leased)
        return taken

    async def _reject_exhausted(self) -> None:
        """Dead-letter the messages that have no attempts left. If that is not allowed, they are delivered."""
        while exhausted := [receipt for partition in self._partitions for receipt in partition.pop_exhausted()]:
            verdicts = [Verdict(receipt, "reject", reason=settled_by.LEASE_EXPIRED) for receipt in exhausted]
            with contextlib.suppress(CorgiError):
                await self.settle(self.topic, verdicts, as_worker=True)

    def _room(self) -> int:
        return self.terms.limit - sum([len(partition.out) for partition in self._partitions])

    def _first_leases(self) -> list[_Lease]:
        """Return the oldest lease of each queue. A retry of that message also returns its successors."""
        leases = [lease for partition in self._partitions for lease in partition.out.values()]
        return leases if self.terms.key is None else leases[:1]

    def _arm(self) -> None:
        if self._timer is None and not self._closed and (leases := self._first_leases()):
            self._timer = self.loop.call_at(min([lease.expires_at for lease in leases]), self._due)

    def _due(self) -> None:
        self._expiring = self.loop.create_task(self._expire())

    async def _expire(self) -> None:
        now = self.loop.time()
        overdue = [lease for lease in self._first_leases() if lease.expires_at <= now]
        with contextlib.suppress(CorgiError):
            await self.settle(
                self.topic,
                [Verdict(lease.receipt, "retry", 0, settled_by.LEASE_EXPIRED) for lease in overdue],
                as_worker=True,
            )
        for partition in self._partitions:
            if any(partition.out.get(lease.offset) is lease for lease in overdue):  # it was not recorded
                partition.drop([lease.offset for lease in overdue if lease.offset in partition.out])
        self._timer = None
        self._arm()
        self.update()


class _Lease(NamedTuple):
    offset: int
    attempt: int
    receipt: str
    key: bytes | None
    expires_at: float
    priority: int
    started: bool


class _Partition:
    """The ``Listener`` of one attachment. ``waiting`` has the messages that the consumer has not received yet."""

    def __init__(self, lender: Lender, spec: WorkerSpec) -> None:
        self.waiting: dict[int, Leased] = {}
        self.out: dict[int, _Lease] = {}
        self.unreported: list[Offset] = []
        self._exhausted: list[int] = []
        self._lender = lender
        self.work = lender.core.queue_workers.begin(spec, self)

    def available(self) -> Iterator[Leased]:
        """Yield the waiting messages that may be delivered now, in order."""
        if not self.waiting or not self._lender.core.queue_workers.holds(self.work):
            return
        busy = {lease.key for lease in self.out.values()}
        for leased in self.waiting.values():
            key = leased.message.key
            if self.work.spec.queue is not None or key is None or key not in busy:
                busy.add(key)
                yield leased

    def drop(self, offsets: Sequence[int]) -> None:
        """Return these leased messages to the leader, with all later ones of their queues."""
        keys = {self.out.pop(offset).key for offset in offsets} - {None}
        self.out = {offset: lease for offset, lease in self.out.items() if lease.key not in keys}
        self.waiting = {offset: one for offset, one in self.waiting.items() if one.message.key not in keys}
        self._lender.core.queue_workers.renew(self.work)

    def held(self) -> Sequence[Offset]:
        return [Offset(offset) for offset in (*self.out, *self.waiting)] if self._lender.claims else ()

    def queue_of(self, offset: Offset) -> tuple[bytes | None, int]:
        if (lease := self.out.get(offset)) is not None:
            return lease.key, lease.priority
        leased = self.waiting.get(offset)
        return (None, 0) if leased is None else (leased.message.key, priority_of(leased.message.headers))

    def taken(self, message: Taken, payload: memoryview) -> None:
        for offset in message.settled:
            self.out.pop(offset, None)
            self.waiting.pop(offset, None)
        spec, tries, at = self.work.spec, dict(message.tries), 0
        for length in message.lengths:
            for record in read_batch(payload[at : at + length], checked=True):
                offset, headers = Offset(record.offset), tuple(record.headers or ())
                attempt, attempts = 1 + tries.get(offset, 0), self._lender.terms.attempts
                self.out.pop(offset, None)
                self.waiting[offset] = Leased(
                    Message(
                        self._lender.topic, spec.partition, offset, record.timestamp, record.key, record.value, headers
                    ),
                    attempt,
                    str(
                        Receipt(
                            spec.topic,
                            spec.partition,
                            offset,
                            spec.group,
                            spec.worker,
                            attempt,
                            attempts,
                            self.work.resets,
                            history=self.work.history,
                        )
                    ),
                )
                self._exhausted += [offset] * (attempt > attempts)
            at += length
        if retried := [at for at, count in message.tries if at in self.out and count >= self.out[at].attempt]:
            self.drop(retried)  # while this worker was not attached
        self._lender.update()

    def attached(self) -> None:
        if not self._lender.claims:
            self.waiting, self.out = {}, {}
        self.unreported = [Offset(lease.offset) for lease in self.out.values() if lease.started]
        self._lender.update()

    def started(self, *, unreported: bool) -> Sequence[Offset]:
        if not unreported:
            return [Offset(lease.offset) for lease in list(self.out.values()) if lease.started]
        started, self.unreported = self.unreported, []
        return started

    def pop_exhausted(self) -> list[str]:
        """Return the receipts of waiting messages without attempts, each once."""
        offsets, self._exhausted = self._exhausted, []
        return [self.waiting[offset].receipt for offset in offsets if offset in self.waiting]

    def busy(self) -> Sequence[Offset]:
        return [Offset(offset) for offset in list(self.out)]

    def withdraw(self) -> None:
        self.waiting = {}

    def lapsed(self) -> None:
        self.lost()

    def lost(self) -> None:
        self.waiting, self.out = {}, {}
        self._lender.update()

    def failed(self, error: CorgiError) -> None:
        self._lender.error = self._lender.error or error
        self.lost()
