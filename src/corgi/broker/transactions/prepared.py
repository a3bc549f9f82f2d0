"""Prepared messages, stored invisibly in `__transactions` of their partition's Paxos group until they are settled.

A commit is one command that appends the batch and updates the record, so readers never wait for a prepared message. If
the producer stays silent, each node sends checks to its own clients that watch the producer's name. After the last
round of checks, the message stays listed until it is settled. A settled record is kept for two minutes, so that a
commit or rollback can be retried.

Invariant: a prepared message is appended at most once, and only by a commit.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator
from itertools import islice

import msgspec

from corgi.base.auth.access import Kind, Operation
from corgi.base.batches.batch import check_batch
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import TRANSACTIONS, GroupId, Offset, TopicId
from corgi.base.limits import MIB, REMEMBERED_MS
from corgi.base.ports import ClientSession
from corgi.base.records import encode_batch
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost, log_in
from corgi.broker.service.permissions import permits
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.validation import check_capacity, check_writable
from corgi.broker.service.waits import Deadline, write
from corgi.broker.transactions import rules
from corgi.broker.transactions.prepared_keys import prepared_id, prepared_keys
from corgi.broker.transactions.queries import RECORD, WAITING, PreparedMessage, Unfinished
from corgi.broker.transactions.records import unless_overtaken
from corgi.core.state.atomic.transaction_records import (
    ABSENT,
    BODY_BYTES_MAX,
    BYTES_MAX,
    PREPARED,
    RECORDS_MAX,
    StoredRecord,
    encode_record,
)
from corgi.core.state.commands import guard_record_at
from corgi.core.state.outcomes import Outcome
from corgi.wire import transaction_messages as t

SCAN_S = 0.25  # how often checks are sent and settled records are deleted
QUERY_S = 1.0  # how often Paxos groups on other nodes are queried for the producers watched here
DELETED_PER_SCAN = 500
CHECKED_PER_SCAN = 1_000  # prepared messages of one group; the next scan continues with the rest
SUBMIT_TIMEOUT_S = 5.0
NAME_BYTES = 250 * 4 + 8_192  # the maximum size of a record without its batch


class PreparedRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The body of a record. Once ``settled`` is COMMITTED or ROLLED_BACK, the batch is empty."""

    producer: str
    topic: TopicId
    partition: int
    batch: bytes
    check_ms: int
    check_limit: int
    since_ms: int
    settled: int = 0


class _Place(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The first fields of a record, which can be decoded without copying its batch."""

    producer: str
    topic: TopicId
    partition: int


COMMITTED = 1
ROLLED_BACK = 2
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(PreparedRecord).decode
_decode_place = msgspec.msgpack.Decoder(_Place).decode


class Prepared:
    """The prepared messages of all Paxos groups, as applied on this node or reported by their leaders.

    ``disk_full`` returns the Paxos groups without disk space.
    """

    def __init__(
        self, host: ServiceHost, router: PartitionRouter, queries: Queries, disk_full: Callable[[], Container[GroupId]]
    ) -> None:
        self._disk_full = disk_full
        self._queries = queries
        self._remote: dict[GroupId, dict[bytes, PreparedRecord]] = {}  # pending on other nodes, without the batches
        self._query_at: dict[GroupId, float] = {}
        self._host = host
        self._router = router
        self._waiting: dict[GroupId, dict[bytes, PreparedRecord]] = defaultdict(dict)
        self._settled: dict[GroupId, dict[bytes, float]] = defaultdict(dict)  # until when, on the monotonic clock
        self._watchers: dict[str, dict[ClientSession, None]] = {}
        self._seen_at: dict[bytes, float] = {}  # when this node first saw each pending message
        self._asked: dict[bytes, int] = {}  # rounds of checks sent
        self._rounds: dict[GroupId, Iterator[bytes]] = {}  # where each scan continues
        self._scan_at = host.clock.now()

    # -- requests -----------------------------------------------------------------------------------------------------

    @handles(t.Prepare, permission=rules.may_prepare, messaging=True)
    def prepare(self, client: ClientSession, message: t.Prepare, payload: memoryview) -> Awaitable[t.PrepareReply]:
        """Store a prepared message. If this raises CorgiError, nothing was written."""
        if check_batch(payload).attributes & ~7:
            raise CorgiError("invalid-argument", "a prepared batch must not be transactional")
        if check_batch(payload).producer_id >= 0:
            raise CorgiError("invalid-argument", "a prepared batch must not have a producer ID")
        place = self._router.to_publish(message.topic, message.partition)
        check_writable(place, payload)
        if self._is_handed_over(place.group, message):
            raise CorgiError("topic-frozen")
        if place.group in self._disk_full():  # a new message, although it is stored in `__transactions`
            raise CorgiError("disk-full")
        if len(payload) > BODY_BYTES_MAX - NAME_BYTES:
            raise CorgiError("record-too-large", f"a prepared batch has at most {BODY_BYTES_MAX - NAME_BYTES} bytes")
        if place.check_size is not None and not self._is_stored_here(place.group, message):
            check_capacity(place, payload)
        now_ms = self._now_ms(self._host.groups[place.group])
        kept = PreparedRecord(
            message.producer, message.topic, message.partition, bytes(payload), message.check_ms, message.check_limit,
            now_ms,
        )  # fmt: skip
        return self._store(place.group, message, kept)

    async def _store(self, group: GroupId, message: t.Prepare, record: PreparedRecord) -> t.PrepareReply:
        key, other_key = prepared_keys(message.id, message.topic, message.partition)
        batch = encode_record(key, _encode(record), self._host.wall_ms())
        patience_s = timeout_s(message.timeout_ms)
        other_version = ABSENT
        while True:
            guards = [guard_record_at(key, ABSENT), guard_record_at(other_key, other_version)]
            written = self._write(group, encode_data([(TRANSACTIONS, int(group), batch)], guards), patience_s)
            if await _is_prepared(written):
                break
            stored = await self._queries.query_one(RECORD, group, key, patience_s)
            if stored is None:
                stored = await self._queries.query_one(RECORD, group, other_key, patience_s)
                version = ABSENT if stored is None else stored.version
                if not _is_in_partition(stored, message) and version != other_version:
                    other_version = version  # a message of another partition, from before feature level 7
                    continue
            # The ID exists: a retry, or a different message.
            if stored is None or msgspec.structs.replace(_decode(stored.body), since_ms=record.since_ms) != record:
                raise CorgiError("unknown-transaction", "another message was prepared under this id")
            return t.PrepareReply(OK, "")
        if self._is_handed_over(group, message):
            # The freeze has overtaken it. Its producer will not settle it, and the promotion would wait for that.
            version = written.result().appends[0].base_offset
            rollback = _settling(group, key, record, version, self._host.wall_ms(), commit=False)
            await unless_overtaken(self._write(group, rollback, patience_s, frees_space=True))
            raise CorgiError("topic-frozen")
        return t.PrepareReply(OK, "")

    def _is_stored_here(self, group: GroupId, message: t.Prepare) -> bool:
        """Return whether this node serves the Paxos group, and has stored an earlier attempt of the request."""
        replica = self._host.groups[group]
        if not replica.is_serving:
            return False
        keys = prepared_keys(message.id, message.topic, message.partition)
        return any(key in replica.machine.transaction_records.by_key for key in keys)

    def _write(self, group: GroupId, body: bytes, remaining_s: float, *, frees_space: bool = False) -> Future[Outcome]:
        kind, fence = CommandKind.DATA, Unfenced.GUARDED
        return write(self._host, group, kind, body, timeout_s=remaining_s, frees_space=frees_space, fence=fence)

    def _is_handed_over(self, group: GroupId, message: t.Prepare) -> bool:
        """Return whether the topic is draining or frozen, so that a commit could be refused later (ADR 51)."""
        known = log_in(self._host.groups[group], message.topic, message.partition)
        found = known or self._router.topics.by_id.get(message.topic)
        return found is not None and found.settings.freeze != ""

    @handles(t.Settle, permission=on_topic(Operation.WRITE), messaging=True)  # and see ``_check_settling``
    def settle(self, client: ClientSession, message: t.Settle) -> Awaitable[t.SettleReply]:
        """Commit or roll back a prepared message. If this raises CorgiError, nothing was written."""
        place = self._router.to_write(message.topic, message.partition)
        return self._settle(client, message, place.group, Deadline(self._host, timeout_s(message.timeout_ms)))

    async def _settle(
        self, client: ClientSession, message: t.Settle, group: GroupId, deadline: Deadline
    ) -> t.SettleReply:
        key, _ = prepared_keys(message.id, message.topic, message.partition)
        stored = await self._read_unconfirmed(group, key, deadline)
        while True:
            if stored is None or not _is_in_partition(stored, message):
                key, stored = await self._read(group, message, deadline)
            record = _decode(stored.body)
            _check_settling(client, message, record)
            if record.settled:
                return t.SettleReply(OK, "", NO_OFFSET, -1)
            body = _settling(group, key, record, stored.version, self._host.wall_ms(), commit=message.commit)
            written = self._write(group, body, deadline.remaining_s, frees_space=not message.commit)
            if await unless_overtaken(written):
                break
            stored = None  # a concurrent request won, so read its outcome
        if not message.commit:
            return t.SettleReply(OK, "", NO_OFFSET, -1)
        outcome = written.result()
        return t.SettleReply(OK, "", outcome.appends[0].base_offset, outcome.timestamp_ms)

    async def _read(self, group: GroupId, message: t.Settle, deadline: Deadline) -> tuple[bytes, StoredRecord]:
        """Return the key and the current record of a message. Raises CorgiError "unknown-transaction"."""
        for key in prepared_keys(message.id, message.topic, message.partition):
            stored = await self._queries.query_one(RECORD, group, key, deadline.remaining_s)
            if stored is not None and _is_in_partition(stored, message):
                return key, stored
        raise CorgiError("unknown-transaction")

    async def _read_unconfirmed(self, group: GroupId, key: bytes, deadline: Deadline) -> StoredRecord | None:
        """Return a record without waiting for a barrier, or None if that is not possible."""
        results = await self._queries.query(None, RECORD, {group: key}, deadline.remaining_s, current=False)
        return next(iter(results.all()), None)

    @handles(t.Watch, permission=rules.may_watch, push_filters={t.CheckBack: rules.visible_check_back})
    def watch(self, client: ClientSession, correlation: int, message: t.Watch) -> None:
        self.client_closed(client)
        for name in message.producers:
            self._watchers.setdefault(name, {})[client] = None
        client.reply(correlation, t.WatchReply())

    def infos(self, unfinished: Iterable[Unfinished]) -> Iterable[t.TransactionInfo]:
        """Describe the prepared messages among ``unfinished``."""
        now_ms = self._host.wall_ms()
        for one in unfinished:
            found = one.prepared
            if found is not None:
                keys = prepared_keys(found.id, found.topic, found.partition)
                age_ms = max(now_ms - found.since_ms, *[self._age_ms(key, found.age_ms) for key in keys])
                where = ((found.topic, found.partition),)
                yield t.TransactionInfo(found.producer, "prepared", age_ms, 0, where, id=found.id)

    def waiting_since(self, group: GroupId) -> dict[tuple[TopicId, int], list[int]]:
        """Return the dates of a Paxos group's unsettled messages, by partition."""
        found: dict[tuple[TopicId, int], list[int]] = {}
        for kept in self._waiting[group].values():
            found.setdefault((kept.topic, kept.partition), []).append(kept.since_ms)
        return found

    def has_waiting(self, group: GroupId) -> bool:
        return bool(self._waiting[group])

    # -- events and time ----------------------------------------------------------------------------------------------

    def client_closed(self, client: ClientSession) -> None:
        for name in [name for name, clients in self._watchers.items() if client in clients]:
            del self._watchers[name][client]
            if not self._watchers[name]:
                del self._watchers[name]

    def applied(self, group: PaxosGroup) -> None:
        """Update the view from the records that changed in ``group``."""
        records = group.machine.transaction_records
        waiting = self._waiting[group.id]
        settled = self._settled[group.id]
        for key in records.changed:
            if key[:1] != PREPARED:
                continue
            stored = records.by_key.get(key)
            kept = None if stored is None else _decode(stored.body)
            waiting.pop(key, None)
            settled.pop(key, None)
            if kept is not None and (kept.settled or not self._router.exists(kept.topic)):
                settled[key] = self._host.clock.now() + REMEMBERED_MS / 1000
            elif kept is not None:
                waiting[key] = kept
                self._seen_at.setdefault(key, self._host.clock.now())
            if key not in waiting:
                self._asked.pop(key, None)
                self._seen_at.pop(key, None)

    def topics_deleted(self) -> None:
        """Treat the messages of deleted topics as rolled back, because nobody can settle them."""
        for group, waiting in self._waiting.items():
            for key in [key for key, kept in waiting.items() if not self._router.exists(kept.topic)]:
                del waiting[key]
                self._asked.pop(key, None)
                self._seen_at.pop(key, None)
                self._settled[group][key] = self._host.clock.now()

    def next_deadline(self) -> float | None:
        asks = self._watchers and (self._query_at or any(self._waiting.values()))
        return self._scan_at if asks or any(self._settled.values()) else None

    def advance(self, now: float) -> None:
        """Send the checks that are due, and delete old settled records."""
        if now < self._scan_at:
            return
        self._scan_at = now + SCAN_S
        if not (self._watchers or self._remote or any(self._settled.values())):
            return
        for group in self._host.groups:
            if not (self._watchers or self._settled[group.id] or group.id in self._remote):
                continue
            if self._watchers and not group.is_serving:
                self._learn_if_due(group.id, now)
            elif group.id in self._remote:
                self._set_remote(group.id, [])
            if self._watchers:
                for key, kept, age_ms in self._due(group):
                    self._ask(key, kept, age_ms)
            if group.replica.leading:
                self._forget(group, now, self._host.wall_ms())

    def _now_ms(self, group: PaxosGroup) -> int:
        now_ms = self._host.wall_ms()
        return group.machine.log_time_after(now_ms) if group.is_serving else now_ms

    def _learn_if_due(self, group: GroupId, now: float) -> None:
        """Query a Paxos group on other nodes for its pending messages, at most once per ``QUERY_S``."""
        if now >= self._query_at.get(group, now):
            self._query_at[group] = now + SUBMIT_TIMEOUT_S
            self._host.driver.spawn(self._learn(group))

    async def _learn(self, group: GroupId) -> None:
        asked = {group: list(self._watchers)}
        results = await self._queries.query(None, WAITING, asked, SUBMIT_TIMEOUT_S, current=False)
        self._query_at[group] = self._host.clock.now() + QUERY_S
        if not results.errors:
            self._set_remote(group, list(results.all()))

    def _set_remote(self, group: GroupId, messages: list[PreparedMessage]) -> None:
        waiting = {prepared_keys(one.id, one.topic, one.partition)[0]: _as_record(one) for one in messages}
        for key in self._remote.pop(group, ()):
            if key not in waiting and key not in self._waiting[group]:
                self._asked.pop(key, None)
                self._seen_at.pop(key, None)
        now = self._host.clock.now()
        for key, message in zip(waiting, messages, strict=True):
            self._seen_at.setdefault(key, now - message.age_ms / 1000)
        if waiting:
            self._remote[group] = waiting

    def _age_ms(self, key: bytes, logged_ms: int) -> int:
        """Return the age in the log, or for how long this node has known the message if that is longer."""
        now = self._host.clock.now()
        return max(logged_ms, int((now - self._seen_at.get(key, now)) * 1000))

    def _due(self, found: PaxosGroup) -> Iterator[tuple[bytes, PreparedRecord, int]]:
        """Yield the messages that are due for a check, with their ages, out of the next ``CHECKED_PER_SCAN``."""
        group = found.id
        waiting = self._waiting[group] if found.is_serving else self._remote.get(group, {})
        records = found.machine.transaction_records.by_key if found.is_serving else {}
        keys = self._rounds.get(group)
        if keys is None:
            keys = self._rounds[group] = iter(list(waiting))
        scanned = 0
        for key in islice(keys, CHECKED_PER_SCAN):
            scanned += 1
            kept = waiting.get(key)
            if kept is None or kept.producer not in self._watchers:
                continue
            stored = records.get(key)
            logged_ms = 0 if stored is None else self._host.elapsed_ms(group) - stored.log_time_ms
            age_ms = self._age_ms(key, logged_ms)
            if _round(kept, age_ms) > self._asked.get(key, 0):
                yield key, kept, age_ms
        if scanned < CHECKED_PER_SCAN:
            del self._rounds[group]

    def _ask(self, key: bytes, kept: PreparedRecord, age_ms: int) -> None:
        round_ = self._asked[key] = _round(kept, age_ms)
        clients = [client for client in self._watchers[kept.producer] if not client.closed]
        if clients:
            self._host.count("prepared_checks")
            client = clients[round_ % len(clients)]
            what = t.CheckBack(kept.producer, prepared_id(key), kept.topic, kept.partition, age_ms, round_)
            client.push(what, ())

    def _forget(self, group: PaxosGroup, now: float, now_ms: int) -> None:
        settled = self._settled[group.id]
        old = [key for key, until in islice(settled.items(), DELETED_PER_SCAN) if now >= until]
        if not old:
            return
        batch = encode_batch([(key, None, (), now_ms) for key in old])
        body = encode_data([(TRANSACTIONS, int(group.id), batch)])
        self._host.submit(
            group.id, CommandKind.DATA, body, lambda _: None, timeout_s=SUBMIT_TIMEOUT_S, frees_space=True
        )


NO_OFFSET = Offset(-1)


def _is_in_partition(stored: StoredRecord | None, message: t.Prepare | t.Settle) -> bool:
    if stored is None:
        return False
    record = _decode_place(stored.body)
    return (record.topic, record.partition) == (message.topic, message.partition)


def _check_settling(client: ClientSession, message: t.Settle, record: PreparedRecord) -> None:
    """Raise CorgiError unless the client may settle this record, or has settled it in the same way."""
    if not permits(client, "Settle", Operation.WRITE, Kind.TRANSACTIONAL_ID, record.producer):
        raise CorgiError("permission-denied", "the user lacks the permission write on the producer name")
    if message.commit and record.settled == ROLLED_BACK:
        raise CorgiError("transaction-aborted")
    if not message.commit and record.settled == COMMITTED:
        raise CorgiError("transaction-ended")


async def _is_prepared(written: Future[Outcome]) -> bool:
    """Like ``unless_overtaken``. It names the limits in a refusal, because an outcome has only an error's code."""
    try:
        return await unless_overtaken(written)
    except CorgiError as error:
        if error.code != "overloaded":
            raise
        raise CorgiError(
            "overloaded",
            "the Paxos group has too many pending writes or prepared messages: "
            f"it holds at most {BYTES_MAX // MIB} MiB of prepared messages, and {RECORDS_MAX:,} "
            f"including those that ended in the last {REMEMBERED_MS // 1000} s",
        ) from error


def _settling(group: GroupId, key: bytes, kept: PreparedRecord, version: int, now_ms: int, *, commit: bool) -> bytes:
    """Return the command that settles a prepared message if its record still has ``version``."""
    settled = msgspec.structs.replace(kept, batch=b"", settled=COMMITTED if commit else ROLLED_BACK)
    appends = [(TRANSACTIONS, int(group), encode_record(key, _encode(settled), now_ms))]
    if commit:
        appends.insert(0, (kept.topic, kept.partition, kept.batch))
    return encode_data(appends, [guard_record_at(key, version)])


def _as_record(one: PreparedMessage) -> PreparedRecord:
    return PreparedRecord(one.producer, one.topic, one.partition, b"", one.check_ms, one.check_limit, one.since_ms)


def _round(kept: PreparedRecord, age_ms: int) -> int:
    return min(age_ms // kept.check_ms, kept.check_limit)
