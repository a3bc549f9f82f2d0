"""Retrying the dead letters of a plain topic, through the consumer group's retry topic (ADR 106).

Only that group reads the copy. In the source topic, it would replace the newest value of a table's key.
"""

from corgi.base.errors import CorgiError
from corgi.base.jobs import dead_letters as letters
from corgi.base.topics.part_names import retry_topic
from corgi.base.topics.setting_values import UNLIMITED
from corgi.client.admin.letter_copies import smallest_batch
from corgi.client.consume.dead_letters import DeadLetterWriter, number_in, publish_batch
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import DescribeGroup, DescribeGroupReply

REASON = "its dead letter was retried"


async def reads_retry_topic(shell: Shell, source: TopicRoute, group: str) -> bool:
    """Return whether a consumer group reads a plain topic by offset, and has no Kafka members. Raises CorgiError."""
    try:
        found = await ask_for(shell, DescribeGroup(group), DescribeGroupReply, group=shell.core.routing.home(group))
    except CorgiError as error:
        if error.code != "unknown-group":
            raise
        return False
    has_offsets = any(cursor.topic == source.topic for cursor in found.cursors)
    return has_offsets and found.kind == "native" and all(one.topic != source.topic for one in found.settled)


class PlainRetries:
    """Writes the retry records of one call. It creates the retry topic if necessary."""

    def __init__(self, shell: Shell, source: TopicRoute, group: str) -> None:
        self._shell = shell
        self._source = source
        self._topic = retry_topic(source.name, group)
        self._writer = DeadLetterWriter(shell, group)

    async def publish(self, original: Message[bytes], letter: Message[bytes], partition: int, dedup_id: bytes) -> bool:
        """Store a record for a first attempt of the letter's message. Return False if it is too large.

        It keeps the message's timestamp, by which a handler may order it and a replay verifies its next letter.
        If the retry topic has a retention time, it gets the present time, so that it is not deleted unread.
        """
        place = number_in(letter, letters.PARTITION), number_in(letter, letters.OFFSET)
        headers = [header for header in original.headers if header[0] != letters.UNVERIFIED]
        content = original.key, original.value, headers, original.timestamp
        fields = letters.letter(content, letters.Origin(self._source.name, *place), 1, REASON)
        result = await self._writer.place(Message(self._source.name, partition), self._topic, fields)
        key, value, placed_headers, timestamp = result.fields
        if (await route_of(self._shell, self._topic)).info.settings.retention_ms != UNLIMITED:
            timestamp = int(self._shell.wall() * 1000)
        if (batch := smallest_batch((key, value, placed_headers, timestamp), result.batch_bytes_max)) is None:
            return False
        await publish_batch(self._shell, result.topic, result.partition, result.group, batch, dedup_id)
        return True
