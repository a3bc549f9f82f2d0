"""The service that stores messages and timers of one Paxos group in a single command, on any node.

To replace a named timer, the command first ends the pending one. Its guard names that timer's offset, so it is refused
if the timer fires or is replaced meanwhile, and the client's next attempt finds the new state.

Invariant: a deduplication entry with the request's token is part of the command, so a late copy changes nothing.
"""

from collections.abc import Awaitable
from hashlib import blake2b
from typing import NamedTuple

from corgi.base.cluster.command import Buffer
from corgi.base.errors import OK, UNSETTLED, CorgiError, error_from_number
from corgi.base.ids import DELAY, GroupId, Offset, TopicId
from corgi.base.jobs.end_notices import CANCELLED
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.delays import rules
from corgi.broker.delays.deduplication import DUPLICATE, PUBLISHED
from corgi.broker.delays.requests import TIMER, NameHolder, check_repeatable
from corgi.broker.delays.timer_names import TimerNames
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.dates import required
from corgi.broker.service.end_notices import Append, EndNotices, Notice
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRoute, PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_capacity, check_plain_batch, check_writable
from corgi.core.state.commands import guard_timers_at
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.dedup import ID_BYTES, DedupEntry
from corgi.core.state.delays.timer_keys import public_id
from corgi.core.state.delays.timers import encode_ended, encode_timer
from corgi.wire.dedup_messages import TOKEN_BYTES
from corgi.wire.together_messages import PublishTogether, PublishTogetherReply, StoredBatch, TimedBatch

_UNKNOWN = Offset(-1)


class _Part(NamedTuple):
    """A batch of the request. ``timer`` is the key of its timer, or empty if it is not delayed."""

    wanted: TimedBatch
    route: PartitionRoute
    batch: bytes
    timer: bytes

    def due_ms(self, date_ms: int) -> int:
        """Return the due time for a request that was accepted at this date, or -1."""
        if self.wanted.due_ms < 0 <= self.wanted.delay_ms:
            return date_ms + self.wanted.delay_ms
        return self.wanted.due_ms


class PublishingTogether(Service):
    """Serves PublishTogether."""

    def __init__(
        self, host: ServiceHost, router: PartitionRouter, queries: Queries, notices: EndNotices, names: TimerNames
    ) -> None:
        self._names = names
        self._host = host
        self._router = router
        self._queries = queries
        self._notices = notices

    @handles(
        PublishTogether,
        permission=rules.may_publish_together,
        messaging=True,
    )
    def publish(
        self, client: ClientSession, message: PublishTogether, payload: memoryview
    ) -> Awaitable[PublishTogetherReply]:
        """Raises CorgiError if the request is refused before anything is proposed."""
        parts = self._parts(client, message, payload)
        group = parts[0].route.group
        if any(part.route.group != group for part in parts):
            raise CorgiError("invalid-argument", "the partitions are not in one Paxos group")
        check_repeatable(self._host, group, message.repeat_until_ms)
        date_ms = required(self._host.timekeeper.date_ms())
        # The entry keeps the date, from which a repeated request computes the due times of the first.
        entry = DedupEntry(_digest(b"together/" + message.token, ID_BYTES), message.token, 0, date_ms)
        replica = self._host.groups[group]
        is_repeated = replica.is_serving and replica.machine.dedup_ids.find(entry.id) is not None
        for part in parts:
            batch = memoryview(part.batch)
            check_writable(part.route.due_at(part.due_ms(date_ms)), batch, later=bool(part.timer))
            if not is_repeated:
                check_capacity(part.route, batch)
        return self._store(group, parts, entry, timeout_s(message.timeout_ms))

    def _parts(self, client: ClientSession, message: PublishTogether, payload: memoryview) -> list[_Part]:
        parts: list[_Part] = []
        position = 0
        for wanted in message.batches:
            batch = payload[position : position + wanted.length]
            position += wanted.length
            check_plain_batch(batch)
            route, timer = self._router.to_publish(wanted.topic, wanted.partition), b""
            if wanted.timer_name:
                timer = self._names.new_key(route.group, wanted.topic, wanted.partition, wanted.timer_name, batch)
                batch = self._names.signed(client, route.group, wanted.topic, batch)
            elif wanted.is_delayed:
                timer = _digest(b"%d/%b" % (len(parts), message.token), TOKEN_BYTES)
            parts.append(_Part(wanted, route, bytes(batch), timer))
        return parts

    async def _store(
        self, group: GroupId, parts: list[_Part], entry: DedupEntry, wait_s: float
    ) -> PublishTogetherReply:
        replaced = await self._replaced(group, parts, wait_s)
        endings: list[Append] = []
        kept = [part for part in parts if part.wanted.timer_name and not part.wanted.replace]
        if any(self._names.candidate(group, part.timer) for part in kept) and (  # the state would not refuse it
            earlier := await self._earlier_result(group, parts, entry, wait_s)
        ):
            return earlier
        if noticed := [(topic, holder) for topic, holder in replaced if self._notices.are_wanted(topic)]:
            # A request that will be refused must write no notice, least of all for the timer of its earlier attempt.
            if (earlier := await self._earlier_result(group, parts, entry, wait_s)) is not None:
                return earlier
            for topic, holder in noticed:
                endings += await self._notices.write_for_timers(
                    group, topic, [holder.key], Notice(CANCELLED), before=holder.offset + 1
                )
        ended = {holder.key: holder.offset for _, holder in replaced}
        now_ms = self._host.wall_ms()
        ends = [(DELAY, int(group), encode_ended(ended, now_ms, cancelled=True))] if ended else []
        appends = [_append(group, part, entry.due_ms, now_ms) for part in parts]
        guards = [guard_timers_at(list(ended.items()))] if ended else []
        outcome = await self._notices.submit_with(
            endings, group, [*ends, *appends], guards, [data_record(entry)], timeout_s=wait_s, fence=Unfenced.REQUEST
        )
        if outcome.error in (DUPLICATE, UNSETTLED):
            if (earlier := await self._earlier_result(group, parts, entry, wait_s)) is not None:
                return earlier
            raise CorgiError("unsettled", "a timer has just ended or started")
        if outcome.error:
            raise error_from_number(outcome.error, outcome.detail)
        offsets = [result.base_offset for result in outcome.appends[len(ends) :]]
        return _reply(parts, offsets, entry.due_ms, outcome.timestamp_ms)

    async def _replaced(self, group: GroupId, parts: list[_Part], wait_s: float) -> list[tuple[TopicId, NameHolder]]:
        """Return the pending timers that the request replaces, with their topics."""
        replaced: list[tuple[TopicId, NameHolder]] = []
        for part in [part for part in parts if part.wanted.replace]:
            replaced += [(part.wanted.topic, holder) for holder in await self._holders(group, part, wait_s)]
        return replaced

    async def _earlier_result(
        self, group: GroupId, parts: list[_Part], entry: DedupEntry, wait_s: float
    ) -> PublishTogetherReply | None:
        """Return the result of an earlier attempt, if any. Raises "duplicate" if a pending timer refuses the request.

        The names are checked first. If one is held by this request's own timer, its entry is then found too.
        """
        named = [part for part in parts if part.wanted.timer_name and not part.wanted.replace]
        taken = [part.wanted.timer_name for part in named if await self._holders(group, part, wait_s)]
        first = await self._queries.query_one(PUBLISHED, group, entry.id, wait_s)
        if first is not None:
            return _reply(parts, [_UNKNOWN] * len(parts), first.due_ms, first.timestamp_ms)
        if taken:
            name = taken[0].decode(errors="replace")
            raise CorgiError("duplicate", f"the timer {name!r} is pending, so nothing of the transaction was stored")
        return None

    async def _holders(self, group: GroupId, part: _Part, wait_s: float) -> tuple[NameHolder, ...]:
        status = await self._queries.query_one(TIMER, group, part.timer, wait_s)
        holders = () if status is None else status.holders or ()
        earlier = await self._names.earlier(group, part.timer, wait_s)
        return holders if earlier is None else (*holders, earlier)


def _append(group: GroupId, part: _Part, date_ms: int, now_ms: int) -> tuple[TopicId, int, Buffer]:
    topic, partition = part.wanted.topic, part.wanted.partition
    if not part.timer:
        return topic, partition, part.batch
    return DELAY, int(group), encode_timer(part.timer, part.due_ms(date_ms), topic, partition, part.batch, now_ms)


def _reply(parts: list[_Part], offsets: list[Offset], date_ms: int, timestamp_ms: int) -> PublishTogetherReply:
    stored = [
        StoredBatch(_UNKNOWN, public_id(part.timer), part.due_ms(date_ms)) if part.timer else StoredBatch(offset)
        for part, offset in zip(parts, offsets, strict=True)
    ]
    return PublishTogetherReply(OK, "", tuple(stored), timestamp_ms)


def _digest(text: bytes, size: int) -> bytes:
    return blake2b(text, digest_size=size).digest()
