"""Limits of queues: whoever leads a partition settles what is too old, and the oldest of what is too much.

It does so for each consumer group, in a settlement like those of workers, and never takes what a worker has in hand.
Queues are counted now and then, so a limit may be exceeded for a while; what is too old is given to nobody from the
moment in which it is noticed. Topics may have such messages go to the dead letters instead of nowhere.

Invariant: a look counts a bounded number of queues, and looks take a bounded share of the time.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from itertools import islice

from corgi.base.errors import BY_CODE, BY_NUMBER
from corgi.base.ids import Offset, TopicId
from corgi.broker.queues.dead_letters import DeadLetters, portion
from corgi.broker.queues.keys import NONE
from corgi.broker.queues.leading import NOTE_S, Leading
from corgi.broker.queues.partition import GroupWork, Partition
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.state.settings import UNLIMITED, keeps_expired, queue_limits
from corgi.state.settled import Settlement, ranges_of

LOOK_S = 1.0
COUNTED_PER_S = 100_000  # messages: after a look at more of them the next one waits longer; 5 % of a processor
STEP = 5_000  # messages looked at in one step: 1 ms
QUEUES_MAX = 100_000  # counted in one look: of more, each look counts a part
TOGETHER_MAX = 5_000  # messages that one command settles
COMMANDS_MAX = 10  # of one look
HELD_MAX = 5_000  # messages in hand that one command leaves out
LETTERS_MAX = 10_000  # messages that wait for their way to the dead letters of one group
LETTERS_APART_S = 0.1  # between two commands of them: a tenth of a processor
LIMITS = "limits of the queue"  # by whom they are done, as traces tell it
_MOVED = BY_CODE["checkpoint-moved"].number


class _Looks:
    """At one consumer group in a partition. ``at``: when the next one may begin."""

    __slots__ = ("at", "busy", "counted", "letters", "part")

    def __init__(self) -> None:
        self.at = 0.0
        self.busy = False
        self.letters: deque[Offset] = deque()  # messages on their way to the dead letters
        self.part = 0  # of the queues, to be counted next
        self.counted: tuple[Offset, int] | None = None  # the partition's end and the limit, when nothing was too much


class Limits(Service):
    """See the module."""

    def __init__(
        self,
        host: ServiceHost,
        router: PartitionRouter,
        leading: Leading,
        letters: DeadLetters,
        settled_ms: Callable[[], int],
    ) -> None:
        """``settled_ms``: the time by which to judge whether a message is old enough."""
        self._host = host
        self._router = router
        self._leading = leading
        self._letters = letters
        self._settled_ms = settled_ms
        self._limited: dict[str, TopicId] = {}
        self._begun = False
        self._looks: dict[GroupWork, _Looks] = {}
        self._look_at = 0.0
        leading.when_ended.append(self._ended)

    def topics_changed(self, names: Collection[str]) -> None:
        for name in names:
            topic = self._router.topics.get(name)
            if topic is None or queue_limits(topic.config) == (UNLIMITED, UNLIMITED):
                self._limited.pop(name, None)
            else:
                self._limited[name] = topic.topic

    def leader_changed(self, group: PaxosGroup) -> None:
        if not self._begun:  # nobody tells of topics that a snapshot held
            self._begun = True
            self.topics_changed(self._router.topics.by_name)

    def next_deadline(self) -> float | None:
        return self._look_at if self._limited or self._looks else None

    def advance(self, now: float) -> None:
        """Look at the consumer groups of all topics with limits, whether somebody works there or not."""
        if now < self._look_at or not (self._limited or self._looks):
            return
        self._look_at = now + LOOK_S
        limited = frozenset(self._limited.values())
        for work in [work for work in self._looks if work.part.log.topic not in limited]:
            del self._looks[work]
            self._let_go(work, Offset(0))
        for group in self._host.groups:
            if group.replica.leading:
                places = [place for place in group.machine.settled.by_partition if place[0] in limited]
                for topic, partition in places:
                    self._leading.at(topic, partition, self._look, lambda _error, _text: None)

    def _ended(self, part: Partition, _error: int, _text: str) -> None:
        for work in part.works.values():
            self._looks.pop(work, None)

    def _look(self, part: Partition) -> None:
        place = part.log.topic, part.log.partition
        machine = self._host.groups[part.group].machine
        works = [self._leading.group_work(part, name) for name in machine.settled.by_partition.get(place, ())]
        if not part.whole:
            self._leading.schedule.wake(part)
            return
        most, age_ms = queue_limits(part.log.config)
        for work in works:
            looks = self._looks.setdefault(work, _Looks())
            if looks.busy or work.absent:
                continue
            if looks.letters:
                self._bury(work, looks)
                continue
            if self._host.clock.now() < looks.at:
                continue
            young = Offset(0)
            if age_ms != UNLIMITED:
                now_ms = self._settled_ms()
                i = part.log.find_since(now_ms - age_ms, now_ms, machine.timeline)
                young = part.log.end if i == part.log.count else part.log.entry(i).base_offset
            self._let_go(work, young)
            if looks.letters:
                self._bury(work, looks)
            elif most != UNLIMITED and looks.counted != (part.log.end, most):
                looks.busy = True
                self._host.steps.run(self._count(work, looks, most))

    # -- age ----------------------------------------------------------------------------------------------------------

    def _let_go(self, work: GroupWork, end: Offset) -> None:
        """Everything before ``end`` is too old."""
        dispatch = work.dispatch
        first = Offset(max(dispatch.settled.floor, work.part.log.start))
        if end < dispatch.too_old:
            self._leading.open_again(work, end)  # the limit is another one by now
        dispatch.too_old = end
        if not dispatch.settled.count_open(first, end):
            return
        held = dispatch.in_hand(end)
        if keeps_expired(work.part.log.config):
            busy = frozenset(held)
            old = (Offset(at) for at in dispatch.settled.open_in(first, end) if at not in busy)
            self._looks[work].letters.extend(islice(old, LETTERS_MAX))
            return
        if len(held) > HELD_MAX:
            end = held[HELD_MAX]
            del held[HELD_MAX:]
        ranges = []
        for offset in (*held, end):
            if first < offset:
                ranges.append((first, offset))
            first = Offset(offset + 1)
        count = sum(dispatch.settled.count_open(*one) for one in ranges)
        if count:
            self._settle(work, ranges, count)

    # -- number -------------------------------------------------------------------------------------------------------

    def _count(self, work: GroupWork, looks: _Looks, most: int) -> Iterator[None]:
        """Count the messages of each queue, and settle the oldest of those that have too many."""
        log, dispatch = work.part.log, work.dispatch
        first = Offset(max(dispatch.settled.floor, dispatch.too_old, log.start, work.part.column.start))
        end = work.part.column.end
        waiting = dispatch.settled.count_open(first, end)
        parts = waiting // QUEUES_MAX + 1
        looks.part = (looks.part + 1) % parts
        surplus: dict[int, int] = {}
        if waiting > most:
            counts: Counter[int] = Counter()
            for some in self._open(work, first, end):
                counts.update([name for _, name in some if parts == 1 or name % parts == looks.part])
                yield
            counts.subtract(dispatch.names_in_hand(first))
            surplus = {name: count - most for name, count in counts.items() if count > most and name != NONE}
            del counts
        found = 0
        keep = keeps_expired(log.config)
        if surplus and work in self._looks:
            chosen: list[Offset] = []
            for some in self._open(work, first, end):
                for offset, name in some:
                    if surplus.get(name, 0) > 0 and dispatch.withhold((offset,), self._until_ms()):
                        surplus[name] -= 1
                        chosen.append(offset)
                if keep and len(chosen) >= LETTERS_MAX:
                    break
                while len(chosen) >= TOGETHER_MAX and not keep:
                    found += TOGETHER_MAX
                    self._settle(work, ranges_of(chosen[:TOGETHER_MAX]), TOGETHER_MAX, chosen[:TOGETHER_MAX])
                    del chosen[:TOGETHER_MAX]
                yield
                if found >= TOGETHER_MAX * COMMANDS_MAX:
                    break
            found += len(chosen)
            if keep:
                looks.letters.extend(chosen)
                self._look_soon()
            elif chosen and work in self._looks:
                self._settle(work, ranges_of(chosen), len(chosen), chosen)
        looks.busy = False
        looks.at = self._host.clock.now() + waiting / COUNTED_PER_S
        looks.counted = None if found or parts > 1 else (end, most)

    def _open(self, work: GroupWork, first: Offset, end: Offset) -> Iterator[list[tuple[Offset, int]]]:
        """The messages that are not done, with the names of their queues, a step at a time."""
        column = work.part.column
        while first < end and work in self._looks:
            stop = Offset(min(first + STEP, end))
            if first >= column.start:
                names = column.names(first, stop)
                yield [(Offset(at), names[at - first]) for at in work.dispatch.settled.open_in(first, stop)]
            first = stop

    def _until_ms(self) -> int:
        return self._leading.steady_ms() + int(NOTE_S * 1000)

    # -- dead letters -------------------------------------------------------------------------------------------------

    def _bury(self, work: GroupWork, looks: _Looks) -> None:
        """Send the next ones to the dead letters."""
        letters, dispatch = looks.letters, work.dispatch
        some = [letters.popleft() for _ in range(portion(work.part.log, letters))]
        some = dispatch.withhold([offset for offset in some if not dispatch.settled.has(offset)], self._until_ms())
        if not some:
            return
        looks.busy = True

        def done(error: int) -> None:
            looks.busy = False
            if work not in self._looks:
                return
            self._look_soon()
            if not error:
                dispatch.settled = self._leading.settled(work.part, work.name)
                self._settled(work, len(some), some, error, "")
            elif error == _MOVED or BY_NUMBER[error].retryable:
                letters.extendleft(reversed(some))
            else:
                self._host.note("dead-letters-refused", work.part.group, BY_NUMBER[error].meaning)
                self._settle(work, ranges_of(some), len(some), some)

        self._letters.bury(work.part, work.name, some, dispatch.settled.tries, done)

    def _look_soon(self) -> None:
        self._look_at = min(self._look_at, self._host.clock.now() + LETTERS_APART_S)

    # -- both ---------------------------------------------------------------------------------------------------------

    def _settle(
        self, work: GroupWork, ranges: Iterable[tuple[int, int]], count: int, withheld: Iterable[Offset] = ()
    ) -> None:
        self._leading.note(
            work.part, work.name, Settlement(tuple(ranges), by=LIMITS), partial(self._settled, work, count, withheld)
        )

    def _settled(self, work: GroupWork, count: int, withheld: Iterable[Offset], error: int, _text: str) -> None:
        if error:
            return  # what is too much is given out again, and counted again
        self._host.count("queue_messages_expired", count)
        for offset in withheld:
            work.dispatch.pauses.pop(offset, None)
        work.dispatch.go_on()
        work.stir()
        work.part.trim()
