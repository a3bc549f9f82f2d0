"""Selection and reading of the messages for one ShareFetch response, within the client's and the group's limits."""

from __future__ import annotations

from corgi.base.errors import NOT_LEADER
from corgi.base.ids import Offset
from corgi.broker.queues.shares.dead_letters import NEVER_ACKNOWLEDGED, ShareDeadLetters
from corgi.broker.queues.shares.sessions import Acquired, Exchange, Share, SharePart
from corgi.broker.queues.storage.reading import pick
from corgi.broker.service.group_settings import ShareSettings
from corgi.broker.service.host import ServiceHost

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
    if deliveries >= delivery_limit - 1:
        return 1
    return max(1, records_max >> (deliveries - threshold + 1))


class Acquisition:
    """Takes messages from the dispatchers of a session's partitions, and reads them into the response."""

    def __init__(self, host: ServiceHost, dead_letters: ShareDeadLetters) -> None:
        self._host = host
        self._dead_letters = dead_letters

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
            taken: list[Offset] = []
            for offset in offered:
                allowed = response_limit(share.deliveries(offset), settings.attempts, exchange.request.records_max)
                if count >= min(limit, allowed):
                    break
                taken.append(offset)
                count, limit = count + 1, min(limit, allowed)
            share.give_back(offered[len(taken) :])
            if taken:
                exchange.part(share).taken = taken
            else:
                share.at.idle[share] = None
        if session.shares:  # rotate, so that each partition is first in turn
            first = next(iter(session.shares))
            session.shares[first] = session.shares.pop(first)

    def read(self, exchange: Exchange, settings: ShareSettings) -> bool:
        """Read the taken messages and lock them; give back those that do not fit. Return False while the disk reads."""
        for part in exchange.parts.values():
            share = part.share
            if not part.taken or share is None:
                continue
            part.taken = [] if share.ended else [offset for offset in part.taken if offset in share.out]
            if not self._read_partition(exchange, part, share, settings):
                return False
            share.give_back(part.taken)
            part.taken = []
        return True

    @staticmethod
    def _unsent(share: Share) -> list[Offset]:
        """Return the messages to deliver again, and release those that were settled through the previous leader."""
        dispatch = share.at.dispatch
        logged = dispatch.settled  # a deleted message counts as settled, but keeps its lock
        if settled := [offset for offset in share.unsent if logged.has(offset) and offset not in logged.tries]:
            share.unsent.difference_update(settled)
            for offset in settled:
                share.locks.pop(offset, None)
            dispatch.done(settled, share.client)
            share.at.wake_consumers()
        return sorted(share.unsent.intersection(share.out))

    def _offered(self, share: Share, settings: ShareSettings, wanted: int) -> list[Offset]:
        """Take up to ``wanted`` messages from the dispatcher, and dead-letter those that have no delivery left."""
        work = share.at
        work.read_committed = settings.read_committed
        if settings.locks_max is None:
            wanted = min(wanted, MEMBER_LOCKS_DEFAULT - len(share.out))
        else:
            wanted = min(wanted, settings.locks_max - sum([len(one.out) for one in work.shares.values()]))
        if wanted <= 0 or work.absent or work.awaits_deleted_lock():
            return []
        if work.dispatch.queues.ready_count < wanted and work.scan():
            work.part.wake(work.part)
        offered = sorted(work.dispatch.take(share, wanted))
        if offered and work.dispatch.turns.spare:
            work.wake_consumers()
        if offered and offered[0] < work.part.deleting_to:
            # Retention waits for a lock that has not expired in elapsed time, which may lag.
            locked = dict(work.dispatch.settled.tries.locks(work.elapsed_ms()))
            for offset in [offset for offset in offered if offset < work.part.deleting_to and offset not in locked]:
                work.dispatch.failed(offset, work.steady_ms() + DELETION_WAIT_MS)
            offered = [offset for offset in offered if offset in share.out]
            work.schedule()
        exhausted = {offset for offset in offered if share.deliveries(offset) >= settings.attempts}
        if exhausted:
            self._dead_letters.bury(work, {NEVER_ACKNOWLEDGED: list(exhausted)})
        return [offset for offset in offered if offset not in exhausted]

    def _read_partition(self, exchange: Exchange, part: SharePart, share: Share, settings: ShareSettings) -> bool:
        """Move batches from ``part.taken`` into the response. Only its first batch may exceed the byte limit."""
        expires_at = self._host.clock.now() + settings.lock_s
        expires_ms = share.at.elapsed_ms() + int(settings.lock_s * 1000)
        while part.taken and exchange.size < exchange.request.bytes_max:
            picked = pick(share.at, part.taken, share, 1, held=share.unsent)  # exactly one batch
            share.unsent.difference_update(picked.gone)  # the member may be handling them, so their locks remain
            if exchange.size and exchange.size + picked.size > exchange.request.bytes_max:
                part.taken += picked.offsets
                break
            part.buffers += picked.buffers
            exchange.size += picked.size
            for offset in picked.offsets:
                deliveries = max(share.deliveries(offset) + (offset not in share.unsent), 1)
                if offset in share.unsent:
                    share.unsent.remove(offset)
                    part.resent.append(offset)
                share.locks.pop(offset, None)
                share.locks[offset] = expires_at
                part.locked.append((offset, expires_ms, deliveries))
                _add_acquired(part.acquired, offset, deliveries)
            if picked.waiting:
                return False
            if picked.error is not None:
                part.error, part.text = picked.error.kind.number, picked.error.message
            if not picked.offsets:
                break
        return True


def _add_acquired(acquired: list[Acquired], offset: Offset, deliveries: int) -> None:
    if acquired and acquired[-1].last + 1 == offset and acquired[-1].deliveries == deliveries:
        acquired[-1] = acquired[-1]._replace(last=offset)
    else:
        acquired.append(Acquired(offset, offset, deliveries))
