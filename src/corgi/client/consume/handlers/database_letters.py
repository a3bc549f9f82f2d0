"""The dead letters of a database's consumer, after a restore has replaced the cluster's history (ADR 32).

1. A backup has a message that the consumer has not reached yet.
2. The consumer dead-letters it, and the database's offset passes it.
3. The backup is restored. It has no letter, and the message is never handled again.

So the database records each letter before its offset passes the message. The next owner in another history writes the
letters again, from the committed offset on. Earlier ones were stored before that commit, and so are in the backup.
"""

from hashlib import blake2b
from typing import Any, Protocol, runtime_checkable

from corgi.base.errors import CorgiError
from corgi.base.jobs.dead_letters import OFFSET, PARTITION
from corgi.base.support.offset_ranges import contains
from corgi.base.topics.part_names import dead_topic
from corgi.client.consume.dead_letters import DeadLetterWriter, number_in
from corgi.client.consume.delivered import Delivered, message_fields
from corgi.client.consume.partitions.units import AssignedUnit
from corgi.client.consume.replay import replay
from corgi.client.consume.store import LocalUnit, Store
from corgi.client.messages import Message
from corgi.client.topics.api import Topics
from corgi.client.transport.letter_cursors import letter_cursors
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import Cursors, CursorsReply

REASON = "its handler failed before the cluster was restored, and the error was lost with its first dead letter"


@runtime_checkable
class _LetterStore(Protocol):
    """A store that records dead letters."""

    async def record_letter(self, unit: LocalUnit, offset: int, digest: str, history: str) -> None:
        """Record the latest history in which a message has a dead letter."""

    async def earlier_letters(self, unit: LocalUnit, first: int, end: int, history: str) -> list[tuple[int, str]]:
        """Return the offset and digest of each message in a range whose letter is in another history."""


class DatabaseLetters:
    """The letters of one partition. It does nothing if the store or the cluster does not record histories."""

    def __init__(self, shell: Shell, store: Store, unit: AssignedUnit, identity: LocalUnit) -> None:
        self._shell = shell
        self._unit = unit
        self._identity = identity
        self._history = shell.core.routing.history
        self._store = store if self._history and isinstance(store, _LetterStore) else None

    async def record(self, message: Message[Any]) -> None:
        if self._store is not None:
            await self._store.record_letter(self._identity, message.offset, _digest(message), self._history)

    async def write_lost(self, end: int) -> None:
        """Write the letters that the cluster has lost, for its messages before the database's offset ``end``."""
        if self._store is None:
            return
        cursors = await ask_for(self._shell, Cursors(self._identity.group, (self._unit.key,)), CursorsReply)
        writer = DeadLetterWriter(self._shell, self._identity.group)
        lost = await self._store.earlier_letters(self._identity, cursors.cursors[0].offset, end, self._history)
        listed = await self._listed() if lost else set()
        for offset, digest in lost:
            found = await self._read(offset)
            if found is not None and _digest(found) == digest:  # otherwise the message was lost too
                message: Delivered[bytes] = Delivered(*message_fields(found), _stored_value=found.value)
                topic, fields = writer.dead_letter(message, REASON, queues=False)
                if (offset, found.timestamp) not in listed:
                    await writer.publish(message, topic, await writer.place(message, topic, fields))
                await self.record(message)

    async def _listed(self) -> set[tuple[int, int]]:
        """Return the offset and time of each message with an unresolved letter.

        Deduplication IDs do not suffice: they contain the ID of the topic, which differs in a standby.
        """
        shell, group = self._shell, self._identity.group
        try:
            route = await route_of(shell, dead_topic(self._unit.topic, group))
            cursors = await letter_cursors(shell, group, route.topic, range(route.partitions))
            unresolved = {one.first.partition: ranges for one in cursors if (ranges := one.unresolved)}
            start = {partition: ranges[0][0] for partition, ranges in unresolved.items()}
            if not start:
                return set()
            return {
                (number_in(letter, OFFSET), letter.timestamp)
                async for letter in replay(shell, Topics(shell), route.name, start, "latest", list(start), True)
                if number_in(letter, PARTITION) == self._unit.partition
                and contains(unresolved[letter.partition], letter.offset)
            }
        except CorgiError as error:
            if error.code not in ("unknown-topic", "permission-denied", "offset-out-of-range"):
                raise
            return set()

    async def _read(self, offset: int) -> Message[bytes] | None:
        shell, topic, partition = self._shell, self._unit.topic, self._unit.partition
        messages = replay(shell, Topics(shell), topic, {partition: offset}, {partition: offset + 1}, None, True)
        try:
            return next(iter([message async for message in messages]), None)
        except CorgiError as error:
            if error.code != "offset-out-of-range":
                raise
            return None


def _digest(message: Message[Any]) -> str:
    digest = blake2b(repr((message.timestamp, message.key)).encode(), digest_size=16)
    digest.update(message.value or b"")
    return digest.hexdigest()
