"""ListOffsets: a partition's start, end, compaction progress, or offset for a timestamp.

Any node answers, by querying the leaders. The end offset is linearizable: it includes everything acknowledged before
the request. The start and the compaction progress may be stale. They only increase, and a read below the start is
refused anyway.

A lookup by time reads records, so only a replica answers it, like a fetch. It is linearizable too.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from corgi.base.auth.access import Operation
from corgi.base.errors import NOT_LEADER, OK, PARTITION_NOT_OPEN, CorgiError
from corgi.base.ids import GroupId, Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_partitions
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import INT64_MAX, REQUEST_PARTITIONS_MAX, check_count, check_range, timeout_s
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.waits import Deadline, for_each
from corgi.broker.topics.compaction_plan import dirty_ratio
from corgi.broker.topics.time_lookups import Found, TimeLookups
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.messages import ListOffsets, ListOffsetsReply

END = -1
START = -2
COMPACTED = -3
MOVES_UP = (START, COMPACTED)
NO_OFFSET = Offset(-1)
NO_TIME = -1

Wanted = tuple[TopicId, int, int]  # topic, partition, and a timestamp or one of the constants above


class Answer(NamedTuple):
    error: int
    offset: Offset = NO_OFFSET
    time_ms: int = NO_TIME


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
    async def received(self, client: ClientSession, message: ListOffsets) -> ListOffsetsReply:
        """Answer a ListOffsets request. Raises CorgiError "invalid-argument" or "overloaded"."""
        wait_s = timeout_s(message.timeout_ms)
        check_count("partitions", len(message.partitions), REQUEST_PARTITIONS_MAX)
        for _, _, timestamp in message.partitions:
            check_range("time", timestamp, COMPACTED, INT64_MAX)
        distinct = dict.fromkeys(message.partitions)
        times = [(topic, partition, time_ms) for topic, partition, time_ms in distinct if time_ms >= 0]
        others = [(topic, partition, time_ms) for topic, partition, time_ms in distinct if time_ms < 0]
        if not times:
            answers = await self.find(client, others, wait_s)
        else:
            searches = self._host.driver.start(self._find_times(client, times, wait_s))
            answers = await self.find(client, others, wait_s)
            answers.update(await searches)
        for topic, partition, time_ms in times:  # a search may have begun after the end was read
            offset = answers[topic, partition, time_ms].offset
            end = answers.get((topic, partition, END))
            if end is not None and not end.error and end.offset < offset:
                answers[topic, partition, END] = Answer(OK, offset)
        return ListOffsetsReply(tuple([answers[wanted] for wanted in message.partitions]))

    async def _find_times(
        self, client: ClientSession, lookups: Sequence[Wanted], wait_s: float
    ) -> dict[Wanted, Answer]:
        """Return the result of each lookup by time. Raises CorgiError "overloaded"."""
        deadline = self._host.clock.now() + wait_s
        answers: dict[Wanted, Answer] = {}
        groups: dict[Wanted, GroupId] = {}
        for wanted in lookups:
            try:
                group = self._router.group_to_read(*wanted[:2])
            except CorgiError as error:
                answers[wanted] = Answer(error.kind.number)
                continue
            if self._host.groups[group].is_serving:
                groups[wanted] = group
            else:
                answers[wanted] = Answer(NOT_LEADER)
        searches: dict[Wanted, Future[Found]] = {}
        with self._host.driver.while_connected(client):
            errors = await self._barriers.passed(client, dict.fromkeys(groups.values()), wait_s)
            for wanted, group in groups.items():
                if group in errors:
                    answers[wanted] = Answer(errors[group])
                else:
                    searches[wanted] = Future()
            await for_each(self._host, client, searches.items(), partial(self._search, client, deadline))
            for wanted, search in searches.items():
                answers[wanted] = Answer(*await search)
        return answers

    def _search(self, client: ClientSession, deadline: float, search: tuple[Wanted, Future[Found]]) -> None:
        (topic, partition, time_ms), result = search
        try:
            group, log = self._router.to_read(topic, partition)
        except CorgiError as refusal:
            result.resolve(Found(refusal.kind.number))
        else:
            self._time_lookups.find(client, group, log, time_ms, deadline, result.resolve)

    async def find(
        self, client: ClientSession | None, lookups: Sequence[Wanted], wait_s: float
    ) -> dict[Wanted, Answer]:
        """Look up ends, starts or compaction points. Raises CorgiError "overloaded"."""
        deadline = Deadline(self._host, wait_s)
        answers: dict[Wanted, Answer] = {}
        certain: dict[GroupId, list[Wanted]] = {}
        moving: dict[GroupId, list[Wanted]] = {}
        for wanted in dict.fromkeys(lookups):
            topic, partition, kind = wanted
            try:
                group = self._router.group_to_read(topic, partition)
            except CorgiError as error:
                answers[wanted] = Answer(error.kind.number)
                continue
            (moving if kind in MOVES_UP else certain).setdefault(group, []).append(wanted)
        for asked, current in ((moving, False), (certain, True)):
            if not asked:
                continue
            results = await self._queries.query(client, PLACES, _asked(asked), deadline.remaining_s, current=current)
            answers.update({result.wanted: self._known(result) for result in results.all()})
            for group, number in results.errors.items():
                answers.update(dict.fromkeys(asked[group], Answer(number)))
        return answers

    def _known(self, result: OffsetResult) -> Answer:
        """Return a lookup's answer, or an error if the topic has been deleted since."""
        try:
            self._router.group_to_read(*result.wanted[:2])
        except CorgiError as gone:
            return Answer(gone.kind.number)
        return Answer(result.error, result.offset, result.time_ms)


def _asked(wanted: Mapping[GroupId, list[Wanted]]) -> dict[GroupId, OffsetQuery]:
    return {group: OffsetQuery(tuple(some)) for group, some in wanted.items()}
