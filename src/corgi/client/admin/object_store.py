"""The requests of ``corgi store``, for all Paxos groups of a cluster. Every function needs an administrator."""

import asyncio
import secrets
from collections.abc import Callable, Iterable
from typing import NamedTuple

from corgi.base.errors import CorgiError, write_error
from corgi.base.ids import GroupId
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire.store_messages import ChangeStore, ChangeStoreReply, DescribeStore, DescribeStoreReply, StoreAction

POLL_S = 0.25
GROUPS_AT_ONCE = 8
CHANGE_S = 600.0  # accepting a loss reads each object once more
MARKERS_S = 60.0  # for all nodes to reach a replica, although their requests to the old store hang

Reports = dict[GroupId, DescribeStoreReply]


class ReplicaCounts(NamedTuple):
    """How many objects a replica of the store has, and how many it lacks that are not declared lost."""

    present: int
    absent: int


async def describe_store(shell: Shell) -> Reports:
    """Return the report of each durable Paxos group."""
    groups = (await _describe(shell, DescribeStore(GroupId(0)))).groups
    turns = asyncio.Semaphore(GROUPS_AT_ONCE)

    async def describe(group: GroupId) -> DescribeStoreReply:
        async with turns:
            return await _describe(shell, DescribeStore(group))

    return dict(zip(groups, await asyncio.gather(*map(describe, groups)), strict=True))


async def verify_store(shell: Shell, *, checksums: bool, progress: Callable[[int, int], None]) -> Reports:
    """Have the leaders compare the store with their indexes. ``progress`` receives the checked and all objects."""
    reports = await describe_store(shell)
    ticket = new_ticket()
    turns = asyncio.Semaphore(GROUPS_AT_ONCE)

    async def verify(group: GroupId) -> None:
        async with turns:
            while True:
                reports[group] = await _describe(shell, DescribeStore(group, ticket, checksums))
                progress(sum([one.checked for one in reports.values()]), sum([one.total for one in reports.values()]))
                if reports[group].verified:
                    return
                await asyncio.sleep(POLL_S)

    await asyncio.gather(*[verify(group) for group, report in reports.items() if report.remote_bytes])
    return reports


def misplaced(reports: Reports, location: str | None = None) -> list[GroupId]:
    """Return the Paxos groups that have yet to move, or that do not use ``location``.

    A leader may not know of a move yet, so each is also compared with the targets that the others know.
    """
    wanted = {report.named_target for report in reports.values() if report.named_target}
    if location is not None:
        wanted.add(location)
    names = {name.rstrip("/") for name in wanted}
    return [group for group, report in reports.items() if report.moving or names - {report.location.rstrip("/")}]


async def fail_over_store(shell: Shell, location: str, *, force: bool = False) -> ReplicaCounts:
    """Switch all Paxos groups to a replica of the store. Only with ``force`` may it have none of the objects.

    Raises:
        CorgiError: "store-unusable" or "invalid-argument", or an error in doubt once the replica is the target.
            The call can be repeated.
    """
    groups = list(await describe_store(shell))
    counts = await _use_replica(shell, groups, StoreAction.CHECK_REPLICA, location)
    if counts.absent and not counts.present and not force:
        what = f"{location} has none of this cluster's {counts.absent} objects, so it is no replica of its store"
        raise CorgiError("store-unusable", what, hint="check its name and mount; to continue without them, add --force")
    await change_store(shell, ChangeStore(GroupId(0), StoreAction.MOVE, force=True, location=location))
    try:
        return await _use_replica(shell, groups, StoreAction.FAIL_OVER, location, patience_s=MARKERS_S)
    except CorgiError as error:
        raise write_error(error, in_doubt=True) from error.__cause__


async def _use_replica(
    shell: Shell, groups: Iterable[GroupId], action: StoreAction, location: str, patience_s: float = 0.0
) -> ReplicaCounts:
    """Send an action to each Paxos group, and repeat it for ``patience_s`` while the replica is unusable."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + patience_s
    turns = asyncio.Semaphore(GROUPS_AT_ONCE)

    async def change(group: GroupId) -> ChangeStoreReply:
        async with turns:
            while True:
                try:
                    return await change_store(shell, ChangeStore(group, action, location=location))
                except CorgiError as error:
                    if error.code != "store-unusable" or clock() >= deadline:
                        raise
                await asyncio.sleep(POLL_S)

    replies = await asyncio.gather(*map(change, groups))
    return ReplicaCounts(sum([one.present for one in replies]), sum([one.absent for one in replies]))


@write_call
async def change_store(shell: Shell, change: ChangeStore) -> ChangeStoreReply:
    return await ask_for(shell, change, ChangeStoreReply, group=change.group, timeout_s=CHANGE_S)


def new_ticket() -> int:
    return 1 + secrets.randbits(62)


async def _describe(shell: Shell, request: DescribeStore) -> DescribeStoreReply:
    return await ask_for(shell, request, DescribeStoreReply, group=request.group)
