"""The query for a consumer group's waiting jobs, which its description does not count as lag."""

from collections.abc import Iterator
from functools import partial

import msgspec

from corgi.base.ids import Offset, TopicId
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.waiting_jobs import waiting_jobs

QUERY_NUMBER = 71


class WaitingIn(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A partition with waiting jobs. See ``waiting_jobs.Waiting``."""

    topic: TopicId
    partition: int
    jobs: int
    backlog_from: Offset


def waiting_query(host: ServiceHost) -> QueryKind[str, WaitingIn]:
    """Return the kind of query, which takes a consumer group's name."""
    return QueryKind(QUERY_NUMBER, str, WaitingIn, partial(_rows, host))


def _rows(host: ServiceHost, group: PaxosGroup, name: str) -> Iterator[WaitingIn | None]:
    machine = group.machine
    for key, settled in list(machine.settled.of_group(name)):
        log = machine.partitions.get((key.topic, key.partition))
        if log is None or not settled.tries.postponed:
            yield None
            continue
        waiting = waiting_jobs(machine.visible_set(name, log), log.start, host.elapsed_ms(group.id))
        yield WaitingIn(key.topic, key.partition, *waiting)
