"""Requests that list and describe queues."""

from functools import partial
from hashlib import blake2b
from typing import cast

from corgi.base.errors import OK, CorgiError
from corgi.base.limits import MIB
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import views_jobs
from corgi.broker.key_index.service import KeyIndexes
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.listing import Lister, Listing
from corgi.broker.queues.lookup import RemovalCheck
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.tasks import WAIT, Steps, Task, run_task
from corgi.wire.queue_messages import FindQueues, FindQueuesReply

STEP_COST = MIB // 2


class Inspection(Service):
    def __init__(self, host: ServiceHost, led: LedPartitions, indexes: KeyIndexes) -> None:
        self._host = host
        self._led = led
        self._indexes = indexes

    @handles(FindQueues, permission=views_jobs)
    async def find(self, client: ClientSession, message: FindQueues) -> FindQueuesReply:
        """Reply once the key index covers everything that was published before the request."""
        async with self._led.leading(message.topic, message.partition) as part:
            index_of(part)
            await self._led.barrier(part)
            began = self._host.clock.now()
            listing = await run_task(partial(self._find, part, message, began), part.wake)
        resume = None
        if message.after is not None:
            resume = _sealed(listing.resume, self._host.options.incarnation)
        return FindQueuesReply(OK, "", listing.total, listing.found, listing.exact, resume)

    def _find(self, part: Partition, message: FindQueues, began: float, task: Task) -> Steps[Listing]:
        index = index_of(part)
        end = part.log.end
        clock = self._host.clock
        deadline = began + timeout_s(message.timeout_ms)
        settled = self._led.visible_set(part, message.group)
        while index.awaits(settled.floor, end) and not part.ended and clock.now() < deadline:
            self._indexes.wake_soon(task)
            yield WAIT

        def worker_of(name: int) -> str:
            consumers = part.works.get(message.group)
            return "" if consumers is None else consumers.worker_of(name)

        def out_of_time() -> bool:
            return message.budget_ms > 0 and (clock.now() - began) * 1000 >= message.budget_ms

        read = partial(part.shared.values.get, part.group, waiter=task, urgent=False, pinned=False)
        removals = RemovalCheck(part.log, read)
        date_of = self._host.groups[part.group].machine.date_of
        lister = Lister(index, settled, end, worker_of, date_of, removals if message.stored else None)
        if message.queue is not None:
            steps = lister.one(message.queue, message.most)
        elif message.after is not None:
            steps = lister.page(_unsealed(message.after, self._host.options.incarnation), message.most)
        else:
            steps = lister.longest(message.most, out_of_time)
        while not part.ended and clock.now() < deadline:
            try:
                next(steps)
            except StopIteration as finished:
                return cast("Listing", finished.value)
            yield WAIT if removals.waiting else STEP_COST
        raise CorgiError("timeout")


def _sealed(key_hash: int, secret: bytes) -> bytes:
    """Encrypt a page's position, because a key's hash would reveal the index's seed. The end, -1, becomes b""."""
    if key_hash < 0:
        return b""
    tag = blake2b(key_hash.to_bytes(8), key=secret, digest_size=8, person=b"tag").digest()
    return tag + (key_hash ^ _pad(tag, secret)).to_bytes(8)


def _unsealed(position: bytes, secret: bytes) -> int:
    """Return the hash at which a page starts. Each node orders hashes differently, so another's position gives 0."""
    key_hash = int.from_bytes(position[8:16]) ^ _pad(position[:8], secret)
    return key_hash if _sealed(key_hash, secret) == position else 0


def _pad(tag: bytes, secret: bytes) -> int:
    return int.from_bytes(blake2b(tag, key=secret, digest_size=8, person=b"pad").digest())
