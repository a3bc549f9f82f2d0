"""Writing failed messages to a consumer group's dead-letter topic or retry topic.

Both topics are created on first use, colocated with their input, so that storing the copy and acknowledging the
original is one atomic command. The topic may also exist already, with any settings and in any Paxos group. A retry
record then takes a two-phase commit. Otherwise the copy is published first. A dead letter then has a deduplication ID,
so a crash in between does not repeat it. A retry record has none, because it must be written again after the consumer
group was reset.

The record format is in ``corgi.base.jobs.dead_letters``.
"""

import asyncio
from functools import partial
from typing import Any

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs import dead_letters as letters
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.records import RecordFields, iter_batch
from corgi.base.support.offset_ranges import contains
from corgi.base.topics import part_names
from corgi.base.topics.letter_topics import route_letter
from corgi.client.consume.delivered import Delivered, stored_value
from corgi.client.consume.result_batches import Result, result_in
from corgi.client.consume.tracebacks import traceback_in
from corgi.client.core.links import Answer
from corgi.client.core.options import ACKS
from corgi.client.core.requests import PendingRequest
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.topics.api import Topics
from corgi.client.transport.letter_cursors import letter_cursors
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.dedup_messages import TOKEN_BYTES, PublishOnce, PublishOnceReply
from corgi.wire.messages import Fetch, FetchReply, Produce, ProduceReply

PUBLISH_TIMEOUT_MS = 10_000


class DeadLetterWriter:
    """Builds and publishes the dead letters and retry records of one consumer group."""

    def __init__(self, shell: Shell, group: str) -> None:
        self._shell = shell
        self._topics = Topics(shell)
        self._group = group
        self._verified: set[str] = set()  # target topics whose metadata was read after the last error
        self._administering = asyncio.Lock()

    def dead_letter(self, message: Delivered[Any], reason: str, *, queues: bool) -> tuple[str, RecordFields]:
        """Return the dead-letter topic and the record for it. ``queues``: the consumer is a queue worker."""
        origin = self._origin(message)
        route = self._shell.core.routing.topics.get(origin.topic)
        is_marked = not queues and route is not None and route.queues
        extra = [(letters.BY_OFFSET, b"")] if is_marked else []
        fields = letters.letter(_stored_fields(message), origin, message.attempt, reason, extra, traceback_in(reason))
        return part_names.dead_topic(origin.topic, self._group), fields

    def retry_record(self, message: Delivered[Any], reason: str, delay_s: float) -> tuple[str, RecordFields]:
        """Return the retry topic and the record that schedules the next attempt."""
        origin = self._origin(message)
        due = (letters.NOT_BEFORE, b"%d" % int((self._shell.wall() + delay_s) * 1000))
        fields = letters.letter(_stored_fields(message), origin, message.attempt + 1, reason, (due,))
        return part_names.retry_topic(origin.topic, self._group), fields

    def invalidate(self) -> None:
        """Read the topics' metadata again before the next write."""
        self._verified.clear()

    async def place(self, message: Message[Any], topic: str, fields: RecordFields) -> Result:
        """Create or widen the topic as needed, and choose the record's partition. Raises CorgiError."""
        async with self._administering:
            route = self._shell.core.routing.topics.get(topic)
            if route is None or topic not in self._verified:
                route = await self._create(topic, message.topic)
            if route.partitions <= message.partition and not route.queues:
                source = await route_of(self._shell, message.topic)
                await self._topics.alter(topic, partitions=source.partitions)
            if route.batch_bytes_max < BATCH_BYTES_MAX and not letters.fits(fields, route.batch_bytes_max):
                await self._topics.alter(topic, max_batch_bytes=BATCH_BYTES_MAX)
            route = await route_of(self._shell, topic)
        return result_in(route, *route_letter(fields, message.partition, route.partitions, route.info.settings))

    async def publish(self, message: Delivered[Any], topic: str, result: Result, *, settles: bool = True) -> None:
        """Store a placed record in a batch of its own. Raises CorgiError.

        ``settles``: the message is acknowledged next, so an unresolved dead letter of it need not be repeated.
        """
        if letters.fits(result.fields):
            batch = letters.encode_letter(result.fields)
        else:
            stored = await self._stored_record(message)
            size = len(stored.batch) if stored else (await route_of(self._shell, message.topic)).batch_bytes_max
            batch = letters.encode_letter(result.fields, letters.letter_bytes_max(message.topic, size), stored)
        if len(batch) > result.batch_bytes_max:
            await self._topics.alter(topic, max_batch_bytes=letters.limit_for(len(batch)))
        publish = partial(publish_batch, self._shell, result.topic, result.partition, result.group, batch)
        if not settles or topic != part_names.dead_topic(self._origin(message).topic, self._group):
            await publish(b"")
        else:
            source = await route_of(self._shell, message.topic)
            name = f"letter/{source.topic}/{message.partition}/{message.offset}"
            offset, is_earlier = await publish(name.encode())
            while is_earlier and not await self._is_unresolved(result, offset):  # the group was reset
                offset, is_earlier = await publish(f"{name}/{offset}".encode())

    async def _is_unresolved(self, result: Result, offset: int) -> bool:
        """Return whether a letter is known to be listed."""
        try:
            [cursors] = await letter_cursors(self._shell, self._group, result.topic, [result.partition])
        except CorgiError as error:
            if error.code != "permission-denied":
                raise
            return False
        return contains(cursors.unresolved, offset)

    def _origin(self, message: Delivered[Any]) -> letters.Origin:
        """Return where the message was first published. A record of the retry topic names that in its headers."""
        topic = (message.header(letters.TOPIC) or b"").decode(errors="replace")
        partition, offset = number_in(message, letters.PARTITION), number_in(message, letters.OFFSET)
        if topic and min(partition, offset) >= 0 and message.topic == part_names.retry_topic(topic, self._group):
            return letters.Origin(topic, partition, offset)
        return letters.Origin(message.topic, message.partition, message.offset)

    async def _create(self, topic: str, source: str) -> TopicRoute:
        described = await self._topics.describe(source)
        label: dict[str, Any] = part_names.group_label(topic, self._group)
        try:
            found = await self._topics.create(
                topic,
                partitions=len(described.partitions),
                colocate_with=source,
                exist_ok=True,
                durability=described.config.get("durability"),
                max_batch_bytes=BATCH_BYTES_MAX,
                **label,
            )
        except CorgiError as error:
            # A topic without the label can exist for one node, and be hidden by the next one.
            if error.code == "topic-exists":  # an operator has created it with other settings
                if label:
                    await self._add_label(topic, label)
            elif error.code != "permission-denied" or not label or not await self._add_label(topic, label):
                raise
        else:
            if not label.items() <= found.config.items():
                await self._add_label(topic, label)
        self._verified.add(topic)
        return await route_of(self._shell, topic)

    async def _add_label(self, topic: str, label: dict[str, Any]) -> bool:
        """Label an existing topic, and return whether that worked. A user with rules for the topic needs no label."""
        try:
            await self._topics.alter(topic, **label)
        except CorgiError as error:
            if error.code not in ("permission-denied", "unknown-topic"):
                raise
            return False
        return True

    async def _stored_record(self, message: Delivered[Any]) -> letters.StoredRecord | None:
        """Fetch the producer's compressed batch, for a message that is too large uncompressed.

        Returns None if retention has deleted it.
        """
        route = await route_of(self._shell, message.topic)
        answered: asyncio.Future[tuple[Answer, bytes]] = self._shell.loop.create_future()

        def done(_: PendingRequest, answer: Answer, payload: memoryview) -> None:
            if not answered.done():
                answered.set_result((answer, bytes(payload)))

        one_batch = Fetch(0, 1, 1, ((route.topic, message.partition, Offset(message.offset), 1),), False)
        self._shell.core.ask(one_batch, done, group=int(route.groups[message.partition]))
        answer, payload = await answered
        if not isinstance(answer, FetchReply):
            raise answer if isinstance(answer, CorgiError) else CorgiError("malformed-frame")
        error, _, _, lengths = answer.partitions[0][:4]
        if error and error_from_number(error).code != "offset-out-of-range":
            raise error_from_number(error)
        if not lengths:
            return None
        batch = payload[: lengths[0]]
        positions = (at for at, record in enumerate(iter_batch(batch, lenient=True)) if record.offset == message.offset)
        position = next(positions, None)
        return None if position is None else letters.StoredRecord(batch, position)


async def publish_batch(
    shell: Shell,
    topic: TopicId,
    partition: int,
    paxos_group: int,
    batch: bytes,
    dedup_id: bytes,
    settled_for: tuple[str, ...] | None = None,
) -> tuple[int, bool]:
    """Store an encoded batch on a majority. Return its offset, and whether that is of an earlier one with this ID.

    An empty ID only protects the call against its own retries. While the table of IDs is full, a batch without
    ``settled_for`` is stored at least once. Raises CorgiError.
    """
    token = bytes.fromhex(shell.token() + shell.token())[:TOKEN_BYTES]
    window_ms = letters.COPY_WINDOW_MS if dedup_id else 0
    once = PublishOnce(token, topic, partition, len(batch), dedup_id, window_ms, settled_for=settled_for)
    try:
        reply = await ask_for(shell, once, PublishOnceReply, group=paxos_group, payload=(batch,))
    except CorgiError as error:
        if error.code == "permission-denied" and settled_for == ():  # a retry for the only group needs no Read
            return await publish_batch(shell, topic, partition, paxos_group, batch, dedup_id)
        if error.code != "too-many-dedup-ids" or settled_for is not None:
            raise
    else:
        return reply.offset, reply.duplicate
    request = Produce(ACKS["quorum"], PUBLISH_TIMEOUT_MS, ((topic, partition, len(batch)),))
    produced = await ask_for(shell, request, ProduceReply, group=paxos_group, payload=(batch,))
    _, offset, _ = produced.results[0]
    return offset, False


def restore_retry(message: Delivered[Any], now_s: float) -> float:
    """Set the attempt number of a record from the retry topic, and return the seconds until it is due."""
    message.attempt = max(number_in(message, letters.ATTEMPT), message.attempt)
    return max(number_in(message, letters.NOT_BEFORE), 0) / 1000 - now_s


def number_in(message: Message[Any], header: str) -> int:
    """Return a numeric header, or -1 if it is missing or invalid."""
    text = message.header(header) or b""
    return int(text[:18]) if text.isdigit() else -1


def _stored_fields(message: Delivered[Any]) -> RecordFields:
    return message.key, stored_value(message), list(message.headers), message.timestamp
