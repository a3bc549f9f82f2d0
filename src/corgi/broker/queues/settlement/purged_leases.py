"""What a purge does to the jobs with timed leases, whose holders it cannot ask or stop.

As in a cancellation, they are settled, so they are not delivered again, and their leases last, so their keys wait.
"""

from __future__ import annotations

from collections.abc import Iterable

from corgi.base import levels
from corgi.base.end_notices import PURGED
from corgi.base.ids import Offset
from corgi.base.offset_ranges import ranges_of
from corgi.base.settlements import Cause
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.service.end_notices import EndNotices
from corgi.state.settled import RANGES_MAX
from corgi.state.settlement_records import Settlement


async def purge_leased(
    led: LedPartitions, notices: EndNotices, consumers: GroupConsumers, offsets: Iterable[Offset], by: str
) -> None:
    """Settle those of these jobs that have timed leases. The caller withholds them. Raises CorgiError."""
    part = consumers.part
    if part.shared.host.groups[part.group].level < levels.PURGED_LEASES:
        return  # the log would forget the leases
    timed = consumers.timed
    leased = [offset for offset in offsets if offset in timed.leases or offset in timed.out]
    unsettled = [offset for offset in leased if not consumers.dispatch.is_gone(offset)]
    await notices.write_for_messages(part.group, part.log, consumers.name, unsettled, PURGED, running=set(unsettled))
    ranges = ranges_of(unsettled)
    for first in range(0, len(ranges), RANGES_MAX):
        settlement = Settlement(tuple(ranges[first : first + RANGES_MAX]), by=by, cause=Cause.PURGE, keeps_leases=True)
        await led.write(part, consumers.name, settlement)
        part.shared.host.driver.record_write()
