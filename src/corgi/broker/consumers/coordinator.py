"""The consumer group coordinator: the leader of the Paxos group whose `__groups` partition stores the group.

When a term begins, every member's session timeout restarts. The coordinator then drives each group in three steps: save
the members, claim units for their target members (an OWNER command with the next owner epoch, in the unit's own Paxos
group), and show each member the units that the cursors say it owns. A deposed coordinator is harmless, because its
record writes name its ballot, and its claims its term.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial

from msgspec.structs import replace

from corgi.base import errors
from corgi.base.errors import NOT_LEADER, OK, CorgiError, error_from_number
from corgi.base.ids import GroupId, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.group import INTERVAL_MS_MAX, PATROL_S, Claim, ConsumerGroup
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S
from corgi.broker.consumers.queries import (
    CURSORS,
    OPEN,
    SETTLED,
    CursorsOf,
    GroupProgress,
    Partition,
    PartitionCursors,
    Partitions,
    SettledIn,
)
from corgi.broker.consumers.records import StoredGroup, decode_record, encode_members
from corgi.broker.consumers.terms import Records, Term, Terms
from corgi.broker.service.host import ServiceHost, log_in
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.service import Service
from corgi.state.commands import Owner
from corgi.state.cursors import NEW
from corgi.state.outcomes import Outcome
from corgi.state.topics import Topics
from corgi.wire.group_messages import Assigned, GroupChanged, GroupHeartbeat, GroupHeartbeatReply

CHECK_S = 0.1  # how late an expired session may be noticed
GROUPS_PER_CHECK = 1_000  # with more groups than this, each is checked less often
TURN_S = 0.002  # time budget for driving groups in one event loop iteration
MEMBERS_MAX = 1_000
UNITS_MAX = 5_000  # per consumer group
GROUPS_MAX = 10_000  # per Paxos group
UNITS_AGAIN_S = 1.0  # delay before checking again for partitions that were not open
QUERY_S = 5.0  # timeout for queries about a group's progress


class Coordinator(Service):
    """Coordinates the consumer groups stored in the Paxos groups that this node leads."""

    def __init__(self, host: ServiceHost, queries: Queries, terms: Terms) -> None:
        self._host = host
        self._queries = queries
        self._terms = terms
        self._check_at = 0.0
        self._unchecked: list[tuple[Term, ConsumerGroup]] = []  # groups not yet checked in this round
        self._clients: dict[ClientSession, dict[str, None]] = {}  # the groups that each connection has joined
        terms.when_begun.append(self._load)
        terms.when_ended.append(self._ended)
        self.turn_max_s = 0.0  # the longest time spent driving groups in one iteration

    # -- requests -------------------------------------------------------------------------------------------------

    def heartbeat(self, client: ClientSession, correlation: int, message: GroupHeartbeat) -> None:
        """Reply with GroupHeartbeatReply. Raises CorgiError "not-leader", "invalid-argument", or a group limit."""
        self._terms.attend(
            message.group,
            client,
            lambda term: self._heard(term, client, correlation, message),
            lambda error: _refuse(client, correlation, error),
        )

    def find(self, name: str) -> ConsumerGroup | None:
        """Return the group if it has members or a record. Raises "not-leader" if another node coordinates it."""
        return self._group(self._terms.begun(name), name)

    def group(self, name: str, places: GroupProgress) -> ConsumerGroup:
        """Like ``find``, but also return a group that only has progress in ``places``. Also raises "unknown-group".

        A group without a native record is a temporary object, so that looking at it does not change its protocol.
        """
        group = self.find(name)
        if group is None:
            if not places:
                raise CorgiError("unknown-group", f"there is no consumer group {name!r}")
            group = self._new(self._terms.begun(name), name, None)
        return group

    def hold(self, group: ConsumerGroup) -> Callable[[], None]:
        """Keep a group from ``group`` during a change, so that a joining member meets it. Return the release."""
        term, name = self._terms.begun(group.name), group.name
        temporary = name not in term.groups
        term.groups[name] = group
        self._mark(term, name)

        def release() -> None:
            self.touch(name)
            unused = not (group.members or group.epoch or group.unsaved or name in term.saving)
            if temporary and unused and term.groups.get(name) is group:
                del term.groups[name]

        return release

    def query_progress(
        self,
        client: ClientSession | None,
        name: str,
        then: Callable[[GroupProgress], None],
        refuse: Callable[[CorgiError], None],
    ) -> None:
        """Pass ``then`` the group's cursors and settled sets, and the state of the partitions that it is assigned.

        Each Paxos group's leader answers from its applied state, so a stalled Paxos group does not block the query.
        ``refuse`` receives any CorgiError from the query or from ``then``. Raises "not-leader" or "overloaded".
        """
        group, topics = self.find(name), self._topics
        shared: dict[GroupId, dict[Partition, None]] = {}
        for topic, partition, _ in () if group is None else group.units:
            if topic in topics.by_id:
                shared.setdefault(topics.group_of(topic, partition), {})[topic, partition] = None
        queries = self._queries
        everywhere = queries.everywhere()

        def with_cursors(cursors: QueryResults[PartitionCursors]) -> None:
            done = partial(on_result, cursors)
            queries.ask(client, SETTLED, dict.fromkeys(everywhere, name), QUERY_S, done, current=False)

        def on_result(cursors: QueryResults[PartitionCursors], settled: QueryResults[SettledIn]) -> None:
            try:
                cursors.check()
                settled.check()
                then(GroupProgress(cursors, settled))
            except CorgiError as error:
                refuse(error)

        asked = {number: CursorsOf(name, tuple(shared.get(number, ())), elsewhere=True) for number in everywhere}
        queries.ask(client, CURSORS, asked, QUERY_S, with_cursors, current=False)

    def touch(self, name: str) -> None:
        """Schedule the group to be driven, after a change made elsewhere."""
        term = self._terms.known(name)
        if term is not None and name in term.groups:
            self._mark(term, name)

    def _mark(self, term: Term, name: str) -> None:
        term.dirty[name] = None
        self.wake()

    # -- events --------------------------------------------------------------------------------------------------------

    def topics_changed(self, names: Collection[str]) -> None:
        """Replan the groups that subscribe to these topics, whose definition or open partitions have changed."""
        changed = frozenset(names)
        for term in self._terms.all():
            for name, group in term.groups.items():
                if group.wants(changed):
                    group.forget_units()
                    self._mark(term, name)

    def client_closed(self, client: ClientSession) -> None:
        now = self._host.clock.now()
        for name in self._clients.pop(client, ()):
            term = self._terms.known(name)
            group = None if term is None else term.groups.get(name)
            if group is not None:
                group.session_closed(client, now)

    def advance(self, now: float) -> None:
        """Expire sessions and retry failed operations."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        for term in self._terms.all():
            term.dirty.update(dict.fromkeys(term.asking))
            if term.begun and term.groups and self._clients and not term.fence.complete:
                term.late_claims.poll(now)
        if not self._unchecked:
            self._unchecked = [(term, group) for term in self._terms.all() for group in term.groups.values()]
        patrol_s = PATROL_S * (1 + len(self._unchecked) // GROUPS_PER_CHECK)
        for term, group in self._unchecked[-GROUPS_PER_CHECK:]:
            if term.groups.get(group.name) is group:
                group.remove_expired(now)
                group.expire(now, patrol_s)
                if now >= group.units_again_at:
                    group.forget_units()
                if group.busy:
                    self._mark(term, group.name)
        del self._unchecked[-GROUPS_PER_CHECK:]

    def next_deadline(self) -> float | None:
        """Return when ``advance`` and ``flush`` are next due, or None if this node coordinates nothing."""
        deadline = None
        for term in self._terms.current.values():
            if term.begun and term.dirty:
                return self._host.clock.now()
            if term.begun:
                deadline = self._check_at
        return deadline

    def gauges(self) -> dict[str, float]:
        return {"group_turn_max_s": self.turn_max_s}

    def flush(self) -> None:
        """Drive the changed groups at the end of an iteration. Those beyond the time budget wait for the next one."""
        if not self._terms.current:
            return
        began = now = self._host.clock.now()
        for term in self._terms.all():
            if not term.begun:
                continue
            for name in list(term.dirty):
                if now > began + TURN_S:
                    break
                del term.dirty[name]
                self._drive(term, name, began + TURN_S)
                now = self._host.clock.now()
        self.turn_max_s = max(self.turn_max_s, now - began)

    # -- terms ---------------------------------------------------------------------------------------------------

    def _ended(self, term: Term) -> None:
        error = CorgiError("not-leader", "the coordinator has changed")
        for joining in term.joining.values():
            for client, correlation, _ in joining:
                _refuse(client, correlation, error)
        for asking in term.asking.values():
            for client, correlation, _, _ in asking:
                _refuse(client, correlation, error)

    def _load(self, term: Term, records: Records) -> None:
        self.wake()
        for name, stored in records.items():
            if isinstance(stored, StoredGroup):
                term.groups[name] = self._new(term, name, stored)
                self._mark(term, name)

    def _group(self, term: Term, name: str) -> ConsumerGroup | None:
        group = term.groups.get(name)
        if group is None:
            kept = self._host.groups[term.group].machine.consumer_groups.by_name.get(name)
            if kept is not None:
                stored = decode_record(kept.body)
                group = self._new(term, name, stored if isinstance(stored, StoredGroup) else None)
                if isinstance(stored, StoredGroup):
                    term.groups[name] = group
        return group

    def _new(self, term: Term, name: str, stored: StoredGroup | None) -> ConsumerGroup:
        return ConsumerGroup(name, stored, self._host.clock.now(), term.owners.reader(name), term.next_serial)

    # -- members --------------------------------------------------------------------------------------------------

    def _heard(self, term: Term, client: ClientSession, correlation: int, message: GroupHeartbeat) -> None:
        name = message.group
        group = self._group(term, name)
        if message.leave:
            if group is not None and group.remove(message.member):
                self._mark(term, name)
            client.reply(correlation, GroupHeartbeatReply(OK, ""))
            return
        known = group is not None and message.member in group.members
        if not known and message.epoch:
            raise CorgiError("unknown-member", f"{message.member!r} is no longer a member of {name!r}")
        coordinated = term.classic.get(name)
        if not known and coordinated is not None:
            if coordinated.occupied:
                raise CorgiError("inconsistent-protocol", f"the consumer group {name!r} has classic Kafka members")
            if coordinated.busy:
                raise CorgiError("unsettled", f"the last member of {name!r} has just left")
        if group is None:
            group = self._new(term, name, None)
        if group.slices not in (0, message.slices) and (group.members or term.owners.of(name)):
            raise CorgiError(
                "invalid-argument",
                f"the consumer group {name!r} splits each partition into {group.slices} slices, not {message.slices}",
                hint="all members must use the same number; to change it, stop them and delete the group",
            )
        self._check_limits(term, group, message, known=known)
        if group.slices not in (0, message.slices):
            term.check_all_seen(name)
            group.slices = message.slices
        changed = group.heard(message, client, self._host.clock.now())
        term.groups[name] = group
        term.classic.pop(name, None)  # an empty group may change its protocol
        self._clients.setdefault(client, {})[name] = None
        if group.busy:
            self._mark(term, name)
        if changed:
            term.joining.setdefault(name, []).append((client, correlation, message.member))
        else:
            self._answer(term, group, client, correlation, message.member, message.epoch)

    def _check_limits(self, term: Term, group: ConsumerGroup, message: GroupHeartbeat, *, known: bool) -> None:
        """Raise "too-many-members", "too-many-groups" or "too-many-partitions" if the heartbeat exceeds a limit."""
        if known and group.members[message.member].stored.topics == message.topics and group.has_space_for(message):
            return
        if not known and len(group.members) >= MEMBERS_MAX:
            raise CorgiError("too-many-members", f"a consumer group has at most {MEMBERS_MAX} members")
        kept = self._host.groups[term.group].machine.consumer_groups.by_name
        if not group.members and group.name not in kept and len(kept) >= GROUPS_MAX:
            raise CorgiError("too-many-groups", f"a Paxos group stores at most {GROUPS_MAX} consumer groups")
        if not group.has_space_for(message):
            raise CorgiError("too-many-members", "the member ids and subscriptions exceed the group's size limit")
        wanted = {text for member in group.members.values() for text in member.stored.topics}.union(message.topics)
        found = [topic for text in wanted if (topic := self._topics.get(text)) is not None]
        units = sum(topic.partitions for topic in found) * message.slices
        if units > UNITS_MAX:
            text = f"a consumer group may consume at most {UNITS_MAX} partitions or slices, not {units}"
            raise CorgiError("too-many-partitions", text)

    def _answer(
        self, term: Term, group: ConsumerGroup, client: ClientSession, correlation: int, name: str, epoch: int
    ) -> None:
        if client.closed:
            return
        member = group.members.get(name)
        owes = member is not None and not epoch and group.owes(member, self._host.clock.now())
        if owes or not group.seen_through:  # a new coordinator must not report an empty assignment too early
            term.asking.setdefault(group.name, []).append((client, correlation, name, epoch))
            return
        if member is None:
            _refuse(client, correlation, CorgiError("unknown-member"))
            return
        missing = tuple(topic for topic in member.stored.topics if self._topics.get(topic) is None)
        interval_ms = min(member.stored.session_ms // 3, INTERVAL_MS_MAX)
        reply = GroupHeartbeatReply(OK, "", member.serial, interval_ms, None, missing)
        if epoch == member.serial:
            client.reply(correlation, reply)
            return

        def on_result(assignment: tuple[Assigned, ...], error: int) -> None:
            if term.ended or error:
                _refuse(client, correlation, error_from_number(error or NOT_LEADER))
            elif not client.closed:
                client.reply(correlation, replace(reply, assignment=assignment))

        self._assignment(term, group.name, dict(member.shown), on_result)

    def _assignment(
        self,
        term: Term,
        name: str,
        shown: Mapping[Unit, int],
        then: Callable[[tuple[Assigned, ...], int], None],
        *,
        current: bool = False,
    ) -> None:
        """Pass ``then`` the member's units with their checkpoints, or an error number.

        ``shown`` has the owner epochs.
        """
        topics = self._topics
        asked: dict[GroupId, dict[Partition, None]] = {}
        for topic, partition, _ in shown:
            if topic in topics.by_id:
                asked.setdefault(topics.group_of(topic, partition), {})[topic, partition] = None

        def on_result(found: QueryResults[PartitionCursors]) -> None:
            if found.errors:
                self._terms.probe(term, found.errors)
                then((), found.error)
                return
            partitions = {(one.topic, one.partition): one.cursors for one in found.all()}
            assigned: list[Assigned] = []
            for unit, owner_epoch in shown.items():
                topic, cursor = topics.by_id.get(unit[0]), partitions.get(unit[:2], {}).get(unit[2], NEW)
                if topic is None:
                    continue
                if cursor.owner_epoch < owner_epoch and not current:  # that node has not applied the claim yet
                    self._assignment(term, name, shown, then, current=True)
                    return
                assigned.append(
                    Assigned(
                        topic.name, *unit, cursor.owner_epoch, cursor.version, cursor.offset, cursor.ranges,
                        cursor.metadata,
                    )
                )  # fmt: skip
            then(tuple(assigned), OK)

        queries = {number: CursorsOf(name, tuple(some)) for number, some in asked.items()}
        self._queries.ask(None, CURSORS, queries, QUERY_S, on_result, current=current)

    # -- driving --------------------------------------------------------------------------------------------------

    def _drive(self, term: Term, name: str, until: float) -> None:
        group = term.groups.get(name)
        if group is None:
            return
        if group.unsaved:
            self._save(term, group)
        if self._plans(term, group, until):
            return
        for claim in group.claims(self._host.clock.now()):
            self._claim(term, group, claim)
        for member in group.show():
            if member.session is not None and not member.session.closed:
                member.session.push(GroupChanged(name, member.stored.member), ())
        if group.checks_left:
            self._mark(term, name)
        if group.seen_through:
            self._answer_waiting(term, group)

    def _answer_waiting(self, term: Term, group: ConsumerGroup) -> None:
        for waiting in term.asking.pop(group.name, ()):
            self._answer(term, group, *waiting)

    def _plans(self, term: Term, group: ConsumerGroup, until: float) -> bool:
        """Continue planning. Return True if planning is pending or has used up this iteration."""
        if group.stale:
            too_soon = group.seen_through and self._host.clock.now() < group.planned_at + group.plan_interval_s
            if too_soon or group.removal_pending:
                self._answer_waiting(term, group)
                return True  # advance() drives the group again
            self._begin_plan(term, group)
        if group.units_asked is not None:
            return True
        if not group.planning:
            return False
        while group.plan_step() and self._host.clock.now() <= until:
            pass
        self._mark(term, group.name)
        return True

    def _begin_plan(self, term: Term, group: ConsumerGroup) -> None:
        """Start a plan, or first query the units if they are not known."""
        subscriptions = self._subscriptions(group)
        wanted: set[TopicId] = set().union(*subscriptions.values()) if subscriptions else set()
        key = (frozenset(wanted), group.slices)
        if group.units_of != key and group.units_asked != key:
            self._query_units(term, group, key)
        if group.units_of == key:
            group.planned_at = self._host.clock.now()
            group.plan(subscriptions)

    def _subscriptions(self, group: ConsumerGroup) -> dict[str, frozenset[TopicId]]:
        topics = self._topics
        return {
            name: frozenset(found.topic for text in member.stored.topics if (found := topics.get(text)) is not None)
            for name, member in group.members.items()
        }

    def _query_units(self, term: Term, group: ConsumerGroup, key: tuple[frozenset[TopicId], int]) -> None:
        """Find the units of the open partitions of these topics: locally if possible, otherwise from their leaders."""
        topics, slices = self._topics, range(max(group.slices, 1))
        known: list[Partition] = []
        asked: dict[GroupId, list[Partition]] = {}
        for topic in sorted(key[0]):
            for partition in range(topics.by_id[topic].partitions):
                place, number = (topic, partition), topics.group_of(topic, partition)
                if number in term.unseen:
                    continue
                here = log_in(self._host.groups[number], *place) is not None
                (known if here else asked.setdefault(number, [])).append(place)

        def on_result(found: QueryResults[Partitions]) -> None:
            if group.units_asked is not key:
                return  # the topics have changed in the meantime
            group.units_asked = None
            if found.errors:
                self._terms.probe(term, found.errors)
                return  # retried at the group's next check
            group.units_of = key
            there = sorted([*known, *(place for one in found.all() for place in one.partitions)])
            group.set_units([(*place, number) for place in there for number in slices])
            if len(there) < len(known) + sum(map(len, asked.values())):
                group.units_again_at = self._host.clock.now() + UNITS_AGAIN_S
            self._mark(term, group.name)

        group.units_asked = key
        queries = {number: Partitions(tuple(some)) for number, some in asked.items()}
        self._queries.ask(None, OPEN, queries, QUERY_S, on_result, current=False)

    def _claim(self, term: Term, group: ConsumerGroup, claim: Claim) -> None:
        def ended(error: int) -> None:
            known = error in (OK, errors.CONSUMER_FENCED)
            group.claimed(claim.unit, known=known)
            if known:
                self._mark(term, group.name)

        number = self._topics.group_of(claim.unit[0], claim.unit[1])
        owner = Owner(group.name, *claim.unit, claim.owner_epoch, claim.member)
        term.owners.claim(number, owner, SUBMIT_TIMEOUT_S, ended)
        self._host.count("group_claims")

    def _save(self, term: Term, group: ConsumerGroup) -> None:
        """Write the group's record. Only one write per group is in flight."""
        name = group.name
        if name in term.saving:
            return
        term.saving.add(name)
        (roster, members), epoch = group.roster(), group.epoch + 1
        body = encode_members(StoredGroup(max(group.slices, 1), epoch, members))
        joining = term.joining.pop(name, [])

        def decided(outcome: Outcome) -> None:
            term.saving.discard(name)
            if term.ended:
                for client, correlation, _ in joining:
                    _refuse(client, correlation, CorgiError("not-leader"))
                return
            if outcome.error:
                term.joining.setdefault(name, [])[:0] = joining
                if outcome.error == errors.UNSETTLED:
                    self._mark(term, name)  # the record has changed in the meantime
                return  # otherwise advance() retries
            group.saved(roster, members, epoch)
            self._mark(term, name)
            for client, correlation, member in joining:
                self._answer(term, group, client, correlation, member, 0)

        self._terms.write(term, name, body, self._terms.version(term, name), decided, SUBMIT_TIMEOUT_S)

    @property
    def _topics(self) -> Topics:
        return self._host.meta.topics


def _refuse(client: ClientSession, correlation: int, error: CorgiError) -> None:
    if not client.closed:
        client.reply(correlation, GroupHeartbeatReply(error.kind.number, error.message))
