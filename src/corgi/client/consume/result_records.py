"""The records that store the results of submitted jobs, and the topics that they go to."""

from collections.abc import Sequence

from corgi.base.errors import CorgiError
from corgi.base.jobs import job_results
from corgi.base.jobs.job_results import RESULT_BYTES_MAX
from corgi.base.records import Header
from corgi.client.consume.result_batches import Result, result_in
from corgi.client.core.routing import TopicRoute
from corgi.client.results.submitting import route_with_results
from corgi.client.transport.requests import info_of, route_of
from corgi.client.transport.shell import Shell


async def result_routes(shell: Shell, routes: Sequence[TopicRoute], group: str) -> dict[str, TopicRoute]:
    """Return the results topic of each topic. Raises "invalid-argument" unless this is their results_group."""
    targets = {}
    for route in routes:
        owner = (await route_with_results(shell, route.name)).info.settings.results_group
        if owner != group:
            text = f"the results of {route.name!r} come from the consumer group {owner!r}, not {group!r}"
            raise CorgiError("invalid-argument", text, hint=f"use group={owner!r}, or omit results=True")
        target = targets[route.name] = await route_of(shell, job_results.results_topic(route.name, route.info.config))
        if target.groups != route.groups or not job_results.source_of(target.name, target.info.config):
            raise CorgiError("invalid-argument", f"{target.name!r} is not the results topic of {route.name!r}")
        if target.info.settings.is_following and (await info_of(shell, target.name)).settings.is_following:
            raise CorgiError("topic-mirrored", f"{target.name!r} is a copy, and stores no results until it is promoted")
    return targets


def result_record(
    shell: Shell, target: TopicRoute, partition: int, token: bytes, value: bytes, headers: Sequence[Header] = ()
) -> Result:
    """Return the record of a job's result. Raises "record-too-large"."""
    bytes_max = min(RESULT_BYTES_MAX, target.batch_bytes_max // 2)
    size = len(value) + (len(job_results.supplement_in(headers)) if headers else 0)
    if size > bytes_max:
        raise CorgiError("record-too-large", f"the result has {size} bytes; the limit is {bytes_max}")
    return result_in(target, partition, (token, value, headers, int(shell.wall() * 1000)))
