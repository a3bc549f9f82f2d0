"""ListOffsets (2), versions 1 to 10: a partition's end (-1), start (-2), newest record (-3), or offset at a time.

The end is confirmed through the log, so it covers every write acknowledged before the request. For read_committed it is
the last stable offset. A timestamp returns the offset and time of the first record that is not older, or no result if
that record is not below this end (``broker.topics.time_lookups``). The leader epoch is that of the batch at the offset.
There is no tiered storage: -4 (earliest local) is the start, and -5 (latest tiered) has no result.

A client's one leader asks another node for a partition that it does not host (``one_leader``).
"""

from typing import Annotated, NamedTuple

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId, Offset
from corgi.broker.kafka.api import Api, Call, bodies
from corgi.broker.kafka.codec import Body, Int8, Int16, Int32, Int64, Since
from corgi.broker.kafka.errors import Code, reading_code_of
from corgi.broker.kafka.one_leader import may_have_one_leader
from corgi.broker.service.futures import Future
from corgi.broker.topics import time_lookups
from corgi.broker.topics.time_lookups import Found
from corgi.core.delivery.committed import readable_end
from corgi.core.paxos.relay_messages import RelayedPartition
from corgi.core.state.partitions.index import PartitionLog

END, START, NEWEST, LOCAL_START, TIERED = -1, -2, -3, -4, -5
CONFIRM_S = 10.0
SEARCH_S = 15.0  # together less than the 30 s for which clients wait
PARTITIONS_MAX = 10_000
READ_COMMITTED = 1
_FLEXIBLE = 6
_BY_THE_LOG = frozenset((START, LOCAL_START, TIERED))  # need no barrier


class RequestPartition(Body, frozen=True):
    partition: Int32
    leader_epoch: Annotated[Int32, Since(4)] = -1
    timestamp: Int64 = END


class Topic(Body, frozen=True):
    name: str
    partitions: tuple[RequestPartition, ...]


class Request(Body, frozen=True):
    replica: Int32
    isolation: Annotated[Int8, Since(2)] = 0
    topics: tuple[Topic, ...] = ()
    timeout_ms: Annotated[Int32, Since(10)] = 0


class Answer(Body, frozen=True):
    partition: Int32
    error: Int16
    timestamp: Int64 = -1
    offset: Int64 = -1
    leader_epoch: Annotated[Int32, Since(4)] = -1


class Answers(Body, frozen=True):
    name: str
    partitions: tuple[Answer, ...]


class Response(Body, frozen=True):
    throttle_ms: Annotated[Int32, Since(2)] = 0
    topics: tuple[Answers, ...] = ()


async def handle(call: Call[Request]) -> Response:
    """Respond once the ends are confirmed, and the batches for timestamp lookups are read."""
    topics = call.request.topics
    if sum(len(topic.partitions) for topic in topics) > PARTITIONS_MAX:
        raise CorgiError("invalid-argument", f"a request names at most {PARTITIONS_MAX} partitions")
    groups: dict[GroupId, None] = {}
    for topic in topics:
        for place in topic.partitions:
            found = call.context.topic_with(topic.name, place.partition)
            if found is not None and place.timestamp not in _BY_THE_LOG:
                groups[found.group_of(place.partition)] = None
    errors = await call.context.services.barriers.passed(call.session, groups, CONFIRM_S)
    return await _Query(call, errors).run()


class _Search(NamedTuple):
    """A lookup by timestamp that is in progress."""

    partition: int
    log: PartitionLog
    result: Future[Found]


class _Query:
    """A request after its barrier. It may still have to read batches. Keys are positions in the request."""

    def __init__(self, call: Call[Request], errors: dict[GroupId, int]) -> None:
        self._call = call
        self._errors = errors
        self._answers = {
            (i, j): Answer(place.partition, Code.NONE)
            for i, topic in enumerate(call.request.topics)
            for j, place in enumerate(topic.partitions)
        }
        self._searches: dict[tuple[int, int], _Search] = {}
        self._relayed: dict[tuple[int, int], tuple[RequestPartition, Future[RelayedPartition]]] = {}
        self._deadline = call.context.node.clock.now() + SEARCH_S

    async def run(self) -> Response:
        call = self._call
        topics = call.request.topics
        places = [
            ((i, j), topic.name, place) for i, topic in enumerate(topics) for j, place in enumerate(topic.partitions)
        ]
        await call.for_each(places, lambda place: self._resolve(*place))
        with call.context.node.driver.while_connected(call.session):
            for key, search in self._searches.items():
                self._answers[key] = self._answer_of(search, await search.result)
            for key, (place, result) in self._relayed.items():
                self._answers[key] = self._relayed_answer(place, await result)
        results = []
        for i, topic in enumerate(topics):
            results.append(Answers(topic.name, tuple([self._answers[i, j] for j in range(len(topic.partitions))])))
        return Response(0, tuple(results))

    def _resolve(self, key: tuple[int, int], name: str, place: RequestPartition) -> None:
        context = self._call.context
        refused = self._call.refusal(Operation.DESCRIBE, Kind.TOPIC, name)
        if refused:
            self._answers[key] = Answer(place.partition, refused)
            return
        topic = context.topic_with(name, place.partition)
        if topic is None:
            self._answers[key] = Answer(place.partition, Code.UNKNOWN_TOPIC_OR_PARTITION)
            return
        group = topic.group_of(place.partition)
        if context.hosted_elsewhere(group) and may_have_one_leader(self._call):
            replica = context.reachable_lead(group, context.alive()).leader
            lookup = context.services.relayed_reads.look_up
            self._relayed[key] = place, lookup(replica, topic.topic, place.partition, place.timestamp, CONFIRM_S)
            return
        try:
            group, log = context.services.router.to_read(topic.topic, place.partition)
        except CorgiError as error:
            self._answers[key] = Answer(place.partition, reading_code_of(error.kind.number))
            return
        fault = context.epoch_fault(group, place.leader_epoch)
        if fault:
            self._answers[key] = Answer(place.partition, fault)
        elif group in self._errors and place.timestamp not in _BY_THE_LOG:
            self._answers[key] = Answer(place.partition, reading_code_of(self._errors[group]))
        elif place.timestamp in (START, LOCAL_START):
            self._answers[key] = Answer(place.partition, OK, -1, log.start, _epoch(log, log.start))
        elif place.timestamp == TIERED:
            self._answers[key] = Answer(place.partition, OK)
        elif place.timestamp == END:
            end = self._end(log)
            self._answers[key] = Answer(place.partition, OK, -1, end, _epoch(log, end))
        else:
            self._find(key, place, group, log)

    def _end(self, log: PartitionLog) -> Offset:
        return readable_end(log, committed=self._call.request.isolation == READ_COMMITTED)

    def _find(self, key: tuple[int, int], place: RequestPartition, group: GroupId, log: PartitionLog) -> None:
        """Look up an offset by timestamp, or find the newest record."""
        if place.timestamp < NEWEST:
            return
        search = self._searches[key] = _Search(place.partition, log, Future())
        time_ms = time_lookups.NEWEST if place.timestamp == NEWEST else place.timestamp
        lookups = self._call.context.services.time_lookups
        lookups.find(self._call.session, group, log, time_ms, self._deadline, search.result.resolve)

    def _answer_of(self, search: _Search, result: Found) -> Answer:
        if result.error:
            return Answer(search.partition, reading_code_of(result.error))
        if result.time_ms >= 0 and result.offset < self._end(search.log):
            return Answer(search.partition, OK, result.time_ms, result.offset, search.log.epoch_at(result.offset))
        return Answer(search.partition, Code.NONE)

    def _relayed_answer(self, place: RequestPartition, result: RelayedPartition) -> Answer:
        """Return the answer in the versions that are relayed, which have no leader epochs."""
        if result.error:
            return Answer(place.partition, reading_code_of(result.error))
        end = result.stable if self._call.request.isolation == READ_COMMITTED else result.end
        if place.timestamp in (START, END):
            return Answer(place.partition, OK, -1, result.start if place.timestamp == START else end)
        if result.time_ms >= 0 and result.offset < end:
            return Answer(place.partition, OK, result.time_ms, result.offset)
        return Answer(place.partition, Code.NONE)


def _epoch(log: PartitionLog, offset: int) -> int:
    """Return the leader epoch of the batch at ``offset``, or at the end that of the last batch; -1 if there is none."""
    if offset >= log.end:
        return log.epoch or -1
    return log.epoch_at(Offset(max(offset, log.entry(log.find(Offset(offset))).base_offset)))


API = Api(2, "ListOffsets", (1, 10), _FLEXIBLE, bodies(Request, _FLEXIBLE), handle)
