"""Reporting messages that retention deleted before a consumer group had settled them.

The leader counts them, logs a warning, and settles them in retention's name. That makes traces show them as expired,
removes them from the retry table, and resumes the queues that were waiting for them. It also ends the
leases that polls hold on them, which could otherwise block their keys for hours.

The callers of submitted jobs are told that they have expired, so workers must return those that have not started.
"""

from functools import partial
from itertools import islice
from typing import override

from corgi.base.support.offset_ranges import Ranges
from corgi.broker.queues.endings import Endings
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers
from corgi.broker.queues.settlement.leasing import Leasing
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.standby import is_primary_group_in
from corgi.core.state.outcomes import Outcome
from corgi.core.state.partitions.reclaim import is_awaited
from corgi.core.state.queues.retry_table import is_member
from corgi.core.state.queues.settled import RANGES_MAX
from corgi.core.state.queues.settled_sets import Overtaken
from corgi.core.state.queues.settlement_records import SettledKey

WARNING_INTERVAL_S = 60.0  # for one consumer group and topic


class OvertakenGroups(Service):
    def __init__(self, host: ServiceHost, router: PartitionRouter, led: LedPartitions, endings: Endings) -> None:
        self._host = host
        self._router = router
        self._led = led
        self._endings = endings
        self._warned_at: dict[tuple[str, int], float] = {}

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        """Report the deletions that no settlement has recorded: the previous leader may have died before it did."""
        machine = group.machine
        machine.settled.changed.overtaken.clear()
        if group.replica.leading:
            for key, settled in list(machine.settled.items()):
                log = machine.partitions.get((key.topic, key.partition))
                if log is not None and settled.next_open(settled.floor) < log.start:
                    self._report(group, Overtaken(key, settled, settled.floor, log.start))

    @override
    def applied(self, group: PaxosGroup) -> None:
        overtaken = group.machine.settled.changed.overtaken
        while overtaken:
            one = overtaken.popleft()
            if group.replica.leading and group.machine.settled.find(one.key) is not None:
                self._report(group, one)

    def _report(self, group: PaxosGroup, overtaken: Overtaken) -> None:
        key, settled, first, end = overtaken
        topic = self._router.topics.by_id.get(key.topic)
        log = group.machine.partitions.get((key.topic, key.partition))
        if topic is None or log is None:
            return
        if is_primary_group_in(group, log, key.group):
            return  # the primary accounts for its unsettled messages
        count = settled.count_open(first, end)
        if is_awaited(log, key.group, settled):
            self._host.count("queue_messages_lost_to_retention", count)
            self._warn(group, key, f"{count} messages of {topic.name}/{key.partition} before offset {end}")
        ranges: Ranges = ((settled.next_open(first), end),)
        if key.group == log.settings.results_group:
            ranges = tuple(islice(settled.open_ranges(first, end), RANGES_MAX))  # the jobs in between did not expire
        had_retries = next(iter(settled.tries), end) < end
        self._endings.end_deleted(group.id, key, ranges, partial(self._settled, key, had_retries))

    def _settled(self, key: SettledKey, had_retries: bool, _outcome: Outcome) -> None:
        work = self._led.find_consumers(key)
        if work is not None and had_retries:
            _end_polled_leases(work)
        if work is not None and (had_retries or work.dispatch.withheld.pauses):
            work.dispatch.rechecks.resume_waiting()
            work.schedule()

    def _warn(self, group: PaxosGroup, key: SettledKey, what: str) -> None:
        now = self._host.clock.now()
        self._warned_at = {one: at for one, at in self._warned_at.items() if now - at < WARNING_INTERVAL_S}
        if (key.group, key.topic) not in self._warned_at:
            self._warned_at[key.group, key.topic] = now
            text = f"retention deleted {what} that consumer group {key.group!r} had not handled"
            self._host.note("unhandled-messages-deleted", group.id, text)


def _end_polled_leases(consumers: GroupConsumers) -> None:
    """End the leases on deleted messages, as a new leader would. Share locks and workers' extended leases last."""
    start = consumers.part.log.start
    deleted = [
        offset
        for offset, lease in consumers.timed.leases.items()
        if offset < start and lease.client is None and not is_member(lease.holder)
    ]
    Leasing.drop(consumers, sorted(deleted))
    consumers.wake_consumers()
