"""Settling the messages that were found to be past their expiry time when they were about to be delivered.

They are dropped, or with ``queue_dead_letters`` moved to the dead letters. Their successors in an ordered queue wait
until that is recorded, because a later leader with a slower clock might otherwise deliver them out of order.

Invariant: each consumer group has at most one such write in progress in a partition.
"""

from collections.abc import Sequence
from functools import partial

from corgi.base.ids import Offset
from corgi.base.jobs.settlements import EXPIRED_LETTER, Cause
from corgi.broker.queues.endings import Endings, Order
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import error_number_of

COMMAND_MESSAGES_MAX = 2_000
REASON = EXPIRED_LETTER.encode()


class Expiry:
    """Empties ``Expired.offsets``."""

    def __init__(self, host: ServiceHost, led: LedPartitions, endings: Endings) -> None:
        self._host = host
        self._endings = endings
        self._writing: set[GroupConsumers] = set()
        self._failed: list[GroupConsumers] = []  # they continue at the next tick
        led.when_expired.append(self._write)
        led.when_ticked.append(self._tick)
        led.when_ended.append(self._ended)

    def _write(self, work: GroupConsumers) -> None:
        if work.dispatch.expired.offsets and not (work.part.ended or work in self._writing):
            self._writing.add(work)
            self._host.driver.spawn(self._expire(work, work.dispatch.expired.offsets[:COMMAND_MESSAGES_MAX]))

    async def _expire(self, work: GroupConsumers, offsets: Sequence[Offset]) -> None:
        letter = REASON if work.part.log.settings.queue_dead_letters else b""
        order = Order(Cause.EXPIRY, is_withheld=True, letter=letter)
        error = await error_number_of(self._endings.end(work, set(offsets), order))
        if error and not work.part.ended:
            self._failed.append(work)
            return
        self._writing.discard(work)
        if not error:
            self._host.count("queue_messages_expired", len(offsets))
            work.dispatch.expired.recorded(len(offsets))
            work.wake_consumers()
            self._host.later(partial(self._write, work))

    def _ended(self, part: Partition, *_: object) -> None:
        """Forget its failed writes now, because a node without partitions has no ticks."""
        for work in [work for work in self._failed if work.part is part]:
            self._failed.remove(work)
            self._writing.discard(work)

    def _tick(self, _now: float) -> None:
        failed, self._failed = self._failed, []
        for work in failed:
            self._writing.discard(work)
            self._write(work)
