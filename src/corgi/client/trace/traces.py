"""``mq.trace``: finds messages, and has the leaders of their partitions assemble the traces."""

from datetime import UTC, datetime
from functools import partial
from typing import cast

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs.job_results import FIRST_OFFSET, TOKEN, offset_in, token_of
from corgi.client.arguments import OFFSET_MAX, Duration, between, topic_name
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import JobAddress, is_submitted, parse_id
from corgi.client.messages import Message, size_of
from corgi.client.pages import Load, Page, PageBudget
from corgi.client.publish.timers import timer_id, timer_parts
from corgi.client.results.job import known_address
from corgi.client.results.watch import ask_about
from corgi.client.trace.finder import Finder, Hit, ask_leader, bounded, check_partition, parse_cursor, requests_for
from corgi.client.trace.model import Kind, MessageTrace, TraceEvent, TracePlace
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell
from corgi.wire.trace_bounds import FOUND_MAX, TRACED_MAX
from corgi.wire.trace_messages import FindMessages, FindMessagesReply, TraceInfo, TraceMessages, TraceMessagesReply

_EVENT_BYTES = 64  # that an event counts for in a page, besides its text
_EVER = datetime.fromtimestamp(0, UTC)


class Traces:
    """Searches for messages and their traces."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    async def find(
        self,
        topic: str,
        *,
        at: tuple[int, int] | None = None,
        key: str | bytes | None = None,
        header: tuple[str, str | bytes] | None = None,
        timer: str | None = None,
        since: Duration | datetime = "1h",
        until: Duration | datetime | None = None,
        limit: int = 20,
        include_deleted: bool = False,
        include_timers: bool = False,
    ) -> list[MessageTrace]:
        """See ``Corgi.trace``."""
        between(limit, "limit", 1, FOUND_MAX)
        if at is not None and timer is not None:
            raise CorgiError("invalid-argument", "pass either at or timer, not both")
        if is_submitted(topic):
            if (at, key, header, timer) != (None, None, None, None):
                raise CorgiError("invalid-argument", "a job's ID cannot be combined with at, key, header or timer")
            return await self._job(await known_address(self._shell, parse_id(topic)))
        route = await route_of(self._shell, topic_name(topic))
        if timer is not None and is_submitted(timer):
            return [trace for trace in await self.find(timer) if trace.message.topic == route.name]
        if at is not None:
            return [await self._at(route, *at, include_deleted=include_deleted)]
        if timer is not None:
            return await self._timer(route, timer, limit)
        requests = self._requests(route, key, header, since, until)
        traces = await self._traces_of(route, sorted(await self._newest(route, requests, limit)))
        if include_timers:
            found = await bounded(self._timers(route, replace(one, limit=limit, timers=True)) for one in requests)
            timers = [trace for some in found for trace in some]
            traces += sorted(timers, key=lambda trace: trace.events[0].timestamp)[-limit:]
        return traces

    async def timers(self, topic: str, *, header: tuple[str, bytes], since: datetime) -> list[MessageTrace]:
        """Return the traces of each partition's newest pending and cancelled timers that match."""
        route = await route_of(self._shell, topic_name(topic))
        requests = self._requests(route, None, header, since, None)
        found = await bounded(self._timers(route, replace(one, limit=FOUND_MAX, timers=True)) for one in requests)
        return [trace for traces in found for trace in traces]

    async def page(
        self,
        topic: str,
        *,
        key: str | bytes | None,
        header: tuple[str, str | bytes] | None,
        since: Duration | datetime,
        until: Duration | datetime | None,
        after: str | None,
        limit: int,
    ) -> Page[MessageTrace]:
        """See ``Corgi.trace_page``."""
        between(limit, "limit", 1, FOUND_MAX)
        position, route = parse_cursor(after), await route_of(self._shell, topic_name(topic))
        requests = self._requests(route, key, header, since, until)
        finder, budget = Finder(self._shell, route, requests, position, route.partitions), PageBudget()
        traces: list[MessageTrace] = []
        while len(traces) < limit and finder.positions and not budget.is_full:
            traces += await finder.read(await finder.take(limit - len(traces)), budget, partial(self._traces_of, route))
        return Page(traces, finder.cursor)

    def _requests(
        self,
        route: TopicRoute,
        key: str | bytes | None,
        header: tuple[str, str | bytes] | None,
        since: Duration | datetime,
        until: Duration | datetime | None,
    ) -> list[FindMessages]:
        requests = requests_for(self._shell, route, key, header, since, until)
        return requests if requests[0].key is None else [requests[route.keyed[requests[0].key]]]

    async def _newest(self, route: TopicRoute, requests: list[FindMessages], limit: int) -> list[Hit]:
        finder = Finder(self._shell, route, requests, parse_cursor(None), route.partitions)
        hits: list[Hit] = []
        while len(hits) < limit and finder.positions:
            hits += await finder.take(limit - len(hits))
        return hits

    async def _at(self, route: TopicRoute, partition: int, offset: int, *, include_deleted: bool) -> MessageTrace:
        check_partition(route, partition)
        missing, hint = f"{route.name} has no message {partition}@{offset}", f"see: corgi topic describe {route.name}"
        if not 0 <= offset < OFFSET_MAX:
            raise CorgiError("offset-out-of-range", missing, hint=hint)
        try:
            [trace] = await self._traces(route, partition, [Offset(offset)])
        except CorgiError as error:
            if error.code != "offset-out-of-range":
                raise
            raise CorgiError(error.code, f"{missing}: {error.message}", hint=hint) from None
        if not trace.stored and not include_deleted:
            hint = "include_deleted=True (corgi trace --include-deleted) shows what is still recorded about it"
            raise CorgiError("offset-out-of-range", f"{missing}: it is not stored any more", hint=hint)
        return trace

    async def _job(self, address: JobAddress) -> list[MessageTrace]:
        """Return the traces of a submitted job's first and current messages, even deleted ones, or of its timer."""
        topic, partition, query = address
        route = await route_of(self._shell, topic)
        check_partition(route, partition)
        offsets = await self._offsets_of(address)
        if offsets is None:
            return []
        traces = await self._traces(route, partition, sorted(offsets))
        originals = {Offset(offset_in(one.message.header(FIRST_OFFSET), one.message.offset)) for one in traces}
        traces[:0] = await self._traces(route, partition, sorted(originals - offsets))
        if not traces and query.timer:
            traces = await self._timer(route, timer_id(topic, partition, query.timer), FOUND_MAX)
        own = [one for one in traces if not one.stored or token_of(one.message.headers) == query.token]
        if offsets or (own and own[-1].events[-1].kind != "released"):
            return own
        # It has a result, and the leader has not looked for its offset.
        search = self._requests(route, None, (TOKEN, query.token), _EVER, None)[partition]
        return await self._traces_of(route, await self._newest(route, [search], 1)) or own

    async def _offsets_of(self, address: JobAddress) -> set[Offset] | None:
        """Return the known offsets of a job's messages, or None if they belong to a topic that was deleted."""
        offsets = [address.query.offset]
        try:
            reply = await ask_about(self._shell, address.topic, address.partition, [address.query], 0, values=False)
        except CorgiError as error:
            if error.code != "permission-denied":  # the right to read is enough for the rest
                raise
        else:
            [report] = reply.reports
            if report.state == "deleted":
                return None
            offsets.append((report.query or report).offset)
        return {Offset(offset) for offset in offsets if offset >= 0}

    async def _timer(self, route: TopicRoute, id_: str, limit: int) -> list[MessageTrace]:
        topic, partition, name = timer_parts(id_)
        if topic != route.name:
            raise CorgiError("invalid-argument", f"the timer {id_} belongs to the topic {topic}, not {route.name}")
        check_partition(route, partition)
        return await self._timers(route, FindMessages(route.topic, partition, limit, timer=name))

    async def _traces_of(self, route: TopicRoute, newest: list[Hit], load: Load | None = None) -> list[MessageTrace]:
        """Return the traces of those hits that are still stored, in the same order."""
        return [_trace(route.name, partition, info) for partition, info in await self.infos_of(route, newest, load)]

    async def infos_of(
        self, route: TopicRoute, newest: list[Hit], load: Load | None = None
    ) -> list[tuple[int, TraceInfo]]:
        """Like ``_traces_of``, but return each partition and trace as the node has sent it."""
        offsets: dict[int, list[Offset]] = {}
        for _, partition, offset in newest:
            offsets.setdefault(partition, []).append(Offset(offset))
        found = await bounded(self._infos(route, number, sorted(some), load) for number, some in offsets.items())
        infos = {(number, info.offset): info for number, some in zip(offsets, found, strict=True) for info in some}
        ordered = [(partition, infos[partition, offset]) for _, partition, offset in newest]
        return [(partition, info) for partition, info in ordered if info.record is not None]

    async def _timers(self, route: TopicRoute, request: FindMessages) -> list[MessageTrace]:
        """Repeat the request until the search is complete. Return the traces, oldest first."""
        found: list[TraceInfo] = []
        while True:
            reply = await ask_leader(self._shell, route, request.partition, request, FindMessagesReply)
            found += reply.timers
            if reply.resume < 0 or len(reply.timers) >= request.limit:
                return [_trace(route.name, request.partition, info) for info in reversed(found)]
            request = replace(request, limit=request.limit - len(reply.timers), before=reply.resume)

    async def _traces(self, route: TopicRoute, partition: int, offsets: list[Offset]) -> list[MessageTrace]:
        return [_trace(route.name, partition, info) for info in await self._infos(route, partition, offsets)]

    async def _infos(
        self, route: TopicRoute, partition: int, offsets: list[Offset], load: Load | None = None
    ) -> list[TraceInfo]:
        traces: list[TraceInfo] = []
        while len(traces) < len(offsets):
            request = TraceMessages(route.topic, partition, tuple(offsets[len(traces) : len(traces) + TRACED_MAX]))
            reply = await ask_leader(self._shell, route, partition, request, TraceMessagesReply)
            if not reply.traces:
                raise CorgiError("malformed-frame", "the node's reply has no traces")
            traces += reply.traces
            if load is not None:
                for info in reply.traces:
                    texts = sum([len(event.text) + _EVENT_BYTES for event in info.events])
                    load.add(size_of(traced_message(route.name, partition, info)) + texts)
        return traces


def traced_message(topic: str, partition: int, info: TraceInfo) -> Message[bytes]:
    """Return the message of a trace. A deleted one has only its position."""
    if (record := info.record) is None:
        return Message(topic, partition, info.offset)
    return Message(topic, partition, info.offset, record.timestamp, record.key, record.value, record.headers)


def _trace(topic: str, partition: int, info: TraceInfo) -> MessageTrace:
    message = traced_message(topic, partition, info)
    events = [
        TraceEvent(
            event.timestamp, cast("Kind", event.kind), event.group, event.by, event.attempt, event.text, event.again,
            tuple([TracePlace(*place) for place in event.places]), event.node,
        )
        for event in info.events
    ]  # fmt: skip
    timer = timer_id(topic, partition, info.timer) if info.timer else ""
    return MessageTrace(message, tuple(events), info.history_start_ms, info.record is not None, timer)
