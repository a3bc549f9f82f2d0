"""Listing the workers that are attached to a partition for a consumer group, in the order of their names."""

from collections.abc import Iterable, Sequence
from heapq import nsmallest
from operator import itemgetter
from typing import cast

from corgi.base.ids import Offset
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.workers import Worker
from corgi.wire.steering_messages import RUNNING_NAMED_MAX, WorkerInfo


def list_workers(consumers: GroupConsumers, after: str, limit: int) -> tuple[WorkerInfo, ...]:
    """Describe the first workers whose names follow ``after``. Readers of several single queues may share a name."""
    workers = [
        one for one in cast("Iterable[Worker]", consumers.workers.values()) if one.name > after and not one.ended
    ]
    by_name: dict[str, list[Worker]] = {name: [] for name in nsmallest(limit, {worker.name for worker in workers})}
    for worker in workers:
        if worker.name in by_name:
            by_name[worker.name].append(worker)
    return tuple([_describe(same_name, consumers.steady_ms()) for same_name in by_name.values()])


def _describe(workers: Sequence[Worker], now_ms: int) -> WorkerInfo:
    started: dict[Offset, int] = {}
    for worker in workers:
        started |= {offset: ms for offset, ms in worker.started.items() if offset in worker.out}
        started |= worker.continuing
    longest = [(offset, now_ms - ms) for offset, ms in nsmallest(RUNNING_NAMED_MAX, started.items(), itemgetter(1))]
    in_flight = sum([len(worker.out) + len(worker.continuing.keys() - worker.out.keys()) for worker in workers])
    attachment = workers[0].attachment
    return WorkerInfo(workers[0].name, attachment.host, attachment.release, in_flight, len(started), tuple(longest))
