"""The service that answers ``LookUpKey``, and holds the requests that wait for a message of their key.

Each request is a task. One more task per partition compares new postings with the keys that are waited for, so a
message costs one dictionary lookup however many requests wait.
"""

from __future__ import annotations

from functools import partial
from heapq import heapify, heappop, heappush
from itertools import count
from typing import NamedTuple

import msgspec

from corgi.base.auth.access import Operation
from corgi.base.errors import BY_NUMBER, OK, CorgiError, error_from_number
from corgi.base.ids import GroupId, Offset
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.key_index.index import KeyIndex
from corgi.broker.key_index.indexer import RECORD_COST
from corgi.broker.key_index.key_search import KeySearch, LastBatch
from corgi.broker.key_index.runs import UnreadableRun
from corgi.broker.key_index.service import TICK_S, KeyIndexes
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.delivering import DeliveryService
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.tasks import WAIT, Steps, Task
from corgi.core.delivery.committed import readable_end
from corgi.core.state.index import PartitionLog
from corgi.core.state.outcomes import Outcome
from corgi.wire.lookup_messages import KeyRecord, LookUpKey, LookUpKeyReply

LOOKUPS_PER_CLIENT = 20_000
LOOKUPS_MAX = 100_000
BARRIER_TIMEOUT_S = 5.0
WATCH_STEP = 2_048  # offsets


class _Lookup:
    """One request. ``changed`` is set when its key may have a new message."""

    __slots__ = ("changed", "client", "correlation", "group", "log", "message", "names", "task", "timeout_at", "until")

    def __init__(
        self, client: ClientSession, correlation: int, message: LookUpKey, group: GroupId, log: PartitionLog, now: float
    ) -> None:
        self.client = client
        self.correlation = correlation
        self.message = message
        self.group = group
        self.log = log
        self.until = now + message.wait_ms / 1000
        self.timeout_at = self.until + timeout_s(message.timeout_ms)
        self.changed = False
        self.names: list[int] = []  # of its key in the index, once it waits
        self.task: Task | None = None

    def wake(self) -> None:
        self.changed = True
        if self.task is not None:
            self.task.wake()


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
    """Answers on any replica of the partition, after a barrier. The requests of one iteration share it."""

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
        lookup = _Lookup(client, correlation, message, group, log, self._host.clock.now())
        self._by_client.setdefault(client, {})[lookup] = None
        self._count += 1
        if not self._unconfirmed:
            self._host.later(self._confirm)
        self._unconfirmed.setdefault(group, []).append(lookup)

    def client_closed(self, client: ClientSession) -> None:
        for lookup in list(self._by_client.get(client, ())):
            self._forget(lookup)

    def stopping(self) -> None:
        for lookup in [lookup for lookups in self._by_client.values() for lookup in lookups]:
            self._fail(lookup, CorgiError("not-leader", "the node is stopping"))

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
            if outcome.error:
                self._fail(lookup, error_from_number(outcome.error, outcome.detail))
            elif lookup in self._by_client.get(lookup.client, ()):
                steps, failed = partial(self._answer, lookup), partial(self._fail, lookup)
                lookup.task = Task(steps, self._delivering.schedule.wake, failed, urgent=True, client=lookup.client)

    def _answer(self, lookup: _Lookup, task: Task) -> Steps[None]:
        message, log, first = lookup.message, lookup.log, lookup.message.after + 1
        while True:
            index = yield from self._index(lookup, task)
            if message.wait_ms and not lookup.names:
                self._wait_for(lookup, index)
            lookup.changed, stable = False, readable_end(log, committed=True)
            # A history is continued from its last offset, so it must not pass an open transaction.
            end = stable if message.limit else log.end
            while index.awaits(0, end) and self._indexes.of(lookup.group, log) is index:
                yield from self._sleep(lookup, task)
            search = KeySearch(index, lookup.group, self._delivering.values, self._last_batch, task, message.key)
            try:
                steps = search.oldest(first, end, message.limit) if message.limit else search.newest(first, end)
                records = yield from steps
            except UnreadableRun as error:
                self._indexes.failed(index, error)
                continue
            if self._indexes.of(lookup.group, log) is not index:
                continue
            first = max(first, stable)
            while not records and not lookup.changed and (left_s := lookup.until - self._host.clock.now()) > 0:
                if left_s <= TICK_S:
                    self._indexes.wake_soon(task)
                yield WAIT
            if records or not lookup.changed:
                self._reply(lookup, records, more=search.more)
                return

    def _index(self, lookup: _Lookup, task: Task) -> Steps[KeyIndex]:
        while (index := self._indexes.for_lookup(lookup.group, lookup.log)) is None:
            yield from self._sleep(lookup, task)
        return index

    def _sleep(self, lookup: _Lookup, task: Task) -> Steps[None]:
        """Wait a moment for the index."""
        if not lookup.log.open:
            raise CorgiError(BY_NUMBER[lookup.log.why_ended[0]].code, lookup.log.why_ended[1])
        if self._host.clock.now() > lookup.timeout_at:
            raise CorgiError("timeout", "the partition's key index is still being built")
        self._indexes.wake_soon(task)
        yield WAIT

    def _reply(self, lookup: _Lookup, records: list[KeyRecord], *, more: bool) -> None:
        if self._forget(lookup) and not lookup.client.closed:
            lookup.client.reply(lookup.correlation, LookUpKeyReply(OK, "", more), [msgspec.msgpack.encode(records)])

    def _fail(self, lookup: _Lookup, error: Exception) -> None:
        if not isinstance(error, CorgiError):
            self._host.scopes.work_failed("key lookup", lookup.log, error)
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
        for name in lookup.names:
            watch = self._watches[lookup.log]
            del watch.by_hash[name][lookup]
            if not watch.by_hash[name]:
                del watch.by_hash[name]
            if not watch.by_hash:
                self._watches.pop(lookup.log).task.cancel()
        return True

    # Waiting

    def _wait_for(self, lookup: _Lookup, index: KeyIndex) -> None:
        watch = self._watches.get(lookup.log)
        if watch is None:
            watch = self._watches[lookup.log] = _Watch()
            stable = readable_end(lookup.log, committed=True)
            steps = partial(self._follow, watch, lookup.group, lookup.log, stable, lookup.log.end)
            watch.task = Task(
                steps, self._delivering.schedule.wake, partial(self._abandon, watch, lookup.log), urgent=True
            )
        lookup.names = index.names_of_key(lookup.message.key)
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
