"""Giving jobs names, and finding them by name. ``broker/queues/flows/names`` explains the steps of a claim."""

import asyncio
from collections.abc import Sequence

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.records import Header, encode_batch
from corgi.base.support.backoff import Backoff
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import JobAddress
from corgi.client.tasks import start_task
from corgi.client.transport.dedup_ids import partition_of_id
from corgi.client.transport.requests import ask_for, route_of, time_left
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.name_messages import ClaimName, ClaimNameReply, FindName, FindNameReply

RACE_PAUSE_S = (0.005, 0.5)  # after a claim in another partition has cleared the reservation


async def find_name(shell: Shell, topic: str, name: str) -> JobAddress | None:
    """Ask every partition for the job with a name. One that fails matters only if no other has the job."""
    route = await route_of(shell, topic)

    async def ask(partition: int) -> JobAddress | CorgiError | None:
        try:
            reply = await ask_for(
                shell, FindName(route.topic, partition, name), FindNameReply, group=int(route.groups[partition])
            )
        except CorgiError as error:
            return error
        return None if reply.holder is None else JobAddress(topic, partition, reply.holder)

    asking = [start_task(ask(partition), loop=shell.loop) for partition in range(route.partitions)]
    failure = None
    try:
        for first in asyncio.as_completed(asking):
            if isinstance(answer := await first, JobAddress):
                return answer
            failure = failure or answer
    finally:
        for task in asking:
            task.cancel()
    if failure is not None:
        raise failure
    return None


@write_call
async def submit_named(
    shell: Shell,
    route: TopicRoute,
    name: str,
    token: bytes,
    fields: tuple[bytes | None, bytes | None, Sequence[Header]],
    partition: int | None,
    due: tuple[int, int],
    timeout_s: float = 0.0,
) -> JobAddress:
    """Store a key, a value and headers as a job, unless the name is in use. Return the job that has the name.

    ``due`` is a result of ``due_time``.
    """
    delay_ms, due_ms = due
    batch = encode_batch([(*fields, int(shell.wall() * 1000) + delay_ms if due_ms < 0 else due_ms)])
    partition = partition_of_id(route, name.encode(), fields[0], partition)  # so that claims without a key meet
    request = ClaimName(route.topic, partition, name, "submit", token, due_ms=due_ms, delay_ms=delay_ms or -1)
    return await _claim(shell, route, request, (batch,), timeout_s or shell.options.publish_timeout_s)


@write_call
async def add_name(shell: Shell, job: JobAddress, name: str) -> None:
    """Give a stored job a further name. Raises "name-in-use"."""
    route = await route_of(shell, job.topic)
    request = ClaimName(route.topic, job.partition, name, "add", job.query.token, offset=job.query.offset)
    holder = await _claim(shell, route, request, (), shell.options.request_timeout_s)
    if holder.query.token != job.query.token:
        raise CorgiError("name-in-use", f"another job of {job.topic} has the name {name!r}")


async def _claim(
    shell: Shell, route: TopicRoute, binding: ClaimName, payload: Sequence[bytes], timeout_s: float
) -> JobAddress:
    """Take the steps of a claim until some job has the name, and return that job."""
    began, backoff = shell.loop.time(), Backoff(*RACE_PAUSE_S, shell.chance)
    clearings = [replace(binding, partition=other, step="clear") for other in range(route.partitions)]
    del clearings[binding.partition]

    async def ask(request: ClaimName, batches: Sequence[bytes] = ()) -> tuple[int, ClaimNameReply]:
        group, left_s = int(route.groups[request.partition]), time_left(shell, timeout_s, began)
        reply = await ask_for(shell, request, ClaimNameReply, group=group, payload=batches, timeout_s=left_s)
        return request.partition, reply

    while shell.loop.time() < began + timeout_s:
        _, reserved = first = await ask(replace(binding, step="reserve"))
        replies = [first] if reserved.holder else await asyncio.gather(*map(ask, clearings))
        if not any(reply.holder for _, reply in replies):
            replies = [await ask(replace(binding, reservation=reserved.reservation), payload)]
        for partition, reply in replies:
            if reply.holder is not None:
                return JobAddress(route.name, partition, reply.holder)
        await asyncio.sleep(backoff.next())
    raise CorgiError("unsettled", f"other jobs are claiming the name {binding.name!r}")
