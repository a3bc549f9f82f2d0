"""The due times of a client's delayed messages, which must not decrease when a node with a slower clock takes over."""

from msgspec.structs import replace

from corgi.base.ids import TopicId
from corgi.wire.dedup_messages import PublishOnce
from corgi.wire.delay_messages import PublishLater

REMEMBERED_MAX = 1_024  # pairs of partition and delay


class LastDueTimes:
    """The latest due time for each topic, partition and delay."""

    def __init__(self) -> None:
        self._due_ms: dict[tuple[TopicId, int, int], int] = {}

    def applied_to(self, request: PublishOnce | PublishLater) -> PublishOnce | PublishLater:
        """Return a request with the due time of its predecessor."""
        if request.due_ms >= 0 or request.delay_ms < 0:
            return request
        return replace(request, not_before_ms=self._due_ms.get((request.topic, request.partition, request.delay_ms), 0))

    def note(self, request: PublishOnce | PublishLater, due_ms: int) -> None:
        """Remember the due time that a request has got."""
        if request.due_ms >= 0 or request.delay_ms < 0:
            return
        same_delay = request.topic, request.partition, request.delay_ms
        if len(self._due_ms) >= REMEMBERED_MAX and same_delay not in self._due_ms:
            self._due_ms.clear()
        self._due_ms[same_delay] = due_ms
