"""Cancelling the timers of a topic in one Paxos group, for a purge."""

from collections.abc import Iterator
from typing import NamedTuple

from corgi.base.errors import UNSETTLED, CorgiError, error_from_number
from corgi.base.ids import DELAY, Offset
from corgi.base.jobs.end_notices import PURGED
from corgi.base.jobs.origin_headers import is_named
from corgi.broker.queues.partition import Partition
from corgi.broker.service.end_notices import EndNotices, Notice
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import stepwise
from corgi.core.state.commands import guard_timers_at
from corgi.core.state.consumers.group_uses import has_other_groups
from corgi.core.state.delays.timers import encode_ended
from corgi.wire.delay_bounds import SHARED_TIMERS

CANCELLED_TOGETHER = 500  # timers in one command
CANCELLED_MAX = 20_000  # timers in one request
TIMERS_PER_STEP = 500


class PendingTimer(NamedTuple):
    """A timer, and its offset in `__delay`."""

    id: bytes
    offset: Offset


async def purge_timers(
    host: ServiceHost, notices: EndNotices, part: Partition, group: str, before: int
) -> tuple[int, bool]:
    """Cancel the timers below the offset ``before`` in `__delay`. Return their number, and whether any are left.

    Call it within ``LedPartitions.leading``.
    """
    timers: list[PendingTimer] = []
    await stepwise(host, _collect(host, part, before, timers))
    if timers:
        check_only_group(host, part, group)
    more = len(timers) >= CANCELLED_MAX
    cancelled = 0
    for first in range(0, len(timers), CANCELLED_TOGETHER):
        count = await cancel_timers(
            host, notices, part, timers[first : first + CANCELLED_TOGETHER], Notice(PURGED), before
        )
        cancelled += count or 0
        more |= count is None  # the next request finds the others
    return cancelled, more


def check_only_group(host: ServiceHost, part: Partition, group: str) -> None:
    """Raise CorgiError "invalid-argument" if other consumer groups would lose the timers of this Paxos group too."""
    machine = host.groups[part.group].machine
    logs = [machine.partitions[part.log.topic, number] for number in machine.open_partitions[part.log.topic]]
    if any(has_other_groups(machine.settled, machine.cursors, log, group) for log in logs):
        raise CorgiError("invalid-argument", SHARED_TIMERS)


def _collect(host: ServiceHost, part: Partition, before: int, timers: list[PendingTimer]) -> Iterator[None]:
    """Add the timers that are due first to ``timers``."""
    frozen = host.groups[part.group].machine.timers.by_id.freeze()
    for seen, key in enumerate(frozen.in_order((part.log.topic,))):
        if key is not None:
            id_, timer = frozen.decode(key)
            if timer.offset < before:
                timers.append(PendingTimer(id_, timer.offset))
        if len(timers) >= CANCELLED_MAX:
            return
        if key is None or not seen % TIMERS_PER_STEP:
            yield


async def cancel_timers(
    host: ServiceHost, notices: EndNotices, part: Partition, timers: list[PendingTimer], notice: Notice, before: int
) -> int | None:
    """Cancel the pending ones among these timers, and return their number. If one fires first, cancel none."""
    group = host.groups[part.group]
    if not group.is_serving:
        raise CorgiError("not-leader", "another node leads the partition")
    timers = [timer for timer in timers if timer.id in group.machine.timers.by_id]
    if not timers:
        return 0
    ids = [timer.id for timer in timers]
    endings = await notices.write_for_timers(part.group, part.log.topic, ids, notice, before=before)
    ended = encode_ended(ids, host.wall_ms(), cancelled=True)
    named = [timer for timer in timers if is_named(timer.id)]
    guards = [guard_timers_at(named)] if named else []  # a name may have been used again
    appends = [(DELAY, int(part.group), ended)]
    outcome = await notices.submit_with(endings, part.group, appends, guards, fence=part.ballot)
    error = outcome.appends[0].error if outcome.appends else outcome.error
    if error and error != UNSETTLED:
        raise error_from_number(error, outcome.detail)
    if not error:
        host.driver.record_write()
    return None if error else len(timers)
