"""Dead letters in a ``redrive_topic``, such as the dead-letter queue of an SQS queue.

That topic is itself a queue of the same consumer group, and several sources may share it. A letter is unresolved until
the group has settled it there.

Invariant: a letter is settled only after its copy is stored, and a repeated copy has the same deduplication ID.
"""

from collections.abc import AsyncGenerator, Sequence

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs import dead_letters as letters
from corgi.base.jobs.settlements import Cause
from corgi.client.admin.letter_copies import LetterCopies
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import gather_writes
from corgi.wire.queue_messages import CountQueues, CountQueuesReply, SettleMessages, SettleMessagesReply

FETCH_BYTES = 128 * 1024
CHUNK_LETTERS = 500


async def redrive_route(shell: Shell, source: str, group: str) -> TopicRoute | None:
    """Return the topic that holds a consumer group's dead letters in place of its dead-letter topic, if any."""
    try:
        name = (await route_of(shell, source)).info.settings.redrive_of(group)[0]
        if not name:
            return None
        route = await route_of(shell, name)
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
        return None
    return route if route.queues else None


class RedrivenLetters:
    """The letters of one source in the topic of ``route``."""

    def __init__(self, shell: Shell, source: str, group: str, route: TopicRoute) -> None:
        self._shell = shell
        self._source = source
        self._group = group
        self.route = route

    async def ranges(self, partition: int) -> tuple[tuple[int, int], ...]:
        """Return the unsettled offsets of a partition, which include the letters of other sources."""
        found: list[tuple[int, int]] = []
        while True:
            request = CountQueues(self.route.topic, partition, self._group, list_from=found[-1][1] if found else 0)
            reply = await ask_for(self._shell, request, CountQueuesReply, group=self.route.groups[partition])
            found += reply.unsettled
            if not reply.more:
                return tuple(found)

    async def chunks(self, after: Sequence[int] = (-1, -1)) -> AsyncGenerator[list[Message[bytes]]]:
        """Yield the letters that follow a partition and offset. Each chunk is from one partition."""
        topics, source = Topics(self._shell), self._source.encode()
        for partition in range(max(after[0], 0), self.route.partitions):
            for first, end in await self.ranges(partition):
                offset = max(first, after[1] + 1) if partition == after[0] else first
                while offset < end:
                    try:
                        messages, following = await topics.fetch(
                            self.route.name, partition, offset, bytes_max=FETCH_BYTES
                        )
                    except CorgiError as error:
                        if error.code != "offset-out-of-range":
                            raise
                        messages, following = [], (await topics.offsets(self.route.name, "earliest"))[partition]
                    own = [one for one in messages if one.offset < end and one.header(letters.TOPIC) == source]
                    for at in range(0, len(own), CHUNK_LETTERS):
                        yield own[at : at + CHUNK_LETTERS]
                    offset = following if following > offset else end

    async def republish(self, chunk: Sequence[Message[bytes]], copies: LetterCopies) -> list[Message[bytes]]:
        """Publish letters to their source, those of each key in order. Return those that it has stored."""
        source, stored = await route_of(self._shell, self._source), []
        by_key: dict[bytes | int, list[Message[bytes]]] = {}
        for letter in chunk:
            by_key.setdefault(letter.key or letter.offset, []).append(letter)

        async def publish(some: Sequence[Message[bytes]]) -> None:
            for letter in some:
                now_ms = int(self._shell.wall() * 1000)
                if (headers := copies.headers_of(letter, letter, now_ms)) is None:
                    continue
                key = letter.key if source.needs_key else letter.key or None
                copy = key, letter.value, headers, now_ms
                partition = copies.partition_of(letter) if key is None else source.keyed[key]
                if partition is None:
                    partition = letter.offset % source.partitions
                dedup_id = letters.copy_id(letter.topic, letter.partition, letter.offset, letter.timestamp)
                try:
                    if not await copies.publish(source, partition, copy, dedup_id.encode()):
                        return
                except CorgiError as error:
                    if error.code not in ("invalid-record", "record-too-large"):
                        raise
                    return
                stored.append(letter)

        await gather_writes(map(publish, by_key.values()))
        return stored

    async def settle(self, chunk: Sequence[Message[bytes]]) -> None:
        if chunk:
            partition, done = chunk[0].partition, tuple([Offset(letter.offset) for letter in chunk])
            request = SettleMessages(self.route.topic, partition, self._group, done, cause=Cause.CONSUMER)
            await ask_for(self._shell, request, SettleMessagesReply, group=self.route.groups[partition])
