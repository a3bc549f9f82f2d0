"""Dead-lettering for share groups: holds the messages back and retries until their letters are stored."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from corgi.base.errors import BY_NUMBER, CHECKPOINT_MOVED
from corgi.base.ids import Offset
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.service.host import ServiceHost

REJECTED = b"rejected"
RELEASED_TOO_OFTEN = b"released too often"
NEVER_ACKNOWLEDGED = b"not acknowledged within the delivery limit"
RETRY_FOR_S = 10.0


class ShareDeadLetters:
    """If the letters cannot be stored within ``RETRY_FOR_S``, the messages return to their queues."""

    def __init__(self, host: ServiceHost, led: LedPartitions, letters: DeadLetters) -> None:
        self._host = host
        self._led = led
        self._letters = letters
        self._retries: list[Callable[[], None]] = []

    @property
    def retrying(self) -> bool:
        return bool(self._retries)

    def bury(
        self, work: GroupConsumers, dead: Mapping[bytes, list[Offset]], then: Callable[[int], None] = lambda _: None
    ) -> None:
        """Dead-letter these messages, grouped by reason. Call ``then`` once, with 0 or the first error.

        Their queues wait until then.
        """
        work.dispatch.withheld.settling.update(*dead.values())
        errors: list[int] = []

        def ended(error: int) -> None:
            errors.append(error)
            if len(errors) == len(dead):
                then(next(filter(None, errors), 0))

        deadline = self._host.clock.now() + RETRY_FOR_S
        for reason, offsets in dead.items():
            self._attempt(work, reason, sorted(offsets), deadline, ended)

    def retry(self) -> None:
        """Repeat the attempts that have failed since the last call."""
        retries, self._retries = self._retries, []
        for attempt in retries:
            attempt()

    def _attempt(
        self, work: GroupConsumers, reason: bytes, offsets: list[Offset], deadline: float, then: Callable[[int], None]
    ) -> None:
        def ended(error: int) -> None:
            led = self._led.partitions.get((work.part.log.topic, work.part.log.partition)) is work.part
            # "checkpoint-moved": somebody else has just settled one of them; the next attempt skips it.
            transient = error and (error == CHECKPOINT_MOVED or BY_NUMBER[error].retryable)
            if transient and led and self._host.clock.now() < deadline:
                self._retries.append(partial(self._attempt, work, reason, offsets, deadline, then))
                return
            work.dispatch.withheld.settling.difference_update(offsets)
            if not error:
                work.dispatch.done(offsets)
            elif led:
                self._host.count("share_messages_not_buried", len(offsets))
                self._host.note("dead-letters-failed", work.part.group, BY_NUMBER[error].meaning)
                for offset in offsets:
                    work.dispatch.failed(offset, 0)
                work.dispatch.reopen(offsets)
            work.wake_consumers()
            then(error)

        self._letters.bury(work.part, work.name, offsets, work.dispatch.settled.tries, ended, reason)
