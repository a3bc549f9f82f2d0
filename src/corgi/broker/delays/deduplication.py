"""The service that publishes messages with a deduplication ID, a timer name or a unique name, and frees IDs."""

from collections.abc import Awaitable, Iterator, Sequence
from functools import partial
from hashlib import blake2b
from typing import override

from corgi.base import levels
from corgi.base.auth.access import Operation
from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import BY_CODE, OK, UNSETTLED, CorgiError, error_from_number
from corgi.base.ids import DELAY, GroupId, TopicId
from corgi.base.jobs.job_results import TOKEN
from corgi.base.jobs.origin_headers import DEDUP_ID, UNIQUE
from corgi.base.ports import ClientSession
from corgi.base.records import RecordFields, encode_batch, read_batch
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.access.submitters import digest_of_token, may_learn_token, recorded_submitter, submitter_of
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
from corgi.core.state.delays.dedup import (
    ID_BYTES,
    TOKEN_BYTES,
    DedupEntry,
    Freed,
    KeyedEntry,
    Published,
    RetryEntry,
    UniqueEntry,
    portable_key,
)
from corgi.core.state.delays.timer_keys import is_topic_key, name_holders, public_id
from corgi.core.state.delays.timers import encode_timer, timer_record
from corgi.core.state.metadata.topics import Topic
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
_FIFO_SUFFIX, _SQS_GROUP = ".fifo", "sqs"  # SQS defines the scope of the IDs in such a queue
_NOBODY = bytes(TOKEN_BYTES)  # a submitter that matches no user

Claim = tuple[bytes, tuple[bytes, ...]]  # the token and the keys of an entry
First = tuple[Published, bytes]  # the publish that refuses an entry, and its submitter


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
        messages = plain_messages(payload) if message.unique or message.dedup_id else ()
        dedup_entry = self._entry(client, route, message, messages)
        now_ms, due_ms = self._host.wall_ms(), dedup_entry.due_ms
        check_writable(route.due_at(due_ms), payload, later=due_ms >= 0)
        named, candidate = b"", None
        if message.timer_name:
            named = self._names.new_key(route.group, message.topic, message.partition, message.timer_name, payload)
            candidate = self._names.candidate(route.group, named)
            payload = self._names.signed(client, route.group, message.topic, payload)
        if due_ms < 0:
            body = encode_data([(message.topic, message.partition, payload)], records=[data_record(dedup_entry)])
        else:
            timer = encode_timer(named or message.token, due_ms, message.topic, message.partition, payload, now_ms)
            body = encode_data([(DELAY, int(route.group), timer)], records=[data_record(dedup_entry)])
        if candidate is not None:
            reply = self._beside_earlier(client, route, message, dedup_entry, named, bytes(payload), body)
            self._host.driver.spawn(answer(client, correlation, reply, PublishOnceReply))
            return
        if route.check_size is not None and not _is_duplicate(self._host.groups[route.group], dedup_entry, named):
            check_capacity(route, payload)

        def applied(outcome: Outcome) -> None:  # a hot path, so only a refusal starts a coroutine
            if outcome.error:
                reply = self._after_refusal(client, route.group, message, dedup_entry, named, outcome)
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
        entries, append = self._merged(client, route, message, payload)
        if not has_capacity(route):
            return self._known_results(client, route.group, message, entries)
        body = encode_data([append], (), [*map(data_record, entries)])
        return self._store_each(client, route.group, message, entries, body)

    def _merged(
        self, client: ClientSession, route: PartitionRoute, message: PublishEach, payload: memoryview
    ) -> tuple[list[DedupEntry], tuple[TopicId, int, Buffer]]:
        """Check the items, and return their entries and one batch with their messages or timers. Raises CorgiError."""
        entries: list[DedupEntry] = []
        records: list[RecordFields] = []
        now_ms, is_delayed = self._host.wall_ms(), message.items[0].is_delayed
        batches = split_items(payload, [item.length for item in message.items])
        for item, batch in zip(message.items, batches, strict=True):
            messages = read_batch(batch, checked=True) if item.unique or item.dedup_id or not is_delayed else ()
            entries.append(entry := self._entry(client, route, item, messages))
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
        self, client: ClientSession, group: GroupId, message: PublishEach, entries: Sequence[DedupEntry], body: bytes
    ) -> PublishEachReply:
        wait_s = timeout_s(message.timeout_ms)
        outcome = await submit(self._host, group, CommandKind.DATA, body, timeout_s=wait_s, fence=Unfenced.REQUEST)
        if outcome.error in _OF_SOME_ITEMS:
            return await self._known_results(client, group, message, entries)
        if outcome.error:
            raise error_from_number(outcome.error, outcome.detail)
        first, time_ms = outcome.appends[0].base_offset, outcome.timestamp_ms
        results = [_stored(entry, b"", offset, time_ms) for offset, entry in enumerate(entries, first)]
        return PublishEachReply(OK, "", tuple(results))

    async def _known_results(
        self, client: ClientSession, group: GroupId, message: PublishEach, entries: Sequence[DedupEntry]
    ) -> PublishEachReply:
        """Answer a request that has stored nothing, with the results of earlier attempts and of earlier publishes."""
        found = await self._refusing(client, group, message, entries)
        firsts = zip(message.items, found, strict=True)
        return PublishEachReply(OK, "", tuple([first and self._reply(item, b"", first) for item, first in firsts]))

    async def _refusing(
        self, client: ClientSession, group: GroupId, message: PublishOnce | PublishEach, entries: Sequence[DedupEntry]
    ) -> Sequence[Published | None]:
        """Return the publish that refuses each entry, without the tokens that the client may not learn."""
        wait_s, level = timeout_s(message.timeout_ms), self._host.groups[group].level
        if level < levels.KEYED_IDS:  # Until level 12: older nodes answer only this query.
            asked = tuple([DedupEntry(one.id, one.token, one.window_ms, portable=one.portable) for one in entries])
            return await self._queries.query_one(REFUSING, group, asked, wait_s) or [None] * len(entries)
        topic = self._topic(message.topic)
        claims = tuple([(entry.token, entry.keys(level)) for entry in entries])
        found = await self._queries.query_one(FIRSTS, group, claims, wait_s) or [None] * len(entries)
        return [first and _disclosed(client, topic, entry, first) for entry, first in zip(entries, found, strict=True)]

    async def _unique_holder(
        self, client: ClientSession, group: GroupId, message: PublishOnce, entry: UniqueEntry
    ) -> Published | None:
        """Return the job that refuses a unique one, without its token if the client may not learn that."""
        keys, wait_s = (entry.id, entry.name), timeout_s(message.timeout_ms)
        if self._host.groups[group].level < levels.SUBMITTERS:  # Until level 12: older nodes answer only this query.
            return await self._queries.query_one(UNIQUE_JOB, group, keys, wait_s)
        first = await self._queries.query_one(UNIQUE_FIRST, group, keys, wait_s)
        return first and _disclosed(client, self._topic(message.topic), entry, first)

    def _entry(
        self, client: ClientSession, route: PartitionRoute, message: PublishOnce, messages: Sequence[DecodedRecord]
    ) -> DedupEntry:
        """Return the entry of a publish. Only a unique name or an ID needs the ``messages``. Raises CorgiError.

        An application's ID is also a header of its message. The ID of a letter's copy is not, and ignores the key.
        """
        due_ms, portable = due_time(self._host, message), _portable_key(message)
        fields = _table_id(message), message.token, message.window_ms, due_ms, portable
        if message.settled_for is not None:
            return RetryEntry(*fields, message.topic, message.partition, message.settled_for)
        if message.unique:
            name = self._unique_name(message, messages)
            return UniqueEntry(*fields, name, recorded_submitter(client, self._host.groups[route.group].level))
        # Until level 12: an ID applies to its whole partition. The state refuses this entry once that level is active.
        if not portable or self._host.groups[route.group].level < levels.KEYED_IDS:
            return DedupEntry(*fields)
        if len(messages) != 1 or (DEDUP_ID, message.dedup_id) not in messages[0].headers:
            return KeyedEntry(*fields, portable)
        topic = self._host.meta.topics.by_id.get(message.topic) or self._topic(message.topic)  # saves a call
        is_fifo = topic.name.endswith(_FIFO_SUFFIX) and _SQS_GROUP in topic.settings.cleanup_groups
        submitter = submitter_of(client) if topic.settings.results_group else b""
        return KeyedEntry(*fields, portable if is_fifo else _keyed_key(portable, messages[0].key), submitter)

    async def _beside_earlier(
        self,
        client: ClientSession,
        route: PartitionRoute,
        message: PublishOnce,
        entry: DedupEntry,
        named: bytes,
        batch: bytes,
        body: bytes,
    ) -> PublishOnceReply:
        """Start a named timer, unless one from before feature level 11 has its name and its message's key."""
        group, wait_s = route.group, timeout_s(message.timeout_ms)
        if (earlier := await self._names.earlier(group, named, wait_s)) is not None:
            own = await self._queries.query_one(PUBLISHED, group, entry.id, wait_s)
            if own is None or own.token != message.token:  # a refused unique job is remembered with another's token
                own = Published(b"", -1, -1, earlier.due_ms)
            return self._reply(message, earlier.key, own)
        if not _is_duplicate(self._host.groups[group], entry, named):
            check_capacity(route, memoryview(batch))
        outcome = await submit(self._host, group, CommandKind.DATA, body, timeout_s=wait_s, fence=Unfenced.REQUEST)
        if outcome.error:
            return await self._after_refusal(client, group, message, entry, named, outcome)
        return _stored(entry, named, -1, outcome.timestamp_ms)

    def _topic(self, topic: TopicId) -> Topic:
        """Raises CorgiError if the partition has opened here before this node has learned of its topic."""
        if (found := self._host.meta.topics.by_id.get(topic)) is None:
            raise CorgiError("partition-not-open", f"this node does not know a topic with the id {topic} yet")
        return found

    def _unique_name(self, message: PublishOnce, messages: Sequence[DecodedRecord]) -> bytes:
        if not self._topic(message.topic).settings.results_group:
            raise CorgiError("invalid-argument", "unique needs a topic that was created with results")
        headers = dict(messages[0].headers) if len(messages) == 1 else {}
        if headers.get(UNIQUE) and headers.get(TOKEN) == message.token.hex().encode():
            return name_key(message.topic, message.partition, messages[0])
        raise CorgiError("invalid-argument", "unique needs one uncompressed job, with its name and the request's token")

    async def _after_refusal(
        self,
        client: ClientSession,
        group: GroupId,
        message: PublishOnce,
        dedup_entry: DedupEntry,
        named: bytes,
        outcome: Outcome,
    ) -> PublishOnceReply:
        """Return the result of the first publish, or raise the error of the command."""
        wait_s = timeout_s(message.timeout_ms)
        first: Published | None = None
        if outcome.error == DUPLICATE and isinstance(dedup_entry, UniqueEntry):
            first = await self._unique_holder(client, group, message, dedup_entry)
        elif outcome.error == DUPLICATE and message.dedup_id:
            [first] = await self._refusing(client, group, message, [dedup_entry])
        elif outcome.error == DUPLICATE:
            first = await self._queries.query_one(PUBLISHED, group, dedup_entry.id, wait_s)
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
        wait_s = timeout_s(message.timeout_ms)
        # The command advances the elapsed time, against which windows end.
        await write(self._host, route.group, CommandKind.BARRIER, b"", timeout_s=wait_s)
        keys: tuple[bytes, ...] = _portable_key(message), _table_id(message)
        # Until level 12: no ID has a key, and older nodes expect the holder's token instead of its digest.
        if is_keyed := self._host.groups[route.group].level >= levels.KEYED_IDS:
            keys = _keyed_key(keys[0], message.key), *keys
        token = await self._queries.query_one(HOLDER, route.group, keys, wait_s)
        if token is None:
            needs_key = route.keyed or (route.queues is not None and not route.keyless)
            if is_keyed and needs_key and message.key is None and message.holder is None:
                text = "a deduplication ID applies to one key, which the request lacks; SDKs send it from 0.12.0 on"
                raise CorgiError("invalid-argument", text)
            return FreeDedupIdReply(OK)
        if message.holder is None:
            return FreeDedupIdReply(OK, "", digest_of_token(token) if is_keyed else token)
        if message.holder in (token, digest_of_token(token)):
            body = encode_data([], records=[data_record(Freed(keys, token))])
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


def _disclosed(client: ClientSession, topic: Topic, entry: DedupEntry, first: First) -> Published:
    published, submitter = first
    is_open = published.token == entry.token or may_learn_token(client, topic.name, submitter)
    return published if is_open else published._replace(token=bytes(TOKEN_BYTES))


def _first_with(group: PaxosGroup, token: bytes, keys: Sequence[bytes]) -> Published | None:
    """Return the publish that has an entry's token, or holds one of its keys."""
    machine = group.machine
    for key in keys:
        first = machine.dedup_ids.find(key)
        if first is not None and (first.token == token or machine.dedup_ids.holder(key, machine.elapsed_ms)):
            return first
    return None


def _is_duplicate(group: PaxosGroup, entry: DedupEntry, named: bytes) -> bool:
    """Return whether this node's replica has the publish's token, its deduplication ID or its timer's name."""
    machine = group.machine
    if _first_with(group, entry.token, entry.keys(machine.level)) is not None:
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


def _keyed_key(portable: bytes, key: bytes | None) -> bytes:
    """Narrow the portable key of an ID to one message key."""
    scoped = portable[-ID_BYTES:] + (b"-" if key is None else b"+" + key)
    return portable[:-ID_BYTES] + blake2b(scoped, digest_size=ID_BYTES, person=b"keyed").digest()


def _published(group: PaxosGroup, keys: bytes) -> Iterator[Published | None]:
    """``keys`` is an entry's id. Until level 12: older nodes append its portable key, whose entry is the later one."""
    ids = group.machine.dedup_ids
    yield ids.find(keys[ID_BYTES:]) or ids.find(keys[:ID_BYTES])


def _refusing(group: PaxosGroup, entries: tuple[DedupEntry, ...]) -> Iterator[tuple[Published | None, ...]]:
    """Until level 12: like ``_firsts``, without the submitters."""
    yield tuple([_first_with(group, entry.token, entry.keys(group.machine.level)) for entry in entries])


def _firsts(group: PaxosGroup, claims: tuple[Claim, ...]) -> Iterator[tuple[First | None, ...]]:
    """Yield one row, with the publish that refuses each entry: its own earlier attempt, or the holder of its ID."""
    found = [(_first_with(group, token, keys), keys[0]) for token, keys in claims]
    yield tuple([first and (first, group.machine.dedup_ids.submitter(key, first.token)) for first, key in found])


def _unique_job(group: PaxosGroup, keys: tuple[bytes, bytes]) -> Iterator[Published | None]:
    """Yield the job that the call has stored or was refused for, or else the latest job with the name."""
    call, name = keys
    first = group.machine.dedup_ids.find(call)
    latest = group.machine.dedup_ids.find_name(name)  # only this has the offset of a timer that has fired
    yield latest if first is None or (latest is not None and latest.token == first.token) else first


def _unique_first(group: PaxosGroup, keys: tuple[bytes, bytes]) -> Iterator[First | None]:
    """Like ``_unique_job``, with the submitter. Once the job has lost its name, that record may be gone."""
    ids, (_, name) = group.machine.dedup_ids, keys
    for job in filter(None, _unique_job(group, keys)):
        holder = ids.name_holder(name)
        has_name = holder is not None and holder.token == job.token
        yield job, ids.submitter(name, job.token) or (b"" if has_name else _NOBODY)


def _holder(group: PaxosGroup, keys: tuple[bytes, ...]) -> Iterator[bytes | None]:
    machine = group.machine
    holders = [machine.dedup_ids.holder(key, machine.elapsed_ms) for key in keys]
    yield next(filter(None, holders), None)


PUBLISHED = QueryKind(30, bytes, Published, _published)
REFUSING = QueryKind(66, tuple[DedupEntry, ...], tuple[Published | None, ...], _refusing)
FIRSTS = QueryKind(75, tuple[Claim, ...], tuple[First | None, ...], _firsts)
HOLDER = QueryKind(40, tuple[bytes, ...], bytes, _holder)
UNIQUE_JOB = QueryKind(61, tuple[bytes, bytes], Published, _unique_job)
UNIQUE_FIRST = QueryKind(76, tuple[bytes, bytes], tuple[Published, bytes], _unique_first)
