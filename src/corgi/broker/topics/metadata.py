"""Metadata requests for nodes, leaders and topics, and change notifications once per event loop iteration.

Before a named topic is reported as unknown, the node catches up with Paxos group 0: another node may have just created
it. A node that does not lead that group also catches up before it lists all topics. A known topic may already be
deleted; a client that needs certainty sets ``confirm``. Changes of nodes and replica sets are reported as a change of
`__meta`.
"""

from collections.abc import Collection, Iterator
from functools import partial
from typing import override

from corgi.base import levels
from corgi.base.errors import BY_NUMBER, UNKNOWN_TOPIC
from corgi.base.ids import META, SYSTEM_TOPIC_NAMES, GroupId, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.declarations import handles
from corgi.broker.service.barriers import Barriers
from corgi.broker.service.bounds import REQUEST_PARTITIONS_MAX, check_count
from corgi.broker.service.host import PaxosGroup, ServiceHost, awaits_topics, replicas_of
from corgi.broker.service.service import Service
from corgi.broker.service.steps import in_steps
from corgi.broker.topics import rules
from corgi.broker.topics.administration import Administration
from corgi.core.delivery.limits import CLIENT_BUFFER_HIGH
from corgi.wire.messages import (
    ErrorReply,
    GroupInfo,
    LeaderChanged,
    Metadata,
    MetadataReply,
    NodeInfo,
    TopicInfo,
    TopicsChanged,
)

CONFIRM_S = 5.0
META_GROUP = GroupId(0)
PUSH_WEIGHT = 4  # a push and its socket write count as this many items of a step


class _Pending:
    """A watcher's pending notifications: Paxos groups with a new leader, and changed topics."""

    __slots__ = ("groups", "topics")

    def __init__(self) -> None:
        self.groups: dict[GroupId, None] = {}
        self.topics: dict[str, None] = {}


class MetadataQueries(Service):
    """Answers Metadata requests and notifies watchers."""

    __slots__ = (
        "_administration",
        "_barriers",
        "_host",
        "_leaders",
        "_level",
        "_names",
        "_notifying",
        "_options",
        "_replicas",
        "_waiting",
        "_watchers",
    )

    def __init__(self, host: ServiceHost, administration: Administration, barriers: Barriers) -> None:
        self._host = host
        self._administration = administration
        self._barriers = barriers
        self._watchers: dict[ClientSession, _Pending] = {}
        self._waiting: dict[ClientSession, None] = {}  # watchers whose connections are congested
        self._leaders: dict[GroupId, None] = {}
        self._names: dict[str, None] = {}
        self._notifying = False
        self._options = host.options  # as last reported to watchers
        self._replicas = {group.id: replicas_of(group) for group in host.groups}  # likewise
        self._level = 0  # likewise

    @handles(
        Metadata,
        permission=rules.may_describe,
        reply_filter=rules.visible_topics,
        push_filters={TopicsChanged: rules.visible_changes},
    )
    def received(self, client: ClientSession, correlation: int, message: Metadata) -> None:
        """Answer a Metadata request. Raises CorgiError "invalid-argument" or "overloaded"."""
        if message.topics:
            check_count("topics", len(message.topics), REQUEST_PARTITIONS_MAX)
        if message.watch:
            self._watchers.setdefault(client, _Pending())
        names = message.topics
        if names is None:
            missing = awaits_topics(self._host) or self._can_catch_up()
        else:
            missing = any(self._administration.topic_info(name).error for name in names)
        if not missing and not message.confirm:
            self._answer(client, correlation, names, 0)
            return

        def confirmed(errors: dict[GroupId, int]) -> None:
            error = errors.get(META_GROUP, 0)
            if error and message.confirm:
                client.reply(correlation, ErrorReply(error, BY_NUMBER[error].meaning))
            else:
                self._answer(client, correlation, names, error)

        self._barriers.confirm(client, (META_GROUP,), CONFIRM_S, confirmed)

    def _can_catch_up(self) -> bool:
        """Return whether this node may lack the newest topics, and reaches a majority that has them.

        Clients ask the leader, so this happens mainly after a restart or during a failover.
        """
        host = self._host
        group = host.groups[META_GROUP]
        replicas = replicas_of(group)
        reachable = [node for node in replicas if node == host.options.node or host.linked(node)]
        return not group.replica.leading and 2 * len(reachable) > len(replicas)

    @override
    def client_closed(self, client: ClientSession) -> None:
        self._watchers.pop(client, None)
        self._waiting.pop(client, None)

    @override
    def client_drained(self, client: ClientSession) -> None:
        """Send a congested watcher its pending notifications."""
        if client in self._waiting:
            del self._waiting[client]
            self._notify(client, self._watchers[client])

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        self._leaders[group.id] = None
        if self._replicas.get(group.id) != replicas_of(group):
            self._replicas[group.id] = replicas_of(group)
            self._names[SYSTEM_TOPIC_NAMES[META]] = None

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        self._names.update(dict.fromkeys(names))

    @override
    def discard(self) -> None:
        self._notifying = False

    @override
    def next_deadline(self) -> float | None:
        has_news = (self._leaders or self._names) and not self._notifying
        is_outdated = self._host.options is not self._options or self._host.meta.level != self._level
        return self._host.clock.now() if has_news or is_outdated else None

    @override
    def flush(self) -> None:
        """Notify the watchers of the changes in this event loop iteration."""
        if self._host.options is not self._options:
            self._check_nodes()
        if self._host.meta.level != self._level:  # running clients choose their features by the level
            self._level = self._host.meta.level
            if self._watchers:
                self._names[SYSTEM_TOPIC_NAMES[META]] = None
        if (self._leaders or self._names) and not self._notifying:
            self._notifying = True
            self._host.steps.run(self._notify_all())

    def _notify_all(self) -> Iterator[None]:
        """Notify the watchers in steps, and then again if there have been more changes."""
        while self._leaders or self._names:
            leaders, names, self._leaders, self._names = self._leaders, self._names, {}, {}
            yield from in_steps(list(self._watchers), partial(self._add_changes, leaders, names))
        self._notifying = False

    def _add_changes(self, leaders: dict[GroupId, None], names: dict[str, None], client: ClientSession) -> int:
        if (pending := self._watchers.get(client)) is not None:
            pending.groups.update(leaders)
            pending.topics.update(names)
            self._notify(client, pending)
        return PUSH_WEIGHT

    def _check_nodes(self) -> None:
        """Report changed nodes as a change of all topics, because a client refreshes only the topics that it uses."""
        before, now = self._options, self._host.options
        self._options = now
        if (before.addresses, before.all_groups) != (now.addresses, now.all_groups):
            self.topics_changed((*SYSTEM_TOPIC_NAMES.values(), *self._host.meta.topics.by_name))

    def group_info(self, group: PaxosGroup) -> GroupInfo:
        replica = group.replica
        return GroupInfo(replica.leader, replica.ballot, replicas_of(group))

    def _notify(self, client: ClientSession, pending: _Pending) -> None:
        if client.buffered() >= CLIENT_BUFFER_HIGH:
            self._waiting[client] = None
            return
        if pending.groups:
            replicas = [(number, self._host.groups[number].replica) for number in pending.groups]
            client.push(LeaderChanged(tuple([(number, r.leader, r.ballot) for number, r in replicas])), ())
            pending.groups.clear()
        if pending.topics:
            client.push(TopicsChanged(tuple(pending.topics)), ())
            pending.topics.clear()

    def _answer(self, client: ClientSession, correlation: int, names: tuple[str, ...] | None, error: int) -> None:
        node = self._host
        administration = self._administration
        if names is None:
            topics = administration.topic_infos()
        else:
            topics = [self._topic(name, error) for name in names]
        client.reply(
            correlation,
            MetadataReply(
                node.options.cluster.hex(),
                node.options.node,
                self._nodes(),
                tuple([self.group_info(group) for group in node.groups]),
                tuple(topics),
                len(node.groups) - node.options.groups,
                node.meta.nodes.view.version,
                node.options.cluster_incarnation,
                node.wall_ms(),
                node.meta.level if node.meta.level >= levels.SERVED else 0,
            ),
        )

    def _topic(self, name: str, error: int) -> TopicInfo:
        """Describe a topic. ``error`` replaces "unknown-topic" if the topic's absence could not be confirmed."""
        info = self._administration.topic_info(name)
        if info.error == UNKNOWN_TOPIC and error:
            return TopicInfo(name, TopicId(0), (), {}, error, open=False)
        return info

    def _nodes(self) -> tuple[NodeInfo, ...]:
        options = self._host.options
        alive = {peer for peer, connected, _, _ in self._host.peer_status() if connected}
        alive.add(options.node)
        nodes = []
        for member in options.members:
            host, port = options.addresses.get(member, ("", 0))
            nodes.append(NodeInfo(member, host, port, member in alive, options.labels.get(member, "")))
        return tuple(nodes)
