"""Consumer group requests: heartbeats, queries and administration.

The coordinator answers for a group as a whole. Any node answers for cursors and the list of groups, by querying the
leaders of the Paxos groups concerned. A failure is reported in the reply's own error field, so that a client can
distinguish it from a malformed request.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from msgspec.structs import replace

from corgi.auth.access import Operation
from corgi.base.errors import BY_NUMBER, OK, CorgiError
from corgi.base.ids import GroupId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import logged_in, on_group
from corgi.broker.consumers import rules
from corgi.broker.consumers.changes import GroupChanges
from corgi.broker.consumers.classic.group import State
from corgi.broker.consumers.classic.groups import ClassicGroups
from corgi.broker.consumers.coordinator import Coordinator
from corgi.broker.consumers.group import KafkaHeartbeat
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
from corgi.broker.consumers.share_groups import ShareGroup, ShareGroups
from corgi.broker.consumers.terms import CoordinatedGroup, Terms
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.queries import Queries, QueryResults
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.steps import for_client
from corgi.delivery.pushes import Pushes
from corgi.delivery.session import DeliverySession
from corgi.state.coordinators import kept_in
from corgi.state.cursors import NEW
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
    ) -> None:
        self._shares = shares
        self._host = host
        self._router = router
        self._queries = queries
        self._pushes = pushes
        self._terms = terms
        self._coordinator = coordinator
        self._classic = classic
        self.changes = GroupChanges(host, router, terms, coordinator, classic)

    @handles(g.GroupHeartbeat, permission=rules.may_join, messaging=True)
    @handles(KafkaHeartbeat)  # sent only by this node's Kafka API, which has checked the client
    def heartbeat(self, client: ClientSession, correlation: int, message: g.GroupHeartbeat) -> None:
        try:
            self._coordinator.heartbeat(client, correlation, message)
        except CorgiError as error:
            client.reply(correlation, g.GroupHeartbeatReply(error.kind.number, error.message))

    @handles(g.Cursors, permission=rules.may_read_cursors, reply_filter=rules.visible_cursors)
    def cursors(self, client: ClientSession, correlation: int, message: g.Cursors) -> None:
        """Raises CorgiError "overloaded"."""
        patience_s = timeout_s(message.timeout_ms)

        def on_result(found: QueryResults[PartitionCursors]) -> None:
            if found.error:
                client.reply(correlation, g.CursorsReply(found.error, BY_NUMBER[found.error].meaning))
                return
            units = _units(found) if message.units is None else message.units
            self._infos(client, found, units, lambda infos: client.reply(correlation, g.CursorsReply(OK, "", infos)))

        if message.units is None:
            self._queries.ask_all(client, CURSORS, CursorsOf(message.group, elsewhere=True), patience_s, on_result)
            return
        try:
            asked = self._by_group(message.units)
        except CorgiError as error:
            client.reply(correlation, g.CursorsReply(error.kind.number, error.message))
            return
        queries = {number: CursorsOf(message.group, tuple(some)) for number, some in asked.items()}
        self._queries.ask(client, CURSORS, queries, patience_s, on_result)

    def _by_group(self, units: Iterable[g.Unit]) -> dict[GroupId, dict[Partition, None]]:
        """Group the units' partitions by Paxos group. Raises CorgiError if one does not exist."""
        found: dict[GroupId, dict[Partition, None]] = {}
        for topic, partition, _ in units:
            found.setdefault(self._router.to_write(topic, partition).group, {})[topic, partition] = None
        return found

    @handles(g.ListGroups, permission=logged_in, reply_filter=rules.visible_groups)
    def list_groups(self, client: ClientSession, correlation: int, message: g.ListGroups) -> None:
        """Raises CorgiError "overloaded"."""

        def on_result(found: QueryResults[Named]) -> None:
            if found.error:
                client.reply(correlation, g.ListGroupsReply(found.error, BY_NUMBER[found.error].meaning))
                return
            self._summaries(client, found, lambda them: client.reply(correlation, g.ListGroupsReply(OK, "", them)))

        names = NamesOf(self._host.options.groups)
        self._queries.ask_all(client, NAMES, names, timeout_s(message.timeout_ms), on_result)

    @handles(g.DescribeGroup, permission=on_group(Operation.DESCRIBE), reply_filter=rules.visible_description)
    def describe(self, client: ClientSession, correlation: int, message: g.DescribeGroup) -> None:
        """Describe a group from the leaders' applied state, without waiting for stalled Paxos groups."""
        name = message.group

        def refuse(error: CorgiError) -> None:
            client.reply(correlation, g.DescribeGroupReply(error.kind.number, error.message))

        def on_result(places: GroupProgress) -> None:
            described, units = self._describe(name, places)
            cursors = places.partitions
            self._infos(
                client, cursors, units, lambda infos: client.reply(correlation, replace(described, cursors=infos))
            )

        try:
            self._coordinator.query_progress(client, name, on_result, refuse)
        except CorgiError as error:
            refuse(error)

    def _describe(self, name: str, places: GroupProgress) -> tuple[g.DescribeGroupReply, Collection[g.Unit]]:
        """Return the description without cursors, and the units whose cursors must be added."""
        now = self._host.clock.now()
        having = _units(places.partitions)
        coordinated = self._classic.find(self._terms.begun(name), name)
        if coordinated is not None:
            return self._described(coordinated, now), having
        group = self._coordinator.group(name, places)
        shares = self._shares.find(name)
        settled = tuple(map(_settled_info, places.sets.all()))
        if shares is not None or (settled and not group.members and not group.units):
            return self._settling(shares, settled, now), ()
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
    def _settling(shares: ShareGroup | None, settled: tuple[g.SettledInfo, ...], now: float) -> g.DescribeGroupReply:
        """Describe a share group, or a group that consumes queues."""
        if shares is not None:
            members = tuple(
                [
                    g.MemberInfo(one.name, "", one.client, one.topics, int((now - one.heard_at) * 1000))
                    for _, one in sorted(shares.members.items())
                ]
            )
            return g.DescribeGroupReply(OK, "", "stable", shares.epoch, 1, members, kind="share", settled=settled)
        state = "stable" if any(one.workers for one in settled) else "empty"
        return g.DescribeGroupReply(OK, "", state, kind="queues", settled=settled)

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
        state = "empty" if not group.members else "stable" if group.state is State.STABLE else "rebalancing"
        return g.DescribeGroupReply(OK, "", state, group.generation, 1, tuple(members), kind="classic")

    @handles(g.DeleteGroup, permission=on_group(Operation.DELETE), audit=rules.audit_delete)
    def delete(self, client: ClientSession, correlation: int, message: g.DeleteGroup) -> None:
        def done(error: int, text: str) -> None:
            if not client.closed:
                client.reply(correlation, g.DeleteGroupReply(error, text))

        try:
            self.changes.delete(message.group, timeout_s(message.timeout_ms), done)
        except CorgiError as error:
            done(error.kind.number, error.message)

    @handles(g.ResetGroup, permission=rules.may_reset, audit=rules.audit_reset)
    def reset(self, client: ClientSession, correlation: int, message: g.ResetGroup) -> None:
        def done(error: int, text: str) -> None:
            if not client.closed:
                client.reply(correlation, g.ResetGroupReply(error, text))

        try:
            if not message.offsets:
                raise CorgiError("invalid-argument", "a reset must name at least one partition")
            self.changes.reset(message.group, message.offsets, timeout_s(message.timeout_ms), done)
        except CorgiError as error:
            done(error.kind.number, error.message)

    @handles(g.Sessions, permission=logged_in, reply_filter=rules.visible_sessions)
    def sessions(self, client: ClientSession, correlation: int, message: g.Sessions) -> None:
        """List this node's delivery sessions."""
        found: list[g.SessionInfo] = []

        def add(session: DeliverySession) -> None:
            if message.group and session.consumer_group != message.group:
                return
            s = session.statistics()
            found.append(
                g.SessionInfo(
                    session.consumer_group, session.member, session.log.topic, session.log.partition, s.mode, s.offset,
                    s.behind, s.credit, s.batches, s.bytes, s.switches,
                )
            )  # fmt: skip

        def end() -> None:
            client.reply(correlation, g.SessionsReply(self._host.options.node, tuple(found)))

        self._host.steps.run(for_client(client, list(self._pushes.sessions()), add, end))

    def _infos(
        self,
        client: ClientSession,
        results: QueryResults[PartitionCursors],
        units: Collection[g.Unit],
        then: Callable[[tuple[g.CursorInfo, ...]], None],
    ) -> None:
        """Pass ``then`` the cursors of these units, leaving out deleted partitions."""
        infos: list[g.CursorInfo] = []
        partitions = {(one.topic, one.partition): one for one in results.all()}

        def add(unit: g.Unit) -> None:
            found = partitions.get(unit[:2])
            if found is None or not self._router.exists(found.topic):
                return
            cursor = found.cursors.get(unit[2], NEW)
            infos.append(
                g.CursorInfo(
                    *unit, cursor.owner_epoch, cursor.member, cursor.version, cursor.offset, cursor.ranges,
                    cursor.metadata, cursor.log_time_ms, found.start, found.end,
                )
            )  # fmt: skip

        self._host.steps.run(for_client(client, sorted(units), add, lambda: then(tuple(infos))))

    def _summaries(
        self, client: ClientSession, results: QueryResults[Named], then: Callable[[tuple[g.GroupSummary, ...]], None]
    ) -> None:
        """Summarise all groups, including those that have only cursors or settled sets."""
        found: dict[str, g.GroupSummary] = {}
        settling: dict[str, set[str]] = {}  # by group: the topics whose messages it settles individually
        workers: dict[str, set[str]] = {}  # by group: the workers that may have messages in flight
        by_id = self._router.topics.by_id
        for one in results.all():
            if one.settles is not None:
                names = [by_id[topic].name for topic in one.settles.topics if topic in by_id]
                settling.setdefault(one.name, set()).update(names)
                workers.setdefault(one.name, set()).update(one.settles.workers)

        def add(one: Named) -> None:
            name, recorded = one.name, one.recorded
            leader = self._host.groups[kept_in(name, self._host.options.groups)].replica.route()
            if recorded is not None and recorded.kind in ("native", "classic"):
                found[name] = g.GroupSummary(
                    name, recorded.members, recorded.topics, recorded.slices, leader, recorded.kind
                )
                return
            shares = self._shares.find(name)
            kind = "queues" if name in settling else "native"
            if shares is not None or (recorded is not None and recorded.kind == "share"):
                kind = "share"
            members = len(workers.get(name, ())) if shares is None else len(shares.members)
            topics = tuple(sorted(settling.get(name, ())))
            found.setdefault(name, g.GroupSummary(name, members, topics, 1, leader, kind))

        by_record = sorted(results.all(), key=lambda one: one.recorded is None)
        self._host.steps.run(
            for_client(client, by_record, add, lambda: then(tuple([found[name] for name in sorted(found)])))
        )


def _units(results: QueryResults[PartitionCursors]) -> list[g.Unit]:
    """Return the units that have a cursor."""
    return [(one.topic, one.partition, slice_) for one in results.all() for slice_ in one.cursors]


def _settled_info(one: SettledIn) -> g.SettledInfo:
    return g.SettledInfo(one.topic, one.partition, one.done_to, one.left, one.start, one.end, one.workers)
