"""Generated from ``corgi.client.admin.groups``. Do not edit; run ``make docs ARGS=--write``."""

import builtins
from collections.abc import Iterable

from corgi.base.topics.filters import FilterRules, StoredRules
from corgi.client.admin.groups import OLDEST_MAX, GroupDescription, GroupSummary, OldestMessage, ResetTo
from corgi.client.admin.groups import Groups as AsyncGroups
from corgi.client.arguments import Duration
from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread


class Groups:
    """The synchronous form of `Groups`."""

    def __init__(self, thread: LoopThread, groups: AsyncGroups) -> None:
        self._thread = thread
        self._groups = groups

    def list(self, *, timeout: Duration = "10s") -> builtins.list[GroupSummary]:
        """Return all consumer groups, sorted by name.

        Args:
            timeout: How long to wait for the cluster's answer.
        """
        return self._thread.call(lambda: self._groups.list(timeout=timeout), limits.each_request(timeout))

    def describe(self, name: str, *, timeout: Duration = "10s") -> GroupDescription:
        """Return a group's members, committed offsets, lag and delivery sessions.

        Args:
            name: The consumer group.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "unknown-group".
        """
        return self._thread.call(lambda: self._groups.describe(name, timeout=timeout), limits.each_request(timeout))

    def oldest(
        self, group: str | GroupDescription, *, limit: int = OLDEST_MAX, known: Iterable[OldestMessage] = ()
    ) -> builtins.list[OldestMessage]:
        """Return the first uncompleted message of each partition that lags, oldest first.

        Partitions that the user may not read, or that an open transaction blocks, are left out.

        Args:
            group: The group's name, or its description.
            limit: Examine only this many partitions, those with the highest lag. At most 100.
            known: An earlier result. Messages that are in it are not read again.

        Raises:
            CorgiError: "unknown-group".
        """
        return self._thread.call(lambda: self._groups.oldest(group, limit=limit, known=known))

    def reset(
        self, name: str, topic: str, to: ResetTo, *, partitions: Iterable[int] | None = None, timeout: Duration = "10s"
    ) -> dict[int, int]:
        """Reset a group's committed offsets in a topic.

        This works while members are consuming: they lose their partitions and get them back after the reset. A classic
        group must be empty, because Kafka clients would not notice the reset.

        Args:
            name: The consumer group.
            topic: The topic.
            to: "earliest", "latest", an aware datetime, an offset, or {partition: offset}. An offset must be between 0
                and the partition's end.
            partitions: The partitions to reset. Defaults to all, or to the keys of ``to``.
            timeout: How long to wait for the cluster.

        Returns:
            The new offset of each partition.

        Raises:
            CorgiError: "unknown-group", "unknown-topic", "unknown-partition", "offset-out-of-range" or
                "group-not-empty". After "timeout" or "outcome-unknown", the reset may still take effect.
        """
        return self._thread.call(
            lambda: self._groups.reset(name, topic, to, partitions=partitions, timeout=timeout),
            limits.each_request(timeout),
        )

    def idle(self, idle_for: Duration, *, timeout: Duration = "10s") -> dict[str, int]:
        """Return the groups that have had no members and no commits for some time, each with its idle time in ms.

        A group is never idle if it consumes queues, has a filter, or has offsets in a retry topic, a dead-letter topic,
        a mirror's copy or a frozen topic.

        Args:
            idle_for: The minimum idle time, such as "30d".
            timeout: How long to wait for the cluster.
        """
        return self._thread.call(lambda: self._groups.idle(idle_for, timeout=timeout), limits.each_request(timeout))

    def delete(self, name: str, *, if_idle_for: Duration | None = None, timeout: Duration = "10s") -> None:
        """Delete a group that has no members, along with its committed offsets and its filters.

        Args:
            name: The consumer group.
            if_idle_for: Raise "group-not-empty" unless the group has been `idle` for so long.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "unknown-group" or "group-not-empty". After "outcome-unknown", offsets may have been deleted.
        """
        self._thread.call(
            lambda: self._groups.delete(name, if_idle_for=if_idle_for, timeout=timeout), limits.each_request(timeout)
        )

    def create(self, name: str, topic: str) -> None:
        """Create a group of queue workers in a topic, so that you can pause or purge it before its first worker.

        Its backlog is every stored message. Nothing changes if the group exists there.

        Args:
            name: The consumer group.
            topic: A topic with queues.

        Raises:
            CorgiError: "unknown-topic", or "invalid-argument" for a topic without queues.
        """
        self._thread.call(lambda: self._groups.create(name, topic))

    def set_filter(self, name: str, topic: str, filter: FilterRules, *, timeout: Duration = "10s") -> None:
        """Give a group only the messages of a topic whose headers match, and replace any filter that it has there.

        The group need not exist yet. A first filter also applies to the group's backlog, and a changed one to the
        messages that follow. The group never receives what a filter has left out, unless it is reset.

        Args:
            name: The consumer group.
            topic: The topic.
            filter: The values that each header may have, such as ``{"type": ["order.paid", "refund.*"]}``. Every
                header must match. A final ``*`` makes a prefix; ``{"exact": "5*"}`` and ``{"prefix": "5*"}`` take
                their text literally. The limit is 1,024 bytes of JSON.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "invalid-argument", "unknown-topic" or "topic-mirrored".
        """
        self._thread.call(
            lambda: self._groups.set_filter(name, topic, filter, timeout=timeout), limits.each_request(timeout)
        )

    def remove_filter(self, name: str, topic: str, *, timeout: Duration = "10s") -> None:
        """Give a group all further messages of a topic. This succeeds also if it has no filter there.

        Args:
            name: The consumer group.
            topic: The topic.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "unknown-topic" or "topic-mirrored".
        """
        self._thread.call(
            lambda: self._groups.remove_filter(name, topic, timeout=timeout), limits.each_request(timeout)
        )

    def get_filter(self, name: str, topic: str, *, timeout: Duration = "10s") -> StoredRules | None:
        """Return a group's filter in a topic, with a list of values for each header, or None if it has none.

        Args:
            name: The consumer group.
            topic: The topic.
            timeout: How long to wait for the cluster.

        Raises:
            CorgiError: "unknown-topic".
        """
        return self._thread.call(
            lambda: self._groups.get_filter(name, topic, timeout=timeout), limits.each_request(timeout)
        )

    def filters(self, name: str, *, timeout: Duration = "10s") -> dict[str, StoredRules]:
        """Return all filters of a group, by topic.

        Args:
            name: The consumer group.
            timeout: How long to wait for the cluster.
        """
        return self._thread.call(lambda: self._groups.filters(name, timeout=timeout), limits.each_request(timeout))
