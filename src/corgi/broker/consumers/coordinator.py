"""The consumer group coordinator: the leader of the Paxos group whose `__groups` partition stores the group.

When a term begins, every member's session timeout restarts. The coordinator then drives each group in three steps: save
the members, transfer units to their target members (an OWNER command with the next owner epoch, in the unit's own Paxos
group), and show each member the units that the cursors say it owns. A deposed coordinator is harmless, because its
record writes name its ballot, and its transfers its term.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import override

from msgspec.structs import replace

from corgi.base import errors
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.base.ports import ClientSession
from corgi.base.topics.part_names import retry_topic
from corgi.broker.consumers.assignment import Unit
from corgi.broker.consumers.group import INTERVAL_MS_MAX, PATROL_S, ConsumerGroup, KafkaHeartbeat, Transfer
from corgi.broker.consumers.mixing import check_mix, finished_ahead
from corgi.broker.consumers.owners import SUBMIT_TIMEOUT_S, cursor_queries
from corgi.broker.consumers.queries import CURSORS, OPEN, SETTLED, CursorsOf, GroupProgress, Partition, Partitions
from corgi.broker.consumers.records import StoredGroup, decode_record, encode_members
from corgi.broker.consumers.share_groups import ShareGroups
from corgi.broker.consumers.terms import Records, Term, Terms
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost, log_in
from corgi.broker.service.queries import Queries
from corgi.broker.service.service import Service
from corgi.broker.service.waits import error_number_of, failure_of
from corgi.core.state.commands import Owner
from corgi.core.state.consumers.consumer_groups import DELETE_IDLE_GROUPS, group_bytes_max
from corgi.core.state.consumers.cursors import NEW, Cursor
from corgi.core.state.metadata.topics import Topics
from corgi.wire.group_messages import Assigned, GroupChanged, GroupHeartbeat, GroupHeartbeatReply

CHECK_S = 0.1  # how late an expired session may be noticed
GROUPS_PER_CHECK = 1_000  # with more groups than this, each is checked less often
TURN_S = 0.002  # time budget for driving groups in one event loop iteration
MEMBERS_MAX = 10_000
UNITS_MAX = 50_000  # per consumer group
GROUPS_MAX = 100_000  # per Paxos group
UNITS_AGAIN_S = 1.0  # delay before checking again for partitions that were not open
QUERY_S = 5.0  # timeout for queries about a group's progress


def check_space_for_group(host: ServiceHost, term: Term, name: str) -> None:
    """Raise "too-many-groups" if the consumer group needs a record, and its Paxos group has no space for one."""
    kept = host.groups[term.group].machine.consumer_groups.by_name
    if name in kept or len(kept) + len(term.classic) < GROUPS_MAX:
        return
    unwritten = [other for other in term.classic if other not in kept]
    if len(kept) + len(unwritten) >= GROUPS_MAX:
        text = f"a Paxos group stores at most {GROUPS_MAX} consumer groups; {DELETE_IDLE_GROUPS}"
        raise CorgiError("too-many-groups", text)


class Coordinator(Service):
    """Coordinates the consumer groups stored in the Paxos groups that this node leads."""

    def __init__(self, host: ServiceHost, queries: Queries, terms: Terms, shares: ShareGroups) -> None:
        self._host = host
        self._queries = queries
        self._terms = terms
        self._shares = shares
        self._check_at = 0.0
        self._unchecked: list[tuple[Term, ConsumerGroup]] = []  # groups not yet checked in this round
        self._clients: dict[ClientSession, dict[str, None]] = {}  # the groups that each connection has joined
        terms.when_begun.append(self._load)
        terms.when_ended.append(self._ended)
        self.turn_max_s = 0.0  # the longest time spent driving groups in one iteration

    # -- requests -------------------------------------------------------------------------------------------------

    async def heartbeat(self, client: ClientSession, message: GroupHeartbeat) -> GroupHeartbeatReply:
        """Raises CorgiError "not-leader", "invalid-argument", "unknown-member", "inconsistent-protocol", or a limit."""
        name = message.group
        term = await self._terms.attend(name, client)
        if message.leave:
            self._leave(term, message)
            self._forget_unless_member(term, name, client)
            return GroupHeartbeatReply(OK, "")
        group, changed = self._heard(term, client, message)
        epoch = 0 if changed else message.epoch
        if changed:
            group = await self._wait_in(term.joining, term, client, name)
        while not self._can_answer(group, message.member, epoch):
            group = await self._wait_in(term.asking, term, client, name)
        member = group.members.get(message.member)
        if member is None:
            raise CorgiError("unknown-member")
        if member.refusal is not None:
            self._leave(term, message)
            raise member.refusal
        missing = tuple(topic for topic in member.stored.topics if self._topics.get(topic) is None)
        interval_ms = min(member.stored.session_ms // 3, INTERVAL_MS_MAX)
        serial = member.serial
        assignment = None
        if epoch != serial:
            with self._host.driver.only_while(term.refusal):
                assignment = await self._assignment(term, group, dict(member.shown))
            if member.is_kafka and (ahead := next((one for one in assignment if one.ranges), None)):
                self._leave(term, message)
                raise finished_ahead(name, ahead.name, ahead.partition)
        retry_topics = () if member.is_kafka else self._further_retry_topics(name, member.stored.topics)
        level = self._host.meta.level
        return GroupHeartbeatReply(OK, "", serial, interval_ms, assignment, missing, level, retry_topics)

    def _further_retry_topics(self, group: str, topics: Collection[str]) -> tuple[str, ...]:
        """Return the existing retry topics of a member's topics that are not among them."""
        found = filter(None, [self._topics.get(retry_topic(topic, group)) for topic in topics])
        return tuple(sorted({one.name for one in found if not one.settings.queues}.difference(topics)))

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

    @contextmanager
    def barring(self, name: str, units: Collection[Unit]) -> Iterator[None]:
        """Keep units out of a group's assignment, also for members that join. Raises "unsettled" during a transfer."""
        term = self._terms.begun(name)
        group = self._group(term, name) or self._new(term, name, None)
        if not group.bar(units):
            raise CorgiError("unsettled", f"partitions of {name!r} are being assigned")
        term.groups[name] = group
        self._mark(term, name)
        try:
            yield
        finally:
            group.unbar(units)
            self.touch(name)
            unused = not (group.members or group.epoch or group.unsaved or name in term.saving)
            if unused and term.groups.get(name) is group:
                del term.groups[name]

    async def query_progress(self, client: ClientSession | None, name: str) -> GroupProgress:
        """Return the group's cursors and settled sets, and the state of the partitions that it is assigned.

        Each Paxos group's leader answers from its applied state, so a stalled Paxos group does not block the query.
        Raises "not-leader", "overloaded", or the error of a Paxos group.
        """
        group = self.find(name)
        assigned = cursor_queries(self._topics, name, () if group is None else group.units)
        everywhere = self._queries.everywhere()
        asked = {number: replace(assigned.get(number, CursorsOf(name, ())), elsewhere=True) for number in everywhere}
        cursors = await self._queries.query(client, CURSORS, asked, QUERY_S, current=False)
        settled = await self._queries.query(client, SETTLED, dict.fromkeys(everywhere, name), QUERY_S, current=False)
        cursors.check()
        settled.check()
        return GroupProgress(cursors, settled)

    def touch(self, name: str) -> None:
        """Schedule the group to be driven, after a change made elsewhere."""
        term = self._terms.known(name)
        if term is not None and name in term.groups:
            self._mark(term, name)

    def _mark(self, term: Term, name: str) -> None:
        term.dirty[name] = None
        self.wake()

    # -- events --------------------------------------------------------------------------------------------------------

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        """Replan the groups that subscribe to these topics, whose definition or open partitions have changed."""
        changed = frozenset(names)
        for term in self._terms.all():
            for name, group in term.groups.items():
                if group.wants(changed):
                    group.forget_units()
                    self._mark(term, name)

    @override
    def client_closed(self, client: ClientSession) -> None:
        now = self._host.clock.now()
        for name in self._clients.pop(client, ()):
            term = self._terms.known(name)
            group = None if term is None else term.groups.get(name)
            if group is not None:
                group.session_closed(client, now)

    @override
    def advance(self, now: float) -> None:
        """Expire sessions and retry failed operations."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_S
        if not self._terms.current:
            self._unchecked = []
            return
        for term in self._terms.all():
            term.dirty.update(dict.fromkeys(term.asking))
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
                elif group.at_rest and not term.has_requests_for(group.name):
                    del term.groups[group.name]  # ``_group`` reads it from its record again
        del self._unchecked[-GROUPS_PER_CHECK:]

    @override
    def next_deadline(self) -> float | None:
        """Return when ``advance`` and ``flush`` are next due, or None if this node coordinates nothing."""
        deadline = None
        for term in self._terms.current.values():
            if term.begun and term.dirty:
                return self._host.clock.now()
            if term.begun:
                deadline = self._check_at
        return deadline

    @override
    def gauges(self) -> dict[str, float]:
        return {"group_turn_max_s": self.turn_max_s}

    @override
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
        for heartbeats in (*term.joining.values(), *term.asking.values()):
            for heartbeat in heartbeats:
                heartbeat.fail(CorgiError("not-leader", "the coordinator has changed"))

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

    def _leave(self, term: Term, message: GroupHeartbeat) -> None:
        group = self._group(term, message.group)
        if group is not None and group.remove(message.member):
            self._mark(term, message.group)

    def _forget_unless_member(self, term: Term, name: str, client: ClientSession) -> None:
        """Keep a long-lived connection from collecting the names of the groups that it has left."""
        group = term.groups.get(name)
        if group is None or not group.has_member_on(client):
            self._clients.get(client, {}).pop(name, None)

    def _heard(self, term: Term, client: ClientSession, message: GroupHeartbeat) -> tuple[ConsumerGroup, bool]:
        """Apply a heartbeat. Return the group, and whether its record must be saved before the reply."""
        name = message.group
        group = self._group(term, name)
        known = group is not None and message.member in group.members
        if not known and message.epoch:
            raise CorgiError("unknown-member", f"{message.member!r} is no longer a member of {name!r}")
        coordinated = term.classic.get(name)
        if not known and coordinated is not None:
            if isinstance(message, KafkaHeartbeat) and message.instance and coordinated.group.all_static:
                raise CorgiError("unsettled", f"the static classic members of {name!r} have not timed out yet")
            if coordinated.occupied:
                raise CorgiError("inconsistent-protocol", f"the consumer group {name!r} has classic Kafka members")
            if coordinated.busy:
                raise CorgiError("unsettled", f"the last member of {name!r} has just left")
        if group is None:
            group = self._new(term, name, None)
        self._check_shares(term, group, message)
        if not known:
            check_mix(group, message)
        if group.slices not in (0, message.slices) and (group.members or term.owners.of(name)):
            raise CorgiError(
                "invalid-argument",
                f"the consumer group {name!r} splits each partition into {group.slices} slices, not {message.slices};"
                " keep its sharing and slices, or use a new consumer group that starts at this one's offsets",
            )
        self._check_limits(term, group, message, known=known)
        if group.slices not in (0, message.slices):
            term.check_all_seen(name)
            group.slices = message.slices
        changed = group.heard(message, client, self._host.clock.now())
        if changed:
            self._count_partitions(term, group)
        term.groups[name] = group
        term.classic.pop(name, None)  # an empty group may change its protocol
        self._clients.setdefault(client, {})[name] = None
        if group.busy:
            self._mark(term, name)
        return group, changed

    def _count_partitions(self, term: Term, group: ConsumerGroup) -> None:
        """Update the group's ``first_partitions``, if the owners of all partitions are known."""
        if not term.unseen:
            topics = {topic.topic: topic for name in group.topics() if (topic := self._topics.get(name)) is not None}
            group.first_partitions.prune(topics)
            group.first_partitions.note(topics.values())

    def _check_shares(self, term: Term, group: ConsumerGroup, message: GroupHeartbeat) -> None:
        """Refuse and remove a member that subscribes to a topic of the group's share members."""
        member = group.members.get(message.member)
        if member is not None and member.stored.topics == message.topics:
            return
        if (conflict := self._shares.conflict(term, group.name, message.topics)) is not None:
            self._leave(term, message)
            raise conflict

    def _check_limits(self, term: Term, group: ConsumerGroup, message: GroupHeartbeat, *, known: bool) -> None:
        """Raise "too-many-members", "too-many-groups" or "too-many-partitions" if the heartbeat exceeds a limit."""
        has_space = group.has_space_for(message)
        if known and group.members[message.member].stored.topics == message.topics and has_space:
            return
        if not known and len(group.members) >= MEMBERS_MAX:
            raise CorgiError("too-many-members", f"a consumer group has at most {MEMBERS_MAX} members")
        if not group.members:
            check_space_for_group(self._host, term, group.name)
        if not has_space:
            raise CorgiError("too-many-members", "the member ids and subscriptions exceed the group's size limit")
        wanted = group.topics().union(message.topics)
        found = [topic for text in wanted if (topic := self._topics.get(text)) is not None]
        units = sum(topic.partitions for topic in found) * message.slices
        if units > UNITS_MAX:
            text = f"a consumer group may consume at most {UNITS_MAX} partitions or slices, not {units}"
            raise CorgiError("too-many-partitions", text)

    def _can_answer(self, group: ConsumerGroup, name: str, epoch: int) -> bool:
        member = group.members.get(name)
        if member is not None and not epoch and group.owes(member, self._host.clock.now()):
            return False
        return group.seen_through  # a new coordinator must not report an empty assignment too early

    async def _wait_in(
        self, waiting: dict[str, list[Future[ConsumerGroup]]], term: Term, client: ClientSession, name: str
    ) -> ConsumerGroup:
        """Wait in ``term.joining`` or ``term.asking``. The group may have been replaced afterwards."""
        released: Future[ConsumerGroup] = Future()
        with self._host.driver.while_connected(client), self._host.driver.only_while(term.refusal):
            waiting.setdefault(name, []).append(released)
            return await released

    async def _assignment(self, term: Term, group: ConsumerGroup, shown: Mapping[Unit, int]) -> tuple[Assigned, ...]:
        """Return the member's units with their checkpoints. ``shown`` has the owner epochs."""
        name = group.name
        cursors = await self._cursors(term, name, shown, current=False)
        if any(cursor.owner_epoch < shown[unit] for unit, cursor in cursors.items()):
            cursors = await self._cursors(term, name, shown, current=True)  # a node had not applied the transfer yet
        assigned = []
        for (topic, partition, slice_), cursor in cursors.items():
            is_added = cursor.offset < 0 and group.first_partitions.is_added(topic, partition)
            assigned.append(
                Assigned(
                    self._topics.by_id[topic].name, topic, partition, slice_, cursor.owner_epoch, cursor.version,
                    cursor.offset, cursor.ranges, cursor.metadata, is_added,
                    (topic, partition, slice_) in group.orphaned,
                )
            )  # fmt: skip
        return tuple(assigned)

    async def _cursors(self, term: Term, name: str, units: Collection[Unit], *, current: bool) -> dict[Unit, Cursor]:
        """Return the cursors of those units whose topics exist."""
        asked = cursor_queries(self._topics, name, units)
        results = await self._queries.query(None, CURSORS, asked, QUERY_S, current=current)
        if results.errors:
            self._terms.probe(term, results.errors)
            results.check()
        partitions = {(row.topic, row.partition): row.cursors for row in results.all()}
        return {
            (topic, partition, slice_): partitions.get((topic, partition), {})
            .get(slice_, NEW)
            .without_negative_commit()
            for topic, partition, slice_ in units
            if topic in self._topics.by_id
        }

    # -- driving --------------------------------------------------------------------------------------------------

    def _drive(self, term: Term, name: str, until: float) -> None:
        group = term.groups.get(name)
        if group is None:
            return
        if group.unsaved and name not in term.saving:
            self._host.driver.spawn(self._save(term, group))
        if self._plans(term, group, until):
            return
        for transfer in group.transfers(self._host.clock.now()):
            self._host.driver.spawn(self._transfer(term, group, transfer))
        for member in group.show():
            if member.session is not None and not member.session.closed:
                member.session.push(GroupChanged(name, member.stored.member), ())
        if group.checks_left:
            self._mark(term, name)
        if group.seen_through:
            self._answer_waiting(term, group)

    def _answer_waiting(self, term: Term, group: ConsumerGroup) -> None:
        for heartbeat in term.asking.pop(group.name, ()):
            heartbeat.resolve(group)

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
        wanted: set[TopicId] = set().union(*set(subscriptions.values()))
        key = (frozenset(wanted), group.slices)
        if group.units_of != key and group.units_asked != key:
            self._host.driver.spawn(self._query_units(term, group, key))
        if group.units_of == key:
            group.planned_at = self._host.clock.now()
            group.plan(subscriptions, self._sources_of_retries(group.name, wanted))

    def _sources_of_retries(self, group: str, topics: Collection[TopicId]) -> dict[TopicId, TopicId]:
        sources = filter(None, map(self._topics.by_id.get, topics))
        pairs = [(self._topics.get(retry_topic(source.name, group)), source.topic) for source in sources]
        return {retries.topic: source for retries, source in pairs if retries is not None}

    def _subscriptions(self, group: ConsumerGroup) -> dict[str, frozenset[TopicId]]:
        topics = self._topics
        ids = {
            one: frozenset(found.topic for text in one.topics if (found := topics.get(text)) is not None)
            for one in group.size.subscriptions
        }
        plain = {
            one: frozenset(at for at in found if not topics.by_id[at].settings.queues) for one, found in ids.items()
        }
        return {
            name: (plain if member.skips_queues else ids)[member.stored.subscription]
            for name, member in group.members.items()
        }

    async def _query_units(self, term: Term, group: ConsumerGroup, key: tuple[frozenset[TopicId], int]) -> None:
        """Find the units of the open partitions of these topics: locally if possible, otherwise from their leaders."""
        topics = self._topics
        slices = range(max(group.slices, 1))
        wanted, _ = key
        known: list[Partition] = []
        asked: dict[GroupId, list[Partition]] = {}
        for topic in sorted(wanted):
            for partition in range(topics.by_id[topic].partitions):
                number = topics.group_of(topic, partition)
                if number in term.unseen:
                    continue
                if log_in(self._host.groups[number], topic, partition) is None:
                    asked.setdefault(number, []).append((topic, partition))
                else:
                    known.append((topic, partition))
        group.units_asked = key
        self._count_partitions(term, group)
        queries = {number: Partitions(tuple(partitions)) for number, partitions in asked.items()}
        results = await self._queries.query(None, OPEN, queries, QUERY_S, current=False)
        if group.units_asked is not key:
            return  # the topics have changed in the meantime
        group.units_asked = None
        if results.errors:
            self._terms.probe(term, results.errors)
            return  # retried at the group's next check
        group.units_of = key
        opened = sorted([*known, *(place for row in results.all() for place in row.partitions)])
        group.set_units([(*place, number) for place in opened for number in slices])
        if len(opened) < len(known) + sum(map(len, asked.values())):
            group.units_again_at = self._host.clock.now() + UNITS_AGAIN_S
        self._mark(term, group.name)

    async def _transfer(self, term: Term, group: ConsumerGroup, transfer: Transfer) -> None:
        topic, partition, slice_ = transfer.unit
        member = group.members.get(transfer.member)
        is_kafka = member is not None and member.is_kafka  # it waits for pending offsets itself, in OffsetFetch
        owner = Owner(
            group.name, topic, partition, slice_, transfer.owner_epoch, transfer.member, beside_pending=is_kafka
        )
        self._host.count("group_claims")
        number = self._topics.group_of(topic, partition)
        failure = await failure_of(term.owners.transfer(number, owner, SUBMIT_TIMEOUT_S))
        if (
            failure is not None
            and failure.code in ("too-many-groups", "inconsistent-protocol")
            and transfer.member in group.members
        ):
            group.members[transfer.member].refusal = failure
        known = failure is None or failure.code == "consumer-fenced"
        group.transferred(transfer.unit, known=known)
        if known:
            self._mark(term, group.name)

    async def _save(self, term: Term, group: ConsumerGroup) -> None:
        """Write the group's record. Only one write per group is in flight."""
        name = group.name
        roster, members = group.roster()
        epoch = group.epoch + 1
        level = self._host.groups[term.group].level
        stored = StoredGroup(max(group.slices, 1), epoch, members)
        body = encode_members(replace(stored, first_partitions=group.first_partitions.counts()))
        if len(body) > group_bytes_max(level):  # the members have priority
            body = encode_members(stored)
        covered = len(term.joining.get(name, ()))  # later heartbeats wait for the next write
        term.saving.add(name)
        try:
            with self._host.driver.only_while(term.refusal):
                written = self._terms.write(term, name, body, self._terms.version(term, name), SUBMIT_TIMEOUT_S)
                error = await error_number_of(written)
        finally:
            term.saving.discard(name)
        if error == errors.UNSETTLED:
            self._mark(term, name)  # the record has changed in the meantime
        if error == errors.DISK_FULL:  # the members would otherwise only see a timeout
            for heartbeat in term.joining.pop(name, []):
                heartbeat.fail(CorgiError("disk-full"))
        if error:
            return  # ``advance`` retries
        group.saved(roster, members, epoch)
        self._mark(term, name)
        joining = term.joining.pop(name, [])
        if joining[covered:]:
            term.joining[name] = joining[covered:]
        for heartbeat in joining[:covered]:
            heartbeat.resolve(group)

    @property
    def _topics(self) -> Topics:
        return self._host.meta.topics
