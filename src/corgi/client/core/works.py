"""Taking messages of topics with queues: where this client's workers are attached, and that they are alive.

A work is attached to the leader of its partition, and attached again when that changes. What it holds it keeps as long
as a leader has confirmed that it is alive within its session; then it is lost, for others have it by now.

A new leader gives nothing out until it knows what each client has. As a story: (1) a request to attach is slow; (2) the
work is attached elsewhere and gets a message; (3) the node that the request reaches leads by now, and reads in it that
the work has nothing. So a client says when all its works are attached, and from then on takes nothing of older leaders.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, TypeAlias

from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.client.core.asks import Ask, Asks
from corgi.client.core.backoff import Backoff
from corgi.client.core.links import Answer, Chance, Clock
from corgi.client.core.options import ClientOptions
from corgi.client.core.routing import NO_NODE, Routing
from corgi.wire.messages import WireMessage
from corgi.wire.queue_messages import (
    StillWorking,
    StillWorkingReply,
    StopWork,
    Taken,
    Work,
    WorkEnded,
    WorkReply,
)

BEATS = 3  # signs of life in one session
SESSION_CHARACTERS = 230
LOOK_S = 0.1  # how late a lost work is noticed
HELD_SHARE = 0.95  # of a session: clocks differ, and who waits for it has to wait for longer
HELD_CLOSED_S = 2.5  # after the connection broke; the leader waits for 3 s
ATTACH_S = 5.0


Where: TypeAlias = tuple[TopicId, int, str, int]  # a partition, a group, and for how long its works may be silent


class Wish(NamedTuple):
    """What a work takes. ``home``: the Paxos group of the partition; ``queue``: the key of the only queue wanted."""

    topic: TopicId
    partition: int
    home: int
    group: str
    worker: str
    room: int
    queue: bytes | None
    session_ms: int

    @property
    def where(self) -> Where:
        return self.topic, self.partition, self.group, self.session_ms


class Listener(Protocol):
    """Whose work it is."""

    def held(self) -> Sequence[Offset]:
        """The messages in hand."""
        ...

    def taken(self, message: Taken, payload: memoryview) -> None: ...

    def lost(self) -> None:
        """Others may have what was in hand."""
        ...

    def attached(self) -> None: ...

    def failed(self, error: CorgiError) -> None:
        """It cannot go on."""
        ...


class Together:
    """The works of a client in one partition, for one group: ``count`` of them, and how many are ``attached`` to the
    leader of the newest ``term``. ``awaited``: it waits until all are."""

    __slots__ = ("attached", "awaited", "count", "term")

    def __init__(self) -> None:
        self.count = self.attached = self.term = 0
        self.awaited = False


class Attachment:
    """One work. ``node``: where it is attached, and in which ``term``; ``confirmed_at``: when it was last alive, as a
    leader confirmed; ``known_as``: the node and the number under which it was attached last."""

    __slots__ = (
        "backoff", "confirmed_at", "ended", "known_as", "listener", "node", "number", "retry_at", "term", "together",
        "wish",
    )  # fmt: skip

    def __init__(self, wish: Wish, listener: Listener, together: Together, backoff: Backoff, now: float) -> None:
        self.wish = wish
        self.listener = listener
        self.together = together
        self.term = 0
        self.backoff = backoff
        self.number = -1
        self.node = NO_NODE
        self.known_as = NO_NODE, -1
        self.confirmed_at = now
        self.retry_at = now  # when it is to be attached, if it is due
        self.ended = False

    @property
    def held_s(self) -> float:
        """For how long after a confirmed sign of life it keeps what it has."""
        return self.wish.session_ms / 1000 * HELD_SHARE - LOOK_S


class Works:
    """All works of a client."""

    def __init__(
        self,
        options: ClientOptions,
        routing: Routing,
        clock: Clock,
        chance: Chance,
        asks: Asks,
        wake: Callable[[], None],
    ) -> None:
        self._options = options
        self._routing = routing
        self._clock = clock
        self._chance = chance
        self._asks = asks
        self._wake = wake
        self._all: dict[Attachment, None] = {}
        self._by_number: dict[int, Attachment] = {}
        self._together: dict[Where, Together] = {}
        self._number = 0
        self._beat_at: dict[NodeId, float] = {}
        self._due: dict[Attachment, None] = {}  # to be attached, now or at their time
        self._look_at = 0.0
        self._session = ""  # of this client, which its first work names

    def begin(self, wish: Wish, listener: Listener) -> Attachment:
        backoff = Backoff(self._options.retry_min_s, self._options.retry_max_s, self._chance)
        together = self._together.setdefault(wish.where, Together())
        together.count += 1
        work = Attachment(wish, listener, together, backoff, self._clock.now())
        self._session = self._session or wish.worker[:SESSION_CHARACTERS]
        self._all[work] = self._due[work] = None
        self._wake()
        return work

    def end(self, work: Attachment) -> None:
        """Take nothing more; what is in hand goes to others."""
        if work.ended:
            return
        self._drop(work)
        self._stop(*work.known_as)

    def renew(self, work: Attachment) -> None:
        """Attach it again, to tell what it has in hand: the leader may believe otherwise."""
        if not work.ended:
            self._again(work)

    def begun(self, work: Attachment, offset: Offset, then: Callable[[bool], None]) -> None:
        """This message is about to be handled, whose last worker died. ``then`` hears whether the leader knows; else it
        has to be told when the work is attached again."""
        link = self._routing.links.get(work.node)
        if link is None:
            then(False)
            return
        message = StillWorking((), (), ((work.number, offset),))
        link.request(message, (), lambda answer, _: then(isinstance(answer, StillWorkingReply)))
        self._wake()

    def holds(self, work: Attachment) -> bool:
        """Whether it still has what it had. Asked before messages are used: this process may have stood still."""
        now = self._clock.now()
        if now - work.confirmed_at <= work.held_s:
            return True
        self._lose(work, now)
        return False

    # Facts

    def pushed(self, message: Taken | WorkEnded, payload: memoryview) -> None:
        work = self._by_number.get(message.number)
        if work is None:
            return  # it was attached elsewhere since
        if isinstance(message, Taken):
            if self.holds(work):
                work.listener.taken(message, payload)
            return
        error = error_from_number(message.error, message.message)
        taken_over = error.code == "consumer-fenced" and work.wish.queue is not None
        if taken_over:
            self.end(work)
            work.listener.failed(error)
        elif error.retryable or error.code == "consumer-fenced":
            if error.code == "consumer-fenced":
                work.listener.lost()
            self._again(work)
        else:
            self._drop(work)
            work.listener.failed(error)

    def link_lost(self, node: NodeId) -> None:
        self._beat_at.pop(node, None)
        latest = self._clock.now() + HELD_CLOSED_S
        for work in list(self._all):
            if work.node == node:
                work.confirmed_at = min(work.confirmed_at, latest - work.held_s)
                self._again(work)

    def advance(self, now: float) -> None:
        """Works that are lost, and signs of life that are due."""
        if now >= self._look_at:
            self._look_at = now + LOOK_S
            for work in [one for one in self._all if now - one.confirmed_at > one.held_s]:
                self._lose(work, now)
        for node, at in list(self._beat_at.items()):
            if now >= at:
                self._beat(node, now)

    def flush(self, now: float) -> None:
        """Attach those that are due."""
        if self._due:
            for work in [work for work in self._due if work.retry_at <= now]:
                del self._due[work]
                self._attach(work)

    def next_deadline(self) -> float | None:
        if not self._all:
            return None
        return min([self._look_at, *[work.retry_at for work in self._due], *self._beat_at.values()])

    def close(self, error: CorgiError) -> None:
        for work in list(self._all):
            self._drop(work)
            work.listener.failed(error.copy())

    # Attaching

    def _attach(self, work: Attachment) -> None:
        self._number += 1
        number = work.number = self._number
        self._by_number[number] = work
        wish = work.wish
        message = Work(
            number, wish.topic, wish.partition, wish.group, wish.worker, wish.room, wish.queue,
            tuple(work.listener.held()), wish.session_ms, session=f"{self._session}-{wish.session_ms}",
        )  # fmt: skip

        def told(ask: Ask, answer: Answer, _: memoryview) -> None:
            if work.ended and isinstance(answer, WorkReply):
                self._stop(ask.node, number)
            if work.ended or work.number != number:
                return
            error = answer if isinstance(answer, CorgiError) else _error_of(answer)
            if isinstance(answer, WorkReply) and error is None and answer.term < work.together.term:
                error = CorgiError("not-leader")  # any more
            if error is not None:
                self._by_number.pop(number, None)
                if error.retryable or error.code == "outcome-unknown":
                    work.retry_at = self._clock.now() + work.backoff.next()
                    self._due[work] = None
                    self._wake()
                else:
                    self._drop(work)
                    work.listener.failed(error)
                return
            work.backoff.reset()
            assert isinstance(answer, WorkReply), "others are errors"
            work.confirmed_at = ask.sent_at - answer.led_before_ms / 1000
            work.node, work.term, work.known_as = ask.node, answer.term, (ask.node, number)
            self._attached(work, awaited=answer.awaited)
            if ask.node not in self._routing.links:
                self._again(work)
                return
            self._tell(work.together)
            beat_at = ask.sent_at + work.wish.session_ms / 1000 / BEATS
            self._beat_at[ask.node] = min(self._beat_at.get(ask.node, beat_at), beat_at)
            work.listener.attached()

        self._asks.ask(message, told, group=wish.home, judge=_error_of, timeout_s=ATTACH_S)

    def _attached(self, work: Attachment, *, awaited: bool) -> None:
        together = work.together
        if work.term > together.term:
            together.term, together.attached, together.awaited = work.term, 0, False
            for other in [one for one in self._all if one.together is together and one.node != NO_NODE]:
                if other is not work:  # its leader is none any more
                    self._again(other)
        together.attached += 1
        together.awaited |= awaited

    def _tell(self, together: Together) -> None:
        """That all are attached, if somebody waits for that."""
        if not together.awaited or together.attached < together.count:
            return
        together.awaited = False
        work = next(work for work in self._all if work.together is together)
        link = self._routing.links.get(work.node)
        if link is not None:  # else all will be attached anew
            link.request(StillWorking((), (work.number,)), (), _nothing)
            self._wake()

    def _detached(self, work: Attachment) -> None:
        if work.node != NO_NODE and work.term == work.together.term:
            work.together.attached -= 1
        work.node = NO_NODE

    def _lose(self, work: Attachment, now: float) -> None:
        work.confirmed_at = now
        told = work.node != NO_NODE or bool(work.listener.held())
        work.listener.lost()
        if told:  # perhaps it is just being attached: with messages that it does not have any more
            self._again(work)

    def _again(self, work: Attachment) -> None:
        self._by_number.pop(work.number, None)
        self._detached(work)
        work.number = -1
        work.retry_at = self._clock.now()
        self._due[work] = None
        self._wake()

    def _stop(self, node: NodeId, number: int) -> None:
        link = self._routing.links.get(node)
        if link is not None:
            link.request(StopWork((number,)), (), _nothing)
            self._wake()

    def _drop(self, work: Attachment) -> None:
        if work.ended:
            return
        work.ended = True
        self._all.pop(work, None)
        self._detached(work)
        work.together.count -= 1
        if work.together.count:
            self._tell(work.together)
        else:
            del self._together[work.wish.where]
        self._due.pop(work, None)
        self._by_number.pop(work.number, None)

    def _beat(self, node: NodeId, now: float) -> None:
        here = [work for work in self._all if work.node == node]
        link = self._routing.links.get(node)
        if not here or link is None:
            self._beat_at.pop(node, None)
            return
        self._beat_at[node] = now + min(work.wish.session_ms for work in here) / 1000 / BEATS

        def told(answer: Answer, _: memoryview) -> None:
            if not isinstance(answer, StillWorkingReply):
                return
            for work in here:
                if work.node == node and not work.ended:
                    work.confirmed_at = max(work.confirmed_at, now)
                    if work.number in answer.ended:
                        self._again(work)

        link.request(StillWorking(tuple([work.number for work in here])), (), told)
        self._wake()


def _error_of(answer: WireMessage) -> CorgiError | None:
    if not isinstance(answer, WorkReply):
        return CorgiError("malformed-frame", f"the answer was a {type(answer).__name__}")
    return error_from_number(answer.error, answer.message) if answer.error else None


def _nothing(_answer: Answer, _payload: memoryview) -> None:
    """Nobody waits for it."""
