"""Consumer group requests: heartbeats, queries and administration.

The coordinator answers for a group as a whole. Any node answers for cursors and the list of groups, by querying the
leaders of the Paxos groups concerned. A failure is reported in the reply's own error field, so that a client can
distinguish it from a malformed request.
"""

from collections.abc import Collection, Iterable
from itertools import product

from msgspec.structs import replace

from corgi.base.auth.access import Operation
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import logged_in, on_group
from corgi.broker.consumers import rules
from corgi.broker.consumers.changes import GroupChanges
from corgi.broker.consumers.classic.group import State
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.deletions import Filters, GroupDeletions
from corgi.broker.consumers.group import KafkaHeartbeat
from corgi.broker.consumers.owners import cursor_queries
from corgi.broker.consumers.protocol import topics_wanted
from corgi.broker.consumers.queries import (
    CURSORS,
    NAMES,
    CursorsOf,
    GroupProgress,
    Named,
    NamesOf,
    Partition,
    PartitionCursors,
    SettledIn,
)
from corgi.broker.consumers.resets import GroupResets
from corgi.broker.consumers.share_groups import ShareGroup, ShareGroups
from corgi.broker.consumers.terms import CoordinatedGroup, Terms
from corgi.broker.consumers.waiting import waiting_query
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.waits import for_each
from corgi.core.delivery.pushes import Pushes
from corgi.core.delivery.session import DeliverySession
from corgi.core.state.consumers.coordinators import kept_in
from corgi.core.state.consumers.cursors import NEW
from corgi.wire import group_messages as g


class GroupRequests(Service):
    """Handles all consumer group requests except Commit."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        queries: Queries,
        pushes: Pushes,
        terms: Terms,
        coordinator: Coordinator,
        classic: ClassicGroups,
        shares: ShareGroups,
        filters: Filters,
        sleeps: Sleeps,
    ) -> None:
        self._shares = shares
        self._host = host
        self._router = router
        self._queries = queries
        self._pushes = pushes
        self._terms = terms
        self._coordinator = coordinator
        self._classic = classic
        self._waiting = waiting_query(host)
        self.changes = GroupChanges(host, router, terms, coordinator, classic, shares, queries)
        self.deletions = GroupDeletions(host, queries, terms, coordinator, self.changes, filters)
        self.resets = GroupResets(host, sleeps, terms, coordinator, self.changes)

    @handles(g.GroupHeartbeat, permission=rules.may_join, reply_filter=rules.readable_retry_topics, messaging=True)
    @handles(KafkaHeartbeat)  # sent only by this node's Kafka API, which has checked the client
    async def heartbeat(self, client: ClientSession, message: g.GroupHeartbeat) -> g.GroupHeartbeatReply:
        return await self._coordinator.heartbeat(client, message)

    @handles(g.Cursors, permission=rules.may_read_cursors, reply_filter=rules.visible_cursors)
    async def cursors(self, client: ClientSession, message: g.Cursors) -> g.CursorsReply:
        patience_s = timeout_s(message.timeout_ms)
        if message.units is None:
            everything = CursorsOf(message.group, elsewhere=True)
            results = await self._queries.query_all(client, CURSORS, everything, patience_s)
        else:
            by_group = self._by_group(message.units)
            asked = {number: CursorsOf(message.group, tuple(partitions)) for number, partitions in by_group.items()}
            results = await self._queries.query(client, CURSORS, asked, patience_s)
        results.check()
        units = _units(results) if message.units is None else message.units
        return g.CursorsReply(OK, "", await self._infos(client, results, units), self._host.options.restored)

    def _by_group(self, units: Iterable[g.Unit]) -> dict[GroupId, dict[Partition, None]]:
        """Group the units' partitions by Paxos group. Raises CorgiError if one does not exist."""
        by_group: dict[GroupId, dict[Partition, None]] = {}
        for topic, partition, _ in units:
            by_group.setdefault(self._router.to_write(topic, partition).group, {})[topic, partition] = None
        return by_group

    @handles(g.ListGroups, permission=logged_in, reply_filter=rules.visible_groups)
    async def list_groups(self, client: ClientSession, message: g.ListGroups) -> g.ListGroupsReply:
        names = NamesOf(self._host.options.groups)
        results = await self._queries.query_all(client, NAMES, names, timeout_s(message.timeout_ms))
        results.check()
        resetting = tuple([row.name for row in results.all() if row.is_resetting])
        return g.ListGroupsReply(OK, "", await self._summaries(client, results), resetting)

    @handles(g.DescribeGroup, permission=on_group(Operation.DESCRIBE), reply_filter=rules.visible_description)
    async def describe(self, client: ClientSession, message: g.DescribeGroup) -> g.DescribeGroupReply:
        """Describe a group from the leaders' applied state, without waiting for stalled Paxos groups."""
        places = await self._coordinator.query_progress(client, message.group)
        described, units = self._describe(message.group, places)
        cursors = await self._infos(client, places.partitions, units)
        if added := self._added_units(described, places):
            asked = cursor_queries(self._router.topics, message.group, added)
            results = await self._queries.query(client, CURSORS, asked, timeout_s(message.timeout_ms), current=False)
            results.check()
            cursors += await self._infos(client, results, added)
        settled = await self._with_waiting(client, message, places, described.settled)
        return replace(described, cursors=cursors, settled=settled)

    async def _with_waiting(
        self, client: ClientSession, message: g.DescribeGroup, places: GroupProgress, settled: tuple[g.SettledInfo, ...]
    ) -> tuple[g.SettledInfo, ...]:
        asked = {number: message.group for number, rows in places.sets.rows.items() if any(row.left for row in rows)}
        if not asked:
            return settled
        results = await self._queries.query(client, self._waiting, asked, timeout_s(message.timeout_ms), current=False)
        results.check()
        rows = {(row.topic, row.partition): row for row in results.all()}
        return tuple([
            one if (row := rows.get((one.topic, one.partition))) is None
            else replace(one, waiting=min(row.jobs, one.left), backlog_from=row.backlog_from)
            for one in settled
        ])  # fmt: skip

    def _added_units(self, described: g.DescribeGroupReply, places: GroupProgress) -> list[g.Unit]:
        """Return the units of partitions that were added to a topic after the group's last member had left it."""
        if described.kind != "native" or not described.epoch:
            return []
        subscribed = {name for member in described.members for name in member.topics}
        settled = {row.topic for row in places.sets.all()}
        counts: dict[TopicId, int] = {}  # the number of partitions up to the last one that is described already
        consumed: set[TopicId] = set()
        for row in places.partitions.all():
            counts[row.topic] = max(row.partition + 1, counts.get(row.topic, 0))
            if row.partition == 0 and row.cursors.get(0, NEW).owner_epoch:
                consumed.add(row.topic)
        units: list[g.Unit] = []
        for number in sorted(consumed - settled):
            topic = self._router.topics.by_id.get(number)
            if topic is not None and topic.name not in subscribed:
                units += product([number], range(counts[number], topic.partitions), range(described.slices))
        return units

    def _describe(self, name: str, places: GroupProgress) -> tuple[g.DescribeGroupReply, Collection[g.Unit]]:
        """Return the description without cursors, and the units whose cursors must be added."""
        now = self._host.clock.now()
        subscribed = self._terms.begun(name).subscribed_topics(name)
        topics = filter(None, map(self._router.topics.by_name.get, subscribed))
        taken_over = {topic.topic for topic in topics if not topic.settings.queues}  # from any share consumers
        settled = tuple([_settled_info(row) for row in places.sets.all() if row.topic not in taken_over])
        if not self._shares.has_members(name):
            return self._without_shares(name, places, settled, now)
        sharing = self._sharing(self._shares.find(name), settled, now)
        if not subscribed:
            return sharing, _units_without_sets(places)
        described, units = self._without_shares(name, places, settled, now)
        return replace(described, members=described.members + sharing.members, settled=settled), units

    def _without_shares(
        self, name: str, places: GroupProgress, settled: tuple[g.SettledInfo, ...], now: float
    ) -> tuple[g.DescribeGroupReply, Collection[g.Unit]]:
        having = _units(places.partitions)
        coordinated = self._classic.find(self._terms.begun(name), name)
        if coordinated is not None:
            return replace(self._described(coordinated, now), settled=settled), having
        group = self._coordinator.group(name, places)
        if settled and not group.members and not group.units:
            state = "stable" if any(one.workers for one in settled) else "empty"
            return g.DescribeGroupReply(OK, "", state, kind="queues", settled=settled), _units_without_sets(places)
        members = [
            g.MemberInfo(
                name, member.stored.instance, member.stored.client, member.stored.topics,
                int((now - member.heard_at) * 1000),
            )
            for name, member in sorted(group.members.items())
        ]  # fmt: skip
        slices = max(group.slices, 1)
        described = g.DescribeGroupReply(OK, "", group.state, group.epoch, slices, tuple(members), settled=settled)
        return described, set(group.units).union(having)

    @staticmethod
    def _sharing(shares: ShareGroup | None, settled: tuple[g.SettledInfo, ...], now: float) -> g.DescribeGroupReply:
        """Describe a share group that has members."""
        if shares is None:  # none has found this coordinator yet
            return g.DescribeGroupReply(OK, "", "stable", kind="share", settled=settled)
        members = [
            g.MemberInfo(one.name, "", one.client, one.topics, int((now - one.heard_at) * 1000))
            for _, one in sorted(shares.members.items())
        ]
        return g.DescribeGroupReply(OK, "", "stable", shares.epoch, 1, tuple(members), kind="share", settled=settled)

    def _described(self, coordinated: CoordinatedGroup, now: float) -> g.DescribeGroupReply:
        """Describe a classic Kafka group in the native format."""
        group = coordinated.group
        members = [
            g.MemberInfo(
                member.name, member.instance, member.client, topics_wanted(member.protocols[0][1]),
                int((now - member.heard_at) * 1000),
            )
            for member in group.members.values()
        ]  # fmt: skip
        if not group.members:
            state = "empty"
        elif group.state is State.STABLE:
            state = "stable"
        else:
            state = "rebalancing"
        return g.DescribeGroupReply(OK, "", state, group.generation, 1, tuple(members), kind="classic")

    @handles(g.DeleteGroup, permission=on_group(Operation.DELETE), audit=rules.audit_delete)
    async def delete(self, client: ClientSession, message: g.DeleteGroup) -> g.DeleteGroupReply:
        await self.deletions.delete(message.group, timeout_s(message.timeout_ms))
        return g.DeleteGroupReply(OK, "")

    @handles(g.ResetGroup, permission=rules.may_reset, audit=rules.audit_reset)
    async def reset(self, client: ClientSession, message: g.ResetGroup) -> g.ResetGroupReply:
        if not message.offsets:
            raise CorgiError("invalid-argument", "a reset must name at least one partition")
        await self.resets.reset(client, message.group, message.offsets, timeout_s(message.timeout_ms), message.token)
        return g.ResetGroupReply(OK, "")

    @handles(g.Sessions, permission=logged_in, reply_filter=rules.visible_sessions)
    async def sessions(self, client: ClientSession, message: g.Sessions) -> g.SessionsReply:
        """List this node's delivery sessions."""
        infos: list[g.SessionInfo] = []

        def add(session: DeliverySession) -> None:
            if message.group and session.consumer_group != message.group:
                return
            statistics = session.statistics()
            infos.append(
                g.SessionInfo(
                    session.consumer_group, session.member, session.log.topic, session.log.partition, statistics.mode,
                    statistics.offset, statistics.behind, statistics.credit, statistics.batches, statistics.bytes,
                    statistics.switches,
                )
            )  # fmt: skip

        await for_each(self._host, client, list(self._pushes.sessions()), add)
        return g.SessionsReply(self._host.options.node, tuple(infos))

    async def _infos(
        self, client: ClientSession, results: QueryResults[PartitionCursors], units: Collection[g.Unit]
    ) -> tuple[g.CursorInfo, ...]:
        """Return the cursors of these units, leaving out deleted partitions."""
        infos: list[g.CursorInfo] = []
        partitions = {(row.topic, row.partition): row for row in results.all()}

        def add(unit: g.Unit) -> None:
            partition = partitions.get(unit[:2])
            if partition is None or not self._router.exists(partition.topic):
                return
            cursor = partition.cursors.get(unit[2], NEW).without_negative_commit()
            infos.append(
                g.CursorInfo(
                    *unit, cursor.owner_epoch, cursor.member, cursor.version, cursor.offset, cursor.ranges,
                    cursor.metadata, cursor.log_time_ms, partition.start, partition.end,
                )
            )  # fmt: skip

        await for_each(self._host, client, sorted(units), add)
        return tuple(infos)

    async def _summaries(self, client: ClientSession, results: QueryResults[Named]) -> tuple[g.GroupSummary, ...]:
        """Summarise all groups, including those that have only cursors or settled sets."""
        summaries: dict[str, g.GroupSummary] = {}
        settling: dict[str, set[str]] = {}  # by group: the topics whose messages it settles individually
        workers: dict[str, set[str]] = {}  # by group: the workers that may have messages in flight
        by_id = self._router.topics.by_id
        for row in results.all():
            if row.settles is not None:
                names = [by_id[topic].name for topic in row.settles.topics if topic in by_id]
                settling.setdefault(row.name, set()).update(names)
                workers.setdefault(row.name, set()).update(row.settles.workers)

        def add(row: Named) -> None:
            name = row.name
            recorded = row.recorded
            leader = self._host.groups[kept_in(name, self._host.options.groups)].replica.route()
            if recorded is not None and recorded.kind in ("native", "classic"):
                members = recorded.members or len(workers.get(name, ()))
                topics = tuple(sorted({*recorded.topics, *settling.get(name, ())}))
                summaries[name] = g.GroupSummary(name, members, topics, recorded.slices, leader, recorded.kind)
                return
            share_members = self._shares.member_count(name)
            kind = "queues" if name in settling else "native"
            if share_members or (recorded is not None and recorded.kind == "share"):
                kind = "share"
            members = share_members or len(workers.get(name, ()))
            topics = tuple(sorted(settling.get(name, ())))
            summaries.setdefault(name, g.GroupSummary(name, members, topics, 1, leader, kind))

        by_record = sorted(results.all(), key=lambda row: row.recorded is None)
        await for_each(self._host, client, by_record, add)
        return tuple([summaries[name] for name in sorted(summaries)])


def _units(results: QueryResults[PartitionCursors]) -> list[g.Unit]:
    """Return the units that have a cursor."""
    return [(row.topic, row.partition, slice_) for row in results.all() for slice_ in row.cursors]


def _units_without_sets(places: GroupProgress) -> list[g.Unit]:
    """Like ``_units``, without the topics in which queue workers or share consumers have taken over."""
    topics = {row.topic for row in places.sets.all()}
    return [unit for unit in _units(places.partitions) if unit[0] not in topics]


def _settled_info(row: SettledIn) -> g.SettledInfo:
    return g.SettledInfo(row.topic, row.partition, row.done_to, row.left, row.start, row.end, row.workers)
