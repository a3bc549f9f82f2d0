"""Fetch sessions: a consumer's partitions, kept between its requests (ADR 53).

A client that implements KIP-227 names its session, and sends only the changes. Any other client sends all partitions
each time. They are compared with its connection's previous request, which is kept as the session without an id.

A partition is *quiet* if its last answer had no error and found the consumer at the end. That answer stays valid until
the log, the requested values, the Paxos group's state or the session's stamp changes. Every other partition is
*active*, and is checked and read as if there were no session.

A session belongs to its connection, so no other user can name it, and it ends with the connection.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import attrgetter

from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId
from corgi.base.ports import ClientSession
from corgi.broker.kafka.errors import Code
from corgi.broker.kafka.fetch_codec import (
    BY_ID,
    FINAL_EPOCH,
    FIRST_EPOCH,
    FLEXIBLE,
    NO_SESSION,
    Named,
    Request,
    Wanted,
    topic_head,
)
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.core.delivery.watchlists import Watch, Watchlist, Watchlists
from corgi.core.state.machine import Machine

KEPT_PARTITIONS_MAX = 100_000  # in all sessions of a node; each takes about 800 bytes
CONNECTION_SESSIONS_MAX = 4  # a client needs one; a further one replaces the oldest
IDLE_S = 120.0  # a session that was unused for this long makes way for another
_KEY_BYTES = 256  # a topic name counts as one more partition for each multiple of this length
_INT32_MAX = 2**31 - 1
_POSITION = attrgetter("position")


class Entry(Watch):
    """One partition of a session.

    Attributes:
        encoded: Its last answer, which is valid while it is quiet.
        reported: The offsets in that answer, or None if the client must get the next answer in any case.
        position: The index of its answer among the pieces of the response.
        named_in: The number of the last full request that named it.
    """

    __slots__ = ("encoded", "key", "named_in", "position", "reported", "wanted")

    def __init__(self, key: bytes, wanted: Wanted) -> None:
        super().__init__()
        self.key = key
        self.wanted = wanted
        self.encoded: Buffer = b""
        self.reported: tuple[int, int, int] | None = None
        self.position = 0
        self.named_in = 0


class FetchSession:
    """The partitions of one consumer on this node.

    Attributes:
        epoch: The epoch that the next incremental request must have.
        busy: A request is pending.
        weight: What the session counts against KEPT_PARTITIONS_MAX.
        groups: The state machine and leader epoch of each Paxos group, as they were when its partitions were checked.
        routes: Where the partitions of each Paxos group are to be read (``read_replicas``), as of ``routed_at``.
    """

    __slots__ = (
        "_requests", "_stamp", "busy", "entries", "epoch", "groups", "id", "routed_at", "routes", "used_at", "version",
        "watchlist", "weight",
    )  # fmt: skip

    watchlist: Watchlist[Entry]

    def __init__(self, number: int, version: int) -> None:
        self.id = number
        self.version = version
        self.epoch = 1
        self.busy = False
        self.weight = 1
        self.used_at = 0.0
        self.entries: dict[tuple[bytes, int], Entry] = {}
        self.groups: dict[GroupId, tuple[Machine, int]] = {}
        self.routes: dict[GroupId, int] = {}
        self.routed_at = float("-inf")
        self._stamp: object = None
        self._requests = 0

    def replace(self, topics: list[Named]) -> list[Buffer]:
        """Adopt the partitions of a full request. Return the pieces of its response, with the quiet answers in place.

        The first piece is left empty, for the head. A partition that is named twice is answered once.
        """
        self._requests = request = self._requests + 1
        entries = self.entries
        topic_end = b"\0" if self.version >= FLEXIBLE else b""
        pieces: list[Buffer] = [b""]
        for key, head, partitions in topics:
            pieces.append(head)
            for wanted in partitions:
                entry = entries.get((key, wanted[0]))
                if entry is None or entry.wanted != wanted:
                    entry = self._put(key, wanted)
                if entry.named_in == request:
                    return self.replace(_without_repeats(topics, self.version))
                entry.named_in = request
                entry.position = len(pieces)
                pieces.append(entry.encoded)
            pieces.append(topic_end)
        if len(entries) > len(pieces) - 1 - 2 * len(topics):
            self._forget([name for name, entry in entries.items() if entry.named_in != request])
        return pieces

    def update(self, request: Request) -> None:
        """Apply the changes of an incremental request."""
        self.epoch = self.epoch % _INT32_MAX + 1
        for key, _, partitions in request.topics:
            for wanted in partitions:
                self._put(key, wanted)
        self._forget(request.forgotten)

    def follow_request_order(self) -> None:
        """Serve the active partitions in the order of the full request, which clients rotate for fairness."""
        self.watchlist.active = dict.fromkeys(sorted(self.watchlist.active, key=_POSITION))

    def revalidate(self, stamp: object, groups: Sequence[PaxosGroup]) -> None:
        """Activate the partitions whose checks are out of date. ``stamp`` has what all of them depend on."""
        if stamp != self._stamp:
            self._stamp = stamp
            self.groups.clear()
            self.routes.clear()
            self.watchlist.active.update(dict.fromkeys(self.entries.values()))
        for number, (machine, epoch) in list(self.groups.items()):
            group = groups[number]
            if not group.is_serving or group.machine is not machine or machine.epoch != epoch:
                self.activate(number)

    def note_checked(self, group: PaxosGroup) -> None:
        """Record the state of a hosted Paxos group, against which one of its partitions was just checked."""
        assert group.is_serving
        self.groups[group.id] = (group.machine, group.epoch)

    def activate(self, group: GroupId) -> None:
        """Have the partitions of a Paxos group checked again."""
        self.groups.pop(group, None)
        self.routes.pop(group, None)
        active = self.watchlist.active
        for entry in self.entries.values():
            if entry not in active and entry.part.group == group:
                active[entry] = None

    def _put(self, key: bytes, wanted: Wanted) -> Entry:
        entry = self.entries.get((key, wanted[0]))
        if entry is None:
            entry = self.entries[key, wanted[0]] = Entry(key, wanted)
            self.weight += 1 + len(key) // _KEY_BYTES
        entry.wanted = wanted
        self.watchlist.active[entry] = None
        return entry

    def _forget(self, names: Iterable[tuple[bytes, int]]) -> None:
        for name in names:
            entry = self.entries.pop(name, None)
            if entry is not None:
                self.weight -= 1 + len(entry.key) // _KEY_BYTES
                self.watchlist.remove(entry)


def _without_repeats(topics: list[Named], version: int) -> list[Named]:
    """Return the topics with only the first mention of each partition."""
    seen: set[tuple[bytes, int]] = set()
    result = []
    for key, _, partitions in topics:
        firsts = []
        for wanted in partitions:
            if (key, wanted[0]) not in seen:
                seen.add((key, wanted[0]))
                firsts.append(wanted)
        result.append((key, topic_head(key, len(firsts), version), firsts))
    return result


class FetchSessions:
    """The sessions that a node keeps. One that is not kept serves a single request."""

    def __init__(self, host: ServiceHost, watchlists: Watchlists) -> None:
        self._now: Callable[[], float] = host.clock.now
        self._count = host.count
        self._watchlists = watchlists
        self._by_client: dict[ClientSession, dict[int, FetchSession]] = {}
        self._kept: dict[FetchSession, int] = {}  # the counted weight of each, least recently used first
        self._weight = 0
        self._last_id = NO_SESSION

    def for_full(self, client: ClientSession, request: Request, version: int) -> FetchSession:
        """Return the session for a full request, and end the one that the request names."""
        of_client = self._by_client.get(client, {})
        if request.session != NO_SESSION and request.session in of_client:
            self._drop(of_client[request.session])
        if request.session_epoch == FIRST_EPOCH:
            self._last_id = self._last_id % _INT32_MAX + 1
            return self._create(client, self._last_id, version)
        assert request.session_epoch == FINAL_EPOCH
        previous = of_client.get(NO_SESSION)
        if previous is not None and not previous.busy and previous.version == version:
            return previous
        return self._create(client, NO_SESSION, version)

    def for_incremental(self, client: ClientSession, request: Request, version: int) -> FetchSession | Code:
        """Return the session that an incremental request names, or the error that makes the client start again."""
        session = self._by_client.get(client, {}).get(request.session)
        if session is None or session.id == NO_SESSION:
            code = Code.FETCH_SESSION_ID_NOT_FOUND
        elif (session.version >= BY_ID) != (version >= BY_ID):
            code = Code.FETCH_SESSION_TOPIC_ID_ERROR
        elif session.version != version:
            code = Code.FETCH_SESSION_ID_NOT_FOUND
        elif session.epoch != request.session_epoch or session.busy:
            code = Code.INVALID_FETCH_SESSION_EPOCH
        else:
            return session
        self._count("fetch_session_errors")
        return code

    def begin(self, session: FetchSession) -> None:
        """Start a request that has updated its session. Keep the session if it has partitions and they fit."""
        session.busy = True
        session.used_at = self._now()
        counted = self._kept.pop(session, 0)
        self._kept[session] = session.weight
        self._weight += session.weight - counted
        if not session.entries:
            self._drop(session)
        elif self._weight > KEPT_PARTITIONS_MAX and not self._evict_idle(session.used_at - IDLE_S):
            self._count("fetch_sessions_refused")
            self._drop(session)
        elif not counted:
            self._register(session)

    def end(self, session: FetchSession) -> int:
        """End a request. Return the session id for its response."""
        session.busy = False
        if session in self._kept:
            return session.id
        session.watchlist.close()
        return NO_SESSION

    def _create(self, client: ClientSession, number: int, version: int) -> FetchSession:
        session = FetchSession(number, version)
        session.watchlist = Watchlist(self._watchlists, client, partial(self._unregister, session))
        return session

    def _register(self, session: FetchSession) -> None:
        client = session.watchlist.client
        of_client = self._by_client.get(client, {})
        if session.id in of_client:
            self._drop(of_client[session.id])
        elif len(of_client) >= CONNECTION_SESSIONS_MAX:
            self._count("fetch_sessions_evicted")
            self._drop(next(iter(of_client.values())))
        self._by_client.setdefault(client, {})[session.id] = session
        if session.id != NO_SESSION:
            self._count("fetch_sessions_created")

    def _evict_idle(self, used_before: float) -> bool:
        """Drop idle sessions until the rest fit. Return whether they do."""
        while self._weight > KEPT_PARTITIONS_MAX:
            oldest = next(iter(self._kept))
            if oldest.used_at > used_before:
                return False
            self._count("fetch_sessions_evicted")
            self._drop(oldest)
        return True

    def _drop(self, session: FetchSession) -> None:
        """Stop keeping a session. Its pending request is still answered."""
        self._unregister(session)
        if not session.busy:
            session.watchlist.close()

    def _unregister(self, session: FetchSession) -> None:
        self._weight -= self._kept.pop(session, 0)
        client = session.watchlist.client
        of_client = self._by_client.get(client, {})
        if of_client.get(session.id) is session:
            del of_client[session.id]
            if not of_client:
                del self._by_client[client]
