"""Subscriptions and their streams: a position in each partition that only moves forward, across failovers.

A stream is one partition of a subscription. It is attached to one node, which pushes batches as credit allows. When
that node is lost, the stream attaches to another at the first offset that it has not received. Each record is therefore
delivered once and in order. Records below the position are dropped, and a gap or a corrupt batch makes the stream
reattach.

    unplaced --(offset looked up)--> detached --> attaching --> attached --> ended
                                        ^------------'--------------'   link lost, node stopping, leader moved
"""

from collections import deque
from collections.abc import Callable
from enum import Enum
from typing import NamedTuple

lazy import crc32c

from corgi.base.batches.batch import (
    ATTRIBUTE_CONTROL,
    CRC_FROM,
    HEADER_BYTES,
    LENGTH_OVERHEAD,
    BatchHeader,
    parse_header,
)
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.base.limits import KIB
from corgi.base.support.backoff import Backoff
from corgi.client.core.routing import NO_NODE

WINDOW_MIN = 64 * KIB  # minimum credit per partition, however many share the prefetch
DAMAGE_MAX = 6  # attachments that hit a corrupt batch at the same offset before the subscription fails


class StreamState(Enum):
    UNPLACED = "unplaced"
    DETACHED = "detached"
    ATTACHING = "attaching"
    ATTACHED = "attached"
    ENDED = "ended"


class Start(NamedTuple):
    """A start position: "earliest", "latest", "offset" with an offset, or "time" with ms since the Unix epoch."""

    kind: str
    number: int = 0


class Delivery(NamedTuple):
    """One batch for the consumer, which skips records below ``wanted``.

    ``end`` is the partition's end offset when the batch was pushed, from which the consumer computes its lag.
    """

    partition: int
    batch: memoryview
    wanted: Offset
    next_offset: Offset
    end: Offset


class Stream:
    """One partition of a subscription. ``position`` is the next offset to receive."""

    __slots__ = (
        "attached_once",
        "avoid",
        "backoff",
        "buffered_bytes",
        "damaged",
        "end",
        "full_at",
        "gap_at",
        "group",
        "id",
        "node",
        "owed",
        "partition",
        "passed",
        "position",
        "received",
        "retry_at",
        "start",
        "state",
        "subscription",
        "topic",
        "window",
    )

    def __init__(
        self, subscription: Subscription, topic: TopicId, partition: int, group: int, start: Start, backoff: Backoff
    ) -> None:
        self.subscription = subscription
        self.topic = topic
        self.partition = partition
        self.group = group
        self.start = start
        self.backoff = backoff
        self.state = StreamState.UNPLACED
        self.position = Offset(-1)
        self.passed = Offset(-1)  # the last position that it has reached by passing markers or aborted batches
        self.received = False  # whether a batch has been queued for the consumer
        self.id = 0  # unique per attachment, so that late pushes for an earlier one are ignored
        self.node = NO_NODE
        self.avoid = NO_NODE
        self.retry_at = 0.0
        self.buffered_bytes = 0  # bytes received and not yet consumed
        self.owed = 0  # bytes consumed and not yet granted as credit; negative after the window has shrunk
        self.window = WINDOW_MIN  # the credit that it has when everything is consumed and granted
        self.gap_at = Offset(-1)
        self.damaged = 0
        self.attached_once = False
        self.full_at = -1.0  # since when all connections have been at their subscription limit
        self.end = Offset(-1)
        if start.kind == "offset":
            self.place(Offset(start.number))
        elif start.kind == "earliest":
            self.place(Offset(0))

    def place(self, offset: Offset) -> None:
        """Set the resolved start offset."""
        self.position = offset
        self.state = StreamState.DETACHED

    def detach(self, avoid: NodeId = NO_NODE) -> None:
        """Reattach at the next flush, preferably to a node other than ``avoid``."""
        if self.state is not StreamState.ENDED and self.state is not StreamState.UNPLACED:
            self.state = StreamState.DETACHED
            self.subscription.on_detached(self)
            self.node = NO_NODE
            self.avoid = avoid
            self.retry_at = 0.0


class Subscription:
    """A subscription to some partitions of a topic. ``notify`` is called when a batch is ready or it has failed."""

    def __init__(
        self,
        topic: str,
        partitions: tuple[int, ...] | None,
        start: Start | dict[int, Start],
        prefetch_bytes: int,
        notify: Callable[[], None],
        on_detached: Callable[[Stream], None],
        on_owing: Callable[[Stream], None],
        labels: tuple[str, str] = ("", ""),
        committed: bool = True,
    ) -> None:
        self.topic = topic
        self.committed = committed  # read-committed isolation
        self.labels = labels  # consumer group and member
        self.filter = ""  # the consumer group's, as of the latest push, so it is never older than a batch
        self.wanted = partitions
        self.start = start
        self.streams: dict[int, Stream] = {}
        self.error: CorgiError | None = None
        self.closed = False
        self.attached = False  # every partition has been attached at least once
        self.unattached = 0  # partitions that have never been attached
        self.deliveries = 0
        self.attachments = 0
        self.dropped = 0  # duplicate records dropped
        self.gaps = 0
        self.damages = 0
        self.on_detached = on_detached
        self._on_owing = on_owing
        self._prefetch_bytes = prefetch_bytes
        self._notify = notify
        self._ready: deque[Delivery] = deque()

    # Consumer calls

    def __len__(self) -> int:
        """Return the number of batches ready to be taken."""
        return len(self._ready)

    def take(self) -> Delivery | None:
        """Return the next batch in arrival order, and count its bytes as consumed."""
        if not self._ready:
            return None
        delivery = self._ready.popleft()
        stream = self.streams[delivery.partition]
        size = len(delivery.batch)
        stream.buffered_bytes -= size
        self._consumed(stream, size)
        return delivery

    def positions(self) -> dict[int, int]:
        """Return the first offset of each partition that has not been taken."""
        received: dict[int, int] = {number: stream.position for number, stream in self.streams.items()}
        return received | {delivery.partition: delivery.wanted for delivery in reversed(self._ready)}

    def close(self) -> None:
        """Drop the unread batches at once. Its streams refer to it, so only the garbage collector would free them."""
        self.closed = True
        self._ready.clear()

    def start_of(self, partition: int) -> Start:
        """Return the start position of one of the subscription's original partitions."""
        if isinstance(self.start, dict):
            return self.start[partition]
        return self.start

    def window(self, ahead_bytes: float) -> int:
        """Return the credit of each stream, in bytes. ``ahead_bytes`` is the limit of the link."""
        return max(WINDOW_MIN, int(min(self._prefetch_bytes, ahead_bytes)) // max(1, len(self.streams)))

    # Events

    def deliver(
        self,
        stream: Stream,
        payload: memoryview,
        lengths: tuple[int, ...],
        end: Offset,
        start: Offset = Offset(-1),  # noqa: B008 (a number)
    ) -> None:
        """Handle pushed batches, which are all those stored from offset ``start`` on (-1 if not reported).

        Raises "malformed-frame" if the lengths do not match the payload.
        """
        if sum(lengths) != len(payload) or min(lengths, default=0) < 0:
            raise CorgiError("malformed-frame", "the lengths of pushed batches contradict the payload")
        stream.end = end
        stream.backoff.reset()
        at = 0
        for length in lengths:
            if not self._accept(stream, payload[at : at + length], end, start):
                break
            at += length
        if self._ready or self.error is not None:
            self._notify()

    def pass_hidden(self, stream: Stream, start: Offset, passed: Offset) -> None:
        """Advance past the markers and aborted batches at the end of a push from ``start``, unless that was refused."""
        is_accepted = stream.state in (StreamState.ATTACHING, StreamState.ATTACHED)
        if is_accepted and 0 <= start <= stream.position:
            stream.position = stream.passed = passed
            self._notify()

    def fail(self, error: CorgiError) -> None:
        """Fail the subscription. Batches already received can still be taken."""
        if self.error is None and not self.closed:
            self.error = error
            self._notify()

    def on_attached(self, stream: Stream) -> None:
        """Handle a stream attaching or reattaching."""
        if not stream.attached_once:
            stream.attached_once = True
            self.unattached -= 1
        if not self.unattached and not self.attached:
            self.attached = True
            self._notify()

    def _accept(self, stream: Stream, batch: memoryview, end: Offset, start: Offset) -> bool:
        """Queue one batch. Return False if the stream must reattach."""
        header = _checked(batch)
        if header is None:
            return self._damaged(stream)
        first, last = Offset(header.base_offset), header.base_offset + header.last_offset_delta
        if last < stream.position:
            self.dropped += header.record_count
            self._consumed(stream, len(batch))
            return True
        vouched = 0 <= start <= stream.position  # the node confirms that any gap is real, such as from compaction
        if first > stream.position and not vouched and stream.gap_at != stream.position:
            # Either retention removed the gap or a push was lost. Reattach, and accept a gap that recurs at this
            # offset.
            self.gaps += 1
            stream.gap_at = stream.position
            stream.detach(stream.node)
            return False
        wanted = Offset(max(stream.position, first))
        self.dropped += wanted - first
        stream.position = Offset(last + 1)
        stream.damaged = 0
        if header.attributes & ATTRIBUTE_CONTROL:
            self._consumed(stream, len(batch))
            return True
        stream.buffered_bytes += len(batch)
        self.deliveries += 1
        self._ready.append(Delivery(stream.partition, batch, wanted, stream.position, end))
        stream.received = True
        return True

    def _consumed(self, stream: Stream, size: int) -> None:
        """Count consumed bytes. Credit is granted half a window at a time."""
        stream.owed += size
        if stream.owed * 2 >= stream.window:
            self._on_owing(stream)

    def _damaged(self, stream: Stream) -> bool:
        self.damages += 1
        stream.damaged += 1
        if stream.damaged < DAMAGE_MAX:
            stream.detach(stream.node)
            return False
        stream.state = StreamState.ENDED
        self.fail(
            CorgiError(
                "record-damaged",
                f"every node sends a damaged batch at offset {stream.position} of {self.topic}/{stream.partition}",
            )
        )
        return False


def _checked(batch: memoryview) -> BatchHeader | None:
    """Return the header if the batch is complete and intact, else None."""
    if len(batch) < HEADER_BYTES:
        return None
    header = parse_header(batch)
    if header.length + LENGTH_OVERHEAD != len(batch) or header.last_offset_delta < 0:
        return None
    if crc32c.crc32c(batch[CRC_FROM:]) != header.crc:
        return None
    return header
