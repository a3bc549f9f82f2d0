"""Queue workers that hold messages on behalf of HTTP consumers.

A worker never settles for its consumer. The consumer sends a receipt to any gateway, the partition's leader stores the
settlement, and the leader notifies the worker (``Taken.settled``). The worker's only duty is to report a failed attempt
when a message's lease expires.

Invariant: a worker for all queues has delivered at most one unsettled message of each queue. The reader of a single
queue receives several at once, in order.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
from collections.abc import Awaitable, Callable, Iterator, Sequence
from itertools import islice, zip_longest
from typing import NamedTuple, Protocol

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.job_headers import priority_of
from corgi.base.limits import MIB
from corgi.base.records import read_batch
from corgi.client import queue_client
from corgi.client.core.queue_workers import QueueWorkers, WorkerSpec
from corgi.client.core.routing import NO_NODE, Routing, TopicRoute
from corgi.client.messages import Message
from corgi.gateway.receipts import Receipt, Verdict
from corgi.gateway.streams import Signal
from corgi.wire.queue_messages import Taken

SESSION_MS = 10_000
TAKE_BYTES = 4 * MIB  # of the values in one response, beyond its first message
EXPIRED = "the HTTP consumer did not settle the message before its lease expired"
STOPPED = "the gateway stopped while an HTTP consumer held the message"
_PROCESS = f"{socket.gethostname()}-{os.getpid()}".encode(errors="replace").decode()[:40]


class Terms(NamedTuple):
    """What a consumer asks for. ``limit`` is the number of unsettled messages that it may have."""

    group: str
    key: bytes | None
    limit: int
    lease_s: float
    attempts: int


class Leased(NamedTuple):
    message: Message[bytes]
    receipt: Receipt


class Core(Protocol):
    """The part of a full client, or of a ``QueueClient``, that workers use."""

    routing: Routing
    queue_workers: QueueWorkers

    @property
    def refusal(self) -> CorgiError | None: ...


Settle = Callable[[str, Sequence[Verdict]], Awaitable[list[CorgiError | None]]]  # as ``receipts.settle``


class Worker:
    """One consumer's attachments to the partitions of a topic.

    Attributes:
        settle: Stores verdicts with the consumer's credentials.
        error: Why the worker has ended, such as revoked rights or a newer reader of its queue.
        on_close: Called once, when it has closed.
    """

    def __init__(
        self, core: Core, settle: Settle, route: TopicRoute, terms: Terms, *, credit: int, claims: bool
    ) -> None:
        """Attach with ``credit`` messages for each partition.

        Without ``claims``, a worker that attaches again receives its unsettled messages again. Leaders treat every
        token for one queue like that.
        """
        self.claims = claims
        self.core = core
        self.settle = settle
        self.loop = asyncio.get_running_loop()
        self.topic = route.name
        self.terms = terms
        self.error = core.refusal
        self.on_close: Callable[[], None] = lambda: None
        self.changed = Signal()
        self._frozen = self._closed = False
        self._timer: asyncio.TimerHandle | None = None
        self._expiring: asyncio.Task[None] | None = None
        name = f"{_PROCESS}-{secrets.token_hex(8)}"
        session_ms = queue_client.SESSION_MS if isinstance(core, queue_client.QueueClient) else SESSION_MS
        specs = [
            WorkerSpec(
                route.topic, number, route.groups[number], terms.group, name, credit, terms.key, session_ms,
                delegated=True,
            )
            for number in (range(route.partitions) if terms.key is None else [route.keyed[terms.key]])
        ]  # fmt: skip
        self._partitions = [_Partition(self, spec) for spec in specs]

    async def attached(self, timeout_s: float) -> int:
        """Wait until every partition's leader has confirmed the worker, and return how many have. Raises CorgiError."""
        deadline = self.loop.time() + timeout_s
        while True:
            if self.error is not None:
                raise self.error
            count = sum([partition.work.node != NO_NODE for partition in self._partitions])
            if count == len(self._partitions) or self.loop.time() >= deadline:
                return count
            await self.changed.wait(deadline - self.loop.time())

    async def ready(self, wait_s: float) -> bool:
        """Wait until ``take`` would return a message, and return whether it would. Raises CorgiError."""
        deadline = self.loop.time() + wait_s
        while True:
            if self.error is not None:
                raise self.error
            if self._room() and any(next(partition.available(), None) for partition in self._partitions):
                return True
            if self.loop.time() >= deadline:
                return False
            await self.changed.wait(deadline - self.loop.time())

    def take(self) -> list[Leased]:
        """Start the leases of the next messages. Partitions take turns."""
        room, size = self._room(), 0
        offers = [
            [(partition, leased) for leased in islice(partition.available(), room)] for partition in self._partitions
        ]
        candidates = [offer for turn in zip_longest(*offers) for offer in turn if offer is not None]
        self._partitions.append(self._partitions.pop(0))
        taken: list[Leased] = []
        for partition, leased in candidates[:room]:
            size += len(leased.message.value or b"")
            if taken and size > TAKE_BYTES:
                break
            del partition.waiting[leased.message.offset]
            expires_at = self.loop.time() + self.terms.lease_s
            message = leased.message
            partition.out[message.offset] = _Lease(
                leased.receipt, message.key, expires_at, priority_of(message.headers)
            )
            taken.append(leased)
        self._arm()
        return taken

    def freeze(self) -> None:
        """Return the messages that were not taken, accept no more, and close when the last lease has ended."""
        self._frozen = True
        for partition in self._partitions:
            partition.waiting.clear()
            partition.work.spec = partition.work.spec._replace(room=0)
            if partition.out:
                self.core.queue_workers.renew(partition.work)
        self.update()

    def update(self) -> None:
        """Handle a change in a partition."""
        self.changed.notify()
        if self._frozen:
            for partition in [partition for partition in self._partitions if not partition.out]:
                self._partitions.remove(partition)
                self.core.queue_workers.end(partition.work)
            if not self._partitions:
                self.close()

    def close(self) -> None:
        """Return all unsettled messages at once. This does not count as an attempt."""
        if self._closed:
            return
        self._closed = True
        for partition in self._partitions:
            self.core.queue_workers.end(partition.work)
        if self._timer is not None:
            self._timer.cancel()
        self.on_close()

    async def hand_over(self) -> None:
        """Close, but have the leader withhold each leased message for the rest of its lease."""
        now = self.loop.time()
        verdicts = [
            Verdict(_with_attempts_left(lease.receipt), "retry", STOPPED, max(lease.expires_at - now, 0))
            for lease in self._first_leases()
        ]
        with contextlib.suppress(CorgiError):
            await self.settle(self.topic, verdicts)
        self.close()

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
            await self.settle(self.topic, [Verdict(lease.receipt, "retry", EXPIRED, 0) for lease in overdue])
        for partition in self._partitions:
            if any(partition.out.get(lease.receipt.offset) is lease for lease in overdue):  # it was not recorded
                partition.drop([lease.receipt.offset for lease in overdue if lease.receipt.offset in partition.out])
        self._timer = None
        self._arm()
        self.update()


class _Lease(NamedTuple):
    receipt: Receipt
    key: bytes | None
    expires_at: float
    priority: int


class _Partition:
    """The ``Listener`` of one attachment. ``waiting`` has the messages that the consumer has not received yet."""

    def __init__(self, worker: Worker, spec: WorkerSpec) -> None:
        self.waiting: dict[int, Leased] = {}
        self.out: dict[int, _Lease] = {}
        self._worker = worker
        self.work = worker.core.queue_workers.begin(spec, self)

    def available(self) -> Iterator[Leased]:
        """Yield the waiting messages that may be delivered now, in order."""
        if not self.waiting or not self._worker.core.queue_workers.holds(self.work):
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
        self._worker.core.queue_workers.renew(self.work)

    def held(self) -> Sequence[Offset]:
        return [Offset(offset) for offset in (*self.out, *self.waiting)] if self._worker.claims else ()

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
                attempt, attempts = 1 + tries.get(offset, 0), self._worker.terms.attempts
                self.out.pop(offset, None)
                self.waiting[offset] = Leased(
                    Message(
                        self._worker.topic, spec.partition, offset, record.timestamp, record.key, record.value, headers
                    ),
                    Receipt(spec.topic, spec.partition, offset, spec.group, spec.worker, attempt, attempts),
                )
            at += length
        if retried := [at for at, count in message.tries if at in self.out and count >= self.out[at].receipt.attempt]:
            self.drop(retried)  # while this worker was not attached
        self._worker.update()

    def attached(self) -> None:
        if not self._worker.claims:
            self.waiting, self.out = {}, {}
        self._worker.changed.notify()

    def lost(self) -> None:
        self.waiting, self.out = {}, {}
        self._worker.loop.call_soon(self._worker.update)  # the core may be about to reattach it

    def failed(self, error: CorgiError) -> None:
        self._worker.error = self._worker.error or error
        self.lost()


def _with_attempts_left(receipt: Receipt) -> Receipt:
    return msgspec.structs.replace(receipt, attempts=receipt.attempt + 1)
