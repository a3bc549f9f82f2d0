"""The workers of a consumer group, for ``mq.queues.workers``. Each partition's leader knows those attached to it."""

import msgspec

from corgi.client.core.routing import TopicRoute
from corgi.client.pages import Page, bad_cursor
from corgi.client.trace.finder import bounded
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.steering_messages import RUNNING_NAMED_MAX, ListWorkers, ListWorkersReply, WorkerInfo


class WorkerDescription(msgspec.Struct, frozen=True):
    """A worker that is attached to a topic with queues.

    Attributes:
        name: Its client's name and a random suffix, as in `Job.worker`.
        host: The host name that it reports.
        release: The release of Corgi that it runs.
        in_flight: The number of jobs that it holds, including prefetched ones.
        running: The number of jobs whose start it has reported. It does that after about 100 ms.
        jobs: The IDs of up to 10 of those, the longest running first.
    """

    name: str
    host: str
    release: str
    in_flight: int
    running: int
    jobs: tuple[str, ...]


async def worker_page(
    shell: Shell, route: TopicRoute, group: str, after: str | None, limit: int
) -> Page[WorkerDescription]:
    """See ``Queues.workers``. The first names of the topic are among the first names of each partition."""
    try:
        last_name = "" if after is None else bytes.fromhex(after).decode()
    except TypeError, ValueError:
        raise bad_cursor(after) from None
    replies = await bounded(
        ask_for(shell, ListWorkers(route.topic, number, group, last_name, limit + 1), ListWorkersReply, group=int(home))
        for number, home in enumerate(route.groups)
    )
    by_name: dict[str, dict[int, WorkerInfo]] = {}
    for partition, reply in enumerate(replies):
        for info in reply.workers:
            by_name.setdefault(info.name, {})[partition] = info
    names = sorted(by_name)[:limit]
    following = names[-1].encode().hex() if len(by_name) > limit else None
    return Page([_described(route.name, by_name[name]) for name in names], following)


def _described(topic: str, by_partition: dict[int, WorkerInfo]) -> WorkerDescription:
    infos = list(by_partition.values())
    jobs = [(-ms, partition, offset) for partition, info in by_partition.items() for offset, ms in info.longest]
    return WorkerDescription(
        infos[0].name,
        infos[0].host,
        infos[0].release,
        sum(info.in_flight for info in infos),
        sum(info.running for info in infos),
        tuple([f"{topic}/{partition}@{offset}" for _, partition, offset in sorted(jobs)[:RUNNING_NAMED_MAX]]),
    )
