"""The classic groups that this node coordinates: writing their records, transferring their units, running their timers.

A group is coordinated within a term. Every change marks it dirty, and it is driven at the end of the event loop
iteration: write the record, transfer units, send the responses that waited for those, and set its timer. A deposed
coordinator is harmless: its record names a stale version, its transfers name a past generation, and its waiting clients
are sent to find the new coordinator.
"""

from collections.abc import Iterable, Sequence
from heapq import heappop, heappush
from typing import override

from corgi.base.errors import NOT_LEADER, UNSETTLED, CorgiError
from corgi.base.ports import ClientSession
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.classic.group import ClassicGroup, State
from corgi.broker.consumers.classic.member import NEVER, Fault, Join, Joined, Sync, Synced
from corgi.broker.consumers.classic.transfers import RETRY_S, Transfers, generation_of
from corgi.broker.consumers.coordinator import check_space_for_group
from corgi.broker.consumers.mixing import finished_ahead
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S, Owners
from corgi.broker.consumers.protocol import TYPE, empty_assignment, partitions_assigned, topics_wanted
from corgi.broker.consumers.records import Stored, StoredClassic, StoredGroup, decode_record
from corgi.broker.consumers.share_groups import ShareGroups
from corgi.broker.consumers.terms import CoordinatedGroup, Records, Term, Terms
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.waits import error_number_of
from corgi.core.state.consumers.consumer_groups import ABSENT
from corgi.core.state.consumers.group_uses import beside_workers

NAME_MAX = 249
CLIENT_MAX = 200  # characters of the client id that are used in a member id
SESSION_MS_MIN = 500
SESSION_MS_MAX = 3_600_000
TRANSFERS_PER_TURN = 250
TURN_S = 0.002

Identity = tuple[str, str]  # member, instance


class ClassicGroups(Service):
    """Handles membership in classic groups. Committed offsets are in ``classic.commits``."""

    def __init__(self, host: ServiceHost, terms: Terms, shares: ShareGroups) -> None:
        self._host = host
        self._terms = terms
        self._shares = shares
        self._dirty: dict[CoordinatedGroup, None] = {}
        self._timers: list[tuple[float, int, CoordinatedGroup]] = []
        self._timer = 0
        terms.when_begun.append(self._load)
        terms.when_ended.append(self._ended)

    # -- requests -------------------------------------------------------------------------------------------------

    async def join(self, client: ClientSession, name: str, request: Join) -> Joined:
        """Wait for the rebalance. Like the other requests, it raises CorgiError for a refusal outside the group."""
        term = await self._terms.attend_after_resets(name, client)
        _check(request)
        topics = [topic for _, subscription in request.protocols[:1] for topic in topics_wanted(subscription)]
        worked = await term.owners.with_workers(name, topics)
        term = await self._terms.attend_after_resets(name, client)
        if not request.member and self._follows_native_members(term, name):
            if (ahead := await term.owners.with_ranges(name)) is not None:
                topic, partition = ahead
                raise finished_ahead(name, self._host.meta.topics.by_id[topic].name, partition)
            term = await self._terms.attend_after_resets(name, client)
        coordinated = self.find(term, name)
        conflict = self._shares.conflict(term, name, topics)
        if conflict is None and worked is not None:
            conflict = beside_workers(name, worked)
        if conflict is not None:
            if coordinated is not None and request.member:
                coordinated.group.leave(request.member, request.instance, self._host.clock.now())
                self._mark(coordinated)
            raise conflict
        if coordinated is None:
            if request.member:
                raise CorgiError("unknown-member", f"{request.member!r} is not a member of {name!r}")
            coordinated = self._new(term, name)
        joined: Future[Joined] = Future()
        coordinated.group.join(request, self._member_name(request), joined.resolve, self._host.clock.now())
        self._mark(coordinated)
        with self._host.driver.while_connected(client):
            return await joined

    async def sync(self, client: ClientSession, name: str, request: Sync) -> Synced:
        coordinated = self._with_members(await self._terms.attend(name, client), name)
        synced: Future[Synced] = Future()
        coordinated.group.sync(request, synced.resolve, self._host.clock.now())
        self._mark(coordinated)
        with self._host.driver.while_connected(client):
            return await synced

    async def heartbeat(self, client: ClientSession, name: str, who: Identity, generation: int) -> int:
        """Return the group's error number for the member, or 0."""
        coordinated = self._with_members(await self._terms.attend(name, client), name)
        return coordinated.group.heartbeat(*who, generation, self._host.clock.now())

    async def leave(self, client: ClientSession, name: str, members: Sequence[Identity]) -> list[int]:
        """Remove members, and return an error number or 0 for each."""
        coordinated = self.find(await self._terms.attend(name, client), name)
        if coordinated is None:
            return [Fault.UNKNOWN_MEMBER] * len(members)
        now = self._host.clock.now()
        errors = [coordinated.group.leave(*member, now) for member in members]
        self._mark(coordinated)
        return errors

    def find(self, term: Term, name: str) -> CoordinatedGroup | None:
        """Return the group if it is a classic one."""
        coordinated = term.classic.get(name)
        if coordinated is None and name not in term.groups:
            stored = self._stored(term, name)
            if isinstance(stored, StoredClassic):
                coordinated = self._register(term, name, stored, 0)
        return coordinated

    def owners(self, name: str) -> Owners | None:
        """Return the unit owners of the current term for this group, if there is one."""
        term = self._terms.known(name)
        return None if term is None else term.owners

    def shares_natively(self, name: str) -> bool:
        """Return whether this node coordinates the group as a native one."""
        term = self._terms.known(name)
        return term is not None and name in term.groups

    def coordinated(self) -> Iterable[CoordinatedGroup]:
        """Yield the classic groups in use that this node coordinates."""
        for term in self._terms.all():
            if term.begun:
                yield from term.classic.values()

    def drop(self, term: Term, name: str) -> None:
        """Forget a group whose record was deleted, unless a member has joined it since."""
        coordinated = term.classic.get(name)
        if coordinated is not None and not coordinated.occupied and not coordinated.busy:
            del term.classic[name]

    # -- timers --------------------------------------------------------------------------------------------------------

    @override
    def advance(self, now: float) -> None:
        while self._timers and self._timers[0][0] <= now:
            _, _, coordinated = heappop(self._timers)
            coordinated.armed_at = NEVER
            if not coordinated.dropped:
                self._mark(coordinated)

    @override
    def next_deadline(self) -> float | None:
        if self._dirty:
            return self._host.clock.now()
        return self._timers[0][0] if self._timers else None

    @override
    def flush(self) -> None:
        """Drive the dirty groups at the end of an iteration. Those beyond the time budget wait for the next one."""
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
                self._register(term, name, stored, 0)

    def _ended(self, term: Term) -> None:
        for coordinated in term.classic.values():
            self._dirty.pop(coordinated, None)
            coordinated.group.fail(NOT_LEADER)

    def _stored(self, term: Term, name: str) -> Stored | None:
        kept = self._host.groups[term.group].machine.consumer_groups.by_name.get(name)
        return None if kept is None else decode_record(kept.body)

    def _follows_native_members(self, term: Term, name: str) -> bool:
        """Return whether the group is an empty native one, whose cursors may have ranges."""
        native = term.groups.get(name)
        if native is not None:
            return not native.members
        return name not in term.classic and isinstance(self._stored(term, name), StoredGroup)

    def _with_members(self, term: Term, name: str) -> CoordinatedGroup:
        coordinated = self.find(term, name)
        if coordinated is None:
            raise CorgiError("unknown-member", f"there is no classic group {name!r}")
        return coordinated

    def _new(self, term: Term, name: str) -> CoordinatedGroup:
        """Create a group. Raises CorgiError if the name is in use by another protocol, or there are too many groups."""
        native = term.groups.get(name)
        owned = term.owners.of(name)
        if native is not None:
            if native.all_paused:
                raise CorgiError("unsettled", f"the static members of {name!r} have not timed out yet")
            if native.members:
                raise CorgiError("inconsistent-protocol", f"{name!r} has native or KIP-848 members")
            if native.unsaved or name in term.saving or name in term.joining:
                raise CorgiError("unsettled", f"the last member of {name!r} has just left")
        if native is not None or isinstance(self._stored(term, name), StoredGroup):
            term.check_all_seen(name)
        if any(slice_ for _, _, slice_ in owned):
            raise CorgiError(
                "inconsistent-protocol",
                f"the consumer group {name!r} splits partitions into slices, which Kafka's protocol does not support",
                hint=f"corgi group delete {name}, or use another group",
            )
        check_space_for_group(self._host, term, name)
        if native is not None:
            del term.groups[name]
        floor = max((generation_of(cursor.owner_epoch) for cursor in owned.values()), default=0)
        return self._register(term, name, None, floor)

    def _register(self, term: Term, name: str, stored: StoredClassic | None, floor: int) -> CoordinatedGroup:
        group = ClassicGroup(
            stored,
            self._host.clock.now(),
            join_delay_s=self._host.options.classic_join_delay_s,
            floor=floor,
            empty_assignment=empty_assignment,
        )
        transfers = Transfers(self._host, name, term.owners, lambda: self._mark(coordinated))
        coordinated = term.classic[name] = CoordinatedGroup(name, term, group, transfers)
        self._mark(coordinated)
        return coordinated

    def _member_name(self, request: Join) -> str:
        bits = self._host.random.getrandbits(128)
        return f"{(request.instance or request.client)[:CLIENT_MAX]}-{bits:032x}"

    # -- driving --------------------------------------------------------------------------------------------------

    def _mark(self, coordinated: CoordinatedGroup) -> None:
        self._dirty[coordinated] = None
        self.wake()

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
            self._host.driver.spawn(self._save(coordinated))
        if not group.transferring or group.unsaved:
            coordinated.transferring = False
        elif not coordinated.transferring:
            coordinated.transferring = True
            coordinated.transfers.begin(group.generation, self._assigned(group))
        if coordinated.transfers.left and not group.occupied:
            coordinated.transfers.begin(group.generation, ())  # a retry could create a cursor after a deletion
        while coordinated.transfers.refused and coordinated.transfers.tried:
            group.expel(coordinated.transfers.refused.pop(), now)  # workers started after it joined
            self._mark(coordinated)
        coordinated.transfers.again(now)
        coordinated.transfers.submit(TRANSFERS_PER_TURN)
        if coordinated.transferring and coordinated.transfers.tried:
            coordinated.transferring = False
            group.transferred()
        group.release(now)
        if not coordinated.occupied and not coordinated.busy and self._can_unload(coordinated):
            del coordinated.term.classic[coordinated.name]
            return
        if coordinated.transfers.ready:
            self._mark(coordinated)
        self._arm(coordinated)

    def _can_unload(self, coordinated: CoordinatedGroup) -> bool:
        """Return whether an empty group has nothing that ``find`` could not read from its record."""
        if self._terms.version(coordinated.term, coordinated.name) == ABSENT:
            return True
        return coordinated.group.state is State.EMPTY

    def _arm(self, coordinated: CoordinatedGroup) -> None:
        when = min(coordinated.group.due_at, coordinated.retry_at, coordinated.transfers.retry_at)
        if when < coordinated.armed_at:
            coordinated.armed_at = when
            self._timer += 1
            heappush(self._timers, (when, self._timer, coordinated))
            self.wake()

    def _assigned(self, group: ClassicGroup) -> list[tuple[Unit, str]]:
        """Return the assigned units with their members, as far as the assignments can be decoded."""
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

    async def _save(self, coordinated: CoordinatedGroup) -> None:
        """Write the record. Only one write per group is in flight."""
        term = coordinated.term
        revision, body = coordinated.group.record()
        version = self._terms.version(term, coordinated.name)
        coordinated.saving = True
        try:
            error = await error_number_of(self._terms.write(term, coordinated.name, body, version, SUBMIT_TIMEOUT_S))
        finally:
            coordinated.saving = False
        if not error:
            coordinated.group.saved(revision)
        elif error != UNSETTLED:  # otherwise the record has changed; retry at once
            coordinated.retry_at = self._host.clock.now() + RETRY_S
        self._mark(coordinated)


def _check(request: Join) -> None:
    """Validate a JoinGroup request. Raises CorgiError "invalid-session-timeout" or "invalid-argument"."""
    if not SESSION_MS_MIN <= request.session_ms <= SESSION_MS_MAX:
        raise CorgiError(
            "invalid-session-timeout", f"the session timeout must be {SESSION_MS_MIN} to {SESSION_MS_MAX} ms"
        )
    names = (request.member, request.instance, request.protocol_type, *[name for name, _ in request.protocols])
    if any(len(name) > NAME_MAX for name in names):
        raise CorgiError("invalid-argument", f"member and protocol names may have at most {NAME_MAX} characters")
