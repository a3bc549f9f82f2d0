"""Settling the messages that were found to be past their expiry time when they were about to be delivered.

They are dropped, or with ``queue_dead_letters`` moved to the dead letters. Their successors in an ordered queue wait
until that is recorded, because a later leader with a slower clock might otherwise deliver them out of order.

Invariant: each consumer group has at most one such write in progress in a partition.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from corgi.base.end_notices import EXPIRED
from corgi.base.errors import BY_NUMBER, CHECKPOINT_MOVED
from corgi.base.ids import Offset
from corgi.base.settlements import EXPIRED_LETTER, Cause
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.service.end_notices import EndNotices
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import error_number_of
from corgi.state.settled import ranges_of
from corgi.state.settlement_records import Settlement

COMMAND_MESSAGES_MAX = 2_000
REASON = EXPIRED_LETTER.encode()


class Expiry:
    """Empties ``Expired.offsets``."""

    def __init__(self, host: ServiceHost, led: LedPartitions, letters: DeadLetters, notices: EndNotices) -> None:
        self._host = host
        self._led = led
        self._letters = letters
        self._notices = notices
        self._notified: dict[GroupConsumers, set[Offset]] = {}  # the messages of a failed write have their notices
        self._writing: set[GroupConsumers] = set()
        self._failed: list[GroupConsumers] = []  # they continue at the next tick
        led.when_expired.append(self._write)
        led.when_ticked.append(self._tick)
        led.when_ended.append(self._ended)

    def _write(self, work: GroupConsumers) -> None:
        expired = work.dispatch.expired.offsets
        if work in self._writing:
            return
        notified = self._notified.pop(work, set())
        if work.part.ended or not expired:
            return
        self._writing.add(work)
        offsets = expired[:COMMAND_MESSAGES_MAX]
        if self._notices.are_wanted(work.part.log.topic, work.name):
            self._host.driver.spawn(self._notify_and_settle(work, offsets, notified))
        else:
            self._settle(work, offsets)

    async def _notify_and_settle(self, work: GroupConsumers, offsets: Sequence[Offset], notified: set[Offset]) -> None:
        part = work.part
        why = REASON if part.log.settings.queue_dead_letters else b""
        new = set(offsets) - notified
        notices = self._notices.write_for_messages(part.group, part.log, work.name, new, EXPIRED, error=why)
        error = await error_number_of(notices)
        if error or part.ended:
            self._written(work, offsets, error)
        else:
            self._notified[work] = set(offsets)
            self._settle(work, offsets)

    def _settle(self, work: GroupConsumers, offsets: Sequence[Offset]) -> None:
        if work.part.log.settings.queue_dead_letters:
            tries = work.dispatch.settled.tries
            self._letters.bury(work.part, work.name, offsets, tries, partial(self._buried, work, offsets), REASON)
        else:
            self._drop(work, offsets)

    def _buried(self, work: GroupConsumers, offsets: Sequence[Offset], error: int) -> None:
        if error and error != CHECKPOINT_MOVED and not BY_NUMBER[error].retryable and not work.part.ended:
            self._host.note("dead-letters-refused", work.part.group, BY_NUMBER[error].meaning)
            self._drop(work, offsets)
        else:
            self._written(work, offsets, error)

    def _drop(self, work: GroupConsumers, offsets: Sequence[Offset]) -> None:
        settlement = Settlement(ranges_of(offsets), cause=Cause.EXPIRY)
        self._led.write_settlement(work.part, work.name, settlement, partial(self._written, work, offsets))

    def _written(self, work: GroupConsumers, offsets: Sequence[Offset], error: int, _text: str = "") -> None:
        if work.part.ended:
            self._writing.discard(work)
            self._notified.pop(work, None)
        elif error:
            self._failed.append(work)
        else:
            self._writing.discard(work)
            self._host.count("queue_messages_expired", len(offsets))
            work.dispatch.settled = self._led.settled(work.part, work.name)
            work.dispatch.expired.recorded(len(offsets))
            work.wake_consumers()
            self._host.later(partial(self._write, work))

    def _ended(self, part: Partition, *_: object) -> None:
        """Forget its failed writes now, because a node without partitions has no ticks."""
        for work in [work for work in self._failed if work.part is part]:
            self._failed.remove(work)
            self._written(work, (), 0)

    def _tick(self, _now: float) -> None:
        failed, self._failed = self._failed, []
        for work in failed:
            self._writing.discard(work)
            self._write(work)
