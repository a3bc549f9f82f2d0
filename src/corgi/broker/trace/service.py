"""The service that answers trace requests and stores the trace notes of consumers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from corgi.auth.access import Operation
from corgi.base import levels
from corgi.base.command import CommandKind, encode_append
from corgi.base.errors import BY_NUMBER, OK, CorgiError
from corgi.base.ids import CHECKPOINTS, GroupId, Offset
from corgi.base.ports import ClientSession, Message
from corgi.broker.access.declarations import Feature, handles
from corgi.broker.access.permissions import (
    consumes,
    on_topic,
)
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost, log_in
from corgi.broker.service.permissions import check_readable
from corgi.broker.service.producer_names import ProducerNameLog
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.trace import rules
from corgi.broker.trace.assembly import Assembled, Assembly, InFlight, Producer
from corgi.broker.trace.index import FOLLOW_POSTINGS_MAX, INLINE_POSTINGS_MAX, HistoryIndexes, InMemory
from corgi.broker.trace.jobs import Job, Runner
from corgi.broker.trace.search import find_among, find_messages
from corgi.broker.trace.timers import find_timers
from corgi.delivery.ports import ReadValue
from corgi.state.cursors import CursorKey
from corgi.state.index import PartitionLog
from corgi.state.outcomes import Outcome
from corgi.state.trace_notes import TraceNote, encode_note
from corgi.wire import trace_messages as t
from corgi.wire.trace_bounds import FOUND_MAX

RUNNING_MAX = 16  # requests that one node works on at a time; each holds a few MiB
WAITING_MAX = 4_096

T = TypeVar("T")
# Passes the newest offsets of a key, at most so many, to the callback in ascending order.
SearchKey = Callable[[GroupId, PartitionLog, bytes, int, Callable[[list[Offset]], None]], None]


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
        search_key: SearchKey,
    ) -> None:
        self._host = host
        self._router = router
        self._barriers = barriers
        self._names = names
        self._read = read
        self._in_flight = in_flight
        self._search_key = search_key
        self.indexes = HistoryIndexes(in_memory)
        self._changed: dict[GroupId, PaxosGroup] = {}  # that have applied values since they were last indexed
        self._behind: set[GroupId] = set()  # whose history index continues in the next event loop iteration
        self._running = 0
        self._waiting: deque[Callable[[], None]] = deque()

    def applied(self, group: PaxosGroup) -> None:
        self._changed[group.id] = group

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

    def discard(self) -> None:
        self._behind.clear()
        self._running = 0
        for group in self._host.groups:
            self.indexes.drop(group.id)

    def leader_changed(self, group: PaxosGroup) -> None:
        if not group.held:
            self.indexes.drop(group.id)

    @handles(t.FindMessages, permission=on_topic(Operation.READ), reply_filter=rules.visible_timers)
    def find(self, client: ClientSession, correlation: int, request: t.FindMessages) -> None:
        def plan(group: PaxosGroup, log: PartitionLog, run: Callable[[Job[t.FindMessagesReply]], None]) -> None:
            limit = request.limit if request.header is None and request.until_ms < 0 else FOUND_MAX

            def searched(offsets: list[Offset]) -> None:
                run(find_among(group, log, request, offsets, exhaustive=len(offsets) < limit))

            if request.timers or request.timer is not None:
                run(find_timers(group, request))
            elif request.key is not None and request.before < 0 and log.settings.queues:
                self._search_key(group.id, log, request.key, limit, searched)
            else:
                run(find_messages(group, log, request))

        def done(result: t.FindMessagesReply | CorgiError) -> None:
            if isinstance(result, CorgiError):
                result = t.FindMessagesReply(result.kind.number, result.message)
            _reply(client, correlation, result)

        self._start(client, request, plan, done)

    @handles(t.TraceMessages, permission=on_topic(Operation.READ), reply_filter=rules.visible_traces)
    def trace(self, client: ClientSession, correlation: int, request: t.TraceMessages) -> None:
        def plan(group: PaxosGroup, log: PartitionLog, run: Callable[[Job[list[Assembled]]], None]) -> None:
            run(Assembly(self._host, self.indexes, self._in_flight, group, log).run(request.offsets))

        def done(result: list[Assembled] | CorgiError) -> None:
            if isinstance(result, CorgiError):
                _reply(client, correlation, t.TraceMessagesReply(result.kind.number, result.message))
            else:
                self._reply_with_names(client, correlation, result)

        self._start(client, request, plan, done)

    @handles(
        t.RecordTrace,
        permission=consumes,
        feature=Feature(levels.TRACE_NOTES, "recording failed attempts"),
        messaging=True,
    )
    def record(self, client: ClientSession, correlation: int, request: t.RecordTrace) -> None:
        group = self._router.to_write(request.topic, request.partition).group

        def applied(outcome: Outcome) -> None:
            _reply(client, correlation, t.RecordTraceReply(outcome.error, outcome.detail))

        key = CursorKey(request.group, request.topic, request.partition, request.slice)
        note = TraceNote(request.id, request.by, request.failures, request.commit)
        body = encode_append(CHECKPOINTS, int(group), encode_note(key, note, self._host.wall_ms()))
        self._host.submit(
            group, CommandKind.DATA, body, applied, timeout_s=timeout_s(request.timeout_ms), fence=Unfenced.REQUEST
        )

    def _start(
        self,
        client: ClientSession,
        request: t.FindMessages | t.TraceMessages,
        plan: Callable[[PaxosGroup, PartitionLog, Callable[[Job[T]], None]], None],
        done: Callable[[T | CorgiError], None],
    ) -> None:
        """Run the job that ``plan`` chooses, once this replica has applied all earlier writes."""
        check_readable(client, request.topic)
        number, log = self._router.to_read(request.topic, request.partition)
        group, patience_s = self._host.groups[number], timeout_s(request.timeout_ms)
        deadline = self._host.clock.now() + patience_s

        def check() -> None:
            if not log.open:
                raise CorgiError(BY_NUMBER[log.why_ended[0]].code, log.why_ended[1])
            if client.closed or self._host.clock.now() > deadline:
                raise CorgiError("timeout", "the trace took too long")

        def finished(result: T | CorgiError) -> None:
            self._running -= 1
            if self._waiting:
                self._host.later(self._start_waiting)
            done(result)

        def run(job: Job[T]) -> None:
            if len(self._waiting) >= WAITING_MAX:
                done(CorgiError("overloaded", f"{WAITING_MAX} trace requests are already waiting on this node"))
            else:
                self._waiting.append(Runner(self._host.steps, self._read, group, job, check, finished).start)
                self._start_waiting()

        def confirmed(errors: dict[GroupId, int]) -> None:
            if errors or not log.open:
                done(CorgiError(BY_NUMBER[errors.get(number) or log.why_ended[0]].code))
            else:
                plan(group, log, run)

        self._barriers.confirm(client, [number], patience_s, confirmed)

    def _start_waiting(self) -> None:
        while self._waiting and self._running < RUNNING_MAX:
            self._running += 1
            self._waiting.popleft()()

    def _reply_with_names(self, client: ClientSession, correlation: int, traces: list[Assembled]) -> None:
        """Look up the names of the producers, which Paxos group 0 keeps, and send the reply."""
        producers = {producer for _, producer in traces if producer is not None}
        names: dict[Producer | None, str] = {}

        def found(producer: Producer | None, name: str) -> None:
            names[producer] = name
            if len(names) > len(producers):
                named = [_published_by(trace, names[producer]) for trace, producer in traces]
                _reply(client, correlation, t.TraceMessagesReply(OK, "", tuple(named)))

        for producer in sorted(producers):
            self._names.find(*producer, partial(found, producer))
        found(None, "")


def _published_by(trace: t.TraceInfo, name: str) -> t.TraceInfo:
    return replace(trace, events=(replace(trace.events[0], by=name), *trace.events[1:])) if name else trace


def _reply(client: ClientSession, correlation: int, message: Message) -> None:
    if not client.closed:
        client.reply(correlation, message)
