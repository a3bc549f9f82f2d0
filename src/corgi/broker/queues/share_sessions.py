"""What a member of a share group asks and is answered, and what a node keeps of it between its requests."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from corgi.base.command import Buffer
from corgi.base.errors import OK
from corgi.base.ids import Offset, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.queues.dispatch import Queue
from corgi.broker.queues.partition import GroupWork, Itself
from corgi.delivery.turns import Turn

ACCEPT, RELEASE, REJECT, RENEW = 1, 2, 3, 4
GAP = 0  # the client has not found the message
CLIENT_SHOWN = 40  # characters of its name that traces tell with each settlement


class Answers(NamedTuple):
    """Of the messages from ``first`` to ``last``: one for all, or one for each."""

    first: int
    last: int
    kinds: Sequence[int]


class AskedPart(NamedTuple):
    topic: TopicId
    partition: int
    answers: Sequence[Answers] = ()


class ShareRequest(NamedTuple):
    """``epoch``: 0 begins a session, -1 ends it, others count up. Without ``fetch`` only answers are taken. ``client``:
    under which name people know the member."""

    group: str
    member: str
    epoch: int
    parts: Sequence[AskedPart]
    forgotten: Sequence[tuple[TopicId, int]] = ()
    fetch: bool = False
    most: int = 500
    bytes_max: int = 50 << 20
    wait_s: float = 0.0
    client: str = ""


class Acquired(NamedTuple):
    """Messages that are the member's now, for the ``deliveries``-th time."""

    first: Offset
    last: Offset
    deliveries: int


class SharePart:
    """One partition in an exchange; at the end, what is answered of it. Errors are numbers of Corgi's."""

    __slots__ = (
        "acquired",
        "answers",
        "asked",
        "buffers",
        "dead",
        "done",
        "error",
        "given",
        "judged",
        "partition",
        "share",
        "taken",
        "text",
        "topic",
        "tries",
    )

    def __init__(self, topic: TopicId, partition: int, answers: Sequence[Answers] = (), *, asked: bool) -> None:
        self.topic = topic
        self.partition = partition
        self.answers = answers
        self.asked = asked
        self.share: Share | None = None
        self.error = OK
        self.text = ""
        self.judged = OK  # an error of the answers
        self.done: list[Offset] = []
        self.dead: dict[bytes, list[Offset]] = {}  # what goes to the dead letters, by the reason for it
        self.tries: list[tuple[int, int, int]] = []
        self.given: list[tuple[int, int, int]] = []
        self.taken: list[Offset] = []
        self.buffers: list[Buffer] = []
        self.acquired: list[Acquired] = []


OnShared = Callable[[Sequence[SharePart]], None]


class Exchange:
    """One request on its way. ``waits``: for so many things before it goes on."""

    __slots__ = ("client", "done", "ended", "parts", "request", "session", "size", "until", "waits")

    def __init__(self, client: ClientSession, session: ShareSession, request: ShareRequest, done: OnShared) -> None:
        self.client = client
        self.session = session
        self.request = request
        self.done = done
        self.parts: dict[tuple[TopicId, int], SharePart] = {}
        self.size = 0
        self.until = 0.0
        self.waits = 1
        self.ended = False

    def part(self, share: Share) -> SharePart:
        key = share.at.part.log.topic, share.at.part.log.partition
        part = self.parts.get(key)
        if part is None:
            part = self.parts[key] = SharePart(*key, asked=False)
        part.share = share
        return part


class ShareSession:
    """One member at this node. ``fetching``: its request that has no messages yet."""

    __slots__ = ("by", "client", "empty", "epoch", "fetching", "group", "lost_at", "member", "shares")

    def __init__(self, request: ShareRequest, client: ClientSession) -> None:
        self.group = request.group
        self.member = request.member
        self.by = f"{request.client[:CLIENT_SHOWN]}/{self.member}" if request.client else self.member  # in traces
        self.client = client
        self.epoch = 0
        self.shares: dict[tuple[TopicId, int], Share] = {}
        self.fetching: Exchange | None = None
        self.empty = 0  # answers without a message since the last one with some
        self.lost_at: float | None = None  # when its connection broke


class Share:
    """A member at one partition: it takes messages as a worker does. ``locks``: until when it has each of them;
    ``wanted``: it wants more."""

    __slots__ = (
        "_go_on",
        "at",
        "client",
        "ended",
        "locks",
        "name",
        "out",
        "queue",
        "queued",
        "run_max",
        "session",
        "wanted",
    )

    def __init__(self, go_on: Callable[[ShareSession], int], at: GroupWork, session: ShareSession) -> None:
        self._go_on = go_on
        self.at = at
        self.session = session
        self.client: ClientSession = Itself()  # type: ignore[assignment]
        self.name = session.member
        self.queue: int | None = None
        self.run_max = 1
        self.out: dict[Offset, Queue] = {}
        self.locks: dict[Offset, float] = {}  # in the order in which they end
        self.ended = False
        self.wanted = True
        self.queued = False

    @property
    def urgent(self) -> bool:
        return True

    def value_ready(self) -> None:
        self.at.part.wake(self)

    def parked(self) -> None: ...

    def run(self, turn: Turn) -> bool:
        turn.spend(1, self._go_on(self.session))
        return False
