"""Waiting until a committed change of a topic has reached its partitions in all Paxos groups."""

from collections.abc import Mapping
from typing import NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.broker.service.answers import QueryKind
from corgi.broker.service.futures import Future
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.queries import Queries
from corgi.broker.service.sleeps import Sleeps
from corgi.broker.service.waits import Deadline
from corgi.core.state.metadata.topics import Topic

QUERY_S = 1.0  # the timeout of a query to Paxos groups hosted elsewhere
QUERY_AGAIN_S = 0.02
CHECK_AGAIN_S = 1.0  # if all groups are here and cannot move, so that only their events matter


class Opened(NamedTuple):
    """An open partition, and the version of its settings."""

    partition: int
    version: int


def _opened(group: PaxosGroup, topic: TopicId) -> list[Opened]:
    machine = group.machine
    return [
        Opened(number, machine.partitions[topic, number].version) for number in machine.open_partitions.get(topic, ())
    ]


OPENED = QueryKind(12, TopicId, Opened, _opened)


class _Change:
    """A change that has not reached all partitions yet.

    Attributes:
        version: The change that the partitions must reflect, or None if they must be closed.
        left: The remaining partitions of each Paxos group.
        news: Completed when the change should be checked again.
    """

    __slots__ = ("left", "news", "topic", "version")

    def __init__(self, topic: Topic, version: int | None) -> None:
        self.topic = topic
        self.version = version
        self.news: Future[None] = Future()
        groups = topic.partition_groups()
        self.left: dict[int, list[int]] = {group: [] for group in sorted(set(groups))}
        for partition, group in enumerate(groups):
            self.left[group].append(partition)

    def check_local(self, group: PaxosGroup) -> None:
        """Remove the finished partitions of a Paxos group, if it is hosted here."""
        if not group.is_serving or group.id not in self.left:
            return
        versions = {}
        for partition in self.left[group.id]:
            if (log := group.machine.partitions.get((self.topic.topic, partition))) is not None:
                versions[partition] = log.version
        self.check_versions(group.id, versions)

    def check_versions(self, group: GroupId, versions: Mapping[int, int]) -> None:
        """As ``check_local``, given the versions of the Paxos group's open partitions."""
        left = self.left.get(group, [])
        while left and self._is_reflected_by(versions.get(left[-1])):
            left.pop()
        if not left:
            self.left.pop(group, None)

    def _is_reflected_by(self, version: int | None) -> bool:
        if self.version is None:
            return version is None
        return version is not None and version > self.version


class Propagation:
    """The changes that requests of this node wait for."""

    def __init__(self, host: ServiceHost, queries: Queries, sleeps: Sleeps) -> None:
        self._host = host
        self._queries = queries
        self._sleeps = sleeps
        self._changes: dict[TopicId, list[_Change]] = {}

    async def wait(self, topic: Topic, version: int | None, deadline: Deadline) -> None:
        """Wait until all partitions are newer than ``version``, or closed if it is None.

        Raises:
            CorgiError: "timeout", or "unknown-topic" if the topic is deleted meanwhile.
        """
        change = _Change(topic, version)
        changes = self._changes.setdefault(topic.topic, [])
        changes.append(change)
        try:
            while not await self._has_arrived(change, deadline):
                if deadline.passed:
                    text = "the change was committed, but had not reached all partitions at the timeout"
                    raise CorgiError("timeout", text)
                groups_may_move = bool(self._host.meta.nodes.view.nodes or self._hosted_elsewhere(change))
                pause_s = QUERY_AGAIN_S if groups_may_move else CHECK_AGAIN_S
                change.news = Future()
                await self._sleeps.at_most(change.news, min(pause_s, deadline.remaining_s))
        finally:
            changes.remove(change)
            if not changes:
                del self._changes[topic.topic]

    def topic_changed(self, topic: TopicId) -> None:
        if topic not in self._host.meta.topics.by_id:
            for change in list(self._changes.get(topic, ())):
                change.news.finish()

    def partitions_changed(self, topic: TopicId, group: PaxosGroup) -> None:
        for change in list(self._changes.get(topic, ())):
            change.check_local(group)
            if not change.left:
                change.news.finish()

    async def _has_arrived(self, change: _Change, deadline: Deadline) -> bool:
        """Check the local Paxos groups, and query the others."""
        topic = change.topic
        if change.version is not None and topic.topic not in self._host.meta.topics.by_id:
            raise CorgiError("unknown-topic", f"{topic.name!r} was deleted concurrently")
        for number in list(change.left):
            change.check_local(self._host.groups[number])
        asked = dict.fromkeys(self._hosted_elsewhere(change), topic.topic)
        if asked and not deadline.passed:
            results = await self._queries.query(None, OPENED, asked, min(deadline.remaining_s, QUERY_S), current=False)
            for group, rows in results.rows.items():
                change.check_versions(group, {row.partition: row.version for row in rows})
        return not change.left

    def _hosted_elsewhere(self, change: _Change) -> list[GroupId]:
        return [GroupId(number) for number in change.left if not self._host.groups[number].is_serving]
