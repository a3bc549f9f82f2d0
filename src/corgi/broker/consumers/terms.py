"""Coordinator terms: the periods in which this node coordinates the consumer groups stored in one Paxos group.

The leader of a Paxos group coordinates the consumer groups in its `__groups` partition. A new coordinator first records
its term in every Paxos group, and then asks that group's leader for the owners of its units, so that it knows all
cursors. Requests wait until then. A stalled Paxos group is skipped, and its partitions are not assigned. A term ends,
with all its operations, when the ballot changes, when a skipped Paxos group recovers, or when another one stalls.

Invariant: nothing is coordinated in a term before it has begun or after it has ended.
"""

from collections import deque
from collections.abc import Callable, Collection, Generator, Iterator, Mapping
from typing import NamedTuple, override

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import GROUPS, Ballot, GroupId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.classic.group import ClassicGroup
from corgi.broker.consumers.classic.member import NEVER
from corgi.broker.consumers.classic.transfers import Transfers
from corgi.broker.consumers.group import ConsumerGroup
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S, Owners
from corgi.broker.consumers.protocol import topics_wanted_by_any
from corgi.broker.consumers.queries import HELD, Held, NamesOf
from corgi.broker.consumers.records import (
    Stored,
    StoredClassic,
    StoredGroup,
    StoredRoster,
    check_group_name,
    decode_record,
    decode_settings,
    share_settings_key,
)
from corgi.broker.consumers.term_fence import TermFence
from corgi.broker.service.barriers import memory_in_use
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost, awaits_topics
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.service import Service
from corgi.broker.service.steps import in_steps
from corgi.broker.service.waits import stepwise, write
from corgi.core.state.commands import CoordinatorTerm, guard_group_at
from corgi.core.state.consumers.consumer_groups import encode_group, reset_key
from corgi.core.state.consumers.coordinators import kept_in
from corgi.core.state.outcomes import Outcome

MEMORY_PATIENCE_S = 1.0  # timeout for memory groups, where a majority may have lost its votes
UNSEEN_RETRY_S = 5.0  # between queries to stalled Paxos groups
WAITING_MAX = 10_000  # requests that wait for a term to begin
BYTES_PER_COST = 500  # decoding this much of a record counts as one item of a step
RESUMED_PER_STEP = 20


Records = Mapping[str, Stored]  # the rosters, and the groups that have members. The others are read on demand.


class Waiting(NamedTuple):
    """A request that arrived before the term had begun."""

    client: ClientSession
    turn: Future[None]


class Term:
    """The state that this node coordinates as the leader of one Paxos group, in one ballot."""

    def __init__(
        self,
        group: GroupId,
        ballot: int,
        fence: TermFence,
        owners: Owners,
        last_serial: int,
    ) -> None:
        """``last_serial`` is the last serial used by an earlier term in the same ballot."""
        self.group = group
        self.ballot = ballot
        self.fence = fence
        self.owners = owners
        self.begun = False  # true once every leader has been queried
        self.ended = False
        self.unseen: set[GroupId] = set()  # Paxos groups that were stalled when the term began
        self.recheck_at = 0.0  # when to query them again
        self.probing = False  # whether a check for further stalled groups is running
        self.waiting: deque[Waiting] = deque()
        self.groups: dict[str, ConsumerGroup] = {}
        self.classic: dict[str, CoordinatedGroup] = {}
        self.saving: set[str] = set()
        self.dirty: dict[str, None] = {}
        self.asking: dict[str, list[Future[ConsumerGroup]]] = {}  # heartbeats that wait until the owners are known
        self.joining: dict[str, list[Future[ConsumerGroup]]] = {}  # heartbeats that wait until the record is saved
        self.resets: dict[str, Future[None]] = {}  # the end of each consumer group's running reset
        self.serial = max(ballot << 24, last_serial)

    def refusal(self) -> CorgiError | None:
        """Return the error for a request whose term has ended. It is a condition for ``CoroutineDriver.only_while``."""
        return CorgiError("not-leader", "the coordinator has changed") if self.ended else None

    def check_all_seen(self, name: str) -> None:
        """Raise "no-quorum" if the consumer group may have cursors in a stalled Paxos group."""
        if self.unseen:
            text = f"the slices or protocol of {name!r} cannot change while Paxos group {min(self.unseen)} is stalled"
            raise CorgiError("no-quorum", text)

    def is_loaded(self, name: str) -> bool:
        return name in self.groups or name in self.classic

    def has_requests_for(self, name: str) -> bool:
        """Return whether a heartbeat waits for a native group, or its record is being written."""
        return name in self.saving or name in self.joining or name in self.asking

    def subscribed_topics(self, name: str) -> set[str]:
        """Return the topics of a group's native, KIP-848 and classic members."""
        topics: set[str] = set()
        if (native := self.groups.get(name)) is not None:
            topics.update(native.topics())
        if (classic := self.classic.get(name)) is not None:
            topics.update(topics_wanted_by_any([member.protocols[0][1] for member in classic.group.members.values()]))
        return topics

    def next_serial(self) -> int:
        """Return a new assignment serial, different from all those of this term and earlier ones."""
        self.serial += 1
        return self.serial


class CoordinatedGroup:
    """A classic group and its coordinator's bookkeeping."""

    __slots__ = ("armed_at", "group", "name", "retry_at", "saving", "term", "transferring", "transfers")

    def __init__(self, name: str, term: Term, group: ClassicGroup, transfers: Transfers) -> None:
        self.name = name
        self.term = term
        self.group = group
        self.transfers = transfers
        self.transferring = False  # the transfers for the current assignments have started
        self.saving = False
        self.retry_at = NEVER  # when to retry a failed write of the record
        self.armed_at = NEVER

    @property
    def occupied(self) -> bool:
        return self.group.occupied

    @property
    def busy(self) -> bool:
        """Whether its record has yet to be written."""
        return self.saving or self.group.unsaved

    @property
    def dropped(self) -> bool:
        return self.term.ended or self.term.classic.get(self.name) is not self


class Terms(Service):
    """This node's terms, in ``current`` by Paxos group.

    The ``when_begun`` callbacks receive each new term with the records in use, and ``when_ended`` each ended
    one.
    """

    def __init__(self, host: ServiceHost, queries: Queries) -> None:
        self._host = host
        self._queries = queries
        self.current: dict[GroupId, Term] = {}
        self._last_serials: dict[GroupId, int] = {}  # the last serials of ended terms
        self._started = 0  # the number of terms so far
        self.when_begun: list[Callable[[Term, Records], None]] = []
        self.when_ended: list[Callable[[Term], None]] = []

    def all(self) -> list[Term]:
        return list(self.current.values())

    def of(self, name: str) -> Term:
        """Return the term in which this node coordinates the group, starting one if necessary.

        Raises "not-leader". If the Paxos group has no leader, this also triggers an election.
        """
        check_group_name(name)
        number = kept_in(name, self._host.options.groups)
        group = self._host.groups[number]
        term = self.current.get(number)
        if term is not None and self._is_current(term):
            return term
        if term is not None:
            self.end(term)
        if self._host.stopping:
            raise CorgiError("not-leader", "the node is stopping")
        if not group.replica.leading:
            if not group.replica.route():
                self._host.submit(number, CommandKind.BARRIER, b"", lambda _: None, timeout_s=1.0)
                text = f"consumer group {name!r} has no known coordinator"
                raise CorgiError("not-leader", text, hint="check the nodes: corgi status")
            raise CorgiError("not-leader", f"consumer group {name!r} is coordinated by node {group.replica.route()}")
        term = self.current[number] = self._new(group)
        self._host.driver.start(self._begin(term)).when_done(lambda _: self._end_unless_begun(term))
        return term

    def begun(self, name: str) -> Term:
        """Like ``of``, but also raise "not-leader" until the term has begun."""
        term = self.of(name)
        if not term.begun:
            raise CorgiError("not-leader", "the coordinator has just been elected")
        return term

    def known(self, name: str) -> Term | None:
        """Return the current term for this group, if there is one."""
        return self.current.get(kept_in(name, self._host.options.groups))

    async def attend(self, name: str, client: ClientSession) -> Term:
        """Return the term once it has begun, after earlier requests. Raises like ``of``, and "overloaded".

        While the group is being deleted it raises "not-leader", which the clients of every protocol retry.
        """
        term = self.of(name)
        if not term.begun or term.waiting:
            await self._wait_for_turn(term, client)
        if self._host.groups[term.group].machine.consumer_groups.is_fenced(name):
            raise CorgiError("not-leader", f"the consumer group {name!r} is being deleted")
        return term

    async def attend_after_resets(self, name: str, client: ClientSession) -> Term:
        """Like ``attend``, but also wait until no reset of the group runs. Requests resume in their order.

        A refusal would not do, since Kafka's admin clients do not repeat their requests. The wait ends with the
        connection or the term.
        """
        term = await self.attend(name, client)
        while name in term.resets:
            with self._host.driver.while_connected(client), self._host.driver.only_while(term.refusal):
                await term.resets[name]
            term = await self.attend(name, client)
        return term

    def has_open_reset(self, name: str) -> bool:
        """Return whether this node knows of a decided reset that is not complete. It need not be the coordinator."""
        home = self._host.groups[kept_in(name, self._host.options.groups)]
        return home.is_serving and reset_key(name) in home.machine.consumer_groups.open_resets

    def check_not_fenced(self, name: str) -> None:
        """Raise like ``begun``, and "unsettled" while the group is being deleted."""
        term = self.begun(name)
        if self._host.groups[term.group].machine.consumer_groups.is_fenced(name):
            raise CorgiError("unsettled", f"the consumer group {name!r} is being deleted")

    async def _wait_for_turn(self, term: Term, client: ClientSession) -> None:
        if len(term.waiting) >= WAITING_MAX:
            raise CorgiError("overloaded", "too many consumers are waiting for their coordinator")
        waiting = Waiting(client, Future())
        with self._host.driver.while_connected(client), self._host.driver.only_while(term.refusal):
            term.waiting.append(waiting)
            await waiting.turn

    def probe(self, term: Term, groups: Collection[GroupId]) -> None:
        """End the term if Paxos groups that failed to answer are stalled. The next term skips them."""
        if not term.probing:
            self._host.driver.spawn(self._probe(term, groups))

    async def _probe(self, term: Term, groups: Collection[GroupId]) -> None:
        term.probing = True
        try:
            results = await self._query_owners(term, {*groups} - term.unseen, SUBMIT_TIMEOUT_S)
        finally:
            term.probing = False
        if results.errors:
            self.end(term)

    # -- records --------------------------------------------------------------------------------------------------

    def version(self, term: Term, name: str) -> int:
        """Return the version of the group's record."""
        return self._host.groups[term.group].machine.consumer_groups.version(name)

    def write(
        self, term: Term, name: str, body: bytes | None, version: int, timeout_s: float, *, frees_space: bool = False
    ) -> Future[Outcome]:
        """Replace the group's record if it still has ``version``. A body of None deletes it."""
        settings = self._share_settings_change(term, name, deletes=body is None)
        records = {name: body, **settings}
        appends = [(GROUPS, int(term.group), encode_group(*record, self._host.wall_ms())) for record in records.items()]
        guards = [guard_group_at(name, version), *[guard_group_at(key, self.version(term, key)) for key in settings]]
        command = encode_data(appends, guards)
        fence = Ballot(term.ballot)
        return write(
            self._host, term.group, CommandKind.DATA, command, timeout_s=timeout_s, frees_space=frees_space, fence=fence
        )

    def _share_settings_change(self, term: Term, name: str, *, deletes: bool) -> dict[str, bytes | None]:
        """Return the record that moves share settings out of a write's way, or deletes them with their group."""
        home = self._host.groups[term.group]
        kept = home.machine.consumer_groups.by_name.get(name)
        if kept is None:
            return {}
        if deletes:
            return {share_settings_key(name): None}
        stored = decode_settings(kept.body)
        if stored is not None and stored.settings:
            return {share_settings_key(name): kept.body}
        return {}

    # -- events --------------------------------------------------------------------------------------------------------

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        term = self.current.get(group.id)
        if term is not None and not self._is_current(term):
            self.end(term)

    @override
    def advance(self, now: float) -> None:
        """End terms whose ballot is over, and terms whose skipped Paxos groups have recovered."""
        for term in self.all():
            if not self._is_current(term):
                self.end(term)
            elif term.unseen and self._host.clock.now() >= term.recheck_at:
                term.recheck_at = self._host.clock.now() + UNSEEN_RETRY_S
                for number in term.unseen:
                    self._host.driver.spawn(self._end_if_recovered(term, number))

    @override
    def discard(self) -> None:
        """End all terms. The members find their coordinator again, as after a change of leader."""
        for term in self.all():
            self.end(term)

    @override
    def client_closed(self, client: ClientSession) -> None:
        for term in self.current.values():
            if term.waiting:
                term.waiting = deque([waiting for waiting in term.waiting if waiting.client is not client])

    # -- life cycle ----------------------------------------------------------------------------------------------------

    def _new(self, group: PaxosGroup) -> Term:
        host = self._host
        ballot = int(group.replica.ballot)
        self._started += 1
        named = CoordinatorTerm(host.options.groups, group.id, ballot, self._started)
        fence = TermFence(host, self._queries, named)
        owners = Owners(host, fence)
        return Term(group.id, ballot, fence, owners, self._last_serials.get(group.id, 0))

    def _is_current(self, term: Term) -> bool:
        replica = self._host.groups[term.group].replica
        return replica.leading and int(replica.ballot) == term.ballot and not term.fence.deposed

    async def _begin(self, term: Term) -> None:
        """Read the owners in all Paxos groups. If this returns before the term has begun, the term is ended."""
        while True:
            groups = list(self._host.options.durable)
            durable = await self._query_owners(term, groups, SUBMIT_TIMEOUT_S, topics=True)
            if term.group in durable.errors or (durable.errors and awaits_topics(self._host)):
                return
            if len(self._host.options.durable) <= len(groups):  # or this node has just learned of more Paxos groups
                break
        # Only now is it known whether the memory groups hold topics.
        memory = await self._query_owners(term, memory_in_use(self._host), MEMORY_PATIENCE_S)
        term.unseen.update(durable.errors, memory.errors)
        await stepwise(self._host, self._load(term, durable, memory))

    def _end_unless_begun(self, term: Term) -> None:
        if not term.begun or term.waiting:
            self.end(term)

    def _load(self, term: Term, *results: QueryResults[Held]) -> Iterator[None]:
        """Load the owners and records, then resume the waiting requests.

        There may be thousands, so it runs in steps.
        """
        for result in results:
            yield from term.owners.load(result)
        records = yield from self._records_in_use(term)
        if term.ended:
            return
        term.begun = True
        term.recheck_at = self._host.clock.now() + UNSEEN_RETRY_S
        for begun in self.when_begun:
            begun(term, records)
        while term.waiting and not term.ended:
            term.waiting.popleft().turn.resolve(None)
            if not len(term.waiting) % RESUMED_PER_STEP:
                yield

    def _records_in_use(self, term: Term) -> Generator[None, None, Records]:
        """Decode the records in steps. Those that change meanwhile are decoded again at the end."""
        home = self._host.groups[term.group]
        records: dict[str, Stored] = {}

        def take(name: str, body: bytes) -> int:
            stored = decode_record(body)
            if isinstance(stored, StoredRoster) or (isinstance(stored, StoredGroup | StoredClassic) and stored.members):
                records[name] = stored
            else:
                records.pop(name, None)
            return 1 + len(body) // BYTES_PER_COST

        before = home.machine.consumer_groups.by_name.copy()
        yield from in_steps(before, lambda name: take(name, before[name].body))
        kept = home.machine.consumer_groups.by_name
        for name, record in kept.items():
            if before.get(name) is not record:
                take(name, record.body)
        return {name: stored for name, stored in records.items() if name in kept}

    async def _end_if_recovered(self, term: Term, number: GroupId) -> None:
        results = await self._query_owners(term, (number,), SUBMIT_TIMEOUT_S)
        if not results.errors:
            self.end(term)

    async def _query_owners(
        self, term: Term, groups: Collection[GroupId], patience_s: float, *, topics: bool = False
    ) -> QueryResults[Held]:
        """Query the owners in these Paxos groups. Raises "not-leader" if the term has ended."""
        query = NamesOf(self._host.options.groups, (term.group,))
        results = await term.fence.query(HELD, dict.fromkeys(groups, query), patience_s, topics=topics)
        if term.fence.deposed:
            self.end(term)
        if (refusal := term.refusal()) is not None:
            raise refusal
        return results

    def end(self, term: Term) -> None:
        """End a term and its operations. The next request begins a new one, if this node still leads."""
        if term.ended:
            return
        del self.current[term.group]
        self._last_serials[term.group] = term.serial
        term.ended = True
        for waiting in term.waiting:
            waiting.turn.resolve(None)
        while term.resets:
            _, resumed = term.resets.popitem()
            resumed.resolve(None)
        for callback in self.when_ended:
            self._host.scopes.bind(callback)(term)  # the others must run even if it fails
        if term.fence.deposed:
            self._host.driver.spawn(self._overtake_lost_term(term))

    async def _overtake_lost_term(self, term: Term) -> None:
        """Move to the next ballot if a refused term's ballot still leads.

        The later term then has no coordinator: its ballot was forgotten in an accepted loss of votes.
        """
        replica = self._host.groups[term.group].replica
        ballot = Ballot(term.ballot)
        kind = CommandKind.BARRIER  # as a command, because only votes count after an accepted loss
        await write(self._host, term.group, kind, b"", timeout_s=SUBMIT_TIMEOUT_S, frees_space=True, fence=ballot)
        if replica.ballot == ballot:
            replica.prepare_fresh_ballot()
