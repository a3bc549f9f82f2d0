"""ReadEvents: the records of `__checkpoints` that a user may see.

The offsets of that topic count the commits of all users, so a reply has none. Its position is a sealed cursor. A scan
continues over other users' records until the reply is full, so the number of replies does not count them either.
"""

from collections.abc import Iterator

from corgi.base.auth import cursors
from corgi.base.auth.access import Kind, Operation
from corgi.base.cluster.command import Buffer
from corgi.base.errors import BY_NUMBER, OK, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset, TopicId
from corgi.base.limits import KIB
from corgi.base.ports import ClientSession
from corgi.base.records import read_batch
from corgi.broker.access.authority import Authority
from corgi.broker.access.check import Check
from corgi.broker.access.declarations import handles
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.users.guard import Guard
from corgi.core.delivery.parts import Part, PartAnswer
from corgi.core.delivery.polls import Polls
from corgi.core.state.consumers.cursors import inspect_checkpoint
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.trace_messages import EventRecord, ReadEvents, ReadEventsReply

STEP_BYTES = 64 * KIB  # examined in one event loop iteration
REPLY_BYTES = 256 * KIB
REQUEST_S = 2.0  # a request returns what it has found after this long
BARRIER_S = 5.0
NO_END = -1


def _may_read(check: Check, _message: ReadEvents, _: memoryview) -> None:
    """The handler filters the records."""
    if not check.reads_events():
        check.topic_id(Operation.READ, CHECKPOINTS)


class OwnEvents(Service):
    """Answers ReadEvents from the local replica."""

    def __init__(
        self, host: ServiceHost, router: PartitionRouter, barriers: Barriers, polls: Polls, authority: Authority
    ) -> None:
        self.host = host
        self.polls = polls
        self.authority = authority
        self._router = router
        self._barriers = barriers

    @handles(ReadEvents, permission=_may_read, messaging=True)
    def _read(self, client: ClientSession, correlation: int, request: ReadEvents) -> None:
        group, log = self._router.to_read(CHECKPOINTS, request.partition)
        key = self.authority.policy.key(b"events %d" % request.partition)
        known = cursors.unseal(key, request.cursor)

        def confirmed(errors: dict[GroupId, int]) -> None:
            if errors:
                client.reply(correlation, ReadEventsReply(errors[group], BY_NUMBER[errors[group]].meaning))
                return
            start, end = known or (_first_offset(log, request.since_ms), NO_END if request.follow else log.end)
            scan = _Scan(self, client, correlation, key, group, log, min(start, log.end), min(end, log.end))
            if known is None and request.since_ms < 0:
                scan.reply()  # at once, so that the client keeps this position if the node fails
            else:
                scan.step()

        current = known is not None and max(known) <= log.end
        self._barriers.confirm(client, () if current else (group,), BARRIER_S, confirmed)


class _Scan:
    """One request, which examines the offsets from ``position`` to before ``end``."""

    def __init__(
        self, service: OwnEvents, client: ClientSession, correlation: int, key: bytes, group: GroupId,
        log: PartitionLog, position: int, end: int,
    ) -> None:  # fmt: skip
        self._service = service
        self._host = service.host
        self._client = client
        self._correlation = correlation
        self._key = key
        self._group = group
        self._log = log
        self._position = position
        self._end = end
        self._deadline = self._host.clock.now() + REQUEST_S
        self._records: list[EventRecord] = []
        self._bytes = 0

    def step(self) -> None:
        """Send the reply if it is due, and otherwise read the next batches or wait for them."""
        if self._client.closed:
            return
        now, polls = self._host.clock.now(), self._service.polls
        full = self._bytes >= REPLY_BYTES or (self._records and self._position >= self._log.end)
        if full or self._is_complete() or now >= self._deadline or self._host.stopping:
            self.reply()
            return
        try:
            polls.admit(self._client)
        except CorgiError as error:
            self._client.reply(self._correlation, ReadEventsReply(error.kind.number, error.message))
            return
        part = Part(Offset(self._position), STEP_BYTES, self._log, self._group, committed=False)
        polls.start(self._client, [part], 1, STEP_BYTES, self._deadline, now, self._examine)

    def reply(self) -> None:
        nonce = self._service.authority.random_bytes(cursors.NONCE_BYTES)
        cursor = b"" if self._is_complete() else cursors.seal(self._key, self._position, self._end, nonce)
        self._client.reply(self._correlation, ReadEventsReply(OK, "", tuple(self._records), cursor))

    def _is_complete(self) -> bool:
        return self._end != NO_END and self._position >= self._end

    def _examine(self, answers: list[PartAnswer], buffers: list[Buffer]) -> None:
        [answer] = answers
        if answer.error:
            self._client.reply(self._correlation, ReadEventsReply(answer.error, BY_NUMBER[answer.error].meaning))
            return
        for offset, record in _records(answer.lengths, memoryview(b"".join(buffers))):
            if (self._end == NO_END or offset < self._end) and self._may_see(record[1]):
                self._records.append(record)
                self._bytes += len(record[1]) + len(record[2] or b"")
        self._position = max(self._position, answer.onward)
        self._host.later(self.step)

    def _may_see(self, key: bytes) -> bool:
        """Return whether the client may read the record's topic, and describe its consumer group."""
        if not isinstance(self._client, Guard) or (caller := self._client.caller).unfiltered:
            return True
        named = inspect_checkpoint(key, None)
        topic = named and self._host.meta.topics.by_id.get(TopicId(named[0].topic))
        return (
            named is not None
            and topic is not None
            and caller.may(Operation.READ, Kind.TOPIC, topic.name)
            and caller.may(Operation.DESCRIBE, Kind.GROUP, named[0].group)
        )


def _first_offset(log: PartitionLog, since_ms: int) -> int:
    index = log.count if since_ms < 0 else log.find_time(since_ms)
    return max(log.entry(index).base_offset, log.start) if index < log.count else log.end


def _records(lengths: tuple[int, ...], payload: memoryview) -> Iterator[tuple[int, EventRecord]]:
    at = 0
    for length in lengths:
        for record in read_batch(payload[at : at + length], checked=True):
            yield record.offset, (record.timestamp, record.key or b"", record.value)
        at += length
