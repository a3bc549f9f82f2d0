"""All classic groups that this node coordinates: their records are written, their units claimed, their time kept.

A group is coordinated in a term. Each change marks it; at the end of the turn it is driven: write the record, claim
units, let out the answers that waited for that, and arm the one timer. A coordinator that is none any more does no
harm: its record names an old version, its claims a generation that is over, and whoever waits at it is told to look
for another.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from heapq import heappop, heappush

from corgi.base.errors import NOT_LEADER, OK, UNSETTLED, CorgiError
from corgi.base.ports import ClientSession
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.classic.claims import RETRY_S, Claims, generation_of
from corgi.broker.consumers.classic.group import ClassicGroup
from corgi.broker.consumers.classic.member import NEVER, Fault, Join, Joined, OnJoined, OnSynced, Sync, Synced
from corgi.broker.consumers.coordinator import GROUPS_MAX
from corgi.broker.consumers.owners import Owners
from corgi.broker.consumers.protocol import TYPE, empty_assignment, partitions_assigned
from corgi.broker.consumers.records import StoredClassic, decode_record
from corgi.broker.consumers.terms import SUBMIT_TIMEOUT_S, Records, Term, Terms
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.state.consumer_groups import ABSENT
from corgi.state.outcomes import Outcome

NAME_MAX = 249
CLIENT_MAX = 200  # characters of a client's name in a member's
SESSION_MS_MIN, SESSION_MS_MAX = 500, 3_600_000
CLAIMS_PER_TURN = 250
TURN_S = 0.002

Identity = tuple[str, str]  # member, instance


class CoordinatedGroup:
    """A group under its coordinator."""

    __slots__ = ("armed_at", "claiming", "claims", "group", "name", "retry_at", "saving", "term")

    def __init__(self, name: str, term: Term, group: ClassicGroup, claims: Claims) -> None:
        self.name = name
        self.term = term
        self.group = group
        self.claims = claims
        self.claiming = False  # claims of the present assignments were begun
        self.saving = False
        self.retry_at = NEVER  # of a record that could not be written
        self.armed_at = NEVER

    @property
    def occupied(self) -> bool:
        return self.group.occupied

    @property
    def busy(self) -> bool:
        """Whether its record is being written."""
        return self.saving or self.group.unsaved

    @property
    def dropped(self) -> bool:
        return self.term.ended or self.term.classic.get(self.name) is not self


class ClassicGroups(Service):
    """Everything about members; checkpoints are in ``classic_commits``."""

    def __init__(self, host: ServiceHost, terms: Terms) -> None:
        self._host = host
        self._terms = terms
        self._dirty: dict[CoordinatedGroup, None] = {}
        self._timers: list[tuple[float, int, CoordinatedGroup]] = []
        self._timer = 0
        terms.when_begun.append(self._load)
        terms.when_ended.append(self._ended)

    # -- requests -------------------------------------------------------------------------------------------------

    def join(self, client: ClientSession, name: str, request: Join, done: OnJoined) -> None:
        def go(term: Term) -> None:
            _check(request)
            coordinated = self.find(term, name)
            if coordinated is None:
                if request.member:
                    raise CorgiError("unknown-member", f"{request.member!r} is no member of {name!r}")
                coordinated = self._new(term, name)
            coordinated.group.join(request, self._member_name(request), done, self._host.clock.now())
            self._mark(coordinated)

        self.at(client, name, go, lambda error: done(Joined(error, request.member)))

    def sync(self, client: ClientSession, name: str, request: Sync, done: OnSynced) -> None:
        def go(term: Term) -> None:
            coordinated = self._with_members(term, name)
            coordinated.group.sync(request, done, self._host.clock.now())
            self._mark(coordinated)

        self.at(client, name, go, lambda error: done(Synced(error)))

    def heartbeat(
        self, client: ClientSession, name: str, who: Identity, generation: int, done: Callable[[int], None]
    ) -> None:
        def go(term: Term) -> None:
            coordinated = self._with_members(term, name)
            done(coordinated.group.heartbeat(*who, generation, self._host.clock.now()))

        self.at(client, name, go, done)

    def leave(
        self, client: ClientSession, name: str, who: Sequence[Identity], done: Callable[[int, list[int]], None]
    ) -> None:
        """``done``: an error for all, and one for each."""

        def go(term: Term) -> None:
            coordinated = self.find(term, name)
            if coordinated is None:
                done(OK, [Fault.UNKNOWN_MEMBER] * len(who))
                return
            now = self._host.clock.now()
            errors = [coordinated.group.leave(*one, now) for one in who]
            self._mark(coordinated)
            done(OK, errors)

        self.at(client, name, go, lambda error: done(error, []))

    def at(self, client: ClientSession, name: str, go: Callable[[Term], None], refuse: Callable[[int], None]) -> None:
        """Call ``go`` where the group is coordinated, when that is this node and its term has begun."""

        def told(error: CorgiError) -> None:
            refuse(error.kind.number)

        try:
            self._terms.attend(name, client, go, told)
        except CorgiError as error:
            told(error)

    def find(self, term: Term, name: str) -> CoordinatedGroup | None:
        """The group in this term, if it is a classic one."""
        coordinated = term.classic.get(name)
        if coordinated is None and name not in term.groups:
            kept = self._host.groups[term.group].machine.consumer_groups.by_name.get(name)
            stored = None if kept is None else decode_record(kept.body)
            if isinstance(stored, StoredClassic):
                coordinated = self._place(term, name, stored, 0)
        return coordinated

    def owners(self, name: str) -> Owners | None:
        """Who holds the units of a group that this node coordinates."""
        term = self._terms.known(name)
        return None if term is None else term.owners

    def shares_natively(self, name: str) -> bool:
        """Whether this node coordinates the group, and it is one of Corgi's own kind."""
        term = self._terms.known(name)
        return term is not None and name in term.groups

    def coordinated(self) -> Iterable[CoordinatedGroup]:
        """Every classic group that this node coordinates."""
        for term in self._terms.all():
            if term.begun:
                yield from term.classic.values()

    def drop(self, term: Term, name: str) -> None:
        """Its record is gone: forget the group, unless somebody has joined it meanwhile."""
        coordinated = term.classic.get(name)
        if coordinated is not None and not coordinated.occupied and not coordinated.busy:
            del term.classic[name]

    # -- time -----------------------------------------------------------------------------------------------------

    def advance(self, now: float) -> None:
        while self._timers and self._timers[0][0] <= now:
            _, _, coordinated = heappop(self._timers)
            coordinated.armed_at = NEVER
            if not coordinated.dropped:
                self._mark(coordinated)

    def next_deadline(self) -> float | None:
        if self._dirty:
            return self._host.clock.now()
        return self._timers[0][0] if self._timers else None

    def flush(self) -> None:
        """The end of a turn: drive groups in which something happened, those that do not fit into it in the next."""
        if not self._dirty:
            return
        until = self._host.clock.now() + TURN_S
        for coordinated in list(self._dirty):
            del self._dirty[coordinated]
            self._drive(coordinated)
            if self._host.clock.now() > until:
                return

    # -- terms ---------------------------------------------------------------------------------------------------

    def _load(self, term: Term, records: Records) -> None:
        for name, stored in records.items():
            if isinstance(stored, StoredClassic):
                self._place(term, name, stored, 0)

    def _ended(self, term: Term) -> None:
        for coordinated in term.classic.values():
            self._dirty.pop(coordinated, None)
            coordinated.group.fail(NOT_LEADER)

    def _with_members(self, term: Term, name: str) -> CoordinatedGroup:
        coordinated = self.find(term, name)
        if coordinated is None:
            raise CorgiError("unknown-member", f"there is no classic group {name!r}")
        return coordinated

    def _new(self, term: Term, name: str) -> CoordinatedGroup:
        """Raises CorgiError when the name belongs to a group of another kind, or there are too many."""
        native = term.groups.get(name)
        owned = term.owners.of(name)
        if native is not None:
            if native.members:
                raise CorgiError("inconsistent-protocol", f"{name!r} has members that speak Corgi's own protocol")
            if native.unsaved or name in term.saving or name in term.joining:
                raise CorgiError("unsettled", f"the last member of {name!r} has just left")
            term.check_all_seen(name)
        if any(slice_ for _, _, slice_ in owned):
            raise CorgiError(
                "inconsistent-protocol",
                f"the consumer group {name!r} cuts partitions into slices, which Kafka's protocol does not know",
                hint=f"corgi group delete {name}, or use another group",
            )
        kept = self._host.groups[term.group].machine.consumer_groups.by_name
        if name not in kept and len(kept.keys() | term.classic.keys()) >= GROUPS_MAX:
            raise CorgiError("overloaded", f"a Paxos group keeps at most {GROUPS_MAX} consumer groups")
        if native is not None:
            del term.groups[name]
        floor = max((generation_of(cursor.owner_epoch) for cursor in owned.values()), default=0)
        return self._place(term, name, None, floor)

    def _place(self, term: Term, name: str, stored: StoredClassic | None, floor: int) -> CoordinatedGroup:
        group = ClassicGroup(
            stored,
            self._host.clock.now(),
            join_delay_s=self._host.options.classic_join_delay_s,
            floor=floor,
            empty_assignment=empty_assignment,
        )
        claims = Claims(self._host, name, term.owners, lambda: self._mark(coordinated))
        coordinated = term.classic[name] = CoordinatedGroup(name, term, group, claims)
        self._mark(coordinated)
        return coordinated

    def _member_name(self, request: Join) -> str:
        bits = self._host.random.getrandbits(128)
        return f"{(request.instance or request.client)[:CLIENT_MAX]}-{bits:032x}"

    # -- driving --------------------------------------------------------------------------------------------------

    def _mark(self, coordinated: CoordinatedGroup) -> None:
        self._dirty[coordinated] = None

    def _drive(self, coordinated: CoordinatedGroup) -> None:
        now = self._host.clock.now()
        group = coordinated.group
        if coordinated.dropped:
            group.release(now)
            return
        group.expire(now)
        if now >= coordinated.retry_at:
            coordinated.retry_at = NEVER
        if group.unsaved and not coordinated.saving and coordinated.retry_at == NEVER:
            self._save(coordinated)
        if not group.settling or group.unsaved:
            coordinated.claiming = False
        elif not coordinated.claiming:
            coordinated.claiming = True
            coordinated.claims.begin(group.generation, self._assigned(group))
        coordinated.claims.again(now)
        coordinated.claims.submit(CLAIMS_PER_TURN)
        if coordinated.claiming and coordinated.claims.tried:
            coordinated.claiming = False
            group.settled()
        group.release(now)
        if (
            not coordinated.occupied
            and not coordinated.busy
            and self._terms.version(coordinated.term, coordinated.name) == ABSENT
        ):
            del coordinated.term.classic[coordinated.name]  # nobody stayed, and nothing tells of it
            return
        if coordinated.claims.ready:
            self._mark(coordinated)
        self._arm(coordinated)

    def _arm(self, coordinated: CoordinatedGroup) -> None:
        when = min(coordinated.group.due_at, coordinated.retry_at, coordinated.claims.retry_at)
        if when < coordinated.armed_at:
            coordinated.armed_at = when
            self._timer += 1
            heappush(self._timers, (when, self._timer, coordinated))

    def _assigned(self, group: ClassicGroup) -> list[tuple[Unit, str]]:
        """The units that the members were assigned, where that can be read."""
        topics = self._host.meta.topics
        found: list[tuple[Unit, str]] = []
        if group.protocol_type != TYPE:
            return found
        for member in group.members.values():
            for name, partition in partitions_assigned(member.assignment):
                topic = topics.get(name)
                if topic is not None and 0 <= partition < topic.partitions:
                    found.append(((topic.topic, partition, 0), member.name))
        return found

    def _save(self, coordinated: CoordinatedGroup) -> None:
        """Write the record; one at a time."""
        coordinated.saving = True
        revision, body = coordinated.group.record()

        def decided(outcome: Outcome) -> None:
            coordinated.saving = False
            if not outcome.error:
                coordinated.group.saved(revision)
            elif outcome.error != UNSETTLED:  # else the record is another by now
                coordinated.retry_at = self._host.clock.now() + RETRY_S
            self._mark(coordinated)

        version = self._terms.version(coordinated.term, coordinated.name)
        self._terms.write(coordinated.term, coordinated.name, body, version, decided, SUBMIT_TIMEOUT_S)


def _check(request: Join) -> None:
    """Raises CorgiError "invalid-argument"."""
    if not SESSION_MS_MIN <= request.session_ms <= SESSION_MS_MAX:
        raise CorgiError("invalid-session-timeout", f"a session time-out is {SESSION_MS_MIN} to {SESSION_MS_MAX} ms")
    names = (request.member, request.instance, request.protocol_type, *[name for name, _ in request.protocols])
    if any(len(name) > NAME_MAX for name in names):
        raise CorgiError("invalid-argument", f"members and protocols are named by at most {NAME_MAX} characters")
