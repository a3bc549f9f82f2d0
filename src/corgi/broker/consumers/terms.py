"""Terms: for which consumer groups this node is the coordinator, and since when it knows all that it has to.

The leader of the Paxos group in whose `__groups` partition consumer groups are kept coordinates them. A new one first
asks the leader of every Paxos group who holds what in it, so that it knows all cursors as of its election; who asks
meanwhile waits. A group that stands still is passed over, and its partitions are not shared out. A term ends when
another ballot leads, when such a group goes on, or when one more stands still: what was begun in it is over.

Invariant: nothing is coordinated in a term before it has begun or after it has ended.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import GROUPS, GroupId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.owners import Owners
from corgi.broker.consumers.questions import HELD, Held, NamesOf
from corgi.broker.consumers.records import Stored, check_group_name, decode_record, kept_in
from corgi.broker.service.barriers import memory_in_use
from corgi.broker.service.host import PaxosGroup, ServiceHost, awaits_topics
from corgi.broker.service.questions import Questions, Told
from corgi.broker.service.service import Service
from corgi.broker.service.steps import STEP
from corgi.state.commands import guard_group_at
from corgi.state.consumer_groups import encode_group
from corgi.state.outcomes import Outcome

if TYPE_CHECKING:
    from corgi.broker.consumers.classic.groups import CoordinatedGroup
    from corgi.broker.consumers.group import ConsumerGroup

SUBMIT_TIMEOUT_S = 5.0
MEMORY_PATIENCE_S = 1.0  # with memory groups, of which a majority may have forgotten votes
UNSEEN_RETRY_S = 5.0  # until those that stood still are asked again
WAITING_MAX = 10_000  # requests that wait for a coordinator to become one
GROUP_COST = 3  # small things that beginning with a group counts for
TOLD_PER_STEP = 20


Records = Mapping[str, Stored | None]  # by group; None: this release does not understand it


class Waiting(NamedTuple):
    """A request that came before the term had begun."""

    client: ClientSession
    go: Callable[[Term], None]
    refuse: Callable[[CorgiError], None]

    def tell(self, term: Term) -> None:
        if self.client.closed:
            return
        try:
            self.go(term)
        except CorgiError as error:
            self.refuse(error)


class Term:
    """What this node coordinates as the leader of one Paxos group in one ballot."""

    def __init__(self, group: GroupId, ballot: int, owners: Owners, told: int = 0) -> None:
        """``told``: the last serial of an earlier term in this ballot."""
        self.group = group
        self.ballot = ballot
        self.owners = owners
        self.begun = False  # every leader was asked
        self.ended = False
        self.unseen: set[GroupId] = set()  # Paxos groups that stood still when it began
        self.look_at = 0.0  # for those
        self.probing = False  # whether more stand still
        self.waiting: deque[Waiting] = deque()
        self.groups: dict[str, ConsumerGroup] = {}
        self.classic: dict[str, CoordinatedGroup] = {}
        self.saving: set[str] = set()
        self.dirty: dict[str, None] = {}
        self.asking: dict[
            str, list[tuple[ClientSession, int, str, int]]
        ] = {}  # answered when it is known who holds what
        self.joining: dict[str, list[tuple[ClientSession, int, str]]] = {}  # answered when the record is saved
        self.serial = max(ballot << 24, told)

    def check_all_seen(self, name: str) -> None:
        """Raises "no-quorum" if the consumer group may have cursors of which nothing is known."""
        if self.unseen:
            text = f"how {name!r} shares partitions cannot change while Paxos group {min(self.unseen)} stands still"
            raise CorgiError("no-quorum", text)

    def next_serial(self) -> int:
        """What tells one assignment of a member from another, of this term or an earlier one."""
        self.serial += 1
        return self.serial


class Terms(Service):
    """Those of this node, ``current`` by their Paxos groups. ``when_begun`` hears of each, with the records of its
    groups, and then ``when_ended``."""

    def __init__(self, host: ServiceHost, questions: Questions) -> None:
        self._host = host
        self._questions = questions
        self.current: dict[GroupId, Term] = {}
        self._told: dict[GroupId, int] = {}  # last serials of terms that have ended
        self.when_begun: list[Callable[[Term, Records], None]] = []
        self.when_ended: list[Callable[[Term], None]] = []

    def all(self) -> list[Term]:
        return list(self.current.values())

    def of(self, name: str) -> Term:
        """Where a group is coordinated by this node. Raises "not-leader"; if nobody leads, has somebody take over."""
        check_group_name(name)
        number = kept_in(name, self._host.options.groups)
        group = self._host.groups[number]
        term = self.current.get(number)
        if term is not None and self._lasts(term):
            return term
        if term is not None:
            self._end(term)
        if self._host.stopping:
            raise CorgiError("not-leader", "the node is stopping")
        if not group.replica.leading:
            if not group.replica.route():
                self._host.submit(number, CommandKind.BARRIER, b"", lambda _: None, timeout_s=1.0)
            raise CorgiError("not-leader", f"consumer group {name!r} is coordinated by node {group.replica.route()}")
        owners = Owners(self._host, self._questions, number)
        term = self.current[number] = Term(number, int(group.replica.ballot), owners, self._told.get(number, 0))
        self._begin(term)
        return term

    def begun(self, name: str) -> Term:
        """As ``of``, also raises "not-leader" while it has not begun."""
        term = self.of(name)
        if not term.begun:
            raise CorgiError("not-leader", "the coordinator has just been elected")
        return term

    def known(self, name: str) -> Term | None:
        """The present term over this group, if there is one."""
        return self.current.get(kept_in(name, self._host.options.groups))

    def attend(
        self,
        name: str,
        client: ClientSession,
        go: Callable[[Term], None],
        refuse: Callable[[CorgiError], None],
    ) -> None:
        """Call ``go`` when the term has begun and who came before was told; if at once, what it raises goes up.
        Raises as ``of``, and "overloaded"."""
        term = self.of(name)
        if term.begun and not term.waiting:
            go(term)
            return
        if len(term.waiting) >= WAITING_MAX:
            raise CorgiError("overloaded", "too many consumers wait for their coordinator")
        term.waiting.append(Waiting(client, go, refuse))

    def probe(self, term: Term, groups: Collection[GroupId]) -> None:
        """Find out whether Paxos groups that failed to answer stand still; then the next term does without them."""

        def told(found: Told[Held]) -> None:
            term.probing = False
            if found.errors:
                self._end(term)

        if not term.probing:
            term.probing = True
            self._ask(term, {*groups} - term.unseen, SUBMIT_TIMEOUT_S, told)

    # -- records --------------------------------------------------------------------------------------------------

    def version(self, term: Term, name: str) -> int:
        """Of the group's record."""
        return self._host.groups[term.group].machine.consumer_groups.version(name)

    def write(
        self,
        term: Term,
        name: str,
        body: bytes | None,
        version: int,
        done: Callable[[Outcome], None],
        timeout_s: float,
    ) -> None:
        """Replace the group's record of ``version``; None ends it."""
        batch = encode_group(name, body, self._host.wall_ms())
        command = encode_data([(GROUPS, int(term.group), batch)], [guard_group_at(name, version)])
        self._host.submit(term.group, CommandKind.DATA, command, done, timeout_s=timeout_s)

    # -- facts ----------------------------------------------------------------------------------------------------

    def leader_changed(self, group: PaxosGroup) -> None:
        term = self.current.get(group.id)
        if term is not None and not self._lasts(term):
            self._end(term)

    def advance(self, now: float) -> None:
        """End those that are over, and those that began without groups which go on again."""
        for term in self.all():
            if not self._lasts(term):
                self._end(term)
            elif term.unseen and self._host.clock.now() >= term.look_at:
                term.look_at = self._host.clock.now() + UNSEEN_RETRY_S
                for number in term.unseen:
                    self._ask(term, (number,), SUBMIT_TIMEOUT_S, partial(self._seen, term))

    def client_closed(self, client: ClientSession) -> None:
        for term in self.current.values():
            if term.waiting:
                term.waiting = deque([waiting for waiting in term.waiting if waiting.client is not client])

    # -- their course ---------------------------------------------------------------------------------------------

    def _lasts(self, term: Term) -> bool:
        replica = self._host.groups[term.group].replica
        return replica.leading and int(replica.ballot) == term.ballot

    def _begin(self, term: Term) -> None:
        def told(found: Told[Held]) -> None:
            if term.group in found.errors or (found.errors and awaits_topics(self._host)):
                self._end(term)
            elif len(self._host.options.durable) > len(durable):  # this node had yet to hear of some
                self._begin(term)
            else:
                self._begin_in_memory(term, found)

        durable = list(self._host.options.durable)
        self._ask(term, durable, SUBMIT_TIMEOUT_S, told, topics=True)

    def _begin_in_memory(self, term: Term, durable: Told[Held]) -> None:
        """Ask the memory groups, now that it is known whether topics lie there."""

        def told(found: Told[Held]) -> None:
            term.unseen.update(durable.errors, found.errors)
            self._host.steps.run(self._begun(term, durable, found))

        self._ask(term, memory_in_use(self._host), MEMORY_PATIENCE_S, told)

    def _begun(self, term: Term, *told: Told[Held]) -> Iterator[None]:
        """Take what was told and read the records, then tell who waits, in steps: there may be thousands of each."""
        for found in told:
            yield from term.owners.load(found)
        kept = self._host.groups[term.group].machine.consumer_groups.by_name
        for _ in range(len(kept) * GROUP_COST // STEP):
            yield
        if term.ended:
            return
        records = {name: decode_record(record.body) for name, record in kept.items()}
        term.begun = True
        term.look_at = self._host.clock.now() + UNSEEN_RETRY_S
        for begun in self.when_begun:
            begun(term, records)
        while term.waiting and not term.ended:
            term.waiting.popleft().tell(term)
            if not len(term.waiting) % TOLD_PER_STEP:
                yield

    def _seen(self, term: Term, found: Told[Held]) -> None:
        if not found.errors:
            self._end(term)

    def _ask(
        self,
        term: Term,
        groups: Collection[GroupId],
        patience_s: float,
        then: Callable[[Told[Held]], None],
        *,
        topics: bool = False,
    ) -> None:
        """Tell who holds what in these Paxos groups, unless the term has ended by then."""

        def told(found: Told[Held]) -> None:
            if not term.ended:
                then(found)

        question = NamesOf(self._host.options.groups, (term.group,))
        self._questions.ask(None, HELD, dict.fromkeys(groups, question), patience_s, told, topics=topics)

    def _end(self, term: Term) -> None:
        del self.current[term.group]
        self._told[term.group] = term.serial
        term.ended = True
        error = CorgiError("not-leader", "the coordinator has changed")
        for waiting in term.waiting:
            waiting.refuse(error)
        for told in self.when_ended:
            told(term)
