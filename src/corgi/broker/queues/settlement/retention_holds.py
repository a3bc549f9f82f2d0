"""How far retention may delete in a partition with queues.

With ``queue_dead_letters``, an unsettled message stays until ``limits`` has made it a dead letter. A message that a
member of a share group has locked stays until the lock ends.
"""

from collections.abc import Callable, Container, Iterable

from corgi.base.ids import GroupId, Offset
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.settlement.expected_groups import awaited_groups, reads_by_offset
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.partitions.reclaim import is_awaited
from corgi.core.state.queues.settled import Settled


class RetentionHolds:
    """``disk_full`` returns the Paxos groups without disk space.

    Attributes:
        overdue: Where retention wants each partition to start that is held for dead letters.
    """

    def __init__(self, host: ServiceHost, led: LedPartitions, disk_full: Callable[[], Container[GroupId]]) -> None:
        self.overdue: dict[PartitionLog, Offset] = {}
        self._host = host
        self._led = led
        self._disk_full = disk_full
        led.when_ended.append(self._ended)

    def hold(self, group: PaxosGroup, log: PartitionLog, start: Offset) -> Offset:
        """Return how far retention may move the log start now. The rest waits for its dead letters and share locks.

        On a full disk nothing is held, because no dead letter can be stored until retention has freed space.
        """
        self.overdue.pop(log, None)
        part = self._led.partitions.get((log.topic, log.partition))
        if part is not None:
            part.deleting_to = Offset(0)
        if start <= log.start or not log.settings.queues or group.id in self._disk_full():
            return start
        sets = group.machine.settled.by_partition.get((log.topic, log.partition), {})
        if log.settings.queue_dead_letters:
            awaited = [name for name, settled in sets.items() if is_awaited(log, name, settled)]
            owed = [name for name in awaited if not reads_by_offset(group.machine, log, name)]
            first = min([sets[name].next_open(log.start) for name in owed], default=start)
            if awaited_groups(group.machine, log):
                first = log.start
            if first < start:
                self.overdue[log], start = start, first
        return self._before_locks(group, log, part, sets.values(), start)

    def _before_locks(
        self, group: PaxosGroup, log: PartitionLog, part: Partition | None, sets: Iterable[Settled], start: Offset
    ) -> Offset:
        """Keep the messages that members of share groups hold, and stop delivering the others before ``start``.

        A new leader needs a locked message to know which queue must wait, because a Kafka client cannot report that.
        """
        now_ms = self._host.elapsed_ms(group.id)
        runs = [run for settled in sets for run in settled.tries.leases(now_ms)]
        locked = [Offset(max(first, log.start)) for first, end, _ in runs if end > log.start]
        if part is not None:
            part.deleting_to = start
            for work in part.works.values():  # these leases may not be in the log yet
                locked += [at for taker in (work.timed, *work.shares.values()) for at in taker.out]
        return min([start, *[offset for offset in locked if offset >= log.start]])

    def _ended(self, part: Partition, _error: int, _text: str) -> None:
        self.overdue.pop(part.log, None)
