"""The producer: chooses partitions, adds records to batches, bounds the buffer and waits for topic metadata.

Every record takes this path, so it does only one lookup, one call of the compiled codec and two additions. All other
work is per batch. A record's handle is (outcome, index): its batch's outcome and its position in that batch.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from corgi.base.batches.batch import HEADER_BYTES
from corgi.base.errors import CorgiError, write_error
from corgi.base.jobs.job_headers import check_job_headers, long_key
from corgi.base.limits import JOB_KEY_BYTES_MAX, KIB
from corgi.base.records import RECORD_OVERHEAD_MAX, BatchBuilder, Header, encode_batch
from corgi.client.core.batch import Identity, Outcome, OutgoingBatch, PartitionQueue
from corgi.client.core.deferred import Deferred
from corgi.client.core.links import Chance, Clock
from corgi.client.core.options import QUORUM, ClientOptions
from corgi.client.core.routing import Routing, TopicRoute
from corgi.client.core.sender import Sender

Handle = tuple[Outcome, int]
Run = tuple[Outcome, int, int]  # outcome, index of the first record, number of records
RECORD_OVERHEAD = RECORD_OVERHEAD_MAX  # charged per record, so that empty records also fill the buffer
TURN_BYTES = 256 * KIB  # limit per publish_pairs call, so that the caller can yield to the event loop
CLOSED = -1  # the buffer size of a closed client
_NO_HEADERS: list[Header] = []


STICKY_BYTES = 16 * KIB  # keyless records stick to one partition for this much: fewer, larger batches (KIP-794)


class Lane:
    """A topic under one acknowledgement mode: its queues, and the sticky partition for keyless records."""

    __slots__ = ("batch_bytes", "keyed", "limit", "queues", "route", "sticky", "stuck")

    def __init__(self, route: TopicRoute, queues: list[PartitionQueue], batch_bytes: int, sticky: int) -> None:
        self.route = route
        self.queues = queues
        self.keyed = route.keyed
        self.batch_bytes = batch_bytes
        self.limit = route.batch_bytes_max - HEADER_BYTES  # a smaller record certainly fits
        self.sticky = sticky
        self.stuck = 0  # bytes published to the sticky partition since it was chosen


class Producer:
    """Calls ``need_topic`` when a topic's metadata is missing, and ``wake`` to request a flush."""

    def __init__(
        self,
        options: ClientOptions,
        routing: Routing,
        clock: Clock,
        chance: Chance,
        need_topic: Callable[[str], None],
        need_identity: Callable[[], None],
        wake: Callable[[], None],
    ) -> None:
        self.on_idle: Callable[[PartitionQueue], None] = lambda _: None  # see Sender
        self._new_sender = partial(
            Sender, options, routing, clock, chance, self._removed, need_identity, need_topic, self._report_idle
        )
        self.sender = self._new_sender()
        self.published = 0  # total bytes accepted by publish_values
        self.buffered = 0  # bytes published and not yet acknowledged or failed
        self.unobserved: Callable[[Outcome], None] | None = None  # see Outcome
        self.hold: Callable[[Deferred], bool] | None = None  # takes records that must wait for other writes
        self._options = options
        self._routing = routing
        self._clock = clock
        self._chance = chance
        self._need_topic = need_topic
        self._wake = wake
        self._lanes: tuple[dict[str, Lane], dict[str, Lane], dict[str, Lane]] = ({}, {}, {})
        self._deferred: dict[str | None, dict[Deferred, None]] = {}  # in order, by the topic they wait for, if any
        self._space_waiters: list[tuple[Callable[[], None], str | None]] = []
        self._bulk: dict[str, int] = {}  # the number of running bulk publishes, by topic
        self._refusal = CorgiError("closed")
        self._batch_bytes = min(options.batch_bytes, options.buffer_bytes)
        self._buffer_bytes = options.buffer_bytes
        self._compressed = options.compression != "none"

    # Publishing

    @property
    def full(self) -> bool:
        """Whether the buffer is full, so that publishing must wait for acknowledgements."""
        return self.buffered >= self._buffer_bytes != CLOSED

    def is_full_for(self, topic: str | None) -> bool:
        """Like ``full``, for the records of one topic."""
        return self.buffered >= self._buffer_bytes != CLOSED and self.buffered >= self._buffer_bytes_for(topic)

    def _buffer_bytes_for(self, topic: str | None) -> int:
        """Return the buffer's limit. While a full topic holds up its own records, the others get a second buffer."""
        full = self.sender.full_topics()
        return 2 * self._buffer_bytes if full and topic is not None and topic not in full else self._buffer_bytes

    def publish(  # noqa: C901 - runs per record, and each extracted call costs 4 %
        self,
        topic: str,
        key: bytes | None,
        value: bytes | None,
        headers: list[Header] | None,
        timestamp: int,
        partition: int | None = None,
        acks: int = QUORUM,
        timeout_s: float = 0.0,
    ) -> Handle:
        """Add one record to its batch. Raises "overloaded", "record-too-large" and other errors.

        ``timestamp`` is in ms. A ``timeout_s`` of 0 selects the client's default.
        """
        if self.buffered >= self._buffer_bytes and self.buffered >= self._buffer_bytes_for(topic):
            raise self._overloaded()
        size = RECORD_OVERHEAD
        if value is not None:
            size += len(value)
        if key is not None:
            size += len(key)
        if self.hold is not None:
            record = Deferred(topic, key, value, headers, timestamp, partition, acks, timeout_s, size)
            if self.hold(record):
                return record, 0
        lane = self._lanes[acks].get(topic)
        if lane is None:
            lane = self._open_lane(topic, acks)
            if lane is None:
                record = Deferred(topic, key, value, headers, timestamp, partition, acks, timeout_s, size)
                return self._defer(record)
        if headers is None:
            headers = _NO_HEADERS
        elif headers:
            size += _headers_bytes(headers)
            if lane.route.queues:  # a node would reject the whole batch
                check_job_headers(headers, lane.route.priorities)
        if size > lane.limit:
            self._check_size(lane, key, value, headers, timestamp)
        if size > JOB_KEY_BYTES_MAX and key is not None and len(key) > JOB_KEY_BYTES_MAX and lane.route.queues:
            raise long_key(key)
        if key is None and lane.route.needs_key:
            raise lane.route.keyless()
        if partition is not None:
            queue = self._queue_at(lane, partition)
            if key is not None:
                lane.route.check_key_partition(key, partition)
        elif key is not None:
            queue = lane.queues[lane.keyed[key]]
        else:
            queue = lane.queues[lane.sticky]
            if queue.filling is None and (lane.stuck >= STICKY_BYTES or not self._flows(lane, queue)):
                queue = self._next_sticky(lane)
            lane.stuck += size
        batch = queue.filling
        if batch is None or not batch.builder.append(key, value, headers, timestamp):
            if batch is not None:
                self._seal(queue)
                if partition is None and key is None:
                    queue = self._next_sticky(lane)
            builder = BatchBuilder(lane.batch_bytes, self._options.compression)
            builder.append(key, value, headers, timestamp)
            batch = self._open_batch(queue, builder)
        if timeout_s:
            batch.deadline = max(batch.deadline, self._clock.now() + timeout_s)
        batch.bytes += size
        self.buffered += size
        return batch, batch.builder.count - 1

    def publish_values(
        self, topic: str, values: Sequence[bytes | None], start: int, timestamp: int, acks: int = QUORUM
    ) -> tuple[list[Run], int]:
        """Add as many of ``values[start:]`` as fit into one batch, without keys or headers. Return (runs, next index).

        The topic must be known (``knows``). Raises "overloaded". An oversized value yields a failed run.
        """
        if self.buffered >= self._buffer_bytes and self.buffered >= self._buffer_bytes_for(topic):
            raise self._overloaded()
        lane = self._open_lane(topic, acks)
        if lane is None:
            raise CorgiError("unknown-topic", f"the topic {topic!r} is not known yet")
        if lane.route.needs_key:
            outcome = Outcome(topic, lane.sticky)
            outcome.fail(lane.route.keyless())
            return [(outcome, 0, len(values) - start)], len(values)
        queue = lane.queues[lane.sticky]
        if queue.filling is None and (lane.stuck >= STICKY_BYTES or not self._flows(lane, queue)):
            queue = self._next_sticky(lane)
        batch = queue.filling
        if batch is not None:
            before = batch.builder.size
            index = batch.builder.count
            count = batch.builder.extend_values(values, start, timestamp)
            if count:
                self._grow(batch, batch.builder.size - before + count)
                lane.stuck += batch.builder.size - before
                return [(batch, index, count)], start + count
            self._seal(queue)
            queue = self._next_sticky(lane)
        builder = BatchBuilder(lane.batch_bytes, self._options.compression)
        count = builder.extend_values(values, start, timestamp)
        if count == 1 and builder.size > lane.route.batch_bytes_max and not self._compressed:
            outcome = Outcome(topic, queue.partition)
            outcome.fail(_too_large(lane, builder.size))
            return [(outcome, 0, 1)], start + 1
        batch = self._open_batch(queue, builder)
        self._grow(batch, builder.size + count)
        lane.stuck += builder.size
        return [(batch, 0, count)], start + count

    def publish_pairs(
        self,
        topic: str,
        pairs: Sequence[tuple[bytes | None, bytes | None]],
        start: int,
        stop: int,
        timestamp: int,
        acks: int = QUORUM,
    ) -> tuple[list[Outcome], list[int]]:
        """Fast path: add the (key, value) pairs ``pairs[start:stop]`` to open batches, up to the first special case.

        Return the handles of the added records as two lists. Special cases (no key, a full batch or buffer, a large
        record, an unknown topic) are left to ``publish``.
        """
        outcomes: list[Outcome] = []
        places: list[int] = []
        lane = self._open_lane(topic, acks)
        if lane is None or self.hold is not None:
            return outcomes, places
        keyed, queues = lane.keyed, lane.queues
        room = min(self._buffer_bytes - self.buffered, TURN_BYTES)
        for at in range(start, stop):
            key, value = pairs[at]
            if type(key) is not bytes or type(value) is not bytes or room <= 0:
                break
            size = len(key) + len(value) + RECORD_OVERHEAD
            batch = queues[keyed[key]].filling
            if batch is None or size > lane.limit or not batch.builder.append(key, value, _NO_HEADERS, timestamp):
                break
            batch.bytes += size
            room -= size
            self.buffered += size
            outcomes.append(batch)
            places.append(batch.builder.count - 1)
        return outcomes, places

    @contextmanager
    def bulk(self, topic: str) -> Iterator[None]:
        """Let the batches that are opened for a topic in this block time out only without progress."""
        if topic not in self._bulk and self._buffer_bytes != CLOSED:
            for lanes in self._lanes:
                for queue in lanes[topic].queues if topic in lanes else ():
                    if queue.filling is not None and not queue.filling.is_patient:
                        self._seal(queue)
        self._bulk[topic] = self._bulk.get(topic, 0) + 1
        try:
            yield
        finally:
            if count := self._bulk.pop(topic) - 1:
                self._bulk[topic] = count

    # The direct path

    def direct_queue(
        self, topic: str, key: bytes | None, value: bytes | None, headers: list[Header], bytes_max: int
    ) -> PartitionQueue | None:
        """Return the queue of a record that needs nothing special. Any thread may call this. Raises CorgiError."""
        lane = self._lanes[QUORUM].get(topic)
        size = RECORD_OVERHEAD + len(key or b"") + len(value or b"") + _headers_bytes(headers)
        if lane is None or lane.route.available or size > bytes_max or size > lane.limit or None in self._deferred:
            return None
        if headers and lane.route.queues:
            check_job_headers(headers, lane.route.priorities)
        if key is not None:
            return lane.queues[lane.keyed[key]]
        if lane.route.needs_key or lane.stuck >= STICKY_BYTES:  # ``publish`` moves on to the next partition
            return None
        queue = lane.queues[lane.sticky]
        if queue.ticket is not None:
            lane.stuck += size  # a lost update only delays that
        return queue

    def _report_idle(self, queue: PartitionQueue) -> None:
        self.on_idle(queue)

    # Timeouts of single records

    def expects_refusal(self, outcome: Outcome) -> OutgoingBatch | None:
        """Return a pending record's batch if the answer to its attempt in flight is worth a short wait."""
        batch: Outcome | None = outcome
        while isinstance(batch, Deferred):
            batch = batch.batch
        return batch if isinstance(batch, OutgoingBatch) and self.sender.expects_refusal(batch) else None

    def withdraw(self, outcome: Outcome, index: int, error: CorgiError) -> bool:
        """Drop a pending record whose publisher gets ``error``, and return True. Return False if it is in doubt."""
        batch = outcome
        while isinstance(batch, Deferred):  # a held record may then wait for its topic
            if batch.batch is None:
                outcome.unobserved = None
                self._give_up(None if batch.is_held else batch.topic, [batch])
                return True
            index, batch = batch.index, batch.batch
        assert isinstance(batch, OutgoingBatch)
        if batch.in_doubt:
            outcome.give_up()
            return False
        outcome.unobserved = outcome.unobserved if outcome is batch else None
        self.sender.withdraw(batch, index, error)
        self._wake()
        return True

    # Events

    def knows(self, topic: str) -> bool:
        return topic in self._routing.topics

    def topic_known(self, name: str) -> None:
        """Apply new metadata for a topic, and move its deferred records into batches."""
        route = self._routing.topics[name]
        for acks, lanes in enumerate(self._lanes):
            if name in lanes:
                lanes[name] = self._make_lane(route, acks)
        for record in self._deferred.pop(name, ()):
            self._resume(record)

    def keep_held(self, record: Deferred, cause: CorgiError) -> None:
        """Keep a record that ``hold`` takes. ``cause`` is reported if it times out."""
        record.is_held, record.lookup_error = True, cause
        self._defer(record)

    def release_held(self, record: Deferred) -> None:
        """Move a held record into its batch, unless it has failed."""
        if not record.done:
            held = self._deferred[None]
            del held[record]
            if not held:
                del self._deferred[None]
            self._resume(record)

    def _resume(self, record: Deferred) -> None:
        """Publish a record that has already had its share of the buffer, and its place in the order."""
        self._release_bytes(record)
        if record.done:
            return
        limits = self._buffer_bytes, self.hold
        self._buffer_bytes, self.hold = sys.maxsize, None
        try:
            fields = record.key, record.value, record.headers, record.timestamp
            outcome, index = self.publish(record.topic, *fields, record.wanted, record.acks, record.timeout_s)
        except CorgiError as error:
            self._buffer_bytes, self.hold = limits
            record.fail(error)
        else:
            self._buffer_bytes, self.hold = limits
            record.follow(outcome, index)

    def waits_for(self, name: str, error: CorgiError) -> bool:
        """Return whether records are waiting for this topic, and store the lookup ``error`` for their timeout."""
        records = self._deferred.get(name, ())
        for record in records:
            record.lookup_error = error
        return bool(records)

    def topic_failed(self, name: str | None, error: CorgiError) -> None:
        """Fail the deferred records of a topic that does not exist, and drop its lanes."""
        for lanes in self._lanes:
            lanes.pop(name or "", None)
        for record in self._deferred.pop(name, ()):
            self._release_bytes(record)
            if not record.done:
                record.fail(error)

    def identity_known(self, identity: Identity) -> None:
        self.sender.identity_known(identity)

    def when_space(self, callback: Callable[[], None], topic: str | None = None) -> None:
        """Call ``callback`` once half of the buffer is free, for any record or for those of ``topic``."""
        self._space_waiters.append((callback, topic))
        self._notify_space()

    def unfinished(self) -> list[Outcome]:
        """Return all pending outcomes."""
        deferred: list[Outcome] = [record for records in self._deferred.values() for record in records]
        return [*deferred, *self.sender.unfinished()]

    def unfinished_with(self, topic: str, key: bytes | None, partition: int | None) -> list[Outcome]:
        """Return the pending outcomes in a key's partition, or without a key in ``partition``."""
        if not self.buffered:
            return []
        pending: list[Outcome] = [*self._deferred.get(topic, ())]
        for lanes in self._lanes:
            if (lane := lanes.get(topic)) is not None:
                at = (partition or 0) if key is None else lane.keyed[key]
                pending += [batch for queue in lane.queues[at : at + 1] for batch in queue.unfinished()]
        return [outcome for outcome in pending if not outcome.done]

    def advance(self, now: float) -> None:
        self.sender.advance(now)
        if self._space_waiters:  # another topic may have turned out to be full
            self._notify_space()
        for name, records in list(self._deferred.items()):
            late = [record for record in records if record.deadline <= now]
            if late:
                self._give_up(name, late)

    def _give_up(self, name: str | None, late: list[Deferred]) -> None:
        """Fail deferred records whose deadline has passed."""
        records = self._deferred[name]
        for record in late:
            del records[record]
        if not records:
            del self._deferred[name]
        for record in late:
            self._release_bytes(record)
            last_error = record.lookup_error
            if last_error is None:
                text = f"the metadata of topic {name!r} did not arrive in time; the message was not sent"
                error = CorgiError("timeout", text)
            else:
                text = f"{last_error.message} (the publish timed out: it was never sent)"
                error = CorgiError(last_error.code, text, hint=last_error.hint)
            record.fail(write_error(self._routing.with_link_failure(error), in_doubt=False))
        if self._space_waiters:
            self._notify_space()

    def next_deadline(self) -> float | None:
        deadlines = [record.deadline for records in self._deferred.values() for record in records]
        due = self.sender.next_deadline()
        if due is not None:
            deadlines.append(due)
        return min(deadlines, default=None)

    def close(self, error: CorgiError) -> None:
        """Fail all pending records, and reject later ones with ``error``."""
        self._buffer_bytes = CLOSED
        self._refusal = error
        self.sender.close()
        for name in list(self._deferred):
            self.topic_failed(name, CorgiError("closed", "the client was closed before this was sent"))
        self._notify_space()

    def start_over(self, error: CorgiError) -> None:
        """Fail all pending records with ``error``, and forget the producer id, its sequences and the topics."""
        old, self.sender = self.sender, self._new_sender(self.sender.counters)
        for lanes in self._lanes:
            lanes.clear()
        old.close(error)
        for name in list(self._deferred):
            self.topic_failed(name, error.copy())
        self._notify_space()

    def fail(self, error: CorgiError) -> None:
        """Like ``close`` after an internal error: fail every outcome with ``error``, running as little code as
        possible.
        """
        self._buffer_bytes = CLOSED
        self._refusal = error
        for outcome in self.unfinished():
            outcome.fail(write_error(error.copy(), in_doubt=isinstance(outcome, OutgoingBatch) and outcome.in_doubt))
        self.sender.forget()
        self._notify_space()

    # Lanes

    def _open_lane(self, topic: str, acks: int) -> Lane | None:
        lanes = self._lanes[acks]
        lane = lanes.get(topic)
        if lane is None:
            route = self._routing.topics.get(topic)
            if route is None:
                return None
            lane = lanes[topic] = self._make_lane(route, acks)
        return lane

    def _make_lane(self, route: TopicRoute, acks: int) -> Lane:
        queues = [self.sender.queue(route, partition, acks) for partition in range(route.partitions)]
        batch_bytes = min(self._batch_bytes, route.batch_bytes_max)
        return Lane(route, queues, batch_bytes, int(self._chance() * route.partitions))

    def _next_sticky(self, lane: Lane) -> PartitionQueue:
        """Choose the next sticky partition: one without a backlog, or else one whose group has a quorum."""
        count = len(lane.queues)
        busy = None
        for step in range(1, count + 1):
            queue = lane.queues[(lane.sticky + step) % count]
            if self._flows(lane, queue):
                break
            if busy is None and not self._routing.avoids(lane.route.groups[queue.partition]):
                busy = queue
        else:
            queue = lane.queues[(lane.sticky + 1) % count] if busy is None else busy
        lane.sticky = queue.partition
        lane.stuck = 0
        if queue.filling is not None and queue.sealed:
            self._seal(queue)
        return queue

    def _flows(self, lane: Lane, queue: PartitionQueue) -> bool:
        return not (queue.stale or queue.sealed or self._routing.avoids(lane.route.groups[queue.partition]))

    def _queue_at(self, lane: Lane, partition: int) -> PartitionQueue:
        _check_partition(partition)
        if not 0 <= partition < len(lane.queues):
            raise CorgiError(
                "unknown-partition",
                f"the topic {lane.route.name!r} has partitions 0 to {len(lane.queues) - 1}, not {partition}",
            )
        return lane.queues[partition]

    # Batches

    def _open_batch(self, queue: PartitionQueue, builder: BatchBuilder) -> OutgoingBatch:
        """Open the partition's next batch, sealing the current one if there is one."""
        self._seal(queue)
        batch = OutgoingBatch(queue, builder, self._clock.now() + self._options.publish_timeout_s)
        batch.unobserved, batch.is_patient = self.unobserved, queue.topic_name in self._bulk
        queue.filling = batch
        self.sender.offer(queue)
        self._wake()
        return batch

    def _seal(self, queue: PartitionQueue) -> None:
        """Seal the current batch and send it now, while the publisher fills the next one."""
        if queue.filling is not None:
            queue.sealed.append(queue.filling)
            queue.filling = None
            self.sender.offer(queue)
            self.sender.flush(self._clock.now())

    def _grow(self, batch: OutgoingBatch, size: int) -> None:
        self.published += size
        batch.bytes += size
        self.buffered += size

    def _removed(self, batch: OutgoingBatch) -> None:
        self.buffered -= batch.bytes
        if self._space_waiters:
            self._notify_space()

    def _notify_space(self) -> None:
        is_crowded = self.buffered * 2 > self._buffer_bytes != CLOSED
        if is_crowded and not self.sender.full_topics():
            return
        waiters, self._space_waiters = self._space_waiters, []
        for callback, topic in waiters:
            if is_crowded and 2 * (self._buffer_bytes_for(topic) - self.buffered) < self._buffer_bytes:
                self._space_waiters.append((callback, topic))
            else:
                callback()

    def _defer(self, record: Deferred) -> Handle:
        """Hold a record until its topic is known, or until ``release_held``."""
        if record.wanted is not None:
            _check_partition(record.wanted)
        record.unobserved = self.unobserved
        record.deadline = self._clock.now() + (record.timeout_s or self._options.publish_timeout_s)
        records = self._deferred.setdefault(None if record.is_held else record.topic, {})
        records[record] = None
        self.buffered += record.bytes
        if len(records) == 1:
            if not record.is_held:
                self._need_topic(record.topic)
            self._wake()
        return record, 0

    def _release_bytes(self, record: Deferred) -> None:
        self.buffered -= record.bytes

    # Errors

    def _overloaded(self) -> CorgiError:
        if self._buffer_bytes == CLOSED:
            return self._refusal.copy()
        return CorgiError(
            "overloaded",
            f"the publish buffer is full: {self.buffered} bytes are unacknowledged, and the limit is "
            f"{self._buffer_bytes}",
            hint="await mq.ready() before publishing more, or use await mq.publish(...), which waits for buffer space",
        )

    def _check_size(
        self, lane: Lane, key: bytes | None, value: bytes | None, headers: list[Header], timestamp: int
    ) -> None:
        """Encode a large record alone, and raise "record-too-large" if it exceeds the topic's limit."""
        size = len(encode_batch([(key, value, headers, timestamp)], codec=self._options.compression))
        if size > lane.route.batch_bytes_max:
            raise _too_large(lane, size)


def _check_partition(partition: object) -> None:
    if type(partition) is not int:
        raise CorgiError("invalid-argument", f"a partition must be a non-negative integer, not {partition!r}")


def _too_large(lane: Lane, size: int) -> CorgiError:
    return CorgiError(
        "record-too-large",
        f"the record needs a batch of {size} bytes; the topic {lane.route.name!r} allows {lane.route.batch_bytes_max}",
    )


def _headers_bytes(headers: list[Header]) -> int:
    size = 4 * len(headers)
    for name, value in headers:
        size += len(name) + (len(value) if value else 0)
    return size
