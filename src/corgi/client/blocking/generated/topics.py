"""Generated from ``corgi.client.topics.api``. Do not edit; run ``make docs ARGS=--write``."""

import builtins
from collections.abc import Iterable, Mapping, Sequence
from typing import Unpack

from corgi.base.topics.topic_kinds import TopicKind
from corgi.client.arguments import Duration, Time
from corgi.client.blocking import limits
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.messages import NodeDescription, TopicDescription
from corgi.client.topics.api import Fetched, _Messages
from corgi.client.topics.api import Topics as AsyncTopics
from corgi.client.topics.generated_settings import TopicSettings
from corgi.client.topics.stored_sizes import StoredSize


class Topics:
    """The synchronous form of `Topics`."""

    def __init__(self, thread: LoopThread, topics: AsyncTopics) -> None:
        self._thread = thread
        self._topics = topics

    def create(
        self,
        name: str,
        *,
        kind: TopicKind = "stream",
        partitions: int = 1,
        colocate_with: str = "",
        exist_ok: bool = False,
        results: Duration | None = None,
        timeout: Duration = "10s",
        **config: Unpack[TopicSettings],
    ) -> TopicDescription:
        """Create a topic. It accepts writes as soon as this returns.

        Args:
            name: The topic's name.
            kind: The topic's purpose, which selects its settings: `"events"`, `"jobs"`, `"tasks"`, `"inboxes"`,
                `"table"` or `"stream"`. A setting that you also pass takes precedence.
            partitions: The number of partitions.
            colocate_with: A topic with the same partition count. Partitions with the same number then share a Paxos
                group.
            exist_ok: If the topic exists, return it as it is. It is still refused if it differs in a setting that
                cannot be changed.
            results: With queues, keep the results of submitted jobs for this long. This also creates the topics
                `NAME.results` and `NAME.batches`. The setting `results_group` names the consumer group that gives the
                results: by default the only one in `cleanup_groups`, or else "workers".
            timeout: How long to wait for the cluster.
            **config: The topic's settings; see ``TopicSettings``.

        Returns:
            The topic.

        Raises:
            CorgiError: "topic-exists", "invalid-topic-name" or "invalid-argument".
        """
        return self._thread.call(
            lambda: self._topics.create(
                name,
                kind=kind,
                partitions=partitions,
                colocate_with=colocate_with,
                exist_ok=exist_ok,
                results=results,
                timeout=timeout,
                **config,
            ),
            limits.each_request(timeout),
        )

    def list(self, *, system: bool = False) -> builtins.list[TopicDescription]:
        """Return all topics, sorted by name, without offsets.

        Args:
            system: Include Corgi's internal topics.
        """
        return self._thread.call(lambda: self._topics.list(system=system))

    def describe(self, name: str) -> TopicDescription:
        """Return a topic with the start and end offsets of its partitions.

        Args:
            name: The topic's name.

        Raises:
            CorgiError: "unknown-topic".
        """
        return self._thread.call(lambda: self._topics.describe(name))

    def offsets(self, name: str, at: Time | str = "latest") -> dict[int, int]:
        """Look up an offset in each partition of a topic.

        Args:
            name: The topic.
            at: "earliest", "latest", or a time. A time selects the first message that is not older, or else the end
                offset.

        Returns:
            The offset of each partition.

        Raises:
            CorgiError: "unknown-topic".
        """
        return self._thread.call(lambda: self._topics.offsets(name, at))

    def sizes(self, *topics: str | TopicDescription, timeout: Duration = "3s") -> dict[str, StoredSize]:
        """Measure how much topics store on disk and in the object store.

        The sum of both is the size that Kafka's DescribeLogDirs reports. A queue's results and dead letters are topics
        of their own, and delayed messages count once they are due.

        Args:
            *topics: Names, or topics from `list` or `describe`. By default, all that `list` returns.
            timeout: How long to wait for each answer.

        Returns:
            The sizes by topic name. A size is None if a partition has no majority.

        Raises:
            CorgiError: "unknown-topic".
        """
        return self._thread.call(lambda: self._topics.sizes(*topics, timeout=timeout), limits.each_request(timeout))

    def offset_totals(self, topics: Sequence[TopicDescription]) -> dict[int, tuple[int, int]]:
        """Look up the offsets of many topics, with few requests.

        Args:
            topics: Topics from `list` or `describe`.

        Returns:
            By topic id, the sums of the start offsets and of the end offsets of its partitions. A topic is left out if
            one of its partitions reports an error, for example because it was just deleted.
        """
        return self._thread.call(lambda: self._topics.offset_totals(topics))

    def fetch(self, topic: str | TopicDescription, partition: int, offset: int, *, bytes_max: int = 1) -> Fetched:
        """Read committed messages of one partition with a single request. It does not wait, and affects no consumer.

        Args:
            topic: The topic's name, or its description. A description saves a lookup, and does not match a topic that
                was deleted and created again.
            partition: The partition.
            offset: The first offset to read.
            bytes_max: The size limit. The batch that contains `offset` is always read.

        Raises:
            CorgiError: "unknown-topic", "unknown-partition" or "offset-out-of-range".
        """
        return self._thread.call(lambda: self._topics.fetch(topic, partition, offset, bytes_max=bytes_max))

    def read(self, topic: str | TopicDescription, places: Iterable[tuple[int, int]]) -> _Messages:
        """Read particular messages, each batch once.

        Args:
            topic: As for `fetch`.
            places: The partition and offset of each message.

        Returns:
            The messages in the order of `places`, without those that are deleted or not committed.

        Raises:
            CorgiError: "unknown-topic" or "unknown-partition".
        """
        return self._thread.call(lambda: self._topics.read(topic, places))

    def alter(
        self, name: str, *, partitions: int = 0, timeout: Duration = "10s", **config: Unpack[TopicSettings]
    ) -> TopicDescription:
        """Add partitions to a topic or change its settings.

        Args:
            name: The topic.
            partitions: The new partition count, which cannot shrink. 0 keeps the current count. A compacted or
                colocated topic cannot grow once it has messages.
            timeout: How long to wait for the cluster.
            **config: The settings to change, as in ``create``. None restores a default.

        Returns:
            The altered topic.

        Raises:
            CorgiError: "unknown-topic" or "invalid-argument".
        """
        return self._thread.call(
            lambda: self._topics.alter(name, partitions=partitions, timeout=timeout, **config),
            limits.each_request(timeout),
        )

    def delete(self, name: str, *, timeout: Duration = "10s") -> None:
        """Delete a topic and all its messages. The results and batches of its jobs are deleted with it.

        Args:
            name: The topic's name.
            timeout: How long to wait for the deletion.

        Raises:
            CorgiError: "unknown-topic".
        """
        self._thread.call(lambda: self._topics.delete(name, timeout=timeout), limits.each_request(timeout))

    def free_dedup_id(
        self, name: str, dedup_id: str, *, key: str | bytes | None = None, partition: int | None = None
    ) -> bool:
        """End the window of a deduplication ID, so that the next publish with it is stored.

        Call it before you replace a cancelled or purged job. The earlier message is not changed.

        Args:
            name: The topic.
            dedup_id: The ID.
            key: The key with which it was published, if any. An ID applies to one key.
            partition: The partition with which it was published, if any.

        Returns:
            Whether the ID was in use.

        Raises:
            CorgiError: "unknown-topic", or "invalid-argument" without a key if the topic's messages need one.
        """
        return self._thread.call(lambda: self._topics.free_dedup_id(name, dedup_id, key=key, partition=partition))

    def trim(self, name: str, before: Mapping[int, int] | str, *, timeout: Duration = "10s") -> dict[int, int]:
        """Permanently delete the records before an offset.

        Args:
            name: The topic.
            before: {partition: offset}, or "latest" for all current records. An offset below the log start has no
                effect.
            timeout: How long to wait for the cluster.

        Returns:
            The new start offset of each partition.

        Raises:
            CorgiError: "unknown-topic", "unknown-partition", or "offset-out-of-range" for an offset past the end.
        """
        return self._thread.call(lambda: self._topics.trim(name, before, timeout=timeout), limits.each_request(timeout))

    def nodes(self) -> Sequence[NodeDescription]:
        """Return the nodes of the cluster, sorted by id."""
        return self._thread.call(self._topics.nodes)
