"""Selection and reading of the messages for one ShareFetch response, within the client's and the group's limits."""

from bisect import bisect_left

from corgi.base.errors import NOT_LEADER
from corgi.base.ids import Offset
from corgi.base.jobs.settlements import NEVER_ACKNOWLEDGED
from corgi.broker.queues.settlement.leasing import Leasing
from corgi.broker.queues.shares.sessions import Exchange, Share, SharePart
from corgi.broker.queues.storage.reading import pick
from corgi.broker.queues.transitions import is_exhausted
from corgi.broker.service.group_settings import ShareSettings

MEMBER_LOCKS_DEFAULT = 2_000  # per member and partition, if the group has no limit of its own
DELETION_WAIT_MS = 250  # between checks of a message that retention is about to delete


def response_limit(deliveries: int, delivery_limit: int, records_max: int) -> int:
    """Return the largest response that may include a message that was already delivered so often.

    A message that crashes its consumer costs every message in the same response a delivery. So from half the limit on
    the response is halved with each delivery, and the last delivery is made alone, as in Kafka.
    """
    threshold = max(2, (delivery_limit + 1) // 2)
    if deliveries < threshold:
        return records_max
    if is_exhausted(deliveries + 1, delivery_limit):
        return 1
    return max(1, records_max >> (deliveries - threshold + 1))


class Acquisition:
    """Takes messages from the dispatchers of a session's partitions, and reads them into the response."""

    def __init__(self, leasing: Leasing) -> None:
        self._leasing = leasing

    def take(self, exchange: Exchange, settings: ShareSettings) -> None:
        """Fill ``taken`` of the request's partitions. Where there is nothing, register the member as idle."""
        session = exchange.session
        count, limit = 0, exchange.request.records_max
        for key, share in list(session.shares.items()):
            if share.ended:
                if share.wanted:
                    part = exchange.part(share)
                    part.error = part.error or NOT_LEADER
                del session.shares[key]
                continue
            if not share.wanted or count >= limit:
                continue
            if share.unsent and (again := self._unsent(share)[: limit - count]):
                exchange.part(share).taken = again
                count += len(again)
                continue
            offered = self._offered(share, settings, limit - count)
            taken, limit = _fitting(share, offered, count, limit, settings.attempts, exchange.request.records_max)
            count += len(taken)
            if len(taken) < len(offered):
                share.at.dispatch.returns.put_back(share, offered[len(taken) :])
            if taken:
                exchange.part(share).taken = taken
            else:
                share.at.idle[share] = None
        if session.shares:  # rotate, so that each partition is first in turn
            first = next(iter(session.shares))
            session.shares[first] = session.shares.pop(first)

    def read(self, exchange: Exchange) -> bool:
        """Read the taken messages, and give back those that do not fit. Return False while the disk reads."""
        for part in exchange.parts.values():
            share = part.share
            if not part.taken or share is None:
                continue
            part.taken = [] if share.ended else share.deliverable(part.taken)
            if not _read_partition(exchange, part, share):
                return False
            if part.taken:
                share.at.dispatch.returns.put_back(share, part.taken)
                part.taken = []
        return True

    def _unsent(self, share: Share) -> list[Offset]:
        """Return the messages to deliver again, and release those that were settled through the previous leader."""
        work, leased = share.at, share.leased_among(sorted(share.unsent))
        logged = work.dispatch.settled  # a deleted message counts as settled, but keeps its lease
        if settled := [offset for offset in leased if logged.has(offset) and offset not in logged.tries]:
            self._leasing.drop(work, settled)
            work.wake_consumers()
        cancelled = [offset for offset in leased if offset >= work.part.log.start and logged.has(offset)]
        share.unsent = set(leased).difference(settled, cancelled)
        return sorted(share.unsent & work.timed.out.keys())

    def _offered(self, share: Share, settings: ShareSettings, wanted: int) -> list[Offset]:
        """Take up to ``wanted`` messages from the dispatcher, and dead-letter those that have no delivery left."""
        work, dispatch = share.at, share.at.dispatch
        dispatch.scanner.read_committed = settings.read_committed
        if settings.locks_max is None:
            wanted = min(wanted, MEMBER_LOCKS_DEFAULT - share.leased_count)
        else:
            reading = sum([len(one.out) for one in work.shares.values()])
            wanted = min(wanted, settings.locks_max - len(work.timed.out) - reading)
        if wanted <= 0 or work.absent:
            return []
        work.scan()
        offered = sorted(dispatch.delivery.take(share, wanted))
        if offered and dispatch.delivery.spare:
            work.wake_consumers()
        if offered and offered[0] < work.part.deleting_to:
            # Retention waits for a lease that has not expired in elapsed time, which may lag.
            locked = dict(dispatch.settled.tries.locks(work.elapsed_ms()))
            for offset in [offset for offset in offered if offset < work.part.deleting_to and offset not in locked]:
                dispatch.returns.failed(offset, work.steady_ms() + DELETION_WAIT_MS)
            offered = [offset for offset in offered if offset in share.out]
            work.schedule()
        return self._leasing.without_exhausted(work, share, offered, settings.attempts, NEVER_ACKNOWLEDGED)


def _fitting(
    share: Share, offered: list[Offset], count: int, limit: int, delivery_limit: int, records_max: int
) -> tuple[list[Offset], int]:
    """Return the leading messages that may join a response of ``count``, and the response's new ``limit``."""
    for offset, tried in share.at.dispatch.settled.tries.among(offered).items():
        position = bisect_left(offered, offset)
        allowed = min(limit, response_limit(tried.attempts, delivery_limit, records_max))
        if count + position >= allowed:
            return offered[: min(position, limit - count)], limit
        limit = allowed
    return offered[: limit - count], limit


def _read_partition(exchange: Exchange, part: SharePart, share: Share) -> bool:
    """Move batches from ``part.taken`` into the response. Only its first batch may exceed the byte limit."""
    while part.taken and (space := exchange.request.bytes_max - exchange.size) > 0:
        picked = pick(share.at, part.taken, share, space, held=share.unsent)
        share.unsent.difference_update(picked.gone)  # the member may be handling them, so their leases remain
        overflows = picked.size > space and bool(exchange.size or len(picked.lengths) > 1)
        if overflows:
            part.taken += picked.remove_last()
        part.buffers += picked.buffers
        part.read += picked.offsets
        exchange.size += picked.size
        if picked.waiting:
            return False
        if picked.error is not None:
            part.error, part.text = picked.error.kind.number, picked.error.message
        if overflows or picked.error is not None or not picked.offsets:
            break
    return True
