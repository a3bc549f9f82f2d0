"""Messages on their way to the dead letters of a consumer group, when no consumer can write them there.

Their copies are appended by the command that settles them: whole, or not at all when somebody was done with one first.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Protocol

from corgi.base import dead_letters as d
from corgi.base.command import Buffer, CommandKind, encode_data
from corgi.base.errors import BY_CODE, BY_NUMBER, TOPIC_EXISTS, CorgiError
from corgi.base.ids import CHECKPOINTS, Offset, TopicId
from corgi.base.limits import MIB
from corgi.base.records import BatchBuilder, Header
from corgi.broker.queues.lookup import Found, Lookup
from corgi.broker.queues.partition import Partition
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRoute, PartitionRouter
from corgi.state.commands import guard_producer_at
from corgi.state.index import PartitionLog
from corgi.state.settings import in_memory
from corgi.state.settled import SettledKey, Settlement, Try, encode_settlement, ranges_of
from corgi.wire.messages import CreateTopic, TopicInfo

EXPIRED = b"expired: its queue was beyond queue_messages_max or queue_age_ms"
TOGETHER_MAX = 100  # messages in one command
BYTES_MAX = MIB  # … as far as one can tell before they are read
SUBMIT_S = 5.0
CREATE_MS = 5_000
_NOT_YET = BY_CODE["unsettled"].number


class Create(Protocol):
    def __call__(self, message: CreateTopic, done: Callable[[int, str, TopicInfo | None], None]) -> None: ...


class DeadLetters:
    """Of all partitions that this node leads."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, lookup: Lookup, create: Create) -> None:
        self._host = host
        self._router = router
        self._lookup = lookup
        self._create = create
        self._made: dict[str, int | None] = {}  # topics that are being made (None), or why they were not

    def bury(
        self,
        part: Partition,
        group: str,
        offsets: Sequence[Offset],
        tries: Mapping[int, Try],
        done: Callable[[int], None],
        why: bytes = EXPIRED,
    ) -> None:
        """Settle these, and have their copies stored; ``done`` is told the number of an error."""

        def found(records: Found) -> None:
            try:
                name = self._router.topics.by_id[part.log.topic].name
                place, topic = self._place(part, name, d.dead_topic(name, group))
            except (CorgiError, KeyError) as error:
                done(error.kind.number if isinstance(error, CorgiError) else _NOT_YET)
                return
            appends: list[tuple[TopicId, int, Buffer]] = [
                (topic, part.log.partition, batch)
                for batch in _copies(part, name, records, tries, place.bytes_max, why)
            ]
            key = SettledKey(group, part.log.topic, part.log.partition)
            text = why.decode()
            reasons = tuple([(offset, text) for offset in offsets])
            told = encode_settlement(key, Settlement(ranges_of(offsets), once=True, why=reasons), self._host.wall_ms())
            body = encode_data([*appends, (CHECKPOINTS, int(part.group), told)], [guard_producer_at(0, 0)])
            self._host.submit(
                part.group, CommandKind.DATA, body, lambda outcome: done(outcome.error), timeout_s=SUBMIT_S
            )

        self._lookup.find(part.group, part.log, offsets, found)

    def _place(self, part: Partition, name: str, dead: str) -> tuple[PartitionRoute, TopicId]:
        """Raises CorgiError: "unsettled" when the topic is about to be made."""
        topic = self._router.topics.get(dead)
        if topic is None:
            if dead not in self._made:
                self._made[dead] = None
                beside = self._router.topics.by_name[name]
                config = {"durability": "memory"} if in_memory(beside.config) else {}
                wanted = CreateTopic(dead, beside.partitions, config, name, timeout_ms=CREATE_MS)
                self._create(wanted, partial(self._decided, dead))
            refused = self._made.get(dead)
            if refused:
                del self._made[dead]
                raise CorgiError(BY_NUMBER[refused].code, f"{dead} cannot be made")
            raise CorgiError("unsettled", f"{dead} is about to be made")
        place = self._router.to_write(topic.topic, part.log.partition)
        if place.group != part.group:
            raise CorgiError("invalid-argument", f"{dead} lies in other Paxos groups than {name}")
        return place, topic.topic

    def _decided(self, dead: str, error: int, _text: str, _topic: TopicInfo | None) -> None:
        if error and not BY_NUMBER[error].retryable and error != TOPIC_EXISTS:
            self._made[dead] = error
        else:
            self._made.pop(dead, None)


def portion(log: PartitionLog, offsets: Collection[Offset]) -> int:
    """How many of these, the first ones, go in one command."""
    count = size = 0
    for offset in offsets:
        if count == TOGETHER_MAX or size > BYTES_MAX:
            break
        i = log.find(offset)
        if i < log.count:
            entry = log.entry(i)
            size += entry.length // entry.records
        count += 1
    return count


def _copies(
    part: Partition, name: str, records: Found, tries: Mapping[int, Try], bytes_max: int, why: bytes
) -> list[Buffer]:
    """Batches of the messages with their story. One that the topic cannot take is left out."""
    batches: list[Buffer] = []
    builder = BatchBuilder(bytes_max)
    for offset, record in sorted(records.items()):
        headers: list[Header] = [one for one in record.headers if one[0] not in d.OWN]
        headers += [
            (d.TOPIC, name.encode()),
            (d.PARTITION, b"%d" % part.log.partition),
            (d.OFFSET, b"%d" % offset),
            (d.ATTEMPT, b"%d" % (tries[offset].attempts if offset in tries else 0)),
            (d.ERROR, why),
        ]
        fields = record.key, record.value, headers, record.timestamp
        if not builder.append(*fields):
            batches.append(builder.build())
            builder = BatchBuilder(bytes_max)
            builder.append(*fields)
        if builder.size > bytes_max:
            builder = BatchBuilder(bytes_max)
    if builder.count:
        batches.append(builder.build())
    return batches
