"""Log warnings that explain why a member of a consumer group receives nothing.

A dead member keeps its partitions until its session expires, and without a majority of nodes there is no coordinator.
"""

import asyncio
import logging
from collections.abc import Callable

from corgi.base.errors import CorgiError
from corgi.client.core.membership import Membership
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import DescribeGroup, DescribeGroupReply

POLL_S = 1.0  # longer than a handover between live members
SHOWN = 3  # members named in a warning
HELD = "is idle because other members own all partitions; a dead member keeps them until its session expires"
LEADERLESS = "is waiting for a coordinator"
logger = logging.getLogger("corgi.client")


async def warn_while_idle(shell: Shell, membership: Membership, idle: Callable[[], bool]) -> None:
    """Watch a member until it leaves. ``idle`` returns whether it has no units.

    Only one member per client and consumer group reports at a time, so a thousand members cost no more than one.
    """
    group = membership.options.group

    def waits() -> bool:
        return not membership.ended and (not membership.joined or idle())

    while not membership.ended:
        await asyncio.sleep(POLL_S)
        if waits() and group not in shell.waiting:
            shell.waiting.add(group)
            try:
                await _report(shell, membership, waits)
            finally:
                shell.waiting.discard(group)


async def _report(shell: Shell, membership: Membership, waits: Callable[[], bool]) -> None:
    """Log each cause once, and log when the member resumes."""
    reported, group = "", membership.options.group
    while waits():
        if not membership.joined or reported != HELD:
            what, more = await _holders(shell, membership) if membership.joined else _no_coordinator(shell, group)
            if what and what != reported:
                logger.warning("consumer group %r: %s%s", group, what, more)
                reported = what
        await asyncio.sleep(POLL_S)
    if reported and not membership.ended:
        logger.warning("consumer group %r: has resumed", group)


def _no_coordinator(shell: Shell, group: str) -> tuple[str, str]:
    routing = shell.core.routing
    if not routing.links:
        return "", ""  # the client logs that once for all consumers
    alone = routing.no_majority(routing.home(group), "no leader can be elected")
    return LEADERLESS, f": {alone.message}" if alone is not None else ""


async def _holders(shell: Shell, membership: Membership) -> tuple[str, str]:
    if membership.missing:
        return "", ""  # missing topics have their own warning
    group = membership.options.group
    try:
        found = await ask_for(shell, DescribeGroup(group), DescribeGroupReply, group=shell.core.routing.home(group))
    except CorgiError:
        return "", ""
    holders = {cursor.member for cursor in found.cursors}
    if membership.member in holders:
        return "", ""  # the assignment is in flight
    members = sorted([one for one in found.members if one.member in holders], key=lambda one: -one.silent_ms)
    heard = ", ".join([f"{one.member} (last heartbeat {one.silent_ms / 1000:.1f} s ago)" for one in members[:SHOWN]])
    return (HELD, f": {heard}") if members else ("", "")
