"""Publishing: one message at a time, with or without waiting, or many at once."""

import asyncio
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import TypedDict, Unpack, overload, override

from corgi.base.errors import CorgiError, write_error
from corgi.base.jobs.job_headers import check_job_options
from corgi.base.records import Header
from corgi.client.arguments import (
    Acks,
    Duration,
    Headers,
    Time,
    acks_number,
    as_bytes,
    header_list,
    milliseconds,
    seconds,
    topic_name,
)
from corgi.client.core.batch import Outcome
from corgi.client.core.congestion import LAST_ANSWER_S
from corgi.client.core.options import QUORUM
from corgi.client.core.producer import Handle, Producer
from corgi.client.messages import Message, Receipt
from corgi.client.publish.call_order import lane_of
from corgi.client.publish.direct import DirectPublisher
from corgi.client.publish.dropped_receipts import Ledger, current_owner
from corgi.client.publish.gathering import Gatherer
from corgi.client.publish.job_options import Expiry, job_headers
from corgi.client.publish.once import publish_once
from corgi.client.publish.receipts import Outcomes, PendingReceipt, receipt_of
from corgi.client.publish.snapshots import snapshot
from corgi.client.publish.timers import Timer, Timers
from corgi.client.publish.together import TimedMessage, Timing, publish_together, timing_of
from corgi.client.trace_context import current_trace, with_current_trace
from corgi.client.transport.requests import route_of, time_left
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import CANCELLED_IN_DOUBT

Value = bytes | str | None
Key = bytes | str | None
Item = bytes | str | tuple[Key, Value] | Message[bytes]

YIELD_BYTES = 256 * 1024  # publish_many yields to the event loop after this many bytes
YIELD_ITEMS = 512
CHUNK_ITEMS = 4_096  # values passed to the codec at a time


class DelayedPublishOptions(TypedDict, total=False):
    """The options of a delayed message; see ``Corgi.publish``."""

    key: Key
    headers: Headers | None
    timestamp: Time | None
    partition: int | None
    timeout: Duration | None
    priority: int | None
    expires: Expiry | None
    dedup_id: str | None
    dedup_for: Duration | None
    timer_id: str | None
    replace: bool


class PublishOptions(DelayedPublishOptions, total=False):
    """The options of a message that is published immediately."""

    acks: Acks


class _Rejected(Outcome):
    """The outcome of items that were rejected before they reached a batch."""

    __slots__ = ("_count",)

    def __init__(self, topic: str, error: CorgiError, producer: Producer, count: int = 1) -> None:
        super().__init__(topic, -1)
        self._count = count
        self.unobserved = producer.unobserved
        self.fail(error)

    @property
    @override
    def count(self) -> int:
        return self._count


class Publisher:
    """The publishing methods of ``Corgi``."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._producer = shell.core.producer
        self._stalled_until = 0.0  # publishing has stalled: until then, a full buffer fails without waiting
        self._gatherer = Gatherer(shell)
        self._order = self._gatherer.order
        self._ledger = Ledger(shell)
        self._receipts = self._ledger.pending
        self.timers = Timers(shell, self._gatherer)
        self._direct = DirectPublisher(shell, self._await_receipt)

    @overload
    async def publish(self, topic: str, value: Value, **options: Unpack[PublishOptions]) -> Receipt: ...
    @overload
    async def publish(
        self, topic: str, value: Value, *, delay: Duration, **options: Unpack[DelayedPublishOptions]
    ) -> Timer: ...
    @overload
    async def publish(
        self, topic: str, value: Value, *, deliver_at: Time, **options: Unpack[DelayedPublishOptions]
    ) -> Timer: ...
    async def publish(
        self,
        topic: str,
        value: Value,
        *,
        key: Key = None,
        headers: Headers | None = None,
        timestamp: Time | None = None,
        partition: int | None = None,
        acks: Acks = "quorum",
        timeout: Duration | None = None,
        delay: Duration | None = None,
        deliver_at: Time | None = None,
        dedup_id: str | None = None,
        dedup_for: Duration | None = None,
        timer_id: str | None = None,
        replace: bool = False,
        priority: int | None = None,
        expires: Expiry | None = None,
    ) -> Receipt | Timer:
        """Publish one message and wait until it is stored on the disks of a majority.

        Without a majority, a topic with availability "available" accepts the message on one node; see
        `Receipt.spooled_on`.

        Args:
            topic: The name of the topic.
            value: Bytes, text (encoded as UTF-8), or None to delete the key from a compacted topic.
            key: Messages with the same key go to the same partition, in order.
            headers: A mapping, or a sequence of (name, value) pairs.
            timestamp: The time of the message. It defaults to now, or for a delayed message to its due time.
            partition: The partition. By default the key selects it, or the client does if there is no key.
            acks: "quorum" waits for a majority. "leader" waits for one disk, returns no offset and is not safe to
                retry. "none" does not wait.
            timeout: A limit for the whole call. It defaults to the client's `publish_timeout`.
            delay: Store the message now, and make it visible after this duration.
            deliver_at: Store the message now, and make it visible at this time.
            dedup_id: Store nothing if a message with this ID and the same key was stored within `dedup_for`, and
                return that message's result with `duplicate` set. Without a key, the ID selects the partition.
            dedup_for: How long the ID is remembered: 10 minutes by default, at most 30 days.
            timer_id: A name of up to 54 bytes for a delayed message, for `timers.cancel`. While it is pending, another
                publish with this name and key stores nothing and returns its timer with `duplicate` set.
            replace: With `timer_id`, cancel that pending message instead, and store this one in the same step. This
                moves a timer, or changes its message.
            priority: In a topic created with `priorities=N`, from 0 (the default) to N - 1. Higher is sooner.
            expires: In a topic with queues, an aware datetime or a duration from now. If no worker has received the
                message by then, it is dropped or dead-lettered.

        Returns:
            A `Receipt`, or for a delayed message a `Timer`, which can cancel it.

        Raises:
            CorgiError: For example `unknown-topic`, `record-too-large` or `overloaded`. If the error is `in_doubt`, the
                message may be stored, also later and in order. Otherwise it never is.
        """
        self._shell.check_loop()
        timeout_s = 0.0 if timeout is None else seconds(timeout, "timeout")
        if priority is not None or expires is not None:
            headers = job_headers(headers, priority, expires, self._shell.wall)
            if not self._producer.knows(topic_name(topic)):
                with self._order.enter(lane_of(topic, key, partition, delay is not None or deliver_at is not None)):
                    began = self._shell.loop.time()
                    await route_of(self._shell, topic, timeout_s)
                    self._check_job_options(topic, priority, expires)
                    publish: Callable[..., Awaitable[Receipt | Timer]] = self.publish
                    return await publish(
                        topic, value, key=key, headers=headers, timestamp=timestamp, partition=partition, acks=acks,
                        timeout=time_left(self._shell, timeout_s, began) or None, delay=delay, deliver_at=deliver_at,
                        dedup_id=dedup_id, dedup_for=dedup_for, timer_id=timer_id, replace=replace,
                    )  # fmt: skip
            self._check_job_options(topic, priority, expires)
        once = dedup_id is not None or dedup_for is not None or timer_id is not None
        if once or replace or delay is not None or deliver_at is not None:
            if acks != "quorum":
                text = f'a delayed or deduplicated message requires acks="quorum", not {acks!r}'
                raise CorgiError("invalid-argument", text)
            fields = (
                topic, as_bytes(value, "value"), as_bytes(key, "key"),
                tuple(with_current_trace(None if headers is None else header_list(headers)) or ()),
                timestamp, partition,
            )  # fmt: skip
            if replace:
                _check_not_deduplicated(dedup_id, dedup_for)
                return await self._replace(*fields, timing_of(delay, deliver_at, timer_id, replace), timeout_s)
            if not once:
                return await self.timers.start(*fields, delay=delay, deliver_at=deliver_at, timeout_s=timeout_s)
            return await publish_once(
                self._gatherer, self.timers, *fields, dedup_id=dedup_id, dedup_for=dedup_for, timer_id=timer_id,
                delay=delay, deliver_at=deliver_at, timeout_s=timeout_s,
            )  # fmt: skip
        if self._producer.full:
            self._order.leave()  # the messages that are held behind its turn may be what fills the buffer
            began = self._shell.loop.time()
            await self._wait_for_space(timeout_s or self._shell.options.publish_timeout_s, topic)
            timeout_s = time_left(self._shell, timeout_s, began)
        outcome, index = self._enqueue(topic, value, key, headers, timestamp, partition, acks, timeout_s)
        if outcome.done:
            return receipt_of(outcome, index)
        known = self._shell.loop.create_future()  # cancelling it does not withdraw the message
        outcome.wake(known)
        try:
            if timeout_s or outcome.is_patient:
                await self._wait_at_most(known, outcome, index, timeout_s or self._shell.options.publish_timeout_s)
            else:
                await known
        except asyncio.CancelledError as cancellation:
            cancellation.add_note(CANCELLED_IN_DOUBT)
            raise
        return receipt_of(outcome, index)

    def publish_nowait(
        self,
        topic: str,
        value: Value,
        *,
        key: Key = None,
        headers: Headers | None = None,
        timestamp: Time | None = None,
        partition: int | None = None,
        acks: Acks = "quorum",
        priority: int | None = None,
        expires: Expiry | None = None,
    ) -> PendingReceipt:
        """Publish one message without waiting. The arguments are those of `publish`.

        Returns:
            A receipt that can be awaited now or later. If the program drops it, a failure of the message fails
            the handler's attempt or the flow's step. Outside those, `flush` or `close` raises it.

        Raises:
            CorgiError: `overloaded` if `buffer_bytes` are in flight. Apply backpressure with `await mq.ready()`, either
                then or periodically.
        """
        if priority is not None or expires is not None:
            headers = job_headers(headers, priority, expires, self._shell.wall)
            self._check_job_options(topic_name(topic), priority, expires)
        if (
            headers is None and timestamp is None and acks == "quorum" and current_trace() is None
            and type(value) is bytes and (key is None or type(key) is bytes)
        ):  # fmt: skip
            wall = self._shell.wall
            try:  # a call without defaults is quicker
                outcome, index = self._producer.publish(
                    topic, key, value, None, int(wall() * 1e3), partition, QUORUM, 0
                )
            except TypeError:
                topic_name(topic)
                raise
        else:
            outcome, index = self._enqueue(topic, value, key, headers, timestamp, partition, acks, 0.0)
        receipt = PendingReceipt(outcome, index)
        if current_owner() is None and (others := self._receipts.get(outcome)):  # the usual case of ``add``
            others.append(receipt)
        else:
            self._ledger.of(current_owner()).add(receipt)
        return receipt

    async def publish_many(
        self,
        topic: str,
        items: Iterable[Item] | AsyncIterable[Item],
        *,
        acks: Acks = "quorum",
        return_errors: bool = False,
    ) -> Outcomes:
        """Publish any number of messages and wait for all of their outcomes.

        A quota or a slow cluster only slows the call down. Items time out once their partition has made no progress for
        `publish_timeout`, and those that do not fit into the client's buffer then fail with `overloaded`.

        Args:
            topic: The name of the topic.
            items: Values, (key, value) pairs or `Message` objects. A `Message` may name its partition, unless it was
                read from a topic (it has an offset), in which case its key selects the partition.
            acks: As for `publish`.
            return_errors: Return the errors of failed items among the outcomes, instead of raising.

        Returns:
            The outcome of each item, in order.

        Raises:
            CorgiError: The error of the first failed item, once all have an outcome. Its `outcomes` has the `Receipt`
                or `CorgiError` of each, and it is `in_doubt` unless no item was stored. Also `unknown-topic`, or
                `invalid-argument` if `items` is not an iterable of items.
        """
        self._shell.check_loop()
        mode = acks_number(acks)
        check_items(items)
        outcomes = Outcomes()
        if not self._producer.knows(topic_name(topic)):
            await self.topic_known(topic)
        try:
            with self._producer.bulk(topic):
                if isinstance(items, AsyncIterable):
                    await self._add_async_items(outcomes, topic, items, mode)
                else:
                    await self._add_items(outcomes, topic, items, mode)
        except CorgiError as error:  # raised by ``items``, so it keeps its code
            error.in_doubt |= len(outcomes) > 0
            raise
        except asyncio.CancelledError as cancellation:
            if outcomes:
                cancellation.add_note(CANCELLED_IN_DOUBT)
            raise
        await outcomes.settle()
        if not return_errors:
            outcomes.raise_first()
        return outcomes

    async def flush(self) -> None:
        """Wait until every message published so far has an outcome.

        Raises:
            CorgiError: Messages of `publish_nowait` have failed, and the program has dropped their receipts without
                reading the error. Each failure is raised once. In a handler, only its own messages count.
        """
        await self._await_outcomes()
        if (error := await self._ledger.of(current_owner()).take_error()) is not None:
            raise error

    async def ready(self) -> None:
        """Wait until the buffer has space, so that `publish_nowait` accepts messages again."""
        if self._producer.full:
            await self._wait_for_space(None)

    async def _await_outcomes(self) -> None:
        """Like ``flush``, but leave the failures to the program's own call."""
        for outcome in self._producer.unfinished():
            await self._shell.until(outcome.when_done)

    # One item

    async def _await_receipt(self, outcome: Outcome, timeout_s: float) -> Receipt:
        """Wait for a batch's only record, as ``publish`` does."""
        if timeout_s and not outcome.done:
            known = self._shell.loop.create_future()
            outcome.wake(known)
            try:
                await self._wait_at_most(known, outcome, 0, timeout_s)
            except asyncio.CancelledError as cancellation:
                cancellation.add_note(CANCELLED_IN_DOUBT)
                raise
        return await PendingReceipt(outcome, 0)

    async def _wait_at_most(self, known: asyncio.Future[None], outcome: Outcome, index: int, timeout_s: float) -> None:
        """Wait until a message's outcome is ``known``, or raise the error of its timeout."""
        try:
            async with asyncio.timeout(timeout_s):
                await known
        except TimeoutError:
            await self._wait_for_refusal(outcome)
            if not outcome.done:
                raise self._withdraw(outcome, index, timeout_s) from None

    async def _wait_for_refusal(self, outcome: Outcome) -> None:
        """Wait briefly for the last attempt of a message that was always refused, so that it does not end in doubt."""
        batch = None if outcome.done else self._producer.expects_refusal(outcome)
        if batch is None:
            return
        answered = asyncio.Event()
        outcome.when_done(answered.set)
        batch.when_refused(answered.set)
        with suppress(TimeoutError):
            async with asyncio.timeout(LAST_ANSWER_S):
                await answered.wait()

    def _withdraw(self, outcome: Outcome, index: int, timeout_s: float) -> CorgiError:
        """Drop a message whose timeout has passed, unless it is in doubt. Return its error."""
        refusal = write_error(self._timeout_error(outcome, timeout_s, "the message was not stored"), in_doubt=False)
        if self._producer.withdraw(outcome, index, refusal):
            return refusal
        return write_error(self._timeout_error(outcome, timeout_s, "the message may be stored or not"), in_doubt=True)

    def _timeout_error(self, outcome: Outcome, timeout_s: float, consequence: str) -> CorgiError:
        if refusal := self._producer.sender.full_topics().get(outcome.topic):
            return CorgiError(refusal.code, f"{refusal.message}; {consequence}")
        routing = self._shell.core.routing
        no_majority_error = routing.no_majority(routing.group_of(outcome.topic, outcome.partition), consequence)
        return no_majority_error or CorgiError("timeout", f"no answer within {timeout_s:g} s; {consequence}")

    async def _replace(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Sequence[Header],
        timestamp: Time | None,
        partition: int | None,
        timing: Timing,
        timeout_s: float,
    ) -> Receipt | Timer:
        time_ms = timing.expected_ms(int(self._shell.wall() * 1000)) if timestamp is None else milliseconds(timestamp)
        message = TimedMessage(topic_name(topic), partition, (key, value, headers, time_ms), timing)
        timeout_s = timeout_s or self._shell.options.publish_timeout_s
        with self._order.enter(lane_of(topic, key, partition, True)):
            (timer,) = await publish_together(self._shell, self.timers, [message], await self._order.wait(timeout_s))
        return timer

    def _check_job_options(self, topic: str, priority: int | None, expires: Expiry | None) -> None:
        route = self._shell.core.routing.topics.get(topic)
        if route is not None:
            check_job_options(topic, route.settings, priority, expires=expires is not None)

    def _enqueue(
        self,
        topic: str,
        value: Value,
        key: Key,
        headers: Headers | None,
        timestamp: Time | None,
        partition: int | None,
        acks: str,
        timeout_s: float,
    ) -> Handle:
        return self._producer.publish(
            topic if type(topic) is str else topic_name(topic),
            key if key is None or type(key) is bytes else as_bytes(key, "key"),
            value if type(value) is bytes else as_bytes(value, "value"),
            None
            if headers is None and current_trace() is None
            else with_current_trace(None if headers is None else header_list(headers)),
            int(self._shell.wall() * 1000) if timestamp is None else milliseconds(timestamp),
            partition,
            QUORUM if acks == "quorum" else acks_number(acks),
            timeout_s,
        )

    def _add_item(self, outcomes: Outcomes, topic: str, item: Item, acks: int) -> None:
        try:
            if isinstance(item, Message):
                timestamp = item.timestamp
                unset = type(timestamp) is int and timestamp < 0
                timestamp = int(self._shell.wall() * 1000) if unset else milliseconds(timestamp)
                outcome, index = self._producer.publish(
                    topic,
                    as_bytes(item.key, "key"),
                    as_bytes(item.value, "value"),
                    with_current_trace(header_list(item.headers) if item.headers else None),
                    timestamp,
                    None if item.partition == -1 or item.offset != -1 else item.partition,
                    acks,
                )
            else:
                key, value = pair_of(item) if isinstance(item, tuple) else (None, item)
                headers, now_ms = with_current_trace(None), int(self._shell.wall() * 1000)
                outcome, index = self._producer.publish(
                    topic, as_bytes(key, "key"), as_bytes(value, "value"), headers, now_ms, None, acks
                )
        except CorgiError as error:
            outcome, index = _Rejected(topic, error, self._producer), 0
        outcomes.add_run(outcome, index, 1)

    def _reject(self, outcomes: Outcomes, topic: str, count: int) -> None:
        """Fail the next ``count`` items because the buffer is full."""
        text = f"the client's buffer stayed full: nothing was stored for {self._shell.options.publish_timeout_s:g} s"
        outcomes.add_run(_Rejected(topic, CorgiError("overloaded", text), self._producer, count), 0, count)

    # Many items

    async def _add_async_items(self, outcomes: Outcomes, topic: str, items: AsyncIterable[Item], acks: int) -> None:
        async for item in items:
            if self._producer.full and not await self._wait_while_progressing(topic):
                self._reject(outcomes, topic, 1)
            else:
                self._add_item(outcomes, topic, item, acks)

    async def _add_items(self, outcomes: Outcomes, topic: str, items: Iterable[Item], acks: int) -> None:
        """Publish in chunks, yielding to the event loop in between. Chunks of plain values or pairs are encoded
        together.
        """
        for chunk in _chunks(items, CHUNK_ITEMS):
            untraced = current_trace() is None  # the fast paths write no headers
            if untraced and all(type(item) is bytes for item in chunk):
                await self._add_values(outcomes, topic, chunk, acks)  # type: ignore[arg-type]
                continue
            if untraced and all(type(item) is tuple and len(item) == 2 for item in chunk):
                await self._add_pairs(outcomes, topic, chunk, acks)  # type: ignore[arg-type]
                continue
            for at, item in enumerate(chunk):
                if at % YIELD_ITEMS == YIELD_ITEMS - 1:
                    await asyncio.sleep(0)
                if self._producer.full and not await self._wait_while_progressing(topic):
                    self._reject(outcomes, topic, 1)
                else:
                    self._add_item(outcomes, topic, item, acks)
            await asyncio.sleep(0)

    async def _add_values(self, outcomes: Outcomes, topic: str, values: list[bytes], acks: int) -> None:
        at = 0
        yielded_at = self._producer.published
        while at < len(values):
            if self._producer.full and not await self._wait_while_progressing(topic):
                self._reject(outcomes, topic, len(values) - at)
                break
            runs, at = self._producer.publish_values(topic, values, at, int(self._shell.wall() * 1000), acks)
            for outcome, first, count in runs:
                outcomes.add_run(outcome, first, count)
            if self._producer.published - yielded_at >= YIELD_BYTES:
                await asyncio.sleep(0)
                yielded_at = self._producer.published
        await asyncio.sleep(0)

    async def _add_pairs(
        self, outcomes: Outcomes, topic: str, pairs: list[tuple[bytes | None, bytes | None]], acks: int
    ) -> None:
        at = 0
        while at < len(pairs):
            if self._producer.full and not await self._wait_while_progressing(topic):
                self._reject(outcomes, topic, len(pairs) - at)
                break
            now_ms = int(self._shell.wall() * 1000)
            done, places = self._producer.publish_pairs(topic, pairs, at, len(pairs), now_ms, acks)
            outcomes.add_each(done, places)
            at += len(done)
            if at < len(pairs):
                if self._producer.is_full_for(topic):
                    continue
                self._add_item(outcomes, topic, pairs[at], acks)
                at += 1
            if len(done) > YIELD_ITEMS:
                await asyncio.sleep(0)
        await asyncio.sleep(0)

    # Waiting

    async def _wait_for_space(self, timeout_s: float | None, topic: str | None = None) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                while self._producer.is_full_for(topic):
                    await self._shell.until(partial(self._producer.when_space, topic=topic))
        except TimeoutError:
            raise CorgiError("overloaded", "the client's buffer stayed full") from None

    async def _wait_while_progressing(self, topic: str) -> bool:
        """Wait for buffer space while messages are stored or a quota delays them. Return False after a stall."""
        now, timeout_s = self._shell.loop.time, self._shell.options.publish_timeout_s
        counters = self._producer.sender.counters
        while self._producer.is_full_for(topic):
            if now() < self._stalled_until:
                return False
            progress = counters.stored + counters.throttled
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._shell.until(partial(self._producer.when_space, topic=topic))
            if counters.stored + counters.throttled == progress:
                self._stalled_until = now() + timeout_s
        return True

    async def topic_known(self, topic: str) -> None:
        """Wait until the client has the topic's metadata. Raises "unknown-topic"."""
        await route_of(self._shell, topic)


def direct_publisher_of(mq: Publisher) -> DirectPublisher:
    """Return the part of a client that blocking callers use from their own threads."""
    return mq._direct


def publish_unowned(
    mq: Publisher, topic: str, value: Value, key: Key, headers: Headers | None, time_ms: int
) -> PendingReceipt:
    """Like ``publish_nowait``, for a client that serves others: no ``flush`` or ``close`` raises the failure."""
    return PendingReceipt(*mq._enqueue(topic, value, key, headers, time_ms, None, "quorum", 0.0))


def _check_not_deduplicated(dedup_id: object, dedup_for: object) -> None:
    if dedup_id is not None or dedup_for is not None:
        raise CorgiError("invalid-argument", "replace cannot be combined with dedup_id or dedup_for")


def pair_of[T](item: tuple[T, ...]) -> tuple[T, T]:
    """Unpack a (key, value) item. Raises "invalid-argument" for a tuple of another length."""
    if len(item) != 2:
        raise CorgiError("invalid-argument", f"an item is a value, (key, value) or a Message, not a {len(item)}-tuple")
    return item[0], item[1]


def check_items(items: object) -> None:
    """Raise "invalid-argument" unless ``items`` is an iterable of items, as opposed to a single value."""
    if isinstance(items, (str, bytes, bytearray, memoryview)) or not isinstance(items, (Iterable, AsyncIterable)):
        raise CorgiError(
            "invalid-argument",
            f"items must be a list or another iterable of values, not {type(items).__name__}",
            hint="to publish one value, use mq.publish(topic, value)",
        )


def _chunks(items: Iterable[Item], size: int) -> Iterator[list[Item]]:
    if isinstance(items, (list, tuple)):
        for at in range(0, len(items), size):
            yield items[at : at + size] if isinstance(items, list) else list(items[at : at + size])
        return
    chunk: list[Item] = []
    for item in items:
        chunk.append(item if type(item) is bytes else snapshot(item))  # a generator may change it when it continues
        if len(chunk) == size:
            yield chunk
            chunk = []
    if chunk:
        yield chunk
