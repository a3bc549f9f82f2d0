"""ListOffsets: a partition's start, end, compaction progress, or offset for a timestamp.

Any node answers, by querying the leaders. The end offset is linearizable: it includes everything acknowledged before
the request. The start and the compaction progress may be stale. They only increase, and a read below the start is
refused anyway.

A lookup by time reads records, so only a replica answers it, like a fetch. It is linearizable too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

import msgspec

from corgi.auth.access import Operation
from corgi.base.errors import NOT_LEADER, OK, PARTITION_NOT_OPEN, CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import (
    on_partitions,
)
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import INT64_MAX, REQUEST_PARTITIONS_MAX, check_count, check_range, timeout_s
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.steps import for_client
from corgi.broker.topics.compaction import dirty_ratio
from corgi.broker.topics.time_lookups import TimeLookups
from corgi.state.index import PartitionLog
from corgi.wire.messages import ListOffsets, ListOffsetsReply

END = -1
START = -2
COMPACTED = -3
MOVES_UP = (START, COMPACTED)
NO_OFFSET = Offset(-1)
NO_TIME = -1

Wanted = tuple[TopicId, int, int]  # topic, partition, and a timestamp or one of the constants above
Answer = tuple[int, Offset, int]  # error, offset, time


class OffsetQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    wanted: tuple[Wanted, ...]


class OffsetResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The result of one lookup. ``error`` is set if the partition is not open."""

    wanted: Wanted
    error: int = OK
    offset: Offset = NO_OFFSET
    time_ms: int = NO_TIME


def _find_offsets(group: PaxosGroup, asked: OffsetQuery) -> Iterator[OffsetResult]:
    for wanted in asked.wanted:
        log = group.machine.partitions.get(wanted[:2])
        if log is None or not log.open:
            yield OffsetResult(wanted, PARTITION_NOT_OPEN)
        else:
            yield OffsetResult(wanted, OK, *_find(log, wanted[2]))


def _find(log: PartitionLog, timestamp: int) -> tuple[Offset, int]:
    if timestamp == START:
        return log.start, NO_TIME
    if timestamp == COMPACTED:
        return log.cleaned.to, round(1000 * dirty_ratio(log)) if log.settings.compacted else NO_TIME
    if timestamp != END:  # nodes of release 0.3.0 ask for the first batch that may have the record
        i = log.find_time(timestamp)
        if i < log.count:
            entry = log.entry(i)
            return Offset(max(entry.base_offset, log.start)), entry.max_timestamp
    return log.end, NO_TIME


PLACES = QueryKind(4, OffsetQuery, OffsetResult, _find_offsets)


class OffsetQueries(Service):
    """Handles ListOffsets, and offset lookups for other services."""

    __slots__ = ("_barriers", "_host", "_queries", "_router", "_time_lookups")

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        queries: Queries,
        barriers: Barriers,
        time_lookups: TimeLookups,
    ) -> None:
        self._barriers = barriers
        self._time_lookups = time_lookups
        self._host = host
        self._router = router
        self._queries = queries

    @handles(ListOffsets, permission=on_partitions(Operation.DESCRIBE))
    def received(self, client: ClientSession, correlation: int, message: ListOffsets) -> None:
        """Answer a ListOffsets request. Raises CorgiError "invalid-argument" or "overloaded"."""
        wait_s = timeout_s(message.timeout_ms)
        check_count("partitions", len(message.partitions), REQUEST_PARTITIONS_MAX)
        for _, _, timestamp in message.partitions:
            check_range("time", timestamp, COMPACTED, INT64_MAX)

        distinct = dict.fromkeys(message.partitions)
        found: dict[Wanted, Answer] = {}

        def collect(some: Mapping[Wanted, Answer]) -> None:
            found.update(some)
            if len(found) == len(distinct):
                for one in times:  # a search may have begun after the end was read
                    error, end, _ = found.get((*one[:2], END), found[one])
                    if not error and end < found[one][1]:
                        found[*one[:2], END] = OK, found[one][1], NO_TIME
                client.reply(correlation, ListOffsetsReply(tuple([found[wanted] for wanted in message.partitions])))

        times = [one for one in distinct if one[2] >= 0]
        if times:
            self._find_times(client, times, wait_s, collect)
        if not times or len(times) < len(distinct):
            self.find(client, [one for one in distinct if one[2] < 0], wait_s, collect)

    def _find_times(
        self,
        client: ClientSession,
        wanted: Sequence[Wanted],
        wait_s: float,
        then: Callable[[Mapping[Wanted, Answer]], None],
    ) -> None:
        """Pass the result of each lookup by time to ``then``. Raises CorgiError "overloaded"."""
        deadline = self._host.clock.now() + wait_s
        groups: dict[Wanted, GroupId] = {}

        def answer(one: Wanted, found: Answer) -> None:
            then({one: found})

        def search(errors: Mapping[GroupId, int], one: Wanted) -> None:
            error = errors.get(groups[one], OK)
            if not error:
                try:
                    group, log = self._router.to_read(*one[:2])
                except CorgiError as refusal:
                    error = refusal.kind.number
                else:
                    self._time_lookups.find(client, group, log, one[2], deadline, partial(answer, one))
                    return
            answer(one, (error, NO_OFFSET, NO_TIME))

        def confirmed(errors: Mapping[GroupId, int]) -> None:
            self._host.steps.run(for_client(client, groups, partial(search, errors), lambda: None))

        for one in wanted:
            try:
                group = self._router.group_to_read(*one[:2])
            except CorgiError as error:
                answer(one, (error.kind.number, NO_OFFSET, NO_TIME))
                continue
            if self._host.groups[group].held:
                groups[one] = group
            else:
                answer(one, (NOT_LEADER, NO_OFFSET, NO_TIME))
        self._barriers.confirm(client, dict.fromkeys(groups.values()), wait_s, confirmed)

    def find(
        self,
        client: ClientSession | None,
        wanted: Sequence[Wanted],
        wait_s: float,
        then: Callable[[Mapping[Wanted, Answer]], None],
    ) -> None:
        """Look up ends, starts or compaction points, and pass them to ``then``. Raises CorgiError "overloaded"."""
        until = self._host.clock.now() + wait_s
        found: dict[Wanted, Answer] = {}
        certain: dict[GroupId, list[Wanted]] = {}
        moving: dict[GroupId, list[Wanted]] = {}
        for one in dict.fromkeys(wanted):
            try:
                group = self._router.group_to_read(one[0], one[1])
            except CorgiError as error:
                found[one] = error.kind.number, NO_OFFSET, NO_TIME
                continue
            (moving if one[2] in MOVES_UP else certain).setdefault(group, []).append(one)

        def collect(asked: Mapping[GroupId, list[Wanted]], results: QueryResults[OffsetResult]) -> None:
            found.update({one.wanted: self._known(one) for one in results.all()})
            for group, error in results.errors.items():
                found.update(dict.fromkeys(asked[group], (error, NO_OFFSET, NO_TIME)))

        def with_moving(results: QueryResults[OffsetResult]) -> None:
            collect(moving, results)
            left_s = max(until - self._host.clock.now(), 0.001)
            self._queries.ask(client, PLACES, _asked(certain), left_s, with_all)

        def with_all(results: QueryResults[OffsetResult]) -> None:
            collect(certain, results)
            then(found)

        self._queries.ask(client, PLACES, _asked(moving), wait_s, with_moving, current=False)

    def _known(self, result: OffsetResult) -> Answer:
        """Return a lookup's answer, or an error if the topic has been deleted since."""
        try:
            self._router.group_to_read(*result.wanted[:2])
        except CorgiError as gone:
            return gone.kind.number, NO_OFFSET, NO_TIME
        return result.error, result.offset, result.time_ms


def _asked(wanted: Mapping[GroupId, list[Wanted]]) -> dict[GroupId, OffsetQuery]:
    return {group: OffsetQuery(tuple(some)) for group, some in wanted.items()}
