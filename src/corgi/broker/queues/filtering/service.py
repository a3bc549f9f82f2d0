"""The examiners of the partitions that this node leads, and that have filters. They run with or without workers."""

from collections.abc import Collection
from functools import partial
from typing import override

from corgi.base.ids import TopicId
from corgi.base.topics.filters import filters_in
from corgi.broker.queues.filtering.examiner import Examiner
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.sleeps import Sleeps

CHECK_S = 1.0  # between retries of failed reads and writes, and of partitions that could not be used


class Filtering(Service):
    """Starts an examiner when a partition gets a filter or this node its leadership, and ends it with either."""

    def __init__(self, host: ServiceHost, led: LedPartitions, sleeps: Sleeps) -> None:
        self._host = host
        self._led = led
        self._topics: dict[str, TopicId] = {}  # those with filters
        self._examiners: dict[Partition, Examiner] = {}
        self._begun = False
        self._sleeps = sleeps
        self._is_checking = False
        led.when_created.append(self._created)
        led.when_ended.append(self._ended)
        led.when_refiltered.append(self._refiltered)

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        for name in names:
            topic = self._host.meta.topics.get(name)
            if topic is not None and filters_in(topic.config):
                self._topics[name] = topic.topic
            else:
                self._topics.pop(name, None)
        if self._topics and not self._is_checking:
            self._is_checking = True
            self._host.driver.spawn(self._check_periodically())

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        if not self._begun:  # topics that were restored from a snapshot are not announced
            self._begun = True
            self.topics_changed(self._host.meta.topics.by_name)
        if self._topics:
            self._host.later(partial(self._check, group))

    def _created(self, work: GroupConsumers) -> None:
        """Start the examiner of a rebuilt dispatcher, so that its consumers do not wait for the next check."""
        part = work.part
        if work.name in part.log.filters and part not in self._examiners:
            self._host.later(partial(self._examine, self._host.groups[part.group], part.log.topic, part.log.partition))

    def _refiltered(self, group: PaxosGroup) -> None:
        refiltered = group.machine.settled.changed.refiltered
        while refiltered:
            (topic, partition), groups = refiltered.popitem()
            if (part := self._led.partitions.get((topic, partition))) is not None:
                part.scope.run(self._rescan, part, groups)
            self._examine(group, topic, partition)

    async def _check_periodically(self) -> None:
        """Run only while a topic has filters, so that other clusters have no timer for them."""
        try:
            while self._topics and not self._host.stopping:
                for group in self._host.groups:
                    self._check(group)
                await self._sleeps.sleep(CHECK_S)
        finally:
            self._is_checking = False

    def _check(self, group: PaxosGroup) -> None:
        if group.replica.leading:
            for topic in sorted(group.machine.open_partitions.keys() & self._topics.values()):
                for partition in group.machine.open_partitions[topic]:
                    self._examine(group, topic, partition)

    def _examine(self, group: PaxosGroup, topic: TopicId, partition: int) -> None:
        """Have a partition examined if the nodes dispatch its messages: it has queues, or a share group."""
        machine = group.machine
        log = machine.partitions.get((topic, partition))
        if log is None or not (log.filters and group.replica.leading):
            return
        if log.settings.queues or log.filters.keys() & machine.settled.by_partition.get((topic, partition), {}).keys():
            self._led.with_partition(topic, partition, self._start, lambda _error, _text: None)

    def _start(self, part: Partition) -> None:
        if part not in self._examiners and part.log.filters:
            self._examiners[part] = Examiner(self._led, part)
            part.examine = self._examiners[part].wake
        if part in self._examiners:
            self._examiners[part].retry()

    def _rescan(self, part: Partition, groups: Collection[str]) -> None:
        """Forget the messages that were found for groups which now have a filter, or no longer have one."""
        for work in filter(None, map(part.works.get, groups)):
            work.dispatch.rechecks.purged()
            work.wake_consumers()
        if not part.log.filters:
            self._ended(part, 0, "")

    def _ended(self, part: Partition, _error: int, _text: str) -> None:
        if (examiner := self._examiners.pop(part, None)) is not None:
            part.examine = None
            examiner.close()
