"""The service that answers ``LookUpKey``, and holds the requests that wait for a message of their key.

Each request is a task. One more task per partition compares new postings with the keys that are waited for, so a
message costs one dictionary lookup however many requests wait.
"""

from collections.abc import Callable
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import batched, count, product
from typing import NamedTuple, override

import msgspec

from corgi.base.auth.access import Operation
from corgi.base.errors import BY_NUMBER, OK, CorgiError, error_from_number
from corgi.base.ids import GroupId, Offset
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.indexer import RECORD_COST
from corgi.broker.key_index.key_search import KeySearch, LastBatch, check_complete
from corgi.broker.key_index.runs import UnreadableRun
from corgi.broker.key_index.scattered import Hosted, Table, tombstones_kept_since_ms
from corgi.broker.key_index.service import TICK_S, KeyIndexes
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.delivering import DeliveryService
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.tasks import WAIT, Steps, Task
from corgi.core.delivery.committed import readable_end
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.lookup_messages import TRANSACTION_WAIT_S, KeyPlace, KeyRecord, LookUpKey, LookUpKeyReply

LOOKUPS_PER_CLIENT = 20_000
LOOKUPS_MAX = 100_000
BARRIER_TIMEOUT_S = 5.0
PARTITIONS_STEP = 64
WATCH_STEP = 2_048  # offsets


class _Lookup:
    """One request.

    Attributes:
        table: Set if it searches more than its ``home`` partition. ``others`` then has the rest on this node.
        barriers: The number of barriers that it still waits for.
        first: The offset from which its home partition is searched.
        changed: Set when its key may have a new message.
        damaged: An index of the table in which the key was not found, and that has lost batches.
    """

    __slots__ = (
        "barriers", "changed", "client", "correlation", "damaged", "first", "home", "message", "names", "others",
        "table", "task", "timeout_at", "until",
    )  # fmt: skip

    def __init__(self, client: ClientSession, correlation: int, message: LookUpKey, home: Hosted, now: float) -> None:
        self.client = client
        self.correlation = correlation
        self.message = message
        self.home = home
        self.table: Table | None = None
        self.others: list[Hosted] = []
        self.barriers = 0
        self.first = message.after + 1
        self.damaged: KeyIndex | None = None
        self.until = now + message.wait_ms / 1000
        self.timeout_at = self.until + timeout_s(message.timeout_ms)
        self.changed = False
        self.names: list[int] = []  # of its key in the index, once it waits
        self.task: Task | None = None

    def wake(self) -> None:
        self.changed = True
        if self.task is not None:
            self.task.wake()


class _Read(NamedTuple):
    """A possible reply with its payload. Unless it ``is_news``, the request waits for a better one."""

    reply: LookUpKeyReply
    found: list[KeyRecord] | list[KeyPlace]
    is_news: bool


class _Deadline(NamedTuple):
    """An entry of the heap. ``serial`` breaks ties."""

    until: float
    serial: int
    lookup: _Lookup


class _Watch:
    """The waiting requests of one partition, by the hash of their key."""

    __slots__ = ("by_hash", "task")
    task: Task

    def __init__(self) -> None:
        self.by_hash: dict[int, dict[_Lookup, None]] = {}


class KeyLookups(Service):
    """Answers on any replica of the partition, after a barrier in each Paxos group that it reads.

    The requests of one iteration share the barriers.
    """

    def __init__(
        self, host: ServiceHost, router: PartitionRouter, indexes: KeyIndexes, delivering: DeliveryService
    ) -> None:
        self._host = host
        self._router = router
        self._indexes = indexes
        self._delivering = delivering
        self._by_client: dict[ClientSession, dict[_Lookup, None]] = {}
        self._count = 0
        self._unconfirmed: dict[GroupId, list[_Lookup]] = {}
        self._watches: dict[PartitionLog, _Watch] = {}
        self._deadlines: list[_Deadline] = []  # a heap; finished requests stay in it for a while
        self._serials = count()
        self._last_batch: LastBatch = {}
        indexes.when_ticked.append(self._tick)
        indexes.when_appended.append(self._appended)
        indexes.when_dropped.append(lambda index: self._appended(index.log))

    @handles(LookUpKey, permission=on_topic(Operation.READ), messaging=True)
    def look_up(self, client: ClientSession, correlation: int, message: LookUpKey) -> None:
        group, log = self._router.to_read(message.topic, message.partition)
        if not (log.settings.queues or log.settings.compacted):
            text = "reading by key needs a topic with cleanup=compact or queues=true"
            raise CorgiError("invalid-argument", text)
        if len(self._by_client.get(client, ())) >= LOOKUPS_PER_CLIENT or self._count >= LOOKUPS_MAX:
            text = f"at most {LOOKUPS_PER_CLIENT} reads by key may be pending per connection, {LOOKUPS_MAX} per node"
            raise CorgiError("overloaded", text)
        lookup = _Lookup(client, correlation, message, Hosted(group, log), self._host.clock.now())
        groups = {group: None}
        if message.everywhere and not log.settings.queues:
            lookup.table = Table(self._host, log, message.groups)
            groups.update(dict.fromkeys(lookup.table.groups))
        lookup.barriers = len(groups)
        self._by_client.setdefault(client, {})[lookup] = None
        self._count += 1
        if not self._unconfirmed:
            self._host.later(self._confirm)
        for number in groups:
            self._unconfirmed.setdefault(number, []).append(lookup)

    @override
    def client_closed(self, client: ClientSession) -> None:
        for lookup in list(self._by_client.get(client, ())):
            self._forget(lookup)

    @override
    def stopping(self) -> None:
        for lookup in [lookup for lookups in self._by_client.values() for lookup in lookups]:
            self._fail(lookup, CorgiError("not-leader", "the node is stopping"))

    @override
    def gauges(self) -> dict[str, float]:
        return {"key_lookups_pending": self._count}

    # One request

    def _confirm(self) -> None:
        unconfirmed, self._unconfirmed = self._unconfirmed, {}
        for group, lookups in unconfirmed.items():
            confirmed = partial(self._confirmed, lookups)
            self._host.barrier(group, confirmed, timeout_s=BARRIER_TIMEOUT_S)

    def _confirmed(self, lookups: list[_Lookup], outcome: Outcome) -> None:
        for lookup in lookups:
            lookup.barriers -= 1
            if outcome.error:
                self._fail(lookup, error_from_number(outcome.error, outcome.detail))
            elif not lookup.barriers and lookup in self._by_client.get(lookup.client, ()):
                steps, failed = partial(self._answer, lookup), partial(self._fail, lookup)
                lookup.task = Task(steps, self._delivering.schedule.wake, failed, urgent=True, client=lookup.client)

    def _answer(self, lookup: _Lookup, task: Task) -> Steps[None]:
        message = lookup.message
        if lookup.table is not None:
            lookup.others = lookup.table.others(lookup.home.log)
        if message.after_transactions and not (yield from self._await_transactions(lookup, task)):
            self._reply(lookup, LookUpKeyReply(OK, in_transaction=True), [])
            return
        if message.wait_ms:
            self._wait_for(lookup, (yield from self._index(lookup, lookup.home, 0, task)))
        while True:
            lookup.changed = False
            reply, found, is_news = yield from self._read(lookup, task)
            while not is_news and not lookup.changed and (left_s := lookup.until - self._host.clock.now()) > 0:
                if left_s <= TICK_S:
                    self._indexes.wake_soon(task)
                yield WAIT
            if is_news or not lookup.changed:
                self._reply(lookup, reply, found)
                return

    def _read(self, lookup: _Lookup, task: Task) -> Steps[_Read]:
        message, table = lookup.message, lookup.table
        if table is not None and (lookup.others or table.missing or message.groups):
            places = yield from self._places(lookup, table, lookup.others, task)
            if places or table.missing or message.groups:
                return (yield from self._read_places(lookup, table, places, task))
        log, first = lookup.home.log, lookup.first
        stable = readable_end(log, committed=True)
        # A history is continued from its last offset, so it must not pass an open transaction.
        end = stable if message.limit else log.end

        def read(search: KeySearch) -> Steps[tuple[list[KeyRecord], bool]]:
            steps = search.oldest(first, end, message.limit) if message.limit else search.newest(first, end)
            return (yield from steps), search.more

        records, more = yield from self._search(lookup, lookup.home, end, read, task)
        if not records and lookup.damaged is not None and message.after < 0:
            check_complete(lookup.damaged)
        lookup.first = max(first, stable)
        return _Read(LookUpKeyReply(OK, "", more), records, bool(records))

    def _read_places(self, lookup: _Lookup, table: Table, others: list[KeyPlace], task: Task) -> Steps[_Read]:
        """Add the place in the request's own partition to those in the ``others``."""
        places = (yield from self._places(lookup, table, [lookup.home], task)) + others
        if not places and lookup.damaged is not None:
            check_complete(lookup.damaged)
        offsets = {place.partition: place.last.offset for place in places}
        without = [hosted for hosted in (lookup.home, *lookup.others) if hosted.log.partition not in offsets]
        now_ms, groups = self._host.wall_ms(), self._host.groups
        times_ms = [tombstones_kept_since_ms(log, now_ms, groups[group]) for group, log in without]
        since_ms = max(times_ms, default=-1)
        reply = LookUpKeyReply(OK, has_places=True, missing=tuple(table.missing.items()), tombstones_since_ms=since_ms)
        seen = lookup.message.seen
        return _Read(reply, places, seen is None or offsets != dict(seen))

    def _places(self, lookup: _Lookup, table: Table, partitions: list[Hosted], task: Task) -> Steps[list[KeyPlace]]:
        """Return the key's last message in each of these partitions that has one."""
        key = lookup.message.key

        def place(end: Offset, search: KeySearch) -> Steps[KeyPlace | None]:
            last = yield from search.last(0, end)
            if last is not None:
                return KeyPlace(search.index.log.partition, last, table.is_left_behind(search.index, key))
            if search.index.has_unreadable():
                lookup.damaged = search.index
            return None

        candidates = []
        for some in batched(partitions, PARTITIONS_STEP, strict=False):  # all indexes start before one is waited for
            candidates += [(hosted, hosted.log.end) for hosted in some if not self._is_absent(hosted, key)]
            yield len(some) * RECORD_COST * 4
        places = []
        for hosted, end in candidates:
            if found := (yield from self._search(lookup, hosted, end, partial(place, end), task)):
                places.append(found)
        return places

    def _is_absent(self, hosted: Hosted, key: bytes) -> bool:
        """Return whether the index shows at once that a partition lacks the key. It is much cheaper than a search."""
        log, index = hosted.log, self._indexes.for_lookup(*hosted)
        if index is None or index.awaits(0, log.end):
            return False
        try:
            return not (index.find(index.hash_of(key), log.start, log.end, 1)[0] or index.has_unreadable())
        except UnreadableRun as error:
            self._indexes.failed(index, error)
            return False

    def _await_transactions(self, lookup: _Lookup, task: Task) -> Steps[bool]:
        """Wait for the open transactions that have a newer message of the key. Return False if that takes long.

        1. A worker commits its offset and its results in two phases.
        2. The marker reaches the input's Paxos group, and is delayed on its way to that of the results.
        3. The input's next owner starts at the new offset, and reads the key.

        The results are stored before the decision, so that reader finds them here, in an open transaction. Later
        transactions are not waited for.
        """

        def has_open(first: Offset, end: Offset, search: KeySearch) -> Steps[bool]:
            yield from search.last(first, end)
            return search.has_open

        until = self._host.clock.now() + TRANSACTION_WAIT_S
        for hosted, end in [(hosted, hosted.log.end) for hosted in (lookup.home, *lookup.others)]:
            while (stable := readable_end(hosted.log, committed=True)) < end:
                if not (yield from self._search(lookup, hosted, end, partial(has_open, stable, end), task)):
                    break
                if self._host.clock.now() >= until:
                    return False
                yield from self._sleep(lookup, hosted.log, task)
        return True

    def _search[T](
        self, lookup: _Lookup, hosted: Hosted, end: int, read: Callable[[KeySearch], Steps[T]], task: Task
    ) -> Steps[T]:
        """Return what ``read`` finds once the index reaches ``end``. It is repeated if the index is replaced."""
        while True:
            index = yield from self._index(lookup, hosted, end, task)
            search = KeySearch(index, hosted.group, self._delivering.values, self._last_batch, task, lookup.message.key)
            try:
                found = yield from read(search)
            except UnreadableRun as error:
                self._indexes.failed(index, error)
                continue
            if self._indexes.of(*hosted) is index:
                return found

    def _index(self, lookup: _Lookup, hosted: Hosted, end: int, task: Task) -> Steps[KeyIndex]:
        while (index := self._indexes.for_lookup(*hosted)) is None or index.awaits(0, min(end, hosted.log.end)):
            yield from self._sleep(lookup, hosted.log, task)
        return index

    def _sleep(self, lookup: _Lookup, log: PartitionLog, task: Task) -> Steps[None]:
        """Wait a moment for an index or a transaction."""
        if not log.open:
            raise CorgiError(BY_NUMBER[log.why_ended[0]].code, log.why_ended[1])
        if self._host.clock.now() > lookup.timeout_at:
            raise CorgiError("timeout", "the partition's key index is still being built")
        self._indexes.wake_soon(task)
        yield WAIT

    def _reply(self, lookup: _Lookup, reply: LookUpKeyReply, found: list[KeyRecord] | list[KeyPlace]) -> None:
        if self._forget(lookup) and not lookup.client.closed:
            lookup.client.reply(lookup.correlation, reply, [msgspec.msgpack.encode(found)])

    def _fail(self, lookup: _Lookup, error: Exception) -> None:
        if not isinstance(error, CorgiError):
            self._host.scopes.work_failed("key lookup", lookup.home.log, error)
            error = CorgiError("unsettled", "the lookup failed; see the node's log")
        if self._forget(lookup) and not lookup.client.closed:
            lookup.client.reply(lookup.correlation, LookUpKeyReply(error.kind.number, error.message))

    def _forget(self, lookup: _Lookup) -> bool:
        """Remove a request, and return whether it was still pending."""
        lookups = self._by_client.get(lookup.client, {})
        if lookup not in lookups:
            return False
        del lookups[lookup]
        self._count -= 1
        if not lookups:
            del self._by_client[lookup.client]
        if lookup.task is not None:
            lookup.task.cancel()
            lookup.task = None
        for name, (_, log) in product(lookup.names, (lookup.home, *lookup.others)):
            watch = self._watches[log]
            del watch.by_hash[name][lookup]
            if not watch.by_hash[name]:
                del watch.by_hash[name]
            if not watch.by_hash:
                self._watches.pop(log).task.cancel()
        return True

    # Waiting

    def _wait_for(self, lookup: _Lookup, index: KeyIndex) -> None:
        lookup.names = index.names_of_key(lookup.message.key)  # the same in every partition of a topic
        for group, log in (lookup.home, *lookup.others):
            watch = self._watches.get(log)
            if watch is None:
                watch = self._watches[log] = _Watch()
                steps = partial(self._follow, watch, group, log, readable_end(log, committed=True), log.end)
                failed = partial(self._abandon, watch, log)
                watch.task = Task(steps, self._delivering.schedule.wake, failed, urgent=True)
            for name in lookup.names:
                watch.by_hash.setdefault(name, {})[lookup] = None
        if len(self._deadlines) > 2 * self._count + WATCH_STEP:
            self._deadlines = [entry for entry in self._deadlines if entry.lookup.task is not None]
            heapify(self._deadlines)
        heappush(self._deadlines, _Deadline(lookup.until, next(self._serials), lookup))

    def _follow(
        self, watch: _Watch, group: GroupId, log: PartitionLog, stable: Offset, seen: Offset, task: Task
    ) -> Steps[None]:
        """Wake the requests whose keys appear from ``seen`` on, and again when the last stable offset passes them."""
        while log.open:
            index, end = self._indexes.of(group, log), readable_end(log, committed=True)
            if end < stable:  # a memory topic has lost messages
                break
            is_behind = stable < end
            position, end = (stable, end) if is_behind else (seen, log.end)
            stop = position if index is None else min(index.covered_to(position), end, Offset(position + WATCH_STEP))
            if index is None or stop <= position:
                if position < end and (index is None or index.awaits(position, end)):
                    self._indexes.wake_soon(task)
                yield WAIT
                continue
            hashes = index.between(position, stop)[1]
            seen = max(seen, stop)
            if is_behind:
                stable = stop
            for key_hash in sorted(watch.by_hash.keys() & hashes):
                for lookup in watch.by_hash[key_hash]:
                    lookup.wake()
            yield (len(hashes) + 1) * RECORD_COST
        raise CorgiError("not-leader", "the partition was moved or deleted")

    def _abandon(self, watch: _Watch, log: PartitionLog, error: Exception) -> None:
        """Fail the waiting requests with an error that makes their clients ask again."""
        if not isinstance(error, CorgiError | UnreadableRun):
            self._host.scopes.work_failed("key lookup", log, error)
        for lookup in [lookup for lookups in watch.by_hash.values() for lookup in lookups]:
            self._fail(lookup, CorgiError("unsettled", str(error)))

    def _appended(self, log: PartitionLog) -> None:
        if (watch := self._watches.get(log)) is not None:
            watch.task.wake()

    def _tick(self, now: float) -> None:
        """Wake the requests whose wait ends before the next tick. They time its end themselves."""
        self._last_batch.clear()
        while self._deadlines and self._deadlines[0].until <= now + TICK_S:
            if (task := heappop(self._deadlines).lookup.task) is not None:
                task.wake()
