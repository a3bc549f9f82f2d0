"""The consumer groups to which queue limits apply even if they have never had a worker.

``queue_age_ms`` and ``queue_messages_max`` apply only to consumer groups that have a settled set, which the first
worker normally creates. End notices and submitted jobs must expire without one. So the leader creates the sets of a
notice topic's ``cleanup_groups``, and that of a ``results_group``. ``limits`` does the rest.

With ``queue_dead_letters_before_start``, it also creates those of the ``protected_groups``, so that retention waits
for their dead letters. These sets are ``unstarted``: the first worker still chooses where the group starts.
"""

from collections.abc import Collection, Iterable
from functools import partial

from corgi.base.jobs.end_notices import SOURCE_LABEL
from corgi.base.jobs.settlements import Cause
from corgi.base.topics.topic_settings import NO_LIMITS, ParsedSettings
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import Partition
from corgi.broker.service.host import ServiceHost, log_in
from corgi.core.state.machine import Machine
from corgi.core.state.metadata.topics import Topic
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.queues.settlement_records import SettledKey, Settlement


class ExpectedGroups:
    """A part of ``Limits``, which calls it with each of its checks."""

    def __init__(self, host: ServiceHost, led: LedPartitions) -> None:
        self._host = host
        self._led = led
        self._targets: dict[str, str] = {}  # the topics of notices, by the topic whose settings designate them
        self._with_results: dict[str, Topic] = {}
        self._protecting: dict[str, Topic] = {}

    def topics_changed(self, names: Collection[str]) -> None:
        for name in names:
            self._targets.pop(name, None)
            self._with_results.pop(name, None)
            self._protecting.pop(name, None)
            topic = self._host.meta.topics.get(name)
            if topic is not None and (topic.settings.ended_topic or SOURCE_LABEL in topic.config):
                self._targets[name] = topic.settings.ended_topic or name
            if topic is not None and topic.settings.results_group and has_limits(topic.settings):
                self._with_results[name] = topic
            if topic is not None and topic.settings.protected_groups:
                self._protecting[name] = topic

    def create_groups(self) -> None:
        """Create the missing settled sets in the Paxos groups that this node leads."""
        for name in self._targets.values():
            if (target := self._host.meta.topics.get(name)) and has_limits(target.settings):
                self._create_absent(target, 0, target.settings.settling_groups)
        for topic in self._with_results.values():
            for partition in range(topic.partitions):
                self._create_absent(topic, partition, (topic.settings.results_group,))
        for topic in self._protecting.values():
            for partition in range(topic.partitions):
                group = self._host.groups[topic.group_of(partition)]
                if group.is_serving and (log := log_in(group, topic.topic, partition)) is not None:
                    self._create_absent(topic, partition, awaited_groups(group.machine, log))

    def _create_absent(self, topic: Topic, partition: int, names: Iterable[str]) -> None:
        group = self._host.groups[topic.group_of(partition)]
        if topic.settings.is_following or not (group.is_serving and group.replica.leading):
            return
        log = log_in(group, topic.topic, partition)
        if log is not None and log.frozen:
            return
        sets = group.machine.settled.by_partition.get((topic.topic, partition), {})
        for name in [name for name in names if name not in sets]:
            self._led.with_partition(topic.topic, partition, partial(self._create, name), _ignore)

    def _create(self, name: str, part: Partition) -> None:
        if not self._led.is_primary_group(part, name):
            cause = Cause.RETENTION if name in part.log.settings.protected_groups else Cause.CONSUMER
            self._led.write_settlement(part, name, Settlement(cause=cause), _ignore)


def awaited_groups(machine: Machine, log: PartitionLog) -> list[str]:
    """Return the protected groups that have no settled set yet. One that reads by offset needs none."""
    if log.frozen or log.settings.is_following:
        return []
    sets = machine.settled.by_partition.get((log.topic, log.partition), {})
    absent = [name for name in log.settings.protected_groups if name not in sets]
    return [name for name in absent if not machine.cursors.in_partition(name, log.topic, log.partition)]


def reads_by_offset(machine: Machine, log: PartitionLog, name: str) -> bool:
    """Return whether a protected group has committed offsets instead of using the set that was created for it."""
    if name not in log.settings.protected_groups:
        return False
    settled = machine.settled.find(SettledKey(name, log.topic, log.partition))
    is_unused = settled is not None and settled.unstarted
    return is_unused and bool(machine.cursors.in_partition(name, log.topic, log.partition))


def has_limits(settings: ParsedSettings) -> bool:
    return settings.queues and settings.queue_limits != NO_LIMITS


def _ignore(_error: int, _text: str) -> None:
    """The next check repeats a write that has failed."""
