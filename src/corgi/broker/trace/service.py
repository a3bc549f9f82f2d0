"""The service that answers trace requests and stores the trace notes of consumers.

Nothing is written for a trace on the usual path. The log already has each message, and a history of the checkpoints and
settlements that concern it. So a trace is assembled when someone asks: ``search`` finds the messages, ``index`` finds
their history records, and ``assembly`` turns those into events. The index is derived state in memory, which is rebuilt
from the log where it is missing.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple, override

from msgspec.structs import replace

from corgi.base.auth.access import Operation
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import consumes, on_topic
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost, log_in
from corgi.broker.service.limiter import Limiter
from corgi.broker.service.permissions import check_readable
from corgi.broker.service.producer_names import ProducerNameLog
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.waits import Deadline, write
from corgi.broker.trace import rules
from corgi.broker.trace.assembly import Assembly, HasTakers, InFlight
from corgi.broker.trace.finished import Continuing, find_finished
from corgi.broker.trace.index import FOLLOW_POSTINGS_MAX, INLINE_POSTINGS_MAX, HistoryIndexes, InMemory
from corgi.broker.trace.jobs import Job, check_open, run_job
from corgi.broker.trace.search import find_among, find_messages
from corgi.broker.trace.timers import find_timers
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.consumers.cursors import CursorKey
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.trace_notes import TraceNote, encode_note
from corgi.wire import trace_messages as t
from corgi.wire.trace_bounds import FOUND_MAX

RUNNING_MAX = 16  # requests that one node works on at a time; each holds a few MiB
WAITING_MAX = 4_096

# Returns the newest offsets of a key, at most so many, in ascending order.
SearchKey = Callable[[GroupId, PartitionLog, bytes, int], Awaitable[list[Offset]]]


class _Target(NamedTuple):
    """The partition of a request, and the request's client and time limit."""

    group: PaxosGroup
    log: PartitionLog
    client: ClientSession
    deadline: Deadline

    def check(self) -> None:
        check_open(self.log)
        if self.client.closed or self.deadline.passed:
            raise CorgiError("timeout", "the trace took too long")


class Traces(Service):
    """Answers on any replica of the partition, after a barrier. Only the leader knows which messages are in flight."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        barriers: Barriers,
        names: ProducerNameLog,
        read: ReadValue,
        in_memory: InMemory,
        in_flight: InFlight,
        has_takers: HasTakers,
        continuing: Continuing,
        search_key: SearchKey,
    ) -> None:
        self._host = host
        self._router = router
        self._barriers = barriers
        self._names = names
        self._read = read
        self._in_flight = in_flight
        self._has_takers = has_takers
        self._continuing = continuing
        self._search_key = search_key
        self.indexes = HistoryIndexes(in_memory, read)
        self._changed: dict[GroupId, PaxosGroup] = {}  # that have applied values since they were last indexed
        self._behind: set[GroupId] = set()  # whose history index continues in the next event loop iteration
        self._running = Limiter(host, RUNNING_MAX)

    @override
    def applied(self, group: PaxosGroup) -> None:
        self._changed[group.id] = group

    @override
    def advance(self, now: float) -> None:
        """Index the new history records. This runs with the patrols, so that no reply waits for it."""
        while self._changed:
            self._index(self._changed.popitem()[1], INLINE_POSTINGS_MAX)

    def _index(self, group: PaxosGroup, budget: int) -> None:
        history = log_in(group, CHECKPOINTS, int(group.id))
        if history is None:
            self.indexes.drop(group.id)
        elif self.indexes.appended(group.id, history, budget) and group.id not in self._behind:
            self._behind.add(group.id)
            self._host.later(lambda: self._catch_up(group))

    def _catch_up(self, group: PaxosGroup) -> None:
        budget = FOLLOW_POSTINGS_MAX // len(self._behind) + 1
        self._behind.remove(group.id)
        self._index(group, budget)

    @override
    def discard(self) -> None:
        self._behind.clear()
        for group in self._host.groups:
            self.indexes.drop(group.id)

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        if not group.is_serving:
            self.indexes.drop(group.id)

    @handles(t.FindMessages, permission=rules.may_find, reply_filter=rules.visible_timers)
    def find(self, client: ClientSession, request: t.FindMessages) -> Awaitable[t.FindMessagesReply]:
        return self._find(self._target(client, request), request)

    async def _find(self, target: _Target, request: t.FindMessages) -> t.FindMessagesReply:
        group = target.group
        log = target.log
        await self._catch_up_with_leader(target)
        if request.timers or request.timer is not None:
            job = find_timers(group, request)
        elif request.finished_by:
            running = self._continuing(request.topic, request.partition, request.finished_by)
            job = find_finished(group, log, request, running)
        elif request.key is not None and request.before < 0 and log.settings.queues:
            limit = request.limit if request.header is None and request.until_ms < 0 else FOUND_MAX
            offsets = await self._search_key(group.id, log, request.key, limit)
            job = find_among(group, log, request, offsets, exhaustive=len(offsets) < limit)
        else:
            job = find_messages(group, log, request)
        return await self._run(target, job)

    @handles(t.TraceMessages, permission=on_topic(Operation.READ), reply_filter=rules.visible_traces)
    def trace(self, client: ClientSession, request: t.TraceMessages) -> Awaitable[t.TraceMessagesReply]:
        return self._trace(self._target(client, request), request)

    async def _trace(self, target: _Target, request: t.TraceMessages) -> t.TraceMessagesReply:
        await self._catch_up_with_leader(target)
        assembly = Assembly(self._host, self.indexes, self._in_flight, target.group, target.log, self._has_takers)
        traces = await self._run(target, assembly.run(request.offsets, request.traceback_of))
        producers = sorted({one.producer for one in traces if one.producer is not None})
        lookups = {producer: self._host.driver.start(self._names.find(*producer)) for producer in producers}
        named = []
        for trace, producer, *_ in traces:
            name = "" if producer is None else await lookups[producer]
            named.append(_published_by(trace, name))
        return t.TraceMessagesReply(OK, "", tuple(named))

    @handles(
        t.RecordTrace,
        permission=consumes,
        messaging=True,
    )
    async def record(self, client: ClientSession, request: t.RecordTrace) -> t.RecordTraceReply:
        group = self._router.to_write(request.topic, request.partition).group
        key = CursorKey(request.group, request.topic, request.partition, request.slice)
        note = TraceNote(request.id, request.by, request.failures, request.commit)
        body = encode_append(CHECKPOINTS, int(group), encode_note(key, note, self._host.wall_ms()))
        patience_s = timeout_s(request.timeout_ms)
        await write(self._host, group, CommandKind.DATA, body, timeout_s=patience_s, fence=Unfenced.REQUEST)
        return t.RecordTraceReply(OK, "")

    def _target(self, client: ClientSession, request: t.FindMessages | t.TraceMessages) -> _Target:
        check_readable(client, request.topic)
        number, log = self._router.to_read(request.topic, request.partition)
        return _Target(self._host.groups[number], log, client, Deadline(self._host, timeout_s(request.timeout_ms)))

    async def _catch_up_with_leader(self, target: _Target) -> None:
        await self._barriers.current(target.client, target.group.id, target.deadline.remaining_s)
        check_open(target.log)

    async def _run[T](self, target: _Target, job: Job[T]) -> T:
        if len(self._running.waiting) >= WAITING_MAX:
            raise CorgiError("overloaded", f"{WAITING_MAX} trace requests are already waiting on this node")
        async with self._running:
            return await run_job(self._host.steps, self._read, target.group, job, target.check)


def _published_by(trace: t.TraceInfo, name: str) -> t.TraceInfo:
    return replace(trace, events=(replace(trace.events[0], by=name), *trace.events[1:])) if name else trace
