"""Requests and results of share group members, and the state that a node keeps between a member's requests."""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from corgi.base.cluster.command import Buffer
from corgi.base.errors import OK
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.settlements import NEVER_ACKNOWLEDGED
from corgi.base.ports import ClientSession
from corgi.broker.queues.dispatch.queue_state import Flight
from corgi.broker.queues.dispatch.timed_leases import TimedLease, member_number
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.settlement.leasing import Terms
from corgi.broker.service.group_settings import ShareSettings
from corgi.broker.service.scopes import Scope, scoped
from corgi.broker.service.tasks import NoClient
from corgi.core.delivery.turns import Turn

ACCEPT, RELEASE, REJECT, RENEW = 1, 2, 3, 4
GAP = 0  # the client did not find the message in the response
REJECTED = "rejected"  # the reasons of dead letters
RELEASED_TOO_OFTEN = "released too often"
REPEATS_MAX = 5  # a client may open several sessions in a row while it rejoins its group
CLIENT_NAME_CHARACTERS = 40  # how much of the client id is recorded with each settlement, for traces


class Acknowledgements(NamedTuple):
    """Acknowledgement types for the offsets ``first`` to ``last``: one for all of them, or one for each."""

    first: int
    last: int
    kinds: Sequence[int]


class RequestedPartition(NamedTuple):
    topic: TopicId
    partition: int
    acknowledgements: Sequence[Acknowledgements] = ()


class ShareRequest(NamedTuple):
    """A ShareFetch or, without ``fetch``, a ShareAcknowledge.

    ``epoch`` is 0 to open a session and -1 to close it, and otherwise counts up. ``client`` is Kafka's client id.
    """

    group: str
    member: str
    epoch: int
    parts: Sequence[RequestedPartition]
    forgotten: Sequence[tuple[TopicId, int]] = ()
    fetch: bool = False
    records_max: int = 500
    bytes_max: int = 50 << 20
    wait_s: float = 0.0
    client: str = ""


class Acquired(NamedTuple):
    """A range of messages that the member now holds, all with the same delivery count."""

    first: Offset
    last: Offset
    deliveries: int


class SharePart:
    """One partition of a request in progress, which becomes its result. Errors are Corgi's error numbers."""

    __slots__ = (
        "accepted", "ack_error", "acknowledgements", "acquired", "buffers", "dead", "error", "forwarded", "partition",
        "read", "released", "renewed", "requested", "resent", "share", "taken", "text", "topic",
    )  # fmt: skip

    def __init__(
        self, topic: TopicId, partition: int, acknowledgements: Sequence[Acknowledgements] = (), *, requested: bool
    ) -> None:
        self.topic = topic
        self.partition = partition
        self.acknowledgements = acknowledgements
        self.requested = requested  # named in this request, as opposed to an earlier one of the session
        self.share: Share | None = None
        self.error = OK
        self.text = ""
        self.ack_error = OK
        self.accepted: list[Offset] = []
        self.dead: dict[Offset, str] = {}  # to be dead-lettered, with the reason
        self.released: list[tuple[int, int, int]] = []  # offset, redeliver not before (ms), deliveries
        self.renewed: list[Offset] = []
        self.resent = False  # some of ``acquired`` came from ``Share.unsent``
        self.forwarded = False  # its acknowledgements were sent on to another leader
        self.taken: list[Offset] = []  # from the dispatcher, and not read yet
        self.read: list[Offset] = []  # the messages in ``buffers``
        self.buffers: list[Buffer] = []
        self.acquired: list[Acquired] = []


OnShared = Callable[[Sequence[SharePart]], None]


class Exchange:
    """One request in progress. ``pending`` counts the operations that must finish before its next stage."""

    __slots__ = (
        "client", "deadline", "done", "ended", "extra_lock_s", "parts", "pending", "request", "session", "size",
        "timed",
    )  # fmt: skip

    def __init__(self, client: ClientSession, session: ShareSession, request: ShareRequest, done: OnShared) -> None:
        self.client = client
        self.session = session
        self.request = request
        self.done = done
        self.parts: dict[tuple[TopicId, int], SharePart] = {}
        self.size = 0  # bytes of records in the response
        self.deadline = 0.0
        self.timed = False  # whether a timer is set for the deadline
        self.extra_lock_s = 0.0  # only a fetch on the member's behalf has this (``prefetch``)
        self.pending = 1
        self.ended = False

    def part(self, share: Share) -> SharePart:
        key = share.at.part.log.topic, share.at.part.log.partition
        part = self.parts.get(key)
        if part is None:
            part = self.parts[key] = SharePart(*key, requested=False)
        part.share = share
        return part


class ShareSession:
    """One member on this node. ``fetching`` is its request that is waiting for messages.

    ``partitions`` are those that it fetches from, attached or not. A client names a partition only once in a session,
    even if that fetch fails because this node is not the leader yet.
    """

    __slots__ = ("by", "client", "empty", "epoch", "fetching", "group", "lost_at", "member", "partitions", "shares")

    def __init__(self, request: ShareRequest, client: ClientSession) -> None:
        self.group = request.group
        self.member = request.member
        client_name = request.client[:CLIENT_NAME_CHARACTERS]
        self.by = f"{client_name}/{self.member}" if client_name else self.member  # its name in traces
        self.client = client
        self.epoch = 0
        self.shares: dict[tuple[TopicId, int], Share] = {}
        self.partitions: dict[tuple[TopicId, int], None] = {}
        self.fetching: Exchange | None = None
        self.empty = 0  # consecutive responses without messages
        self.lost_at: float | None = None  # when its connection closed


class Share:
    """One member on one partition. Its messages are in ``out`` only while they are read; then they have timed leases.

    Attributes:
        holder: The holder of the leases that this node grants to the member.
        wanted: The member still fetches from the partition.
        unsent: Its leased messages from an earlier leader or session, until they are delivered again. Some of those
            leases may have ended.
    """

    __slots__ = (
        "_repeated", "_resume", "at", "client", "ended", "holder", "name", "out", "queue", "queued", "run_max",
        "session", "unsent", "wanted",
    )  # fmt: skip

    def __init__(self, resume: Callable[[ShareSession], int], at: GroupConsumers, session: ShareSession) -> None:
        self._resume = resume
        self.at = at
        self.session = session
        self.client: ClientSession = NoClient()
        self.name = session.member
        self.holder = member_number(session.member, at.part.shared.host.options.node)
        self.queue: int | None = None
        self.run_max = 1
        self.out: dict[Offset, Flight] = {}
        self.unsent: set[Offset] = set()
        self._repeated: dict[tuple[Offset, int], int] = {}  # how often ``restart`` has repeated each delivery
        self.ended = False
        self.wanted = True
        self.queued = False

    @property
    def urgent(self) -> bool:
        return True

    @property
    def leases(self) -> Collection[TimedLease]:
        return self.at.timed.leases_of(self.holder)

    @property
    def leased_count(self) -> int:
        return sum([len(lease.offsets) for lease in self.leases])

    def leased_among(self, offsets: Collection[Offset]) -> list[Offset]:
        """Return those of these messages that are leased to the member."""
        own = self.leases
        return [offset for lease, some in self.at.timed.grouped(offsets) if lease in own for offset in some]

    def deliverable(self, offsets: Iterable[Offset]) -> list[Offset]:
        """Return those of these messages that it has taken and still has, or that are to be delivered again."""
        if not self.unsent:
            return list(filter(self.out.__contains__, offsets))
        again = set(self.leased_among(self.unsent))
        return [offset for offset in offsets if offset in self.out or offset in again]

    def terms(self, settings: ShareSettings, extra_s: float = 0.0) -> Terms:
        duration_ms = int((settings.lock_s + extra_s) * 1000)
        return Terms(self.holder, duration_ms, settings.attempts, NEVER_ACKNOWLEDGED, self.name)

    def restart(self) -> None:
        """Deliver the leased messages again, because a client that opens a new session may have dropped them.

        Only REPEATS_MAX times, or the lease on a message that makes its client reconnect would never expire.
        """
        held = [(offset, lease.attempt) for lease in self.leases for offset in lease.offsets]
        self._repeated = {delivery: self._repeated.get(delivery, 0) + 1 for delivery in held}
        self.unsent.update([offset for (offset, _), count in self._repeated.items() if count <= REPEATS_MAX])
        self.wanted = False

    def value_ready(self) -> None:
        self.at.part.wake(self)

    def parked(self) -> None: ...

    @property
    def scope(self) -> Scope:
        return self.at.scope

    @scoped(bool)
    def run(self, turn: Turn) -> bool:
        turn.spend(1, self._resume(self.session))
        if self not in self.at.idle:  # it may have had no fetch, or one that another partition has filled
            self.at.pass_on_wakeup()
        return False
