"""Every kind of reader of committed messages, for one partition that may have gaps and an open transaction.

The focus ``gaps`` and the model of reads both use them. A reader must end while the transaction is still open.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import cycle
from typing import NamedTuple

from corgi.base.batches.batch import ATTRIBUTE_CONTROL, parse_header
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.records import iter_batch
from corgi.broker.node.node import Node
from corgi.broker.service.tasks import NoClient
from corgi.client.corgi import Corgi
from corgi.client.messages import Message
from corgi.client.transport.requests import route_of
from corgi.core.delivery.parts import Part, PartAnswer
from corgi.lab.sim.clients.retrying import RETRY_S, is_transient
from corgi.lab.sim.cluster import Cluster

LINGER_S = 0.2  # for which a stream continues after the last message that it must deliver
LIMIT = 1_000  # above the number of messages
FETCH_BYTES = 200  # a few batches

Found = list[tuple[int, bytes]]  # offsets and values


class Reading(NamedTuple):
    """What to read.

    Attributes:
        first: The offset to start at.
        stable: The first offset of the open transaction, or else the end of the partition.
        awaited: The offset of the last message that cannot have been deleted, or -1.
        keys: All keys of the topic.
        group: A consumer group that has never been used.
    """

    mq: Corgi
    cluster: Cluster
    topic: str
    first: int
    stable: int
    awaited: int
    keys: tuple[str, ...]
    group: str


async def read(kind: str, reading: Reading) -> Found:
    """Return what a kind of reader receives from ``first`` on. It starts again after an outage or a deletion."""
    while True:
        try:
            start = (await reading.mq.topics.offsets(reading.topic, "earliest"))[0]
            found = await READERS[kind](reading._replace(first=max(reading.first, start)))
        except CorgiError as error:
            if not (is_transient(error) or error.code == "offset-out-of-range"):
                raise
            await asyncio.sleep(RETRY_S)
        else:
            return [(offset, value) for offset, value in found if offset >= reading.first]


def _found(messages: list[Message[bytes]]) -> Found:
    return [(message.offset, message.value or b"") for message in messages]


async def _replay(reading: Reading) -> Found:
    return _found([message async for message in reading.mq.replay(reading.topic, reading.first, reading.stable)])


async def _fetch(reading: Reading) -> Found:
    messages: list[Message[bytes]] = []
    offset = reading.first
    while offset < reading.stable:
        fetched = await reading.mq.topics.fetch(reading.topic, 0, offset, bytes_max=FETCH_BYTES)
        messages += fetched.messages
        if fetched.next_offset == offset:  # this node lags
            await asyncio.sleep(RETRY_S)
        offset = fetched.next_offset
    return _found(messages)


async def _subscribe(reading: Reading) -> Found:
    messages: list[Message[bytes]] = []
    async with reading.mq.subscribe(reading.topic, start=reading.first) as subscription:
        while reading.first <= reading.awaited and not (messages and messages[-1].offset >= reading.awaited):
            messages.append(await anext(subscription))
        with suppress(TimeoutError):
            async with asyncio.timeout(LINGER_S):
                async for message in subscription:
                    messages.append(message)  # noqa: PERF401 - the timeout would discard a comprehension
    return _found(messages)


async def _run(reading: Reading) -> Found:
    """Consume in a group: by partition, or from the dispatcher in a topic with queues. It may repeat messages."""
    values: dict[int, bytes] = {}
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()

    async def note(message: Message[bytes]) -> None:
        values[message.offset] = message.value or b""
        if message.offset == reading.awaited:
            loop.call_later(LINGER_S, stop.set)

    if reading.awaited < 0:
        loop.call_later(LINGER_S, stop.set)
    await reading.mq.run(note, reading.topic, group=reading.group, start="earliest", concurrency=1, stop=stop)
    return sorted(values.items())


async def _history(reading: Reading) -> Found:
    histories = [await reading.mq.history(reading.topic, key, limit=LIMIT) for key in reading.keys]
    return sorted(_found([message for history in histories for message in history]))


async def _search(reading: Reading) -> Found:
    page = await reading.mq.search(reading.topic, limit=LIMIT)
    messages = list(page.items)
    while page.next is not None:
        page = await reading.mq.search(reading.topic, limit=LIMIT, after=page.next)
        messages += page.items
    return sorted(_found(messages))


async def _fetch_like_kafka(reading: Reading) -> Found:
    """Fetch unfiltered batches, and drop the aborted ones. Simulated nodes have no Kafka port, so call the service."""
    route = await route_of(reading.mq._shell, reading.topic)
    found: Found = []
    offset = reading.first
    for member in cycle(reading.cluster.members):
        if offset >= reading.stable:
            break
        fetch = _UnfilteredFetch(GroupId(route.groups[0]), route.topic, Offset(offset))
        if (process := reading.cluster.process_of(member)) is not None:
            process.call(fetch.start, process.node)
        await asyncio.sleep(RETRY_S / 10)
        if fetch.answer is not None:
            if fetch.answer.error:
                raise error_from_number(fetch.answer.error)
            found += fetch.found
            offset = fetch.answer.onward
    return found


class _UnfilteredFetch:
    """One fetch on one node. ``answer`` stays None if the node does not serve the partition, or is slow."""

    def __init__(self, group: GroupId, topic: TopicId, offset: Offset) -> None:
        self.answer: PartAnswer | None = None
        self.found: Found = []
        self._group = group
        self._topic = topic
        self._offset = offset

    def start(self, node: Node) -> None:
        group = node.groups[self._group]
        log = group.machine.partitions.get((self._topic, 0)) if group.is_serving else None
        if log is None or log.end < self._offset:
            return
        self._log = log
        part = Part(self._offset, FETCH_BYTES, log, self._group, raw=True)
        now = node.clock.now()
        node.services.delivering.polls.start(NoClient(), [part], 1, FETCH_BYTES, now, now, self._answered)

    def _answered(self, answers: list[PartAnswer], buffers: list[Buffer]) -> None:
        [self.answer] = answers
        transactions = self._log.transactions
        aborted = [] if transactions is None else transactions.aborted(self._offset)
        rest = memoryview(b"".join(buffers))
        for length in self.answer.lengths:
            batch, rest = rest[:length], rest[length:]
            header = parse_header(batch)
            ranges = [one for one in aborted if one.producer_id == header.producer_id]
            is_aborted = any(one.first <= header.base_offset < one.last for one in ranges)
            if not (is_aborted or header.attributes & ATTRIBUTE_CONTROL):
                records = [record for record in iter_batch(batch) if record.offset >= self._offset]
                self.found += [(record.offset, record.value or b"") for record in records]


READERS: dict[str, Callable[[Reading], Awaitable[Found]]] = {
    "replay": _replay,
    "fetch": _fetch,
    "subscription": _subscribe,
    "group": _run,
    "history": _history,
    "search": _search,
    "kafka": _fetch_like_kafka,
}
BY_KEY = ("history",)  # they need a compacted topic, or one with queues
