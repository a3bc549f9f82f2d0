"""Queue limits: the leader expires messages that are too old, and the oldest messages of queues that are too long.

It settles them for each consumer group, as a worker would, and never takes a message that is in flight. Queues are
counted periodically, so a length limit may be exceeded for a while. A message that is too old is withheld from the
moment that is noticed. With ``queue_dead_letters``, expired messages go to the dead letters, and so do unsettled
messages that retention is about to delete (``retention_holds``).

Invariant: a check takes bounded steps, and checks take a bounded share of the time.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator
from itertools import islice
from typing import override

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset, TopicId
from corgi.base.jobs.settlements import Cause
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.queues.endings import Endings, Order
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import GroupConsumers, Partition
from corgi.broker.queues.sessions import index_of
from corgi.broker.queues.settlement.dead_letters import EXPIRED, portion
from corgi.broker.queues.settlement.expected_groups import ExpectedGroups, has_limits, reads_by_offset
from corgi.broker.queues.settlement.queue_lengths import oldest_surplus, too_long
from corgi.broker.queues.settlement.retention_holds import RetentionHolds
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.service.boundaries import Boundaries
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.scopes import is_refusal
from corgi.broker.service.service import Service
from corgi.core.state.partitions.index import PartitionLog
from corgi.core.state.partitions.reclaim import decided_end, is_awaited
from corgi.core.state.queues.settlement_records import SettledKey

CHECK_S = 1.0
READ_AHEAD_MS = 2_500  # a chunk's directory is requested this long before its first message is too old
COUNTED_PER_S = 1_000_000  # after counting more messages than this, the next count waits longer: 5 % of a core
DROPPED_MAX = 50_000  # surplus messages of one check
LETTERS_MAX = 10_000  # messages of one group that wait to become dead letters
LETTERS_APART_S = 0.02  # between two commands with dead letters
RETENTION = b"expired: it was not handled within retention_ms or retention_bytes"


class _Checks:
    """The checks of one consumer group in one partition.

    Attributes:
        at: When the next count may begin.
        letters: Messages that wait to become dead letters.
        counted: The partition's end and the limit at the last count, if that found no queue too long.
    """

    __slots__ = ("at", "busy", "counted", "letters")

    def __init__(self) -> None:
        self.at = 0.0
        self.busy = False
        self.letters: deque[Offset] = deque()
        self.counted: tuple[Offset, int] | None = None


class Limits(Service):
    """``deletion_ms`` returns the time by which ages are judged."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        led: LedPartitions,
        endings: Endings,
        deletion_ms: Callable[[], int],
        boundaries: Boundaries,
        holds: RetentionHolds,
    ) -> None:
        self._host = host
        self._router = router
        self._led = led
        self._endings = endings
        self._deletion_ms = deletion_ms
        self._boundaries = boundaries
        self._holds = holds
        self._expected_groups = ExpectedGroups(host, led)
        self._limited: dict[str, TopicId] = {}
        self._begun = False
        self._checks: dict[GroupConsumers, _Checks] = {}
        self._young: dict[PartitionLog, tuple[int, int]] = {}  # the last time and offset of the age limit
        self._check_at = 0.0
        led.when_ended.append(self._ended)
        led.when_created.append(self._withhold_old)
        led.when_reset.append(self._forget)
        led.when_settled.append(self._check_new)
        led.when_reopened.append(self._count_again)

    @override
    def topics_changed(self, names: Collection[str]) -> None:
        self._expected_groups.topics_changed(names)
        for name in names:
            topic = self._router.topics.get(name)
            self._limited.pop(name, None)
            if topic and topic.settings.queues and (topic.settings.queue_dead_letters or has_limits(topic.settings)):
                self._limited[name] = topic.topic

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        if not self._begun:  # topics that were restored from a snapshot are not announced
            self._begun = True
            self.topics_changed(self._router.topics.by_name)

    @override
    def next_deadline(self) -> float | None:
        return self._check_at if self._limited or self._checks else None

    @override
    def advance(self, now: float) -> None:
        """Check every consumer group of the topics with limits, whether it has workers or not."""
        if now < self._check_at or not (self._limited or self._checks):
            return
        self._check_at = now + CHECK_S
        self._expected_groups.create_groups()
        limited = frozenset(self._limited.values())
        for work in [work for work in self._checks if work.part.log.topic not in limited]:
            del self._checks[work]
            self._expire_before(work, Offset(0))
        for group in self._host.groups:
            if group.replica.leading and not group.machine.backups.paused:
                for topic, partition in [key for key in group.machine.settled.by_partition if key[0] in limited]:
                    self._led.with_partition(topic, partition, self._check, lambda _error, _text: None)

    def _check_new(self, group: PaxosGroup, keys: Collection[SettledKey]) -> None:
        """Check new and reset consumer groups at once, or their workers would get the messages beyond the limits."""
        for key in keys if self._limited and not group.machine.backups.paused else ():
            part = self._led.partitions.get((key.topic, key.partition))
            if part and has_limits(part.log.settings) and part.works.get(key.group) not in self._checks:
                self._led.with_partition(key.topic, key.partition, self._check, lambda _error, _text: None)

    def _ended(self, part: Partition, _error: int, _text: str) -> None:
        self._young.pop(part.log, None)
        for work in part.works.values():
            self._forget(work)

    def _forget(self, work: GroupConsumers) -> None:
        self._checks.pop(work, None)

    def _count_again(self, work: GroupConsumers) -> None:
        if checks := self._checks.get(work):
            checks.counted = None

    def _check(self, part: Partition) -> None:
        log, machine = part.log, self._host.groups[part.group].machine
        length_max, _ = log.settings.queue_limits
        young = self._first_young(part)
        for name in list(machine.settled.by_partition.get((log.topic, log.partition), ())):
            if self._led.is_primary_group(part, name) or reads_by_offset(machine, log, name):
                continue
            work = self._led.consumers_of(part, name, requested=False)
            checks = self._checks.setdefault(work, _Checks())
            self.wake()
            if work.absent or work.dispatch.blocked:  # nothing may be settled until the holders are known
                work.dispatch.withheld.too_old = max(work.dispatch.withheld.too_old, young)
                continue
            if checks.busy:
                continue
            if not checks.letters:
                overdue = self._holds.overdue.get(log, young) if is_awaited(log, name, work.dispatch.settled) else young
                self._expire_before(work, max(young, overdue))
            decided = _expirable_end(work)
            if checks.letters:
                self._host.driver.spawn(self._bury(work, checks, young))
            elif length_max != UNLIMITED and checks.counted != (decided, length_max) and self._may_count(work, checks):
                checks.busy = True
                self._host.steps.run(part.guarded(self._count(work, checks, length_max)))

    def _may_count(self, work: GroupConsumers, checks: _Checks) -> bool:
        index = index_of(work.part)
        return self._host.clock.now() >= checks.at and not index.awaits(work.dispatch.settled.floor, index.tail.end)

    # -- age ----------------------------------------------------------------------------------------------------------

    def _first_young(self, part: Partition) -> Offset:
        _, age_ms = part.log.settings.queue_limits
        if age_ms == UNLIMITED:
            return Offset(0)
        group, now_ms = self._host.groups[part.group], self._deletion_ms()
        self._boundaries.since(group, part.log, now_ms - max(age_ms - READ_AHEAD_MS, 0), now_ms)  # for later checks
        since_ms, (earlier_ms, known) = now_ms - age_ms, self._young.get(part.log, (0, 0))
        young = self._boundaries.since(group, part.log, since_ms, now_ms, known if earlier_ms <= since_ms else 0)
        self._young[part.log] = since_ms, young
        return young

    def _withhold_old(self, work: GroupConsumers) -> None:
        """Keep a new leader from delivering, before its first check, what its predecessor had withheld."""
        part = work.part
        log, machine = part.log, self._host.groups[part.group].machine
        is_checked = machine.settled.find(SettledKey(work.name, log.topic, log.partition)) is not None
        if is_checked and not machine.backups.paused and (young := self._first_young(part)):
            work.dispatch.withheld.too_old = young
            self._checks[work] = _Checks()
            self._check_soon(0)

    def _expire_before(self, work: GroupConsumers, end: Offset) -> None:
        dispatch = work.dispatch
        first = Offset(max(dispatch.settled.floor, work.part.log.start))
        dispatch.withheld.too_old = end
        end = min(end, _expirable_end(work))
        if dispatch.settled.next_open(first) >= end:
            return
        if work.part.log.settings.queue_dead_letters:
            busy = frozenset(dispatch.in_flight.before(end))
            old = (Offset(at) for at in dispatch.settled.open_in(first, end) if at not in busy)
            self._checks[work].letters.extend(islice(old, LETTERS_MAX))
        else:
            self._host.driver.spawn(self._drop(work, self._checks[work], range(first, end)))

    # -- length -------------------------------------------------------------------------------------------------------

    def _count(self, work: GroupConsumers, checks: _Checks, length_max: int) -> Iterator[None]:
        """Count the messages of each queue, and expire the oldest of the queues that have too many."""
        log, dispatch, index = work.part.log, work.dispatch, index_of(work.part)
        first = Offset(max(dispatch.settled.floor, dispatch.withheld.too_old, log.start))
        end = min(index.tail.end, _expirable_end(work))
        checks.counted = end, length_max
        waiting = dispatch.settled.count_open(first, end)
        keep = log.settings.queue_dead_letters
        budget = LETTERS_MAX if keep else DROPPED_MAX
        names = (yield from too_long(work, first, end, length_max, budget)) if waiting > length_max else []
        chosen: list[Offset] = []
        for name in names:
            if len(chosen) >= budget or self._checks.get(work) is not checks:
                break
            surplus = yield from oldest_surplus(work, name, (first, end), length_max, budget - len(chosen))
            chosen += dispatch.withheld.add(surplus, self._until_ms())
        checks.busy = False
        checks.at = self._host.clock.now() + waiting / COUNTED_PER_S
        if names:  # messages in flight can return to their queue
            checks.counted = None
        if keep and chosen:
            checks.letters.extend(sorted(chosen))
            self._check_soon()
        elif chosen and self._checks.get(work) is checks:
            self._host.driver.spawn(self._drop(work, checks, set(chosen)))

    def _until_ms(self) -> int:
        return self._led.steady_ms() + int(SUBMIT_S * 1000)

    # -- ending -------------------------------------------------------------------------------------------------------

    async def _bury(self, work: GroupConsumers, checks: _Checks, young: Offset) -> None:
        """Move the next messages to the dead letters. ``young`` is the first message within ``queue_age_ms``."""
        letters, dispatch = checks.letters, work.dispatch
        some = [letters.popleft() for _ in range(portion(work.part.log, letters))]
        some = dispatch.withheld.add([offset for offset in some if not dispatch.settled.has(offset)], self._until_ms())
        if not some:
            self._check_soon()
            return
        by_retention = young <= some[0] < self._holds.overdue.get(work.part.log, 0)
        if await self._end(work, checks, set(some), RETENTION if by_retention else EXPIRED):
            self._check_soon()
        else:
            letters.extendleft(reversed(some))
            self._check_soon(CHECK_S / 10)

    async def _drop(self, work: GroupConsumers, checks: _Checks, jobs: range | set[Offset]) -> None:
        """After an error, the messages are delivered or counted again."""
        if await self._end(work, checks, jobs):
            work.dispatch.rechecks.resume_waiting()
            work.wake_consumers()

    async def _end(self, work: GroupConsumers, checks: _Checks, jobs: range | set[Offset], letter: bytes = b"") -> bool:
        """Expire these messages, and return whether that has succeeded."""
        checks.busy = True
        try:
            ended = await self._endings.end(work, jobs, Order(Cause.LIMITS, letter=letter))
        except CorgiError as error:
            if not is_refusal(error):
                raise
            return False
        finally:
            checks.busy = False
        self._host.count("queue_messages_expired", ended.waiting)
        return True

    def _check_soon(self, within_s: float = LETTERS_APART_S) -> None:
        self._check_at = min(self._check_at, self._host.clock.now() + within_s)
        self.wake()


def _expirable_end(work: GroupConsumers) -> Offset:
    """Jobs cannot expire while their transaction is open, or before the consumer group's filter has seen them."""
    return min(decided_end(work.part.log), work.examined_end())
