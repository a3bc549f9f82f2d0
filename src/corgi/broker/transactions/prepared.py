"""Prepared messages, stored invisibly in `__transactions` of their partition's Paxos group until they are settled.

A commit is one command that appends the batch and updates the record, so readers never wait for a prepared message. If
the producer stays silent, each node sends checks to its own clients that watch the producer's name. After the last
round of checks, the message stays listed until it is settled. A settled record is kept for two minutes, so that a
commit or rollback can be retried.

Invariant: a prepared message is appended at most once, and only by a commit.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice

import msgspec

from corgi.auth.access import Kind, Operation
from corgi.base.batch import check_batch
from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import BY_CODE, BY_NUMBER, OK, TOPIC_FROZEN, UNSETTLED, CorgiError
from corgi.base.handover import FREEZE
from corgi.base.ids import TRANSACTIONS, GroupId, Offset, TopicId
from corgi.base.limits import REMEMBERED_MS
from corgi.base.ports import ClientSession, Message
from corgi.base.records import encode_batch
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import (
    on_topic,
)
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost, log_in
from corgi.broker.service.permissions import permits
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.validation import check_writable
from corgi.broker.transactions import rules
from corgi.broker.transactions.queries import RECORD, WAITING, PreparedMessage, Unfinished
from corgi.state.commands import guard_record_at
from corgi.state.outcomes import Outcome
from corgi.state.transaction_records import ABSENT, BODY_BYTES_MAX, PREPARED, StoredRecord, encode_record
from corgi.wire import transaction_messages as t

SCAN_S = 0.25  # how often checks are sent and settled records are deleted
QUERY_S = 1.0  # how often Paxos groups on other nodes are queried for the producers watched here
DELETED_PER_SCAN = 500
CHECKED_PER_SCAN = 1_000  # prepared messages of one group; the next scan continues with the rest
SUBMIT_TIMEOUT_S = 5.0
NAME_BYTES = 250 * 4 + 8_192  # the maximum size of a record without its batch
_UNKNOWN = BY_CODE["unknown-transaction"].number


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


COMMITTED, ROLLED_BACK = 1, 2
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(PreparedRecord).decode


class Prepared:
    """The prepared messages of all Paxos groups, as applied on this node or reported by their leaders."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, queries: Queries) -> None:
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
    def prepare(self, client: ClientSession, correlation: int, message: t.Prepare, payload: memoryview) -> None:
        """Store a prepared message. If this raises CorgiError, nothing was written."""
        if check_batch(payload).attributes & ~7:
            raise CorgiError("invalid-argument", "a prepared batch must not be transactional")
        if check_batch(payload).producer_id >= 0:
            raise CorgiError("invalid-argument", "a prepared batch must not have a producer ID")
        place = self._router.to_publish(message.topic, message.partition)
        check_writable(place, payload)
        if self._is_handed_over(place.group, message):
            raise CorgiError("topic-frozen")
        if len(payload) > BODY_BYTES_MAX - NAME_BYTES:
            raise CorgiError("record-too-large", f"a prepared batch has at most {BODY_BYTES_MAX - NAME_BYTES} bytes")
        now_ms = self._now_ms(self._host.groups[place.group])
        kept = PreparedRecord(
            message.producer, message.topic, message.partition, bytes(payload), message.check_ms, message.check_limit,
            now_ms,
        )  # fmt: skip
        key = PREPARED + message.id.encode()

        def applied(outcome: Outcome) -> None:
            if outcome.error == UNSETTLED:  # the ID exists: a retry, or a different message
                self._queries.ask_one(RECORD, place.group, key, timeout_s(message.timeout_ms), on_reply)
            elif not outcome.error and self._is_handed_over(place.group, message):  # the freeze has overtaken it
                answer(TOPIC_FROZEN)
            else:
                answer(outcome.error, outcome.detail)

        def on_reply(error: int, found: StoredRecord | None) -> None:
            if error or (found is not None and msgspec.structs.replace(_decode(found.body), since_ms=now_ms) == kept):
                answer(error)
            else:
                answer(_UNKNOWN, "another message was prepared under this id")

        def answer(error: int, text: str = "") -> None:
            _reply(client, correlation, t.PrepareReply(error, text or _meaning(error)))

        batch = encode_record(key, _encode(kept), self._host.wall_ms())
        body = encode_data([(TRANSACTIONS, int(place.group), batch)], [guard_record_at(key, ABSENT)])
        self._host.submit(
            place.group,
            CommandKind.DATA,
            body,
            applied,
            timeout_s=timeout_s(message.timeout_ms),
            fence=Unfenced.GUARDED,
        )

    def _is_handed_over(self, group: GroupId, message: t.Prepare) -> bool:
        """Return whether the topic is draining or frozen, so that a commit could be refused later (ADR 51)."""
        known = log_in(self._host.groups[group], message.topic, message.partition)
        found = known or self._router.topics.by_id.get(message.topic)
        return found is not None and FREEZE in found.config

    @handles(
        t.Settle, permission=on_topic(Operation.WRITE), messaging=True
    )  # the handler checks the stored producer name
    def settle(self, client: ClientSession, correlation: int, message: t.Settle) -> None:
        """Commit or roll back a prepared message. If this raises CorgiError, nothing was written."""
        place = self._router.to_write(message.topic, message.partition)
        deadline = self._host.clock.now() + timeout_s(message.timeout_ms)
        key = PREPARED + message.id.encode()

        def answer(error: int, text: str = "", offset: Offset = NO_OFFSET, time_ms: int = -1) -> None:
            _reply(client, correlation, t.SettleReply(error, text or _meaning(error), offset, time_ms))

        def left_s() -> float:
            return max(deadline - self._host.clock.now(), 0.001)

        def read(*, current: bool) -> None:
            self._queries.ask_one(RECORD, place.group, key, left_s(), partial(step, current), current=current)

        def step(current: bool, error: int, stored: StoredRecord | None) -> None:
            kept = None if stored is None else _decode(stored.body)
            if kept is None and not current:
                read(current=True)
            elif (
                error
                or stored is None
                or kept is None
                or (kept.topic, kept.partition) != (message.topic, message.partition)
            ):
                answer(error or _UNKNOWN)
            elif not permits(client, "Settle", Operation.WRITE, Kind.TRANSACTIONAL_ID, kept.producer):
                answer(BY_CODE["permission-denied"].number, "the user lacks the permission write on the producer name")
            elif kept.settled:
                same = kept.settled == (COMMITTED if message.commit else ROLLED_BACK)
                code = "transaction-aborted" if message.commit else "transaction-ended"
                answer(OK if same else BY_CODE[code].number)
            else:
                body = _settling(place.group, key, kept, stored.version, self._host.wall_ms(), commit=message.commit)
                self._host.submit(
                    place.group, CommandKind.DATA, body, applied, timeout_s=left_s(), fence=Unfenced.GUARDED
                )

        def applied(outcome: Outcome) -> None:
            if outcome.error == UNSETTLED:  # a concurrent request won, so read its outcome
                read(current=True)
            elif outcome.error or not message.commit:
                answer(outcome.error, outcome.detail)
            else:
                answer(OK, "", outcome.appends[0].base_offset, outcome.timestamp_ms)

        read(current=False)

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
                age_ms = max(now_ms - found.since_ms, self._age_ms(PREPARED + found.id.encode(), found.age_ms))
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
        waiting, settled = self._waiting[group.id], self._settled[group.id]
        for key in records.changed:
            if key[:1] != PREPARED:
                continue
            stored = records.by_key.get(key)
            kept = None if stored is None else _decode(stored.body)
            waiting.pop(key, None)
            settled.pop(key, None)
            if kept is not None and kept.settled:
                settled[key] = self._host.clock.now() + REMEMBERED_MS / 1000
            elif kept is not None:
                waiting[key] = kept
                self._seen_at.setdefault(key, self._host.clock.now())
            if key not in waiting:
                self._asked.pop(key, None)
                self._seen_at.pop(key, None)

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
            if self._watchers and not group.held:
                self._learn(group.id, now)
            elif group.id in self._remote:
                self._set_remote(group.id, [])
            if self._watchers:
                for key, kept, age_ms in self._due(group):
                    self._ask(key, kept, age_ms)
            if group.replica.leading:
                self._forget(group, now, self._host.wall_ms())

    def _now_ms(self, group: PaxosGroup) -> int:
        now_ms = self._host.wall_ms()
        return group.machine.log_time_after(now_ms) if group.held else now_ms

    def _learn(self, group: GroupId, now: float) -> None:
        """Query a Paxos group on other nodes for its pending messages, at most once per ``QUERY_S``."""
        if now < self._query_at.get(group, now):
            return

        def on_reply(found: QueryResults[PreparedMessage]) -> None:
            self._query_at[group] = self._host.clock.now() + QUERY_S
            if not found.errors:
                self._set_remote(group, list(found.all()))

        self._query_at[group] = now + SUBMIT_TIMEOUT_S
        self._queries.ask(None, WAITING, {group: list(self._watchers)}, SUBMIT_TIMEOUT_S, on_reply, current=False)

    def _set_remote(self, group: GroupId, messages: list[PreparedMessage]) -> None:
        waiting = {PREPARED + one.id.encode(): _as_record(one) for one in messages}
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
        waiting = self._waiting[group] if found.held else self._remote.get(group, {})
        records = found.machine.transaction_records.by_key if found.held else {}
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
            what = t.CheckBack(kept.producer, key[1:].decode(), kept.topic, kept.partition, age_ms, round_)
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


def _meaning(error: int) -> str:
    return BY_NUMBER[error].meaning if error else ""


def _reply(client: ClientSession, correlation: int, message: Message) -> None:
    if not client.closed:
        client.reply(correlation, message)
