"""Consuming topics with queues: messages that are settled one by one, of each queue one at a time and in order.

The cluster gives a worker several messages of a queue at once; here the next one waits until the one before it is
settled. What failed goes back with all that is behind it in its queue, and comes again when its pause is over.

Invariant: of each queue at most one message is in users' hands here.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset, TopicId
from corgi.base.records import encode_batch, read_batch
from corgi.client.arguments import Duration, seconds
from corgi.client.consume.dead_letters import Failures, Rejected, text_of
from corgi.client.consume.delivered import Delivered, Result
from corgi.client.consume.orphans import Orphans
from corgi.client.core.asks import Ask
from corgi.client.core.links import Answer
from corgi.client.core.routing import TopicRoute
from corgi.client.core.works import Attachment, Wish
from corgi.client.messages import Message
from corgi.client.shell import Shell
from corgi.client.topics import ask_for
from corgi.wire.group_bounds import NAME_CHARS_MAX
from corgi.wire.messages import WireMessage
from corgi.wire.queue_bounds import REASON_MAX
from corgi.wire.queue_messages import SettleMessages, SettleMessagesReply, Taken

logger = logging.getLogger("corgi.client")
SETTLED_MAX = 5_000  # in one request
SETTLE_S = 30.0  # for which it is tried to tell what is done
CLOSE_S = 5.0


class Owner(Protocol):
    """Who handles the messages."""

    def notify(self) -> None:
        """There may be another message, or it cannot go on."""
        ...

    def dropped(self, message: Delivered[Any]) -> None:
        """Others have this message by now."""
        ...


class QueueMessage(Delivered[Any], gc=True):
    """A message that the garbage collector looks into: it names its place, which holds it even after the end."""


class Place:
    """One partition: what is in hand of it, and what is to be told. Messages name it as what holds them."""

    def __init__(self, keeper: QueueConsumer, topic: TopicId, partition: int) -> None:
        self.keeper = keeper
        self.topic = topic
        self.partition = partition
        self.work: Attachment | None = None
        self.attached_once = False
        self.open: dict[int, Delivered[Any]] = {}
        self.lanes: dict[bytes, deque[Delivered[Any]]] = {}  # by key: what waits behind the one in users' hands
        self.done: dict[int, None] = {}
        self.again: dict[int, int] = {}  # and after how many ms
        self.reasons: dict[int, str] = {}  # why these failed
        self.flying: frozenset[int] = frozenset()  # what is being told
        self.failed_in: dict[bytes, int] = {}  # queues whose failed message the cluster has yet to hear of
        self.orphans: set[int] = set()  # not begun here, and their last consumer died

    def has(self, message: Delivered[Any]) -> bool:
        """Whether this one is in hand: it may be lost, and taken anew as another."""
        return self.open.get(message.offset) is message

    # The work's facts

    def held(self) -> Sequence[Offset]:
        return [Offset(offset) for offset in (*self.open, *self.done, *self.again, *self.flying)]

    def taken(self, message: Taken, payload: memoryview) -> None:
        self.keeper.taken(self, message, payload)

    def lost(self) -> None:
        self.keeper.lost(self)

    def attached(self) -> None:
        self.attached_once = True
        self.keeper.attached(self)

    def failed(self, error: CorgiError) -> None:
        self.keeper.lost(self)
        self.keeper.fail(error)


class QueueConsumer:
    """Takes messages of all queues of a topic, or of one, for a consumer group. ``error``: why it ended."""

    def __init__(
        self,
        shell: Shell,
        route: TopicRoute,
        group: str,
        owner: Owner,
        failures: Failures,
        *,
        queue: bytes | None = None,
        room: int,
        session_ms: int,
        decode: Callable[[Message[bytes]], Message[Any]] | None = None,
    ) -> None:
        self.owner = owner
        self.error: CorgiError | None = None
        self.handled = 0
        self.ready: deque[Delivered[Any]] = deque()
        self._shell = shell
        self._topic = route.name
        self._group = group
        self._failures = failures
        self._decode = decode
        self._tasks: set[asyncio.Task[None]] = set()
        self._orphans = Orphans(shell, failures.attempts, self._handed)
        self._dirty: dict[Place, None] = {}
        self._told = asyncio.Event()
        self._closing = False
        worker = f"{shell.process_name[:200]}-{shell.token()}"
        partitions = range(route.partitions) if queue is None else [route.keyed[queue]]
        self.places: list[Place] = []
        for partition in partitions:
            place = Place(self, route.topic, partition)
            home = int(route.groups[partition])
            wish = Wish(route.topic, partition, home, group, worker, room, queue, session_ms)
            place.work = shell.core.works.begin(wish, place)
            self.places.append(place)
        if shell.core.refusal is not None:
            self.error = shell.core.refusal
        shell.parting[self.close] = None

    # Taking

    def next(self) -> Delivered[Any] | None:
        """A message that may be handled now."""
        while self.ready:
            message = self.ready.popleft()
            place: Place = message.held
            if place.has(message) and place.work is not None and self._shell.core.works.holds(place.work):
                return message
        return None

    def taken(self, place: Place, message: Taken, payload: memoryview) -> None:
        """The cluster has given these."""
        tries = dict(message.tries)
        place.orphans.update(message.orphans)
        at = 0
        for length in message.lengths:
            batch = payload[at : at + length]
            at += length
            for record in read_batch(batch, checked=True):
                self._take(place, record, 1 + tries.get(Offset(record.offset), 0))
        self.owner.notify()

    def attached(self, place: Place) -> None:
        """Its leader knows what is in hand of it."""
        self._orphans.attached(place)
        self.owner.notify()

    def _take(self, place: Place, record: Any, attempt: int) -> None:
        if record.offset in place.open or record.key in place.failed_in:
            return  # what was on its way behind a message that failed comes again, behind it
        headers = tuple(record.headers) if record.headers else ()
        fields = (self._topic, place.partition, record.offset, record.timestamp, record.key, record.value, headers)
        message = QueueMessage(*fields, attempt, place)
        place.open[record.offset] = message
        lane = place.lanes.get(record.key)
        if lane is not None:
            lane.append(message)
            return
        place.lanes[record.key] = deque()
        self._let_in(message)

    def _let_in(self, message: Delivered[Any]) -> None:
        """It is the first of its queue here."""
        if message.attempt > self._failures.attempts:
            message.verdict = "dead"
            self._start(self._bury(message, Rejected("each consumer that had the message died")))
        elif message.offset in message.held.orphans:
            message.held.orphans.discard(message.offset)
            self._orphans.take(message)
        else:
            self.ready.append(message)

    def _handed(self, orphan: Delivered[Any]) -> None:
        self.ready.append(orphan)
        self.owner.notify()

    def lost(self, place: Place) -> None:
        """Whatever this consumer has of a partition, others have it by now."""
        gone = list(place.open.values())
        place.open.clear()
        place.lanes.clear()
        place.done.clear()
        place.again.clear()
        place.reasons.clear()
        place.failed_in.clear()
        place.orphans.clear()
        self._orphans.lost(place)
        for message in gone:
            self.owner.dropped(message)

    def fail(self, error: CorgiError) -> None:
        if self.error is None:
            self.error = error
            self.owner.notify()

    # Settling, as users ask for it

    def ack(self, message: Delivered[Any]) -> None:
        self._settled(message)
        message.held.done[message.offset] = None
        self._tell(message.held)

    def retry(self, message: Delivered[Any], after: Duration | None) -> None:
        pause_s = self._failures.pause_s(message.attempt) if after is None else seconds(after, "after")
        self._failures.retried += 1
        self._try_again(message, pause_s)

    def reject(self, message: Delivered[Any], reason: str) -> None:
        self._check(message)
        message.verdict = "reject"
        self._start(self._bury(message, Rejected(reason or "rejected")))

    def extend(self, message: Delivered[Any], by: Duration | None) -> None:
        """Nothing to do: a message stays here as long as this consumer lives."""
        self._check(message)

    def failed(self, message: Delivered[Any], error: Exception) -> None:
        """Another try, or the dead letters."""
        self._check(message)
        place = f"{message.topic}/{message.partition} at offset {message.offset}"
        logger.info("%s, attempt %d of %d: %s", place, message.attempt, self._failures.attempts, text_of(error))
        if isinstance(error, Rejected) or message.attempt >= self._failures.attempts:
            message.verdict = "dead"
            self._start(self._bury(message, error))
        else:
            message.held.reasons[message.offset] = text_of(error)[:REASON_MAX]
            self.retry(message, None)

    def finished(self, held: object) -> None:
        """Not told by these messages."""

    @property
    def settled_before(self) -> bool:
        return False

    async def store(self, message: Delivered[Any], results: Sequence[Result], dead: str | None = None) -> None:
        """Settle a message together with its results. Raises CorgiError if neither is stored. ``dead``: why it is."""
        self._check(message)
        place: Place = message.held
        places: dict[tuple[TopicId, int], list[Any]] = {}
        for result in results:
            places.setdefault((result.topic, result.partition), []).append(result.fields)
        bodies = [encode_batch(records) for records in places.values()]
        named = tuple([(*where, len(body)) for where, body in zip(places, bodies, strict=True)])
        request = SettleMessages(
            place.topic,
            place.partition,
            self._group,
            (Offset(message.offset),),
            (),
            named,
            worker=self._shell.process_name[:NAME_CHARS_MAX],
            reasons=() if dead is None else ((Offset(message.offset), dead[:REASON_MAX]),),
        )
        assert place.work is not None, "it works since it is there"
        home, number = place.work.wish.home, place.work.number
        try:
            await ask_for(self._shell, request, SettleMessagesReply, group=home, payload=bodies, timeout_s=SETTLE_S)
        except CorgiError as error:
            if error.code != "checkpoint-moved":  # else it was done before, with its results
                raise
        self._settled(message)
        self._orphans.told(place, (message.offset,))
        self._renew(place, number)

    def _check(self, message: Delivered[Any]) -> None:
        if not message.held.has(message) or message.verdict is not None:
            place = f"{message.topic}/{message.partition} at offset {message.offset}"
            raise CorgiError("not-delivered", f"{place} is settled already, or was taken from this consumer")

    def _settled(self, message: Delivered[Any]) -> None:
        """It is in users' hands no more, and the next one of its queue may be."""
        place: Place = message.held
        if not place.has(message):
            where = f"{message.topic}/{message.partition} at offset {message.offset}"
            raise CorgiError("not-delivered", f"{where} is settled already, or was taken from this consumer")
        del place.open[message.offset]
        lane = place.lanes.get(message.key or b"")
        if lane:
            self._let_in(lane.popleft())
        else:
            place.lanes.pop(message.key or b"", None)
        self.owner.notify()

    def _try_again(self, message: Delivered[Any], pause_s: float) -> None:
        """It goes back, and what is behind it in its queue."""
        self._check(message)
        place: Place = message.held
        for behind in place.lanes.pop(message.key or b"", ()):
            del place.open[behind.offset]
        del place.open[message.offset]
        place.again[message.offset] = int(pause_s * 1000)
        place.failed_in[message.key or b""] = message.offset
        self._tell(place)
        self.owner.notify()

    async def _bury(self, message: Delivered[Any], error: BaseException) -> None:
        try:
            result = await self._failures.bury(message, error)
            message.verdict = None
            await self.store(message, [result], text_of(error))
        except CorgiError as fault:
            message.verdict = None
            if fault.code == "not-delivered":
                return
            if fault.retryable or fault.code == "outcome-unknown":
                self._try_again(message, self._failures.pause_s(message.attempt))
            else:
                self.fail(fault)

    # Telling the cluster

    def _tell(self, place: Place) -> None:
        if not self._dirty:
            self._shell.before_end(self._tell_all)
        self._dirty[place] = None

    def _tell_all(self) -> None:
        dirty, self._dirty = self._dirty, {}
        for place in dirty:
            if not place.flying and (place.done or place.again):
                self._send(place)

    def _send(self, place: Place) -> None:
        """One request at a time for each partition; what is settled meanwhile goes with the next."""
        done, again = tuple(place.done)[:SETTLED_MAX], tuple(place.again.items())[:SETTLED_MAX]
        place.flying = frozenset((*done, *dict(again)))
        for offset in place.flying:
            place.done.pop(offset, None)
            place.again.pop(offset, None)
        reasons = tuple([(Offset(at), place.reasons.pop(at)) for at, _ in again if at in place.reasons])
        settled = tuple([Offset(offset) for offset in done])
        request = SettleMessages(
            place.topic, place.partition, self._group, settled, tuple([(Offset(at), ms) for at, ms in again]),
            worker=self._shell.process_name[:NAME_CHARS_MAX], reasons=reasons,
        )  # fmt: skip

        assert place.work is not None, "it works since it is there"
        home, number = place.work.wish.home, place.work.number

        def told(_: Ask, answer: Answer, __: memoryview) -> None:
            nonlocal number
            for key in [key for key, offset in place.failed_in.items() if offset in place.flying]:
                del place.failed_in[key]
            self._orphans.told(place, place.flying)
            place.flying = frozenset()
            error = answer if isinstance(answer, CorgiError) else error_in(answer)
            if error is not None:
                logger.warning("%s/%d: %d messages come again, for it could not be stored that they are done: %s",
                               self._topic, place.partition, len(settled), error)  # fmt: skip
                number = -1
            self._renew(place, number)
            if place.done or place.again:
                self._tell(place)
            self._told.set()

        self._shell.core.ask(request, told, group=home, judge=error_in, timeout_s=SETTLE_S)

    def _renew(self, place: Place, number: int) -> None:
        """Something was settled that had been in hand when the work had this number. A leader to which it was attached
        since may not have heard of it, if another node took the request."""
        if place.work is not None and place.work.number != number:
            self._shell.core.works.renew(place.work)

    # The end

    def _start(self, work: Any) -> None:
        task = self._shell.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def close(self) -> None:
        """Tell what is done, and give back the rest."""
        if self._closing:
            return
        self._closing = True
        self._shell.parting.pop(self.close, None)
        self._orphans.close()
        try:
            if self.error is None:
                await self._all_told()
        finally:
            for task in self._tasks:
                task.cancel()
            for place in self.places:
                if place.work is not None:
                    self._shell.core.works.end(place.work)
            self.fail(CorgiError("closed", "the consumer is closed"))

    async def _all_told(self) -> None:
        try:
            async with asyncio.timeout(CLOSE_S):
                if self._tasks:
                    await asyncio.wait(self._tasks)
                while any(place.done or place.again or place.flying for place in self.places):
                    self._told.clear()
                    await self._told.wait()
        except TimeoutError:
            logger.warning("consumer group %r: not all that is done could be stored", self._group)


def error_in(answer: WireMessage) -> CorgiError | None:
    if not isinstance(answer, SettleMessagesReply):
        return CorgiError("malformed-frame", f"the answer was a {type(answer).__name__}")
    return error_from_number(answer.error, answer.message) if answer.error else None
