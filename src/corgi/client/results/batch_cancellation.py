"""Cancelling the jobs of a batch, with one request for each partition."""

import asyncio

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.support.offset_ranges import ranges_of
from corgi.client.job_ids import JobAddress, check_not_withheld
from corgi.client.results import batch_format
from corgi.client.results.batch_format import Members
from corgi.client.results.job import CANCEL_S
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import gather_writes, write_call
from corgi.wire.batch_cancel_messages import CancelBatchJobs, CancelBatchJobsReply, ReadBatch, ReadBatchReply
from corgi.wire.group_bounds import NAME_CHARS_MAX

YIELD_JOBS = 10_000


class _WithMembers(msgspec.Struct, frozen=True, array_like=True):
    """What a ``BatchJob`` and a ``BatchOutcome`` start with."""

    members: Members


_WITH_MEMBERS = msgspec.msgpack.Decoder(_WithMembers)


async def read_members(shell: Shell, batch: JobAddress) -> Members:
    """Return the jobs of a batch. Raises CorgiError "result-expired" if it is no longer stored."""
    check_not_withheld(batch)
    route = await route_of(shell, batch.topic)
    if batch.partition < route.partitions and batch.query.offset >= 0:
        request = ReadBatch(route.topic, batch.partition, Offset(batch.query.offset), batch.query.token)
        reply = await ask_for(shell, request, ReadBatchReply, group=int(route.groups[batch.partition]))
        if reply.value is not None:
            return batch_format.decode(reply.value, _WITH_MEMBERS).members
    hint = "cancel the remaining jobs by their IDs, or purge the queue"
    raise CorgiError("result-expired", f"the batch {batch.id} is no longer stored, so its jobs are unknown", hint=hint)


@write_call
async def cancel_members(shell: Shell, members: Members) -> None:
    """Cancel the jobs in all partitions at once. If one partition fails, the others are still completed."""
    offsets: dict[int, list[int]] = {}
    positions: dict[int, list[int]] = {}
    for position, (partition, offset) in enumerate(members.places()):
        offsets.setdefault(partition, []).append(offset)
        positions.setdefault(partition, []).append(position)
        if position % YIELD_JOBS == YIELD_JOBS - 1:
            await asyncio.sleep(0)
    route = await route_of(shell, members.topic)
    by = shell.process_name[:NAME_CHARS_MAX]

    async def cancel(partition: int) -> None:
        ranges = ranges_of(offsets[partition])
        request = CancelBatchJobs(route.topic, partition, members.secret, ranges, tuple(positions[partition]), by)
        await ask_for(shell, request, CancelBatchJobsReply, group=int(route.groups[partition]), timeout_s=CANCEL_S)

    existing = [partition for partition in offsets if partition < route.partitions]  # the topic may be a new one
    await gather_writes(map(cancel, existing))
