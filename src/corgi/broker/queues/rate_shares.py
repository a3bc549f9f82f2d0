"""Division of a consumer group's rate limit among the partitions of a topic, which may have different leaders.

Every CHECK_S, each leader with a backlog asks the topic's Paxos groups how many messages wait in their partitions. A
partition gets a share in proportion to its backlog, counted up to a second's worth of messages. So the shares add up
to the limit wherever the messages are. Until the first answer, and while a group does not answer, all shares are equal.
"""

from collections.abc import Iterator, Mapping

import msgspec

from corgi.base.ids import GroupId, TopicId
from corgi.base.jobs.queue_controls import interval_ms
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries

CHECK_S = 0.2
TIMEOUT_S = 1.0


class BacklogQuery(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Query for the number of messages that wait for a consumer group in these partitions."""

    topic: TopicId
    group: str
    partitions: tuple[int, ...]


def _backlogs(group: PaxosGroup, asked: BacklogQuery) -> Iterator[tuple[int, int]]:
    for partition in asked.partitions:
        log = group.machine.partitions.get((asked.topic, partition))
        if log is not None:
            settled = group.machine.visible_set(asked.group, log)
            yield partition, max(settled.count_open(log.start, log.end) - len(settled.tries), 0)


BACKLOGS = QueryKind(25, BacklogQuery, tuple[int, int], _backlogs)


def shares_of(backlogs: Mapping[int, int], partitions: int, per_second: float) -> list[float]:
    """Return each partition's fraction of the rate. One without a backlog gets what it would if it had one."""
    enough = max(per_second, 1)
    demands = [min(backlogs.get(partition, 0), enough) for partition in range(partitions)]
    total, idle = sum(demands), demands.count(0)
    return [demand / total if demand else enough / (total + idle * enough) for demand in demands]


class RateShares:
    """See the module. It runs in the tick of ``LedPartitions``."""

    def __init__(self, host: ServiceHost, led: LedPartitions, queries: Queries) -> None:
        self._host = host
        self._led = led
        self._queries = queries
        self._asking: set[tuple[TopicId, str]] = set()
        self._check_at = 0.0
        led.when_ticked.append(self._tick)

    def _tick(self, now: float) -> None:
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        sharing: dict[tuple[TopicId, str], list[GroupConsumers]] = {}
        for part in self._led.active:
            for work in part.timed | part.following:
                dispatch = work.dispatch
                busy = dispatch.ready_count or dispatch.in_flight.count or work in part.timed
                if dispatch.throttle.controls.rate and dispatch.throttle.controls.partitions > 1 and busy:
                    sharing.setdefault((part.log.topic, work.name), []).append(work)
        for key, works in sharing.items():
            if key not in self._asking:
                self._host.driver.spawn(self._share(*key, works))

    async def _share(self, topic_id: TopicId, group: str, dispatched: list[GroupConsumers]) -> None:
        topic = self._host.meta.topics.by_id.get(topic_id)
        if topic is None:
            return
        hosted: dict[GroupId, list[int]] = {}
        for partition in range(topic.partitions):
            hosted.setdefault(topic.group_of(partition), []).append(partition)
        questions = {number: BacklogQuery(topic_id, group, tuple(partitions)) for number, partitions in hosted.items()}
        self._asking.add((topic_id, group))
        try:
            results = await self._queries.query(None, BACKLOGS, questions, TIMEOUT_S)
        finally:
            self._asking.discard((topic_id, group))
        controls = dispatched[0].dispatch.throttle.controls
        if controls.rate:
            backlogs = {} if results.errors else dict(results.all())
            shares = shares_of(backlogs, controls.partitions, 1000 / interval_ms(controls.rate))
            for consumers in dispatched:
                consumers.dispatch.throttle.share_rate(shares[consumers.part.log.partition])
