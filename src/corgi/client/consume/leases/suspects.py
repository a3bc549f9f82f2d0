"""Messages whose previous consumer died, since one of them may have crashed it.

Only a message that the leader knows to have started uses up an attempt when its consumer dies. A start is normally
reported a little later, which a quick crash prevents. A suspect therefore starts only after the leader has confirmed
the report. After two failed attempts, and on its last attempt, it runs while no other suspect runs in the same client.
A poison message thus runs out of attempts, and its neighbours do not.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from functools import partial
from typing import cast

from corgi.base.ids import Offset
from corgi.client.consume.leases.held_messages import QueueMessage
from corgi.client.consume.leases.queue_partition import QueuePartition
from corgi.client.consume.retry_policy import RetryPolicy
from corgi.client.core.queue_workers import QueueWorkers

ALONE_FROM_ATTEMPT = 3

Confirmed = Callable[[bool], None]


class Suspects:
    """The suspects of one consumer. ``offer`` is called with one that had to wait, when it may be taken again."""

    def __init__(self, workers: QueueWorkers, policy: RetryPolicy, offer: Callable[[QueueMessage], None]) -> None:
        self._workers = workers
        self._policy = policy
        self._offer = offer
        self._admitted: dict[int, QueueMessage] = {}  # by id()
        self._unconfirmed: dict[int, Confirmed] = {}

    def admit(self, message: QueueMessage) -> bool:
        """Return whether a suspect may be taken now."""
        alone = message.attempt >= ALONE_FROM_ATTEMPT or not self._policy.allows(message.attempt + 1)
        if not self._workers.isolation.enter(id(message), partial(self._retry, message), alone=alone):
            return False
        self._admitted[id(message)] = message
        return True

    def start(self, message: QueueMessage, then: Confirmed) -> None:
        """Report an admitted suspect to the leader. ``then`` receives whether it may start."""
        if id(message) in self._admitted and message.held.has(message):
            self._unconfirmed[id(message)] = then
            self._report(message)
        else:
            then(False)

    def attached(self, partition: QueuePartition) -> None:
        """Repeat the reports that the previous attachment has not confirmed."""
        for message in [self._admitted[key] for key in self._unconfirmed]:
            if message.held is partition:
                self._report(message)

    def left(self, partition: QueuePartition, offsets: Container[int]) -> None:
        """End the isolation of messages that were returned, or whose settlement was answered.

        An earlier end would let the next suspect crash the process before the settlement is sent.
        """
        for key, message in list(self._admitted.items()):
            if message.held is partition and message.offset in offsets and not partition.has(message):
                del self._admitted[key]
                self._workers.isolation.leave(key)
                if (then := self._unconfirmed.pop(key, None)) is not None:
                    then(False)

    def lost(self, partition: QueuePartition) -> None:
        """End the isolation of the messages that a partition no longer holds."""
        if self._admitted:
            self.left(partition, {one.offset for one in self._admitted.values()}.difference(partition.held()))

    def _retry(self, message: QueueMessage) -> None:
        if message.held.has(message):
            self._offer(message)

    def _report(self, message: QueueMessage) -> None:
        partition = cast("QueuePartition", message.held)
        number = partition.work.number

        def answered(confirmed: bool) -> None:
            current = confirmed and partition.work.number == number
            if current and (then := self._unconfirmed.pop(id(message), None)) is not None:
                then(partition.start(message))

        self._workers.begun(partition.work, Offset(message.offset), answered)
