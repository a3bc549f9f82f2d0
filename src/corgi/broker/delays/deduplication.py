"""The service that publishes messages with a deduplication ID, a timer name or a unique name, and frees IDs."""

from collections.abc import Awaitable, Iterator, Sequence
from functools import partial
from hashlib import blake2b
from typing import override

from corgi.base.auth.access import Operation
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import BY_CODE, OK, UNSETTLED, CorgiError, error_from_number
from corgi.base.ids import DELAY, GroupId, TopicId
from corgi.base.jobs.job_results import TOKEN
from corgi.base.jobs.origin_headers import UNIQUE
from corgi.base.ports import ClientSession
from corgi.base.records import RecordFields, encode_batch, read_batch
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.delays import rules
from corgi.broker.delays.requests import TIMER, check_repeatable, due_time
from corgi.broker.delays.timer_names import TimerNames
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.replies import answer
from corgi.broker.service.router import PartitionRoute, PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import (
    check_capacity,
    check_not_mirrored,
    check_plain_batch,
    check_writable,
    has_capacity,
    split_items,
)
from corgi.broker.service.waits import submit, write
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.dedup import ID_BYTES, DedupEntry, Freed, Published, RetryEntry, UniqueEntry, portable_key
from corgi.core.state.delays.timer_keys import is_topic_key, name_holders, public_id
from corgi.core.state.delays.timers import encode_timer, timer_record
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.unique_names import has_ended, name_key, plain_messages
from corgi.wire.dedup_messages import (
    FreeDedupId,
    FreeDedupIdReply,
    PublishEach,
    PublishEachReply,
    PublishOnce,
    PublishOnceReply,
)

DUPLICATE = BY_CODE["duplicate"].number
_OF_SOME_ITEMS = (DUPLICATE, UNSETTLED, BY_CODE["too-many-dedup-ids"].number)  # refusals that others might not get


class Deduplication(Service):
    """A refused command has no result, so the result of the first publish is read with a query."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, queries: Queries, names: TimerNames) -> None:
        self._names = names
        self._host = host
        self._router = router
        self._queries = queries

    @handles(
        PublishOnce,
        permission=rules.may_publish_once,
        messaging=True,
    )
    def publish(self, client: ClientSession, correlation: int, message: PublishOnce, payload: memoryview) -> None:
        route = self._router.to_publish(message.topic, message.partition)
        check_plain_batch(payload)
        check_repeatable(self._host, route.group, message.repeat_until_ms)
        dedup_entry = self._entry(message, plain_messages(payload) if message.unique else ())
        now_ms, due_ms = self._host.wall_ms(), dedup_entry.due_ms
        check_writable(route.due_at(due_ms), payload, later=due_ms >= 0)
        named, candidate = b"", None
        if message.timer_name:
            named = self._names.new_key(route.group, message.topic, message.partition, message.timer_name, payload)
            candidate = self._names.candidate(route.group, named)
        if due_ms < 0:
            body = encode_data([(message.topic, message.partition, payload)], records=[data_record(dedup_entry)])
        else:
            timer = encode_timer(named or message.token, due_ms, message.topic, message.partition, payload, now_ms)
            body = encode_data([(DELAY, int(route.group), timer)], records=[data_record(dedup_entry)])
        if candidate is not None:
            reply = self._beside_earlier(route, message, dedup_entry, named, bytes(payload), body)
            self._host.driver.spawn(answer(client, correlation, reply, PublishOnceReply))
            return
        if route.check_size is not None and not _is_duplicate(self._host.groups[route.group], dedup_entry, named):
            check_capacity(route, payload)

        def applied(outcome: Outcome) -> None:  # a hot path, so only a refusal starts a coroutine
            if outcome.error:
                reply = self._after_refusal(route.group, message, dedup_entry, named, outcome)
                self._host.driver.spawn(answer(client, correlation, reply, PublishOnceReply))
            elif not client.closed:
                client.reply(
                    correlation, _stored(dedup_entry, named, outcome.appends[0].base_offset, outcome.timestamp_ms)
                )

        wait_s = timeout_s(message.timeout_ms)
        self._host.submit(route.group, CommandKind.DATA, body, applied, timeout_s=wait_s, fence=Unfenced.REQUEST)

    @handles(PublishEach, permission=on_topic(Operation.WRITE), messaging=True)
    def publish_each(
        self, client: ClientSession, message: PublishEach, payload: memoryview
    ) -> Awaitable[PublishEachReply]:
        """Raises CorgiError if the request is refused before anything is proposed."""
        route = self._router.to_publish(message.topic, message.partition)
        check_repeatable(self._host, route.group, message.repeat_until_ms)
        entries, append = self._merged(route, message, payload)
        if not has_capacity(route):
            return self._known_results(route.group, message, entries)
        return self._store_each(route.group, message, entries, encode_data([append], (), [*map(data_record, entries)]))

    def _merged(
        self, route: PartitionRoute, message: PublishEach, payload: memoryview
    ) -> tuple[list[DedupEntry], tuple[TopicId, int, Buffer]]:
        """Check the items, and return their entries and one batch with their messages or timers. Raises CorgiError."""
        entries: list[DedupEntry] = []
        records: list[RecordFields] = []
        now_ms, is_delayed = self._host.wall_ms(), message.items[0].is_delayed
        batches = split_items(payload, [item.length for item in message.items])
        for item, batch in zip(message.items, batches, strict=True):
            messages = read_batch(batch, checked=True) if item.unique or not is_delayed else ()
            entries.append(entry := self._entry(item, messages))
            if not is_delayed:
                records += [(one.key, one.value, one.headers, one.timestamp) for one in messages]
            else:
                check_writable(route.due_at(entry.due_ms), batch, later=True)
                records.append(timer_record(item.token, entry.due_ms, item.topic, item.partition, batch, now_ms))
        merged = encode_batch(records)
        if is_delayed:
            return entries, (DELAY, int(route.group), merged)
        check_writable(route.due_at(-1), memoryview(merged))
        return entries, (message.topic, message.partition, merged)

    async def _store_each(
        self, group: GroupId, message: PublishEach, entries: Sequence[DedupEntry], body: bytes
    ) -> PublishEachReply:
        wait_s = timeout_s(message.timeout_ms)
        outcome = await submit(self._host, group, CommandKind.DATA, body, timeout_s=wait_s, fence=Unfenced.REQUEST)
        if outcome.error in _OF_SOME_ITEMS:
            return await self._known_results(group, message, entries)
        if outcome.error:
            raise error_from_number(outcome.error, outcome.detail)
        first, time_ms = outcome.appends[0].base_offset, outcome.timestamp_ms
        results = [_stored(entry, b"", offset, time_ms) for offset, entry in enumerate(entries, first)]
        return PublishEachReply(OK, "", tuple(results))

    async def _known_results(
        self, group: GroupId, message: PublishEach, entries: Sequence[DedupEntry]
    ) -> PublishEachReply:
        """Answer a request that has stored nothing, with the results of earlier attempts and of earlier publishes."""
        asked = tuple([DedupEntry(one.id, one.token, one.window_ms, portable=one.portable) for one in entries])
        found = await self._queries.query_one(REFUSING, group, asked, timeout_s(message.timeout_ms))
        firsts = zip(message.items, found or [None] * len(entries), strict=True)
        return PublishEachReply(OK, "", tuple([first and self._reply(item, b"", first) for item, first in firsts]))

    def _entry(self, message: PublishOnce, messages: Sequence[DecodedRecord]) -> DedupEntry:
        """Return the entry of a publish. Only a unique job needs its ``messages``. Raises CorgiError."""
        due_ms = due_time(self._host, message)
        fields = _table_id(message), message.token, message.window_ms, due_ms, _portable_key(message)
        if message.settled_for is not None:
            return RetryEntry(*fields, message.topic, message.partition, message.settled_for)
        return UniqueEntry(*fields, self._unique_name(message, messages)) if message.unique else DedupEntry(*fields)

    async def _beside_earlier(
        self, route: PartitionRoute, message: PublishOnce, entry: DedupEntry, named: bytes, batch: bytes, body: bytes
    ) -> PublishOnceReply:
        """Start a named timer, unless one from before feature level 11 has its name and its message's key."""
        group, wait_s = route.group, timeout_s(message.timeout_ms)
        if (earlier := await self._names.earlier(group, named, wait_s)) is not None:
            own = await self._queries.query_one(PUBLISHED, group, entry.id, wait_s)
            return self._reply(message, earlier.key, own or Published(b"", -1, -1, earlier.due_ms))
        if not _is_duplicate(self._host.groups[group], entry, named):
            check_capacity(route, memoryview(batch))
        outcome = await submit(self._host, group, CommandKind.DATA, body, timeout_s=wait_s, fence=Unfenced.REQUEST)
        if outcome.error:
            return await self._after_refusal(group, message, entry, named, outcome)
        return _stored(entry, named, -1, outcome.timestamp_ms)

    def _unique_name(self, message: PublishOnce, messages: Sequence[DecodedRecord]) -> bytes:
        if not self._host.meta.topics.by_id[message.topic].settings.results_group:
            raise CorgiError("invalid-argument", "unique needs a topic that was created with results")
        headers = dict(messages[0].headers) if len(messages) == 1 else {}
        if headers.get(UNIQUE) and headers.get(TOKEN) == message.token.hex().encode():
            return name_key(message.topic, message.partition, messages[0])
        raise CorgiError("invalid-argument", "unique needs one uncompressed job, with its name and the request's token")

    async def _after_refusal(
        self, group: GroupId, message: PublishOnce, dedup_entry: DedupEntry, named: bytes, outcome: Outcome
    ) -> PublishOnceReply:
        """Return the result of the first publish, or raise the error of the command."""
        wait_s = timeout_s(message.timeout_ms)
        first: Published | None = None
        if outcome.error == DUPLICATE and isinstance(dedup_entry, UniqueEntry):
            first = await self._queries.query_one(UNIQUE_JOB, group, (dedup_entry.id, dedup_entry.name), wait_s)
        elif outcome.error == DUPLICATE:
            keys = dedup_entry.id + dedup_entry.portable
            first = await self._queries.query_one(PUBLISHED, group, keys, wait_s)
        elif outcome.error == UNSETTLED and named and outcome.appends:
            named, first = await self._name_holder(group, named, wait_s)
        else:
            raise error_from_number(outcome.error, outcome.detail)
        if first is None:  # it has expired or fired meanwhile, and a retry will succeed
            raise CorgiError("unsettled")
        return self._reply(message, named, first)

    async def _name_holder(self, group: GroupId, key: bytes, wait_s: float) -> tuple[bytes, Published | None]:
        """Return the key and the result of the pending timer that has this key's name."""
        status = await self._queries.query_one(TIMER, group, key, wait_s)
        if status is None:
            return key, None
        if status.holders is None:
            return key, None if status.due_ms is None else Published(b"", -1, -1, status.due_ms)
        if is_topic_key(key) or not status.holders:  # the first: this node has yet to learn of feature level 7
            return key, None
        holder = status.holders[0]
        return holder.key, Published(b"", -1, -1, holder.due_ms)

    def _reply(self, message: PublishOnce, named: bytes, first: Published) -> PublishOnceReply:
        duplicate = first.token != message.token
        self._host.count("messages_deduplicated", duplicate)
        timer = b"" if first.due_ms < 0 else public_id(named) or first.token
        return PublishOnceReply(OK, "", duplicate, first.offset, first.timestamp_ms, timer, first.due_ms, first.token)

    @handles(
        FreeDedupId,
        permission=on_topic(Operation.WRITE),
        audit=rules.audit_free,
    )
    async def free(self, client: ClientSession, message: FreeDedupId) -> FreeDedupIdReply:
        route = self._router.to_write(message.topic, message.partition)
        check_not_mirrored(route)
        keys = _portable_key(message), _table_id(message)
        wait_s = timeout_s(message.timeout_ms)
        if message.holder is None:  # the command advances the elapsed time, against which windows end
            await write(self._host, route.group, CommandKind.BARRIER, b"", timeout_s=wait_s)
            holder = await self._queries.query_one(HOLDER, route.group, keys, wait_s)
            return FreeDedupIdReply(OK, "", holder)
        body = encode_data([], records=[data_record(Freed(keys, message.holder))])
        await write(self._host, route.group, CommandKind.DATA, body, timeout_s=wait_s, fence=Unfenced.GUARDED)
        return FreeDedupIdReply(OK)

    @override
    def gauges(self) -> dict[str, float]:
        return {"dedup_ids": sum([len(group.machine.dedup_ids) for group in self._host.groups if group.is_serving])}


def _stored(entry: DedupEntry, named: bytes, offset: int, time_ms: int) -> PublishOnceReply:
    """Return the result of a publish that has just been appended at this offset, as a message or as a timer."""
    if entry.due_ms < 0:
        return PublishOnceReply(OK, "", False, offset, time_ms, b"", -1, entry.token)
    return PublishOnceReply(OK, "", False, -1, time_ms, public_id(named) or entry.token, entry.due_ms, entry.token)


def _first_with(group: PaxosGroup, entry: DedupEntry) -> Published | None:
    """Return the publish that has the entry's token, or holds its ID."""
    machine = group.machine
    for key in entry.keys(machine.level):
        first = machine.dedup_ids.find(key)
        if first is not None and (first.token == entry.token or machine.dedup_ids.holder(key, machine.elapsed_ms)):
            return first
    return None


def _is_duplicate(group: PaxosGroup, entry: DedupEntry, named: bytes) -> bool:
    """Return whether this node's replica has the publish's token, its deduplication ID or its timer's name."""
    machine = group.machine
    if _first_with(group, entry) is not None:
        return True
    if isinstance(entry, UniqueEntry):
        ids = machine.dedup_ids
        return bool(ids.find(entry.id) or ids.refusing_job(entry, partial(has_ended, machine)))
    return bool(named and name_holders(machine.timers.by_id, named))


def _table_id(message: PublishOnce | FreeDedupId) -> bytes:
    """Without a deduplication ID the token is taken, which protects the call only against its own retries."""
    scope = b"%d/%d/%d/" % (message.topic, message.partition, bool(message.dedup_id))
    token = message.token if isinstance(message, PublishOnce) else b""
    return blake2b(scope + (message.dedup_id or token), digest_size=ID_BYTES).digest()


def _portable_key(message: PublishOnce | FreeDedupId) -> bytes:
    if not message.dedup_id:
        return b""
    return portable_key(message.topic, message.partition, blake2b(message.dedup_id, digest_size=ID_BYTES).digest())


def _published(group: PaxosGroup, keys: bytes) -> Iterator[Published | None]:
    """``keys`` is an entry's id, followed by its portable key if it has one. That entry is always the later one."""
    ids = group.machine.dedup_ids
    yield ids.find(keys[ID_BYTES:]) or ids.find(keys[:ID_BYTES])


def _refusing(group: PaxosGroup, entries: tuple[DedupEntry, ...]) -> Iterator[tuple[Published | None, ...]]:
    """Yield one row, with the publish that refuses each entry: its own earlier attempt, or the holder of its ID."""
    yield tuple([_first_with(group, entry) for entry in entries])


def _unique_job(group: PaxosGroup, keys: tuple[bytes, bytes]) -> Iterator[Published | None]:
    """Yield the job that the call has stored or was refused for, or else the latest job with the name."""
    call, name = keys
    first = group.machine.dedup_ids.find(call)
    latest = group.machine.dedup_ids.find_name(name)  # only this has the offset of a timer that has fired
    yield latest if first is None or (latest is not None and latest.token == first.token) else first


def _holder(group: PaxosGroup, keys: tuple[bytes, bytes]) -> Iterator[bytes | None]:
    machine = group.machine
    holders = [machine.dedup_ids.holder(key, machine.elapsed_ms) for key in keys]
    yield next(filter(None, holders), None)


PUBLISHED = QueryKind(30, bytes, Published, _published)
REFUSING = QueryKind(66, tuple[DedupEntry, ...], tuple[Published | None, ...], _refusing)
HOLDER = QueryKind(40, tuple[bytes, bytes], bytes, _holder)
UNIQUE_JOB = QueryKind(61, tuple[bytes, bytes], Published, _unique_job)
