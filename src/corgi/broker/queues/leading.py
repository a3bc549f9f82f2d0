"""The partitions whose messages this node hands out, as the leader of their Paxos groups.

Whoever takes messages comes here first: a partition is used when all that was settled before this node led is known.

Invariant: of a partition that somebody else leads by now, nothing is left here when the node has heard of it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from corgi.base import levels
from corgi.base.command import CommandKind, encode_data
from corgi.base.errors import BY_NUMBER, NOT_LEADER, CorgiError
from corgi.base.ids import CHECKPOINTS, FIRST_USER_TOPIC, Offset, TopicId
from corgi.broker.queues.partition import GroupWork, Partition
from corgi.broker.queues.workers import Opened
from corgi.broker.service.delivering import Delivering
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.state.outcomes import Outcome
from corgi.state.settings import compacted
from corgi.state.settled import Settled, SettledKey, Settlement, encode_settlement

BEGIN_S = 5.0  # for a new leader to know all that was settled
NOTE_S = 5.0  # … and for what it notes itself
LOOK_S = 0.1

Answer = Callable[[int, str], None]  # error number, what was wrong
Ended = Callable[[Partition, int, str], None]  # error number, why


class Leading(Service):
    """See the module. ``when_ended`` hear that a partition is led elsewhere, or gone."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, delivering: Delivering) -> None:
        self.partitions: dict[tuple[TopicId, int], Partition] = {}
        self.when_ended: list[Ended] = []
        self.schedule = delivering.schedule
        self._host = host
        self._router = router
        self._values = delivering.values
        self._opened = Opened()
        self._look_at = 0.0

    # -- partitions ---------------------------------------------------------------------------------------------------

    def at(self, topic: TopicId, partition: int, go: Callable[[Partition], None], answer: Answer) -> None:
        """Call ``go`` with the partition when this node, which leads it, knows all that was settled."""

        def gone(error: CorgiError | None) -> None:
            try:
                if error is not None:
                    raise error
                go(self.partitions[topic, partition])
            except CorgiError as refused:
                answer(refused.kind.number, refused.message)
            except KeyError:
                answer(NOT_LEADER, "the partition is led elsewhere")

        try:
            part = self._partition(topic, partition)
        except CorgiError as error:
            answer(error.kind.number, error.message)
            return
        if part.current:
            gone(None)
        else:
            part.waiting.append(gone)

    def _partition(self, topic: TopicId, partition: int) -> Partition:
        number, log = self._router.to_read(topic, partition)
        if topic < FIRST_USER_TOPIC or compacted(log.config):
            raise CorgiError("invalid-argument", "messages of this topic are not settled one by one")
        group = self._host.groups[number]
        if group.machine.level < levels.QUEUES:
            raise CorgiError("unsettled", "the cluster is rising to the feature level that queues need")
        if self._host.stopping or not group.replica.leading:
            leader = group.replica.route()
            if not leader:
                self._host.submit(number, CommandKind.BARRIER, b"", lambda _: None, timeout_s=1.0)
            raise CorgiError("not-leader", f"the partition is led by node {leader}")
        part = self.partitions.get((topic, partition))
        if part is None:
            floors = [one.floor for one in group.machine.settled.by_partition.get((topic, partition), {}).values()]
            start = Offset(max(min(floors, default=log.end), log.start))  # a group that begins has the others read
            part = Partition(number, log, group.replica.ballot, start, self._values, self.schedule.wake, self._opened)
            self.partitions[topic, partition] = part
            passed = partial(self._passed, part)
            self._host.submit(number, CommandKind.BARRIER, b"", passed, timeout_s=BEGIN_S)
        return part

    def _passed(self, part: Partition, outcome: Outcome) -> None:
        if self.partitions.get((part.log.topic, part.log.partition)) is not part:
            return  # somebody else leads by now, and who waited was told
        waiting, part.waiting = part.waiting, []
        if outcome.error:
            self._end(part, outcome.error, outcome.detail)
            for gone in waiting:
                gone(CorgiError(BY_NUMBER[outcome.error].code, outcome.detail))
            return
        part.current = True
        self.schedule.wake(part)
        for gone in waiting:
            gone(None)

    def _end(self, part: Partition, error: int, text: str) -> None:
        self.partitions.pop((part.log.topic, part.log.partition), None)
        for ended in self.when_ended:
            ended(part, error, text)
        waiting, part.waiting = part.waiting, []
        for gone in waiting:
            gone(CorgiError(BY_NUMBER[error].code, text))

    # -- consumer groups ----------------------------------------------------------------------------------------------

    def group_work(self, part: Partition, name: str) -> GroupWork:
        """What this consumer group does in the partition."""
        found = part.works.get(name)
        if found is None:
            settled = self.settled(part, name)
            if settled.floor < part.column.start and part.log.start < part.column.start:
                part.column.restart(Offset(max(settled.floor, part.log.start)))
            found = part.works[name] = GroupWork(part, name, settled)
            known_ms = max(self._host.wall_ms(), self._host.groups[part.group].machine.log_time_ms)
            found.dispatch.pauses = {
                Offset(offset): self.steady_ms() + tried.not_before_ms - known_ms
                for offset, tried in settled.tries.items()
                if tried.not_before_ms > known_ms
            }
            now = self._host.clock.now()
            found.absent = {worker: now + silent_ms / 1000 for worker, silent_ms in settled.workers.items()}
            self.schedule.wake(part)
        return found

    def settled(self, part: Partition, name: str) -> Settled:
        """What this consumer group has done, as it was applied last."""
        key = SettledKey(name, part.log.topic, part.log.partition)
        return self._host.groups[part.group].machine.settled.find(key) or Settled(part.log.start)

    def steady_ms(self) -> int:
        """By the clock that never steps: a pause is as long as it was meant to be."""
        return int(self._host.clock.now() * 1000)

    def open_again(self, work: GroupWork, offset: Offset) -> None:
        """From there on are messages that were done and are not any more."""
        column, start = work.part.column, work.part.log.start
        if offset < column.start and start < column.start:
            column.restart(Offset(max(offset, start)))
        work.dispatch.reopened(offset)
        self.schedule.wake(work.part)

    def note(self, part: Partition, group: str, told: Settlement, then: Answer | None = None) -> None:
        """Write down what the leader itself has to say."""

        def applied(outcome: Outcome) -> None:
            work = part.works.get(group)
            if work is not None:
                work.dispatch.settled = self.settled(part, group)
            if then is not None:
                then(outcome.error, outcome.detail)

        batch = encode_settlement(SettledKey(group, part.log.topic, part.log.partition), told, self._host.wall_ms())
        body = encode_data([(CHECKPOINTS, int(part.group), batch)])
        self._host.submit(part.group, CommandKind.DATA, body, applied, timeout_s=NOTE_S)

    # -- facts and time -----------------------------------------------------------------------------------------------

    def applied(self, group: PaxosGroup) -> None:
        changed = group.machine.settled.changed
        for key in changed:
            part = self.partitions.get((key.topic, key.partition))
            work = None if part is None else part.works.get(key.group)
            if part is not None and work is not None:
                before, work.dispatch.settled = work.dispatch.settled, self.settled(part, key.group)
                if work.dispatch.settled.floor < before.floor:
                    self.open_again(work, work.dispatch.settled.floor)
        changed.clear()
        if self.partitions:
            for part in [part for part in self.partitions.values() if part.group == group.id]:
                if not part.log.open:
                    self._end(part, *part.log.why_ended)
                elif part.current and not part.whole:
                    self.schedule.wake(part)

    def leader_changed(self, group: PaxosGroup) -> None:
        for part in [part for part in self.partitions.values() if part.group == group.id]:
            if not group.replica.leading or part.ballot != group.replica.ballot:
                self._end(part, NOT_LEADER, "another node leads the partition")

    def stopping(self) -> None:
        for part in list(self.partitions.values()):
            self._end(part, NOT_LEADER, "the node is stopping")

    def advance(self, now: float) -> None:
        """Workers that did not come back to a new leader, and queues whose time has come."""
        if now < self._look_at or not self.partitions:
            return
        self._look_at = now + LOOK_S
        for part in list(self.partitions.values()):
            for work in part.works.values():
                gone = [name for name, until in work.absent.items() if now >= until]
                for name in gone:
                    del work.absent[name]
                if gone:
                    self.note(part, work.name, Settlement(left=tuple(gone)))
                work.dispatch.advance(self.steady_ms())
                work.stir()

    def next_deadline(self) -> float | None:
        return self._look_at if self.partitions else None
